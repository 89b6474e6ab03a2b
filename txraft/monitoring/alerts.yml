# Alert rules for Prometheus. They take each scrape job for one cluster, and the jobs' names to begin with "txraft".
# `raftctl health` says what to do about each alert.
groups:
  - name: txraft
    rules:
      - alert: TxraftUnavailable
        # One server that is cut off says "unavailable", too. So this waits until none says otherwise.
        expr: min by (job) (txraft_verdict{state="unavailable"}) == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} takes no writes"

      - alert: TxraftNoServerAnswers
        expr: max by (job) (up{job=~"txraft.*"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No server of {{ $labels.job }} answers Prometheus"

      - alert: TxraftNoTargets
        # Service discovery has dropped the servers, so there is no `up` that could be 0. The first line names a job that
        # had targets in the last day. The second line holds for as long as no job has any.
        expr: |
          max by (job) (last_over_time(up{job=~"txraft.*"}[1d])) unless on (job) up
          or label_replace(absent(last_over_time(up{job=~"txraft.*"}[1d])), "job", "txraft", "", "")
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus knows no server of {{ $labels.job }}"

      - alert: TxraftReplicasDiffer
        expr: max by (job) (txraft_comparison{result="differs"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The servers of {{ $labels.job }} have different states"

      - alert: TxraftServerDown
        # A server that is cut off blames the others, so the leader is asked. If Prometheus can't reach the leader, it
        # asks the followers that still can: they repeat the leader's report.
        expr: |
          max by (job, server) (
            txraft_problem{code=~"voters_down|learner_down"} and on (job, instance) txraft_role{role="leader"} == 1
            or txraft_problem{code=~"voters_down|learner_down"}
              unless on (job) txraft_role{role="leader"} == 1
              unless on (job, instance) txraft_verdict{state="unavailable"} == 1
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} of {{ $labels.job }} is down"

      - alert: TxraftDegraded
        # Every other reason of the verdict, such as a full disk, failing snapshots or a certificate that expires.
        expr: max by (job, code, server) (txraft_problem{code!~"voters_down|learner_down|no_majority|no_leader|not_a_member|diverged|timer_failed"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} of {{ $labels.job }} has a problem: {{ $labels.code }}"

      - alert: TxraftTimerFailed
        expr: max by (job, method) (txraft_timer_failed)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The timer {{ $labels.method }} of {{ $labels.job }} fails"

      - alert: TxraftManyElections
        expr: max by (job) (increase(txraft_leader_changes_total[30m])) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} had more than 10 leaders in 30 minutes"

      - alert: TxraftSlowDisk
        expr: histogram_quantile(0.99, rate(txraft_disk_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Disk syncs of {{ $labels.instance }} take more than 100 ms"

      - alert: TxraftJobsFailed
        # It lasts until the jobs are retried or dropped. A server that is cut off has old numbers.
        expr: |
          max by (job, part, queue) (
            txraft_queue_jobs{state="failed"} unless on (job, instance) txraft_verdict{state="unavailable"} == 1
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Failed jobs in the queue '{{ $labels.queue }}' of {{ $labels.part }} in {{ $labels.job }}: {{ $value }}"
          description: "`raftctl jobs failed` shows their errors."

      - alert: TxraftQueueUnattended
        # Busy workers always run a job, and an idle one takes a due job within a second.
        expr: |
          max by (job, part, queue) (
            txraft_queue_overdue_seconds > 60
            and on (job, instance, part, queue) txraft_queue_jobs{state="running"} == 0
            unless on (job, instance) txraft_verdict{state="unavailable"} == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No worker takes the jobs of the queue '{{ $labels.queue }}' of {{ $labels.part }} in {{ $labels.job }}"

      - alert: TxraftQueueStuck
        # A worker that hangs inside a job still renews its lease, and a worker with a different payload type skips a
        # job. In the first two cases, the same job has been first in line for an hour, and the queue has never shrunk,
        # or only other jobs have come and gone. In the third, even if nothing waits, no job of the part has ended for
        # six hours. Raise these times if your jobs take longer.
        expr: |
          max by (job, part, queue) (
            (
              txraft_queue_jobs{state="running"} > 0
              and ignoring (state) txraft_queue_overdue_seconds - txraft_queue_overdue_seconds offset 1h > 3500
              and ignoring (state) resets(txraft_queue_jobs{state="waiting"}[1h]) == 0
              or
              max_over_time(txraft_queue_jobs{state="running"}[1h]) > 0
              and ignoring (state) txraft_queue_overdue_seconds - txraft_queue_overdue_seconds offset 1h > 3500
              and ignoring (state) min_over_time(txraft_queue_jobs{state="waiting"}[30m])
                >= min_over_time(txraft_queue_jobs{state="waiting"}[30m] offset 30m)
              or
              txraft_queue_jobs{state="running"} > 0
              and txraft_queue_jobs{state="running"} offset 6h > 0
              and min_over_time(txraft_queue_jobs{state="running"}[6h]) > 0
              unless on (job, instance, part) changes(txraft_jobs_total{event!="put"}[6h]) > 0
            )
            unless on (job, instance) txraft_verdict{state="unavailable"} == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A worker may hang in a job of the queue '{{ $labels.queue }}' of {{ $labels.part }} in {{ $labels.job }}"
          description: "`raftctl jobs running` names the worker. If it hangs, restart it. If other jobs still finish, the workers may have an outdated payload type."

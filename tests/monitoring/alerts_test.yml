# For `promtool test rules`. test_metrics.py runs it.
rule_files: [../../txraft/monitoring/alerts.yml]
evaluation_interval: 15s
tests:
  - name: a server that is cut off is down, and the cluster is not unavailable
    interval: 15s
    input_series:
      - {series: 'txraft_verdict{job="txraft", instance="a", state="unavailable"}', values: 0x20}
      - {series: 'txraft_role{job="txraft", instance="a", role="leader"}', values: 1x20}
      - {series: 'txraft_problem{job="txraft", instance="a", code="voters_down", server="c"}', values: 1x20}
      - {series: 'txraft_verdict{job="txraft", instance="c", state="unavailable"}', values: 1x20}
      - {series: 'txraft_role{job="txraft", instance="c", role="leader"}', values: 0x20}
      - {series: 'txraft_problem{job="txraft", instance="c", code="no_majority", server="a"}', values: 1x20}
      - {series: 'txraft_problem{job="txraft", instance="c", code="voters_down", server="b"}', values: 1x20}
    alert_rule_test:
      - {eval_time: 45s, alertname: TxraftServerDown}
      - {eval_time: 4m, alertname: TxraftUnavailable}
      - {eval_time: 4m, alertname: TxraftDegraded}
      - eval_time: 1m
        alertname: TxraftServerDown
        exp_alerts:
          - exp_labels: {job: txraft, server: c, severity: warning}
            exp_annotations: {summary: c of txraft is down}

  - name: without the leader's metrics, a follower that has a leader is believed
    interval: 15s
    input_series:
      - {series: 'up{job="txraft", instance="a"}', values: 0x20}
      - {series: 'txraft_verdict{job="txraft", instance="b", state="unavailable"}', values: 0x20}
      - {series: 'txraft_role{job="txraft", instance="b", role="leader"}', values: 0x20}
      - {series: 'txraft_problem{job="txraft", instance="b", code="voters_down", server="c"}', values: 1x20}
      - {series: 'txraft_verdict{job="txraft", instance="c", state="unavailable"}', values: 1x20}
      - {series: 'txraft_role{job="txraft", instance="c", role="leader"}', values: 0x20}
      - {series: 'txraft_problem{job="txraft", instance="c", code="voters_down", server="b"}', values: 1x20}
      # In another cluster, the leader answers, and knows better.
      - {series: 'txraft_role{job="txraft-eu", instance="x", role="leader"}', values: 1x20}
      - {series: 'txraft_problem{job="txraft-eu", instance="y", code="voters_down", server="z"}', values: 1x20}
    alert_rule_test:
      - eval_time: 1m
        alertname: TxraftServerDown
        exp_alerts:
          - exp_labels: {job: txraft, server: c, severity: warning}
            exp_annotations: {summary: c of txraft is down}

  - name: a job that loses all its targets is noticed, but not one that replaces a target
    interval: 1m
    input_series:
      - {series: 'up{job="txraft-eu", instance="a"}', values: 1 1 stale}
      - {series: 'up{job="txraft-eu", instance="b"}', values: 1 0 stale}
      - {series: 'up{job="txraft-us", instance="c"}', values: 1 1 stale}
      - {series: 'up{job="txraft-us", instance="d"}', values: _ _ _ 1x60}
      - {series: 'up{job="other", instance="x"}', values: 1 1 stale}
    alert_rule_test:
      - {eval_time: 3m, alertname: TxraftNoTargets}
      - eval_time: 4m
        alertname: TxraftNoTargets
        exp_alerts: &eu
          - exp_labels: {job: txraft-eu, severity: critical}
            exp_annotations: {summary: Prometheus knows no server of txraft-eu}
      - {eval_time: 1h, alertname: TxraftNoTargets, exp_alerts: *eu}

  - name: no targets at all are noticed
    interval: 1m
    input_series:
      - {series: 'up{job="other", instance="x"}', values: 1x5}
    alert_rule_test:
      - {eval_time: 1m, alertname: TxraftNoTargets}
      - eval_time: 2m
        alertname: TxraftNoTargets
        exp_alerts:
          - exp_labels: {job: txraft, severity: critical}
            exp_annotations: {summary: Prometheus knows no server of txraft}

  - name: an election is no outage, but a lost majority is
    interval: 15s
    input_series:
      - {series: 'txraft_verdict{job="txraft", instance="a", state="unavailable"}', values: 0 1 0 0 1 1}
    alert_rule_test:
      - {eval_time: 15s, alertname: TxraftUnavailable}
      - {eval_time: 30s, alertname: TxraftUnavailable}
      - eval_time: 75s
        alertname: TxraftUnavailable
        exp_alerts:
          - exp_labels: {job: txraft, severity: critical}
            exp_annotations: {summary: txraft takes no writes}

  - name: the last server that stops answering is noticed
    interval: 15s
    input_series:
      - {series: 'up{job="txraft-eu", instance="a"}', values: 0x10}
      - {series: 'up{job="txraft-eu", instance="b"}', values: 1 1 1 1 0x6}
      - {series: 'up{job="other", instance="x"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 45s, alertname: TxraftNoServerAnswers}
      - eval_time: 90s
        alertname: TxraftNoServerAnswers
        exp_alerts:
          - exp_labels: {job: txraft-eu, severity: critical}
            exp_annotations: {summary: No server of txraft-eu answers Prometheus}

  - name: different states fire at once, and other problems once for all who report them
    interval: 15s
    input_series:
      - {series: 'txraft_comparison{job="txraft", instance="a", result="differs"}', values: 0 1x10}
      - {series: 'txraft_problem{job="txraft", instance="a", code="disk_full", server="b"}', values: 1x10}
      - {series: 'txraft_problem{job="txraft", instance="b", code="disk_full", server="b"}', values: 1x10}
    alert_rule_test:
      - {eval_time: 0s, alertname: TxraftReplicasDiffer}
      - eval_time: 15s
        alertname: TxraftReplicasDiffer
        exp_alerts:
          - exp_labels: {job: txraft, severity: critical}
            exp_annotations: {summary: The servers of txraft have different states}
      - eval_time: 2m
        alertname: TxraftDegraded
        exp_alerts:
          - exp_labels: {job: txraft, server: b, code: disk_full, severity: warning}
            exp_annotations: {summary: "b of txraft has a problem: disk_full"}

  - name: many elections and a slow disk
    interval: 1m
    input_series:
      - {series: 'txraft_leader_changes_total{job="txraft", instance="a"}', values: 0+1x30}
      - {series: 'txraft_disk_sync_duration_seconds_bucket{job="txraft", instance="a", le="0.1"}', values: 0+90x30}
      - {series: 'txraft_disk_sync_duration_seconds_bucket{job="txraft", instance="a", le="0.25"}', values: 0+100x30}
      - {series: 'txraft_disk_sync_duration_seconds_bucket{job="txraft", instance="a", le="+Inf"}', values: 0+100x30}
      - {series: 'txraft_disk_sync_duration_seconds_bucket{job="txraft", instance="b", le="0.1"}', values: 0+100x30}
      - {series: 'txraft_disk_sync_duration_seconds_bucket{job="txraft", instance="b", le="+Inf"}', values: 0+100x30}
    alert_rule_test:
      - {eval_time: 5m, alertname: TxraftManyElections}
      - eval_time: 15m
        alertname: TxraftManyElections
        exp_alerts:
          - exp_labels: {job: txraft, severity: warning}
            exp_annotations: {summary: txraft had more than 10 leaders in 30 minutes}
      - eval_time: 15m
        alertname: TxraftSlowDisk
        exp_alerts:
          - exp_labels: {job: txraft, instance: a, severity: warning}
            exp_annotations: {summary: Disk syncs of a take more than 100 ms}

  - name: failed jobs fire once for all servers, until they are gone on those that have a majority
    interval: 1m
    input_series:
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="mails", state="failed"}', values: 0 2x4 0x5}
      - {series: 'txraft_queue_jobs{job="txraft", instance="b", part="jobs", queue="mails", state="failed"}', values: 0 2x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="", state="failed"}', values: 0 1x4 0x5}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="fax", state="waiting"}', values: 9x10}
      - {series: 'txraft_verdict{job="txraft", instance="b", state="unavailable"}', values: 0x4 1x6}
    alert_rule_test:
      - {eval_time: 30s, alertname: TxraftJobsFailed}
      - eval_time: 3m
        alertname: TxraftJobsFailed
        exp_alerts:
          - exp_labels: {job: txraft, part: jobs, queue: mails, severity: warning}
            exp_annotations:
              summary: "Failed jobs in the queue 'mails' of jobs in txraft: 2"
              description: "`raftctl jobs failed` shows their errors."
          - exp_labels: {job: txraft, part: jobs, severity: warning}
            exp_annotations:
              summary: "Failed jobs in the queue '' of jobs in txraft: 1"
              description: "`raftctl jobs failed` shows their errors."
      - {eval_time: 8m, alertname: TxraftJobsFailed}

  - name: a queue without workers fires; a busy queue, a later job and a server that is cut off don't
    interval: 1m
    input_series:
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="mails"}', values: 0+60x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="mails", state="running"}', values: 0x8 1x2}
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="busy"}', values: 900+60x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="busy", state="running"}', values: 4x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="busy", state="failed"}', values: 0x10}
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="later"}', values: 0x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="later", state="running"}', values: 0x10}
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="b", part="jobs", queue="later"}', values: 900+60x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="b", part="jobs", queue="later", state="running"}', values: 0x10}
      - {series: 'txraft_verdict{job="txraft", instance="b", state="unavailable"}', values: 1x10}
    alert_rule_test:
      - {eval_time: 6m, alertname: TxraftQueueUnattended}
      - eval_time: 8m
        alertname: TxraftQueueUnattended
        exp_alerts:
          - exp_labels: {job: txraft, part: jobs, queue: mails, severity: warning}
            exp_annotations: {summary: "No worker takes the jobs of the queue 'mails' of jobs in txraft"}
      - {eval_time: 9m, alertname: TxraftQueueUnattended}

  - name: a worker that hangs fires; a large batch, slow workers, no workers and a server that is cut off don't
    interval: 1m
    input_series:
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="mails"}', values: 0+60x70 0x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="mails", state="waiting"}', values: 1+1x70 0x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="mails", state="running"}', values: 1x80}
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="batch"}', values: 0+60x80}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="batch", state="waiting"}', values: 900-1x80}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="batch", state="running"}', values: 1x80}
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="slow"}', values: 9000+30x80}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="slow", state="waiting"}', values: 1+1x80}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="slow", state="running"}', values: 1x80}
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="unattended"}', values: 0+60x80}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="unattended", state="waiting"}', values: 1x80}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="unattended", state="running"}', values: 0x80}
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="b", part="jobs", queue="old"}', values: 0+60x80}
      - {series: 'txraft_queue_jobs{job="txraft", instance="b", part="jobs", queue="old", state="waiting"}', values: 1x80}
      - {series: 'txraft_queue_jobs{job="txraft", instance="b", part="jobs", queue="old", state="running"}', values: 1x80}
      - {series: 'txraft_verdict{job="txraft", instance="b", state="unavailable"}', values: 1x80}
      - {series: 'txraft_jobs_total{job="txraft", instance="a", part="jobs", event="finished"}', values: 0+2x80}
    alert_rule_test:
      - {eval_time: 59m, alertname: TxraftQueueStuck}
      - eval_time: 70m
        alertname: TxraftQueueStuck
        exp_alerts:
          - exp_labels: {job: txraft, part: jobs, queue: mails, severity: warning}
            exp_annotations:
              summary: "A worker may hang in a job of the queue 'mails' of jobs in txraft"
              description: "`raftctl jobs running` names the worker. If it hangs, restart it. If other jobs still finish, the workers may have an outdated payload type."
      - {eval_time: 72m, alertname: TxraftQueueStuck}

  - name: jobs that every worker skips fire, while other jobs come and go
    interval: 1m
    input_series:
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="mails"}', values: 0+60x70 0x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="mails", state="waiting"}', values: 9x9 3x9 7x9 3x9 8x9 3x9 4x4 3x5 0x10}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="mails", state="running"}', values: 1x9 0x2 1x49 0x2 1x14}
    alert_rule_test:
      - {eval_time: 59m, alertname: TxraftQueueStuck}
      - eval_time: 70m
        alertname: TxraftQueueStuck
        exp_alerts:
          - exp_labels: {job: txraft, part: jobs, queue: mails, severity: warning}
            exp_annotations:
              summary: "A worker may hang in a job of the queue 'mails' of jobs in txraft"
              description: "`raftctl jobs running` names the worker. If it hangs, restart it. If other jobs still finish, the workers may have an outdated payload type."
      - {eval_time: 72m, alertname: TxraftQueueStuck}

  - name: a job that hangs fires later if nothing waits behind it; a worker that is always busy doesn't
    interval: 1m
    input_series:
      - {series: 'txraft_queue_overdue_seconds{job="txraft", instance="a", part="jobs", queue="mails"}', values: 0x380}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="mails", state="waiting"}', values: 0x380}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="jobs", queue="mails", state="running"}', values: 1x370 0x10}
      - {series: 'txraft_jobs_total{job="txraft", instance="a", part="jobs", event="finished"}', values: 7x380}
      - {series: 'txraft_queue_jobs{job="txraft", instance="a", part="busy", queue="mails", state="running"}', values: 1x380}
      - {series: 'txraft_jobs_total{job="txraft", instance="a", part="busy", event="finished"}', values: 0+1x380}
    alert_rule_test:
      - {eval_time: 359m, alertname: TxraftQueueStuck}
      - eval_time: 370m
        alertname: TxraftQueueStuck
        exp_alerts:
          - exp_labels: {job: txraft, part: jobs, queue: mails, severity: warning}
            exp_annotations:
              summary: "A worker may hang in a job of the queue 'mails' of jobs in txraft"
              description: "`raftctl jobs running` names the worker. If it hangs, restart it. If other jobs still finish, the workers may have an outdated payload type."
      - {eval_time: 372m, alertname: TxraftQueueStuck}

  - name: a timer that fails fires once, by its name, also if the leader changes
    interval: 1m
    input_series:
      - {series: 'txraft_timer_failed{job="txraft", instance="a", method="Cinema.wake_at"}', values: 1x2 stale}
      - {series: 'txraft_timer_failed{job="txraft", instance="b", method="Cinema.wake_at"}', values: _x3 1x2 stale}
      - {series: 'txraft_problem{job="txraft", instance="a", code="timer_failed", server="s1"}', values: 1x5 stale}
    alert_rule_test:
      - eval_time: 3m
        alertname: TxraftTimerFailed
        exp_alerts:
          - exp_labels: {job: txraft, method: Cinema.wake_at, severity: warning}
            exp_annotations: {summary: "The timer Cinema.wake_at of txraft fails"}
      - {eval_time: 4m, alertname: TxraftDegraded}
      - {eval_time: 7m, alertname: TxraftTimerFailed}

"""
Health reporting and metrics for operators and their monitoring systems. Nothing here affects Raft.

Each server reports its status to its peers (`reports`). `health` keeps these reports up to date, and `verdict` combines
them. `monitor` checks the health periodically, logs each change, and keeps a few minutes of history. `metrics` exports
the same information to Prometheus.

- There is a single verdict. Every problem is a `Reason`, from `txraft.node.diagnosis.why` or from a function in
  `RaftNode.checks`. The dashboard, `raftctl`, the log and the metrics only display what `verdict` has concluded.
- Reports travel on Raft's links, because an admin port is often reachable only from its own host. Raft never reads a
  report, so losing one does no harm.
- The monitoring token must not reveal users' data. So the dashboard fetches such data only by POST, which that token
  doesn't permit.
"""

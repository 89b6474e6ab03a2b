"""
What operators and their monitors see of a cluster. Nothing here has an effect on Raft.

Each server tells its peers how it is (`reports`). `verdict` weighs these reports, and `health` keeps them up to date.
`monitor` looks regularly, logs each change, and remembers the last minutes. `metrics` is the same for Prometheus.

- There is one verdict. Whatever is wrong is a `Reason`, from `txraft.node.diagnosis.why` or from a function in
  `RaftNode.checks`. The dashboard, `raftctl`, the log and the metrics only show how `verdict` has weighed them.
- Reports travel on Raft's links, because an admin port is often open only to its own host. Raft never reads a report,
  so a lost one does no harm.
- The token for monitoring must not show users' data. So the dashboard gets such data only by POST, which that token
  can't use.
"""

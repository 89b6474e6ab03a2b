"""
What operators and their monitors see of a cluster. Nothing here has an effect on Raft.

Each server tells its peers how it is (`reports`). `verdict` weighs these reports, and `health` keeps them up to date.
`monitor` looks regularly, logs each change, and remembers the last minutes. `metrics` is the same for Prometheus.
"""

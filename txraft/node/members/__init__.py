"""
Cluster membership. `txraft.core.change` has Raft's rules for membership changes; these modules drive them.

- `cluster_identity`: how a cluster is bootstrapped, and which cluster a data directory belongs to.
- `membership`: tracks an operator's pending changes. `dry_run` computes what a change would do.
- `joining`: with `auto_join`, a new or wiped server asks to be added. `join_rules` has the decision logic.
"""

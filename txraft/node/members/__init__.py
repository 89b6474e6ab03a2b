"""
Who belongs to the cluster. `txraft.core.change` has Raft's rules for a change; these modules drive them.

- `cluster_identity`: how a cluster is bootstrapped, and which cluster a data directory belongs to.
- `membership`: an operator's changes, which wait for their outcome. `dry_run` says what a change would do.
- `joining`: with `auto_join`, a new or wiped server asks to be added. `join_rules` decides.
"""

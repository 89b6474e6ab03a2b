"""
Checks that all replicas have the same state, by comparing digests, and rebuilds a server whose state differs.

Replicas are compared through the log. The leader appends a *check* entry, and each member proposes a *report* with the
digest of its state at that entry. The outcome is replicated state (`txraft.sessions.comparisons`), so it needs no extra
message or file.

Read `checks` first, which decides when to compare. `own_digest` is what this server does at a check, and `quarantine`
is how it reacts to the outcome. `comparison` connects these three, and provides the interface for deployments and
operators. A plugin without digests is compared by hashes of its snapshots instead: see `timed_checks`, and
`timed_start` for a restart from such a snapshot.

A rebuild replaces a quarantined server's state with the leader's snapshot. The server keeps its log, so it loses no
vote and no acknowledged entry.
"""

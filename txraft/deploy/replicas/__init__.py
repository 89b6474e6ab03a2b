"""
Checks that the replicas have the same state: digests, their comparison, and the rebuilding of a server that differs.

Replicas are compared through the log. The leader appends a check, and each member proposes the digest of its state at
that entry. The verdict is replicated state (`txraft.sessions.comparisons`), so it needs no message and no file.

Read `checks` first, which decides when to compare. `own_digest` is what this server does at a check, and `quarantine`
what it does about the verdict. `comparison` connects the three, and answers deployments and operators.

A plugin without digests is compared by hashes of its snapshots instead: see `timed_checks`, and `timed_start` for a
restart from such a snapshot.

A rebuild replaces a quarantined server's state by the leader's snapshot and keeps its log, so the server forgets no
vote and no acknowledgement.
"""

"""
Checks that the replicas have the same state: digests, their comparison, and the rebuilding of a server that differs.

Replicas are compared through the log. The leader appends a check, and each member proposes the digest of its state at
that entry. The verdict is replicated state (`txraft.sessions.comparisons`), so it needs no message and no file.

A plugin without digests is compared by hashes of its snapshots instead: see `timed_checks`.

A quarantined server only refuses clients; it still votes and stores entries. A rebuild replaces its state by the
leader's snapshot and keeps its log, so the server forgets no vote and no acknowledgement.
"""

"""
Replicated state that isn't the machine's: client sessions with their results, users, comparisons of replicas, and the
active code.

All of it changes by log entries only, and is part of each snapshot. So it is the same on every server. Start at
`table`.

- Idempotency keys expire by elapsed time. Changed code may word an answer differently, so no replicated decision
  depends on an answer: digests leave answers out, and the server that takes a request applies the limit in bytes.
- Each server decides by its own table of users what a client may do. So it lets nobody in before it has caught up.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.sessions.table")

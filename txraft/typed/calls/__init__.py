"""
The encoding of calls and their outcomes, on the wire and in the log.

The commands that a client sends in one reactor turn are batched into one entry, a *pack* (`packs`). A server can't
pause within a pack, so the client limits a pack's size, using the run times that the server reports for each method. A
pack that may already be in the log is retried byte for byte.

Release 0.3 can't apply packs. They are therefore enabled only after the first entry that activates code, because that
entry keeps release 0.3 out of the cluster. As a result, the leader doesn't have to check a forwarded pack.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.typed.calls.methods")

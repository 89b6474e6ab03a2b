"""
Calls and their outcomes as bytes, on the wire and in the log.

The commands that a client sends in one reactor turn become one entry, a *pack* (`packs`). A server can't pause within a
pack. So the client limits a pack's size, using the times that the server reports for each method. A pack that may
already be in the log is repeated byte for byte.

Release 0.3 can't apply packs. So they begin only after the first entry that activates code, which keeps that release
out of the cluster. Thus no leader has to check a forwarded pack.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.typed.calls.methods")

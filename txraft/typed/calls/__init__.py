"""
Calls and their outcomes as bytes, on the wire and in the log.

The commands that a client has in one turn become one entry (`packs`). A server can't pause within a pack, so the client
limits its size by the times that the server reports for each method. A pack that may already be in the log is repeated
byte for byte. Packs begin after the first activation of code. That entry keeps release 0.3 out of the cluster, so no
leader has to check a forwarded pack.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.typed.calls.methods")

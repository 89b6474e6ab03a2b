"""
The server's side of what operators do. Start at `operations`, which the admin port and the manhole share.

Jobs, locks, calls and SQL reach the state machine through a `Host`, like a plugin. Work that grows with the state, such
as that of `raftctl show`, runs in a forked child. So it doesn't block the server, and its answer is the state after one
entry.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.admin.operations.operations")

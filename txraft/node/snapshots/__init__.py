"""
Snapshots of a server's state. Read `policy` first: it has the rules, and `keeper` follows them.

`taking` writes snapshots, and `transfer` sends them. `replay_limit` asks for timed ones, and `timed` has them replaced.
`compaction` drops the log that a snapshot covers, `log_limit` bounds the rest, and `purging` deletes the past.

A server that is far behind gets a snapshot over a separate connection. The receiver says how much it has on disk, so
that an interrupted transfer can resume. When the file is complete and verified, the receiver replaces log and state in
one reactor turn.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.node.snapshots.keeper")

"""
Snapshots of a server's state: `keeper` decides, `taking` writes, `transfer` sends them, and `purging` deletes.

A server that is far behind gets a snapshot over a separate connection. The receiver says how much it has on disk, so
that an interrupted transfer can resume. When the file is complete and verified, the receiver replaces log and state in
one reactor turn.

A purge first continues the log in a new segment, and then takes its snapshot. So it deletes whole files, as a
compaction does, while writes go on.

The log has a limit, `snapshot_log_limit`. At the limit, a leader refuses commands, and transfers the leadership if that
lasts. At twice the limit, a follower writes no more entries, and acknowledges none.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.node.snapshots.keeper")

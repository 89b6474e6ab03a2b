"""
Snapshots of a server's state: `keeper` decides, `taking` writes, `transfer` sends them, and `purging` deletes.

A snapshot goes to a slow server over a connection of its own. The receiver says how much it has on disk, so that an
interrupted transfer continues. When the file is complete and verified, the receiver replaces log and state in one turn.

A purge first continues the log in a new segment, and then takes its snapshot. So it deletes whole files, as a
compaction does, while writes go on.

The log has a limit, `snapshot_log_limit`. There a leader refuses commands, and transfers the leadership if that lasts.
A follower writes no more entries, and acknowledges none.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.node.snapshots.keeper")

"""Snapshots of a server's state: `keeper` decides, `taking` writes, `transfer` sends them, and `purging` deletes."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.node.snapshots.keeper")

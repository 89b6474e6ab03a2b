"""The import path of release 0.1 for these names of `txraft.interfaces`."""

from txraft.interfaces import IPreparedRestore, IRestoring, ISnapshotImage, SnapshotWay

__all__ = ["IPreparedRestore", "IRestoring", "ISnapshotImage", "SnapshotWay"]

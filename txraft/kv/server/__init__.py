"""The Redis port. Nothing here runs in `apply`, so it can differ between the servers of a cluster."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.kv.server.protocol")

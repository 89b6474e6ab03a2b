"""
The Redis port. Nothing here runs in `apply`, so it can differ between the servers of a cluster.

Pipelined reads are interleaved with other work, so that one client can't delay a heartbeat. Clients have to
authenticate only if the cluster has users.
"""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, *(f"{__name__}.{name}" for name in ("protocol", "pipeline", "scheduling", "lines")))

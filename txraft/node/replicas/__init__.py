"""Whether the replicas are alike: digests, their comparison, and the rebuilding of a server that differs."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.node.replicas.comparison")

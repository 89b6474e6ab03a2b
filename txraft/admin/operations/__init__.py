"""The server's side of what operators do. Start at `operations`, which the admin port and the manhole share."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.admin.operations.operations")

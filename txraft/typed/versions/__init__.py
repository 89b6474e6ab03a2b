"""How a class changes while its data lives on: versions, additions and migrations."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.typed.versions.schemas", "txraft.typed.calls.prefixes")

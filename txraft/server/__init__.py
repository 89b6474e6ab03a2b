"""Puts a server together (`plan`, `assembly`) and runs it: `tap` for `twistd`, `embedding` in another program."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.server.service")

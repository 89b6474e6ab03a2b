"""Puts a server together and runs it as a process: `tap` for `twistd`, `embedding` inside of another program."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.server.service")

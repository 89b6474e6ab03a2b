"""Calls and their outcomes as bytes, on the wire and in the log."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.typed.calls.methods")

"""Replicated state that isn't the machine's: client sessions with their results, users, and comparisons of replicas."""

from txraft.compat.moved import also_has_names_of

also_has_names_of(__name__, "txraft.sessions.table")

"""Locks and semaphores. `state` is the replicated state machine, and `holding` is the client side."""

from txraft.compat.moved import also_has_names_of
from txraft.parts.locks.state import Holder, LockInfo, Locks, Run

__all__ = ["Holder", "LockInfo", "Locks", "Run"]

also_has_names_of(__name__, "txraft.parts.locks.state", "txraft.parts.locks.holding")

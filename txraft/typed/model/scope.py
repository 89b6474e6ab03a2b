"""
What a plain `Machine` object gets from the replica whose code is using it.

A command may make such an object, as with `copy.deepcopy(self)`. It has no replica, so on its own it would draw random
numbers from a public seed, and follow the rules of the newest release whatever the cluster has logged.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from txraft.core.levels import CURRENT


class Scope(NamedTuple):
    """
    The surroundings of the code that a thread is running. The defaults apply outside of any replica.

    :ivar level: the feature level that the cluster has logged.
    :ivar shared: those of `now`, `elapsed` and `random` that all machines except `machine` read from `source`.
    :ivar is_replicated: whether the code changes a cluster's state, as a command or a migration does. A command that
        it calls is then an ordinary method, and begins no transaction.
    :ivar is_atomic: that of the `ActiveVersion`.
    """

    level: int = CURRENT
    shared: tuple[str, ...] = ()
    source: object = None
    machine: object = None
    is_replicated: bool = False
    is_atomic: bool = True

    @property
    def is_local(self) -> bool:
        """Whether the code runs on only one server, as a query does. Only such code shares the server's present."""
        return "now" in self.shared


class _Running(threading.local):
    scope = Scope()


RUNNING = _Running()
"""`RUNNING.scope` is the `Scope` of the code that the current thread is running."""


def drawing_from(generator: Random | None) -> Scope:
    """Return the scope in which all machines share `generator`. With None, each has its own, as a plain object does."""
    shared = () if generator is None else ("random",)
    return Scope(CURRENT, shared, SimpleNamespace(random=generator), is_replicated=True)


@contextlib.contextmanager
def entered(scope: Scope) -> Iterator[None]:
    """Run a block in `scope`. The block must not yield or await."""
    outer, RUNNING.scope = RUNNING.scope, scope
    try:
        yield
    finally:
        RUNNING.scope = outer

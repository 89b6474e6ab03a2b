"""A server's access to the parts of its own machine, for the operations on jobs, locks and schedules."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

from txraft.admin.http.schema import MAX_ROWS
from txraft.admin.operations.operations import Operations
from txraft.admin.operations.watching import watch_at_most
from txraft.machine_extras import is_typed
from txraft.parts.admin.choice import choose_parts

if TYPE_CHECKING:
    from txraft.typed.json.description import MethodInfo

MAX_WAITING = 100
"""
The maximum number of lock requests waiting on this server. Additional callers poll, to leave connections for renewals.
"""

MAX_MEASURED = 100
"""The maximum number of queues, and of `once` names, per part that get their own metrics."""


class LocalParts:
    """
    Finds the parts of one server's machine, and sends calls to them. Implements `requests.Transport`.

    The model of typed classes is imported lazily, because a plugin's server answers these requests, too.
    """

    def __init__(self, operations: Operations) -> None:
        self._host = operations.host
        self._machine: Any = operations.node.machine
        self._waiting = 0

    def find(self, kind: str) -> dict[str, Any]:
        """Return the machine's parts that are instances of the `txraft.parts` class named `kind`, by path."""
        if not is_typed(self._machine):
            return {}
        from txraft import parts
        from txraft.typed.model.parts import parts_in

        found = parts_in(self._machine.machine)
        return {path: part for path, part in found.items() if isinstance(part, getattr(parts, kind))}

    def require(self, kind: str) -> None:
        """Raise `BadRequest` if the machine has no part of the class named `kind`."""
        choose_parts(kind, [*self.find(kind)], None)

    @property
    def methods(self) -> Mapping[str, MethodInfo]:
        from txraft.typed.json.description import describe_machine

        return describe_machine(self._machine).methods

    async def send(self, is_command: bool, calls: Sequence[bytes]) -> Sequence[bytes]:
        outcomes: list[bytes] = await (self._host.propose_many if is_command else self._host.read_many)(calls)
        return outcomes

    async def wait(self, query: bytes, is_wanted: Callable[[Any], bool], wait_s: float) -> bool:
        if self._waiting >= MAX_WAITING:
            return False
        self._waiting += 1
        try:
            await watch_at_most(self._host, wait_s, query, is_wanted)
        finally:
            self._waiting -= 1
        return True


def builtin_method(part: Any, name: str) -> Any:
    """
    Return txraft's own implementation of the part's method `name`, bypassing any override.

    A user's subclass may have used this name before txraft added the method; see `txraft.typed.model.revisions`.
    """
    base = next(each for each in type(part).__mro__ if name in vars(each).get("_txraft_added", ()))
    return getattr(base, name).__get__(part)


def rows_to_ask_for(count: int, rows: Sequence[object]) -> int:
    """
    Return how many rows to fetch in addition to `rows`. The total is `count + 1`, so that truncation can be detected.
    """
    return min(count + 1 - len(rows), MAX_ROWS)


def has_more(count: int, rows: Sequence[object]) -> bool:
    """Return whether a list of `count` rows may be incomplete, if `rows` were fetched for it."""
    # A part returns at most MAX_ROWS, so it may have more.
    return len(rows) > count or len(rows) == MAX_ROWS


def unix_time(time: datetime | None) -> float | None:
    """Return a time in seconds since 1970, or None for None."""
    return None if time is None else time.timestamp()

"""
The undo log that rolls back a command. Only a machine with a `Database` uses it; see `txraft.typed.model.stores`.

A command can change three kinds of state, and each is undone in its own way:

| what | how it is undone |
|---|---|
| an assigned attribute of the machine or of any part | a savepoint keeps the old values |
| a container or a record inside a built-in part | the part notifies `self._txraft_undo` before the change |
| rows | the `Store` has savepoints of its own |

A class with any other mutable state is rejected at startup. Outside a transaction, `Undo` records nothing.
"""

from __future__ import annotations

import contextlib
import heapq
from collections.abc import Callable, Iterator, Sequence
from operator import setitem
from typing import Any, Protocol, TypeVar

T = TypeVar("T")

Savepoint = tuple[int, list[dict[str, Any]]]
"""What a rollback returns to: the length of the undo log, and a copy of each part's attributes."""


class Nested(Protocol):
    """State that rolls itself back with its own savepoints, such as SQLite. A depth of 1 is the transaction itself."""

    def begin(self, depth: int) -> None:
        """Set a savepoint."""

    def commit(self, depth: int) -> None:
        """Keep the changes since the savepoint. If this raises an exception, `rollback` follows."""

    def rollback(self, depth: int) -> None:
        """Undo the changes since the savepoint."""


class Undo:
    """
    The undo log of one machine and all its parts. Call each recording method *before* the change.

    A rollback undoes the changes in reverse order, so each undo step sees the state as it was right after its change.

    :ivar depth: the number of open savepoints. Hot paths can check `if undo.depth:` to skip the recording calls.
    :param attributes: `vars` of the machine and of each part.
    :param kept: the attributes that a rollback doesn't restore.
    """

    __slots__ = ("_attributes", "_kept", "_nested", "_steps", "depth")

    def __init__(
        self, attributes: Sequence[dict[str, Any]] = (), kept: Sequence[str] = (), nested: Nested | None = None
    ) -> None:
        self._attributes, self._kept, self._nested = attributes, kept, nested
        self._steps: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self.depth = 0

    # -- for parts

    def call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Register a function to call at a rollback. It must not fail, and must add nothing to the undo log."""
        if self.depth:
            self._steps.append((function, arguments))

    def item(self, mapping: dict[Any, Any], key: object) -> None:
        """
        Save a dict item for rollback, before it is set or removed. A rollback reinserts a removed key at the *end*.
        """
        if self.depth:
            step = (setitem, (mapping, key, mapping[key])) if key in mapping else (mapping.pop, (key, None))
            self._steps.append(step)

    def fields(self, record: object, *names: str) -> None:
        """Save these attributes of a record for a rollback, before they are assigned."""
        if self.depth:
            self._steps += [(setattr, (record, name, getattr(record, name))) for name in names]

    def content(self, container: Any) -> None:
        """Save a full copy of a dict, list, set or deque before it is changed. A rollback also restores its order."""
        if self.depth:
            self._steps.append((_refill, (container, container.copy())))

    def heappush(self, heap: list[T], item: T) -> None:
        """Do `heapq.heappush` so that a rollback can undo it."""
        if self.depth:
            path, at = [], len(heap)
            # Record the ancestors that the item will sift past. For most new jobs, there are none.
            while at and item < heap[at := (at - 1) >> 1]:  # type: ignore[operator]
                path.append((at, heap[at]))
            self._steps.append((_restore_heap, (heap, len(heap), path)))
        heapq.heappush(heap, item)  # type: ignore[type-var]

    def heappop(self, heap: list[T]) -> T:
        """Do `heapq.heappop` so that a rollback can undo it."""
        if self.depth and heap:
            items: list[Any] = heap
            last, at = len(heap) - 1, 0
            path = [(last, heap[last])]
            # Record the path that `heapq` takes: down to a leaf, along the smaller children.
            while at < last:
                path.append((at, heap[at]))
                at = 2 * at + 1
                if at + 1 < last and not items[at] < items[at + 1]:
                    at += 1
            self._steps.append((_restore_heap, (heap, len(heap), path)))
        return heapq.heappop(heap)  # type: ignore[type-var]

    @contextlib.contextmanager
    def savepoint(self) -> Iterator[None]:
        """Undo the `with` block's changes if it raises an exception, and re-raise. A no-op outside a transaction."""
        if not self.depth:
            yield
            return
        savepoint = self.begin()
        try:
            yield
            self.commit()
        except BaseException:
            self.rollback(savepoint)
            raise

    # -- for the engine

    def begin(self) -> Savepoint:
        """Begin a transaction, or a savepoint if one is already open. End it with `commit` or `rollback`."""
        if self._nested is not None:
            self._nested.begin(self.depth + 1)
        self.depth += 1
        return len(self._steps), [*map(dict.copy, self._attributes)]

    def commit(self) -> None:
        """Keep the changes since the last `begin`. If this raises an exception, call `rollback`."""
        if self._nested is not None:
            self._nested.commit(self.depth)
        self.depth -= 1
        if not self.depth:
            self._steps.clear()

    def rollback(self, savepoint: Savepoint) -> None:
        """Undo the changes since the last `begin`, which has returned `savepoint`."""
        count, saved = savepoint
        self.depth -= 1
        while len(self._steps) > count:
            function, arguments = self._steps.pop()
            function(*arguments)
        for attributes, before in zip(self._attributes, saved, strict=True):
            for name in self._kept:
                before.pop(name, None)
            attributes.update(before)
        if self._nested is not None:
            self._nested.rollback(self.depth + 1)


def _refill(container: Any, content: Any) -> None:
    container.clear()
    (getattr(container, "extend", None) or container.update)(content)


def _restore_heap(heap: list[Any], length: int, path: list[tuple[int, Any]]) -> None:
    heap[length:] = ()
    heap += [None] * (length - len(heap))
    for at, item in path:
        heap[at] = item

"""
Check whether a history is linearizable.

It is if all operations can be put in one order that respects real time and gives the same results on a single copy of
the data. A `Model` says what the data is, and what each operation does to it. `txraft.testing.checks.models` has some.

`check` uses the algorithm of Wing and Gong with Lowe's improvements ("Testing for linearizability", 2017). It is a
depth-first search for such an order. Operations are removed from a linked list of calls and returns as they are
ordered. No configuration (the set of ordered operations, and the state) is visited twice. Keys are independent, so each
is searched alone.

There are two optimizations:

- An operation that only reads is ordered as soon as possible, and never moved.
- An operation of unknown outcome can be left out, so it is tried last. It is skipped if it doesn't change the state, or
  if the next one overwrites its effect. A configuration is also skipped if the same one was reached with fewer of them.

Limits: the search takes exponential time at worst. It gives up after a number of steps, and returns `Undecided`.
Thousands of operations by ten clients on one key are cheap, but not together with dozens of unknown outcomes on that
key.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, Protocol

import attrs

from txraft.testing.checks.history import Operation

MAX_STEPS = 500_000
"""The default limit on search steps per key. This takes a second at most."""


class Model(Protocol):
    """The data under one key, and the effect of each operation on it."""

    @property
    def initial(self) -> Hashable:
        """The state before the first operation."""

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        """
        Apply an operation. Return whether it gives the result in the history, and the new state.

        An open operation has no result yet, so any result fits. Don't modify `state`.
        """

    def only_looks(self, operation: Operation) -> bool:
        """Return whether the operation with this result can't change the state, such as a read or a failed cas."""


@attrs.frozen
class Linearizable:
    """The history is linearizable. `steps` is the length of the search."""

    steps: int


@attrs.frozen
class NotLinearizable:
    """
    The history isn't linearizable: no order explains the results for one key.

    :ivar blocked: the first operation that can't be ordered together with all operations that returned before it.
    :ivar order: the longest order found without it.
    :ivar state: the state after `order`.
    :ivar unplaced: the other operations that aren't in `order`, but were called before `blocked` returned.
    """

    key: bytes
    blocked: Operation
    order: Sequence[Operation]
    state: Hashable
    unplaced: Sequence[Operation]
    steps: int

    def __str__(self) -> str:
        left_out = len(self.order) - _SHOWN
        return "\n".join(
            [
                f"not linearizable: key {self.key!r}: no order explains",
                f"  {self.blocked}",
                f"The longest order ({len(self.order)} operations) ends in the state {self.state!r}:",
                *([f"  ... {left_out} before"] if left_out > 0 else []),
                *(f"  {operation}" for operation in self.order[-_SHOWN:]),
                *(["Other operations in progress at that time:"] if self.unplaced else []),
                *(f"  {operation}" for operation in self.unplaced),
            ]
        )


_SHOWN = 10


@attrs.frozen
class Undecided:
    """The search gave up at this key after `steps`. All other keys are linearizable, or undecided too."""

    key: bytes
    steps: int

    def __str__(self) -> str:
        return f"undecided: key {self.key!r}: gave up after {self.steps} steps"


Verdict = Linearizable | NotLinearizable | Undecided


def check(history: Iterable[Operation], model: Model, max_steps: int = MAX_STEPS) -> Verdict:
    """
    Check a history. Return the first violation by key, else the first undecided key, else `Linearizable`.

    If one operation returns at the time when another is called, they count as concurrent.

    :param max_steps: limit for each key. A step tries one operation at one place of the order.
    """
    by_key: dict[bytes, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    steps = 0
    undecided: Undecided | None = None
    for key, operations in sorted(by_key.items()):
        verdict = _Search(key, operations, model, max_steps).run()
        if isinstance(verdict, NotLinearizable):
            return verdict
        if isinstance(verdict, Undecided):
            undecided = undecided or verdict
        steps += verdict.steps
    return undecided or Linearizable(steps)


def require_linearizable(history: Iterable[Operation], model: Model, max_steps: int = MAX_STEPS) -> None:
    """
    Check a history, and raise an error unless it is linearizable.

    :raises AssertionError: it isn't linearizable, or the check gave up. The message says which and why.
    """
    verdict = check(history, model, max_steps)
    if not isinstance(verdict, Linearizable):
        raise AssertionError(str(verdict))


@attrs.define(eq=False, repr=False)
class _Entry:
    """A call or a return, in a linked list sorted by time. `operation` is None in the list's head."""

    operation: Operation | None
    is_return: bool = False
    bit: int = 0
    position: int = 0
    previous: _Entry | None = None
    following: _Entry | None = None
    match: _Entry | None = None
    """The return of a call, or None if the call is open."""

    def append_after(self, last: _Entry) -> None:
        self.previous = last
        last.following = self

    def lift(self) -> None:
        """Remove a call and its return from the list."""
        _unlink(self)
        if self.match is not None:
            _unlink(self.match)

    def unlift(self) -> None:
        """Undo `lift`. Calls must be put back in reverse order."""
        if self.match is not None:
            _relink(self.match)
        _relink(self)


def _unlink(entry: _Entry) -> None:
    assert entry.previous is not None
    entry.previous.following = entry.following
    if entry.following is not None:
        entry.following.previous = entry.previous


def _relink(entry: _Entry) -> None:
    assert entry.previous is not None
    entry.previous.following = entry
    if entry.following is not None:
        entry.following.previous = entry


def _linked(operations: Sequence[Operation]) -> tuple[_Entry, _Entry]:
    """Return the heads of two lists: calls and returns of operations with a result, and calls of open operations."""
    entries = []
    for number, operation in enumerate(operations):
        call = _Entry(operation, bit=1 << number)
        entries.append((operation.call_ns, False, number, call))
        if operation.return_ns is not None:
            call.match = _Entry(operation, is_return=True)
            entries.append((operation.return_ns, True, number, call.match))
    heads = known, opened = _Entry(None), _Entry(None)
    # At equal times, calls come before returns, so that the operations count as concurrent.
    for position, (_, _, _, entry) in enumerate(sorted(entries, key=lambda item: item[:3])):
        assert entry.operation is not None
        entry.position = position
        if entry.operation.is_open:
            entry.append_after(opened)
            opened = entry
        else:
            entry.append_after(known)
            known = entry
    return heads


@attrs.frozen
class _Frame:
    """One operation of the order, with the state before it and the other candidates for its place."""

    entry: _Entry
    state: Hashable
    candidates: Iterator[_Entry]


class _Search:
    """The search for an order of one key's operations."""

    def __init__(self, key: bytes, operations: Sequence[Operation], model: Model, max_steps: int) -> None:
        self._key = key
        self._operations = operations
        self._model = model
        self._max_steps = max_steps
        self._known, self._open = _linked(operations)
        self._frames: list[_Frame] = []
        self._state = model.initial
        self._known_done = 0
        self._open_done = 0
        # (ordered operations with a result, state) -> the sets of open operations used to reach this.
        self._entered: dict[tuple[int, Hashable], list[int]] = {}
        self._steps = 0
        self._blocked: _Entry | None = None
        self._longest: list[Operation] = []
        self._longest_state = model.initial

    def run(self) -> Verdict:
        candidates = self._candidates()
        while self._known.following is not None:
            for entry in candidates:
                if self._steps >= self._max_steps:
                    return Undecided(self._key, self._steps)
                self._steps += 1
                if self._enter(entry, candidates):
                    candidates = self._candidates()
                    break
            else:
                if not self._frames:
                    return self._violation()
                candidates = self._leave()
        return Linearizable(self._steps)

    def _candidates(self) -> Iterator[_Entry]:
        """
        Yield the operations that can come next: every call before the first return, and open calls last.

        The lists change while the search goes deeper, but they are restored before this generator continues.
        """
        entry = self._known.following
        while entry is not None and not entry.is_return:
            yield entry
            entry = entry.following
        assert entry is not None, "a call without its return"
        self._record_blocked(entry)
        opened = self._open.following
        while opened is not None and opened.position < entry.position:
            yield opened
            opened = opened.following

    def _enter(self, entry: _Entry, candidates: Iterator[_Entry]) -> bool:
        """
        Try to append an operation to the order. Return False if its result doesn't fit, or if this was tried before.
        """
        assert entry.operation is not None
        fits, state = self._model.step(self._state, entry.operation)
        if not fits:
            return False
        known_done, open_done = self._known_done, self._open_done
        if entry.match is not None:
            known_done |= entry.bit
        elif state == self._state or self._makes_last_redundant(entry.operation, state):
            return False
        else:
            open_done |= entry.bit
        if not self._is_new(known_done, open_done, state):
            return False
        if self._model.only_looks(entry.operation):
            candidates = iter(())  # Reading first never rules out a valid order.
        self._frames.append(_Frame(entry, self._state, candidates))
        self._known_done, self._open_done, self._state = known_done, open_done, state
        entry.lift()
        return True

    def _makes_last_redundant(self, operation: Operation, state: Hashable) -> bool:
        """
        Return whether `operation` makes the last ordered operation, an open one, redundant by overwriting its effect.
        """
        if not self._frames or self._frames[-1].entry.match is not None:
            return False
        return self._model.step(self._frames[-1].state, operation) == (True, state)

    def _is_new(self, known_done: int, open_done: int, state: Hashable) -> bool:
        reached = self._entered.setdefault((known_done, state), [])
        # A search that used fewer open operations had all the choices that this one has.
        if any(used & open_done == used for used in reached):
            return False
        reached.append(open_done)
        return True

    def _leave(self) -> Iterator[_Entry]:
        """Undo the last ordered operation, and return the other candidates for its place."""
        frame = self._frames.pop()
        frame.entry.unlift()
        self._state = frame.state
        if frame.entry.match is not None:
            self._known_done ^= frame.entry.bit
        else:
            self._open_done ^= frame.entry.bit
        return frame.candidates

    def _record_blocked(self, first_return: _Entry) -> None:
        """Remember the latest return that the search couldn't pass, and the longest order before it."""
        if self._blocked is not None:
            if first_return.position < self._blocked.position:
                return
            if first_return is self._blocked and len(self._frames) <= len(self._longest):
                return
        self._blocked = first_return
        self._longest = [frame.entry.operation for frame in self._frames if frame.entry.operation is not None]
        self._longest_state = self._state

    def _violation(self) -> NotLinearizable:
        assert self._blocked is not None and self._blocked.operation is not None
        blocked = self._blocked.operation
        assert blocked.return_ns is not None
        placed = {id(operation) for operation in [blocked, *self._longest]}
        unplaced = [
            operation
            for operation in self._operations
            if operation.call_ns <= blocked.return_ns and id(operation) not in placed
        ]
        return NotLinearizable(
            key=self._key,
            blocked=blocked,
            order=self._longest,
            state=self._longest_state,
            unplaced=sorted(unplaced, key=lambda operation: operation.call_ns),
            steps=self._steps,
        )

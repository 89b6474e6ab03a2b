"""
Compares the replicas of a state machine, and reports the first difference.

For each step, a `Chronicle` stores the result and the snapshot of the first replica that reached it. All other replicas
are compared with those. A restarted server counts as a new replica, and so do the machines that `replays` creates.
"""

from __future__ import annotations

import ast
import contextlib
import random
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import zip_longest
from typing import Any, NoReturn

import attrs
from zope.interface import alsoProvides, implementer

from txraft import features
from txraft.core.errors import InvariantBroken
from txraft.core.levels import CURRENT
from txraft.interfaces import (
    IComparedMachine,
    IProposingMachine,
    IStateMachine,
    ITimedStateMachine,
    ITimeOfDayMachine,
    IVersionedMachine,
)
from txraft.machine_extras import MachineExtras, is_typed
from txraft.testing.checks.machine_truth import START, Histories, Position, decoded

SHOWN_BYTES = 200
"""Longest part of a command, a result or a snapshot that an error message shows."""

_CONTEXT = 30
"""How many characters are shown before the first difference in a long value."""

SMALL_SNAPSHOT_BYTES = 3 * 1024
SNAPSHOT_BYTES_PER_INDEX = 512
"""
Snapshots are compared less often as they grow: one more index is skipped per this many bytes above the small size.

Every replica and every replay takes these snapshots, so a run with a growing state would otherwise take quadratic time.
"""

_BATCHES_HINT = "\n  (each replica got the commands in different batches, which must not change the results)"
_ORDER_HINT = (
    "\n  Only the order differs. That matters, because code that iterates over the items sees them in a different"
    "\n  order. Sort the items, or keep their order: avoid sets, and restore a dict in its original order."
)
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")
_TOKEN = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|\\.|, |[\w ]+|.""", re.DOTALL)
"""A string literal, an escape, a separator, some words, or any other character."""

Chunks = tuple[bytes, ...]


class MachineBroken(InvariantBroken):
    """A state machine breaks the rules of `IStateMachine`, or its plugin's `check` failed."""


class StateDiverged(MachineBroken):
    """
    Two replicas of a state machine differ although they applied the same commands.

    :ivar index: the first log index where a difference was found.
    :ivar command: the command at that index. Empty if the replicas differ before the first command, or in what they do
        when time has passed.
    :ivar replicas: the names of both replicas, such as `s1` or `s2 after restart 1`.
    """

    def __init__(self, message: str, index: int, command: bytes, replicas: tuple[str, str]) -> None:
        super().__init__(message)
        self.index = index
        self.command = command
        self.replicas = replicas


def show(value: object) -> str:
    """Return a result as text. Equal results give equal texts: memory addresses are removed, and sets are sorted."""
    if type(value) in (set, frozenset):
        return f"{type(value).__name__}({sorted(map(show, value))})"  # type: ignore[call-overload]
    if type(value) in (list, tuple):
        return f"{type(value).__name__}({', '.join(map(show, value))})"  # type: ignore[call-overload]
    if type(value) is dict:
        return f"{{{', '.join(f'{show(key)}: {show(item)}' for key, item in value.items())}}}"
    return _ADDRESS.sub("", repr(value))


def cut(text: str | bytes) -> str:
    """Truncate a text, or the repr of bytes, for an error message."""
    shown = text if isinstance(text, str) else repr(text[:SHOWN_BYTES])
    rest = len(text) - SHOWN_BYTES
    return shown[: SHOWN_BYTES + 10] + (f"... and {rest} more" if rest > 0 else "")


def _unordered(text: str) -> str:
    """Sort the items between all brackets of a repr or of JSON, also within strings, since a result may be JSON."""
    # For each open bracket, the items so far.
    levels = [[""]]
    for token in _TOKEN.findall(text):
        if token in ("(", "[", "{"):
            levels[-1][-1] += token
            levels.append([""])
        elif token in (")", "]", "}") and len(levels) > 1:
            items = ",".join(sorted(levels.pop()))
            levels[-1][-1] += items + token
        elif token in (",", ", "):
            levels[-1].append("")
        elif len(token) > 1 and token[0] in "'\"":
            levels[-1][-1] += f"'{_unordered(token[1:-1])}'"
        else:
            levels[-1][-1] += token
    return "".join(",".join(sorted(items)) for items in levels)


def _order_hint(one: str | Chunks, other: str | Chunks) -> str:
    """Return a hint for the error message if two results or snapshots differ only in order, and otherwise ""."""
    return _ORDER_HINT if _unordered(str(one)) == _unordered(str(other)) else ""


def take_snapshot(machine: IStateMachine) -> Chunks:
    """
    Return the machine's snapshot.

    :raises TypeError: it isn't a sequence of bytes.
    """
    chunks = machine.snapshot()
    if not isinstance(chunks, Sequence) or not all(isinstance(chunk, bytes) for chunk in chunks):
        raise TypeError(f"snapshot() returned {cut(show(chunks))}; it must return a sequence of bytes")
    return tuple(chunks)


def _cut(chunk: bytes | None) -> str:
    return "nothing" if chunk is None else cut(chunk)


def _common_length(one: str | bytes, other: str | bytes) -> int:
    shorter = min(len(one), len(other))
    return next((at for at in range(shorter) if one[at] != other[at]), shorter)


def where_they_differ(one: Chunks, other: Chunks) -> tuple[str, str, str]:
    """Return a description of the first position where two snapshots differ, and an excerpt of each from there."""
    pairs = enumerate(zip_longest(one, other))
    number, (left, right) = next((number, pair) for number, pair in pairs if pair[0] != pair[1])
    if left is None or right is None:
        return f"chunk {number}", _cut(left), _cut(right)
    at = _common_length(left, right)
    start = max(0, at - _CONTEXT)
    before = "..." if start else ""
    return f"chunk {number}, byte {at}", before + cut(left[start:]), before + cut(right[start:])


def require_restored(how: str, name: str, before: Chunks, after: Chunks) -> None:
    """Raise `MachineBroken` if a replica's snapshot `after` a restore differs from the restored snapshot, `before`."""
    if before != after:
        place, wanted, got = where_they_differ(before, after)
        raise MachineBroken(
            f"{how} did not restore the whole state on {name}: the snapshots before and after first differ at {place}\n"
            f"  {wanted} before\n  {got} after{_order_hint(before, after)}"
        )


@contextlib.contextmanager
def randomness_of(process: str) -> Iterator[None]:
    """
    Seed the `random` module as if this were a different process, and restore its state afterwards.

    The seed is the process's name, so replicas draw different numbers, but a repeated run draws the same ones.
    """
    before = random.getstate()
    random.seed(process)
    try:
        yield
    finally:
        random.setstate(before)


def _request(data: bytes, time_ms: int | None = None) -> str:
    """Format a command or query for an error message. A typed class's request is shown as a method call."""
    if (call := _as_call(data)) is None:
        return cut(data)
    return call if time_ms is None else f"{call} of {features.show_time(time_ms)}"


def _as_call(request: bytes) -> str | None:
    """Format a typed class's request as a method call. Return None for any other request."""
    if not features.has_typed_classes():
        return None
    from txraft.typed.json.json_calls import show_call

    return show_call(request)


def _results(request: bytes | int, *texts: str) -> tuple[str, str, str]:
    """
    Shorten two differing results from `show` so that their difference is visible. Return both, and an order hint.

    The results of a typed class are shown as JSON, provided that the JSON differs too.
    """
    if isinstance(request, bytes) and _as_call(request) and all(text.startswith(("b'", 'b"')) for text in texts):
        from txraft.typed.json.json_calls import show_outcome

        shown = {text: show_outcome(ast.literal_eval(text)) or text for text in texts}
        texts = (*shown.values(),) if len({*shown.values()}) == len(texts) else texts
    one, other = texts
    hint = _order_hint(one, other)
    if (at := _common_length(one, other)) > SHOWN_BYTES - _CONTEXT:
        one, other = (f"...{text[at - _CONTEXT :]}" for text in texts)
    return cut(one), cut(other), hint


def describe(index: int, what: bytes | int, time_ms: int | None = None) -> str:
    """Describe a step for an error message. `what` is a command, or the elapsed time in ms passed to `advance`."""
    if isinstance(what, int):
        return f"advance() to {what:,} ms at index {index}"
    return f"command {_request(what, time_ms)} at index {index}"


@attrs.define
class Entry:
    """
    The reference outcome of one step, taken from the first replica that reached it.

    :ivar what: the command, or the elapsed time in ms.
    :ivar chunks: the first snapshot that any replica took after this step, or None.
    """

    what: bytes | int
    time_ms: int
    result: str
    replica: str
    chunks: Chunks | None = None
    replica_of_chunks: str = ""


@attrs.frozen
class Question:
    """A recorded query and its answer, with the position and the replica at which it was answered."""

    position: Position
    request: bytes
    answer: str
    replica: str


class Chronicle:
    """
    A record of all steps with their results, and all queries with their answers, against which replicas are compared.

    :param splits: whether each replica gets the commands in different batches. Otherwise it gets them one at a time.
    :ivar histories: once these have forked, replicas may have different commands at one index, and aren't compared.
    """

    def __init__(self, splits: bool) -> None:
        self.splits = splits
        self.histories = Histories()
        self.entries: dict[Position, Entry] = {}
        self.questions: list[Question] = []
        self._hint = _BATCHES_HINT if splits else ""
        self._stride = 1
        self._is_due: dict[int, bool] = {}

    def check_result(self, replica: str, position: Position, what: bytes | int, time_ms: int, result: str) -> None:
        """Record a step's result, and raise `StateDiverged` if another replica returned a different result."""
        entry = self.entries.setdefault(position, Entry(what, time_ms, result, replica))
        if entry.result != result and not self.histories.is_forked:
            self.fail_result(position, replica, result)

    def wants_snapshot(self, index: int) -> bool:
        """Return whether snapshots are compared at this index. This is the same for all replicas."""
        return self._is_due.setdefault(index, index % self._stride == 0)

    def check_snapshot(self, replica: str, position: Position, chunks: Chunks) -> None:
        """Record the snapshot after a step, and raise `StateDiverged` if another replica's snapshot differs."""
        entry = self.entries[position]
        if entry.chunks is None:
            entry.chunks, entry.replica_of_chunks = chunks, replica
            self._stride = 1 + max(0, sum(map(len, chunks)) - SMALL_SNAPSHOT_BYTES) // SNAPSHOT_BYTES_PER_INDEX
        elif entry.chunks != chunks and not self.histories.is_forked:
            self.fail_state(position, replica, chunks)

    def fail_result(self, position: Position, replica: str, found: str) -> NoReturn:
        """Raise `StateDiverged`, reporting that this replica's result for a step differs from the first replica's."""
        entry = self.entries[position]
        expected, found, hint = _results(entry.what, entry.result, found)
        what = (
            f"a result: {describe(position[0], entry.what, entry.time_ms)} gave\n"
            f"  {expected} on {entry.replica}\n  {found} on {replica}{hint}{self._hint}"
        )
        self._fail(what, position, entry.replica, replica)

    def fail_state(self, position: Position, replica: str, chunks: Chunks) -> NoReturn:
        """Raise `StateDiverged`, reporting that this replica's snapshot after a step differs from the first one."""
        entry = self.entries[position]
        assert entry.chunks is not None
        place, expected, found = where_they_differ(entry.chunks, chunks)
        what = (
            f"their state: after {describe(position[0], entry.what, entry.time_ms)} "
            f"their snapshots first differ at {place}\n"
            f"  {expected} on {entry.replica_of_chunks}\n  {found} on {replica}"
            f"{_order_hint(entry.chunks, chunks)}{self._hint}"
        )
        self._fail(what, position, entry.replica_of_chunks, replica)

    def fail_answer(self, question: Question, replica: str, found: str) -> NoReturn:
        """
        Raise `StateDiverged`, reporting that a replica gave a different answer to the same query in the same state.
        """
        entry = self.entries.get(question.position)
        index = question.position[0]
        after = f"after {describe(index, entry.what, entry.time_ms)}" if entry else "before the first command"
        expected, found, hint = _results(question.request, question.answer, found)
        what = (
            f"an answer: query {_request(question.request)} {after} gave\n"
            f"  {expected} on {question.replica}\n  {found} on {replica}{hint}"
        )
        self._fail(what, question.position, question.replica, replica)

    def _fail(self, what: str, position: Position, first: str, other: str) -> NoReturn:
        entry = self.entries.get(position)
        command = entry.what if entry and isinstance(entry.what, bytes) else b""
        raise StateDiverged(f"two replicas differ in {what}", position[0], command, (first, other))


@attrs.frozen
class Answered:
    """The result of a command or query, and the log index of the state that gave it."""

    index: int
    value: object


class _NewestRules(MachineExtras):
    """Makes a typed class follow this release's rules from its first entry on, even if a member is absent then."""

    txraft_levels, txraft_level = (CURRENT,), CURRENT


@implementer(IStateMachine)
class Replica:
    """
    Wraps the user's machine in one server process, and records all results in the chronicle, which compares them.

    It provides `ITimedStateMachine` if the machine does.

    :ivar position: the last step.
    """

    def __init__(
        self,
        make: Callable[[], Any],
        check: Callable[[Any], object],
        chronicle: Chronicle,
        name: str,
        seed: int,
    ) -> None:
        """
        :param make: returns a new machine.
        :param check: the plugin's `check`. It raises an error if the machine's invariant is broken.
        :param name: the replica's name in error messages.
        :param seed: the run's seed.
        """
        self.position = START
        self._name = name
        self._check = check
        self._chronicle = chronicle
        self._process = f"{seed} {name}"
        self._splitting = random.Random(self._process) if chronicle.splits else None
        with randomness_of(self._process):
            self.machine = make()
        self.txraft_extras = _NewestRules() if is_typed(self.machine) else MachineExtras()
        if ITimedStateMachine.providedBy(self.machine):
            alsoProvides(self, ITimedStateMachine)

    def __conform__(self, interface: Any) -> object:
        """Pass read-only interfaces, such as those for versions and digests, through to the wrapped machine."""
        is_passed_on = interface in (IComparedMachine, IProposingMachine, ITimeOfDayMachine, IVersionedMachine)
        return interface(self.machine, None) if is_passed_on else None

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[Answered]:
        """
        Apply commands to the machine, possibly split into random batches, and check each result.

        :raises MachineBroken: the machine broke a rule, or differs from another replica.
        """
        answers: list[Answered] = []
        start = 0
        for stop in range(1, len(commands) + 1):
            if stop == len(commands) or self._splitting is None or self._splitting.random() < 0.5:
                answers += self._apply_batch(first_index + start, list(commands[start:stop]), time_ms)
                start = stop
        return answers

    def _apply_batch(self, first_index: int, commands: list[bytes], time_ms: int) -> list[Answered]:
        self.position = last_index, _ = first_index + len(commands) - 1, 1

        def done() -> str:
            if len(commands) == 1:
                return f"{describe(last_index, commands[-1], time_ms)} on {self._name}"
            last = _request(commands[-1], time_ms)
            return f"commands at index {first_index} to {last_index}, the last of them {last}, on {self._name}"

        with self._step(done):
            with self._blame("apply() raised", done):
                results = self.machine.apply(first_index, list(commands), time_ms)
            if not isinstance(results, Sequence) or len(results) != len(commands):
                found = f"{cut(show(results))} for {len(commands)} commands"
                raise MachineBroken(f"apply() must return one result for each command; it returned {found}, {done()}")
            for at, (command, result) in enumerate(zip(commands, results, strict=True), first_index):
                self._chronicle.check_result(self._name, (at, 1), command, time_ms, show(result))
        return [Answered(at, result) for at, result in enumerate(results, first_index)]

    @property
    def next_timer_ms(self) -> int | None:
        due_ms: int | None = self.machine.next_timer_ms
        return due_ms

    def advance(self, index: int, time_ms: int, elapsed_ms: int) -> None:
        """
        Advance the machine's time, and check it as `apply` does.

        :raises MachineBroken: the machine broke a rule, or differs from another replica.
        """
        self.position = index, 0

        def done() -> str:
            return f"{describe(index, elapsed_ms)} on {self._name}"

        with self._step(done):
            with self._blame("advance() raised", done):
                self.machine.advance(index, time_ms, elapsed_ms)
            self._chronicle.check_result(self._name, self.position, elapsed_ms, time_ms, "")

    @contextlib.contextmanager
    def _step(self, done: Callable[[], str]) -> Iterator[None]:
        """Wrap the step to `position`: seed `random`, and afterwards compare the state and run the plugin's check."""
        with randomness_of(f"{self._process} {self.position}"):
            yield
            if self._chronicle.wants_snapshot(self.position[0]):
                with self._blame("snapshot() raised", done):
                    chunks = take_snapshot(self.machine)
                self._chronicle.check_snapshot(self._name, self.position, chunks)
            with self._blame("check() raised", done):
                self._check(self.machine)

    @contextlib.contextmanager
    def _blame(self, what: str, done: Callable[[], str]) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            found = f"{type(error).__name__}: {cut(str(error))}"
            raise MachineBroken(f"{what}: {found}\n  {done()}") from error

    def query(self, request: bytes) -> Answered:
        """
        Answer a query. If the machine raises an exception, that is the answer.

        :raises MachineBroken: the query changed the state.
        """
        index = self.position[0]
        with randomness_of(f"{self._process} {self.position}"):
            is_recorded = index and not self._chronicle.histories.is_forked
            chunks = self._chronicle.entries[self.position].chunks if is_recorded else take_snapshot(self.machine)
            value = ask(self.machine, request)
            if chunks is not None and (changed := take_snapshot(self.machine)) != chunks:
                place, before, after = where_they_differ(chunks, changed)
                raise MachineBroken(
                    f"a query changed the state: query {_request(request)} after index {index} on {self._name}, "
                    f"at {place}\n  {before} before\n  {after} after{_order_hint(chunks, changed)}"
                )
        self._chronicle.questions.append(Question(self.position, request, show(value), self._name))
        return Answered(index, value)

    def snapshot(self) -> Sequence[bytes]:
        return [b"%d %d" % self.position, *take_snapshot(self.machine)]

    def restore(self, chunks: Sequence[bytes]) -> None:
        self.position = decoded(chunks[0])
        self.machine.restore(chunks[1:])
        require_restored("restore()", self._name, tuple(chunks[1:]), take_snapshot(self.machine))


def ask(machine: Any, request: bytes) -> object:
    """Return the answer to a query, or the exception that it raised."""
    try:
        return machine.query(request)
    except Exception as error:
        return error

"""The built-in workload: clients read, write and compare-and-set registers, and their history is checked."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import alsoProvides, implementer

from txraft.errors import OutcomeUnknown
from txraft.interfaces import IPreparedRestore, IRestoring, IStateMachine, ITimedStateMachine
from txraft.node import RaftNode
from txraft.testing.checks.history import HistoryRecorder, OpenOperation, Operation
from txraft.testing.checks.invariants import require
from txraft.testing.checks.linearizability import Linearizable, NotLinearizable, Undecided, check
from txraft.testing.checks.models import Register
from txraft.testing.workloads.workload import Outcomes

KEYS = 80
"""The number of registers. It is high so that each has few operations of unknown outcome, which make checking slow."""

LEASE_MS = 700
CHUNK_LINES = 50
"""The number of lines per snapshot chunk, chosen so that a snapshot has several chunks but is still fast to read."""


@implementer(IStateMachine)
class RegisterMachine:
    """
    A state machine with a value for each key.

    The commands are `write key value` and `cas key expected value`. A query is a key. Each result is a pair. Its first
    item is whether the command succeeded or, for a query, the key's value. Its second item is the number of commands
    applied so far.

    :ivar commands: all applied commands, to check that none was lost or applied twice.
    """

    def __init__(self, values_written: dict[int, bytes] | None = None) -> None:
        """:param values_written: a dict that collects the value of each applied command, by command number from 1."""
        self.values: dict[bytes, bytes] = {}
        self.commands: list[bytes] = []
        self._values_written = {} if values_written is None else values_written

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[tuple[bool, int]]:
        return [self._apply(command) for command in commands]

    def _apply(self, command: bytes) -> tuple[bool, int]:
        self.commands.append(command)
        words = command.split(b" ")
        key, value = words[1], words[-1]
        self._values_written[len(self.commands)] = value
        if words[0] == b"cas" and self.values.get(key, b"") != words[2]:
            return False, len(self.commands)
        self.values[key] = value
        return True, len(self.commands)

    def query(self, request: bytes) -> tuple[bytes, int]:
        return self.values.get(request, b""), len(self.commands)

    def snapshot(self) -> Sequence[bytes]:
        lines = [*(b"%b %b" % pair for pair in sorted(self.values.items())), b"", *self.commands]
        return [b"\n".join(lines[start : start + CHUNK_LINES]) for start in range(0, len(lines), CHUNK_LINES)]

    def restore(self, chunks: Sequence[bytes]) -> None:
        lines = b"\n".join(chunks).split(b"\n")
        stop = lines.index(b"")
        self.values = {key: value for key, _, value in (line.partition(b" ") for line in lines[:stop])}
        self.commands = lines[stop + 1 :]

    def restoring(self) -> IRestoring:
        """See `IPreparedRestore`. Only some machines of a run provide it."""
        return _Restoring(self)


@implementer(IRestoring)
class _Restoring:
    """Collects the chunks, and restores the machine at the end."""

    def __init__(self, machine: RegisterMachine) -> None:
        self._machine = machine
        self._chunks: list[bytes] = []

    def add(self, chunk: bytes) -> None:
        self._chunks.append(chunk)

    def finish(self) -> None:
        self._machine.restore(self._chunks)


@implementer(ITimedStateMachine)
class LeaseMachine(RegisterMachine):
    """
    Registers with leases: each command acquires or renews a lease on its key.

    The machine counts the expired leases. All replicas must have the same count at each index.

    :ivar leases: the expiry time of each key's lease, in elapsed time, ordered by expiry.
    """

    def __init__(self, values_written: dict[int, bytes] | None = None) -> None:
        super().__init__(values_written)
        self.elapsed_ms = 0
        self.leases: dict[str, int] = {}
        self.ended = 0

    @property
    def next_timer_ms(self) -> int | None:
        return next(iter(self.leases.values()), None)

    def advance(self, index: int, time_ms: int, elapsed_ms: int) -> None:
        """Advance the elapsed time, and remove the leases that have expired."""
        require(elapsed_ms > self.elapsed_ms, "elapsed time goes back", index, elapsed_ms, self.elapsed_ms)
        self.elapsed_ms = elapsed_ms
        while (due_ms := self.next_timer_ms) is not None and due_ms <= elapsed_ms:
            del self.leases[next(iter(self.leases))]
            self.ended += 1

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[tuple[bool, int]]:
        for command in commands:
            key = command.split(b" ")[1].decode()
            self.leases.pop(key, None)
            self.leases[key] = self.elapsed_ms + LEASE_MS
        return super().apply(first_index, commands, time_ms)

    def snapshot(self) -> Sequence[bytes]:
        return [json.dumps([self.elapsed_ms, self.leases, self.ended]).encode(), *super().snapshot()]

    def restore(self, chunks: Sequence[bytes]) -> None:
        self.elapsed_ms, self.leases, self.ended = json.loads(chunks[0])
        super().restore(chunks[1:])


def may_forward(kind: str, name: str) -> bool:
    """Return whether a non-leader may forward this request to the leader. For one request in ten, it may not."""
    return not name.endswith("3" if kind == "read" else "7")


class RegisterClients:
    """
    Clients of `RegisterMachine`. Each write has a new value, so that a read shows which write it saw.

    All registers are in one machine. So a read is stale if its state is older than any state from which another request
    was answered before the read began.

    :param now_ns: returns the time in ns, for the history.
    """

    machine_type = RegisterMachine

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.outcomes = Outcomes()
        self._recorder = HistoryRecorder(now_ns)
        self._last_value = 0
        self.answered_from = 0
        """The newest state from which any request has been answered, measured in applied commands."""
        self._stale: list[tuple[bytes | None, int, int]] = []
        self._mistaken: list[tuple[bytes, bytes | None]] = []
        self._seen: dict[bytes, bytes] = {}
        self._values_written: dict[int, bytes] = {}

    def machine(self, server_id: str) -> RegisterMachine:
        """See `Workload`. The machines of odd servers also provide `IPreparedRestore`."""
        machine = self.machine_type(self._values_written)
        if server_id.endswith(("1", "3", "5")):
            alsoProvides(machine, IPreparedRestore)
        return machine

    def draw(self, rng: random.Random) -> tuple[str, ...]:
        kind = rng.choice(("read", "write", "write", "cas"))
        return kind, f"k{rng.randrange(KEYS)}"

    def probe(self, number: int) -> tuple[str, ...]:
        return ("write", "read")[number % 2], f"k{number}"

    def check_agreement(self, machines: Mapping[str, Any]) -> None:
        writes = [operation for operation in self._recorder.history() if operation.result is True]
        acknowledged = {_value_written(operation.argument) for operation in writes}
        for server_id, machine in sorted(machines.items()):
            values = [command.split(b" ")[-1] for command in machine.commands]
            require(len(set(values)) == len(values), "a command was applied twice", server_id)
            require(acknowledged <= set(values), "an acknowledged write is lost", server_id, acknowledged - set(values))

    def check_history(self) -> bool:
        require(not self._stale, "not linearizable: answered from an old state", *self._stale)
        require(not self._mistaken, "answered with the result of another command", *self._mistaken)
        values = [*self._values_written.values()]
        require(len({*values}) == len(values), "a command was executed twice")
        history = self._recorder.history()
        # Any order that explains the history is enough. Try the log's order first, because a full search may give up.
        if isinstance(check(history, _RegisterInLogOrder(history, self._values_written)), Linearizable):
            return True
        verdict = check(history, Register())
        require(not isinstance(verdict, NotLinearizable), "not linearizable", verdict)
        return not isinstance(verdict, Undecided)

    def request(self, node: RaftNode, *words: str) -> Deferred[bool]:
        kind, name = words
        key = name.encode()
        if kind == "read":
            call = self._recorder.call(key, "read")
            return self._follow(node.read(key, forward=may_forward(kind, name)), call, key)
        command, value, call = self.write(key, kind)
        return self._follow(node.propose(command, forward=may_forward(kind, name)), call, key, value)

    def write(self, key: bytes, kind: str) -> tuple[bytes, bytes, OpenOperation]:
        """Start a `write` or `cas`. Return the command, the value that it writes, and its operation in the history."""
        self._last_value += 1
        value = b"%d" % self._last_value
        if kind == "write":
            return b"write %b %b" % (key, value), value, self._recorder.call(key, "write", value)
        # Expect the last value read, so that many commands succeed.
        expected = self._seen.get(key, b"")
        return b"cas %b %b %b" % (key, expected, value), value, self._recorder.call(key, "cas", (expected, value))

    def record_answer(self, answer: tuple[Any, int], value: bytes | None, seen_before: int) -> None:
        """
        Record an answer, and check which state it came from.

        :param value: the value that the command writes, or None for a read.
        :param seen_before: `answered_from` when the request was sent.
        """
        _, count = answer
        if count < seen_before:
            self._stale.append((value, count, seen_before))
        # The result contains the command's number, so swapped results are detected.
        if value is not None and self._values_written.get(count) != value:
            self._mistaken.append((value, self._values_written.get(count)))
        self.answered_from = max(self.answered_from, count)
        self.outcomes.answered()

    def _follow(
        self, outcome: Deferred[Any], call: OpenOperation, key: bytes, value: bytes | None = None
    ) -> Deferred[Any]:
        seen_before = self.answered_from

        def answered(answer: tuple[Any, int]) -> bool:
            result, _ = answer
            self.record_answer(answer, value, seen_before)
            if isinstance(result, bytes):
                self._seen[key] = result
            call.returned(result)
            return True

        def failed(failure: Failure) -> bool:
            self.outcomes.failed(failure)
            # Any other error means that the command had no effect.
            if not isinstance(failure.value, OutcomeUnknown):
                call.refused()
            return False

        return outcome.addCallbacks(answered, failed)


class LeaseClients(RegisterClients):
    """Clients of `LeaseMachine`."""

    machine_type = LeaseMachine


class _RegisterInLogOrder:
    """
    A `Register` model that accepts only applied commands, in log order, so that the search has almost no choices.

    Its state is the register's value, and the number of its last command.
    """

    _register = Register()
    initial = (_register.initial, 0)

    def __init__(self, history: Sequence[Operation], values_written: Mapping[int, bytes]) -> None:
        keys = {_value_written(operation.argument): operation.key for operation in history}
        last_numbers: dict[bytes | None, int] = {}
        self._numbers: dict[bytes, tuple[int, int]] = {}
        """By a command's value: the number of the command before it on the same key, and its own number."""
        for number, value in sorted(values_written.items()):
            key = keys.get(value)
            self._numbers[value] = last_numbers.get(key, 0), number
            last_numbers[key] = number

    def step(self, state: tuple[bytes, int], operation: Operation) -> tuple[bool, tuple[bytes, int]]:
        value, last_number = state
        fits, value = self._register.step(value, operation)
        if self.only_looks(operation):
            return fits, state
        previous_number, number = self._numbers.get(_value_written(operation.argument), (None, 0))
        return fits and previous_number == last_number, (value, number)

    def only_looks(self, operation: Operation) -> bool:
        return operation.operation == "read"


def _value_written(argument: Any) -> bytes:
    value: bytes = argument[1] if isinstance(argument, tuple) else argument
    return value

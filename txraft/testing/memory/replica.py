"""The server of `InMemory`: one replica of a typed machine, without a log, and with a clock that stands still."""

from __future__ import annotations

import contextlib
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, cast

from txraft.client.stale_queries import require_not_stale
from txraft.core.levels import Level
from txraft.errors import AnswerNotKept, CommandTooLarge
from txraft.machine_extras import Unfinished
from txraft.node.settings import NodeSettings
from txraft.sessions.idempotency import KeyedCommand, KeyTable, hash_of
from txraft.sessions.results import NotKeepable, encode_answer
from txraft.sessions.users import UserTable
from txraft.typed.calls.methods import signature_of
from txraft.typed.calls.wire import MAX_RESULT_BYTES, Key, digest
from txraft.typed.replica.scheduler import PROPOSAL_PAUSE_MS, PROPOSAL_RETRY_MS
from txraft.typed.replica.watchdog import Watchdog
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.undo.plain_objects import prepare

MAX_ROUNDS = 10_000
"""The limit on wake-ups and leader commands at one point in time, to detect a machine that never settles."""

MAX_VALUES = 200
"""How many values of each variable are compared around a command. A server compares more, but far less often."""

_SETTINGS = NodeSettings(server_id="memory")


class Replica:
    """
    Applies each command immediately, followed by any entries that a leader would append after it. Thread-safe.

    :ivar lock: held while the machine runs.
    """

    def __init__(self, machine: Any, time_ms: int) -> None:
        self.lock = threading.RLock()
        self.typed = TypedStateMachine(machine)
        self._watchdog = Watchdog(self.typed)
        self._index = 0
        self._began_ms = time_ms
        self._elapsed_ms = 0
        # `next_command` limits its own rate by this clock, which therefore must not stand still.
        self._leader_ms = 0
        self._max_bytes = _SETTINGS.max_command_bytes
        self._keys = KeyTable(UserTable())
        self._listeners: list[Callable[[], object]] = []
        while (entry := self.typed.next_upgrade(max(Level), True)) is not None:
            self._apply(entry)
        self._direct_random = Random("direct")
        self._is_serving = False
        if self.typed.transactions is not None:
            self.typed.transactions.direct = self._run_direct
        else:
            prepare(self.typed.machine)
        with self._serving():
            self._settle()

    def seconds(self) -> float:
        """
        Return the clients' clock: real time plus the time that the test has added, so either can trigger a timeout.
        """
        return time.monotonic() + self._elapsed_ms / 1000

    # -- calls

    def outcome(
        self, method: Callable[..., Any], request: bytes, seen: bytes | None, key: Key | None = None
    ) -> bytes | Exception | None:
        """
        Execute a call, enforcing the size limits of a real cluster, and return its encoded outcome or an exception.

        For a watch, `seen` is the digest of the previous outcome, and None is returned if the outcome hasn't changed.

        :raises TypeError: a command or a stale query can't be watched.
        """
        is_command = signature_of(method).is_command
        if is_command and seen is not None:
            raise TypeError(f"{method.__qualname__} is a command; only a @query can be watched")
        if seen is not None:
            require_not_stale(method)
        if len(request) > self._max_bytes:
            return CommandTooLarge(len(request), "max_command_bytes", self._max_bytes)
        with self._serving():
            if key is not None:
                return self._keyed_command(request, key)
            return self._command(request) if is_command else self._query(request, seen)

    @contextlib.contextmanager
    def _serving(self) -> Iterator[None]:
        """Run the machine as a server does. Outside of this block, a test may use it like an ordinary object."""
        with self.lock:
            if (undo := self.typed.undo) is not None and not undo.depth:
                undo.orders.clear()  # The test may have deleted keys directly.
            self._watchdog.follow()
            if self._is_serving or (transactions := self.typed.transactions) is None:
                yield
                return
            transactions.serve()
            self._is_serving = True
            try:
                yield
            finally:
                self._is_serving = False
                transactions.serve(False)

    def _run_direct(self, function: Callable[[], Any]) -> Any:
        """Run a statement or a command that the test may have called on the machine. See `Transactions.direct`."""
        transactions: Any = self.typed.transactions
        with self.lock:
            if transactions.is_managed:
                return function()
            # The last entry's generator would repeat that entry's values, such as a random key.
            self.typed.machine.random = self._direct_random
            changed_rows = transactions.store.changed_rows
            result = transactions.run(function)
            if transactions.store.changed_rows != changed_rows:
                # Timers, `on_leader` methods and watches may depend on the new rows.
                self.advance(0)
            return result

    def _command(self, request: bytes) -> bytes | Exception:
        with self.checking_variables():
            outcome = self._apply(request)
            self._settle()
        try:
            encode_answer(outcome)
        except NotKeepable as why:
            return AnswerNotKept(f"the command was carried out, but {why}")
        return outcome

    def _keyed_command(self, request: bytes, key: Key) -> bytes | Exception:
        limits = _SETTINGS.idempotency_age, _SETTINGS.max_idempotency_keys
        entry = KeyedCommand("", hash_of(key.name), key.arguments_hash, *limits, request, key.values_hash)
        with self.checking_variables():
            outcome: Any = self._keys.apply(entry, self._elapsed_ms, self._apply, cast(Any, None))  # Not a plugin.
            self._settle()
        return cast(bytes | Exception, outcome if type(outcome) is bytes else outcome.value)

    def _query(self, request: bytes, seen: bytes | None) -> bytes | Exception | None:
        outcome = self.typed.query(request)
        if isinstance(outcome, Unfinished):
            outcome = self.typed.finish_query(request, _SETTINGS.query_timeout / 1000)
        if len(outcome) > MAX_RESULT_BYTES:
            return AnswerNotKept(f"the result has {len(outcome)} bytes, and the limit is {MAX_RESULT_BYTES}")
        return None if seen is not None and digest(outcome) == seen else outcome

    def _apply(self, entry: bytes) -> bytes:
        self._index += 1
        return self.typed.apply(self._index, [entry], self._began_ms + self._elapsed_ms)[0]

    @contextlib.contextmanager
    def checking_variables(self) -> Iterator[None]:
        """Issue a `RuntimeWarning` for each variable outside the state that changes within this block."""
        before = self.typed.variables.summaries(MAX_VALUES)
        yield
        for text in self.typed.variables.changes(before, MAX_VALUES):
            try:
                warnings.warn(text, RuntimeWarning, stacklevel=1)
            except RuntimeWarning as warning:
                # The change may be harmless, so it must not fail a test that turns warnings into errors.
                warnings.showwarning(warning, RuntimeWarning, __file__, 0)

    # -- time

    def until_timer_ms(self) -> int | None:
        """Return the milliseconds until the machine's next timer fires, or None if it has no timer."""
        with self._serving():
            by_elapsed, by_day = self.typed.next_timer_ms, self.typed.next_time_ms
            dues = [by_elapsed, None if by_day is None else by_day - self._began_ms]
            return min((due - self._elapsed_ms for due in dues if due is not None), default=None)

    def advance(self, duration_ms: int) -> None:
        """Advance the elapsed time and the time of day in one jump, and run whatever is due at that point."""
        with self._serving():
            self._elapsed_ms += duration_ms
            self._leader_ms += PROPOSAL_RETRY_MS
            self._settle(has_moved=True)

    def _settle(self, has_moved: bool = False) -> None:
        """
        Fire due timers and apply the leader's own commands until there are no more, and then notify the listeners.

        :raises RuntimeError: a timer or `on_leader` method has raised an exception, the machine never settles,
            or no snapshot can hold the state.
        """
        try:
            self.typed.bug = None
            for _ in range(MAX_ROUNDS):
                is_busy, has_moved = self._step(has_moved), False
                self._require_no_bug()
                if not is_busy:
                    self._require_storable()
                    return
            raise RuntimeError(
                f"{type(self.typed.machine).__name__} always has something to do; after wake, wake_at must return a "
                "later time, and an @on_leader method must return None after its command"
            )
        finally:
            self.notify()

    def _step(self, has_moved: bool) -> bool:
        """Apply the next entry that a leader would append by itself. Return False if there is none."""
        if has_moved or ((left_ms := self.until_timer_ms()) is not None and left_ms <= 0):
            self._index += 1
            self.typed.advance(self._index, self._began_ms + self._elapsed_ms, self._elapsed_ms)
            return True
        self._leader_ms += PROPOSAL_PAUSE_MS
        entry = self.typed.next_command(self._leader_ms)
        if entry is not None:
            self._apply(entry)
        return entry is not None

    def _require_no_bug(self) -> None:
        if self.typed.bug is not None:
            error, lines = self.typed.bug
            where = ", ".join([f"{type(error).__name__}: {error}", *lines])
            raise RuntimeError(f"a timer or an @on_leader method has raised {where}") from error

    def _require_storable(self) -> None:
        if problem := self._watchdog.problem():
            raise RuntimeError(f"a server's next snapshot would fail: {problem}")

    # -- waiting

    @contextlib.contextmanager
    def listening(self, listener: Callable[[], object]) -> Iterator[None]:
        """
        Within this block, call `listener` whenever a waiting client should check again. `listener` must not block.
        """
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def notify(self) -> None:
        """Wake all waiting clients, so that they check again. This is safe to call from a signal handler."""
        for listener in [*self._listeners]:
            listener()

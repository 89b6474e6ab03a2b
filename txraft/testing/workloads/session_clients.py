"""A workload in which clients retry commands in sessions, whether or not the first attempt was answered."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.python.failure import Failure

from txraft.errors import AnswerNotKept, OutcomeUnknown, SessionExpired
from txraft.node import RaftNode
from txraft.testing.checks.history import OpenOperation
from txraft.testing.checks.invariants import require
from txraft.testing.faults.profiles import SESSION_LIMITS
from txraft.testing.workloads.registers import RegisterClients

CLIENTS = 6


@attrs.define
class _Command:
    """
    One command of a client.

    :ivar seen_before: `RegisterClients.answered_from` when the command was first proposed.
    :ivar attempts: the number of attempts that are still pending.
    :ivar is_unknown: whether an attempt ended with an unknown outcome.
    :ivar is_given_up: whether the client has stopped waiting for the answer.
    """

    session_id: str
    sequence: int
    command: bytes
    value: bytes
    call: OpenOperation
    seen_before: int
    attempts: int = 0
    is_unknown: bool = False
    is_given_up: bool = False
    answer: Any = None


class SessionClients(RegisterClients):
    """Clients of registers. Most writes use a session, and a client opens a new one if its session has expired."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        super().__init__(now_ns)
        self._clients = {f"c{number}": _Client(self) for number in range(CLIENTS)}
        self.broken: list[tuple[str, int, str]] = []
        """The violated session guarantees, each as (session id, sequence number, description)."""

    def draw(self, rng: random.Random) -> tuple[str, ...]:
        """
        Return a random request. An optional third word names a session client, and kind `again` repeats a command.
        """
        kind, key = super().draw(rng)
        if kind == "read" or rng.random() < 0.2:
            return kind, key
        return rng.choice((kind, kind, "again")), key, f"c{rng.randrange(CLIENTS)}"

    def probe(self, number: int) -> tuple[str, ...]:
        return (*super().probe(number), f"c{number % CLIENTS}") if number % 4 == 0 else super().probe(number)

    def request(self, node: RaftNode, *words: str) -> Deferred[bool]:
        if len(words) == 2:
            return super().request(node, *words)
        kind, name, client = words
        return self._clients[client].request(node, kind, name.encode())

    def check_history(self) -> bool:
        require(not self.broken, "a session broke its guarantee", *self.broken)
        return super().check_history()


class _Client:
    """One client with at most one session. If a server crashes, its pending requests never get an answer."""

    def __init__(self, clients: SessionClients) -> None:
        self._clients = clients
        self._session_id = ""
        self._opening_at: RaftNode | None = None
        self._sequence = 0
        self._unanswered: dict[int, _Command] = {}
        self._settled: deque[_Command] = deque(maxlen=2)
        """The last two answered commands of this session."""

    def request(self, node: RaftNode, kind: str, key: bytes) -> Deferred[bool]:
        if self._session_id:
            return self._request(node, kind, key)
        if self._opening_at is node:
            # Several new sessions at once would evict each other.
            return succeed(False)
        self._opening_at = node
        return node.open_session().addCallbacks(
            lambda session: self._opened(session.id, node, kind, key), self._refused
        )

    def _refused(self, failure: Failure) -> bool:
        self._opening_at = None
        self._clients.outcomes.failed(failure, "open: ")
        return False

    def _opened(self, session_id: str, node: RaftNode, kind: str, key: bytes) -> Deferred[bool]:
        self._opening_at = None
        # Another server may have opened a session for this client already.
        if not self._session_id:
            self._session_id, self._sequence, self._unanswered = session_id, 0, {}
            self._settled.clear()
        return self._request(node, kind, key)

    def _request(self, node: RaftNode, kind: str, key: bytes) -> Deferred[bool]:
        # The answer to the older of the two settled commands may already be dropped.
        again = next(iter([*self._unanswered.values(), *self._settled]), None)
        lowest = next(iter(self._unanswered), self._sequence + 1)
        # If so, the session accepts no more commands until the oldest one is answered.
        is_full = self._sequence + 1 >= lowest + SESSION_LIMITS["max_session_answers"]
        if again is not None and (kind == "again" or is_full):
            return self._propose(node, again)
        self._sequence += 1
        command, value, call = self._clients.write(key, "write" if kind == "again" else kind)
        new = _Command(self._session_id, self._sequence, command, value, call, self._clients.answered_from)
        new.is_given_up = self._sequence % 4 == 0
        if new.is_given_up:
            # Propose the next command in the same batch. It tells the server to drop the answer to this one.
            self._propose(node, new)
            return self._request(node, kind, key)
        self._unanswered[self._sequence] = new
        # Sometimes propose the command twice in one batch.
        return self._propose(node, new, copies=2 if self._sequence % 3 == 0 else 1)

    def _propose(self, node: RaftNode, command: _Command, copies: int = 1) -> Deferred[bool]:
        """Propose a command. The Deferred fires with whether the last copy was answered."""
        # Count all copies first, because one copy may be refused synchronously before the others have been sent.
        command.attempts += copies
        for _ in range(copies):
            lowest = min([command.sequence, *self._unanswered])
            proposed = node.propose_in_session(command.session_id, command.sequence, command.command, lowest)
            outcome = proposed.addCallbacks(partial(self._answered, command), partial(self._failed, command))
        return outcome

    def _forget(self, command: _Command) -> None:
        if command.session_id == self._session_id:
            self._unanswered.pop(command.sequence, None)

    def _answered(self, command: _Command, answer: Any) -> bool:
        command.attempts -= 1
        if command.answer is not None:
            self._require(answer == command.answer, command, f"answered {command.answer}, and then {answer}")
            self._clients.outcomes.answered()
            return True
        self._forget(command)
        command.answer = answer
        if command.session_id == self._session_id:
            self._settled.append(command)
        self._clients.record_answer(answer, command.value, command.seen_before)
        command.call.returned(answer[0])
        return True

    def _failed(self, command: _Command, failure: Failure) -> bool:
        command.attempts -= 1
        self._clients.outcomes.failed(failure)
        command.is_unknown |= failure.check(OutcomeUnknown) is not None
        if failure.check(AnswerNotKept):
            command.is_unknown = True
            is_right = command.answer is not None or command.is_given_up
            self._require(is_right, command, "an answer was dropped that the client still waits for")
        elif command.answer is None and not command.is_unknown and not command.attempts:
            # All attempts were refused, so the command had no effect.
            self._forget(command)
            command.call.refused()
        if failure.check(SessionExpired) and command.session_id == self._session_id:
            self._session_id = ""
        return False

    def _require(self, holds: bool, command: _Command, otherwise: str) -> None:
        if not holds:
            self._clients.broken.append((command.session_id, command.sequence, otherwise))

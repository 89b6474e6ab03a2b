"""
A client's session, for programs that embed a server.

It numbers the commands, so that servers can tell a repeated command from a new one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from txraft.errors import NOTHING_DONE, AnswerNotKept, NotAllowed, OutcomeUnknown, SessionExpired, TooManyKeys
from txraft.node.requests.waiters import Waiter

ProposeInSession = Callable[[str, int, bytes, int], Deferred[Any]]
"""The signature of `RaftNode.propose_in_session`: session id, sequence, command, and lowest pending sequence."""


@attrs.define
class _Unanswered:
    """
    A session command that has no result yet.

    :ivar attempts: how many attempts are pending.
    :ivar is_unknown: whether an earlier attempt may be in a log, so that the command may still be applied.
    """

    command: bytes
    attempts: int = 0
    is_unknown: bool = False


class Session:
    """
    A session in which each command is applied once, however often it is proposed.

    Open one with `RaftNode.open_session`.

    :ivar id: the session's id, which is valid on every server.
    :ivar last_sequence: the sequence number of the newest command; 0 before the first one.
    """

    def __init__(self, propose: ProposeInSession, session_id: str) -> None:
        self.id = session_id
        self.last_sequence = 0
        self._propose = propose
        self._unanswered: dict[int, _Unanswered] = {}
        """The commands without a result, by sequence number, in ascending order."""

    @property
    def lowest(self) -> int:
        """The lowest sequence number whose result this client still needs. Servers discard earlier results."""
        return next(iter(self._unanswered), self.last_sequence + 1)

    def propose(self, command: bytes, sequence: int | None = None) -> Deferred[Any]:
        """
        Replicate a command. Fires with the state machine's result, and fails like `RaftNode.propose_in_session`.

        After `OutcomeUnknown`, a timeout or a cancellation, either propose the command again with its `sequence`, or
        call `give_up`. Until then, servers keep the results of all later commands.

        :param sequence: None for a new command. To retry a command, pass its sequence number, which you can read from
            `last_sequence` right after the first attempt.
        :raises ValueError: the command with this sequence number already has a result, or is a different command.
        """
        if sequence is not None:
            earlier = self._unanswered.get(sequence)
            if earlier is None:
                raise ValueError(f"command {sequence} of session {self.id} already has an answer")
            if earlier.command != command:
                raise ValueError(f"command {sequence} of session {self.id} was a different command before")
        number = self.last_sequence + 1 if sequence is None else sequence
        outcome = self._propose(self.id, number, command, self.lowest)
        self.last_sequence = max(self.last_sequence, number)
        self._unanswered.setdefault(number, _Unanswered(command)).attempts += 1
        return outcome.addCallbacks(self._answered, self._failed, callbackArgs=(number,), errbackArgs=(number,))

    def give_up(self, sequence: int) -> None:
        """
        Declare that this command's result is no longer needed. The command may have been applied, or may still be.
        """
        self._unanswered.pop(sequence, None)

    def _answered(self, result: Any, sequence: int) -> Any:
        self.give_up(sequence)
        return result

    def _failed(self, failure: Failure, sequence: int) -> Failure:
        command = self._unanswered.get(sequence)
        if command is not None:
            command.attempts -= 1
            command.is_unknown |= failure.check(*NOTHING_DONE, AnswerNotKept) is None
            # Either no server has the result any more, or no attempt has had any effect.
            if failure.check(AnswerNotKept) or not (command.attempts or command.is_unknown):
                self.give_up(sequence)
        return failure


def repeat_if_unknown(
    failure: Failure, propose: Callable[[], Deferred[Any]], clock: IReactorTime, deadline: float
) -> Any:
    """
    An errback that retries session entries until `deadline` while their outcome is unknown. Retries are idempotent.
    """
    if not isinstance(failure.value, OutcomeUnknown):
        return failure

    async def repeat(unknown: OutcomeUnknown) -> Any:
        while clock.seconds() < deadline:
            try:
                # Such a refusal hides the outcome: an earlier attempt may have been applied before the session expired,
                # or before the user was removed.
                return [Failure(unknown) if hides_outcome(result) else result for result in await propose()]
            except OutcomeUnknown as error:
                unknown = error
            except NOTHING_DONE:
                # This attempt had no effect, but an earlier one may have had.
                break
        raise unknown

    return Deferred.fromCoroutine(repeat(failure.value))


@attrs.define
class Repeating:
    """
    A waiter that retries a session entry while its outcome is unknown, and passes the final outcome to `waiter`.

    `again` is the errback that retries: `repeat_if_unknown`, bound to propose a list with only that entry.
    """

    waiter: Waiter
    again: Callable[[Failure], Any]

    def callback(self, result: Any) -> None:
        self.waiter.callback(result)

    def errback(self, error: Exception) -> None:
        outcome: Deferred[Any] = fail(error).addErrback(self.again)
        outcome.addCallbacks(lambda results: self.callback(results[0]), lambda last: self.waiter.errback(last.value))


def hides_outcome(result: object) -> bool:
    """Return whether a retry was refused in a way that doesn't tell whether an earlier attempt was applied."""
    return isinstance(result, Failure) and isinstance(result.value, SessionExpired | NotAllowed | TooManyKeys)

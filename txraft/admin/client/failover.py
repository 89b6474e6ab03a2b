"""
Retry policies: which server `AdminPorts` tries next after a failure, and when it gives up. There is no I/O here.

The client has a single retry loop. It uses the policy `TheLeader` for changes that only the leader can make, and
`AnyServer` for everything else.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from txraft.admin.client.asking import Answer, ErrorResponse, NotConnectedYet, problem_in, read_address
from txraft.admin.problems import BadAnswer, NoAnswer, NotSent, Unreachable, as_sentence, has_timed_out
from txraft.errors import TxraftError

ATTEMPTS = 20
"""The maximum number of attempts for one change, summed over all servers."""

_RETRY_ELSEWHERE = {"not_leader", "quarantined", "stopped"}
"""Error codes that mean that the request had no effect, and that a different server may be able to handle it."""

_RETRY_SAME_SERVER = {"change_under_way", "outcome_unknown"}
"""
Error codes after which a change is retried at the same server.

That is safe even if the first attempt took effect, because each request names the desired state of the cluster.
"""

_TRANSIENT_CODES = {*_RETRY_ELSEWHERE, *_RETRY_SAME_SERVER, "overloaded", "disk_full", "failed"}
"""Error codes that are transient: the request may succeed a little later."""

Known = Callable[[], Sequence[str]]
"""A function that returns the known admin ports, in the order to try them. The list can grow during a request."""


class Unavailable(TxraftError):
    """A server responded to a health request with the verdict "unavailable". `health` is that response."""

    def __init__(self, health: Answer) -> None:
        super().__init__("the cluster is unavailable")
        self.health = health


def knows_no_leader(error: TxraftError) -> bool:
    """Return whether a server refused the request with `not_leader`, as happens during an election."""
    return _code_of(error) == "not_leader"


def is_server_specific(error: TxraftError) -> bool:
    """
    Return whether `error` is specific to one server, so that a different member may succeed with the same request.
    """
    return isinstance(error, Unreachable | NoAnswer | BadAnswer) or _code_of(error) in _RETRY_ELSEWHERE


def is_transient(error: TxraftError) -> bool:
    """Return whether `error` is transient, so that retrying at the same server may succeed."""
    return problem_in(error).code in _TRANSIENT_CODES or has_timed_out(error) or isinstance(error, NotConnectedYet)


class AnyServer:
    """
    The retry policy for requests that any member can handle: try each server in turn, possibly for several rounds.

    If a refusal names the leader, the leader is tried next.

    :ivar server: the server to send the next attempt to. After `try_next` has raised a failure, the server that it came
        from.
    :ivar failures: the last failure of each server in this round.
    :ivar once_more: servers to try a second time in this round, after all the others.
    """

    def __init__(
        self,
        known: Known,
        may_repeat: Callable[[TxraftError], bool],
        may_wait: Callable[[TxraftError], bool] = lambda error: False,
        needs_leader: bool = True,
    ) -> None:
        """
        :param may_repeat: returns whether the request may be sent to another server after the given failure.
        :param may_wait: returns whether the given failure justifies pausing and starting another round.
        :param needs_leader: False if a server that is cut off from the leader can answer as well as any other.
        """
        self.needs_leader = needs_leader
        self._known, self._may_repeat, self._may_wait = known, may_repeat, may_wait
        self.server = known()[0]
        self.failures: dict[str, TxraftError] = {}
        self.once_more: list[str] = []

    def alternatives(self, more: Sequence[str]) -> list[str]:
        """Return the servers that could be tried instead of `server`, best first, from the known servers and `more`."""
        if self.server in self.failures:
            return []
        untried = [each for each in (*self._known(), *more) if each not in self.failures]
        return untried + [each for each, error in self.failures.items() if self._may_wait(error)]

    def move_to(self, server: str) -> None:
        """
        Switch to `server`, one of the `alternatives`. The previous server doesn't count as failed, and can be tried
        later.
        """
        self.server = server
        self.failures.pop(server, None)

    def try_next(self, error: TxraftError) -> bool:
        """
        Record that `server` failed with `error`, and choose the next server. Return whether to pause before trying it.

        :raises TxraftError: the request has finally failed.
        """
        if not self._may_repeat(error):
            raise error
        self.failures[self.server] = error
        untried = [each for each in (_leader_in(error), *self._known()) if each and each not in self.failures]
        if untried or self.once_more:
            self.server = (untried or self.once_more).pop(0)
            return False
        if not any(map(self._may_wait, self.failures.values())):
            self.server = max(self.failures, key=lambda server: _specificity(self.failures[server]))
            raise self.failures[self.server]
        self.server, self.failures = self._known()[0], {}
        return True


def _specificity(error: TxraftError) -> tuple[bool, ...]:
    """
    Return a sort key for choosing the most informative error to report.

    A health verdict ranks above a refusal, and an error from a running server ranks above a server being down. A
    member's verdict has better advice than a wiped server's, especially if that member knows a leader.
    """
    if isinstance(error, Unavailable):
        return True, error.health["verdict"].get("failures_survived") is not None, bool(error.health.get("leader_id"))
    return False, isinstance(error, ErrorResponse), is_transient(error), _may_have_run(error)


def _may_have_run(error: TxraftError) -> bool:
    return (isinstance(error, NoAnswer) and not isinstance(error, NotSent)) or _code_of(error) == "outcome_unknown"


class TheLeader:
    """
    The retry policy for leader-only changes: follow redirects to the leader, and retry until the outcome is known.
    """

    needs_leader = False
    """See `AnyServer`. False, because a server without a leader refuses a change immediately."""

    def __init__(self, first: str, known: Known, note: Callable[[str], None]) -> None:
        """:param note: called with a message for the user whenever the client switches to a different server."""
        self.server, self._known, self._note = first, known, note
        self.is_relayed = False
        """
        Whether the last attempt was relayed through a follower; set by the client.

        A relayed attempt that may have taken effect is never retried.
        """
        self._asked: list[str] = []
        self._is_named = False
        self._silent: set[str] = set()
        """The servers that have failed to respond since the last response from any server."""
        self._unknown: TxraftError | None = None
        """The last failure after which the change may have taken effect."""
        self._refusal: TxraftError | None = None
        """
        The last refusal, such as `not_leader`. It is reported in preference to an error about a server that is down.
        """

    @property
    def is_nothing_done(self) -> bool:
        """Whether it is certain that no attempt has taken effect."""
        return self._unknown is None

    def alternatives(self, more: Sequence[str]) -> list[str]:
        """
        Return the servers that could be tried instead of `server`, or none if a redirect named `server` as the leader.
        """
        if self._is_named:
            return []
        return sorted((each for each in (*self._known(), *more) if each not in self._silent), key=self._asked.count)

    def move_to(self, server: str) -> None:
        """Switch to `server`, one of the `alternatives`, and tell the user. See `AnyServer.move_to`."""
        self._note(f"No answer from {self.server} yet. Asking {server}.")
        self.server = server

    def try_next(self, error: TxraftError) -> bool:
        """
        Choose the next server after `error`, and return whether to pause first, or raise to give up. See
        `AnyServer.try_next`.
        """
        if not (isinstance(error, Unreachable | NoAnswer) or _code_of(error) in _RETRY_ELSEWHERE | _RETRY_SAME_SERVER):
            if isinstance(error, ErrorResponse):
                error.is_repeated = self._unknown is not None
            raise error
        if _may_have_run(error):
            if self.is_relayed:
                raise error
            self._unknown = error
        self._asked.append(self.server)
        self._silent = set() if isinstance(error, ErrorResponse) else self._silent | {self.server}
        self._refusal = error if isinstance(error, ErrorResponse) else self._refusal
        if (is_all_silent := self._silent >= {*self._known()}) or len(self._asked) >= ATTEMPTS:
            # The last attempt may say that nothing was done, although an earlier one took effect.
            raise self._unknown or (error if is_all_silent else self._refusal or error)
        self.server, self._is_named = self._after(self.server, error), _leader_in(error) is not None
        # Pause before returning to a server that we have already tried: an election or another change is in progress.
        return self.server in self._asked

    def _after(self, failed: str, error: TxraftError) -> str:
        if _code_of(error) in _RETRY_SAME_SERVER:
            return failed
        known = self._known()
        other = _leader_in(error) or known[(known.index(failed) + 1) % len(known) if failed in known else 0]
        if other != failed:
            # The other exceptions name the server already.
            said = f"{failed}: {error}" if isinstance(error, ErrorResponse) else as_sentence(str(error))
            self._note(f"{said}. Asking {other}.")
        return other


def _code_of(error: TxraftError) -> str | None:
    """Return the error code of the server's response, or None if `error` isn't an error response."""
    return error.code if isinstance(error, ErrorResponse) else None


def _leader_in(error: TxraftError) -> str | None:
    """Return the admin port of the leader, if a server has named it in its refusal."""
    return read_address(error.problem.facts.get("leader_admin_address")) if isinstance(error, ErrorResponse) else None

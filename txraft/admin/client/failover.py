"""
Which server `AdminPorts` asks next after a failure, and when it gives up. There is no I/O here.

The client has one loop. It follows `TheLeader` for a change that only the leader can make, and else `AnyServer`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from txraft.admin.client.asking import Answer, ErrorResponse, NotConnectedYet, problem_in, read_address
from txraft.admin.problems import BadAnswer, NoAnswer, NotSent, Unreachable, as_sentence, has_timed_out
from txraft.errors import TxraftError

ATTEMPTS = 20
"""Attempts to make one change, on all servers together."""

_NOT_HERE = {"not_leader", "quarantined", "stopped"}
"""Error codes after which nothing was done, and another server may do it."""

_NOT_NOW = {"change_under_way", "outcome_unknown"}
"""
Error codes after which a change is repeated at the same server.

That is safe even if the first attempt took effect, because each request names the wanted state of the cluster.
"""

_PASSING = {*_NOT_HERE, *_NOT_NOW, "overloaded", "disk_full", "failed"}
"""Error codes after which a request may succeed a little later."""

Known = Callable[[], Sequence[str]]
"""Returns the admin ports that the client knows, in the order to ask. It may learn of more during a request."""


class Unavailable(TxraftError):
    """A server has answered, but `health` has the verdict "unavailable"."""

    def __init__(self, health: Answer) -> None:
        super().__init__("the cluster is unavailable")
        self.health = health


def knows_no_leader(error: TxraftError) -> bool:
    """Return whether a server has refused a request for lack of a leader, as during an election."""
    return _code_of(error) == "not_leader"


def is_of_one_server(error: TxraftError) -> bool:
    """Return whether another member may succeed with a request that each of them can execute."""
    return isinstance(error, Unreachable | NoAnswer | BadAnswer) or _code_of(error) in _NOT_HERE


def may_pass(error: TxraftError) -> bool:
    """Return whether the same server may succeed a little later."""
    return problem_in(error).code in _PASSING or has_timed_out(error) or isinstance(error, NotConnectedYet)


class AnyServer:
    """
    Asks each server in turn, in rounds. A leader that a refusal names comes next.

    :ivar server: the server to ask now. After `go_on` has raised a failure, the one that it came from.
    :ivar failures: the last failure of each server in this round.
    :ivar once_more: servers to ask for a second time in this round, after all others.
    """

    def __init__(
        self,
        known: Known,
        may_repeat: Callable[[TxraftError], bool],
        may_wait: Callable[[TxraftError], bool] = lambda error: False,
        needs_leader: bool = True,
    ) -> None:
        """
        :param may_repeat: returns whether another server may get the request after this failure.
        :param may_wait: returns whether this failure is a reason for another round.
        :param needs_leader: False if a server that is cut off answers as well as any other.
        """
        self.needs_leader = needs_leader
        self._known, self._may_repeat, self._may_wait = known, may_repeat, may_wait
        self.server = known()[0]
        self.failures: dict[str, TxraftError] = {}
        self.once_more: list[str] = []

    def stand_ins(self, more: Sequence[str]) -> list[str]:
        """Return those of the known servers, and of `more`, that may replace `server`. The best comes first."""
        if self.server in self.failures:
            return []
        untried = [each for each in (*self._known(), *more) if each not in self.failures]
        return untried + [each for each, error in self.failures.items() if self._may_wait(error)]

    def move_to(self, server: str) -> None:
        """Ask one of `stand_ins` instead of `server`, which hasn't failed and so keeps its turn."""
        self.server = server
        self.failures.pop(server, None)

    def go_on(self, error: TxraftError) -> bool:
        """
        Choose another `server`, since this one has failed. Return whether the client must pause before it asks.

        :raises TxraftError: the request has failed for good.
        """
        if not self._may_repeat(error):
            raise error
        self.failures[self.server] = error
        untried = [each for each in (_leader_in(error), *self._known()) if each and each not in self.failures]
        if untried or self.once_more:
            self.server = (untried or self.once_more).pop(0)
            return False
        if not any(map(self._may_wait, self.failures.values())):
            self.server = max(self.failures, key=lambda server: _how_telling(self.failures[server]))
            raise self.failures[self.server]
        self.server, self.failures = self._known()[0], {}
        return True


def _how_telling(error: TxraftError) -> tuple[bool, ...]:
    """A verdict tells more than a refusal, and a server that runs tells more than one that is down."""
    return isinstance(error, Unavailable), isinstance(error, ErrorResponse), may_pass(error), _may_have_run(error)


def _may_have_run(error: TxraftError) -> bool:
    return (isinstance(error, NoAnswer) and not isinstance(error, NotSent)) or _code_of(error) == "outcome_unknown"


class TheLeader:
    """Follows the redirects to the leader, and repeats a change until its outcome is known."""

    needs_leader = False
    """See `AnyServer`. A server without a leader refuses a change at once."""

    def __init__(self, first: str, known: Known, note: Callable[[str], None]) -> None:
        """:param note: called with a sentence when another server is asked."""
        self.server, self._known, self._note = first, known, note
        self.is_relayed = False
        """Set by the client: whether the last attempt went through a follower. If that may have run, none follows."""
        self._asked: list[str] = []
        self._is_named = False
        self._silent: set[str] = set()
        """The servers that haven't answered since any server did."""
        self._unknown: TxraftError | None = None
        """The last failure after which the change may have taken effect."""
        self._refusal: TxraftError | None = None
        """The last refusal, such as for lack of a leader. It tells more than a server that is down."""

    @property
    def is_nothing_done(self) -> bool:
        """Whether it is certain that no attempt has taken effect."""
        return self._unknown is None

    def stand_ins(self, more: Sequence[str]) -> list[str]:
        """See `AnyServer.stand_ins`. There are none for a server that was named as the leader."""
        if self._is_named:
            return []
        return sorted((each for each in (*self._known(), *more) if each not in self._silent), key=self._asked.count)

    def move_to(self, server: str) -> None:
        """See `AnyServer.move_to`."""
        self._note(f"No answer from {self.server} yet. Asking {server}.")
        self.server = server

    def go_on(self, error: TxraftError) -> bool:
        """See `AnyServer.go_on`."""
        if not (isinstance(error, Unreachable | NoAnswer) or _code_of(error) in _NOT_HERE | _NOT_NOW):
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
        # To be sent back to a server means that an election or another change is under way.
        return self.server in self._asked

    def _after(self, failed: str, error: TxraftError) -> str:
        if _code_of(error) in _NOT_NOW:
            return failed
        known = self._known()
        other = _leader_in(error) or known[(known.index(failed) + 1) % len(known) if failed in known else 0]
        if other != failed:
            # The other exceptions name the server already.
            said = f"{failed}: {error}" if isinstance(error, ErrorResponse) else as_sentence(str(error))
            self._note(f"{said}. Asking {other}.")
        return other


def _code_of(error: TxraftError) -> str | None:
    """Return the code with which a server has answered, or None if it hasn't."""
    return error.code if isinstance(error, ErrorResponse) else None


def _leader_in(error: TxraftError) -> str | None:
    """Return the admin port of the leader, if a server has named it in its refusal."""
    return read_address(error.problem.facts.get("leader_admin_address")) if isinstance(error, ErrorResponse) else None

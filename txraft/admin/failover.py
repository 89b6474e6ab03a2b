"""
Which server `AdminClient` asks next after a failure, and when it gives up. There is no I/O here.

The client has one loop, and each kind of request has one of these classes. They differ in what may be repeated:

- `EachOnce` and `BestVerdict`: a question, which changes nothing.
- `AnyMember`: a request that every member can execute, such as a call of a method.
- `AnyLockServer`: a request about a lock, which is urgent and may always be repeated.
- `TheLeader`: a change, which only the leader can make.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from txraft.admin.asking import Answer, ErrorResponse, problem_in, read_address
from txraft.admin.problems import BadAnswer, CallUnknown, NoAnswer, Unreachable, as_sentence, has_timed_out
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
"""Error codes after which a request for a lock may succeed a little later."""

Known = Callable[[], Sequence[str]]
"""Returns the admin ports that the client knows. It may learn of more while a request is pending."""


class EachOnce:
    """
    Asks one server after another until one answers. The leaders that their refusals name come last.

    :ivar servers: the servers of this round. The first ones have failed, each with its item of `failures`.
    """

    def __init__(self, servers: Iterable[str]) -> None:
        self.servers = list(servers)
        self.failures: list[TxraftError] = []

    @property
    def server(self) -> str:
        """The server to ask now."""
        return self.servers[len(self.failures)]

    def go_on(self, error: TxraftError) -> bool:
        """
        Choose another `server`, since this one has failed. Return whether the client must pause before it asks.

        :raises TxraftError: the request has failed for good.
        """
        self._raise_if_final(error)
        server = self.server
        self.failures.append(error)
        self._add_servers(server, error)
        if len(self.failures) < len(self.servers):
            return self._must_pause()
        self.servers, self.failures = self._next_round(), []
        return True

    def _raise_if_final(self, error: TxraftError) -> None:
        # "quarantined" is about one server, whose state gives no results, as during a deployment.
        if not (isinstance(error, Unreachable | NoAnswer) or _code_of(error) == "quarantined"):
            raise error

    def _add_servers(self, failed: str, error: TxraftError) -> None:
        if (leader := _leader_in(error)) is not None and leader not in self.servers:
            self.servers.append(leader)

    def _must_pause(self) -> bool:
        return False

    def _next_round(self) -> list[str]:
        """All servers have failed. Return those of another round, or raise the failure that tells most."""
        raise self._refusals[-1] if self._refusals else self.failures[0]

    @property
    def _refusals(self) -> list[ErrorResponse]:
        """The failures of servers that run. These tell more than those of servers that are down."""
        return [each for each in self.failures if isinstance(each, ErrorResponse)]


class Unavailable(TxraftError):
    """The server `server` has answered, but with the verdict "unavailable"."""

    def __init__(self, server: str, health: Answer) -> None:
        super().__init__(f"{server} finds the cluster unavailable")
        self.server, self.health = server, health


class BestVerdict(EachOnce):
    """Asks for the verdict. No failure is final, and `Unavailable` tells more than the others."""

    def _raise_if_final(self, error: TxraftError) -> None:
        pass

    def _next_round(self) -> list[str]:
        raise next((each for each in self.failures if isinstance(each, Unavailable)), self.failures[0])


class AnyMember(EachOnce):
    """Asks all members, in rounds, as long as one of them refuses only for now."""

    def __init__(
        self, first: str, known: Known, seconds: Callable[[], float], patience_s: float, is_once: bool
    ) -> None:
        """
        :param patience_s: begin no further round so long after the first failure.
        :param is_once: repeat the request only if it is certain that nothing was done.
        """
        super().__init__([first])
        self._known, self._seconds, self._patience_s, self._is_once = known, seconds, patience_s, is_once
        self._give_up_at: float | None = None

    def _raise_if_final(self, error: TxraftError) -> None:
        if isinstance(error, NoAnswer | BadAnswer):
            if self._is_once:
                raise CallUnknown(error) from None
        elif not (isinstance(error, Unreachable) or _code_of(error) in _NOT_HERE):
            raise error

    def _add_servers(self, failed: str, error: TxraftError) -> None:
        # Not from the beginning, because a watch or a download may have run for long before it failed.
        self._give_up_at = self._give_up_at or self._seconds() + self._patience_s
        untried = [each for each in (_leader_in(error), *self._known()) if each and each not in self.servers]
        self.servers += untried[:1]

    def _next_round(self) -> list[str]:
        assert self._give_up_at is not None
        if not self._refusals or self._seconds() >= self._give_up_at:
            raise (self._refusals or self.failures)[0]
        return self.servers[-1:]


class AnyLockServer(EachOnce):
    """
    Asks all members, in rounds. Each request names the cluster that has answered before, and other clusters refuse it.

    :ivar before: the `cluster_id` of the last answer before this round, as part of a request. Empty if there was none.
    """

    def __init__(
        self, known: Known, given: Sequence[str], cluster: Callable[[], Answer], is_late: Callable[[], bool]
    ) -> None:
        """
        :param given: the addresses that the user has named.
        :param is_late: returns True if it is too late for another round.
        """
        super().__init__(known())
        self._known, self._given, self._cluster, self._is_late = known, given, cluster, is_late
        self.before = cluster()

    @property
    def cluster(self) -> Answer:
        """What the request to `server` says about the cluster. A second request in a round accepts any cluster."""
        return {} if self.server in self.servers[: len(self.failures)] else self.before

    def _raise_if_final(self, error: TxraftError) -> None:
        if problem_in(error).code == "bad_request":
            raise error

    def _add_servers(self, failed: str, error: TxraftError) -> None:
        super()._add_servers(failed, error)
        is_other_cluster = self.before and problem_in(error).code == "not_found"
        if is_other_cluster and failed in self._given and self.servers.count(failed) == 1:
            # If no member answers, the cluster at the user's address may be a restored or recovered one.
            self.servers.append(failed)

    def _next_round(self) -> list[str]:
        passing = [each for each in self.failures if problem_in(each).code in _PASSING or has_timed_out(each)]
        # Before the first answer, the addresses or the token are probably wrong.
        if self._is_late() or not (passing or self._cluster()):
            raise min(self._refusals or self.failures, key=lambda each: each not in passing)
        self.before = self._cluster()
        return [*self._known()]


class TheLeader(EachOnce):
    """Follows the redirects to the leader, and repeats a change until its outcome is known."""

    def __init__(self, first: str, known: Known, note: Callable[[str], None]) -> None:
        """:param note: called with a sentence when another server is asked."""
        super().__init__([first])
        self._known, self._note = known, note
        self._silent: set[str] = set()
        """The servers that haven't answered since any server did."""
        self._unknown: TxraftError | None = None
        """The last failure after which the change may have taken effect."""

    def _raise_if_final(self, error: TxraftError) -> None:
        if isinstance(error, Unreachable | NoAnswer) or _code_of(error) in _NOT_HERE | _NOT_NOW:
            return
        if isinstance(error, ErrorResponse):
            error.is_repeated = self._unknown is not None
        raise error

    def _add_servers(self, failed: str, error: TxraftError) -> None:
        if isinstance(error, NoAnswer) or _code_of(error) == "outcome_unknown":
            self._unknown = error
        self._silent = set() if isinstance(error, ErrorResponse) else self._silent | {failed}
        if self._silent >= {*self._known()}:
            return
        other = self._after(failed, error)
        if len(self.failures) < ATTEMPTS:
            self.servers.append(other)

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

    def _must_pause(self) -> bool:
        # To be sent back to a server means that an election or another change is under way.
        return self.server in self.servers[:-1]

    def _next_round(self) -> list[str]:
        # The last attempt may say that nothing was done, although an earlier one took effect.
        raise self._unknown or self.failures[-1]


def _code_of(error: TxraftError) -> str | None:
    """Return the code with which a server has answered, or None if it hasn't."""
    return error.code if isinstance(error, ErrorResponse) else None


def _leader_in(error: TxraftError) -> str | None:
    """Return the admin port of the leader, if a server has named it in its refusal."""
    return read_address(error.problem.facts.get("leader_admin_address")) if isinstance(error, ErrorResponse) else None

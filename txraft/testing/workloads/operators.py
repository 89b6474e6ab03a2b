"""The operators of a simulated run. They request membership changes and leadership transfers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.python.failure import Failure

from txraft.core.change import Change, ChangeRefused, NoMajority, first_membership
from txraft.core.leader import Leader
from txraft.core.membership import Membership
from txraft.core.raft import Raft
from txraft.errors import ChangeFailed
from txraft.node import RaftNode
from txraft.testing.checks.invariants import require
from txraft.testing.workloads.workload import Outcomes

KINDS = ("change", "transfer", "renew", "remove")
"""The kinds of operator requests, as they are named in a schedule."""


class Operators:
    """
    Sends requests for membership changes and leadership transfers, and checks the answers.

    :ivar outcomes: number of answers and errors, by name, such as `change: done` or `transfer: ChangeFailed`.
    :ivar rows: the rows of tests/pitfalls.md whose situation was reached.
    """

    def __init__(self) -> None:
        self.outcomes = Outcomes()
        self.rows: set[str] = set()

    def request(self, node: RaftNode, kind: str, *words: str) -> Deferred[bool]:
        """
        Send a request to a server. The Deferred fires with whether it succeeded.

        :param words: for `change`, see `parse_change`. For `transfer`, the id of the new leader.
        """
        if kind == "transfer":
            return self._count(kind, node.transfer_leadership(words[0]))
        change = parse_change(words)
        if node.raft is not None:
            if _uses_non_member_address(node.raft, change):
                return succeed(False)
            self.rows.update(_rows(node.raft, change))
        return self._count(kind, node.change_membership(change).addCallback(self._check_made, node, change))

    def _check_made(self, membership: Membership, node: RaftNode, change: Change) -> Membership:
        check_made(membership, node, change)
        if change.addresses:
            self.rows.add("M19")
        return membership

    def _count(self, kind: str, asked: Deferred[Any]) -> Deferred[bool]:
        def done(_: object) -> bool:
            self.outcomes.counts[f"{kind}: done"] += 1
            return True

        def failed(failure: Failure) -> bool:
            self.outcomes.failed(failure, f"{kind}: ")
            if isinstance(failure.value, ChangeFailed):
                self.rows.add("M13" if kind == "change" else "E17")
            return False

        return asked.addCallbacks(done, failed)


def check_made(membership: Membership, node: RaftNode, change: Change) -> None:
    """
    Check the result of a successful change.

    :raises InvariantBroken: the membership isn't the requested one, or isn't committed.
    """
    has_come = {*change.voters} <= {*membership.voters} and {*change.learners} <= {*membership.learners}
    is_gone = not {*change.removed} & {*membership.members}
    is_moved = all(membership.address(server_id) == address for server_id, address in change.addresses.items())
    is_over = not membership.is_changing
    require(
        has_come and is_gone and is_moved and is_over, "the new membership is not the requested one", change, membership
    )
    raft = node.raft
    is_committed = raft is None or raft.memberships.at(raft.commit_index) == membership
    require(is_committed, "a change was reported as done before it was committed", node.settings.server_id, membership)


def parse_change(words: tuple[str, ...]) -> Change:
    """
    Return the change that these words describe.

    `+s1` makes a voter, `~s1` a learner, `-s1` removes the server, and `@s1=s1/2` sets its address.

    :raises KeyError: a word has another prefix.
    """
    named: dict[str, list[str]] = {"+": [], "~": [], "-": [], "@": []}
    for word in words:
        named[word[0]].append(word[1:])
    addresses = {server_id: address for server_id, _, address in (word.partition("=") for word in named["@"])}
    return Change(tuple(named["+"]), tuple(named["~"]), tuple(named["-"]), addresses)


def _uses_non_member_address(raft: Raft, change: Change) -> bool:
    """Return whether a change gives a server a non-member's address, which is accepted but makes it unreachable."""
    homes = {address.partition("/")[0] for address in change.addresses.values()} - change.addresses.keys()
    return not homes <= {*raft.membership.members} or bool(homes & {*change.removed})


def _rows(raft: Raft, change: Change) -> Iterator[str]:
    """Yield the rows of tests/pitfalls.md that requesting `change` in the server's current state would exercise."""
    if not isinstance(raft.role, Leader):
        return
    if raft.log.term(raft.commit_index) != raft.term:
        yield "M01"
    if raft.membership.is_changing:
        yield "M02"
        return
    try:
        if first_membership(raft.membership, change) is None:
            yield "M20"
        raft.role.reconfiguration.first_step(change)
    except NoMajority:
        yield "M22"
    except ChangeRefused:
        if {*raft.membership.voters} <= {*change.removed}:
            yield "M08"

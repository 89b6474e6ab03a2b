"""
What all roles share. Every server, also a leader, answers requests for votes, and decides on them here.

Sources: Raft paper §5.2 and §5.4.1; thesis §4.2.3 and §9.6 (PreVote).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar

from txraft.core.errors import InvalidMessage, InvariantBroken
from txraft.core.messages import (
    AppendEntries,
    Message,
    PreVote,
    PreVoteResponse,
    Refusal,
    RefusalReason,
    RequestVote,
    RequestVoteResponse,
)

if TYPE_CHECKING:
    from txraft.core.raft import Raft


class Role:
    """
    The state that a server has only in its present role. Each transition creates a new object.

    `HANDLERS` has a method for every class of message.
    """

    name: ClassVar[str]
    HANDLERS: ClassVar[dict[type, Callable[[Any, str, Any], None]]]
    leader_id: str | None = None
    full_voters: tuple[str, ...] = ()
    """Always empty, unless this server leads. See `Leader.full_voters`."""

    def __init__(self, raft: Raft) -> None:
        self.raft = raft
        self.refusals: dict[str, Refusal] = {}
        """
        Why other servers refused their votes, by server id. Operators see it, and it may name a leader that this server
        doesn't know.
        """

    outvotes = False
    """Whether this server has refused a vote because its own log is longer."""

    def tick(self) -> None:
        """Advance this role's timers by one tick."""
        raise NotImplementedError

    def prepare(self) -> None:
        """Send what has become due since the last `Ready`. Called before each one."""

    def durable_advanced(self) -> None:
        """React to a finished write, which may allow this server to acknowledge or commit more entries."""
        self.raft.has_news = True

    def was_busy(self, ticks: int) -> None:
        """Adjust this role's timers after a slow command has blocked the server for `ticks`."""

    def arriving(self, sender: str) -> None:
        """Adjust this role's timers, since a part of a long message has arrived from `sender`."""

    def ignore(self, sender: str, message: Message) -> None:
        """Drop a late answer to a role that this server no longer has."""

    def two_leaders(self, leader_id: str | None, sender: str, message: AppendEntries) -> Exception:
        """
        Return the error for a second leader in one term.

        If both are members, a server has voted twice. If the message has log checksums, it is enough to refuse it: the
        leader without a quorum soon follows the other, and the checksums then show that their logs differ. Without
        checksums, this server must stop.
        """
        problem = f"two leaders in term {self.raft.term}: {leader_id} and {sender}"
        is_broken = {leader_id, sender} <= {*self.raft.membership.members} and not message.term_checksum
        return InvariantBroken(problem) if is_broken else InvalidMessage(problem)

    def on_pre_vote(self, sender: str, message: PreVote) -> None:
        """Say whether this server would vote for the sender. Changes nothing here. Thesis §9.6."""
        raft = self.raft
        refusal = self._pre_vote_refusal(sender, message)
        granted = message.term > raft.term and refusal is None
        # A refusal carries our term. Otherwise a server with a lower term could never win an election.
        raft.send(sender, PreVoteResponse(message.term if granted else raft.term, message.round, granted, refusal))

    def on_request_vote(self, sender: str, message: RequestVote) -> None:
        """Vote for the sender, or refuse. Paper, Figure 2, RequestVote receiver."""
        refusal = self._vote_refusal(sender, message)
        if refusal is None:
            self.raft.voted_for = sender
            self.vote_given()
        self.raft.send(sender, RequestVoteResponse(self.raft.term, refusal is None, refusal))

    def vote_given(self) -> None:
        """React to having granted a vote. A follower restarts its election timer."""

    def _pre_vote_refusal(self, sender: str, message: PreVote) -> Refusal | None:
        """Return why this server wouldn't vote for the sender in a new term, or None if it would."""
        if self.raft.hears_leader():
            return Refusal(RefusalReason.LEADER, self.raft.leader_id or "")
        if refusal := self._refusal_in_any_term(message):
            return refusal
        # A candidate waits several election timeouts for a promised vote. So don't promise one that wouldn't come.
        if self.raft.is_disk_stalled:
            return Refusal(RefusalReason.STALLED_DISK)
        if not self.raft.believes(sender):
            return Refusal(RefusalReason.STRANGER)
        return None

    def _vote_refusal(self, sender: str, message: RequestVote) -> Refusal | None:
        """
        Return why this server doesn't vote for `sender` in the current term, or None if it does.

        It has one vote in each term. The same candidate may ask for that vote again, since an answer can get lost.
        """
        raft = self.raft
        is_free = raft.voted_for == sender or (raft.voted_for is None and raft.leader_id is None)
        if not is_free:
            reason = RefusalReason.LEADER if raft.leader_id is not None else RefusalReason.VOTED
            return Refusal(reason, raft.leader_id or raft.voted_for or "")
        return self._refusal_in_any_term(message)

    def _refusal_in_any_term(self, message: PreVote | RequestVote) -> Refusal | None:
        """
        Return a refusal if this server has no vote or the candidate's log is behind; otherwise None. Paper §5.4.1.
        """
        raft = self.raft
        if not raft.may_vote(message.voter_incarnation):
            return Refusal(RefusalReason.NO_VOTE)
        if not raft.is_up_to_date(message.last_log_index, message.last_log_term):
            self.outvotes = True
            return Refusal(RefusalReason.LOG, self._successor(), raft.log.last_index, raft.log.last_term)
        return None

    def _successor(self) -> str:
        """If this server was removed, return a member that a candidate can ask instead; otherwise an empty string."""
        membership = self.raft.membership
        if self.raft.server_id in membership.members:
            return ""
        return self.raft.leader_id or membership.voters[0]

"""One message at one server, with the server's state before and after it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from txraft.core.candidate import Candidate, PreCandidate
from txraft.core.leader import Leader
from txraft.core.messages import AppendEntriesResponse, Message
from txraft.core.progress import Progress, ReplicationState

if TYPE_CHECKING:
    from tests.rig.coverage.watch import Watch


class ProgressBefore:
    """The sender's progress before the message, as the leader knew it. `now` is the live object."""

    def __init__(self, now: Progress) -> None:
        self.now = now
        self.match_index = now.match_index
        self.next_index = now.next_index
        self.confirmed_round = now.confirmed_round
        self.is_probing = now.state is ReplicationState.PROBE


class Step:
    """
    The server's state before a message. It is read after the server has handled the message.

    :ivar raft: the live server, with the state after the message.
    :ivar answers: messages that the server sent while it handled this one.
    :ivar has_voted: whether the sender had already voted in this campaign.
    :ivar progress: the sender's progress if a leader got an answer to its entries, else None.
    """

    def __init__(self, watch: Watch, sender: str, message: Message) -> None:
        raft = watch.raft
        role, log = raft.role, raft.log
        self.watch = watch
        self.raft = raft
        self.sender = sender
        self.message = message
        self.role = role
        self.term = raft.term
        self.voted_for = raft.voted_for
        self.leader_id = role.leader_id
        self.last_index = log.last_index
        self.last_term = log.last_term
        self.commit_index = raft.commit_index
        self.membership_index = raft.memberships.current_index
        self.heard_leader = raft.hears_leader()
        self.has_voted = isinstance(role, (PreCandidate, Candidate)) and sender in role.votes
        self.progress: ProgressBefore | None = None
        if isinstance(role, Leader) and isinstance(message, AppendEntriesResponse) and message.term == raft.term:
            known = role.progress.get(sender)
            self.progress = ProgressBefore(known) if known is not None else None
        self.answers: list[Message] = []

    @property
    def has_raised_term(self) -> bool:
        """Whether the message raised the server's term. A new campaign also raises it, but doesn't count."""
        return self.raft.term > self.term and not isinstance(self.raft.role, Candidate)

    @property
    def has_refused(self) -> bool:
        """Whether the server refused entries because the one before them is missing or different."""
        return any(isinstance(answer, AppendEntriesResponse) and answer.refused for answer in self.answers)

"""
Campaigns. A server first asks whether it would win (PreVote), and only then for votes in a new term.

Sources: Raft paper §5.2; thesis §9.6.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from txraft.core.messages import (
    AppendEntries,
    AppendEntriesResponse,
    PreVote,
    PreVoteResponse,
    Refusal,
    RefusalReason,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from txraft.core.quorum import VoteResult, vote_result
from txraft.core.role import Role

if TYPE_CHECKING:
    from txraft.core.raft import Raft


class _Campaign(Role):
    """
    The base class for both phases of an election, PreVote and the real vote: sends requests and counts answers.

    Requests are repeated to servers that haven't answered (paper §5.5). After an election timeout, a new campaign
    begins.
    """

    def __init__(self, raft: Raft) -> None:
        super().__init__(raft)
        self.votes: dict[str, bool] = {}
        """The answers by server id: True if granted."""
        self.elapsed_ticks = 0
        self.timeout_ticks = raft.election_timeout()

    def request(self, receiver: str) -> PreVote | RequestVote:
        """Return the request to send to another server."""
        raise NotImplementedError

    def won(self) -> None:
        """Move on to the next role, since a quorum has granted the request."""
        raise NotImplementedError

    @property
    def lets_others_try(self) -> bool:
        """Whether this server waits for another election timeout before it campaigns again."""
        return False

    def receivers(self) -> list[str]:
        """Return the servers to ask."""
        return other_voters(self.raft)

    def send_requests(self) -> None:
        """Send the request to every server that hasn't answered it yet."""
        for server_id in self.receivers():
            if server_id not in self.votes:
                self.raft.send(server_id, self.request(server_id))

    def awaited(self) -> list[str]:
        """Return the servers whose answers this campaign waits for. Long round trips to them extend its timeout."""
        raise NotImplementedError

    def tick(self) -> None:
        liveness = self.raft.liveness
        if liveness.counts(max(liveness.to_all(self.awaited()), liveness.to_quorum(self.raft.membership))):
            self.advance_timer()

    def advance_timer(self) -> None:
        """Count a tick towards the next request, and towards the timeout."""
        self.elapsed_ticks += 1
        if self.elapsed_ticks >= self.timeout_ticks:
            if self.raft.may_campaign and not self.lets_others_try:
                self.raft.become_pre_candidate()
            else:
                self.raft.become_follower(self.raft.term, None)
        elif self.elapsed_ticks % self.raft.settings.vote_retry_ticks == 0:
            self.send_requests()

    def count(self, sender: str, granted: bool, refusal: Refusal | None = None) -> None:
        """Count an answer, and end the campaign if that decides it."""
        # A granted vote stays granted. A refusal that arrives later may answer a request of an earlier term.
        self.votes[sender] = granted or self.votes.get(sender, False)
        if refusal is not None:
            self.refusals[sender] = refusal
        result = vote_result(self.raft.membership, self.votes)
        if result is VoteResult.WON:
            self.won()
        elif result is VoteResult.LOST:
            self.raft.become_follower(self.raft.term, None)

    def on_append_entries(self, sender: str, message: AppendEntries) -> None:
        """Follow the sender, since it has won the election of this term."""
        self.raft.become_follower(message.term, sender)
        self.raft.step(sender, message)


class PreCandidate(_Campaign):
    """A server that asks whether it would win. If it wouldn't, no server's term changes. Thesis §9.6."""

    name: ClassVar[str] = "pre-candidate"
    _ticks = 0

    def begin(self) -> None:
        self.send_requests()
        self.count(self.raft.server_id, granted=True)

    def request(self, receiver: str) -> PreVote:
        return pre_vote(self.raft, receiver)

    def receivers(self) -> list[str]:
        """Return the servers to ask: the other voters, and any server that they named. Only voters' answers count."""
        return pre_vote_receivers(self.raft)

    def won(self) -> None:
        self.raft.become_candidate()

    def on_pre_vote(self, sender: str, message: PreVote) -> None:
        """
        Answer a rival's pre-vote. After a leader's crash, yield to a rival with a lower id, to avoid a split vote.
        """
        raft = self.raft
        super().on_pre_vote(sender, message)
        if raft.liveness.goes_first(sender, raft.server_id) and self._pre_vote_refusal(sender, message) is None:
            raft.become_follower(raft.term, None)

    def on_pre_vote_response(self, sender: str, message: PreVoteResponse) -> None:
        if message.round != self.raft.pre_vote_round:
            return
        if message.refusal is not None and self._is_for_lost_leader(message.refusal):
            # That server may be about to notice the crash, so it is asked again.
            self.refusals[sender] = message.refusal
        else:
            self.count(sender, message.granted, message.refusal)

    def _is_for_lost_leader(self, refusal: Refusal) -> bool:
        return refusal.reason is RefusalReason.LEADER and refusal.server_id == self.raft.liveness.lost_leader

    def awaited(self) -> list[str]:
        return [server_id for server_id in self.receivers() if server_id not in self.votes]

    def tick(self) -> None:
        """
        Advance the timers, and repeat the pre-vote to servers that refused because they still heard a leader.

        They may lose that leader long before this campaign ends, since a distant server extends the timeout.
        """
        raft = self.raft
        self._ticks = self._ticks + 1
        is_due = self._ticks % raft.settings.min_election_ticks == 0
        for server_id, refusal in sorted(self.refusals.items()):
            is_open = refusal.reason is RefusalReason.LEADER and not self.votes.get(server_id)
            if is_open and (is_due or self._is_for_lost_leader(refusal)):
                raft.send(server_id, self.request(server_id))
        super().tick()

    HANDLERS = {
        PreVote: on_pre_vote,
        PreVoteResponse: on_pre_vote_response,
        RequestVote: Role.on_request_vote,
        RequestVoteResponse: Role.ignore,
        AppendEntries: _Campaign.on_append_entries,
        AppendEntriesResponse: Role.ignore,
        TimeoutNow: Role.ignore,
    }


class Candidate(_Campaign):
    """A server that asks for votes in a new term. Its own vote counts once it is durable. Paper §5.2."""

    name: ClassVar[str] = "candidate"

    def __init__(self, raft: Raft, told_by_leader: bool) -> None:
        super().__init__(raft)
        self._told_by_leader = told_by_leader
        self._grace_ticks = raft.settings.stalled_disk_ticks
        self._promises = raft.role.votes if isinstance(raft.role, PreCandidate) else {}

    def begin(self) -> None:
        self.send_requests()
        self.raft.send(self.raft.server_id, RequestVoteResponse(self.raft.term, granted=True))

    def awaited(self) -> list[str]:
        """
        Return the voters whose round trips extend the timeout: those that granted the pre-vote, or all in a transfer.

        The others may be far away, and aren't needed.
        """
        return [voter for voter in self.receivers() if self._told_by_leader or self._promises.get(voter)]

    def advance_timer(self) -> None:
        # The timeout starts when this server's own vote is durable. Otherwise a disk that needs longer than a timeout
        # would get one new term after another, and no election would end.
        if self.raft.server_id not in self.votes:
            return
        is_over = self.elapsed_ticks + 1 >= self.timeout_ticks
        if is_over and self._misses_promised_vote and self._grace_ticks > 0:
            # The voters' disks may be slow, too. Asking again would keep others from campaigning.
            self._grace_ticks -= 1
        else:
            super().advance_timer()

    @property
    def lets_others_try(self) -> bool:
        """
        Whether to back off before the next campaign, because a voter granted the pre-vote but voted late or never.

        That voter's disk may be slow, or its answers may get lost. An immediate retry could fail the same way, while
        its requests for votes keep other servers from campaigning. Also, a slow voter answers all candidates at once,
        so they need new random timeouts to avoid another split vote.
        """
        return self._misses_promised_vote or self._grace_ticks < self.raft.settings.stalled_disk_ticks

    @property
    def _misses_promised_vote(self) -> bool:
        return any(self._promises.get(voter) and voter not in self.votes for voter in self.receivers())

    def request(self, receiver: str) -> RequestVote:
        raft = self.raft
        incarnation = self.raft.membership.incarnation(receiver)
        return RequestVote(raft.term, raft.log.last_index, raft.log.last_term, self._told_by_leader, incarnation)

    def won(self) -> None:
        self.raft.become_leader()

    def on_request_vote_response(self, sender: str, message: RequestVoteResponse) -> None:
        self.count(sender, message.granted, message.refusal)

    HANDLERS = {
        PreVote: Role.on_pre_vote,
        PreVoteResponse: Role.ignore,
        RequestVote: Role.on_request_vote,
        RequestVoteResponse: on_request_vote_response,
        AppendEntries: _Campaign.on_append_entries,
        AppendEntriesResponse: Role.ignore,
        TimeoutNow: Role.ignore,
    }


def other_voters(raft: Raft) -> list[str]:
    """Return the other servers whose votes count, sorted."""
    membership = raft.membership
    return [other for other in membership.members if other != raft.server_id and membership.is_voter(other)]


def pre_vote_receivers(raft: Raft) -> list[str]:
    """
    Return the servers that a server without a leader sends its pre-votes to.

    These are the other voters, and any leader or member that they named. By this server's log, that may be a learner or
    no member at all. The leader tells a removed server that it was removed.
    """
    voters = other_voters(raft)
    return [*voters, *(named for named in named_servers(raft) if named not in voters)]


def pre_vote(raft: Raft, receiver: str) -> PreVote:
    """Return the request for a pre-vote. It also tells a leader that this server doesn't hear it."""
    incarnation = raft.membership.incarnation(receiver)
    return PreVote(raft.term + 1, raft.pre_vote_round, raft.log.last_index, raft.log.last_term, incarnation)


def reported_leaders(raft: Raft) -> tuple[str, ...]:
    """
    Return the leaders that other servers named when they refused a vote, sorted.

    Empty while this server has a leader.
    """
    return named_servers(raft, (RefusalReason.LEADER,))


def named_servers(
    raft: Raft, reasons: tuple[RefusalReason, ...] = (RefusalReason.LEADER, RefusalReason.LOG)
) -> tuple[str, ...]:
    """
    Return the servers that peers named when they refused a vote, sorted. They may help to find the leader.

    A peer names the leader that it hears, and a removed peer names a member. Empty while this server has a leader.
    """
    if raft.leader_id is not None:
        return ()
    roles = (raft.role, raft.last_election)
    refusals = [refusal for role in roles if role is not None for refusal in role.refusals.values()]
    named = {refusal.server_id for refusal in refusals if refusal.reason in reasons}
    return tuple(sorted(named - {"", raft.server_id}))

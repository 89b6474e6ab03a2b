"""
A follower copies the leader's log. If it hears no leader for an election timeout, it campaigns.

Sources: Raft paper §5.2, §5.3 and Figure 2.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from txraft.core.candidate import other_voters, pre_vote, pre_vote_receivers
from txraft.core.errors import InvalidMessage
from txraft.core.histories import compare_checksum, compare_terms
from txraft.core.messages import (
    AppendEntries,
    AppendEntriesResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from txraft.core.quorum import committed_index
from txraft.core.role import Role

if TYPE_CHECKING:
    from txraft.core.raft import Raft


class Follower(Role):
    """
    A follower, a learner, or a server that belongs to no cluster yet.

    All of them accept entries. Only a server with `Raft.may_campaign` campaigns after a timeout. Any other member asks
    the voters whether there is a leader.
    """

    name: ClassVar[str] = "follower"

    def __init__(self, raft: Raft, leader_id: str | None) -> None:
        super().__init__(raft)
        self.leader_id = leader_id
        self.elapsed_ticks = 0
        """Ticks since the leader's last message, since this server last voted, or since it asked who leads."""
        self.busy_ticks = 0
        """How long slow commands took since the leader's last message. `elapsed_ticks` doesn't count that time."""
        self.is_left = False
        """Whether the leader has been silent for an election timeout. Only servers that aren't members notice this."""
        self.timeout_ticks = raft.election_timeout()
        self.proved_index = 0
        """The last index up to which this log equals the leader's. Later entries may be a deposed leader's."""
        self.round = 0
        """The leader's newest round of confirming its leadership. See `ReadQueue`."""
        self.leader_commit = 0
        """The leader's commit index, by its last message. This log may not reach that far."""
        self.silent_voters: tuple[str, ...] = ()
        """The voters that the leader doesn't hear. Only for operators."""
        self._shared: dict[str, int] = {}
        """The match indexes that followers have shared in this term, by server id. It includes this server's."""
        self._answered_index = 0
        self._must_answer = False
        self._has_just_answered = False
        """Whether an answer has left since the last tick."""

    def tick(self) -> None:
        raft, self._has_just_answered = self.raft, False
        if self.leader_id is None and raft.voted_for and raft.hard_state != raft.durable_state:
            # The vote isn't on a slow disk yet. The candidate can still win with it.
            return
        if raft.patience.ticks and self.elapsed_ticks + 1 >= raft.settings.min_election_ticks:
            # This server still counts as hearing its leader, so it also refuses votes.
            return
        self.elapsed_ticks += 1
        if self.elapsed_ticks > raft.settings.heartbeat_ticks and self._match_index > raft.commit_index:
            self.share()
        if self.elapsed_ticks < self.timeout_ticks:
            return
        if self.raft.may_campaign or self._is_needed:
            self.raft.become_pre_candidate()
        else:
            self._ask_who_leads()

    def share(self) -> None:
        """
        Tell the other followers what this server has acknowledged, since a heartbeat is overdue.

        The leader may have committed a slow command, and be busy with it. Only running that command tells such a leader
        from a dead one. So the followers count acknowledgements as the leader would, and apply what a quorum has.

        A client may then see an entry before the leader has committed it. So each answer tells the leader
        `Raft.shared_index`, and its reads wait for that entry: see `ReadQueue.min_index`.
        """
        raft, index = self.raft, self._match_index
        if self.leader_id not in raft.may_share_under or index <= self._shared.get(raft.server_id, 0):
            return
        if raft.log.term(index) != raft.term or not raft.membership.is_voter(raft.server_id):
            return
        self._shared[raft.server_id], raft.shared_index = index, max(raft.shared_index, index)
        for server_id in other_voters(raft):
            if server_id != self.leader_id:
                raft.send(server_id, AppendEntriesResponse(raft.term, 0, index))
        self._commit_shared()

    def on_append_entries_response(self, sender: str, message: AppendEntriesResponse) -> None:
        """Count what another follower has shared. Share, too, before a slow command can stop this server."""
        if self.leader_id is not None and self.raft.membership.is_voter(sender):
            self._shared[sender] = max(self._shared.get(sender, 0), message.match_index)
            self.share()
            self._commit_shared()

    def _commit_shared(self) -> None:
        """Commit by the leader's rule: what a quorum has acknowledged in this term, if it is of this term."""
        raft = self.raft
        index = min(committed_index(raft.membership, lambda voter: self._shared.get(voter, 0)), self.proved_index)
        if raft.log.term(index) == raft.term:
            raft.commit_to(index)

    @property
    def _is_needed(self) -> bool:
        """
        Whether this server is a learner in its own log, and may still be the only one that can be elected.

        Others may count on its vote, because they have an older change that made it a voter. Their logs are shorter, so
        it has to refuse. Its own vote doesn't count.
        """
        raft = self.raft
        return self.outvotes and raft.has_vote and raft.is_restored and raft.server_id in raft.membership.members

    def _ask_who_leads(self) -> None:
        """
        Send pre-votes to find the leader, if this server is a member by its own log.

        A server that was removed learns of it this way, since the leader answers by replicating to it. A pre-vote
        changes nothing at its receiver, and a follower doesn't count the answers. Thesis §4.2.3.
        """
        raft = self.raft
        self.restart_timer()
        if raft.server_id not in raft.membership.members:
            self.is_left = True
            return
        if self.leader_id is not None:
            raft.last_election = None
            raft.become_follower(raft.term, None)
        for server_id in pre_vote_receivers(raft):
            raft.send(server_id, pre_vote(raft, server_id))

    def on_pre_vote_response(self, sender: str, message: PreVoteResponse) -> None:
        """Note the refusal, which may name a leader."""
        self.refusals.pop(sender, None)
        if message.refusal is not None:
            self.refusals[sender] = message.refusal

    def vote_given(self) -> None:
        self.restart_timer()

    def restart_timer(self) -> None:
        """Wait for another random election timeout."""
        self.elapsed_ticks = 0
        self.timeout_ticks = self.raft.election_timeout()

    def on_append_entries(self, sender: str, message: AppendEntries) -> None:
        """Append the leader's entries, or refuse them. Paper, Figure 2, AppendEntries receiver."""
        raft = self.raft
        if self.leader_id not in (None, sender):
            raise self.two_leaders(self.leader_id, sender, message)
        if message.entries.runs and message.entries.runs[-1].term > message.term:
            raise InvalidMessage(f"{sender} leads term {message.term} and sends entries of a later one")
        self.leader_id = sender
        self.silent_voters, self.leader_commit = message.silent_voters, message.leader_commit
        if self.busy_ticks or (raft.patience.ticks and self.elapsed_ticks > raft.settings.heartbeat_ticks + 1):
            raft.patience.renew()
        elif raft.patience.ticks:
            raft.patience.heard()
        self.elapsed_ticks = 0
        self.busy_ticks = 0
        self.is_left = False
        raft.has_news = True
        if message.round > self.round:
            self.round, self._must_answer = message.round, True
        compare_terms(raft, message)
        if not raft.log.matches(message.prev_log_index, message.prev_log_term):
            self._refuse(sender, message)
            return
        changed = bool(message.entries.runs) and raft.merge(message.entries)
        # Claim only what this message proved. Our entries beyond it may be a deposed leader's.
        proved_index = message.entries.last_index
        compare_checksum(raft, proved_index, message.checksum)
        self.proved_index = max(self.proved_index, proved_index)
        if proved_index == raft.log.last_index:
            # With other entries after those, this leader's time could be ahead of them. See `Raft.elapsed_ms`.
            raft.elapsed_ms = message.elapsed_ms
        # The leader only tells of a commit that this server's clients wait for, and has just had an answer.
        is_notice = self._has_just_answered and not message.entries.runs and message.leader_commit > raft.commit_index
        raft.commit_to(min(message.leader_commit, proved_index))
        # New entries are acknowledged when they are durable. Without new entries the answer leaves now.
        self._must_answer |= not changed and not is_notice

    def prove(self, index: int) -> None:
        """Note, and tell the leader, that the logs are equal up to `index`, where an installed snapshot ends."""
        self.proved_index = max(self.proved_index, index)
        self.answer_soon()

    def answer_soon(self) -> None:
        """Send the leader an answer without waiting for its next message."""
        self._must_answer = self.raft.has_news = True

    def on_timeout_now(self, sender: str, message: TimeoutNow) -> None:
        """Campaign at once, without PreVote, if this server's leader says so. Thesis §3.10."""
        if sender == self.leader_id and self.raft.may_campaign:
            self.raft.become_candidate(told_by_leader=True)
            self.raft.ordered_term = self.raft.term if message.is_ordered else 0

    def _refuse(self, leader_id: str, message: AppendEntries) -> None:
        raft = self.raft
        hint_index, hint_term = raft.log.conflict_hint(message.prev_log_index, message.prev_log_term)
        answer = AppendEntriesResponse(
            raft.term,
            self.round,
            self._match_index,
            refused=True,
            prev_log_index=message.prev_log_index,
            hint_index=hint_index,
            hint_term=hint_term,
            lacks_room=not raft.has_room,
            readiness=raft.readiness,
            priority=raft.priority,
            shared_index=raft.shared_index,
        )
        raft.send(leader_id, answer)

    @property
    def _match_index(self) -> int:
        # Entries in a snapshot are committed, so every leader has them, too.
        return min(max(self.proved_index, self.raft.log.base_index), self.raft.log.durable_index)

    def prepare(self) -> None:
        """Send one answer for everything that was received, or became durable, since the last answer."""
        match_index = self._match_index
        if self.leader_id is None or not (self._must_answer or match_index > self._answered_index):
            return
        self._must_answer, self._has_just_answered = False, True
        self._answered_index = match_index
        raft = self.raft
        answer = AppendEntriesResponse(
            raft.term,
            self.round,
            match_index,
            lacks_room=not raft.has_room,
            apply_ns=raft.apply_ns,
            readiness=raft.readiness,
            priority=raft.priority,
            shared_index=raft.shared_index,
        )
        raft.send(self.leader_id, answer)

    HANDLERS = {
        PreVote: Role.on_pre_vote,
        PreVoteResponse: on_pre_vote_response,
        RequestVote: Role.on_request_vote,
        RequestVoteResponse: Role.ignore,
        AppendEntries: on_append_entries,
        AppendEntriesResponse: on_append_entries_response,
        TimeoutNow: on_timeout_now,
    }

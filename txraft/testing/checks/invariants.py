"""
Raft's safety properties as code. The simulation checks them after every event; real servers don't.

They include the properties in the paper's Figure 3, and invariants of single servers, memberships and messages. They
are derived from the paper and the thesis, not from the code that they check. A violation raises `InvariantBroken` with
the rule and the values. The checks are incremental, so their cost depends on what has changed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import partial
from typing import NoReturn

from txraft.core.candidate import Candidate, PreCandidate
from txraft.core.cluster_id import recoveries
from txraft.core.errors import InvariantBroken
from txraft.core.follower import Follower
from txraft.core.leader import Leader
from txraft.core.log import ENTRY_OVERHEAD_BYTES, EntryKind, Log
from txraft.core.membership import NOBODY, Membership
from txraft.core.messages import (
    AppendEntriesResponse,
    Message,
    PreVote,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from txraft.core.progress import Progress, ReplicationState
from txraft.core.quorum import VoteResult, committed_index, vote_result
from txraft.core.raft import Raft


def require(holds: bool, what: str, *facts: object) -> None:
    """
    Check a rule. `what` describes its violation, and `facts` are the values to show.

    :raises InvariantBroken: `holds` is false.
    """
    if not holds:
        broken(what, *facts)


def broken(what: str, *facts: object) -> NoReturn:
    """
    Report a violation. Checks that run after every event use this rather than `require`, to compute `facts` lazily.

    :raises InvariantBroken: always.
    """
    error = InvariantBroken(f"{what}: {facts}")
    for cause in facts:
        if isinstance(cause, BaseException):
            raise error from cause
    raise error


# -- one server


def _check_indexes(raft: Raft) -> None:
    log, name = raft.log, raft.server_id
    applied_index, last_index = raft.applied_index, log.last_index
    if not log.base_index <= applied_index:
        broken("entries were compacted before they were applied", name, log.base_index)
    if not applied_index <= raft.commit_index <= last_index:
        broken("applied <= commit <= last", name)
    if not log.durable_index <= log.written_index <= last_index:
        broken("durable <= written <= last", name)
    if not applied_index <= log.durable_index:
        broken("an entry was applied before it was durable", name, applied_index, log.durable_index)
    if not log.last_term <= raft.term:
        broken("the log has a higher term than the server", name, log.last_term, raft.term)


def _check_role(raft: Raft) -> None:
    name, role = raft.server_id, raft.role
    if isinstance(role, Leader):
        _check_leading(raft, role)
    elif isinstance(role, (Follower, PreCandidate, Candidate)):
        waited, timeout, longest = role.elapsed_ticks, role.timeout_ticks, raft.settings.max_election_ticks
        if not waited <= timeout <= longest:
            broken("a server waits longer than its election timeout", name, role.name, waited, timeout, longest)
        # Otherwise, a server whose disk is slower than the election timeout would keep starting new terms.
        if waited and isinstance(role, Candidate) and name not in role.votes:
            broken("a candidate's timeout runs before its own vote is durable", name, waited)


def _check_leading(raft: Raft, leader: Leader) -> None:
    log, name, settings = raft.log, raft.server_id, raft.settings
    for server_id, progress in leader.progress.items():
        match_index = progress.match_index
        if not match_index < progress.next_index:
            broken("match < next", name, server_id)
        if progress.state is ReplicationState.SNAPSHOT and not progress.next_index <= log.base_index:
            broken(
                "a peer waits for a snapshot, but its next entry is in the log", name, server_id, progress.next_index
            )
        if not match_index <= log.last_index:
            broken("match <= last", name, server_id)
        # A message is sent whenever any capacity is left, so the last message may exceed the limit.
        in_flight_bytes = progress.in_flight_bytes - settings.max_inflight_bytes
        # An entry that exceeds the message size limit is sent alone.
        is_bounded = in_flight_bytes < settings.max_append_bytes or in_flight_bytes < _longest_entry(
            log, match_index + 1, progress.next_index
        )
        # The length of compacted entries is unknown.
        if not is_bounded and not match_index < log.base_index:
            broken("too many bytes are in flight", name, server_id, progress.in_flight_bytes)
    uncommitted_bytes = leader.uncommitted_bytes
    # Capacity may be reserved for commands that aren't in the log yet.
    if log.bytes_between(raft.commit_index + 1, log.last_index + 1) > uncommitted_bytes:
        broken("uncommitted_bytes is less than the uncommitted entries", name, uncommitted_bytes)
    is_bounded = uncommitted_bytes <= settings.max_uncommitted_bytes or log.term(raft.commit_index) != raft.term
    # One command of any length may be reserved while nothing is uncommitted. It is checked once it is in the log.
    is_bounded |= raft.commit_index == log.last_index
    if not is_bounded and uncommitted_bytes > settings.max_uncommitted_bytes + _unreserved_bytes(raft):
        broken("uncommitted_bytes exceeds its limit", name, uncommitted_bytes)


def _unreserved_bytes(raft: Raft) -> int:
    """
    Return how many bytes of uncommitted entries may legitimately exceed `max_uncommitted_bytes`.

    No capacity is reserved for one long command, such as the upgrade of a typed machine, or for configuration entries.
    There can be only a few of the latter: a change waits until the previous one is committed, and each member's data
    directory id is written only once.
    """
    log, first_index, stop_index = raft.log, raft.commit_index + 1, raft.log.last_index + 1
    count = sum(log.kind(at) is EntryKind.CONFIGURATION for at in range(first_index, stop_index))
    is_few = count <= 2 + len(raft.membership.members)
    return (1 + count) * _longest_entry(log, first_index, stop_index) if is_few else 0


def _longest_entry(log: Log, first_index: int, stop_index: int) -> int:
    """Return the size in bytes of the longest entry in `[first_index, stop_index)`."""
    first_index = max(first_index, log.first_index)
    return max((ENTRY_OVERHEAD_BYTES + len(log.command(at)) for at in range(first_index, stop_index)), default=0)


def _state(raft: Raft) -> tuple[object, ...]:
    """
    Return a tuple of all of a server's values that the checks depend on, except those that `_check_role` uses.

    Most events are ticks that change none of these values, so the checks can be skipped.
    """
    log, memberships = raft.log, raft.memberships
    return (
        raft,
        raft.role,
        raft.term,
        raft.durable_state,
        raft.commit_index,
        raft.applied_index,
        log.base_index,
        log.base_term,
        log.last_index,
        log.last_term,
        log.written_index,
        log.durable_index,
        memberships.current_index,
        memberships.current,
    )


# -- memberships that follow each other in one log

Configurations = list[tuple[int, Membership]]
"""The configuration entries of a log as pairs of index and membership, ascending. The first pair is (0, NOBODY)."""


def no_configurations() -> Configurations:
    """Return the `Configurations` of an empty log."""
    return [(0, NOBODY)]


def membership_violation(before: Membership, after: Membership) -> str | None:
    """Return a description of the rule that is violated if `after` follows `before` in a log, or None."""
    # In a recovery, an operator has confirmed that the old members are gone.
    is_recovery = recoveries(after.cluster_id) > recoveries(before.cluster_id)
    is_change = not is_recovery and after.roles != before.roles
    known = {server_id for server_id, _ in (*after.incarnations, *after.addresses)}
    stay = {*before.members} & {*after.members}
    if not known <= {*after.members}:
        # If the server were added again, it would be mistaken for the removed one.
        return "the address or data directory id of a server that is not a member is kept"
    if not is_recovery and not _quorums_intersect(before, after):
        return "two memberships have quorums without a common server"
    if after == before:
        return "a configuration entry changes nothing"
    if is_change and any(before.address(server_id) != after.address(server_id) for server_id in stay):
        return "an address and the members are changed together"
    return "a change begins during another one" if is_change and not _continues_change(before, after) else None


def _quorums_intersect(one: Membership, other: Membership) -> bool:
    """Return whether every quorum of the membership `one` intersects every quorum of the membership `other`."""
    pairs = [(half, other_half) for half in one.halves for other_half in other.halves]
    return not one.voters or any(len(a) // 2 + len(b) // 2 + 2 > len({*a, *b}) for a, b in pairs)


def _continues_change(before: Membership, after: Membership) -> bool:
    """Return whether `after` continues, abandons or completes the change in `before`, if any. Thesis §4.2.1, §4.3."""
    is_same = (after.voters, after.learners) == (before.voters, before.learners)
    if before.outgoing:
        return is_same and not after.is_changing
    if before.next_voters:
        is_given_up = is_same and not after.is_changing
        has_come = (after.voters, after.learners) == (before.next_voters, before.next_learners)
        return is_given_up or (has_come and not after.next_voters)
    return True


def leader_violation(log: Log, commit_index: int, term: int, configurations: Configurations) -> str | None:
    """
    Return the rule that the leader of `term` violated by appending the newest configuration, or None.

    A leader may write addresses and data directory ids at any time.
    """
    (_, after), older = configurations[-1], configurations[:-1]
    index = older[-1][0]
    for at, membership in reversed(older):
        if membership.roles != older[-1][1].roles:
            break
        index = at
    if after.roles == older[-1][1].roles:
        return None
    if log.term(commit_index) != term:
        # Ongaro, "bug in single-server membership changes", 2015.
        return "a change begins before the leader has committed an entry of its term"
    return "a change begins before the last one is committed" if index > commit_index else None


def new_voters(configurations: Configurations) -> dict[str, int]:
    """
    Map each new voter in the newest configuration to the index of the entry that started its catch-up.

    The index is 0 if there is no such entry, which is a violation, because a new voter must catch up first. Thesis
    §4.2.1.
    """
    (_, after), older = configurations[-1], configurations[:-1]
    before = older[-1][1]
    asked_at = dict.fromkeys(sorted({*after.voters} - {*before.voters, *before.outgoing}), 0)
    for server_id in asked_at:
        for index, membership in reversed(older):
            if server_id not in membership.next_voters:
                break
            asked_at[server_id] = index
    return asked_at


# -- messages


def check_sent(raft: Raft, receiver: str, message: Message) -> None:
    """Check that everything a message says or promises is durable at its sender."""
    durable, facts = raft.durable_state, (raft.server_id, message)
    if isinstance(message, (PreVote, PreVoteResponse)):
        return
    if not message.term <= durable.term:
        broken("a term that is not durable is sent", *facts)
    if isinstance(message, RequestVoteResponse) and message.term == durable.term:
        has_vote = durable.voted_for == receiver
        require(has_vote or not message.granted, "a vote that is not durable is given", *facts)
        # If another server won this term, it may have sent us entries that the receiver lacks.
        is_denied = has_vote and not message.granted and raft.log.last_term < message.term == raft.term
        # A server that may have lost its whole log grants no votes, and doesn't even repeat an earlier vote. Pitfalls
        # M21.
        has_lost_log = raft.may_have_lost_log and raft.log.last_index == 0
        require(not is_denied or has_lost_log, "a granted vote is refused later", *facts)
    if isinstance(message, RequestVote):
        require(durable.voted_for == raft.server_id, "a candidate requests votes before its own is durable", *facts)
    if isinstance(message, AppendEntriesResponse) and not message.match_index <= raft.log.durable_index:
        broken("what is not durable is acknowledged", *facts)
    if isinstance(message, TimeoutNow) and not isinstance(raft.role, Leader):
        # A removed leader has stepped down when this is sent. In a transfer, the sender still leads. Thesis §4.2.2.
        is_committed = raft.commit_index >= raft.memberships.current_index
        require(is_committed, "a removed leader steps down before its removal is committed", *facts)


class SentMessages:
    """Checks each message of a server process before it is sent."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._candidacy: PreCandidate | Candidate | None = None
        self._asked: dict[str, int] = {}

    def check(self, receiver: str, message: Message) -> None:
        """
        Check a message that is about to be sent.

        :raises InvariantBroken: the message must not be sent, or an earlier vote request wasn't retried in time.
        """
        check_sent(self._raft, receiver, message)
        role = self._raft.role
        if isinstance(role, (PreCandidate, Candidate)) and isinstance(message, (PreVote, RequestVote)):
            if role is not self._candidacy:
                self._check_repeated()
                self._candidacy, self._asked = role, {}
            # Non-voters are only asked who the leader is, and only as long as some server names them.
            if self._raft.membership.is_voter(receiver):
                self._asked[receiver] = role.elapsed_ticks

    def _check_repeated(self) -> None:
        """Check that unanswered vote requests were retried during the last campaign. Paper §5.5."""
        last = self._candidacy
        for receiver, asked_at in self._asked.items():
            silent_ticks = last.elapsed_ticks - asked_at if last is not None and receiver not in last.votes else 0
            is_repeated = silent_ticks <= self._raft.settings.vote_retry_ticks
            require(is_repeated, "a request for a vote is not repeated", self._raft.server_id, receiver, silent_ticks)


# -- a cluster


class _Seen:
    """
    What earlier checks have observed about one server.

    `terms[i]` is the term of its log entry at index i. `active` is the membership that it used.
    """

    def __init__(self) -> None:
        self.terms: list[int] = [0]
        self.configurations = no_configurations()
        self.active: tuple[tuple[int, Membership], Membership] | None = None
        self.term = 0
        self.commit_index = 0
        self.votes: dict[int, str] = {}
        self.raft: Raft | None = None
        self.role: object = None
        self.durable_term = 0
        self.lost_in_term = -1
        self.wiped_at: int | None = None
        self.wiped: list[tuple[Raft, dict[int, str]]] = []
        """The server's lost data directories, with their votes. Messages that they sent may still be in flight."""
        self.matches: dict[str, tuple[Progress, int]] = {}
        self.judged: tuple[int, Membership] | None = None
        self.state: tuple[object, ...] = ()
        """The server's `_state` after the last check."""


class ClusterInvariants:
    """
    Checks a whole cluster. Call `check` after each event with all servers, including crashed ones in their last state.

    It checks the five properties of the paper's Figure 3: Election Safety, Leader Append-Only, Log Matching, Leader
    Completeness and State Machine Safety. It also checks that:

    - A server votes once per term, even across restarts. Terms, commit indexes and match indexes never decrease.
    - A committed entry is durable on a quorum, and no server without it could win an election.
    - Each term starts with a candidate.
    - A leader never believes that a peer has more entries than it does.
    - A server uses the newest membership in its log, and successive memberships obey the rules above.
    """

    def __init__(self) -> None:
        self._leaders: dict[int, str] = {}
        self._entries: dict[tuple[int, int], tuple[int, int, bytes]] = {}
        self._committed: list[int] = [0]
        self._commit_terms: dict[int, int] = {}
        """The term in which each index was committed."""
        self._seen: defaultdict[str, _Seen] = defaultdict(_Seen)
        self._term: int | None = None
        self._has_lost = False
        """Whether a disk has lost data since the last check, so that leaders may be wrong about their peers."""
        self._memberships: dict[tuple[int, int], Membership] = {}
        """The membership in each configuration entry, by index and term."""
        self._configurations = no_configurations()
        """The committed configurations."""
        self._catch_ups: dict[tuple[str, int], int] = {}
        """
        By server id and data directory: the highest index of a configuration entry in that server's log that lists the
        server as catching up to become a voter.
        """

    @property
    def leader_count(self) -> int:
        """The number of terms that had a leader."""
        return len(self._leaders)

    @property
    def has_committed(self) -> bool:
        """Whether any entry was committed."""
        return len(self._committed) > 1

    def possible_memberships(self, rafts: Iterable[Raft]) -> list[Membership]:
        """Return the newest committed membership, and all that may be committed after it."""
        index, committed = self._configurations[-1]
        found = {committed: None}
        for raft in rafts:
            if raft.log.last_index > index and raft.memberships.at(index) == committed:
                found.update(dict.fromkeys(raft.memberships.since(index)))
        return [membership for membership in found if membership.voters]

    def catch_up_end(self, raft: Raft) -> int | None:
        """
        Return the index of the committed entry that ended or replaced a server's most recent catch-up phase.

        A new server catches up with the log before it becomes a voter. Return None if the server's data directory has
        never held an entry for its own catch-up, or if the catch-up is still in progress.
        """
        began = self._catch_ups.get((raft.server_id, raft.incarnation))
        if began is None or began >= len(self._committed):
            return None
        active = next(membership for index, membership in reversed(self._configurations) if index <= began)
        since = [(began, active), *(pair for pair in self._configurations if pair[0] > began)]
        return next((index for index, membership in since if not _catches_up(raft.server_id, membership)), None)

    def note_loss(self, server_id: str) -> None:
        """
        Record that a server's disk has lost durable data, which a quorum of other servers still has.

        Current leaders may believe for the rest of their terms that the server still has what it acknowledged.
        """
        seen = self._seen[server_id]
        seen.raft, seen.state, self._has_lost = None, (), True
        seen.lost_in_term = max(other.term for other in self._seen.values())

    def record_wipe(self, server_id: str) -> None:
        """Record that a server has lost its whole disk. It comes back as a new server that has promised nothing."""
        old, new = self._seen[server_id], _Seen()
        new.wiped = [*old.wiped, (old.raft, old.votes)] if old.raft is not None else old.wiped
        self.note_loss(server_id)
        new.lost_in_term = self._seen[server_id].lost_in_term
        new.wiped_at = len(self._committed) - 1
        self._seen[server_id] = new

    @property
    def last_loss_term(self) -> int:
        """The highest term of any server at the time of the last recorded data loss, or -1 if there was none."""
        return max((seen.lost_in_term for seen in self._seen.values()), default=-1)

    def check(self, rafts: Mapping[str, Raft], changed: Iterable[str] | None = None) -> None:
        """
        Check all servers.

        :param changed: the only servers that may have changed since the last check. None: any may have.
        :raises InvariantBroken: names the property and the values.
        """
        news = []
        may_matches_differ, self._has_lost = self._has_lost, False
        for server_id in rafts if changed is None else changed:
            raft = rafts.get(server_id)
            if raft is None:
                continue
            _check_role(raft)
            seen, state = self._seen[raft.server_id], _state(raft)
            if state != seen.state:
                news.append((seen, raft, state))
            # What a leader knows about its peers is not part of `_state`.
            may_matches_differ |= isinstance(raft.role, Leader)
        if news:
            self._check_term(rafts)
        for seen, raft, _ in news:
            _check_indexes(raft)
            self._check_restart(seen, raft)
            self._check_votes(seen, raft)
            self._check_log(seen, raft)
        for seen, raft, state in news:
            self._check_leader(seen, raft)
            self._check_commit(seen, raft, rafts)
            self._check_new_voters(seen, raft, rafts)
            seen.state = state
        if news or may_matches_differ:
            for raft in rafts.values():
                if isinstance(raft.role, Leader):
                    self._check_matches(self._seen[raft.server_id], raft, rafts)

    def _check_term(self, rafts: Mapping[str, Raft]) -> None:
        """Check that the first server in a new term has voted for itself, as a candidate does."""
        if self._term is None:
            # Term 1 is that of the first entry, and has no election.
            self._term = max([1, *(raft.term for raft in rafts.values())])
        for raft in rafts.values():
            if raft.term > self._term:
                require(raft.voted_for == raft.server_id, "a term without a candidate", raft.server_id, raft.term)
                self._term = raft.term

    def _check_restart(self, seen: _Seen, raft: Raft) -> None:
        """
        Check that a restart has lost nothing durable, and that terms never decrease.

        After a restart, the whole log is checked again.
        """
        if seen.raft is not raft:
            if seen.raft is not None:
                self._require_kept(seen.raft.log, raft.log, raft.server_id)
            seen.raft, seen.commit_index, seen.role, seen.term, seen.terms = raft, 0, None, 0, [0]
        if raft.term < seen.term:
            broken("the term decreases", raft.server_id, raft.term, seen.term)
        durable_term = raft.durable_state.term
        if durable_term < seen.durable_term:
            broken("the durable term decreases", raft.server_id, durable_term)
        seen.term, seen.durable_term = raft.term, durable_term

    @staticmethod
    def _require_kept(before: Log, after: Log, server_id: str) -> None:
        """Check that durable entries are still in the log or in a snapshot, or were replaced by a snapshot."""
        index, term, base_index = before.durable_index, before.term(before.durable_index), after.base_index
        is_replaced = base_index > before.base_index and before.term(base_index) != after.base_term
        is_kept = index < base_index or is_replaced or after.term(index) == term
        require(is_kept, "a durable entry is lost", server_id, index, term)

    def _check_votes(self, seen: _Seen, raft: Raft) -> None:
        """Check that a server has only one durable vote in a term, also after a restart."""
        durable = raft.durable_state
        before = seen.votes.get(durable.term)
        if before is not None and before != durable.voted_for:
            broken("two votes in one term", raft.server_id, durable, before)
        if durable.voted_for is not None:
            seen.votes[durable.term] = durable.voted_for

    def _check_log(self, seen: _Seen, raft: Raft) -> None:
        log, base_index = raft.log, raft.log.base_index
        if self._is_unchanged(seen, log):
            self._check_active_membership(seen, raft)
            return
        if len(seen.terms) <= base_index or seen.terms[base_index] != log.base_term:
            # A snapshot has replaced the log.
            seen.terms = self._committed[: base_index + 1]
            seen.configurations = [known for known in self._configurations if known[0] <= base_index]
            is_committed = len(seen.terms) > base_index and seen.terms[base_index] == log.base_term
            require(is_committed, "State Machine Safety: a snapshot", raft.server_id, base_index, log.base_term)
        index = min(log.last_index, len(seen.terms) - 1)
        while index > base_index and log.term(index) != seen.terms[index]:
            index -= 1
        is_leading = isinstance(raft.role, Leader) and seen.role is raft.role
        require(not is_leading or index == len(seen.terms) - 1, "Leader Append-Only", raft.server_id, index)
        is_cut = base_index <= index == log.last_index < len(seen.terms) - 1
        require(not is_cut, "a log was truncated without a conflict", raft.server_id, index, len(seen.terms) - 1)
        del seen.terms[index + 1 :]
        while seen.configurations[-1][0] > index:
            seen.configurations.pop()
        for at in range(index + 1, log.last_index + 1):
            term = log.term(at)
            assert term is not None
            kind = log.kind(at)
            entry = (seen.terms[at - 1], kind, log.command(at))
            if self._entries.setdefault((at, term), entry) != entry:
                broken("Log Matching", raft.server_id, at, term)
            seen.terms.append(term)
            if kind is EntryKind.CONFIGURATION:
                self._check_configuration(seen.configurations, raft, at)
        self._check_active_membership(seen, raft)

    @staticmethod
    def _is_unchanged(seen: _Seen, log: Log) -> bool:
        """Return whether a log begins and ends as at the last check. Then `_check_log` would find nothing new."""
        terms, last_index = seen.terms, log.last_index
        return (
            len(terms) == last_index + 1
            and terms[last_index] == log.term(last_index)
            and terms[log.base_index] == log.base_term
            # After a restart, `terms` is empty, and `configurations` isn't.
            and seen.configurations[-1][0] <= last_index
        )

    def _check_configuration(self, configurations: Configurations, raft: Raft, index: int) -> None:
        """Check a new configuration entry against the one before it, which is the same in every log."""
        log, term, (_, before) = raft.log, raft.log.term(index) or 0, configurations[-1]
        violation = None
        if (index, term) not in self._memberships:
            after = self._memberships[index, term] = Membership.decode(log.command(index))
            violation = membership_violation(before, after)
        configurations.append((index, self._memberships[index, term]))
        if violation is None and isinstance(raft.role, Leader) and term == raft.term:
            violation = leader_violation(log, raft.commit_index, term, configurations)
        require(not violation, violation or "", raft.server_id, index, before, configurations[-1])

    def _check_active_membership(self, seen: _Seen, raft: Raft) -> None:
        """Check that a server uses the newest membership in its log, committed or not. Paper §6."""
        newest, membership = seen.configurations[-1], raft.membership
        if seen.active is None or seen.active[0] is not newest or seen.active[1] is not membership:
            found = raft.memberships.current_index, membership
            if found != newest:
                broken("a server uses another membership than its log's newest", raft.server_id, found, newest)
            seen.active = newest, membership
            if _catches_up(raft.server_id, membership):
                disk = raft.server_id, raft.incarnation
                self._catch_ups[disk] = max(newest[0], self._catch_ups.get(disk, 0))

    def _check_leader(self, seen: _Seen, raft: Raft) -> None:
        if not isinstance(raft.role, Leader):
            seen.role = None
            return
        if seen.role is raft.role:
            return
        seen.role, seen.matches = raft.role, {}
        elected = self._leaders.setdefault(raft.term, raft.server_id)
        require(elected == raft.server_id, "Election Safety", raft.term, elected, raft.server_id)
        self._check_elected(raft)
        # A server may learn late that it has won, after a later term has committed entries. It needn't have those
        # entries.
        indexes = range(len(self._committed))
        count = sum(self._commit_terms.get(index, 0) <= raft.term for index in indexes)
        require(seen.terms[:count] == self._committed[:count], "Leader Completeness", raft.server_id, raft.term)

    def _check_elected(self, raft: Raft) -> None:
        """Check that a quorum has voted for the leader, and that these votes are durable."""
        votes = {}
        for server_id, seen in self._seen.items():
            named = raft.membership.incarnation(server_id)
            given = next((given for wiped, given in seen.wiped if named and wiped.incarnation == named), seen.votes)
            votes[server_id] = given.get(raft.term) == raft.server_id
        is_elected = vote_result(raft.membership, votes) is VoteResult.WON
        require(is_elected, "Election Safety: a leader that was not elected", raft.server_id, raft.term, votes)

    def _check_commit(self, seen: _Seen, raft: Raft, rafts: Mapping[str, Raft]) -> None:
        commit_index = raft.commit_index
        if commit_index < seen.commit_index:
            broken("the commit index decreases", raft.server_id)
        seen.commit_index = commit_index
        for index in range(len(self._committed), commit_index + 1):
            self._committed.append(seen.terms[index])
            self._commit_terms[index] = raft.term
            if raft.log.kind(index) is EntryKind.CONFIGURATION:
                self._configurations.append((index, self._memberships[index, seen.terms[index]]))
            self._check_durable_quorum(raft, index, rafts)
            if index == commit_index:
                self._check_electable(rafts)
        if seen.terms[commit_index] != self._committed[commit_index]:
            broken("State Machine Safety", raft.server_id, commit_index)

    def _check_matches(self, seen: _Seen, raft: Raft, rafts: Mapping[str, Raft]) -> None:
        """
        Check that each peer has the entries up to the leader's `match_index`. Peers change even if the leader doesn't.
        """
        matches = {}
        for server_id, progress in raft.leader().progress.items():
            match_index = progress.match_index
            if not self._holds(rafts.get(server_id), match_index, seen) and not self._is_excused(raft, server_id):
                broken("match_index is higher than the peer has", raft.server_id, server_id, match_index)
            matches[server_id] = progress, match_index
            # A server that was removed and added again has a new Progress.
            before, match_before = seen.matches.get(server_id, (progress, 0))
            if match_index < match_before and progress is before:
                broken("match_index decreases", raft.server_id, server_id, match_index)
        seen.matches = matches

    def _is_excused(self, raft: Raft, server_id: str) -> bool:
        """
        Return whether the leader `raft` may overestimate a peer's log, because the peer lost entries that it had
        acknowledged.

        This no longer applies once a wiped peer has been added to the cluster again.
        """
        if server_id not in self._seen or raft.term > self._seen[server_id].lost_in_term:
            return False
        if any(wiped.incarnation == raft.incarnations.get(server_id) for wiped, _ in self._seen[server_id].wiped):
            return True
        wiped_at = self._seen[server_id].wiped_at
        is_added = wiped_at is not None and server_id not in raft.memberships.at(wiped_at).members
        return not (is_added and server_id in raft.membership.members)

    def _check_new_voters(self, seen: _Seen, raft: Raft, rafts: Mapping[str, Raft]) -> None:
        """Check that a new voter has caught up: it has, or had, the entry that began the change on disk."""
        newest = seen.configurations[-1]
        if not isinstance(raft.role, Leader) or newest is seen.judged or raft.log.term(newest[0]) != raft.term:
            return
        seen.judged = newest
        for server_id, asked_at in new_voters(seen.configurations).items():
            is_lost = server_id in self._seen and raft.term <= self._seen[server_id].lost_in_term
            has_it = server_id in rafts and self._holds(rafts[server_id], asked_at, seen)
            is_right = asked_at > 0 and (has_it or is_lost)
            require(is_right, "a voter that has not caught up", raft.server_id, server_id, newest, asked_at)

    @staticmethod
    def _holds(peer: Raft | None, index: int, leader: _Seen) -> bool:
        """Return whether a peer has the leader's entry at `index` on disk, or may have replaced it in a later term."""
        if peer is None or index == 0 or peer.term > leader.term:
            return True
        return peer.log.durable_index >= index and peer.log.matches(index, leader.terms[index])

    def _check_durable_quorum(self, raft: Raft, index: int, rafts: Mapping[str, Raft]) -> None:
        def durable(membership: Membership, server_id: str) -> int:
            named = membership.incarnation(server_id)
            disks = [rafts.get(server_id), *(wiped for wiped, _ in self._seen[server_id].wiped)]
            logs = [disk.log for disk in disks if disk is not None and named in (0, disk.incarnation)]
            has_it = any(log.durable_index >= index and log.term(index) == raft.log.term(index) for log in logs)
            return index if has_it else 0

        # A later membership can also commit earlier entries, because it is active as soon as it is appended.
        reached = max(committed_index(one, partial(durable, one)) for one in raft.memberships.since(index))
        require(reached >= index, "committed without a durable quorum", raft.server_id, index)

    def _check_electable(self, rafts: Mapping[str, Raft]) -> None:
        """
        Check Leader Completeness in advance: no server without the newly committed entry could win an election now.

        Source: paper §5.4.2 and Figure 8.
        """
        index, term = len(self._committed) - 1, self._committed[-1]
        for candidate in rafts.values():
            if candidate.log.term(index) == term:
                continue
            # The server may restart first, and forget what is committed.
            if not isinstance(candidate.role, (PreCandidate, Candidate)) and not _was_ever_voter(candidate):
                continue
            log = (candidate.log.last_term, candidate.log.last_index)
            votes = {
                voter.server_id: voter is candidate or (_vote_counts(voter, candidate) and log >= _durable_end(voter))
                for voter in rafts.values()
            }
            is_harmless = vote_result(candidate.membership, votes) is not VoteResult.WON
            require(is_harmless, "Leader Completeness: could be elected without", candidate.server_id, index, term)


def _catches_up(server_id: str, membership: Membership) -> bool:
    return server_id in membership.next_voters and server_id not in membership.voters


def _was_ever_voter(raft: Raft) -> bool:
    """Return whether any membership in a server's log lists the server, with its current data directory, as a voter."""
    us = raft.server_id
    return any(one.is_voter(us) and one.incarnation(us) == raft.incarnation for one in raft.memberships.since(0))


def _vote_counts(voter: Raft, candidate: Raft) -> bool:
    """
    Return whether `voter`'s vote would count for `candidate`, which identifies members by id and data directory.

    Early logs from releases before 0.3 name no data directory. In that case, the voter's own log must not show that the
    member is a different directory.
    """
    us = voter.server_id
    if named := candidate.membership.incarnation(us):
        return named == voter.incarnation
    if not voter.memberships.at(voter.log.durable_index).members:
        # The voter has no membership on disk yet. It refuses a shorter log now, and has no vote after a crash.
        return False
    return not voter.membership.is_voter(us) or voter.membership.incarnation(us) == voter.incarnation


def _durable_end(raft: Raft) -> tuple[int, int]:
    """Return the term and index of the last durable entry, which would survive a crash."""
    index = raft.log.durable_index
    return raft.log.term(index) or 0, index

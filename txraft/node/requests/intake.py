"""
Decides whether this server accepts a request, and when the request is passed to the core.

Each proposal goes through `Intake.submit`, and each read through `Intake.submit_read`. These only check the limits and
queue ("gather") the request. The next flush passes all gathered requests to the core, so that they share one message
and one disk sync. While the server has a `Diversion`, the requests go there instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any

import attrs
from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure

from txraft.core.change import lack_of_space
from txraft.core.errors import UncommittedFull
from txraft.core.leader import Leader
from txraft.core.log import ENTRY_OVERHEAD_BYTES, EntryKind
from txraft.core.raft import Raft
from txraft.errors import DiskFull, Overloaded, Refusal
from txraft.machine_extras import MachineExtras
from txraft.node.diagnosis.disk_space import DiskSpace
from txraft.node.leadership import Succession
from txraft.node.local_server import LocalServer
from txraft.node.requests.forwarding import Forwarder
from txraft.node.requests.proposals import Many, Proposals
from txraft.node.requests.reads import Reads, Separate
from txraft.node.requests.session import Repeating, repeat_if_unknown
from txraft.node.requests.single_reads import SingleReads
from txraft.node.requests.waiters import OnlyHere, PortWaiter, Waiter
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.util.presence import Presence

_CHECK = EntryKind.CHECK
_COMMAND = EntryKind.COMMAND


@attrs.define(eq=False)
class Intake:
    """Accepts or refuses the proposals and reads of one server. Its fields are the components that it consults."""

    _server: LocalServer
    _proposals: Proposals
    _reads: Reads
    _forwarder: Forwarder
    _disk_space: DiskSpace
    _snapshots: SnapshotKeeper
    _succession: Succession
    _machine: MachineExtras
    _single_reads: SingleReads
    _reserved_by: Leader | None = None
    """The `Leader` role that has counted the gathered proposals toward its limit of uncommitted bytes."""
    _reads_requested_of: Leader | None = None
    """The `Leader` role that was last asked to confirm reads."""

    # -- proposals

    @property
    def has_unappended(self) -> bool:
        """Whether any accepted proposals aren't known to be in a leader's log yet."""
        return bool(self._proposals.gathered_count or self._forwarder.outbox)

    def submit(
        self,
        entries: Sequence[bytes],
        kind: EntryKind,
        size: int,
        longest: int,
        waiter: Waiter | Many,
        forward: bool = True,
    ) -> None:
        """
        Add consecutive entries, of `size` bytes in total, to the next batch. `waiter` is called in a later flush.

        :param longest: the size of the longest command in them, which is checked against `max_command_bytes`.
        :raises Refusal: nothing was done, and `waiter` isn't called.
        """
        # A replica check comes from the cluster, not from a client. A quarantined server must accept it, since only a
        # check can end the quarantine.
        is_of_client = kind is not _CHECK
        try:
            if is_of_client and (diversion := self._server.diversion) is not None:
                self._server.running_raft(longest)
                caller = waiter.deferred if isinstance(waiter, Many) else waiter
                diversion.submit(kind, entries, caller is not waiter, caller)
                return
            self.reserve(size, longest, len(entries), forward, is_of_client)
        except Refusal:
            self._proposals.meters.refused += len(entries) if is_of_client else 0
            raise
        self._proposals.add(entries, kind, waiter)

    def propose(self, entry: bytes, kind: EntryKind, longest: int, forward: bool) -> Deferred[Any]:
        """Propose one entry, like `submit` with a Deferred. Fires with its result, or fails with the refusal."""
        outcome: Deferred[Any] = Deferred() if forward else OnlyHere()
        try:
            self.submit((entry,), kind, len(entry), longest, outcome, forward)
        except Refusal as refusal:
            return fail(refusal)
        return outcome

    def propose_many(self, entries: Sequence[bytes], kind: EntryKind, longest: int, forward: bool) -> Deferred[Any]:
        """Propose several consecutive entries. Fires with the list of their results, and fails like `propose`."""
        outcome: Deferred[Any] = Deferred() if forward else OnlyHere()
        try:
            self.submit(entries, kind, sum(map(len, entries)), longest, Many(len(entries), outcome), forward)
        except Refusal as refusal:
            return fail(refusal)
        return outcome

    def submit_repeatable(self, entry: bytes, longest: int, waiter: Waiter) -> None:
        """Submit a SESSION entry that is safe to repeat, and submit it again while its outcome is unknown."""
        self.submit((entry,), EntryKind.SESSION, len(entry), longest, Repeating(waiter, self.repetition([entry])))

    def repetition(self, entries: list[bytes]) -> Callable[[Failure], Any]:
        """Return an errback that proposes a session's entries again while their outcome is unknown."""
        return partial(self._repeat, entries, self._server.forward_deadline())

    def _repeat(self, entries: list[bytes], deadline: float, failure: Failure) -> Any:
        def again() -> Deferred[Any]:
            if self._server.diversion is not None:
                return self.propose_many(entries, EntryKind.SESSION, 0, forward=True)
            # Don't use `submit`, which counts refusals. The client's request was accepted, and this is only a retry.
            self.reserve(sum(map(len, entries)), 0, len(entries), forward=True)
            return self._proposals.gather_many(entries, EntryKind.SESSION)

        return repeat_if_unknown(failure, again, self._server.clock, deadline)

    def reserve(self, size: int, longest: int, count: int, forward: bool, needs_state: bool = True) -> None:
        """
        Reserve space for `count` commands of `size` bytes in total, and schedule a flush to append or forward them.

        :param longest: the size of the longest command.
        :param needs_state: whether the results come from this server's state. See `LocalServer.may_answer`.
        :raises Refusal: the commands can't be accepted; nothing was done.
        """
        raft = self._server.running_raft(longest, needs_state)
        if needs_state and self._server.refuses_commands:
            raise self._server.refusal(raft)
        leader = raft.role
        if not isinstance(leader, Leader):
            if not forward or raft.is_outside:
                raise self._server.not_leader(raft)
            self._forwarder.reserve_space(size + count * ENTRY_OVERHEAD_BYTES, count)
            self._server.arm_flush()
            return
        if not needs_state and not self._server.may_accept_entries:
            raise self._server.refusal(raft)
        if leader is not self._reserved_by:
            # Proposals from before this server became the leader don't count toward its limit yet. Move them to the
            # outbox, which checks the limits when it appends them.
            self._forwarder.set_aside(raft)
            self._reserved_by = leader
        if self._disk_space.problem:
            raise DiskFull(self._disk_space.problem)
        if self._snapshots.limit.is_reached:
            raise Overloaded("snapshot_log_limit", self._server.settings.snapshot_log_limit)
        if leader.full_voters:
            raise DiskFull(lack_of_space(leader.full_voters))
        try:
            leader.reserve(size, count)
        except UncommittedFull:
            raise Overloaded("max_uncommitted_bytes", self._server.settings.max_uncommitted_bytes) from None
        self._server.arm_flush()

    def append_proposals(self, raft: Raft) -> None:
        """On the leader, append the gathered proposals once their batch is ready. Elsewhere, forward them."""
        role = raft.role
        is_writing = raft.write_age_ticks is not None
        outbox = self._forwarder.outbox
        if not isinstance(role, Leader):
            self._forwarder.set_aside(raft)
            self._forwarder.send_proposals(raft)
            return
        if self._server.are_commands_held:
            if self._server.are_commands_stuck:
                # Move the proposals to the outbox, where they can time out.
                self._forwarder.set_aside(raft)
            return
        if role is not self._reserved_by:
            self._forwarder.set_aside(raft)
        if outbox.size:
            self._forwarder.send_proposals(raft)
        if outbox.size or not self._proposals.gathered_count:
            return
        if self._proposals.is_due(is_writing):
            first_index = raft.log.last_index + 1
            for kind, commands in self._proposals.take_gathered():
                is_own = kind is _COMMAND and not self._forwarder.accepted
                role.propose(commands, kind, is_own and self._machine.are_quick(commands))
            self._proposals.appended(first_index, raft.term)
            if self._forwarder.accepted:
                self._forwarder.appended(first_index)
            if self._succession.speed.wants_probe:
                self._succession.begin_probe(role)
        elif not is_writing:
            self._server.arm_flush()

    def end_blocked(self, leader: Leader) -> None:
        """
        Fail the requests that would wait until an operator frees space. Call this each tick while `Leader.full_voters`.

        A leader's requests have no deadline otherwise, because a leader that can't commit usually steps down.
        """
        raft = leader.raft
        why = lack_of_space(leader.full_voters)
        if self._proposals.gathered_count:
            self._forwarder.set_aside(raft)
            leader.release_reserved()
        self._proposals.end(why, min(raft.commit_index, raft.log.durable_index))
        now = self._server.request_time(raft) if leader.may_confirm_reads else inf
        self._reads.expire(now, partial(DiskFull, why))

    # -- reads

    def read(self, requests: Sequence[bytes], is_many: bool, forward: bool, needs_state: bool = True) -> Deferred[Any]:
        """Queue a linearizable read, like `submit_read`. Fires with the answer, or fails with the refusal."""
        waiter: Deferred[Any] = Deferred() if forward else OnlyHere()
        try:
            self.submit_read(requests, max(map(len, requests), default=0), is_many, waiter, needs_state)
        except Refusal as refusal:
            return fail(refusal)
        return waiter

    def read_each(
        self,
        requests: Sequence[bytes],
        deliver: Callable[[slice, list[object]], None],
        presence: Callable[[int], Presence],
        release: Callable[[int], None] | None = None,
    ) -> None:
        """
        Queue many independent reads, much faster than calling `RaftNode.read` for each.

        For the callbacks `deliver`, `presence` and `release`, see `Separate`.
        """
        waiter = Separate(deliver, 0, len(requests), presence, release)
        try:
            self.submit_read(requests, max(map(len, requests)), True, waiter)
        except Refusal as refusal:
            waiter.errback(refusal)

    def submit_read(
        self, requests: Sequence[bytes], longest: int, is_many: bool, waiter: Waiter, needs_state: bool = True
    ) -> None:
        """
        Add queries to the next round of reads. Every read of this server comes through here.

        A waiter with `txraft_is_alone` may get its answer during this call. See `SingleReads`.

        :param is_many: whether `waiter` gets a list of answers, or the answer to the one request.
        :raises Refusal: nothing was done, and `waiter` isn't called.
        """
        limit = self._server.settings.max_pending_reads
        try:
            if needs_state and (diversion := self._server.diversion) is not None and self._server.diverts_reads:
                self._server.running_raft(longest)
                diversion.submit(None, requests, is_many, waiter)
                return
            raft = self._server.running_raft(longest, needs_state)
            if not isinstance(raft.role, Leader) and (type(waiter) is OnlyHere or raft.is_outside):
                raise self._server.not_leader(raft)
            if self._reads.count and self._reads.count + len(requests) > limit:
                raise Overloaded("max_pending_reads", limit)
        except Refusal:
            self._proposals.meters.reads_refused += len(requests)
            raise
        has_lease = raft.memberships.current.read_lease_ms
        may_answer = has_lease and needs_state and isinstance(waiter, PortWaiter) and waiter.txraft_is_alone
        if may_answer and self._single_reads.answer(raft, requests[0], waiter):
            return
        self._server.arm_flush()
        self._reads.add(requests, is_many, waiter)
        if not needs_state:
            # Logins and purges must not rely on the read lease, which depends on clocks.
            self._reads.require_round()

    def request_reads(self, raft: Raft) -> None:
        """Ask the core to confirm leadership, once for all new reads. If another server leads, ask that server."""
        reads = self._reads
        role = raft.role
        if not isinstance(role, Leader):
            reads.refuse_new(partial(self._server.not_leader, raft))
        is_new = reads.take_new(self._server.settings.forward_timeout / 1000) is not None
        if not isinstance(role, Leader):
            self._forwarder.request_reads(raft, is_new)
        elif is_new or (role is not self._reads_requested_of and reads.has_unconfirmed):
            self._reads_requested_of = role
            raft.request_read(reads.last_id, reads.round_id > 0)

"""Everything that a node does with snapshots: it restores, takes, sends and receives them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Generator, Iterable
from typing import Any

import attrs
from twisted.internet.defer import Deferred, fail, inlineCallbacks, maybeDeferred, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.core.leader import Leader
from txraft.core.levels import Level
from txraft.core.log import Log
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import OutdatedData, SnapshotRefused
from txraft.interfaces import IPreparedRestore
from txraft.node.forking import IForker, has_children
from txraft.node.local_server import LocalServer, Phase
from txraft.node.machine.state import Restore, State, prepare
from txraft.node.snapshots import policy
from txraft.node.snapshots.compaction import Compaction
from txraft.node.snapshots.log_limit import LogGrowth, LogLimit
from txraft.node.snapshots.policy import Cause, Kind, Obstacle
from txraft.node.snapshots.taking import Attempt, SnapshotTaker, TakingStatus, Tap
from txraft.node.snapshots.timed import TimedSnapshots
from txraft.node.snapshots.transfer import SnapshotReceiver, SnapshotSender, TransferStatus
from txraft.seams import ILogStore, ISnapshotReader, ISnapshotStore, Snapshot

_log = Logger()

NOTABLE_STALL_S = 0.1
"""A restore that blocks the server for this many seconds is logged, because a longer one causes an election."""

APPLIED_WITHIN_S = 30.0
"""How long `SnapshotKeeper.hold` waits for an entry that this server lacks, in seconds."""

FETCHED_WITHIN_S = 300.0
"""How long `SnapshotKeeper.obtain` waits for the leader to take a snapshot and begin to send it, in seconds."""


@attrs.frozen
class SnapshotsStatus:
    """
    The snapshots of a server, and the log that isn't in a snapshot yet.

    :ivar index: of the newest snapshot's last entry; 0 if there is no snapshot.
    :ivar size: of the newest snapshot, in bytes.
    :ivar time_ms: when that last entry was appended, in ms since 1970.
    :ivar age_s: how many seconds ago that was, by this server's clock; None if there is no snapshot.
    :ivar log_bytes: the log after the newest snapshot, as far as it is committed and on this disk.
    :ivar log_limit_bytes: from this many `log_bytes` on, a leader refuses commands.
    :ivar taking: how this server takes its own snapshots.
    :ivar sent: how many snapshots have arrived at other servers.
    :ivar received: how many snapshots have arrived from other servers.
    :ivar failure: why the last snapshot that was offered to this server couldn't be received; empty if it could.
    :ivar problem: what is wrong with a newer snapshot that was on disk at the start; empty if there was none.
    :ivar restore_stall_s: for how many seconds the server did nothing else when a snapshot last became its state; None
        if that hasn't happened since the start.
    :ivar replay_s: how many seconds the entries after the newest snapshot took to apply. A replay takes about as long.
    """

    index: int
    size: int
    time_ms: int
    age_s: float | None
    log_bytes: int
    log_limit_bytes: int
    taking: TakingStatus
    sent: int
    received: int
    failure: str
    transfers: tuple[TransferStatus, ...]
    problem: str
    restore_stall_s: float | None
    replay_s: float = 0.0


@attrs.frozen
class HeldSnapshot:
    """A snapshot that stays readable until its `reader` is closed. The caller must close it."""

    snapshot: Snapshot
    reader: ISnapshotReader


@attrs.frozen
class _Waiter:
    """Waits until the entry at `index` is applied. `limit` is its timeout."""

    index: int
    reached: Deferred[None]
    limit: IDelayedCall


class SnapshotKeeper:
    """
    Takes one server's snapshots as the `policy` says, sends and restores them, and has its log compacted.

    :ivar look_at_bytes: once `Log.added_bytes` reaches this, call `update` in each flush. Before, once a tick is
        enough.
    :ivar conditions: for each obstacle, a function that returns whether it applies. It must change nothing.
    """

    def __init__(
        self,
        server: LocalServer,
        state: State,
        log_store: ILogStore,
        forker: IForker | None,
        on_log_replaced: Callable[[], None],
    ) -> None:
        """:param forker: see `SnapshotTaker`."""
        self._server = server
        self._clock = server.clock
        self._state = state
        self._log_store = log_store
        self._on_log_replaced = on_log_replaced
        self._store: ISnapshotStore = log_store.snapshots
        store = self._store
        clock = server.clock
        self._sender = SnapshotSender(store, server.transport, clock, lambda: self.begin(policy.LOST_FILE))
        self.receiver = SnapshotReceiver(store, state, clock, lambda: server.live, self._install, server.fail_with)
        self.taker = SnapshotTaker(state, store, self._describe, clock, forker, server.settings)
        self.limit = LogLimit()
        self.timed = TimedSnapshots(store)
        self.compaction = Compaction(server, log_store, self._wake)
        self.conditions = self._own_conditions()
        self._applied = LogGrowth()
        self._restore_stall_s: float | None = None
        self.look_at_bytes = 0
        self._due_for = -1, -1
        self._due_at_bytes = 0
        self._bytes_before = 0
        self._has_tried_full_disk = False
        self._drop_partial: Callable[[int], None] = getattr(store, "drop_partial", lambda last_index: None)
        self._waiters: list[_Waiter] = []

    # -- start, flush and stop

    def start(self, snapshot: Snapshot | None) -> None:
        """Begin to restore the state machine from the newest snapshot on disk. None: there is nothing to restore."""
        if snapshot is None:
            return
        assert self._server.raft is not None
        prepared: Deferred[Any]
        if self.timed.unmarked:
            prepared = self._server.extension.restore_timed(self._server.raft, snapshot)
        else:
            prepared = prepare(self._store, self._state, snapshot)
        prepared.addCallback(self._start_from).addErrback(self._server.on_failure)

    def _start_from(self, restore: Restore | None) -> None:
        raft = self._server.live
        # A leader may have sent a newer snapshot meanwhile. Then the machine has that one's state.
        if raft is not None and not raft.is_restored:
            if restore is not None:
                self.become(restore)
            raft.restored()
            self._wake()

    def _wake(self) -> None:
        self.look_at_bytes = 0
        self._server.arm_flush()

    @property
    def newest_index(self) -> int:
        """The last entry of the newest snapshot; 0 if there is none."""
        kept = self._store.kept()
        return kept[0].meta.last_index if kept else 0

    @property
    def newest_size(self) -> int:
        """The size of the newest snapshot in bytes; 0 if there is none."""
        return next((each.size for each in self._store.kept()), 0)

    @property
    def is_taking(self) -> bool:
        """Whether a snapshot of any kind is being taken."""
        return self.taker.attempt is not None

    @property
    def is_restoring(self) -> bool:
        """Whether this server is building a new state from a snapshot, and so has two states in memory."""
        return self._state.pending_restores > 0

    @property
    def is_due(self) -> bool:
        """Whether the log after the newest snapshot is large enough for the next one."""
        return self.limit.bytes >= self.taker.due_bytes()

    def update(self, raft: Raft, wanted: tuple[str, ...]) -> None:
        """
        Do the work that is due at a flush: send and take snapshots, and compact the log.

        :param wanted: see `Ready.snapshots`.
        """
        leader = raft.role if isinstance(raft.role, Leader) else None
        # A quarantined leader sends no snapshot. Its wrong state could become the majority's.
        self._sender.update(leader, wanted if self._server.may_share_state else ())
        kept = self._store.kept()
        newest_index = kept[0].meta.last_index if kept else 0
        log_bytes = self._measure(raft, newest_index)
        # Until an unmarked timed snapshot is restored, the log may be needed in its place.
        if kept and (raft.is_restored or not self.timed.unmarked):
            self.compaction.update(raft, kept[0].meta, self.timed.regular_index)
        # The newest snapshot was deleted or damaged, and there is a gap between the older one and the log.
        is_missing = newest_index < raft.log.base_index
        if raft.is_restored and (self.taker.is_due(log_bytes) or is_missing):
            self.begin(policy.LOG_SIZE)
        if not self._log_store.full:
            self._has_tried_full_disk = False
        elif not self._has_tried_full_disk and 0 < self.timed.regular_index < raft.commit_index <= raft.applied_index:
            self._has_tried_full_disk = True
            self.begin(policy.DISK_FULL)
        # A server that may not serve can need the leader's snapshot although it has all of its entries.
        passed_index = min(raft.applied_index, raft.log.durable_index) if self._server.may_answer else 0
        self._drop_partial(max(newest_index, passed_index))
        self.limit.update(raft, newest_index, self.taker.limit_bytes())
        if self._waiters:
            self._end_waiters(lambda waiter: waiter.index <= raft.applied_index, None)

    def _measure(self, raft: Raft, newest_index: int) -> int:
        """Return the size of the applied log after the newest regular snapshot, and set `look_at_bytes`."""
        counted_index, counted_bytes = self.timed.counted()
        # Entries may overtake a received snapshot. The log can be compacted as soon as they do.
        is_busy = self._waiters or self._sender.is_sending or newest_index > raft.applied_index
        self.look_at_bytes = 0 if is_busy else self._due_at(raft.log, newest_index, counted_index) - counted_bytes
        return counted_bytes + self._applied.measure(raft.log, counted_index, raft.applied_index)

    def _due_at(self, log: Log, newest_index: int, counted_index: int) -> int:
        """Return how far `Log.added_bytes` can grow before a snapshot may be due, or the log may reach its limit."""
        if counted_index != self._due_for[1]:
            first_index = min(max(counted_index, log.base_index), log.last_index) + 1
            self._bytes_before = log.added_bytes - log.bytes_between(first_index, log.last_index + 1)
        if (newest_index, counted_index) != self._due_for:
            self._due_for = (newest_index, counted_index)
            self._due_at_bytes = self._bytes_before + self.taker.due_bytes()
        return self._due_at_bytes

    def stop(self) -> Deferred[None]:
        """Stop taking, sending and receiving. Fires with None when that is done. Never fails."""
        self._sender.stop()
        self.receiver.stop()
        self._end_waiters(lambda waiter: True, SnapshotRefused("this server is stopping"))
        return self.taker.stop()

    # -- this server's own snapshots

    def _own_conditions(self) -> dict[Obstacle, Callable[[Raft], object]]:
        server = self._server
        return self.taker.conditions() | {
            policy.BUSY: lambda raft: self.is_taking or self.newest_index >= raft.applied_index,
            policy.HAS_CHILDREN: lambda _: has_children(),
            policy.STARTING_OR_STOPPING: lambda _: server.is_replaying or server.phase is not Phase.RUNNING,
            policy.OWES_REGULAR: lambda raft: self.timed.regular_index < raft.unkept_index,
        }

    def first_of(self, obstacles: Iterable[Obstacle], raft: Raft) -> Obstacle | None:
        """Return the first of these obstacles that applies now, or None."""
        return next((each for each in obstacles if self.conditions[each](raft)), None)

    def begin(self, cause: Cause) -> None:
        """Like `take`, for a caller that needs no outcome. It does nothing if an obstacle applies."""
        raft = self._server.live
        # `take` would refuse, too, but each flush calls this while a snapshot is written.
        if raft is not None and not self.first_of(cause.obstacles_to_begin, raft):
            self.take(cause).addErrback(lambda _: None)

    def take(self, cause: Cause = policy.REQUEST, anew: bool = False, tap: Tap | None = None) -> Deferred[Snapshot]:
        """
        Take a snapshot of the state as it is now. Fires when the snapshot is durable.

        For a regular snapshot and `anew`, see `SnapshotTaker.take`. A `tap` observes a timed one.

        Fails with `SnapshotRefused`, or with the error that ended the attempt. The server goes on in both cases.
        """
        raft = self._server.live
        if raft is None:
            return fail(SnapshotRefused("this server is not running"))
        if not raft.is_restored:
            # The machine is still empty. It doesn't have the state of `applied_index`.
            return fail(SnapshotRefused("this server has not restored its own state yet"))
        if obstacle := self.first_of(cause.obstacles_to_begin, raft):
            return fail(SnapshotRefused(obstacle.why))
        if cause.kind is Kind.REGULAR:
            return maybeDeferred(self.taker.take, cause, anew).addCallback(self._taken)
        attempt = Attempt(cause, tap, marker=self.timed.register(raft, cause, self.newest_index))
        return self.taker.begin(attempt).addCallback(self.timed.taken, cause)

    def _taken(self, snapshot: Snapshot) -> Snapshot:
        # The snapshot may be a timed one, if nothing was applied since.
        self.timed.promote_unmarked()
        self._wake()
        return snapshot

    def settle(self, raft: Raft, attempt: Attempt) -> None:
        """Keep or abort the snapshot that awaits a check, if that can be decided. Call this in each tick meanwhile."""
        if self.first_of(attempt.cause.obstacles, raft):
            attempt.abort()
        elif self._server.extension.request_verification(raft, attempt.unchecked_index) and not is_sending(raft):
            attempt.release()

    def abort_timed(self) -> None:
        """Abort the current snapshot if it is a timed one. A waiting `take` then begins its own."""
        if self.taker.attempt and self.taker.attempt.cause.kind is Kind.TIMED:
            self.taker.attempt.abort()

    def _describe(self) -> SnapshotMeta:
        self.require_savable()
        meta = dataclasses.replace(self.describe(), replaced_index=self.timed.replaced_index)
        self._server.extension.before_taking(meta)
        return meta

    def require_savable(self) -> None:
        """
        Check that the present state may be saved in a snapshot.

        :raises SnapshotRefused: this server's state must not get into a snapshot.
        """
        assert self._server.raft is not None
        if obstacle := self.first_of(self._server.extension.unsavable, self._server.raft):
            raise SnapshotRefused(obstacle.why)

    def describe(self, index: int = 0) -> SnapshotMeta:
        """Return the metadata for a snapshot of the present state, or for one that ends at an earlier `index`."""
        raft = self._server.live
        if raft is None:
            raise SnapshotRefused("this server is not running")
        # For the key-value store, only its own version shows the level.
        level = Level(max(self._server.found_level, self._state.extras.txraft_level))
        return dataclasses.replace(raft.snapshot_meta(index), machine=self._server.identity.machine, level=level)

    def restore_files(self) -> Deferred[None]:
        """
        Rewrite files that somebody has deleted, and take a snapshot if entries were lost with them. Never fails.

        If a directory was replaced instead, stop the server.
        """

        def take_if(is_needed: bool) -> None:
            if is_needed:
                self.begin(policy.LOST_FILE)

        def stop_if_replaced(failure: Failure) -> None:
            # If the directory of the snapshots merely can't be used, the next snapshot says so.
            if failure.check(OutdatedData):
                self._server.on_failure(failure)

        if self._server.live is None:
            return succeed(None)
        return self._log_store.restore_files().addCallbacks(take_if, stop_if_replaced)

    # -- snapshots from the leader

    def _install(self, snapshot: Snapshot, restore: Restore | None) -> None:
        """
        Tell the core of a leader's snapshot, which is durable here. If it replaces the log, make it the state, too.

        :param restore: makes the snapshot the state; None if this server has all entries of the snapshot.
        """
        raft = self._server.live
        if raft is None:
            return
        try:
            if raft.install_snapshot(snapshot.meta):
                self._log_store.reset(snapshot.meta).addErrback(self._server.on_failure)
                assert restore is not None, snapshot.meta
                self.become(restore)
                self._on_log_replaced()
        except Exception as error:
            self._server.fail_with(error)
            raise
        self._wake()

    def become(self, restore: Restore) -> None:
        """Replace the state by the one of a snapshot."""
        began = self._clock.seconds()
        restore()
        self.taker.restored()
        assert self._server.raft is not None
        self._server.extension.on_restored(self._server.raft)
        self._restore_stall_s = stall_s = self._clock.seconds() - began
        if stall_s >= NOTABLE_STALL_S:
            _log.warn(
                "restoring the state machine took {stall:.2f} s, in which this server did nothing else{hint}",
                stall=stall_s,
                hint="" if IPreparedRestore.providedBy(self._state.machine) else "; see IPreparedRestore",
            )

    # -- for operators

    def obtain(self, at_least: int | None = None, anew: bool = False) -> Deferred[Snapshot]:
        """
        Fire with a current snapshot for an operator, usually a new one from `take`.

        A server that may write no snapshot, as during a deployment, uses the one that it has, or the leader's.

        :param at_least: the entry that such a snapshot must include. None: the last one that changed the state.
        """
        return Deferred.fromCoroutine(self._obtain(self._state_index if at_least is None else at_least, anew))

    @property
    def _state_index(self) -> int:
        """The index since which the state is unchanged, so that a snapshot from there on has the present state."""
        return max(self._state.changed_index, self._state.origin, 1)

    async def _obtain(self, at_least: int, anew: bool) -> Snapshot:
        server = self._server
        give_up_at = self._clock.seconds() + FETCHED_WITHIN_S
        while server.live is not None and server.extension.uses_leaders_snapshots(server.live):
            if self.newest_index >= at_least:
                return self._taken(self._store.kept()[0])
            if self.receiver.status():
                give_up_at = self._clock.seconds() + FETCHED_WITHIN_S
            elif self._clock.seconds() >= give_up_at:
                raise SnapshotRefused(
                    f"this server is on standby, and hasn't got the leader's snapshot within {FETCHED_WITHIN_S:.0f} s; "
                    "see `raftctl health`"
                )
            server.extension.ask_for_snapshot(server.live, at_least)
            await deferLater(self._clock, server.settings.tick_s)
        return await self.take(policy.REQUEST, anew)

    @inlineCallbacks
    def hold(self, at_least: int) -> Generator[Deferred[Any], Any, HeldSnapshot]:
        """
        Obtain a snapshot with every write up to entry `at_least`, and keep it readable. Fires with a `HeldSnapshot`.

        Fails with `SnapshotRefused` if this server doesn't apply that entry within `APPLIED_WITHIN_S`, and like `take`.
        """
        yield self.when_applied(at_least)
        state_index = min(at_least, self._state_index)
        snapshot = yield self._obtain_intact(state_index)
        if snapshot.meta.last_index < at_least:
            # That snapshot may have begun before the entry was applied. Take another.
            snapshot = yield self.obtain(state_index)
        assert snapshot.meta.last_index >= state_index, (snapshot.meta.last_index, state_index)
        if self._server.live is None:
            raise SnapshotRefused("this server is stopping")
        if not self._server.may_share_state:
            raise SnapshotRefused("the state of this server differs from the others'; back up another server")
        reader = yield self._store.open(snapshot)
        return HeldSnapshot(snapshot, reader)

    @inlineCallbacks
    def _obtain_intact(self, at_least: int) -> Generator[Deferred[Any], Any, Snapshot]:
        """Obtain a snapshot, and verify it if it isn't new, because the disk may have damaged it since."""
        before = self._store.kept()
        snapshot: Snapshot = yield self.obtain(at_least)
        if snapshot in before and not (yield self._store.check(snapshot)):
            # The check has dropped the damaged one, so this is a new one.
            snapshot = yield self.obtain(at_least)
        return snapshot

    def when_applied(self, index: int) -> Deferred[None]:
        """Fire when this entry is applied. Fails with `SnapshotRefused` after `APPLIED_WITHIN_S`."""
        raft = self._server.live
        if raft is None:
            return fail(SnapshotRefused("this server is not running"))
        if raft.applied_index >= index:
            return succeed(None)
        reached: Deferred[None] = Deferred()
        limit = self._clock.callLater(APPLIED_WITHIN_S, self._give_up, index)
        self._waiters.append(_Waiter(index, reached, limit))
        self.look_at_bytes = 0
        return reached

    def _give_up(self, index: int) -> None:
        raft = self._server.live
        applied_index = raft.applied_index if raft is not None else 0
        why = f"entry {index} was not applied within {APPLIED_WITHIN_S:.0f} s; this server has applied {applied_index}"
        self._end_waiters(lambda waiter: waiter.index == index, SnapshotRefused(why))

    def _end_waiters(self, is_over: Callable[[_Waiter], bool], error: SnapshotRefused | None) -> None:
        over = [waiter for waiter in self._waiters if is_over(waiter)]
        self._waiters = [waiter for waiter in self._waiters if waiter not in over]
        for waiter in over:
            if waiter.limit.active():
                waiter.limit.cancel()
            if error is None:
                waiter.reached.callback(None)
            else:
                waiter.reached.errback(error)

    # -- status

    def status(self) -> SnapshotsStatus:
        """Return what snapshots there are, and which are on their way."""
        raft = self._server.live
        kept = self._store.kept()
        newest = kept[0] if kept else None
        return SnapshotsStatus(
            index=newest.meta.last_index if newest else 0,
            size=newest.size if newest else 0,
            time_ms=newest.meta.time_ms if newest else 0,
            # The core's time is at most a tick old.
            age_s=max(0, raft.time_ms - newest.meta.time_ms) / 1000 if raft is not None and newest else None,
            log_bytes=self.limit.bytes,
            log_limit_bytes=self.limit.limit_bytes,
            taking=self.taker.status(),
            sent=self._sender.sent_count,
            received=self.receiver.received_count,
            failure=self.receiver.failure,
            transfers=(*self._sender.status(), *self.receiver.status()),
            problem=self._store.problem,
            restore_stall_s=self._restore_stall_s,
            replay_s=self.taker.replay_s,
        )


def is_sending(raft: Raft) -> bool:
    """Return whether this leader is sending a snapshot. A newer one would keep a broken transfer from resuming."""
    return isinstance(raft.role, Leader) and bool(raft.role.snapshots.transfers)

"""Coordinates all snapshot work of a node: restoring, taking, sending and receiving snapshots."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

import attrs
from twisted.internet.defer import Deferred, fail, inlineCallbacks, maybeDeferred, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.core.leader import Leader
from txraft.core.log import Log
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import OutdatedData, SnapshotRefused, StorageError
from txraft.interfaces import IPreparedRestore
from txraft.node.forking import IForker, has_children
from txraft.node.local_server import LocalServer, Phase
from txraft.node.machine.state import Restore, State, chunks_of, prepare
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
"""A restore that blocks the server for at least this long is logged, because a longer stall can cause an election."""

APPLY_TIMEOUT_S = 30.0
"""How long `SnapshotKeeper.hold` waits for this server to apply the requested entry, in seconds."""

FETCH_TIMEOUT_S = 300.0
"""How long `SnapshotKeeper.obtain` waits for the leader to take a snapshot and begin to send it, in seconds."""

_Chunks = Callable[[], Iterable[bytes]]


@attrs.frozen
class SnapshotsStatus:
    """
    The status of a server's snapshots, and of the log that isn't in a snapshot yet.

    :ivar index: the index of the newest snapshot's last entry; 0 if there is no snapshot.
    :ivar size: the size of the newest snapshot, in bytes.
    :ivar time_ms: when that snapshot's last entry was appended, in ms since 1970.
    :ivar age_s: how many seconds ago that was, by this server's clock; None if there is no snapshot.
    :ivar log_bytes: the size of the log after the newest snapshot, as far as it is committed and on this server's disk.
    :ivar log_limit_bytes: the value of `log_bytes` at which a leader starts refusing commands.
    :ivar taking: the status of the snapshots that this server takes itself.
    :ivar sent: how many snapshots this server has delivered to other servers.
    :ivar received: how many snapshots this server has received from other servers.
    :ivar failure: why the last snapshot that was offered to this server couldn't be received; empty if it could.
    :ivar problem: what is wrong with a newer snapshot that was on disk at startup; empty if there was none.
    :ivar restore_stall_s: for how many seconds the last restore from a snapshot blocked the server; None if there was
        no restore since the start.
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
    """A caller that is waiting for the entry at `index` to be applied. `limit` is the timer for its timeout."""

    index: int
    reached: Deferred[None]
    limit: IDelayedCall


class SnapshotKeeper:
    """
    Takes one server's snapshots according to `policy`, sends and restores them, and triggers log compaction.

    :ivar update_at_bytes: once `Log.added_bytes` reaches this, `update` must be called in each flush. Until then, once
        per tick is enough.
    :ivar conditions: for each `Obstacle`, a function that returns whether it currently applies. These functions must
        have no side effects.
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
        self.update_at_bytes = 0
        self._due_for = -1, -1
        self._due_at_bytes = 0
        self._bytes_before = 0
        self._has_tried_full_disk = False
        self._drop_partial: Callable[[int], None] = getattr(store, "drop_partial", lambda last_index: None)
        self._waiters: list[_Waiter] = []

    # -- startup, flush and shutdown

    def start(self, snapshot: Snapshot | None) -> None:
        """Start restoring the state machine from `snapshot`, the newest one on disk. With None, do nothing."""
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
        # A leader may have sent a newer snapshot in the meantime, which has already restored the machine.
        if raft is not None and not raft.is_restored:
            if restore is not None:
                self.become(restore)
            raft.restored()
            self._wake()

    def _wake(self) -> None:
        self.update_at_bytes = 0
        self._server.arm_flush()

    @property
    def newest_index(self) -> int:
        """The last log index in the newest snapshot; 0 if there is none."""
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
        """Whether the log after the newest snapshot has grown enough to trigger the next snapshot."""
        return self.limit.bytes >= self.taker.due_bytes()

    def update(self, raft: Raft, wanted: tuple[str, ...]) -> None:
        """
        Do the snapshot work of a flush: send and take snapshots as needed, and compact the log.

        :param wanted: the peers that need a snapshot, from `Ready.snapshots`.
        """
        leader = raft.role if isinstance(raft.role, Leader) else None
        # A quarantined leader sends no snapshots, because its wrong state could otherwise spread to a majority.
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
        # Keep a partial transfer on a server that must not serve, since it may need the leader's snapshot even if it
        # has all of its entries.
        passed_index = min(raft.applied_index, raft.log.durable_index) if self._server.may_answer else 0
        self._drop_partial(max(newest_index, passed_index))
        self.limit.update(raft, newest_index, self.taker.limit_bytes())
        if self._waiters:
            self._end_waiters(lambda waiter: waiter.index <= raft.applied_index, None)

    def _measure(self, raft: Raft, newest_index: int) -> int:
        """Return the size of the applied log after the newest regular snapshot, and set `update_at_bytes`."""
        counted_index, counted_bytes = self.timed.counted()
        # A received snapshot may be ahead of the applied index. Compact the log as soon as applying has caught up.
        is_busy = self._waiters or self._sender.is_sending or newest_index > raft.applied_index
        self.update_at_bytes = 0 if is_busy else self._due_at(raft.log, newest_index, counted_index) - counted_bytes
        return counted_bytes + self._applied.measure(raft.log, counted_index, raft.applied_index)

    def _due_at(self, log: Log, newest_index: int, counted_index: int) -> int:
        """Return the value of `Log.added_bytes` below which no snapshot is needed and the log limit isn't reached."""
        if counted_index != self._due_for[1]:
            first_index = min(max(counted_index, log.base_index), log.last_index) + 1
            self._bytes_before = log.added_bytes - log.bytes_between(first_index, log.last_index + 1)
        if (newest_index, counted_index) != self._due_for:
            self._due_for = (newest_index, counted_index)
            self._due_at_bytes = self._bytes_before + self.taker.due_bytes()
        return self._due_at_bytes

    def stop(self) -> Deferred[None]:
        """Stop taking, sending and receiving snapshots. Fires with None when that is done. Never fails."""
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
            policy.NEEDS_REGULAR: lambda raft: self.timed.regular_index < raft.unkept_index,
        }

    def first_of(self, obstacles: Iterable[Obstacle], raft: Raft) -> Obstacle | None:
        """Return the first of these obstacles that applies now, or None."""
        return next((each for each in obstacles if self.conditions[each](raft)), None)

    def begin(self, cause: Cause) -> None:
        """Start a snapshot in the background, like `take`, ignoring its outcome. Do nothing if an obstacle applies."""
        raft = self._server.live
        # `take` would refuse, too, but this check is cheaper, and each flush calls this method while a snapshot is
        # being written.
        if raft is not None and not self.first_of(cause.obstacles_to_begin, raft):
            self.take(cause).addErrback(lambda _: None)

    def take(self, cause: Cause = policy.REQUEST, anew: bool = False, tap: Tap | None = None) -> Deferred[Snapshot]:
        """
        Take a snapshot of the current state. Fires when the snapshot is durable.

        For regular snapshots and `anew`, see `SnapshotTaker.take`. A `tap` observes the chunks of a timed snapshot.

        Fails with `SnapshotRefused`, or with the error that ended the attempt. The server keeps running in both cases.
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
        # If nothing was applied since the last timed snapshot, this may be that snapshot. It now counts as regular.
        self.timed.promote_unmarked()
        self._wake()
        return snapshot

    def settle(self, raft: Raft, attempt: Attempt) -> None:
        """
        Keep or abort a timed snapshot that is awaiting a replica check, if that can be decided yet.

        Call this on each tick while the snapshot is waiting.
        """
        if self.first_of(attempt.cause.obstacles, raft):
            attempt.abort()
        elif self._server.extension.request_check(raft, attempt.unchecked_index) and not is_sending(raft):
            attempt.release()

    def abort_timed(self) -> None:
        """Abort the snapshot in progress if it is a timed one. A `take` that is waiting for it then starts its own."""
        if self.taker.attempt and self.taker.attempt.cause.kind is Kind.TIMED:
            self.taker.attempt.abort()

    def _describe(self) -> SnapshotMeta:
        self.require_savable()
        meta = dataclasses.replace(self.describe(), replaced_index=self.timed.replaced_index)
        self._server.extension.before_taking(meta)
        return meta

    def require_savable(self) -> None:
        """
        Check that the current state may be saved in a snapshot.

        :raises SnapshotRefused: this server's state must not be saved.
        """
        assert self._server.raft is not None
        if obstacle := self.first_of(self._server.extension.unsavable, self._server.raft):
            raise SnapshotRefused(obstacle.why)

    def describe(self, index: int = 0) -> SnapshotMeta:
        """Return the metadata for a snapshot of the present state, or for one that ends at an earlier `index`."""
        raft = self._server.live
        if raft is None:
            raise SnapshotRefused("this server is not running")
        return self._meta(raft, index)

    def _meta(self, raft: Raft, index: int) -> SnapshotMeta:
        server = self._server
        return dataclasses.replace(raft.snapshot_meta(index), machine=server.identity.machine, level=server.found_level)

    def restore_files(self) -> Deferred[None]:
        """
        Recreate data files that were deleted externally, and take a snapshot if log entries were lost. Never fails.

        If a directory was replaced instead, stop the server.
        """

        def take_if(is_needed: bool) -> None:
            if is_needed:
                self.begin(policy.LOST_FILE)

        def stop_if_replaced(failure: Failure) -> None:
            # If the snapshot directory is merely unusable, the next snapshot reports that.
            if failure.check(OutdatedData):
                self._server.on_failure(failure)

        if self._server.live is None:
            return succeed(None)
        return self._log_store.restore_files().addCallbacks(take_if, stop_if_replaced)

    def final_state(self) -> tuple[SnapshotMeta, _Chunks, _Chunks] | None:
        """
        Prepare a backup of a server that has stopped and can't rely on its files, if it is its cluster's only voter.

        Return the metadata, and functions that return the chunks of the sessions and of the machine. Return None if
        there are other voters, since they have the data.

        :raises SnapshotRefused: the state must not be saved. The machine may also raise any exception.
        """
        server, raft = self._server, self._server.raft
        if raft is None or (raft.server_id,) not in raft.membership.halves:
            return None
        # Any other failure, including that of a database, may have interrupted a command.
        is_intact = server.failure is None or type(server.failure) in (OutdatedData, StorageError)
        if not (is_intact and raft.is_restored and server.may_share_state):
            raise SnapshotRefused("the state isn't restored yet, or may be wrong")
        self.require_savable()
        # A learner, or this server before a restart, may have acknowledged entries that aren't applied here yet.
        index = max(raft.applied_index, raft.log.durable_index)
        for run in raft.log.runs(raft.applied_index + 1, index + 1):
            self._state.apply(run)
        self.require_savable()
        return self._meta(raft, index), self._state.sessions.chunks, self._final_chunks

    def _final_chunks(self) -> Iterator[bytes]:
        attempt = Attempt(policy.LOST_FILE)
        yield from attempt.noted(chunks_of(self._state.machine))
        if not attempt.has_bytes:
            raise SnapshotRefused("the state machine's `snapshot` has returned no bytes")

    # -- snapshots from the leader

    def _install(self, snapshot: Snapshot, restore: Restore | None) -> None:
        """
        Install a durably received snapshot in the core. If it replaces the log, also restore the state from it.

        :param restore: replaces the state with the snapshot; None if this server has all entries of the snapshot.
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
        """Replace the state with a prepared snapshot by calling `restore`. Log a warning if that blocks for long."""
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
        Get an up-to-date snapshot for an operator. Usually this takes a new one, with `take`.

        A server that must not write snapshots, as during a deployment, uses its existing snapshot or fetches the
        leader's.

        :param at_least: the entry that such an existing or fetched snapshot must include. None means the last entry
            that changed the state.
        """
        return Deferred.fromCoroutine(self._obtain(self._state_index if at_least is None else at_least, anew))

    @property
    def _state_index(self) -> int:
        """The last index that may have changed the state. Any snapshot at or after it contains the current state."""
        return max(self._state.changed_index, self._state.origin, 1)

    async def _obtain(self, at_least: int, anew: bool) -> Snapshot:
        server = self._server
        give_up_at = self._clock.seconds() + FETCH_TIMEOUT_S
        while server.live is not None and server.extension.uses_leaders_snapshots(server.live):
            if self.newest_index >= at_least:
                return self._taken(self._store.kept()[0])
            if self.receiver.status():
                give_up_at = self._clock.seconds() + FETCH_TIMEOUT_S
            elif self._clock.seconds() >= give_up_at:
                raise SnapshotRefused(
                    "this server is on standby, and hasn't received the leader's snapshot within "
                    f"{FETCH_TIMEOUT_S:.0f} s; see `raftctl health`"
                )
            server.extension.ask_for_snapshot(server.live, at_least)
            await deferLater(self._clock, server.settings.tick_s)
        return await self.take(policy.REQUEST, anew)

    @inlineCallbacks
    def hold(self, at_least: int) -> Generator[Deferred[Any], Any, HeldSnapshot]:
        """
        Obtain a snapshot with every write up to entry `at_least`, and keep it readable. Fires with a `HeldSnapshot`.

        Fails with `SnapshotRefused` if this server doesn't apply that entry within `APPLY_TIMEOUT_S`, and like `take`.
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
            # The check has dropped the damaged snapshot, so this obtains a new one.
            snapshot = yield self.obtain(at_least)
        return snapshot

    def when_applied(self, index: int) -> Deferred[None]:
        """Fire when entry `index` is applied. Fails with `SnapshotRefused` after `APPLY_TIMEOUT_S`."""
        raft = self._server.live
        if raft is None:
            return fail(SnapshotRefused("this server is not running"))
        if raft.applied_index >= index:
            return succeed(None)
        reached: Deferred[None] = Deferred()
        limit = self._clock.callLater(APPLY_TIMEOUT_S, self._give_up, index)
        self._waiters.append(_Waiter(index, reached, limit))
        self.update_at_bytes = 0
        return reached

    def _give_up(self, index: int) -> None:
        raft = self._server.live
        applied_index = raft.applied_index if raft is not None else 0
        why = f"entry {index} was not applied within {APPLY_TIMEOUT_S:.0f} s; this server has applied {applied_index}"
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
        """Return the status of the newest snapshot, and of any snapshots that are being taken or transferred."""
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
    """
    Return whether this leader is sending a snapshot. A newer one would keep an interrupted transfer from resuming.
    """
    return isinstance(raft.role, Leader) and bool(raft.role.snapshots.transfers)

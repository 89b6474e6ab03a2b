"""
Everything that a node does with snapshots: it restores, takes, sends and receives them.

`taking` writes this server's own state. `transfer` exchanges snapshots with other servers.

A timed snapshot only shortens the replay after a crash. The next snapshot replaces it, and the log's files stay as if
it didn't exist. So the history loses nothing, however often one is taken. After a snapshot for `max_replay_time`, the
log in memory reaches back only to the one before: a server that lacks more is quicker with a transfer. That doesn't
apply to `take_timed`, whose state no check has vouched for, or without a history, since a transfer deletes the
receiver's log.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Generator
from typing import Any

import attrs
from twisted.internet.defer import Deferred, fail, inlineCallbacks, maybeDeferred, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.logger import Logger

from txraft.core.leader import Leader
from txraft.core.levels import Level
from txraft.core.log import Log
from txraft.core.raft import Raft
from txraft.core.snapshot import Extra, SnapshotMeta
from txraft.errors import SnapshotRefused
from txraft.interfaces import IPreparedRestore
from txraft.node.forking import IForker
from txraft.node.local_server import LocalServer
from txraft.node.machine.state import Restore, State, prepare
from txraft.node.snapshots.taking import SnapshotTaker, TakingStatus, Tap
from txraft.node.snapshots.transfer import SnapshotReceiver, SnapshotSender, TransferStatus
from txraft.seams import ILogStore, ISnapshotReader, ISnapshotStore, Snapshot

_log = Logger()

NOTABLE_STALL_S = 0.1
"""A restore that blocks the server for this many seconds is logged, because a longer one causes an election."""

APPLIED_WITHIN_S = 30.0
"""How long `SnapshotKeeper.hold` waits for an entry that this server lacks, in seconds."""

FETCHED_WITHIN_S = 300.0
"""How long `SnapshotKeeper.obtain` waits for the leader to take a snapshot and begin to send it, in seconds."""

_FOLLOWERS_SHARE = 2
"""A follower's limit for its log is this many times a leader's. Usually the leader's limit stops the growth first."""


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
    Decides when one server takes, sends and restores snapshots, and compacts its log.

    :ivar look_at_bytes: once `Log.added_bytes` reaches this, call `update` in each flush. Before, once a tick is
        enough.
    :ivar cannot_restore: whether the start has skipped a snapshot because `restore` has raised. The server then takes
        only the snapshots that it can't do without.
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
        self._sender = SnapshotSender(store, server.transport, clock, self._take_in_time)
        self.receiver = SnapshotReceiver(store, state, clock, lambda: server.live, self._install, server.fail_with)
        self.taker = SnapshotTaker(state, store, self._describe, clock, forker, server.settings)
        self.limit = LogLimit()
        self._applied = LogGrowth()
        self._timed = range(0)
        """The entries after the newest regular snapshot, up to the last timed one."""
        self._replaced_index = 0
        """The last entry of the timed snapshot that the next snapshot replaces; 0 if there is none."""
        self._previous_index: int | None = None
        """The log in memory need only reach back to this snapshot. None: it goes by the regular snapshots alone."""
        self._released_for = 0, 0
        self._restore_stall_s: float | None = None
        self.look_at_bytes = 0
        self.cannot_restore = False
        self._due_for = -1, -1
        self._due_at_bytes = 0
        self._bytes_before = 0
        self._log_bytes = 0
        self._compacted: tuple[object, ...] = ()
        self._waiters: list[_Waiter] = []

    # -- start, flush and stop

    def start(self, snapshot: Snapshot | None) -> None:
        """Begin to restore the state machine from the newest snapshot on disk. None: there is nothing to restore."""
        if snapshot is None:
            return
        assert self._server.raft is not None
        prepared: Deferred[Any]
        if self._timed:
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
    def regular_index(self) -> int:
        """The last entry of the newest snapshot, ignoring timed ones, which only shorten a replay; else 0."""
        index = next((each.meta.last_index for each in self._store.kept() if not each.meta.extra), 0)
        return self._timed.start - 1 if index in self._timed else index

    @property
    def is_due(self) -> bool:
        """Whether the log after the newest snapshot is large enough for the next one."""
        return self.limit.bytes >= self.taker.due_bytes()

    @property
    def has_news(self) -> bool:
        """Whether there is a new snapshot, so that the log can be compacted."""
        kept = self._store.kept()
        return bool(kept) and self._compacted[:1] != (kept[0].meta.last_index,)

    def update(self, raft: Raft, wanted: tuple[str, ...]) -> None:
        """
        Do the work that is due at a flush: send and take snapshots, and compact the log.

        :param wanted: see `Ready.snapshots`.
        """
        leader = raft.role if isinstance(raft.role, Leader) else None
        # A quarantined leader sends no snapshot. Its wrong state could become the majority's.
        self._sender.update(leader, wanted if self._server.may_share_state else ())
        kept = self._store.kept()
        newest, newest_index = (kept[0], kept[0].meta.last_index) if kept else (None, 0)
        is_busy = self._waiters or self._sender.is_sending
        extra = newest.meta.extra if newest else None
        regular_index = self.regular_index if self._timed or extra else newest_index
        # The entries in an extra snapshot still count towards the next regular one, but may have left the memory.
        counted_index = newest_index if extra else regular_index
        counted_bytes = extra.log_bytes if extra else 0
        if extra:
            self._previous_index = extra.previous_index
        self.look_at_bytes = 0 if is_busy else self._due_at(raft.log, newest_index, counted_index) - counted_bytes
        self._log_bytes = counted_bytes + self._applied.measure(raft.log, counted_index, raft.applied_index)
        # Until a timed snapshot is restored, the log may be needed in its place.
        if newest is not None and (raft.is_restored or not self._timed):
            # Compact again only if one of these values has changed. `is_applied` is among them, since a received
            # snapshot may be ahead of the machine.
            is_applied = raft.applied_index >= newest_index
            key = (newest_index, regular_index, is_applied, leader, leader and leader.snapshots.held_index)
            if key != self._compacted:
                self._compacted = key
                self._compact(raft, regular_index)
        self._take_if_due(raft, newest_index)
        if self._waiters:
            self._end_waiters(lambda waiter: waiter.index <= raft.applied_index, None)

    def _due_at(self, log: Log, newest_index: int, counted_index: int) -> int:
        """Return how far `Log.added_bytes` can grow before a snapshot may be due, or the log may reach its limit."""
        if counted_index != self._due_for[1]:
            first_index = min(max(counted_index, log.base_index), log.last_index) + 1
            self._bytes_before = log.added_bytes - log.bytes_between(first_index, log.last_index + 1)
        if (newest_index, counted_index) != self._due_for:
            self._due_for = (newest_index, counted_index)
            self._due_at_bytes = self._bytes_before + self.taker.due_bytes()
        return self._due_at_bytes

    def _compact(self, raft: Raft, index: int) -> None:
        before = raft.log.base_index
        if raft.compact(index):
            self._log_store.compact(raft.log.first_index).addErrback(self._server.on_failure)
        elif self._previous_index is not None:
            self._release_files(raft, index)
            if self._server.settings.has_history:
                raft.compact_early(self._previous_index, self._server.settings.insists_on_kept_entries)
        dropped = raft.log.base_index - before
        if dropped == raft.settings.max_dropped_entries or (dropped and self._previous_index):
            # There may be more to drop.
            self._compacted = ()
            self._wake()

    def _release_files(self, raft: Raft, regular_index: int) -> None:
        """
        Delete the log files that a regular snapshot covers, if compaction dropped their entries only from memory.

        This keeps about as many entries on disk as a usual compaction would.
        """
        log = raft.log
        if (regular_index, raft.unkept_index) == self._released_for:
            return
        self._released_for = regular_index, raft.unkept_index
        # The sizes of those entries are forgotten, so the later ones stand in for them.
        later_bytes = max(1, log.bytes_between(log.first_index, log.last_index + 1))
        fitting = raft.settings.max_kept_bytes * (log.last_index - log.base_index) // later_bytes
        last_index = max(regular_index - min(raft.settings.log_keep_entries, fitting), raft.unkept_index)
        self._log_store.compact(min(last_index, regular_index, log.base_index) + 1).addErrback(self._server.on_failure)

    def stop(self) -> Deferred[None]:
        """Stop taking, sending and receiving. Fires with None when that is done. Never fails."""
        self._sender.stop()
        self.receiver.stop()
        self._end_waiters(lambda waiter: True, SnapshotRefused("this server is stopping"))
        return self.taker.stop()

    # -- this server's own snapshots

    def take(self, anew: bool = False) -> Deferred[Snapshot]:
        """
        Take a snapshot of the state as it is now. Fires when the snapshot is durable. See `SnapshotTaker.take`.

        Fails with `SnapshotRefused`, or with the error that ended the attempt. The server goes on in both cases.
        """
        raft = self._server.live
        if raft is None:
            return fail(SnapshotRefused("this server is not running"))
        if not raft.is_restored:
            # The machine is still empty. It doesn't have the state of `applied_index`.
            return fail(SnapshotRefused("this server has not restored its own state yet"))
        return maybeDeferred(self.taker.take, anew).addCallback(self._taken)

    def _taken(self, snapshot: Snapshot) -> Snapshot:
        # The snapshot may be a timed one, if nothing was applied since. It counts as regular from now on.
        self._timed = range(0)
        self._replaced_index = 0
        self._wake()
        return snapshot

    def take_timed(self, raft: Raft, tap: Tap) -> Deferred[bytes | None]:
        """Take a snapshot now, to shorten a replay and to compare replicas. See `SnapshotTaker.take_timed`."""

        def taken(summary: bytes | None) -> bytes | None:
            if self.newest_index >= index:
                self._replaced_index = index
            return summary

        index = raft.applied_index
        self._timed = range(self.regular_index + 1, index + 1)
        return self.taker.take_timed(tap).addCallback(taken)

    def take_extra(self, raft: Raft, vouched: Deferred[None]) -> Deferred[Snapshot]:
        """Take a snapshot for `max_replay_time`, which is kept once `vouched` fires. See `SnapshotTaker.take_extra`."""
        kept = self._store.kept()
        log_bytes = raft.log.bytes_between(max(self.newest_index, raft.log.base_index) + 1, raft.applied_index + 1)
        if kept and kept[0].meta.extra:
            log_bytes += kept[0].meta.extra.log_bytes
        return self.taker.take_extra(Extra(self.newest_index, log_bytes), vouched)

    async def promote_extra(self) -> None:
        """If the newest snapshot is one for `max_replay_time`, make it a regular one, so that no other replaces it."""
        # A program's own store may lack this method.
        if promote := getattr(self._store, "promote_extra", None):
            await promote()

    def found_timed(self) -> None:
        """
        At the start, record that the newest snapshot is a timed one, which was taken to shorten a replay.

        No later snapshot replaces it, since this process may compute another state from the same entries.
        """
        older = [each.meta.last_index for each in self._store.kept()[1:]]
        self._timed = range(max(older, default=0) + 1, self.newest_index + 1)

    def _describe(self) -> SnapshotMeta:
        self.require_savable()
        meta = dataclasses.replace(self.describe(), replaced_index=self._replaced_index)
        self._server.extension.before_taking(meta)
        return meta

    def require_savable(self) -> None:
        """
        Check that the present state may be saved in a snapshot.

        :raises SnapshotRefused: this server's state must not get into a snapshot.
        """
        assert self._server.raft is not None
        self._server.extension.check_snapshot(self._server.raft)

    def describe(self, index: int = 0) -> SnapshotMeta:
        """Return the metadata for a snapshot of the present state, or for one that ends at an earlier `index`."""
        raft = self._server.live
        if raft is None:
            raise SnapshotRefused("this server is not running")
        # For the key-value store, only its own version shows the level.
        level = Level(max(self._server.found_level, self._state.extras.txraft_level))
        return dataclasses.replace(raft.snapshot_meta(index), machine=self._server.identity.machine, level=level)

    def _take_if_due(self, raft: Raft, newest_index: int) -> None:
        """Take a snapshot if one is due. Call this even if nothing was applied, so that a failed attempt is retried."""
        # The newest snapshot was deleted or damaged, and there is a gap between the older one and the log.
        is_missing = newest_index < raft.log.base_index
        if raft.is_restored and self.taker.is_due(self._log_bytes, is_missing):
            self._take_in_time()
        self.limit.update(raft, newest_index, self.taker.limit_bytes())

    def _take_in_time(self) -> None:
        # The log and the status say why an attempt failed.
        self.take().addErrback(lambda _: None)

    def take_unless_kept(self, index: int) -> None:
        """Begin a snapshot, unless a regular one includes this entry. After a failure, the usual pause applies."""
        if self.regular_index < index and self.taker.is_due(self._log_bytes, is_missing=True):
            self._take_in_time()

    def keep_nothing_before(self, index: int) -> None:
        """Drop the entries up to `index` as soon as a snapshot includes them, whatever `log_keep_entries` says."""
        assert self._server.raft is not None
        self._server.raft.request_purge(index)
        self._compacted = ()
        self._wake()

    def restore_files(self) -> Deferred[None]:
        """Write files again that somebody has deleted. If entries are lost with them, take a snapshot. Never fails."""

        def take_if(is_needed: bool) -> None:
            if is_needed:
                self._take_in_time()

        if self._server.live is None:
            return succeed(None)
        # If the directory of the snapshots can't be used, the next snapshot says so.
        return self._log_store.restore_files().addCallbacks(take_if, lambda _: None)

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
        return await self.take(anew)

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


class LogGrowth:
    """The size of the log between the newest snapshot and an index that only grows. Each entry is measured once."""

    def __init__(self) -> None:
        self.bytes = 0
        self._first_index = 0
        self._last_index = 0

    def measure(self, log: Log, newest_index: int, last_index: int) -> int:
        """
        Return the bytes of the entries after `newest_index`, up to `last_index`.

        Entries that are no longer in memory aren't counted.
        """
        if newest_index != self._first_index:  # It may also be a lower one, if the newest snapshot was damaged.
            self._first_index = self._last_index = newest_index
            self.bytes = 0
        first_index = max(self._last_index, log.base_index) + 1
        if first_index <= last_index:
            self.bytes += log.bytes_between(first_index, last_index + 1)
            self._last_index = last_index
        return self.bytes


class LogLimit:
    """
    Keeps the log from growing without end while a snapshot takes long, or can't be taken.

    At the limit, a leader refuses commands, and transfers the leadership if that lasts. A follower can't refuse
    entries. At twice the limit it keeps new ones in memory, unwritten and unacknowledged. Then the leader's window for
    this follower closes, as it does for a follower with a slow disk. If such a follower is elected, it does write them.

    Only entries that are committed and on this disk count, because the next snapshot can hold those in any case. Others
    have bounds of their own: `max_uncommitted_bytes` at a leader, and the leader's window at a follower.

    :ivar is_reached: whether a leader refuses commands.
    :ivar is_held: whether a follower keeps entries in memory.
    :ivar bytes: the size of the log that counts.
    """

    _log = Logger()

    def __init__(self) -> None:
        self.is_reached = False
        self.is_held = False
        self.bytes = 0
        self.limit_bytes = 0
        self._lasting = LogGrowth()

    def update(self, raft: Raft, newest_index: int, limit_bytes: int) -> None:
        """
        Measure the log after the newest snapshot, and decide whether this server must stop its growth.

        :param newest_index: of the newest snapshot's last entry.
        """
        self.limit_bytes = limit_bytes
        lasting_index = min(raft.commit_index, raft.log.durable_index)
        self.bytes = self._lasting.measure(raft.log, newest_index, lasting_index)
        if self.bytes < limit_bytes and not self.is_reached:
            return
        if self.is_reached != (self.bytes >= limit_bytes):
            self.is_reached = not self.is_reached
            self._say(self.is_reached, limit_bytes, "refuses commands when it leads", "it takes commands")
        followers_bytes = limit_bytes * _FOLLOWERS_SHARE
        is_held = self.bytes >= followers_bytes
        if self.is_held != is_held:
            self.is_held = is_held
            self._say(is_held, followers_bytes, "writes entries only when it leads", "it writes entries")

    def _say(self, is_over: bool, limit_bytes: int, does: str, does_again: str) -> None:
        if is_over:
            self._log.warn(
                "{bytes} bytes of log are not in a snapshot yet, and snapshot_log_limit allows {limit}: until there is "
                "a newer snapshot, this server {does}",
                bytes=self.bytes,
                limit=limit_bytes,
                does=does,
            )
        else:
            self._log.info(
                "the log has space again, and {does}: {bytes} bytes of log are not in a snapshot yet",
                bytes=self.bytes,
                does=does_again,
            )

"""
Taking a snapshot of this server's state: when one is due, and how it gets to disk while the server goes on.

There are three ways; see `txraft.interfaces.SnapshotWay`. In each of them the state and its index are taken in the same
turn of the reactor, so that nothing is applied between the two.

A *timed* snapshot is one that the size of the log doesn't call for; see `replay_limit`, and
`txraft.deploy.replicas.timed_checks`. The server can do without it. So it gets one attempt, and its failure is no
problem of the server's health. If the machine returns no bytes, the snapshot is discarded: `snapshot` may be a stub,
and the log still has the state.
"""

from __future__ import annotations

import dataclasses
import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, repeat
from typing import Any, Protocol

import attrs
from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.core.snapshot import Extra, SnapshotMeta
from txraft.errors import ChildFailed, NoSpace, SnapshotRefused, StorageError
from txraft.interfaces import ISnapshotImage, IStreamedSnapshot, SnapshotWay
from txraft.node.forking import IForker
from txraft.node.machine.state import State
from txraft.node.reason import private_in_failure
from txraft.node.settings import NodeSettings
from txraft.seams import ISnapshotStore, ISnapshotWriter, Snapshot

_Write = tuple[Callable[[bytes], Deferred[None]], bytes]
"""A method of the writer, and the chunk for it."""

_FROM_CHILD = struct.Struct("?d")
"""What a child answers: whether the machine has returned any bytes, and the seconds since the fork."""

SLICE_BYTES = 1 << 20
"""
A slice ends when it has made this many bytes of chunks, even if it has time left. Large values are copied at several GB
a second. With only a limit of time, one slice could copy half of a state of 20 MB, and the C library would keep that
memory afterwards.

The limit rises by as many bytes as the log has grown since the snapshot began. Otherwise, under heavy load, the log
would reach its limit before the snapshot is done.
"""

RETRY_S = 30.0
"""How long after a failed attempt the next one is due, in seconds."""

URGENT_RETRY_S = 1.0
"""
Like `RETRY_S`, while the log is at its limit and commands are refused. If the failed attempt took longer than this, the
pause is as long as that attempt, up to `RETRY_S`.
"""

REPAIR_SHARE = 64
"""
If the machine refuses a snapshot, only a command can repair its state. So after each refusal, the log may grow beyond
its limit by `snapshot_log_bytes` divided by this.
"""

SMALL_BYTES = 256 << 10
"""A server that can't fork takes a timed snapshot only of a state up to this size, since that blocks the server."""

DISK_BYTES_PER_S = 5_000_000
"""A timed snapshot costs at least its size divided by this, so that a quick disk isn't worn out."""


class Tap(Protocol):
    """Observes a snapshot's chunks in the forked child that writes them, for example to compute a digest."""

    def read(self, make_chunks: Callable[[], Iterable[bytes]], alive: Callable[[], None]) -> Iterable[bytes]:
        """Call `make_chunks` once, and pass on its chunks."""

    def summary(self) -> bytes:
        """Return a result for the parent, after the last chunk."""


class _Empty(Exception):
    """The machine has returned no bytes for a timed snapshot."""


@attrs.frozen
class TakingStatus:
    """
    How this server takes snapshots. The facts are about the last one that was taken since the start.

    :ivar way: how a snapshot is being taken now, such as "fork"; empty if none is, or one for `max_replay_time`.
    :ivar index: the index of its last entry; 0 if none was taken.
    :ivar seconds: how long it took; None if none was taken.
    :ivar stall_s: the longest time in which the server did nothing else for it; None if none was taken.
    :ivar taken: how many were taken.
    :ivar failure: why the last attempt failed; empty if it succeeded.
    """

    way: str
    index: int
    seconds: float | None
    stall_s: float | None
    taken: int
    failure: str


class SnapshotTaker:
    """
    Takes snapshots of one server's state, one at a time.

    :ivar holds_state: whether a snapshot is being read from the live state. Nothing may be applied then.
    :ivar replay_s: how long the entries after the newest snapshot took to apply. The node adds to it.
    :ivar cost_s: how long the last snapshot took to write, without the time that it waited for commands.
    :ivar private_failure: the `failure` in the status, if the machine has raised it. See `Reason.private`.
    """

    _log = Logger()

    def __init__(
        self,
        state: State,
        store: ISnapshotStore,
        describe: Callable[[], SnapshotMeta],
        clock: IReactorTime,
        forker: IForker | None,
        settings: NodeSettings,
    ) -> None:
        """
        :param describe: returns the index, term and membership of the state as it is now.
        :param forker: None if this process can't or mustn't fork.
        """
        self._machine = state.machine
        # Any: mypy can't see that `providedBy` has checked the type.
        self._image: Any = state.machine if ISnapshotImage.providedBy(state.machine) else None
        self._stream: Any = state.machine if IStreamedSnapshot.providedBy(state.machine) else None
        # The log is in memory, so it may grow as large as the state only if that fits into memory, too.
        self._is_state_on_disk = state.extras.txraft_files is not None
        self.holds_state = False
        self.replay_s = 0.0
        self._saved_s = 0.0
        """The part of `replay_s` that the current snapshot saves."""
        self.cost_s = 0.0
        self._log_bytes = 0
        self._repair_bytes = 0
        self._sessions = state.sessions
        self._store = store
        self._describe = describe
        self._clock = clock
        self._forker = forker
        self._settings = settings
        self._waiters: list[Deferred[Snapshot]] = []
        self._running: Deferred[Any] | None = None
        self._is_stopped = False
        self._is_timed = False
        self._is_aborted = False
        self._tap: Tap | None = None
        self._extra: Extra | None = None
        self._vouched: Deferred[None] | None = None
        self._summary: bytes | None = None
        self._has_bytes = False
        """Whether the machine has returned any bytes for the current snapshot."""
        self._way: SnapshotWay | None = None
        self._started = 0.0
        self._stall_s = 0.0
        self._retry_at: float | None = None
        self._urgent_retry_at = 0.0
        self._last = TakingStatus("", 0, None, None, 0, "")
        self.private_failure = ""

    # -- when

    def is_due(self, log_bytes: int, is_missing: bool = False) -> bool:
        """
        Whether it is time for a snapshot.

        The log may grow to a multiple of the last snapshot. So the bytes written to disk are a bounded multiple of the
        bytes proposed, however large the state is. Source: thesis §5.1.2, and LogCabin.

        :param log_bytes: the size of the log after the newest snapshot.
        :param is_missing: whether a snapshot was lost that other servers may need. Then the log's size doesn't matter.
        """
        self._log_bytes = log_bytes
        is_in_the_way = self._running is not None and (self._extra is None or self._is_aborted)
        if is_in_the_way or self._is_stopped:
            return False
        is_small = log_bytes < self._settings.snapshot_log_bytes or log_bytes < self.due_bytes()
        if is_small and not is_missing:
            return False
        return not self.is_pausing(is_urgent=log_bytes >= self.limit_bytes())

    def is_pausing(self, is_urgent: bool) -> bool:
        """Whether the next snapshot must wait, because the last one failed. `is_urgent`: the log is at its limit."""
        if self._retry_at is None:
            return False
        return self._clock.seconds() < (self._urgent_retry_at if is_urgent else self._retry_at)

    def limit_bytes(self) -> int:
        """Return how large the log after the newest snapshot may become. At that size commands are refused."""
        return max(self._settings.snapshot_log_limit * self.due_bytes(), self._repair_bytes)

    def due_bytes(self) -> int:
        """Return by how many bytes the log must grow after the newest regular snapshot until the next one is due."""
        kept = self._store.kept()
        if kept and kept[0].meta.extra:
            kept = kept[1:]
        of_last = self._settings.snapshot_ratio * kept[0].size if kept and not self._is_state_on_disk else 0
        return max(self._settings.snapshot_log_bytes, of_last)

    def take(self, anew: bool = False) -> Deferred[Snapshot]:
        """
        Take a snapshot now. Fires with the snapshot when it is durable and verified.

        If a regular snapshot is being taken, this fires with it. One from `take_timed` is awaited, and one from
        `take_extra` is aborted, before a new one begins. If nothing was applied since the newest regular snapshot, this
        fires with that snapshot, unless `anew` is set.

        Fails with `SnapshotRefused` if nothing was applied yet or the server is stopping, with `StorageError`, or with
        the exception of the machine.
        """
        if self._is_stopped:
            return fail(SnapshotRefused("this server is stopping"))
        done: Deferred[Snapshot] = Deferred()
        if self._running is None:
            meta = self._describe()
            kept = self._store.kept()
            if meta.last_index == 0:
                return fail(SnapshotRefused("nothing has been applied yet"))
            if kept and not kept[0].meta.extra and kept[0].meta.last_index >= meta.last_index + anew:
                return succeed(kept[0])
            self._waiters.append(done)
            self._begin()
        else:
            self._waiters.append(done)
            if self._is_timed:
                done.addBoth(lambda _: self.take(anew))
            self.abort_extra()
        return done

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot of any kind is being taken."""
        return self._running is not None

    @property
    def would_stall(self) -> bool:
        """Whether a snapshot would block this server for long, because it can't fork and the state may be large."""
        if self._forker is not None or (self._image is not None and self._image.snapshot_way is not SnapshotWay.FORK):
            return False
        return next((each.size for each in self._store.kept()), self._log_bytes) > SMALL_BYTES

    def take_timed(self, tap: Tap) -> Deferred[bytes | None]:
        """
        Take a *timed* snapshot: an optional one that shortens a replay and lets replicas compare their states.

        No other snapshot may be running. Fails like `take`, but the failure is neither logged nor recorded.

        Fires with `tap.summary()`, or with None if no forked child wrote the snapshot. An empty one isn't kept.
        """
        assert self._running is None
        done: Deferred[Snapshot] = Deferred()
        done.addErrback(lambda failure: failure.trap(_Empty))
        summarized: Deferred[bytes | None] = done.addCallback(lambda _: self._summary)
        self._waiters.append(done)
        self._is_timed = True
        self._tap = tap
        self._summary = None
        self._begin()
        return summarized

    def take_extra(self, extra: Extra, vouched: Deferred[None]) -> Deferred[Snapshot]:
        """
        Take an optional snapshot for `max_replay_time`, under the same rules as `take_timed`.

        It stays a temporary file until `vouched` fires, which means that the state has been verified.
        """
        assert self._running is None
        done: Deferred[Snapshot] = Deferred()
        self._waiters.append(done)
        self._is_timed = True
        self._extra = extra
        self._vouched = vouched
        self._begin()
        return done

    def abort_timed(self) -> None:
        """Abort the current snapshot if it only serves to shorten a replay. A waiting `take` then begins its own."""
        # A second cancellation would end the wait for the file's deletion, which could then hit the next snapshot.
        if self._running is not None and self._is_timed and not self._is_aborted:
            self._is_aborted = True
            self._running.cancel()

    def abort_extra(self) -> None:
        """Abort the current snapshot if `take_extra` has begun it, for `max_replay_time`."""
        if self._extra is not None:
            self.abort_timed()

    def restored(self) -> None:
        """Reset the estimated replay time and abort an extra snapshot, since a snapshot has replaced the state."""
        self.replay_s = 0.0
        self._saved_s = 0.0
        self.abort_extra()

    def status(self) -> TakingStatus:
        """Return how the current snapshot is being taken, and the duration and outcome of the last one."""
        return attrs.evolve(self._last, way=self._way.value if self._way and not self._extra else "")

    def stop(self) -> Deferred[None]:
        """Abort the current snapshot, and take no more. Fires with None when that is done. Never fails."""
        self._is_stopped = True
        if self._running is None:
            return succeed(None)
        stopped: Deferred[None] = Deferred()
        last: Deferred[Snapshot] = Deferred()
        last.addBoth(lambda _: stopped.callback(None))
        self._waiters.append(last)
        self._running.cancel()
        return stopped

    # -- how

    def _begin(self) -> None:
        self._started = self._clock.seconds()
        self._stall_s = 0.0
        self._running = Deferred.fromCoroutine(self._take_somehow())
        self._running.addErrback(self._as_refusal).addCallbacks(self._succeeded, self._failed)

    async def _take_somehow(self) -> Snapshot:
        way = SnapshotWay.FORK if self._image is None else self._image.snapshot_way
        instead = SnapshotWay.INLINE if self._image is None and self._stream is None else SnapshotWay.INCREMENTAL
        if way is SnapshotWay.FORK and self._forker is not None:
            try:
                return await self._take(way)
            except ChildFailed as error:
                if error.raised in (StorageError.__name__, NoSpace.__name__):
                    # For example, the disk is full. Another way would fail, too, and the log needs the space that is
                    # left.
                    raise StorageError(str(error)) from error
                if error.raised not in ("", MemoryError.__name__) or self._is_timed:
                    # Don't retry in this process. The machine would raise the same error, and a large state would block
                    # the server meanwhile.
                    raise SnapshotRefused(str(error)) from error
                self._log.warn("a snapshot by fork failed: {error}; taking it {way}", error=error, way=instead.value)
        return await self._take(instead if way is SnapshotWay.FORK else way)

    async def _take(self, way: SnapshotWay) -> Snapshot:
        """Make one attempt to write a snapshot. Its metadata is new, since entries may be applied between attempts."""
        self._way = way
        self._has_bytes = False
        self._saved_s = self.replay_s
        writer = self._store.begin(dataclasses.replace(self._describe(), extra=self._extra))
        try:
            if way is SnapshotWay.FORK:
                return await self._by_fork(writer)
            started = self._clock.seconds()
            sessions = self._sessions.image()
            chunks = self._chunks() if way is SnapshotWay.INCREMENTAL else self._machine.snapshot()
            self.holds_state = way is SnapshotWay.INCREMENTAL and self._image is None
            writes = chain(zip(repeat(writer.write_sessions), sessions), zip(repeat(writer.write), self._noted(chunks)))
            return await self._in_slices(writer, writes, started)
        except Exception:  # This includes `CancelledError`.
            await writer.abort()
            raise
        finally:
            self.holds_state = False

    def _chunks(self) -> Iterable[bytes]:
        chunks: Iterable[bytes]
        if self._image is not None:
            chunks = self._image.image()
        else:
            chunks = self._machine.snapshot() if self._stream is None else self._stream.chunks()
        return chunks

    def _noted(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the machine's chunks unchanged, and record in `_has_bytes` whether any of them has data."""
        for chunk in chunks:
            self._has_bytes |= len(chunk) > 0
            yield chunk

    async def _before_keeping(self, child_s: float = 0.0) -> None:
        """
        Decide whether a fully written snapshot may be kept, and record what it has cost.

        One from `take_timed` is discarded if it is empty. One from `take_extra` waits here until its state is verified.
        """
        if self._is_timed and not self._has_bytes:
            raise _Empty("the state machine's `snapshot` has returned no bytes")
        written_at = self._clock.seconds()
        applying_s = self.replay_s - self._saved_s
        self.cost_s = max(child_s, written_at - self._started - applying_s)
        if self._vouched is not None:
            self.holds_state = False
            await self._vouched
            self._started += self._clock.seconds() - written_at

    async def _by_fork(self, writer: ISnapshotWriter) -> Snapshot:
        def write(alive: Callable[[], None]) -> bytes | None:
            tap = self._tap
            sessions = self._sessions.chunks()
            writer.write_here(sessions, self._noted(tap.read(self._chunks, alive) if tap else self._chunks()), alive)
            return _FROM_CHILD.pack(self._has_bytes, self._clock.seconds() - started) + (tap.summary() if tap else b"")

        assert self._forker is not None, "no way to fork"
        started = self._clock.seconds()
        done = self._forker.run(write)
        self._record_stall(started)
        child_s = 0.0
        if answer := await done:
            self._has_bytes, child_s = _FROM_CHILD.unpack_from(answer)
            self._summary = answer[_FROM_CHILD.size :]
        await self._before_keeping(child_s)
        return await writer.adopt()

    async def _in_slices(self, writer: ISnapshotWriter, writes: Iterator[_Write], started: float) -> Snapshot:
        """
        Write a snapshot from this process, in short steps between which the reactor runs.

        Make chunks for one slice of time, wait until they are written, and repeat. So memory holds only one slice.
        """
        log_bytes = self._log_bytes
        while made := list(self._slice(writes, SLICE_BYTES + max(0, self._log_bytes - log_bytes))):
            self._record_stall(started)
            *earlier, last = [write(chunk) for write, chunk in made]
            for written in earlier:
                written.addErrback(lambda _: None)  # If one fails, the last one fails, too.
            await last
            started = self._clock.seconds()
        await self._before_keeping()
        return await writer.commit()

    def _slice(self, writes: Iterator[_Write], max_bytes: int) -> Iterator[_Write]:
        stop = self._clock.seconds() + self._settings.snapshot_slice_ms / 1000
        size = 0
        for write, chunk in writes:
            yield write, chunk
            size += len(chunk)
            if size >= max_bytes or self._clock.seconds() >= stop:
                return

    def _record_stall(self, started: float) -> None:
        self._stall_s = max(self._stall_s, self._clock.seconds() - started)

    # -- the end of an attempt

    def _as_refusal(self, failure: Failure) -> Failure:
        is_for_stop = failure.check(CancelledError) and self._extra is None
        return Failure(SnapshotRefused("this server is stopping")) if is_for_stop else failure

    def _succeeded(self, snapshot: Snapshot) -> None:
        seconds = self._clock.seconds() - self._started
        self.replay_s -= self._saved_s
        if not self._is_timed:
            self._log.info(
                "snapshot at {index}: {size} bytes in {seconds:.2f} s, {way}; the longest stall was {stall:.1f} ms",
                index=snapshot.meta.last_index,
                size=snapshot.size,
                seconds=seconds,
                way=self._way.value if self._way else "",
                stall=self._stall_s * 1000,
            )
        self._retry_at = None
        self._repair_bytes = 0
        self._last = TakingStatus("", snapshot.meta.last_index, seconds, self._stall_s, self._last.taken + 1, "")
        self._end(snapshot)

    def _failed(self, failure: Failure) -> None:
        if self._is_timed:
            self._end(failure)
            return
        why = failure.getErrorMessage()
        if not self._is_stopped:
            self._log.error("no snapshot was taken: {why}", why=why)
        if not failure.check(StorageError, MemoryError):
            self._repair_bytes = self._log_bytes + 1 + self._settings.snapshot_log_bytes // REPAIR_SHARE
        now = self._clock.seconds()
        self._retry_at = now + RETRY_S
        self._urgent_retry_at = now + min(max(URGENT_RETRY_S, now - self._started), RETRY_S)
        self._last = attrs.evolve(self._last, failure=why)
        self.private_failure = private_in_failure(failure.value)
        self._end(failure)

    def _end(self, result: Snapshot | Failure) -> None:
        self._way = None
        self._running = None
        self._tap = None
        self._extra = None
        self._vouched = None
        self._is_timed = False
        self._is_aborted = False
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter.callback(result)  # Twisted turns a Failure into an errback.

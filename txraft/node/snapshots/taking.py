"""
Takes snapshots of this server's state: decides when one is needed, and writes it while the server keeps running.

There are three ways to write one; see `txraft.interfaces.SnapshotWay`. Each captures the state and its index in the
same reactor turn, so that nothing is applied in between.
"""

from __future__ import annotations

import dataclasses
import math
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice, repeat
from typing import Any, Protocol

import attrs
from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.core.snapshot import Extra, SnapshotMeta
from txraft.errors import ChildFailed, NoSpace, SnapshotRefused, StorageError
from txraft.interfaces import ISnapshotImage, IStreamedSnapshot, SnapshotWay
from txraft.node.forking import IForker
from txraft.node.machine.state import State, chunks_of, snapshot_of
from txraft.node.reason import private_in_failure
from txraft.node.settings import NodeSettings
from txraft.node.snapshots import policy
from txraft.node.snapshots.policy import Cause, Kind, Obstacle, OnFailure
from txraft.seams import ISnapshotStore, ISnapshotWriter, Snapshot, SnapshotTooLarge

_Write = tuple[Callable[[bytes], Deferred[None]], bytes]
"""A pending snapshot write: the writer method to call, and the chunk to pass to it."""

_FROM_CHILD = struct.Struct("?dd")
"""A snapshot child's result: whether the machine returned any bytes, the seconds since the fork, and its CPU time."""

SLICE_BYTES = 1 << 20
"""
One step of an incremental snapshot ends after this many bytes of chunks, even if its time slice isn't over.

Large values are copied at several GB per second. With only a time limit, one step could copy half of a 20 MB state, and
the C library would keep that memory afterwards.

The limit rises by as many bytes as the log has grown since the snapshot started. Otherwise, under heavy load, the log
would reach its size limit before the snapshot is done.
"""

RETRY_S = 30.0
"""The delay before a failed snapshot is retried, in seconds."""

URGENT_RETRY_S = 1.0
"""
The shorter retry delay that replaces `RETRY_S` while the log is at its limit and commands are refused.

If the failed attempt took longer than this, the delay is as long as that attempt, up to `RETRY_S`.
"""

TOO_LARGE_RETRY_S = 600
"""
A snapshot that didn't fit on the disk is tried again after this time, even if nothing seems to have changed.

The delay is long because each attempt writes until the disk is nearly full. The retry comes earlier once the free space
has grown by a sixteenth. If commands have changed the state, it comes after `RETRY_S` or `COST_FACTOR` times the
attempt's duration, whichever is longer.
"""

REPAIR_SHARE = 64
"""
After the state machine has refused to produce a snapshot, the log may exceed its size limit by
`snapshot_log_bytes / REPAIR_SHARE`.

That leaves space for a command, which is the only way to repair the machine's state.
"""

SMALL_BYTES = 256 << 10
"""A server that can't fork takes timed snapshots only of states up to this size, since writing blocks the server."""

DISK_BYTES_PER_S = 10_000_000
"""
A timed snapshot is assumed to cost at least its size divided by this rate, in seconds.

That limits timed snapshots to 1 MB for each second of commands, so that they don't wear out a fast disk. Typical
records are hashed at about this rate, so a lower one would delay snapshots more than their replica checks do.
"""

DATABASE_BYTES_PER_S = 100_000_000
"""Replaces `DISK_BYTES_PER_S` for a `Database`, whose size would otherwise allow replays of many minutes."""

COST_FACTOR = 10
"""
A timed snapshot must save this many times its cost in replay time, so that a large state isn't written constantly.
"""


class Tap(Protocol):
    """Observes a snapshot's chunks in the forked child that writes them, for example to compute a digest."""

    received: bytes | None
    """In the parent, the result of the child's `summary`. It stays None if no child wrote the snapshot."""

    def read(self, make_chunks: Callable[[], Iterable[bytes]], alive: Callable[[], None]) -> Iterable[bytes]:
        """Call `make_chunks` once, and return its chunks unchanged, observing them on the way."""

    def summary(self) -> bytes:
        """Return a result for the parent, after the last chunk."""


class EmptySnapshot(Exception):
    """The machine has returned no bytes for a timed snapshot."""


@attrs.frozen
class TakingStatus:
    """
    The status of the snapshots that this server takes. Most fields describe the last one since the server started.

    :ivar way: how a snapshot is being taken now, such as "fork"; empty if none is in progress, or only one for
        `max_replay_time`.
    :ivar index: the index of the last snapshot's last entry; 0 if none was taken.
    :ivar seconds: how long the last snapshot took; None if none was taken.
    :ivar stall_s: the longest time for which the last snapshot blocked the server; None if none was taken.
    :ivar taken: how many snapshots were taken.
    :ivar failure: why the last attempt failed; empty if it succeeded.
    """

    way: str
    index: int
    seconds: float | None
    stall_s: float | None
    taken: int
    failure: str


@attrs.define(eq=False)
class Attempt:
    """
    One snapshot in progress.

    :ivar unchecked_index: the snapshot's last index while it is awaiting a replica check; else 0.
    :ivar has_bytes: whether the machine has returned any bytes.
    :ivar saved_s: the replay time that this snapshot saves, which is then subtracted from `SnapshotTaker.replay_s`.
    :ivar changed_index: `State.changed_index` when the snapshot started.
    """

    cause: Cause
    tap: Tap | None = None
    marker: Extra | None = None
    way: SnapshotWay = SnapshotWay.FORK
    unchecked_index: int = 0
    has_bytes: bool = False
    is_aborted: bool = False
    started: float = 0.0
    stall_s: float = 0.0
    saved_s: float = 0.0
    changed_index: int = 0
    running: Deferred[Any] = attrs.field(init=False, repr=False)
    released: Deferred[None] = attrs.Factory(Deferred)
    waiters: list[Deferred[Snapshot]] = attrs.Factory(list)

    def outcome(self) -> Deferred[Snapshot]:
        """Return a new Deferred that fires with the snapshot, or fails with the attempt's error."""
        self.waiters.append(Deferred())
        return self.waiters[-1]

    def noted(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the machine's chunks unchanged, and set `has_bytes` if any of them has data."""
        for chunk in chunks:
            self.has_bytes |= len(chunk) > 0
            yield chunk

    def release(self) -> None:
        """End the wait for a replica check, so that the snapshot is kept once it is written."""
        self.unchecked_index = 0
        if not self.released.called:
            self.released.callback(None)

    def abort(self) -> None:
        """End the attempt, and delete its file."""
        # A second cancellation would stop waiting for the file's deletion, which could then delete the next snapshot's
        # file.
        if not self.is_aborted:
            self.is_aborted = True
            self.running.cancel()


class SnapshotTaker:
    """
    Takes snapshots of one server's state, one at a time.

    :ivar attempt: the snapshot in progress; None if there is none.
    :ivar holds_state: whether a snapshot is being read from the live state, so that no entries may be applied.
    :ivar replay_s: how long the entries after the newest snapshot took to apply. The node adds to it.
    :ivar limit_s: `max_replay_time`; infinite if that is off.
    :ivar write_s: how long the last snapshot took to write, excluding the time that commands delayed it.
    :ivar cost_s: like `write_s`, but with a forked child's CPU time instead of its duration. A child that shares a
        core with busy commands takes several times as long, which must not make the replay that much longer.
    :ivar private_failure: the status's `failure`, if it may contain user data because the machine raised it. See
        `Reason.private`.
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
        :param describe: returns the index, term and membership of the current state.
        :param forker: None if this process can't or must not fork.
        """
        self._machine = state.machine
        # Any: mypy can't see that `providedBy` has checked the type.
        self._image: Any = state.machine if ISnapshotImage.providedBy(state.machine) else None
        self._stream: Any = state.machine if IStreamedSnapshot.providedBy(state.machine) else None
        # The log is in memory, so it may grow as large as the state only if that fits into memory, too.
        self._is_state_on_disk = state.extras.txraft_files is not None
        self.holds_state = False
        self.replay_s = 0.0
        self.limit_s = (settings.max_replay_time or math.inf) / 1000
        self.write_s = self.cost_s = 0.0
        self._log_bytes = 0
        self._repair_bytes = 0
        self._state = state
        self._sessions = state.sessions
        self._store = store
        self._describe = describe
        self._clock = clock
        self._forker = forker
        self._settings = settings
        self.attempt: Attempt | None = None
        self._is_stopped = False
        self._backs_off_until = 0.0
        self._has_given_up = False
        self._retry_at: float | None = None
        self._urgent_retry_at = 0.0
        self._space_wait: Deferred[None] = succeed(None)
        self._last = TakingStatus("", 0, None, None, 0, "")
        self.private_failure = ""

    # -- when to take a snapshot

    def is_due(self, log_bytes: int) -> bool:
        """
        Record the log size since the newest regular snapshot, and return whether the next snapshot is needed.

        The log may grow to a multiple of the last snapshot's size. So the bytes written to disk are a bounded multiple
        of the bytes proposed, however large the state is. Source: thesis §5.1.2, and LogCabin.
        """
        self._log_bytes = log_bytes
        return log_bytes >= self._settings.snapshot_log_bytes and log_bytes >= self.due_bytes()

    def conditions(self) -> dict[Obstacle, Callable[[Any], object]]:
        """Return a predicate for each snapshot obstacle that this class tracks. See `SnapshotKeeper.conditions`."""
        return {
            policy.WRITING: lambda _: self.attempt and not self.attempt.cause.awaits_check,
            policy.ABORTING: lambda _: self.attempt and self.attempt.is_aborted,
            policy.FAILED_LATELY: lambda _: self.is_pausing(is_urgent=self._log_bytes >= self.limit_bytes()),
            policy.FAILED_JUST_NOW: lambda _: self.is_pausing(is_urgent=True),
            policy.BACKING_OFF: lambda _: self._clock.seconds() < self._backs_off_until,
            policy.GIVEN_UP: lambda _: self._has_given_up,
            policy.CANNOT_FORK: lambda _: self._would_stall,
        }

    def is_pausing(self, is_urgent: bool) -> bool:
        """Whether the next snapshot must wait, because the last one failed. `is_urgent` shortens the pause."""
        if self._retry_at is None:
            return False
        retry_at = self._urgent_retry_at if is_urgent else self._retry_at
        return self._clock.seconds() < retry_at or not self._space_wait.called

    async def _wait_for_space(self, store: Any, attempt: Attempt) -> None:
        """Wait until a snapshot that was too large may fit, since each attempt fills most of the disk's free space."""
        pause_s = max(RETRY_S, COST_FACTOR * (self._clock.seconds() - attempt.started))
        free = await store.free_bytes()
        for waited_s in range(1, TOO_LARGE_RETRY_S + 1):
            await deferLater(self._clock, 1)
            may_have_shrunk = waited_s >= pause_s and self._state.changed_index != attempt.changed_index
            if may_have_shrunk or await store.free_bytes() > free + free // 16:
                return

    def limit_bytes(self) -> int:
        """Return the size limit for the log after the newest snapshot. At that size, commands are refused."""
        return max(self._settings.snapshot_log_limit * self.due_bytes(), self._repair_bytes)

    def due_bytes(self) -> int:
        """Return the log size, counted from the newest regular snapshot, that triggers the next regular snapshot."""
        kept = self._store.kept()
        if kept and kept[0].meta.extra:
            kept = kept[1:]
        of_last = self._settings.snapshot_ratio * kept[0].size if kept and not self._is_state_on_disk else 0
        return max(self._settings.snapshot_log_bytes, of_last)

    def due_s(self) -> float:
        """Return the replay time, in seconds, above which a timed snapshot is worth its cost."""
        size = next((each.size for each in self._store.kept()), 0)
        cost_s = max(self.cost_s, size / (DATABASE_BYTES_PER_S if self._is_state_on_disk else DISK_BYTES_PER_S))
        return max(self.limit_s, COST_FACTOR * cost_s)

    def take(self, cause: Cause = policy.REQUEST, anew: bool = False) -> Deferred[Snapshot]:
        """
        Take a regular snapshot now. Fires with the snapshot when it is durable and verified.

        If a regular snapshot is already in progress, this fires with that one. If a timed snapshot is in progress, this
        first waits for it, or aborts it if it awaits a replica check. If nothing was applied since the newest snapshot,
        and that snapshot has no marker, this fires with it, unless `anew` is set.

        Fails with `SnapshotRefused` if nothing was applied yet or the server is stopping, with `StorageError`, or with
        the machine's exception.
        """
        if self._is_stopped:
            return fail(SnapshotRefused("this server is stopping"))
        if attempt := self.attempt:
            done = attempt.outcome()
            if attempt.cause.kind is Kind.TIMED:
                done.addBoth(lambda _: self.take(cause, anew))
            if attempt.cause.awaits_check:
                attempt.abort()
            return done
        meta = self._describe()
        kept = self._store.kept()
        if meta.last_index == 0:
            return fail(SnapshotRefused("nothing has been applied yet"))
        if kept and not kept[0].meta.extra and kept[0].meta.last_index >= meta.last_index + anew:
            return succeed(kept[0])
        return self.begin(Attempt(cause))

    @property
    def _would_stall(self) -> bool:
        """Whether a snapshot would block this server for long, because it can't fork and the state may be large."""
        if self._forker is not None or (self._image is not None and self._image.snapshot_way is not SnapshotWay.FORK):
            return False
        return next((each.size for each in self._store.kept()), self._log_bytes) > SMALL_BYTES

    def restored(self) -> None:
        """Reset the estimated replay time, and abort a snapshot that awaits a check, since the state was replaced."""
        self.replay_s = 0.0
        if attempt := self.attempt:
            attempt.saved_s = 0.0
            if attempt.cause.awaits_check:
                attempt.unchecked_index = 0
                attempt.abort()

    def status(self) -> TakingStatus:
        """Return how the current snapshot is being taken, and the duration and outcome of the last one."""
        attempt = self.attempt
        return attrs.evolve(self._last, way=attempt.way.value if attempt and not attempt.cause.awaits_check else "")

    def stop(self) -> Deferred[None]:
        """Abort the current snapshot, and take no more. Fires with None when that is done. Never fails."""
        self._is_stopped = True
        self._space_wait.cancel()
        if self.attempt is None:
            return succeed(None)
        stopped: Deferred[None] = self.attempt.outcome().addBoth(lambda _: None)
        self.attempt.running.cancel()
        return stopped

    # -- writing a snapshot

    def begin(self, attempt: Attempt) -> Deferred[Snapshot]:
        """
        Start `attempt`, and fire with its snapshot. No other snapshot may be in progress.

        An aborted timed snapshot fails with `CancelledError`.
        """
        assert self.attempt is None
        done = attempt.outcome()
        attempt.started = self._clock.seconds()
        attempt.running = Deferred.fromCoroutine(self._take_with_fallback(attempt))
        self.attempt = attempt
        attempt.running.addBoth(self._end, attempt)
        return done

    async def _take_with_fallback(self, attempt: Attempt) -> Snapshot:
        way = SnapshotWay.FORK if self._image is None else self._image.snapshot_way
        instead = SnapshotWay.INLINE if self._image is None and self._stream is None else SnapshotWay.INCREMENTAL
        if way is SnapshotWay.FORK and self._forker is not None:
            try:
                return await self._take(attempt, way)
            except ChildFailed as error:
                if error.raised == SnapshotTooLarge.__name__:
                    raise SnapshotTooLarge(str(error)) from error
                if error.raised in (StorageError.__name__, NoSpace.__name__):
                    # For example, the disk is full. Retrying without a fork would fail, too, and the log needs the
                    # remaining space.
                    raise StorageError(str(error)) from error
                if error.raised not in ("", MemoryError.__name__) or attempt.cause.kind is Kind.TIMED:
                    # Don't retry in this process. The machine would raise the same error, and a large state would block
                    # the server until then.
                    raise SnapshotRefused(str(error)) from error
                self._log.warn("a snapshot by fork failed: {error}; taking it {way}", error=error, way=instead.value)
        return await self._take(attempt, instead if way is SnapshotWay.FORK else way)

    async def _take(self, attempt: Attempt, way: SnapshotWay) -> Snapshot:
        """
        Write the snapshot using `way`.

        The metadata is computed here, since entries may have been applied during an earlier attempt that failed.
        """
        attempt.way = way
        attempt.saved_s = self.replay_s
        attempt.changed_index = self._state.changed_index
        meta = self._describe()
        attempt.unchecked_index = meta.last_index if attempt.cause.awaits_check else 0
        writer = self._store.begin(dataclasses.replace(meta, extra=attempt.marker))
        try:
            if way is SnapshotWay.FORK:
                return await self._by_fork(attempt, writer)
            self.holds_state = way is SnapshotWay.INCREMENTAL and self._image is None
            return await self._in_slices(attempt, writer)
        except Exception:  # This includes `CancelledError`.
            await writer.abort()
            raise
        finally:
            self.holds_state = False

    async def _before_keeping(self, attempt: Attempt, child_s: float = 0.0, cpu_s: float = 0.0) -> None:
        """Record what a fully written snapshot has cost, and wait until it may be kept."""
        if attempt.cause.kind is Kind.TIMED and not attempt.has_bytes:
            raise EmptySnapshot("the state machine's `snapshot` has returned no bytes")
        written_at = self._clock.seconds()
        applying_s = self.replay_s - attempt.saved_s
        other_s = written_at - attempt.started - applying_s
        self.write_s, self.cost_s = max(child_s, other_s), max(cpu_s, other_s)
        if attempt.cause.awaits_check:
            self.holds_state = False
            await attempt.released
            attempt.started += self._clock.seconds() - written_at

    async def _by_fork(self, attempt: Attempt, writer: ISnapshotWriter) -> Snapshot:
        def write(alive: Callable[[], None]) -> bytes | None:
            tap, make = attempt.tap, partial(chunks_of, self._machine)
            sessions = self._sessions.chunks()
            writer.write_here(sessions, attempt.noted(tap.read(make, alive) if tap else make()), alive)
            seconds = self._clock.seconds() - started
            # A new process's CPU time starts at 0. A simulated child takes no time, so its runs stay reproducible.
            cpu_s = min(seconds, time.process_time())
            return _FROM_CHILD.pack(attempt.has_bytes, seconds, cpu_s) + (tap.summary() if tap else b"")

        assert self._forker is not None, "no way to fork"
        started = self._clock.seconds()
        done = self._forker.run(write)
        attempt.stall_s = max(attempt.stall_s, self._clock.seconds() - started)
        child_s = cpu_s = 0.0
        if answer := await done:
            attempt.has_bytes, child_s, cpu_s = _FROM_CHILD.unpack_from(answer)
            if attempt.tap:
                attempt.tap.received = answer[_FROM_CHILD.size :]
        await self._before_keeping(attempt, child_s, cpu_s)
        return await writer.adopt()

    async def _in_slices(self, attempt: Attempt, writer: ISnapshotWriter) -> Snapshot:
        """
        Write a snapshot from this process, in short steps between which the reactor runs.

        Produce chunks for one time slice, wait until they are written, and repeat. So only one slice is in memory.
        """
        started, log_bytes, origin = self._clock.seconds(), self._log_bytes, self._state.origin
        sessions, is_inline = self._sessions.image(), attempt.way is SnapshotWay.INLINE
        # Copy each chunk, because the disk thread gets it later, when the machine may have reused its buffer. `bytes`
        # objects aren't copied.
        chunks = snapshot_of(self._machine) if is_inline else map(bytes, chunks_of(self._machine))
        writes = _writes(writer, sessions, attempt.noted(chunks))
        while made := list(self._slice(writes, SLICE_BYTES + max(0, self._log_bytes - log_bytes))):
            attempt.stall_s = max(attempt.stall_s, self._clock.seconds() - started)
            *earlier, last = [write(chunk) for write, chunk in made]
            for written in earlier:
                written.addErrback(lambda _: None)  # If one fails, the last one fails, too.
            await last
            if self.holds_state and self._state.origin != origin:
                # The leader's snapshot has replaced the state that is being read, so start again.
                await writer.abort()
                return await self._take(attempt, attempt.way)
            started = self._clock.seconds()
        await self._before_keeping(attempt)
        return await writer.commit()

    def _slice(self, writes: Iterator[_Write], max_bytes: int) -> Iterator[_Write]:
        stop = self._clock.seconds() + self._settings.snapshot_slice_ms / 1000
        size = 0
        for write, chunk in writes:
            yield write, chunk
            size += len(chunk)
            if size >= max_bytes or self._clock.seconds() >= stop:
                return

    # -- the end of an attempt

    def _end(self, result: Snapshot | Failure, attempt: Attempt) -> None:
        if not isinstance(result, Failure):
            self._succeeded(attempt, result)
        elif result.check(CancelledError) and attempt.cause.kind is Kind.REGULAR:
            result = Failure(SnapshotRefused("this server is stopping"))
            self._failed(attempt, result)
        elif not (result.check(CancelledError) and attempt.is_aborted):
            self._failed(attempt, result)
        self.attempt = None
        while attempt.waiters:
            attempt.waiters.pop(0).callback(result)  # Twisted turns a Failure into an errback.

    def _succeeded(self, attempt: Attempt, snapshot: Snapshot) -> None:
        seconds = self._clock.seconds() - attempt.started
        self.replay_s -= attempt.saved_s
        if attempt.cause.kind is Kind.REGULAR:
            self._log.info(
                "snapshot at {index}: {size} bytes in {seconds:.2f} s, {way}; the longest stall was {stall:.1f} ms",
                index=snapshot.meta.last_index,
                size=snapshot.size,
                seconds=seconds,
                way=attempt.way.value,
                stall=attempt.stall_s * 1000,
            )
        self._retry_at = None
        self._repair_bytes = 0
        self._last = TakingStatus("", snapshot.meta.last_index, seconds, attempt.stall_s, self._last.taken + 1, "")

    def _failed(self, attempt: Attempt, failure: Failure) -> None:
        if attempt.cause.on_failure is OnFailure.REPORT:
            self._report(attempt, failure)
        elif attempt.cause.on_failure is OnFailure.BACK_OFF:
            self._backs_off_until = self._clock.seconds() + max(self.due_s(), self.replay_s)
        elif attempt.cause.on_failure is OnFailure.GIVE_UP and not failure.check(EmptySnapshot):
            self._has_given_up = True

    def _report(self, attempt: Attempt, failure: Failure) -> None:
        why = failure.getErrorMessage()
        if not self._is_stopped:
            self._log.error("no snapshot was taken: {why}", why=why)
        if not failure.check(StorageError, MemoryError):
            self._repair_bytes = self._log_bytes + 1 + self._settings.snapshot_log_bytes // REPAIR_SHARE
        now = self._clock.seconds()
        self._retry_at = now + RETRY_S
        self._urgent_retry_at = now + min(max(URGENT_RETRY_S, now - attempt.started), RETRY_S)
        self._space_wait.cancel()
        if failure.check(SnapshotTooLarge) and hasattr(self._store, "free_bytes") and not self._is_stopped:
            self._space_wait = Deferred.fromCoroutine(self._wait_for_space(self._store, attempt))
            self._space_wait.addErrback(lambda _: None)
        self._last = attrs.evolve(self._last, failure=why)
        self.private_failure = private_in_failure(failure.value)


def _writes(writer: ISnapshotWriter, sessions: Iterable[bytes], chunks: Iterator[bytes]) -> Iterator[_Write]:
    """Yield the writes of a snapshot in the order of its file."""
    # Fetch the first chunk now. Writing the sessions may take several slices, and an `image` that is a generator
    # captures the state only at its first step.
    first = [*islice(chunks, 1)]
    yield from zip(repeat(writer.write_sessions), sessions)
    yield from zip(repeat(writer.write), chain(first, chunks))

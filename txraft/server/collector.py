"""
Keeps Python's garbage collector from pausing a server that has a large state.

A full collection visits every object, which takes longer than an election timeout with a million records. So objects
that have survived a collection are frozen with `gc.freeze`, and later collections visit only new objects.

A frozen object is still freed when its last reference is dropped, but a frozen reference cycle is not. So when memory
usage has doubled, a forked child measures how much of it is garbage. Usually the state has just grown, and nothing
needs to be done. Otherwise the server runs a full collection and accepts the pause. It does so as a follower, and not
at the same time as the other servers.
"""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.node import RaftNode
from txraft.node.diagnosis.memory import recent_memory_reasons, resident_bytes
from txraft.node.diagnosis.why import silent_voters
from txraft.node.forking import IForker, has_children
from txraft.util.clock import Periodic

LOOK_S = 0.1
"""The interval between the collector's checks, and also the CPU time between two collections of new objects."""

IDLE_LOOK_S = 0.25
"""The interval between checks while the process is nearly idle."""

FREEZE_S = 0.003
"""
Survivors are frozen only if their collection took at least this long, so nothing is frozen unless the state grows.
"""

MEASURE_S = 1.0
"""How often to measure memory usage."""

SMALL_HEAP_BLOCKS = 500_000
"""With fewer allocated memory blocks than this, a full collection is short enough for any server at any time."""

GARBAGE_PERCENT = 25
"""A full collection must free this percentage of the memory to be worth its pause."""

COUNTING_S = 120.0
"""The timeout for the forked child that measures garbage. It is long, because a collection can't report progress."""

PERIOD_MS = 10_000
"""
The length of the time slot that each member gets in rotation for a full collection.

A member starts the collection only in the first fifth of its slot.
"""

PATIENCE_S = 300.0
"""The longest that a full collection is postponed because this server is the leader, or because a voter is down."""


class Usage(NamedTuple):
    """
    The memory usage of a process.

    :ivar blocks: the allocated blocks, which is roughly the number of objects. Unlike the resident size, this decreases
        with each object that is freed.
    """

    blocks: int
    resident_bytes: int


def _usage() -> Usage:
    return Usage(sys.getallocatedblocks(), resident_bytes())


class Collector(Periodic):
    """
    Schedules the garbage collections of this process.

    :param forker: None if this system can't fork. Then each doubling of memory usage triggers a full collection.
    :ivar cpu_s: returns the CPU time of this thread.
    :ivar usage: returns the current memory usage.
    :ivar is_short_of_memory: returns whether the process is near its memory limit.
    """

    _log = Logger()

    def __init__(self, clock: Any, node: RaftNode, forker: IForker | None) -> None:
        super().__init__(clock, LOOK_S, self._look)
        self.cpu_s: Callable[[], float] = time.thread_time
        self.usage: Callable[[], Usage] = _usage
        self.is_short_of_memory: Callable[[], object] = recent_memory_reasons
        self._clock, self._node, self._forker = clock, node, forker
        self._clean = Usage(0, 0)
        """The baseline: memory usage when there was last known to be little garbage."""
        self._counting: Deferred[Any] | None = None
        self._collected_at_cpu_s, self._looked_at_cpu_s = 0.0, -LOOK_S
        # Times in seconds, as returned by `clock.seconds()`.
        self._measure_at = 0.0
        self._due_since: float | None = None

    def startService(self) -> None:
        gc.collect()
        gc.freeze()
        self._clean = self.usage()
        super().startService()

    def stopService(self) -> None:
        """Restore Python's normal garbage collection, since the program may continue without the server."""
        if self.running:
            gc.unfreeze()
        super().stopService()
        if self._counting is not None:
            self._counting.cancel()

    def _look(self) -> None:
        # Don't rely on Python's schedule, which counts new objects minus freed ones. Commands that replace records
        # would pile up millions of new objects for one collection.
        if (began := self.cpu_s()) >= self._collected_at_cpu_s + LOOK_S:
            gc.collect()
            self._collected_at_cpu_s = self.cpu_s()
            if self._collected_at_cpu_s - began >= FREEZE_S:
                gc.freeze()
        is_idle, self._looked_at_cpu_s = began - self._looked_at_cpu_s < LOOK_S / 10, began
        self._loop.interval = IDLE_LOOK_S if is_idle and self._due_since is None else LOOK_S
        now = self._clock.seconds()
        if self._due_since is not None:
            if (raft := self._node.live_raft()) is not None:
                self._collect_if_safe(raft, now - self._due_since)
        elif now >= self._measure_at and self._counting is None:
            self._measure_at = now + MEASURE_S
            self._check_growth(self.usage(), self._clean)

    def _check_growth(self, usage: Usage, clean: Usage) -> None:
        is_short = usage.blocks > 1.1 * clean.blocks and self.is_short_of_memory()
        if not is_short and usage.blocks < 2 * clean.blocks and usage.resident_bytes < 2 * clean.resident_bytes:
            return
        if 0 < usage.blocks < SMALL_HEAP_BLOCKS:
            self._collect_all()
        elif is_short or self._forker is None or not usage.blocks:
            # Don't measure the garbage. A forked child would copy the memory that it visits, and without Python's own
            # allocator there are no blocks to count.
            self._due_since = self._clock.seconds()
        # A restore doubles the memory only until the old state is freed. A child would copy both states, and compete
        # with the restore for the processor.
        elif not has_children() and not self._node.snapshots.is_restoring:
            self._counting = self._forker.run(self._count_garbage)
            self._counting.addBoth(self._counted, usage)

    def _count_garbage(self, alive: Callable[[], None]) -> bytes:
        """In a forked child, run a full collection. Return the memory usage before and after it, as msgpack."""
        before = self.usage()
        gc.unfreeze()
        gc.collect()
        return msgspec.msgpack.encode((before, self.usage()))

    def _counted(self, outcome: bytes | Failure | None, usage: Usage) -> None:
        self._counting = None
        if not isinstance(outcome, Failure):
            before, after = msgspec.msgpack.decode(outcome or b"", type=tuple[Usage, Usage])
            if all(100 * left > (100 - GARBAGE_PERCENT) * used for used, left in zip(before, after, strict=True)):
                # Keep the parent's resident size, since the child's doesn't count all the pages that they share.
                self._clean = Usage(after.blocks, usage.resident_bytes)
                return
        elif outcome.check(CancelledError):
            return
        self._due_since = self._clock.seconds()

    def _collect_if_safe(self, raft: Raft, waited_s: float) -> None:
        members = sorted(raft.membership.members)
        if not raft.membership.is_voter(raft.server_id) or len(raft.membership.voters) == 1:
            self._collect_all()
            return
        # All servers apply the same commands, so they all need a collection at the same time. They take turns, because
        # the leader would step down if a majority paused.
        period, within_ms = divmod(raft.time_ms, PERIOD_MS)
        if members[period % len(members)] != raft.server_id or within_ms >= PERIOD_MS / 5:
            return
        role, is_urgent = raft.role, waited_s >= PATIENCE_S or self.is_short_of_memory()
        if not isinstance(role, Leader):
            if is_urgent or (raft.leader_id is not None and not silent_voters(raft)):
                self._collect_all()
        elif within_ms >= PERIOD_MS / 10:
            if is_urgent:
                self._collect_all()
        # Transfer leadership only after each member has had its time slot. The successor has then done its own
        # collection, and can remain the leader.
        elif is_urgent or (1000 * waited_s >= len(members) * PERIOD_MS and not silent_voters(raft)):
            # If the transfer fails, it is retried in this server's next time slot.
            self._node.succession.step_aside("it has to pause for a garbage collection")

    def _collect_all(self) -> None:
        before, began = self.usage(), self.cpu_s()
        gc.unfreeze()
        gc.collect()
        gc.freeze()
        self._collected_at_cpu_s, self._due_since, self._clean = self.cpu_s(), None, self.usage()
        if before.blocks >= SMALL_HEAP_BLOCKS:
            self._log.info(
                "a full garbage collection took {ms:.0f} ms, and freed {percent} % of all objects",
                ms=1000 * (self._collected_at_cpu_s - began),
                percent=max(0, 100 - 100 * self._clean.blocks // before.blocks),
            )

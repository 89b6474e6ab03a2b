"""
The option `slow` of a `World`, which makes a small state as slow as a large one.

    world = World(slow=True)
    world.set_times(digest_s=20, snapshot_s=2)
    world.set_times("s2", restore_s=5, restore_blocks=True)
    ...
    stop = world.begin_stop("s3")
    world.wait(lambda: stop.has_ended)
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from txraft.errors import ChildFailed

CHUNK_S = 0.5
"""A slow transfer makes progress at about this interval."""


@attrs.frozen
class Times:
    """
    How many seconds one server's jobs take. They run in a child or in slices, unless they block the server.

    :ivar scan_s: what a digest takes in addition for each SQL table that it reads. With `scan_fails`, it then fails.
    :ivar transfer_s: for a whole snapshot. The slower one of sender and receiver counts.
    """

    digest_s: float = 0.0
    scan_s: float = 0.0
    snapshot_s: float = 0.0
    restore_s: float = 0.0
    transfer_s: float = 0.0
    digest_blocks: bool = False
    snapshot_blocks: bool = False
    restore_blocks: bool = False
    scan_fails: bool = False


@attrs.define
class Job:
    """
    A server's "digest", "snapshot", "restore", "transfer" or "stop". A transfer is its receiver's job.
    A digest that reads an SQL table is also a "scan".

    :ivar ended_at: None while the job runs, and after it was cancelled, has failed, or its server was killed.
    """

    kind: str
    name: str
    began_at: float
    ended_at: float | None = None

    @property
    def has_ended(self):
        return self.ended_at is not None

    @property
    def seconds(self):
        return self.ended_at - self.began_at


class _Process:
    """Slows down the jobs of one process, and adds them to `Slowness.jobs`."""

    def __init__(self, slowness, node):
        self._slowness = slowness
        self._name = node.settings.server_id
        self._server = slowness.cluster.servers[self._name]
        self._clock = self._server.clock
        self._digester = node.replicas.digester
        self._digester.digest = self._digest
        self._restoring = None
        wrap(node.snapshots.taker, "begin", self._begin_snapshot)
        wrap(node.snapshots.taker, "_before_keeping", self._write_snapshot)
        wrap(node._store.snapshots, "open", self._open)
        wrap(self._server.witness, "restored", self._finish_restore)
        wrap(self._server.transport, "send_snapshot", self._send)

    @property
    def _times(self):
        return self._slowness.times[self._name]

    def _end(self, result, job):
        job.ended_at = self._clock.seconds()
        return result

    async def _spend(self, seconds, blocks=False):
        if seconds:
            if blocks:
                self._server.be_busy(seconds)
            await deferLater(self._clock, seconds)

    def _digest(self, new_bytes, is_exact=False, scans=False):
        async def hash_state(times):
            digest = self._digester.compute(lambda: None, is_exact, scans)
            await self._spend(times.digest_s, times.digest_blocks)
            scanned = {name: each._replace(cost_s=times.scan_s) for name, each in digest.scanned.items()}
            scan_s = times.scan_s * len(scanned)
            if scanned:
                scan = self._slowness.begin_job("scan", self._name)
                await self._spend(scan_s)
                if times.scan_fails:
                    raise ChildFailed("it has run out of memory")
                self._end(None, scan)
            self._digester.cost_ms = int(1000 * times.digest_s)
            return msgspec.structs.replace(digest, cost_ms=int(1000 * (times.digest_s + scan_s)), scanned=scanned)

        job = self._slowness.begin_job("digest", self._name)
        return Deferred.fromCoroutine(hash_state(self._times)).addCallback(self._end, job)

    def _begin_snapshot(self, begin, attempt):
        job = self._slowness.begin_job("snapshot", self._name)
        return begin(attempt).addCallback(self._end, job)

    async def _write_snapshot(self, before_keeping, *arguments):
        await self._spend(self._times.snapshot_s, self._times.snapshot_blocks)
        await before_keeping(*arguments)

    def _open(self, open_snapshot, snapshot):
        return open_snapshot(snapshot).addCallback(_Reader, self._begin_restore)

    async def _begin_restore(self):
        self._restoring = self._slowness.begin_job("restore", self._name)
        # Without a pending restore, the reader is the child of a replay, which blocks nobody.
        if not (self._times.restore_blocks and self._server.node.snapshots.is_restoring):
            await self._spend(self._times.restore_s)

    def _finish_restore(self, restored, *arguments):
        restored(*arguments)
        if self._times.restore_blocks:
            self._server.be_busy(self._times.restore_s)
        self._end(None, self._restoring)

    def _send(self, send_snapshot, receiver, snapshot, reader):
        async def read_slowly(read, offset, most):
            seconds = max(self._times.transfer_s, self._slowness.times[receiver].transfer_s)
            data = await read(offset, min(most, 1 + int(snapshot.size * CHUNK_S / seconds)) if seconds else most)
            await self._spend(seconds * len(data) / snapshot.size)
            return data

        wrap(reader, "read", lambda *arguments: Deferred.fromCoroutine(read_slowly(*arguments)))
        transfer = send_snapshot(receiver, snapshot, reader)
        transfer.done.addCallback(self._end, self._slowness.begin_job("transfer", receiver))
        return transfer


class _Reader:
    """The reader of a snapshot. It awaits `before_chunks` before the machine's first chunk."""

    def __init__(self, reader, before_chunks):
        self._reader = reader
        self._before_chunks = before_chunks

    def __getattr__(self, name):
        return getattr(self._reader, name)

    def next_chunk(self):
        self.next_chunk = self._reader.next_chunk
        return Deferred.fromCoroutine(self._before_chunks()).addCallback(lambda _: self.next_chunk())


def wrap(owner, name, wrapper):
    """Replace a method of one object. The wrapper gets the original as its first argument."""
    setattr(owner, name, partial(wrapper, getattr(owner, name)))


class Slowness:
    """
    The durations of a cluster's jobs. The cluster is quick until `set_times`, and learns a cost only by doing the job.

    :ivar times: each server's `Times`. They outlast a restart.
    :ivar jobs: each `Job` that has begun, in that order.
    """

    def __init__(self, cluster):
        self.cluster = cluster
        self.times = defaultdict(Times)
        self.jobs = []

    def set_times(self, *names, **times):
        """Change these fields of `Times` on these servers, or on all. Of the running jobs, only transfers notice."""
        for name in names or self.cluster.ids:
            self.times[name] = attrs.evolve(self.times[name], **times)

    def begin_job(self, kind, name):
        self.jobs.append(Job(kind, name, self.cluster.clock.now))
        return self.jobs[-1]

    def jobs_of(self, kind, *names, since=0.0):
        """Return the jobs of this kind that these servers, or any, have begun at the time `since` or later."""
        names = names or self.cluster.ids
        return [job for job in self.jobs if job.kind == kind and job.name in names and job.began_at >= since]

    def slow_down(self, node):
        """Apply the times to a node that is about to start."""
        _Process(self, node)

    def slow_down_port(self, name, factory):
        wrap(factory, "buildProtocol", partial(_read_when_awake, self.cluster.servers[name].clock))


def _read_when_awake(clock, build_protocol, address):
    """Return a client's connection, which a blocked server doesn't read."""
    protocol = build_protocol(address)
    unread = []

    def read():
        while unread:
            unread.pop(0)()

    def arrive(handle, event):
        unread.append(partial(handle, event))
        clock.when_awake(read)

    wrap(protocol, "dataReceived", arrive)
    wrap(protocol, "connectionLost", arrive)
    return protocol

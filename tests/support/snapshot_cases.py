"""A server's snapshots on a disk in memory, with a short method for each thing that a test does."""

from __future__ import annotations

import random

from twisted.internet.task import Clock

from txraft.core.snapshot import SnapshotMeta
from txraft.formats.framing import Splitter
from txraft.interfaces import Snapshot
from txraft.storage.snapshot_file import Encoder
from txraft.storage.snapshot_store import SnapshotStore
from txraft.testing.world.disk import FakeDisk
from txraft.testing.world.writer import FakeWriter

DIRECTORY = "/snapshots"
CHUNKS = [b"first", b"", b"x" * 3000, bytes(700)]


def meta(last_index=7, last_term=2, **changes):
    fields = {
        "cluster_id": "c",
        "last_index": last_index,
        "last_term": last_term,
        "time_ms": 1000 + last_index,
        "membership": b'{"voters":["s1"]}',
        "membership_index": 1,
    }
    return SnapshotMeta(**(fields | changes))


def encoded(of=None, chunks=CHUNKS):
    """Return (bytes of a snapshot file, its `Snapshot`)."""
    of = of or meta()
    encoder = Encoder(of)
    parts = [encoder.header(), *(data for chunk in chunks for data in encoder.chunk(chunk))]
    end, size, digest = encoder.trailer()
    return b"".join([*parts, end]), Snapshot(of, size, digest)


def payloads_of(data):
    """Return the payloads of a file's frames."""
    return Splitter(1 << 21).feed(data)


class Server:
    """The snapshots of one server. It can be restarted."""

    def __init__(self, seed=0, keep=2):
        self.disk = FakeDisk(random.Random(seed))
        self.disk.mkdir(DIRECTORY)
        self.disk.fsync_directory("/")
        self.keep = keep
        self.clock = Clock()
        self.job_seconds = 0.0
        self.start()

    def start(self):
        """Start a new process. Return the newest snapshot."""
        self.writer = FakeWriter(self.clock, lambda: self.job_seconds)
        self.store = SnapshotStore(self.disk, DIRECTORY, self.keep, True, self.writer)
        return self.store.recover()

    def crash(self, keep="some"):
        self.writer.crash()
        self.disk.crash(keep)

    def wait(self, done):
        """Return the result of a Deferred, or raise its error."""
        results = []
        done.addBoth(results.append)
        while self.clock.getDelayedCalls():
            self.clock.advance(0.01)
        if hasattr(results[0], "raiseException"):
            results[0].raiseException()
        return results[0]

    def take(self, of, chunks=CHUNKS):
        """Write a snapshot chunk by chunk."""
        writer = self.store.begin(of)
        for chunk in chunks:
            writer.write(chunk).addErrback(lambda _: None)  # `commit` reports the error again
        return self.wait(writer.commit())

    def receive(self, data, offer, piece_bytes=1000):
        """Receive a snapshot from another server, or continue an interrupted transfer."""
        partial = self.wait(self.store.receive(offer))
        while partial.offset < len(data):
            self.wait(partial.append(partial.offset, data[partial.offset : partial.offset + piece_bytes]))
        return self.wait(partial.commit())

    def chunks(self, snapshot):
        reader = self.wait(self.store.open(snapshot))
        chunks = []
        while (chunk := self.wait(reader.next_chunk())) is not None:
            chunks.append(chunk)
        self.wait(reader.close())
        return chunks

    def content(self, snapshot):
        """Return all bytes of the file, read as for a transfer."""
        reader = self.wait(self.store.open(snapshot))
        pieces = [self.wait(reader.read(offset, 512)) for offset in range(0, snapshot.size, 512)]
        self.wait(reader.close())
        return b"".join(pieces)

    def indexes(self):
        return [snapshot.meta.last_index for snapshot in self.store.kept()]

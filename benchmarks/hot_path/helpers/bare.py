"""The baselines of `run.py`: a server that only answers OK, and a disk that only appends and syncs."""

from __future__ import annotations

import os
import pathlib
import sys
import tempfile
import time

import hiredis
from twisted.internet import protocol


class Bare(protocol.Protocol):
    """Parses Redis requests and answers OK. It has no log, no replication and no state."""

    def connectionMade(self) -> None:
        self.reader = hiredis.Reader()
        self.transport.setTcpNoDelay(True)

    def dataReceived(self, data: bytes) -> None:
        self.reader.feed(data)
        count = 0
        while self.reader.gets() is not False:
            count += 1
        self.transport.write(b"+OK\r\n" * count)


def serve(port: int) -> None:
    from twisted.internet import reactor

    reactor.listenTCP(port, protocol.ServerFactory.forProtocol(Bare), interface="127.0.0.1")  # type: ignore[attr-defined]
    reactor.run()  # type: ignore[attr-defined]


def syncs_per_second(count: int = 1000) -> float:
    """Return how many appends of 256 bytes per second the disk can do, with one fdatasync for each."""
    with tempfile.TemporaryDirectory(dir=".") as name:
        path = pathlib.Path(name) / "file"
        path.write_bytes(bytes(256 * (count + 1)))
        fd = os.open(path, os.O_RDWR)
        os.fsync(fd)
        began = time.perf_counter()
        for number in range(count):
            os.pwrite(fd, b"x" * 256, 256 * number)
            os.fdatasync(fd)
        seconds = time.perf_counter() - began
        os.close(fd)
    return count / seconds


if __name__ == "__main__":
    serve(int(sys.argv[1]))

"""Records each server's peak memory and disk usage, for `sizing.py` and `database.py`."""

from __future__ import annotations

import contextlib
import os
import pathlib
import stat
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import psutil

from benchmarks.state.deployments import family_of, show
from benchmarks.support.servers import Server


def disk_bytes(server: Server) -> int:
    """Return the space of a server's files, with those that have no name, such as the database's working copy."""
    sizes = {}
    for path in [*server.directory.rglob("*"), *pathlib.Path(f"/proc/{server.process.pid}/fd").iterdir()]:
        with contextlib.suppress(OSError):
            found = path.stat()
            if stat.S_ISREG(found.st_mode) and (not path.is_symlink() or str(server.directory) in os.readlink(path)):
                sizes[found.st_ino] = found.st_blocks * 512
    return sum(sizes.values())


@contextlib.contextmanager
def showing_peaks(servers: list[Server]) -> Iterator[None]:
    """Sample each server's memory with its children, and its disk space, four times a second. Print the peaks."""
    memory: dict[int, int] = {}
    disk: dict[int, int] = {}
    is_over = threading.Event()

    def sample() -> None:
        while not memory or not is_over.wait(0.25):
            for server in [*servers]:
                memory.setdefault(server.port, 0)
                with contextlib.suppress(psutil.Error, OSError):
                    pss = sum(each.memory_full_info().pss for each in family_of(server))
                    memory[server.port] = max(memory[server.port], pss)
                    disk[server.port] = max(disk.get(server.port, 0), disk_bytes(server))

    with ThreadPoolExecutor() as pool:
        sampling = pool.submit(sample)
        try:
            yield
        finally:
            is_over.set()
    sampling.result()
    for name, peaks in [("peak memory (PSS)", memory), ("peak disk space", disk)]:
        show(name, f"{', '.join(str(size >> 20) for size in peaks.values())} MiB")

"""Files of a simulated disk. Each has the content that a process sees, and the durable content."""

from __future__ import annotations

from collections.abc import Callable

SECTOR_BYTES = 512


class File:
    """A file's content in the page cache and on the disk, and the sectors where they differ."""

    def __init__(self) -> None:
        self.cached = bytearray()
        self.durable = bytearray()
        self.dirty: set[int] = set()
        # Sectors of a failed sync. The kernel marks them as clean, so later syncs don't write them. Pitfalls D01.
        self.lost: set[int] = set()
        self.has_failed_sync = False
        self.last_write = (0, b"")

    def __deepcopy__(self, memo: dict[int, object]) -> File:
        """Return a copy. The tests copy many disks, and this is faster than the general way."""
        other = File()
        other.cached, other.durable = self.cached[:], self.durable[:]
        other.dirty, other.lost = set(self.dirty), set(self.lost)
        other.last_write, other.has_failed_sync = self.last_write, self.has_failed_sync
        return other

    def write(self, offset: int, data: bytes) -> None:
        old_size, stop = len(self.cached), offset + len(data)
        if stop > old_size:
            self.cached.extend(bytes(stop - old_size))
        self.cached[offset:stop] = data
        touched = range(min(offset, old_size) // SECTOR_BYTES, -(-stop // SECTOR_BYTES))
        self.last_write = (offset, bytes(data))
        self.dirty.update(touched)
        self.lost.difference_update(touched)

    def sync(self) -> None:
        self._persist(self.dirty)
        self.dirty.clear()

    def fail_sync(self) -> None:
        self.has_failed_sync = True
        self.lost |= self.dirty
        self.dirty.clear()

    def _persist(self, sectors: set[int]) -> None:
        for sector in sectors:
            start = sector * SECTOR_BYTES
            content = self.cached[start : start + SECTOR_BYTES]
            if start > len(self.durable):
                self.durable.extend(bytes(start - len(self.durable)))
            self.durable[start : start + len(content)] = content

    def crash(self, is_kept: Callable[[], bool]) -> None:
        self._persist({sector for sector in sorted(self.dirty | self.lost) if is_kept()})
        self.cached = bytearray(self.durable)
        self.dirty.clear()
        self.lost.clear()
        self.has_failed_sync = False


class Directory:
    """A directory. It has no content of its own, because `FakeDisk` keeps full paths."""

    def crash(self, is_kept: Callable[[], bool]) -> None:
        pass


Node = File | Directory

"""
The storage of a database: copy-on-write pages, in an anonymous file or in memory.

A forked child reads the database as it was at the fork, while the server keeps writing. To allow that, a page table
maps each page to its location in the file, and `Pages.freeze` copies that table. As long as the copy exists, a changed
page is written to a new location. There is no write-ahead log, and so no checkpoint that could block the server.

The table also holds a checksum of each page. So if the file is corrupted, this server stops before wrong data gets into
a result or a snapshot.

Deleted content stays in the file until SQLite reuses its space. `Pages.chunks` omits it.
"""

from __future__ import annotations

import _thread
import errno
import os
import sys
import tempfile
import weakref
from array import array
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby, islice, starmap
from struct import iter_unpack

from google_crc32c import value as checksum

from txraft.errors import DatabaseFailed
from txraft.parts.database.blanking import PAGE_BYTES as PAGE_BYTES
from txraft.parts.database.blanking import ZEROS, Blanker
from txraft.util.space import with_space
from txraft.util.system import IS_WINDOWS, fcntl

CHUNK_PAGES = 256
"""The number of pages in one snapshot chunk."""

MAX_MEMORY_BYTES = 64 << 20
"""Outside of a server, a database larger than this is restored to a temporary file instead of to memory."""

_COUNT_BYTES = 8
_SPARSE = b"\2"
"""
Follows the page count in the first chunk if blank pages are omitted. Each later chunk then starts with a page bitmap.
"""
_MAP_BYTES = CHUNK_PAGES // 8
_FIRST_DESCRIPTOR = 10
"""The lowest file descriptor that a `DiskFile` may use. A forked child needs the lower ones for itself."""
_SLOW_CLOSE_BYTES = 16 << 20

descriptors: set[int] = set()
"""
The descriptors of all open `DiskFile` objects. A forked child must keep them, since it can't reopen anonymous files.
"""


class MemoryFile:
    """A file in memory."""

    directory = None

    def __init__(self) -> None:
        self.data = bytearray()

    @property
    def size(self) -> int:
        return len(self.data)

    def read(self, length: int, offset: int) -> bytes:
        return bytes(self.data[offset : offset + length])

    def write(self, data: bytes | memoryview, offset: int) -> None:
        self.data += bytes(max(0, offset - len(self.data)))
        self.data[offset : offset + len(data)] = data

    def truncate(self, size: int) -> None:
        del self.data[size:]


class DiskFile:
    """
    An anonymous temporary file, which is deleted with this object or when the process exits.

    All I/O errors are raised as `DatabaseFailed`.
    """

    def __init__(self, directory: str) -> None:
        self.directory, self.size = directory, 0
        create = partial(tempfile.TemporaryFile, prefix="database-", dir=directory, buffering=0)
        try:
            with with_space(directory, create) as file:
                self._descriptor = fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, _FIRST_DESCRIPTOR)
        except OSError as error:
            raise self._failed("create", error) from None
        descriptors.add(self._descriptor)
        weakref.finalize(self, _close, self._descriptor).atexit = False

    def read(self, length: int, offset: int) -> bytes:
        try:
            return os.pread(self._descriptor, length, offset)
        except OSError as error:
            raise self._failed("read", error) from None

    def write(self, data: bytes | memoryview, offset: int) -> None:
        try:
            done = with_space(self.directory, os.pwrite, self._descriptor, data, offset)
            while done < len(data):
                done += with_space(self.directory, os.pwrite, self._descriptor, data[done:], offset + done)
        except OSError as error:
            raise self._failed("write", error) from None
        if offset + done > self.size:
            self.size = offset + done

    def truncate(self, size: int) -> None:
        try:
            os.ftruncate(self._descriptor, size)
        except OSError as error:
            raise self._failed("truncate", error) from None
        self.size = size

    def _failed(self, verb: str, error: OSError) -> DatabaseFailed:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        return failure(self.directory, f"cannot {verb} it: {error.strerror}", "Free some space" if is_full else "")


File = MemoryFile | DiskFile


def new_file(directory: str | None) -> File:
    """Return an empty file in `directory`. The file is in memory if `directory` is None, and always on Windows."""
    return MemoryFile() if directory is None or IS_WINDOWS else DiskFile(directory)


def failure(directory: str | None, problem: str, advice: str = "") -> DatabaseFailed:
    """Return the fatal error that reports a problem with a database's working file."""
    return DatabaseFailed(
        f"the database's working copy in {directory or 'memory'} has failed: {problem}",
        f"{advice or 'Check the disk and the memory of this host'}, and start the server again. "
        "No data is lost: a start makes a new copy from the snapshot and the log",
    )


def _close(descriptor: int) -> None:
    descriptors.discard(descriptor)
    if os.fstat(descriptor).st_size < _SLOW_CLOSE_BYTES or sys.is_finalizing():
        os.close(descriptor)
    else:
        # Close the file in a thread, since freeing a gigabyte takes longer than an election timeout. Avoid `threading`,
        # because it acquires locks, which a finalizer must not do.
        _thread.start_new_thread(os.close, (descriptor,))


class Pages:
    """The pages of one database, numbered from 0."""

    def __init__(self, file: File) -> None:
        self.file = file
        self.places = array("i")  # Each page's offset in the file, in pages; -1 if it was never written.
        self._sums = array("I")
        self._end = 0
        self._free = array("i")
        self._frozen: Pages | None = None  # In a frozen view, the original `Pages`; otherwise None.
        # Frozen views are numbered. `_moved` marks the pages that have been relocated since the newest view was
        # created. `_retired` holds the pages' old locations, each under the number of the newest view that may still
        # read it.
        self._views: set[int] = set()
        self._newest = 0
        self._moved = bytearray()
        self._retired: deque[tuple[int, array[int]]] = deque()

    def __len__(self) -> int:
        return len(self.places)

    def read(self, number: int) -> bytes:
        """Return a page. :raises DatabaseFailed: its checksum is wrong."""
        place = self.places[number]
        if place < 0:
            return ZEROS
        page = self.file.read(PAGE_BYTES, place * PAGE_BYTES)
        if checksum(page) != self._sums[number]:
            raise failure(self.file.directory, f"page {number + 1} is damaged")
        return page

    def write(self, number: int, page: bytes) -> None:
        """Change or add a page."""
        assert self._frozen is None and len(page) == PAGE_BYTES
        while number >= len(self.places):
            self.places.append(-1)
            self._sums.append(0)
        place = self.places[number]
        if place < 0 or (self._views and number < len(self._moved) and not self._moved[number]):
            self._retire(number)
            place = self.places[number] = self._allocate()
        self._sums[number] = checksum(page)
        self.file.write(page, place * PAGE_BYTES)

    def truncate(self, count: int) -> None:
        """Keep only the first `count` pages."""
        for number in range(count, len(self)):
            self._retire(number)
        del self.places[count:], self._sums[count:]

    def _retire(self, number: int) -> None:
        is_held = number < len(self._moved) and not self._moved[number]
        if self.places[number] >= 0:
            (self._retired[-1][1] if is_held and self._retired else self._free).append(self.places[number])
        if is_held:
            self._moved[number] = True

    def _allocate(self) -> int:
        while self._retired and self._retired[0][0] < min([*self._views], default=self._newest + 1):
            self._free += self._retired.popleft()[1]
        if self._free:
            return self._free.pop()
        self._end += 1
        return self._end - 1

    def freeze(self) -> Pages:
        """
        Return a read-only view that never changes. Release it soon: while it exists, changed pages are stored twice.
        """
        if self._frozen is not None:
            return self
        view = Pages(self.file)
        view.places, view._sums, view._frozen = self.places[:], self._sums[:], self
        self._newest += 1
        self._views.add(self._newest)
        self._moved = bytearray(len(self))
        if self._retired and not self._retired[-1][1]:
            self._retired.pop()
        self._retired.append((self._newest, array("i")))
        weakref.finalize(view, self._views.discard, self._newest).atexit = False
        return view

    # -- copies

    def chunks(self, is_sparse: bool = False) -> Iterator[bytes]:
        """
        Yield the snapshot chunks: first the page count, and then the pages with deleted content zeroed.

        See docs/formats.md.

        :param is_sparse: omit free pages. Release 0.4 can't read that format.
        """
        yield len(self).to_bytes(_COUNT_BYTES) + _SPARSE * is_sparse
        blanker = Blanker(lambda number: self.read(number - 1), len(self))
        for count, _ in enumerate(blanker.survey(), 1):
            if is_sparse and not count % CHUNK_PAGES:
                # Yield an empty chunk, so that a forked child can signal that it is alive, or a server can do other
                # work.
                yield b""
        for numbers in self._ranges():
            pages = [blanker.page(number + 1) for number in numbers]
            if not numbers.start:
                # The header holds the commit counter in two places. Set both to 1, since servers commit at different
                # moments.
                pages[0] = b"".join([pages[0][:24], b"\0\0\0\1", pages[0][28:92], b"\0\0\0\1", pages[0][96:]])
            if is_sparse:
                present = {at: page for at, page in enumerate(pages) if page != ZEROS}
                pages = [sum(1 << at for at in present).to_bytes(_MAP_BYTES, "little"), *present.values()]
            yield b"".join(pages)

    def _ranges(self) -> Iterator[range]:
        return (range(first, min(first + CHUNK_PAGES, len(self))) for first in range(0, len(self), CHUNK_PAGES))

    def extend(self, chunk: bytes | memoryview, are_present: Sequence[bool] | None = None) -> None:
        """
        Append the whole pages in `chunk`. For each False in `are_present`, insert a blank page that uses no space.
        """
        self.file.write(chunk, self._end * PAGE_BYTES)
        sums = starmap(checksum, iter_unpack(f"{PAGE_BYTES}s", chunk))
        for is_present, run in groupby([True] * (len(chunk) // PAGE_BYTES) if are_present is None else are_present):
            count = len([*run])
            self.places.extend(range(self._end, self._end + count) if is_present else [-1] * count)
            self._sums.extend(islice(sums, count) if is_present else [0] * count)
            self._end += is_present * count

    def copy_to(self, file: File, alive: Callable[[], None] = lambda: None) -> Pages:
        """
        Copy the pages to another file, and return the copy. `alive` is called after each chunk, to signal progress.
        """
        copy = Pages(file)
        for numbers in self._ranges():
            written = [self.read(number) for number in numbers if self.places[number] >= 0]
            copy.extend(b"".join(written), [self.places[number] >= 0 for number in numbers])
            alive()
        return copy

    def describe(self) -> bytes:
        """
        In a forked child, serialize the page table, so that the parent process can take over the pages with `adopt`.
        """
        content = self.file.data if isinstance(self.file, MemoryFile) else b""
        return b"".join([len(self).to_bytes(_COUNT_BYTES), self.places.tobytes(), self._sums.tobytes(), content])

    @classmethod
    def adopt(cls, file: File, description: bytes) -> Pages:
        """Take over the pages that a forked child has written to `file`. `description` is the child's `describe()`."""
        pages, at = cls(file), _COUNT_BYTES
        for table in (pages.places, pages._sums):
            size = int.from_bytes(description[:_COUNT_BYTES]) * table.itemsize
            table.frombytes(description[at : at + size])
            at += size
        pages._end = max(pages.places, default=-1) + 1
        if isinstance(file, MemoryFile):
            file.data[:] = description[at:]
        else:
            file.size = pages._end * PAGE_BYTES
        return pages


class Draft(Pages):
    """A writable overlay on a frozen view, for one connection. Changes go to a separate file."""

    def __init__(self, view: Pages, file: File) -> None:
        super().__init__(file)
        self._view, self.places, self._sums = view, array("i", [-1]) * len(view), view._sums[:]

    def read(self, number: int) -> bytes:
        is_unchanged = self.places[number] < 0 and number < len(self._view)
        return self._view.read(number) if is_unchanged else super().read(number)


class Receiver:
    """Rebuilds `Pages` from the chunks that `Pages.chunks` produced."""

    def __init__(self, directory: str | None) -> None:
        self._directory = directory
        self._pages: Pages | None = None
        self._count = 0
        self._is_sparse = False

    @property
    def is_done(self) -> bool:
        """Whether all chunks have been received."""
        return self._pages is not None and len(self._pages) == self._count

    def add(self, chunk: bytes) -> None:
        """Add the next chunk. :raises ValueError: the chunk is malformed."""
        if self._pages is None:
            if len(chunk) < _COUNT_BYTES or chunk[_COUNT_BYTES:] not in (b"", _SPARSE):
                raise ValueError("the snapshot is malformed, or of a later release: its database has no size")
            self._count, self._is_sparse = int.from_bytes(chunk[:_COUNT_BYTES]), len(chunk) > _COUNT_BYTES
            is_large = self._count * PAGE_BYTES > MAX_MEMORY_BYTES
            self._pages = Pages(new_file(self._directory or (tempfile.gettempdir() if is_large else None)))
            return
        left = self._count - len(self._pages)
        content = memoryview(chunk)
        if self._is_sparse and chunk:
            bits, content = int.from_bytes(chunk[:_MAP_BYTES], "little"), content[_MAP_BYTES:]
            are_present = [bool(bits >> at & 1) for at in range(min(left, CHUNK_PAGES))]
        else:
            are_present = [True] * min(left, len(chunk) // PAGE_BYTES)
        if len(content) != sum(are_present) * PAGE_BYTES:
            raise ValueError("the snapshot is malformed: a chunk of its database has the wrong size")
        self._pages.extend(content, are_present)

    def finish(self) -> Pages:
        """Return the received pages. :raises ValueError: chunks are missing."""
        if self._pages is None or not self.is_done:
            raise ValueError("the snapshot is truncated")
        return self._pages

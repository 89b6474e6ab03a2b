"""
Zeroes the bytes of an SQLite file that no row uses, since they may still hold deleted data.

These are free pages, the unused tail of each freelist trunk page, the unused tail of a long row's last overflow page,
and the gap, freeblocks and fragments of each b-tree page. Nothing moves, and SQLite reads none of these bytes. So a
blanked file behaves like the original in every later statement, and even allocates the same pages.

Source: https://www.sqlite.org/fileformat2.html, for pages of 4,096 bytes without reserved space and pointer maps. As in
that document, pages are numbered from 1.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator

PAGE_BYTES = 4096
ZEROS = bytes(PAGE_BYTES)

_FILE_HEADER_BYTES = 100
_LOCK_PAGE = (1 << 30) // PAGE_BYTES + 1
"""The number of the lock-byte page, which SQLite never uses for data."""
_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = 2, 5, 10, 13
_OVERFLOW_BYTES = PAGE_BYTES - 4
_MIN_LOCAL = (PAGE_BYTES - 12) * 32 // 255 - 23
_MAX_LOCAL_OF_INDEX, _MAX_LOCAL_OF_TABLE = (PAGE_BYTES - 12) * 64 // 255 - 23, PAGE_BYTES - 35
_MIN_CELL_BYTES = 4
_HIGH_BYTES = bytes(range(PAGE_BYTES >> 8))
_SECTORS = bytes(range(PAGE_BYTES >> 7))

_OTHER, _FREE, _TREE = range(3)
_TREE_HEADER = struct.Struct(">BHHHB")
"""A b-tree page header: page type, first freeblock, cell count, start of the cell content, and fragmented bytes."""
_TWO_SHORTS, _TWO_NUMBERS = struct.Struct(">HH"), struct.Struct(">II")


class Blanker:
    """
    Produces the pages of one SQLite file with their unused bytes zeroed. Exhaust `survey` first, and then call `page`.

    :param read: returns a page by its number. The file must not change.
    """

    def __init__(self, read: Callable[[int], bytes], count: int) -> None:
        self._read, self._count = read, count
        self._kinds = bytearray(count + 1)
        # For freelist trunks and for the last overflow page of a row: the offset at which the unused tail starts.
        self._ends: dict[int, int] = {}

    def survey(self) -> Iterator[None]:
        """
        Classify every page of the file, yielding after each read.

        This reads about one page in a hundred. If any row is longer than a page, it reads all of them.
        """
        self._kinds[0] = _FREE
        if self._count >= _LOCK_PAGE:
            self._kinds[_LOCK_PAGE] = _FREE
        yield from self._find_free_pages()
        yield from self._find_tree(1)
        for root in [*self._roots()]:
            yield from self._find_tree(root)
        if _OTHER in self._kinds:
            yield from self._find_ends_of_rows()

    def page(self, number: int) -> bytes:
        """Return a page with all its unused bytes zeroed."""
        kind = self._kinds[number]
        if kind == _FREE:
            return ZEROS
        page = self._read(number)
        if kind == _TREE:
            return _blank_tree_page(page, _header_of(number))
        return page[: self._ends.get(number, PAGE_BYTES)].ljust(PAGE_BYTES, b"\0")

    def _mark(self, number: int, kind: int) -> None:
        if not 0 < number <= self._count or self._kinds[number] != _OTHER or number in self._ends:
            raise ValueError(f"the database is malformed: its page {number} is missing, or has two uses")
        self._kinds[number] = kind

    def _find_free_pages(self) -> Iterator[None]:
        number = _number_at(self._read(1), 32)
        while number:
            self._mark(number, _OTHER)
            trunk = self._read(number)
            following, count = _TWO_NUMBERS.unpack_from(trunk)
            self._ends[number] = 8 + 4 * count
            for leaf in struct.unpack_from(f">{count}I", trunk, 8):
                self._mark(leaf, _FREE)
            number = following
            yield

    def _find_tree(self, root: int) -> Iterator[None]:
        """
        Mark the pages of a b-tree, level by level. All leaves have the same depth, so only one leaf has to be read.
        """
        level = [root]
        while level:
            for number in level:
                self._mark(number, _TREE)
            below: list[int] = []
            for number in level:
                page, header = self._read(number), _header_of(number)
                yield
                if page[header] in (_INDEX_LEAF, _TABLE_LEAF):
                    break
                below += [_number_at(page, at) for at in (*_cells(page, header), header + 8)]
            level = below

    def _roots(self) -> Iterator[int]:
        """Yield the root page of each table and index. Call this while `sqlite_schema` is the only b-tree marked."""
        for number in self._tree_pages():
            page, header = self._read(number), _header_of(number)
            for at in _cells(page, header) if page[header] == _TABLE_LEAF else ():
                start, local, rest = _payload(page, at, _TABLE_LEAF)
                chain = self._chain(_number_at(page, start + local), rest) if rest else ()
                if root := _root_in(b"".join([page[start : start + local], *(each[4:] for _, each in chain)])):
                    yield root

    def _tree_pages(self) -> Iterator[int]:
        number = 0
        while (number := self._kinds.find(_TREE, number + 1)) > 0:
            yield number

    def _chain(self, number: int, size: int) -> Iterator[tuple[int, bytes]]:
        """
        Follow the overflow chain that starts at page `number` and holds `size` bytes. Yield (number, content) pairs.
        """
        for _ in range(0, size, _OVERFLOW_BYTES):
            self._mark(number, _OTHER)
            page = self._read(number)
            yield number, page
            number = _number_at(page, 0)

    def _find_ends_of_rows(self) -> Iterator[None]:
        if self._kinds.count(_OTHER) == len(self._ends):
            # The remaining pages are all freelist trunks, so there are no overflow pages.
            return
        for number in self._tree_pages():
            page, header = self._read(number), _header_of(number)
            kind = page[header]
            length_at = 4 if kind == _INDEX_INTERIOR else 0
            cells = _cells(page, header) if _may_overflow(page, header) else ()
            for at in [at for at in cells if page[at + length_at] > 0x7F]:
                start, local, rest = _payload(page, at, kind)
                if rest % _OVERFLOW_BYTES:
                    last = 0
                    for last, _ in self._chain(_number_at(page, start + local), rest):  # noqa: B007
                        yield
                    self._ends[last] = 4 + rest % _OVERFLOW_BYTES
            yield


def _header_of(number: int) -> int:
    return _FILE_HEADER_BYTES if number == 1 else 0


def _number_at(page: bytes, at: int) -> int:
    return int.from_bytes(page[at : at + 4])


def _pointers_at(page: bytes, header: int) -> int:
    return header + (8 if page[header] >= _INDEX_LEAF else 12)


def _cells(page: bytes, header: int) -> tuple[int, ...]:
    """Return the offset of each cell in a b-tree page."""
    return struct.unpack_from(f">{page[header + 3] << 8 | page[header + 4]}H", page, _pointers_at(page, header))


def _may_overflow(page: bytes, header: int) -> bool:
    """
    Cheaply test whether a b-tree page may contain a cell with overflow pages. False is definite.

    This doesn't visit the cells. A cell with overflow pages is longer than `_MIN_LOCAL`, so it covers two whole sectors
    of 128 bytes in which no cell starts.
    """
    kind, _, count, content, _ = _TREE_HEADER.unpack_from(page, header)
    if kind == _TABLE_INTERIOR or count < len(_SECTORS) // 2:
        # With few cells, visiting them is quicker.
        return bool(kind != _TABLE_INTERIOR)
    at = _pointers_at(page, header)
    pointers = page[at : at + 2 * count]
    if pointers[::2].translate(None, _HIGH_BYTES):
        return True  # A pointer is beyond the page, so let the caller fail on it.
    # Doubling all pointers at once puts each one's sector into its high byte.
    sectors = (int.from_bytes(pointers) << 1).to_bytes(2 * count)[::2]
    return len(_SECTORS[content >> 7 :].translate(None, sectors)) >= 2


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Decode the SQLite varint at offset `at`. Return its value and the offset after it."""
    value = 0
    for stop in range(at + 1, at + 9):
        byte = data[stop - 1]
        value = value << 7 | byte & 0x7F
        if byte < 0x80:
            return value, stop
    return value << 8 | data[at + 8], at + 9


def _payload(page: bytes, at: int, kind: int) -> tuple[int, int, int]:
    """Return a cell's payload offset, the number of payload bytes in this page, and the number in overflow pages."""
    if kind == _TABLE_INTERIOR:
        return _varint(page, at + 4)[1], 0, 0
    size, start = _varint(page, at + 4 if kind == _INDEX_INTERIOR else at)
    limit = _MAX_LOCAL_OF_INDEX
    if kind == _TABLE_LEAF:
        start, limit = _varint(page, start)[1], _MAX_LOCAL_OF_TABLE
    if size <= limit:
        return start, size, 0
    local = _MIN_LOCAL + (size - _MIN_LOCAL) % _OVERFLOW_BYTES
    local = local if local <= limit else _MIN_LOCAL
    return start, local, size - local


def _root_in(record: bytes) -> int:
    """
    Return the root page number from a `sqlite_schema` record, or 0 for a view or trigger.

    It is the fourth column, after three text columns.
    """
    start, at = _varint(record, 0)
    for _ in range(3):
        text_type, at = _varint(record, at)
        start += (text_type - 13) // 2
    # Serial types 1 to 5 are integers of these lengths. Serial type 8 is the constant 0.
    return int.from_bytes(record[start : start + {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 8: 0}[record[at]]])


def _blank_tree_page(page: bytes, header: int) -> bytes:
    kind, block, count, content, fragment_bytes = _TREE_HEADER.unpack_from(page, header)
    gap = _pointers_at(page, header) + 2 * count
    if not block and not fragment_bytes:
        return b"".join([page[:gap], ZEROS[gap:content], page[content:]])
    blank, blocks = bytearray(page), {}
    blank[gap:content] = ZEROS[gap:content]
    while block and block not in blocks:
        following, size = _TWO_SHORTS.unpack_from(page, block)
        blank[block + 4 : block + size] = ZEROS[block + 4 : block + size]
        blocks[block], block = size, following
    if fragment_bytes:
        for start, stop in _fragments(page, kind, content, [*_cells(page, header), *blocks], blocks, fragment_bytes):
            blank[start:stop] = ZEROS[start:stop]
    return bytes(blank)


def _fragments(
    page: bytes, kind: int, stop: int, starts: list[int], blocks: dict[int, int], left: int
) -> Iterator[tuple[int, int]]:
    """
    Yield (start, stop) of each fragment, that is, each gap between cells and freeblocks, from offset `stop` on.

    The page header records only the fragments' total size, which is passed as `left`.
    """
    for at in sorted(starts):
        if at > stop:
            yield stop, at
            left -= at - stop
            if not left:
                return
        size = page[at]
        # The two middle cases are fast paths of the last one: for a short key, and for a short row with a rowid below
        # 2**21.
        if at in blocks:
            stop = at + blocks[at]
        elif kind == _INDEX_LEAF and 2 < size < 0x80:
            stop = at + 1 + size
        elif kind == _TABLE_LEAF and size < 0x80 and page[at + 1] & page[at + 2] & page[at + 3] < 0x80:
            stop = at + size + (2 if page[at + 1] < 0x80 else 3 if page[at + 2] < 0x80 else 4)
        else:
            start, local, rest = _payload(page, at, kind)
            stop = max(start + local + (4 if rest else 0), at + _MIN_CELL_BYTES)
    yield stop, PAGE_BYTES

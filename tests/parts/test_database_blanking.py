"""The survey skips the cells of most pages, and a snapshot has the same bytes as if it had visited them all."""

import contextlib
import random

import apsw
import pytest

from tests.support.seeds import seeds
from txraft.parts.database import blanking
from txraft.parts.database.pages import PAGE_BYTES, MemoryFile, Pages

SCHEMA = """
    PRAGMA secure_delete=OFF;
    CREATE TABLE plain (name);
    CREATE INDEX by_name ON plain (name);
    CREATE TABLE keyed (name PRIMARY KEY) WITHOUT ROWID;
"""


def random_file(seed, long_share=0.01):
    """Return a database with a few long rows among narrow ones. Deletions have left freeblocks and fragments."""
    rng = random.Random(seed)
    with contextlib.closing(apsw.Connection(":memory:")) as connection:
        connection.execute(SCHEMA).fetchall()
        for _ in range(6000):
            length = rng.choice([990, 4040, 4560, 8200]) if rng.random() < long_share else 0
            name = rng.randbytes(length + rng.randrange(40))
            table = rng.choice(["plain", "keyed"])
            connection.execute(f"REPLACE INTO {table} VALUES (?)", (name,))
            if rng.random() < 0.02:
                connection.execute(f"DELETE FROM {table} WHERE substr(name, 2, 1) = ?", (rng.randbytes(1),))
        return connection.serialize("main")


def chunks_of(data):
    pages = Pages(MemoryFile())
    pages.extend(data)
    return [*pages.chunks(is_sparse=True)]


def with_dirty_ends(data):
    """Fill the zeros at the end of each row's last overflow page, so that a missed row shows."""
    pages = [data[at : at + PAGE_BYTES] for at in range(0, len(data), PAGE_BYTES)]
    return b"".join(
        page.rstrip(b"\0").ljust(PAGE_BYTES, b"x") if not any(page[:4]) and any(page[4:6]) else page for page in pages
    )


@pytest.mark.parametrize("seed", seeds(2, 20))
def test_skipping_cells_changes_no_byte(seed, monkeypatch):
    data = with_dirty_ends(random_file(seed))
    chunks = chunks_of(data)
    monkeypatch.setattr(blanking, "_may_overflow", lambda page, header: page[header] != blanking._TABLE_INTERIOR)
    assert chunks == chunks_of(data)


def leaf_with(pointers):
    header = blanking._TREE_HEADER.pack(blanking._INDEX_LEAF, 0, len(pointers), min(pointers), 0)
    return b"".join([header, *(at.to_bytes(2) for at in pointers)]).ljust(PAGE_BYTES, b"\0")


def test_the_shortest_cell_with_overflow_pages_is_found_at_each_offset():
    length = 2 + blanking._MIN_LOCAL + 4
    for at in range(300, PAGE_BYTES - length + 1):
        assert blanking._may_overflow(leaf_with([*range(at, 299, -60), *range(at + length, PAGE_BYTES, 60)]), 0)


@pytest.mark.parametrize("pointer", [PAGE_BYTES, 0x8200, 0xFFFF])
def test_a_page_with_a_pointer_beyond_its_end_is_not_skipped(pointer):
    pointers = [*range(300, PAGE_BYTES, 60)]
    assert not blanking._may_overflow(leaf_with(pointers), 0)
    assert blanking._may_overflow(leaf_with([*pointers, pointer]), 0)


def test_most_pages_of_narrow_rows_are_skipped():
    data = random_file(0, long_share=0)
    pages = [data[at : at + PAGE_BYTES] for at in range(PAGE_BYTES, len(data), PAGE_BYTES)]
    full = [page for page in pages if page[0] and len(blanking._cells(page, 0)) > 20]
    assert len(full) > 30
    assert sum(blanking._may_overflow(page, 0) for page in full) < len(full) / 4

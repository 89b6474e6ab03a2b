"""A `Store` without a machine, and a second implementation of its digests."""

import contextlib
import datetime as dt
import random
import struct
import time
from types import SimpleNamespace

import xxhash

from txraft.parts.database.store import Store


def new_store(schema, directory=None, revision=9, max_bytes=1 << 30):
    part = SimpleNamespace(_txraft_declared=(schema, max_bytes), _txraft_revision=revision)
    part.now, part.random = dt.datetime(2030, 1, 1, tzinfo=dt.UTC), random.Random(0)
    store = Store(part)
    store.directory = directory and str(directory)
    store.create(schema)
    return store


@contextlib.contextmanager
def in_command(store, depth=1):
    store.begin(depth)
    try:
        yield
        store.commit(depth)
    except BaseException:
        store.rollback(depth)
        raise


def run(store, sql, *parameters):
    """Run a statement as a command."""
    with in_command(store):
        return store.execute(sql, parameters)[0]


def check(store, scans=False):
    """Return the digests of a check, and what `Sums.learn` takes."""
    with store.sums.reading(scans, time.process_time) as scanned:
        return store.digests(int), scanned


def learn(store):
    assert store.sums.learn(check(store)[1]) == []
    return store


def restore(store, chunks):
    receiver = store.receiver(store.directory)
    for chunk in chunks:
        receiver.add(chunk)
    store.install(receiver.finish())


def quoted(name):
    return '"' + name.replace('"', '""') + '"'


# -- the oracle. It follows docs/formats.md and msgpack's specification, and shares no code with txraft


class Text(bytes):
    """A text, which needn't be UTF-8."""


def documented_digests(store):
    raw, digests = store.connection.raw, {}
    for _, name, kind, _, has_no_rowid, _ in raw.execute("PRAGMA main.table_list").fetchall():
        if kind == "table" and name != "sqlite_schema":
            stored = [quoted(row[1]) for row in raw.execute(f"PRAGMA table_xinfo({quoted(name)})") if row[6] != 2]
            digests[name.encode().lower().decode()] = _digest(_rows(raw, name, ["_rowid_"][has_no_rowid:] + stored))
    return digests


def _rows(raw, name, columns):
    terms = [f"typeof({each}) = 'text', iif(typeof({each}) = 'text', CAST({each} AS BLOB), {each})" for each in columns]
    return [
        [Text(value) if is_text else value for is_text, value in zip(row[::2], row[1::2], strict=True)]
        for row in raw.execute(f"SELECT {', '.join(terms)} FROM {quoted(name)} NOT INDEXED")
    ]


def _digest(rows):
    if any(type(each) is Text and each.decode(errors="ignore").encode() != each for row in rows for each in row):
        rows = [
            [Text(f"t{each.hex().upper()}", "ascii") if type(each) is Text else each for each in row] for row in rows
        ]
    return (sum(int(xxhash.xxh3_128_hexdigest(_packed(row)), 16) for row in rows) % 2**128).to_bytes(16, "big")


def _packed(value):
    match value:
        case None:
            return b"\xc0"
        case float():
            return b"\xcb" + struct.pack(">d", value)
        case int() if -32 <= value < 128:
            return struct.pack("b", value)
        case int():
            return _shortest(0xCC, "BHIQ", value) if value > 0 else _shortest(0xD0, "bhiq", value)
        case Text():
            return (bytes([0xA0 + len(value)]) if len(value) < 32 else _shortest(0xD9, "BHI", len(value))) + value
        case bytes():
            return _shortest(0xC4, "BHI", len(value)) + value
    head = bytes([0x90 + len(value)]) if len(value) < 16 else _shortest(0xDC, "HI", len(value))
    return head + b"".join(map(_packed, value))


def _shortest(first_tag, codes, number):
    for tag, code in enumerate(codes, first_tag):
        with contextlib.suppress(struct.error):
            return struct.pack(f">B{code}", tag, number)
    raise OverflowError(number)

"""The hash by which the snapshots of a machine without digests are compared."""

import base64
import bz2
import gzip
import itertools
import json
import lzma
import marshal
import os
import pickle
import random
import socket
import zlib

import msgspec
import pytest

from txraft.deploy.replicas.snapshot_hash import SnapshotHash, SnapshotHasher

STATE = {"total": 5020, "names": ["tea", "milk"]}
TEXT = json.dumps(STATE).encode()


def hashed(*chunks):
    hasher = SnapshotHasher(0, lambda seconds: None, lambda: 0.0)
    assert [*hasher.read(lambda: chunks, lambda: None)] == [*chunks]
    return msgspec.msgpack.decode(hasher.summary(), type=SnapshotHash)


def test_neither_the_order_nor_the_chunks_count():
    rng = random.Random(0)
    names = [f"name {number},".encode() for number in range(30_000)]
    assert hashed(b"".join(names)).value == hashed(b"", *map(memoryview, rng.sample(names, len(names)))).value


def test_the_order_and_the_chunks_count_for_the_ordinary_hash():
    assert hashed(b"ab", b"c").exact == hashed(b"ab", memoryview(b"c")).exact
    assert len({hashed(*each).exact for each in ([b"ab", b"c"], [b"ba", b"c"], [b"a", b"bc"])}) == 3


def test_numbers_with_other_digits_have_other_hashes():
    numbers = [
        bytes(each) for size in range(6) for each in itertools.combinations_with_replacement(b"0123456789", size)
    ]
    assert len({hashed(each).value for each in numbers}) == len(numbers)


def test_one_other_byte_in_a_large_snapshot_counts():
    data = random.Random(0).randbytes(200_000)
    assert len({hashed(data[:100_000] + bytes([byte]) + data[100_000:]).value for byte in range(0, 256, 5)}) == 52


@pytest.mark.parametrize(
    "chunks",
    [
        *([pickle.dumps(STATE, protocol)] for protocol in (0, 2, 3, 4, 5)),
        *([module.compress(TEXT)] for module in (gzip, zlib, bz2, lzma)),
        [marshal.dumps(STATE)],
        [b"version 2\n" + pickle.dumps(STATE)],
        [b"version 2", zlib.compress(TEXT)],
        [base64.b64encode(pickle.dumps(STATE))],
    ],
)
def test_pickled_or_compressed_bytes_are_not_compared(chunks):
    assert "pickled or compressed" in hashed(*chunks).problem


@pytest.mark.parametrize(
    "chunks", [[], [b""], [b"5020"], [TEXT], [repr(STATE).encode()], [msgspec.msgpack.encode(STATE)]]
)
def test_plain_formats_are_compared(chunks):
    assert not hashed(*chunks).problem


def test_a_snapshot_that_names_its_host_or_process_is_not_compared(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "db-12.example.org")
    monkeypatch.setattr(os, "getppid", lambda: 4711)
    assert hashed(b'{"host": "db-12"}', TEXT * 100).problem
    assert hashed(TEXT * 100, b" pid=4711").problem
    assert not hashed(b'{"host": "db-123", "total": 47110}').problem
    assert not hashed(TEXT * 100, b" db-12 ", TEXT * 100).problem

"""A server's start verifies all records of its log, and decodes only those that it needs."""

from __future__ import annotations

import random

import pytest

from tests.support.counting_calls import counted
from tests.support.snapshot_cases import meta
from tests.support.storage_cases import SNAPSHOTS, entries, run
from tests.support.storage_steps import SnapshotServer
from txraft.core.log import EntryKind
from txraft.errors import DamagedLog
from txraft.storage.store import StartNeeds

NEEDS = StartNeeds(keep_entries=10, is_timed=b"timed".__eq__)


def server_with(count, segment_bytes=1 << 16):
    server = SnapshotServer()
    server.segment_bytes = segment_bytes
    server.open()
    for index in range(1, count + 1):
        server.write(None, run(index, [b"entry %d." % index]))
    return server


def restart(server, needs=NEEDS):
    server.crash(keep="all")
    return server.open(needs=needs)


def damage(server, path, text):
    handle = server.disk.open(path)
    offset = server.disk.pread(handle, 0, server.disk.size(handle)).index(text)
    server.disk.pwrite(handle, offset, b"?")


@pytest.mark.parametrize("segment_bytes", [1 << 14, 1 << 16])
def test_the_records_that_a_snapshot_covers_are_not_decoded(segment_bytes):
    server = server_with(600, segment_bytes)
    server.take(590)
    with counted(lambda frame: frame.f_code.co_name) as calls:
        recovered = restart(server)
    assert [index for index, _, _ in entries(recovered.runs)] == [*range(580, 601)]
    assert 21 <= calls["decode_record"] < 60


def test_damage_in_a_record_that_is_not_decoded_is_found():
    server = server_with(100)
    server.take(100)
    damage(server, server.segments()[0], b"entry 7.")
    with pytest.raises(DamagedLog, match="this record is damaged"):
        restart(server)


def test_the_entries_after_an_older_snapshot_are_read_if_the_newest_is_damaged():
    server = server_with(100)
    server.take(40)
    server.take(100)
    damage(server, max(path for path in server.disk.file_names() if path.startswith(SNAPSHOTS)), b"state at 100")
    recovered = restart(server)
    assert recovered.snapshot.meta.last_index == 40
    assert [index for index, _, _ in entries(recovered.runs)] == [*range(30, 101)]


@pytest.mark.parametrize(
    ("kind", "command", "base_index"),
    [(EntryKind.CHECK, b"timed", 0), (EntryKind.CHECK, b"report", 40), (EntryKind.COMMAND, b"timed", 40)],
)
def test_all_entries_are_read_before_a_timed_snapshot(kind, command, base_index):
    server = server_with(49)
    server.write(None, run(50, [b"before", command, b"after"], kind=kind))
    server.take(51)
    assert restart(server).base_index == base_index


def test_all_entries_are_read_after_a_recent_change_of_the_members():
    assert [NEEDS.wanted_index(meta(100, membership_index=index)) for index in (1, 89, 90, 100)] == [89, 89, 0, 0]


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(30))
def test_the_needed_entries_are_those_of_a_full_read_however_leaders_have_replaced_them(seed):
    rng = random.Random(seed)
    server = server_with(5, rng.choice([1024, 2048, 1 << 14]))
    term, next_index = 1, 6
    for _ in range(80):
        if rng.random() < 0.15:
            term += 1
            next_index = max(2, next_index - rng.randrange(25))
        runs = []
        for _ in range(rng.choice([1, 1, 3])):
            runs.append(run(next_index, [rng.randbytes(3) for _ in range(rng.randint(1, 4))], term))
            next_index = runs[-1].last_index + 1
        server.write(None, *runs)
    written = server.acknowledged[2]
    index = rng.randrange(next_index // 2, next_index)
    server.take(index)
    for keep in range(0, 40, 3):
        recovered = restart(server, StartNeeds(keep, bool))
        base_index = recovered.base_index
        assert base_index <= max(0, index - keep - 1)
        assert recovered.base_term == (written[base_index - 1][1] if base_index else 0)
        assert entries(recovered.runs) == written[base_index:]
    restart(server, StartNeeds(0, bool))
    server.compact(index + 1)
    server.crash()
    assert server.look() == server.acknowledged

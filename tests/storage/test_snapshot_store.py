"""Snapshots on disk: a complete one is durable and intact, whatever crashes, fails or is damaged."""

from __future__ import annotations

import contextlib
import dataclasses
import errno

import pytest
from twisted.logger import LogLevel
from zope.interface.verify import verifyObject

from tests.support.snapshot_cases import CHUNKS, DIRECTORY, Server, encoded, meta
from txraft.core.snapshot import Extra
from txraft.errors import DamagedSnapshot, ProtocolError, StorageError
from txraft.interfaces import IPartialSnapshot, ISnapshotReader, ISnapshotStore, ISnapshotWriter, Snapshot
from txraft.node.machine.state import State, prepare
from txraft.storage.snapshot_file import verify
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.disk import Halted


@pytest.fixture
def server():
    return Server()


def test_parts_provide_their_interfaces(server):
    assert verifyObject(ISnapshotStore, server.store)
    assert verifyObject(ISnapshotWriter, server.store.begin(meta()))
    snapshot = server.take(meta())
    assert verifyObject(ISnapshotReader, server.wait(server.store.open(snapshot)))
    assert verifyObject(IPartialSnapshot, server.wait(server.store.receive(encoded(meta(9))[1])))


def test_a_snapshot_is_there_after_a_restart_with_all_that_was_written(server):
    data, expected = encoded()
    assert server.take(meta()) == expected
    server.crash(keep="none")
    assert server.start() == expected
    assert server.chunks(expected) == CHUNKS
    assert server.content(expected) == data


def test_a_start_with_a_lower_snapshot_keep_removes_older_snapshots(server):
    """This makes room on a full disk, which a new snapshot couldn't do."""
    for index in (5, 6):
        server.take(meta(index))
    server.keep = 1
    server.disk.fill()
    server.start()
    assert server.indexes() == [6]
    assert [snapshot.meta.last_index for snapshot in server.store.kept()] == [6]


def test_a_snapshot_without_chunks_is_valid(server):
    snapshot = server.take(meta(), [])
    assert server.chunks(snapshot) == []


def test_a_snapshot_written_by_a_child_is_used_after_adopt(server):
    writer = server.store.begin(meta())
    server.store.begin(meta()).write_here([], CHUNKS, lambda: None)  # the child has copies of the parent's objects
    assert server.indexes() == []
    assert server.wait(writer.adopt()) == encoded()[1]


def test_adopt_fails_if_the_child_wrote_nothing(server):
    with pytest.raises(StorageError, match="no such file"):
        server.wait(server.store.begin(meta()).adopt())
    assert server.indexes() == []


def test_adopt_refuses_a_snapshot_with_another_header(server):
    writer = server.store.begin(meta(time_ms=1))
    server.store.begin(meta(time_ms=2)).write_here([], CHUNKS, lambda: None)
    with pytest.raises(DamagedSnapshot, match="time_ms=2"):
        server.wait(writer.adopt())
    assert server.disk.file_names() == []


def test_a_snapshot_is_read_back_before_it_is_used(server):
    """S07, S11."""
    writer = server.store.begin(meta())
    server.store.begin(meta()).write_here([], CHUNKS, lambda: None)
    path = server.disk.file_names()[0]
    data = server.disk.read_file(path)
    server.disk.write_file(path, data.replace(b"first", b"fiRst"))
    with pytest.raises(DamagedSnapshot):
        server.wait(writer.adopt())
    assert (server.indexes(), server.disk.file_names()) == ([], [])


def test_a_cancelled_snapshot_leaves_no_file(server):
    writer = server.store.begin(meta())
    server.wait(writer.write(b"x"))
    server.wait(writer.abort())
    assert server.disk.file_names() == []
    with pytest.raises(StorageError, match="cancelled"):
        server.wait(writer.commit())


def test_the_newest_are_kept(server):
    for index in (3, 5, 9):
        server.take(meta(index))
    assert server.indexes() == [9, 5]
    assert len(server.disk.file_names()) == 2
    assert server.start().meta.last_index == 9
    assert server.indexes() == [9, 5]


def test_a_second_snapshot_at_the_same_entry_replaces_the_first(server):
    server.take(meta(3), [b"old"])
    again = server.take(meta(3), [b"new"])
    assert server.indexes() == [3]
    assert server.chunks(again) == [b"new"]


def test_a_snapshot_that_is_being_read_can_be_read_to_its_end(server):
    data, old = encoded(meta(3))
    server.take(meta(3))
    reader = server.wait(server.store.open(old))
    for index in (5, 9):
        server.take(meta(index))
    assert server.wait(reader.read(0, len(data))) == data
    with pytest.raises(StorageError, match="this snapshot was deleted"):
        server.wait(server.store.open(old))


def test_a_damaged_newest_snapshot_is_logged_and_the_one_before_is_used(server, logged):
    """S11: damage to each byte."""
    server.take(meta(3))
    newest = server.take(meta(5), [b"a few", b"bytes"])
    path = server.disk.file_names()[1]
    data = server.disk.read_file(path)
    for at in range(len(data)):
        server.disk.write_file(path, data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
        assert server.start().meta.last_index == 3, at
        assert path in server.store.problem
    errors = [event for event in logged if event["log_level"] is LogLevel.error]
    assert len(errors) == len(data)
    server.disk.write_file(path, data)
    assert server.start() == newest
    assert server.store.problem == ""


def test_a_cut_newest_snapshot_is_replaced_by_the_one_before(server):
    server.take(meta(3))
    server.take(meta(5), [b"bytes"])
    path = server.disk.file_names()[1]
    data = server.disk.read_file(path)
    for stop in range(len(data)):
        server.disk.write_file(path, data[:stop])
        assert server.start().meta.last_index == 3, stop


def test_a_new_snapshot_deletes_damaged_ones(server):
    server.take(meta(3))
    server.disk.write_file(f"{DIRECTORY}/{5:020d}-{2:020d}.snapshot", b"not a snapshot")
    server.start()
    server.take(meta(4))
    assert server.indexes() == [4, 3]
    assert len(server.disk.file_names()) == 2
    assert server.store.problem == ""


def test_a_renamed_snapshot_is_refused(server):
    """D07."""
    server.take(meta(3))
    (path,) = server.disk.file_names()
    server.disk.write_file(path.replace("3-", "4-"), server.disk.read_file(path))
    assert server.start().meta.last_index == 3
    assert "entry 3, which doesn't match its file name" in server.store.problem


def test_a_start_removes_incomplete_snapshots(server):
    """S14."""
    server.take(meta(3))
    for name in (f"{9:020d}-{2:020d}.tmp", f"{3:020d}-{2:020d}-100-{'ab' * 32}.part"):
        server.disk.write_file(f"{DIRECTORY}/{name}", b"half")
    server.start()
    assert len(server.disk.file_names()) == 1


# -- snapshots of other servers


def test_a_received_snapshot_is_used_when_it_is_complete(server):
    data, offer = encoded()
    assert server.receive(data, offer) == offer
    server.crash(keep="none")
    assert server.start() == offer
    assert server.chunks(offer) == CHUNKS


def test_a_transfer_continues_where_it_stopped(server):
    """S06: the receiver restarts after each chunk."""
    data, offer = encoded()
    while True:
        partial = server.wait(server.store.receive(offer))
        if partial.offset == len(data):
            break
        server.wait(partial.append(partial.offset, data[partial.offset : partial.offset + 500]))
        server.crash(keep="all")
        server.start()
    assert server.wait(partial.commit()) == offer


def test_two_transfers_are_never_mixed(server):
    """S06: another leader has a different snapshot of the same entry."""
    data, offer = encoded()
    other_data, other_offer = encoded(chunks=[b"other"] * 900)
    partial = server.wait(server.store.receive(offer))
    server.wait(partial.append(0, data[:2000]))
    server.wait(partial.close())
    assert server.wait(server.store.receive(other_offer)).offset == 0
    assert server.receive(other_data, other_offer) == other_offer


@pytest.mark.parametrize("also_fails", [False, True])
def test_after_a_failed_sync_a_transfer_starts_again(server, also_fails):
    """S14, D02: the next sync would succeed, but the data that the first one lost isn't on disk."""
    data, offer = encoded()
    server.disk.fail("fsync")
    if also_fails:
        server.disk.fail("unlink")
    with pytest.raises(StorageError):
        server.receive(data, offer)
    partial = server.wait(server.store.receive(offer))
    assert partial.offset == 0
    server.wait(partial.close())
    assert server.receive(data, offer) == offer
    server.crash(keep="none")
    assert server.start() == offer


def test_a_file_that_could_not_be_removed_goes_before_the_next_snapshot(server):
    """S14."""
    for call in ("pwrite", "unlink"):
        server.disk.fail(call)
    with pytest.raises(StorageError):
        server.take(meta(3))
    assert [name[-4:] for name in server.disk.file_names()] == [".tmp"]
    newest = server.take(meta(9))
    assert server.disk.file_names() == [server.store._directory.path_of(newest.meta)]


def test_bytes_at_a_wrong_offset_are_refused(server):
    data, offer = encoded()
    partial = server.wait(server.store.receive(offer))
    server.wait(partial.append(0, data[:100]))
    for offset, piece in ((0, data[:100]), (200, data[200:300]), (100, b""), (100, data[100:] + b"x")):
        with pytest.raises(ProtocolError, match="the next byte should be 100"):
            partial.append(offset, piece)
    assert partial.offset == 100


def test_a_damaged_transfer_is_refused_and_can_be_repeated(server):
    """S11."""
    data, offer = encoded()
    for wrong in (
        data.replace(b"first", b"fiRst"),
        data[:-1] + b"\0",
        encoded(chunks=[*CHUNKS[:3], bytes(699), b""])[0][: len(data)].ljust(len(data), b"x"),
    ):
        with pytest.raises(ProtocolError, match="not the snapshot that was offered"):
            server.receive(wrong, offer)
        assert server.disk.file_names() == []
    assert server.receive(data, offer) == offer


def test_damage_to_any_byte_of_a_transfer_is_noticed(server):
    """S11: damaged on the network, or on the sender's disk after it was verified there."""
    data, offer = encoded(chunks=[b"a few", b"bytes"])
    for at in range(len(data)):
        for bit in (1 << at % 8, 255):
            with pytest.raises(ProtocolError, match="not the snapshot that was offered"):
                server.receive(data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :], offer)
            assert (server.indexes(), server.disk.file_names()) == ([], []), at
    assert server.receive(data, offer) == offer


def test_a_reader_notices_a_byte_that_changed_on_disk(server):
    """S11, D18: no state machine gets any of it."""
    snapshot = server.take(meta(), [b"a few", b"bytes"])
    [path] = server.disk.file_names()
    data = server.disk.read_file(path)
    for at in range(len(data)):
        server.disk.write_file(path, data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :])
        machine = RecordingMachine()
        with pytest.raises(DamagedSnapshot, match="damaged"):
            server.wait(prepare(server.store, State(machine), snapshot))
        assert machine.commands == []


def test_check_drops_a_damaged_snapshot(server):
    """S11, D18."""
    server.take(meta(3))
    snapshot = server.take(meta(5))
    assert server.wait(server.store.check(snapshot))
    path = server.disk.file_names()[1]
    server.disk.write_file(path, server.disk.read_file(path).replace(b"first", b"fiRst"))
    server.disk.fail("pread")
    with pytest.raises(StorageError, match="Input/output"):
        server.wait(server.store.check(snapshot))
    assert server.indexes() == [5, 3]
    assert not server.wait(server.store.check(snapshot))
    assert server.indexes() == [3]
    assert path in server.store.problem
    assert server.wait(server.store.check(snapshot)), "nobody needs it"
    assert server.take(meta(5)) == snapshot
    assert (server.indexes(), server.store.problem) == ([5, 3], "")
    data, _ = encoded(meta(5), [b"others"])
    server.disk.write_file(path, data)
    assert not server.wait(server.store.check(snapshot))
    assert "not the snapshot that was written" in server.store.problem


def test_an_intact_snapshot_other_than_the_offered_one_is_refused(server):
    data, offer = encoded(meta(7))
    with pytest.raises(ProtocolError, match="not the snapshot that was offered"):
        server.receive(data, Snapshot(meta(8), offer.size, offer.digest))
    assert server.indexes() == []


def test_an_offer_older_than_our_own_snapshot_is_refused(server):
    """S03."""
    server.take(meta(7))
    for index in (6, 7):
        with pytest.raises(ProtocolError, match="has one at entry 7"):
            server.wait(server.store.receive(encoded(meta(index))[1]))


# -- crashes and failures


def steps(server, received=True):
    """Take and receive snapshots. Yield after each what is acknowledged."""
    yield server.take(meta(3))
    yield server.take(meta(5), [b"child"])
    if received:
        data, offer = encoded(meta(8))
        yield server.receive(data, offer)
    yield server.take(meta(9))


def count_crash_points():
    server = Server()
    before = server.disk.calls.total()
    list(steps(server))
    return server.disk.calls.total() - before


CRASH_POINTS = count_crash_points()


@pytest.mark.gate
@pytest.mark.parametrize("keep", ["none", "some", "all"])
def test_crash_at_any_call_loses_no_complete_snapshot(keep):
    """S07, S14, D02: while a snapshot is written, received or committed, or an old one is deleted."""
    for seed in range(8) if keep == "some" else [0]:
        for point in range(1, CRASH_POINTS + 1):
            server = Server(seed)
            server.disk.halt_at(point)
            done = []
            with contextlib.suppress(Halted):
                done.extend(steps(server))  # keeps what came before the error
            server.crash(keep)
            newest = server.start()
            acknowledged = max([0, *(snapshot.meta.last_index for snapshot in done)])
            found = newest.meta.last_index if newest else 0
            assert acknowledged <= found, (seed, point)
            assert server.store.problem == "", (seed, point)
            assert not [name for name in server.disk.file_names() if name.endswith(".tmp")]
            # The server can also continue.
            server.take(meta(20))
            assert server.indexes()[0] == 20
            if newest:
                assert server.indexes()[1] == found


@pytest.mark.gate
@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("written", [0, 600])
def test_a_failed_call_costs_one_snapshot_and_no_other(error, written):
    """D08, S14: the disk is full at each call. The file is removed, and the next snapshot succeeds."""
    probe = Server()
    before = probe.disk.calls.copy()
    list(steps(probe))
    for call, count in sorted((probe.disk.calls - before).items()):
        for number in range(1, count + 1):
            server = Server()
            server.disk.fail(call, number, error, written)
            done = []
            with contextlib.suppress(StorageError):
                done.extend(steps(server))
            server.disk.mend()
            acknowledged = max([0, *(snapshot.meta.last_index for snapshot in done)])
            assert [0, *server.indexes()[::-1]][-1] >= acknowledged, (call, number)
            server.take(meta(20))
            assert server.start().meta.last_index == 20, (call, number)


def test_a_snapshot_is_refused_if_the_disk_has_no_room(server):
    """S10, D08: the log on the same disk needs the rest, which is a quarter of the snapshot's size."""
    chunks = [bytes(400_000)]
    server.take(meta(3), chunks)
    server.disk.free = 499_999
    with pytest.raises(StorageError, match="the log needs the 499999 bytes"):
        server.take(meta(5), chunks)
    assert server.indexes() == [3]
    assert len(server.disk.file_names()) == 1
    server.disk.free += 200
    server.take(meta(5), chunks)
    assert server.indexes() == [5, 3]


@pytest.mark.parametrize("extra", [None, Extra(3, 100)])
def test_a_snapshot_that_fits_is_written_however_large_the_last_one_was(server, extra):
    server.take(meta(3), [bytes(1 << 20)])
    server.disk.free = 500_000
    server.take(dataclasses.replace(meta(5), extra=extra), [bytes(100_000)])
    assert server.indexes() == [5, 3]


@pytest.mark.parametrize("since", ["snapshot", "start", "failure"])
def test_a_small_disk_keeps_space_for_a_small_snapshot(server, since):
    server.take(meta(3))
    server.disk.free = 60 << 20
    if since == "start":
        server.start()
    elif since == "snapshot":
        server.take(meta(4))
    else:
        server.wait(server.store.begin(meta(4)).abort())
    server.disk.fill()
    assert server.take(meta(5), [bytes(500_000)]).meta.last_index == 5


@pytest.mark.parametrize("restarts", [False, True])
def test_a_partial_snapshot_is_dropped_only_when_it_is_closed_and_passed(server, restarts):
    def is_left_after(index):
        server.store.drop_partial(index)
        server.wait(server.store.free_bytes())
        return bool(server.disk.file_names())

    partial = server.wait(server.store.receive(encoded(meta(9))[1]))
    assert is_left_after(9)
    server.wait(partial.close())
    if restarts:
        server.start()
    assert is_left_after(8)
    assert not is_left_after(9)


def test_the_first_snapshot_begins_however_full_the_disk_is(server):
    """Its size isn't known."""
    server.disk.free = 0
    assert server.take(meta(3)).meta.last_index == 3


def test_a_snapshot_stops_before_it_takes_the_room_of_the_log(server):
    """S10, D08: its size wasn't known before."""
    mebibytes = [bytes(1 << 20)] * 20
    server.disk.free = 3 << 20
    with pytest.raises(StorageError, match=f"the log needs the {3 << 20} bytes"):
        server.take(meta(3), mebibytes)
    assert (server.indexes(), server.disk.file_names()) == ([], [])
    assert server.take(meta(3), mebibytes[:7]).meta.last_index == 3


def test_a_continued_transfer_needs_room_for_the_rest_only(server):
    """S10, D08."""
    data, offer = encoded()
    server.disk.free = len(data) - 1
    with pytest.raises(StorageError, match=f"the rest of the offered snapshot needs about {len(data)} "):
        server.wait(server.store.receive(offer))
    server.disk.free = len(data)
    partial = server.wait(server.store.receive(offer))
    server.wait(partial.append(0, data[:500]))
    server.wait(partial.close())
    server.disk.free -= 500
    assert server.receive(data, offer) == offer


def test_a_read_error_at_the_start_is_no_reason_to_use_an_older_snapshot(server):
    server.take(meta(3))
    server.take(meta(5))
    server.disk.fail("pread")
    with pytest.raises(StorageError, match="Input/output"):
        server.start()


def test_verify_reports_its_progress(server):
    snapshot = server.take(meta(), [b"x" * 2_500_000])
    seen = []
    (path,) = server.disk.file_names()
    assert verify(server.disk, path, lambda done, size: seen.append((done, size))) == snapshot
    offsets, sizes = zip(*seen, strict=True)
    assert {offsets[-1], *sizes} == {snapshot.size}
    assert all(0 < stop - start <= 1 << 20 for start, stop in zip((0, *offsets), offsets, strict=False))


@pytest.mark.gate
def test_a_large_snapshot_is_synced_in_parts(server):
    """A write of the log on the same disk would have to wait for one long sync."""
    server.take(meta(), [b"x" * 100_000] * 300)
    assert server.disk.calls["fdatasync"] == 3

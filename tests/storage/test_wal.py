"""Writing the log: segments, the preparation of the next one, and the format."""

from __future__ import annotations

import contextlib
import errno
import random

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.support.storage_cases import entries, run
from txraft.errors import DamagedLog, NoSpace, StorageError
from txraft.formats import codec
from txraft.storage import segment as layout
from txraft.storage.files import Syncs
from txraft.storage.segment import BadHeader, SegmentHeader
from txraft.storage.wal import WriteAheadLog
from txraft.testing.world.disk import FakeDisk

LOG = "/log"
SPARE = "/log.next.tmp"


def make_wal(disk, segment_bytes=4096, log_id=77):
    return WriteAheadLog(disk, Syncs(disk, enabled=True), LOG, segment_bytes, log_id)


def recovered(disk, first_index=1):
    wal = make_wal(disk)
    runs = wal.recover(first_index)
    wal.close()
    return entries(runs)


class WriteAheadLogTests(SynchronousTestCase):
    def setUp(self):
        self.disk = FakeDisk(random.Random(1))
        self.wal = make_wal(self.disk)
        self.wal.create()

    def fill(self, first_index, stop_index, size=900):
        for index in range(first_index, stop_index):
            self.wal.append([run(index, [bytes([65 + index % 26]) * size])])

    def test_a_record_is_one_write_and_one_fdatasync(self):
        before = self.disk.calls.copy()
        self.wal.append([run(1, "abc"), run(4, "d", term=2)])
        self.assertEqual(self.disk.calls - before, {"pwrite": 1, "fdatasync": 1})

    def test_a_segment_has_its_length_before_its_first_record(self):
        self.assertEqual(len(self.disk.read_file("/log.0000000000000001")), 4096)

    def test_a_full_segment_is_followed_by_the_next(self):
        self.fill(1, 10)
        self.assertEqual(self.disk.file_names(), [f"/log.000000000000000{n}" for n in (1, 2, 3)])
        self.assertEqual([index for index, _, _ in recovered(self.disk)], list(range(1, 10)))

    def test_a_record_longer_than_a_segment_gets_a_longer_one(self):
        self.wal.append([run(1, [b"x" * 10_000])])
        self.wal.append([run(2, "y")])
        self.assertGreater(len(self.disk.read_file("/log.0000000000000002")), 10_000)
        self.assertEqual(len(recovered(self.disk)), 2)

    def test_a_segment_that_is_ready_costs_no_zeros_when_it_is_needed(self):
        self.fill(1, 4)
        self.wal.prepare()
        before = self.disk.calls.copy()
        self.fill(4, 5)
        spent = self.disk.calls - before
        self.assertEqual(spent["pwrite"], 3)  # header, seal, record
        self.assertNotIn("create", spent)

    def test_the_next_segment_is_filled_in_bounded_parts(self):
        self.wal = make_wal(FakeDisk(random.Random(1)), segment_bytes=1 << 22)
        self.wal.create()
        disk = self.wal._files
        syncs = disk.calls["fsync"]
        for number in range(1, 100):
            self.wal.append([run(number, [b"x" * 50_000])])
            before = len(disk.read_file(SPARE)) if SPARE in disk.file_names() else 0
            self.wal.prepare()
            if len(disk.read_file(SPARE)) == 1 << 22:
                break
            self.assertTrue(65_536 <= len(disk.read_file(SPARE)) - before <= 110_000)
        # It is synced in parts. One sync at the end would delay the next record.
        self.assertGreater(disk.calls["fsync"] - syncs, 12)
        # It is ready when this one is half full.
        self.assertLess(self.wal.segments[0].stop_offset, (1 << 21) + 110_000)

    def test_large_records_only_reserve_the_next_segment(self):
        self.wal = make_wal(disk := FakeDisk(random.Random(1)), segment_bytes=1 << 22)
        self.wal.create()
        before = disk.calls.copy()
        for number in range(1, 31):
            self.wal.append([run(number, [b"x" * 70_000])])
            self.wal.prepare()
        # The records, the first zeros, and the reservation.
        self.assertEqual(disk.calls - before, {"pwrite": 30 + 2, "fdatasync": 30, "create": 1, "fsync": 1})
        self.assertEqual(disk.read_file(SPARE), bytes(1 << 22))

    def test_what_a_failed_reservation_has_taken_need_not_be_freed_again(self):
        self.wal = make_wal(disk := FakeDisk(random.Random(1)), segment_bytes=1 << 20)
        self.wal.create()
        self.wal.prepare()
        self.wal.append([run(1, [b"x" * 70_000])])
        disk.fail("pwrite", error=errno.ENOSPC, written=900_000, under=SPARE)
        self.assertRaises(NoSpace, self.wal.prepare)
        missing = (1 << 20) - len(disk.read_file(SPARE))
        disk.fill(but_for=missing - 1)
        self.assertFalse(self.wal.complete_next())
        disk.fill(but_for=missing)
        self.assertTrue(self.wal.complete_next())
        self.assertEqual(disk.read_file(SPARE), bytes(1 << 20))

    def test_a_reused_segment_gets_real_zeros_also_for_large_records(self):
        """Reserving space leaves the old records in the file, and recovery would take them for damage."""
        self.wal = make_wal(disk := FakeDisk(random.Random(1)), segment_bytes=1 << 18)
        self.wal.create()
        for number in range(1, 5):
            self.wal.append([run(number, [b"x" * 70_000])])
        self.wal.release(4)
        self.assertIn(b"xxx", disk.read_file(SPARE))
        self.wal.prepare()
        self.wal.prepare()
        self.assertEqual(disk.read_durable(SPARE), bytes(1 << 18))

    def test_a_segment_that_is_needed_at_once_costs_few_syncs(self):
        """D14: the next write waits for them, such as the first one after a received snapshot."""
        self.wal = make_wal(FakeDisk(random.Random(1)), segment_bytes=1 << 22)
        self.wal.create()
        calls = self.wal._files.calls
        for work in (lambda: self.wal.reset(100), self.wal.complete_next):
            before = calls.copy()
            work()
            spent = calls - before
            self.assertLessEqual(sum(count for call, count in spent.items() if "sync" in call), 5, spent)

    def test_a_next_segment_that_is_ready_costs_nothing_more(self):
        self.wal.prepare()
        before = self.disk.calls.copy()
        self.wal.prepare()
        self.assertEqual(self.disk.calls - before, {})

    def test_a_gap_is_never_written(self):
        self.wal.append([run(1, "ab")])
        self.assertRaises(AssertionError, self.wal.append, [run(4, "d")])

    def test_released_segments_go_oldest_first_and_one_becomes_the_next(self):
        self.fill(1, 14)
        names = self.disk.file_names()
        self.wal.release(9)
        self.assertEqual(self.disk.file_names(), names[2:] + [SPARE])
        self.fill(14, 20)
        self.assertEqual(recovered(self.disk, first_index=9)[0][0], 7)
        self.assertEqual(recovered(self.disk, first_index=9)[-1][0], 19)

    def test_a_recycled_segment_holds_nothing_of_what_it_held(self):
        """D06."""
        self.fill(1, 8)
        self.wal.release(7)
        self.fill(8, 11)
        content = b"".join(self.disk.read_file(path) for path in self.disk.file_names())
        for index in (1, 2, 3):
            self.assertNotIn(bytes([65 + index]) * 20, content)
        self.assertIn(bytes([65 + 10]) * 20, content)

    def test_a_prepared_segment_is_kept_when_another_is_released(self):
        self.fill(1, 4)
        self.wal.prepare()
        self.fill(4, 7)
        self.wal.prepare()
        self.wal.release(4)
        before = self.disk.calls.copy()
        self.fill(7, 8)
        self.assertEqual((self.disk.calls - before)["pwrite"], 3)  # header, seal, record

    def test_the_seal_has_room_in_its_segment(self):
        for size in range(3500, 3560):
            disk = FakeDisk(random.Random(1))
            wal = make_wal(disk)
            wal.create()
            wal.append([run(1, [b"x" * size])])
            wal.append([run(2, [b"y" * 900])])
            for segment in wal.segments:
                self.assertEqual(len(disk.read_file(segment.path)), segment.size)

    def test_an_entry_that_is_needed_is_not_released(self):
        self.fill(1, 14)
        last_index = self.wal.segments[0].last_index
        self.wal.release(last_index)
        self.assertEqual(len(recovered(self.disk)), 13)
        self.wal.release(last_index + 1)
        self.assertEqual(recovered(self.disk, last_index + 1)[0][0], last_index + 1)

    def test_the_last_segment_is_never_released(self):
        self.fill(1, 14)
        self.wal.release(1000)
        self.assertEqual(recovered(self.disk, 14)[-1][0], 13)

    def test_a_log_that_begins_too_late_is_refused(self):
        self.fill(1, 14)
        self.wal.release(7)
        with self.assertRaisesRegex(DamagedLog, "entries 1 to . are missing"):
            recovered(self.disk)

    def test_a_crash_while_segments_are_released_leaves_no_gap(self):
        """D02."""
        for point in range(1, 12):
            for seed in range(6):
                self.disk = FakeDisk(random.Random(seed))
                self.wal = make_wal(self.disk, segment_bytes=1024)
                self.wal.create()
                self.fill(1, 8, size=400)
                self.disk.halt_at(point)
                with contextlib.suppress(Exception):
                    self.wal.release(7)
                self.disk.crash()
                self.assertEqual([index for index, _, _ in recovered(self.disk, 7)][-2:], [6, 7])


HEADER = SegmentHeader(log_id=2**64 - 1, sequence=3, first_index=17, previous_checksum=5)


def test_segment_header_comes_back_as_it_was():
    assert SegmentHeader.decode(HEADER.encode() + b"records") == HEADER


@pytest.mark.parametrize("bit", range(8))
def test_a_flipped_bit_in_a_segment_header_is_noticed(bit):
    for at in range(layout.HEADER_BYTES):
        data = bytearray(HEADER.encode())
        data[at] ^= 1 << bit
        with pytest.raises(BadHeader):
            SegmentHeader.decode(bytes(data))


def placed(payload, offset=528):
    record, _ = layout.encode_record(HEADER, offset, 99, payload)
    return bytes(offset) + record


def decoded(data, offset=528, header=HEADER):
    record = layout.decode_record_header(header, data, offset)
    return record and layout.decode_payload(header, data, offset, record)


PAYLOADS = [
    b"x",
    b"x" * 511,
    bytes(63),
    bytes(64),
    bytes(100_000),
    b"a" * 40 + bytes(3000) + b"b",
    (bytes(299) + b"x") * 10,
    bytes(64) + b"\1\0\0\0" * 16,
    bytes(range(256)) * 20,
    b"".join(bytes([n]) * 64 for n in range(256)),
]


@pytest.mark.parametrize("payload", PAYLOADS, ids=len)
def test_a_record_comes_back_as_it_was_and_is_aligned(payload):
    data = placed(payload)
    assert decoded(data) == payload
    assert len(data) == 528 + layout.extent(len(payload))
    assert len(data) % layout.ALIGNMENT == 0


@pytest.mark.parametrize("payload", PAYLOADS, ids=len)
def test_no_sector_of_a_record_is_nearly_zero(payload):
    """A sector of zeros means that it was never written. Damage to one byte can't look like that."""
    for offset in range(512, 1024, 16):
        data = placed(payload, offset)
        for sector in range(0, len(data), 512):
            part = data[max(sector, offset) : sector + 512]
            assert not part or len(part) - part.count(0) >= 4, (offset, sector)
        assert any(data[-4:])


def test_a_record_is_valid_only_at_its_place():
    """D07: not at another offset, in another segment, or in another log."""
    data = placed(b"payload")
    assert decoded(data) == b"payload"
    assert decoded(bytes(16) + data, 544) is None
    for header in (
        SegmentHeader(HEADER.log_id, 4, 17, 5),
        SegmentHeader(1, 3, 17, 5),
    ):
        assert decoded(data, header=header) is None


@pytest.mark.parametrize("payload", [b"x" * 40, bytes(90)], ids=["plain", "masked"])
def test_a_flipped_bit_in_a_record_is_noticed(payload):
    """D05: this includes the length, the previous checksum and the mask."""
    for at in range(528, len(placed(payload))):
        for bit in range(8):
            data = bytearray(placed(payload))
            data[at] ^= 1 << bit
            assert decoded(bytes(data)) is None


def test_a_damaged_length_is_never_used():
    """D05: the header's checksum is verified before its length is used."""
    data = bytearray(placed(b"x" * 40))
    data[528:532] = b"\xff\xff\xff\xff"
    assert layout.decode_record_header(HEADER, bytes(data), 528) is None


GOLDEN_FIELDS = bytes.fromhex("747872616674574c01000000ddccbbaa887766554433221102000000000000000700000000000000")
GOLDEN_HEADER = GOLDEN_FIELDS.ljust(508, b"\0") + bytes.fromhex("e17f084e")
GOLDEN_RECORD = bytes.fromhex(
    "5400000033223beeddccbbaaa2e10d35f64310ffec123810fb3b1999d65718f8fc1118f8fc1118f8fc1118f8fc1118f8fc11"
    "18f8fc1118f8fc1118f8fc1118f8fc1118f8fc1118f8fc1118f8fc1118f8fc1118f8fc1118f8fc1118f8fc1118f8fc1118f8"
    "00000000fc1118f854585245"
)
GOLDEN_SEAL = bytes.fromhex("00000000d29fbfeba2e10d3500000000")


def test_format_1_is_read_as_it_was_first_written():
    """D20: later versions must read these bytes, too."""
    header = SegmentHeader.decode(GOLDEN_HEADER)
    assert header == SegmentHeader(0x1122334455667788, 2, 7, 0xAABBCCDD)
    data = GOLDEN_HEADER + GOLDEN_RECORD + GOLDEN_SEAL
    assert codec.decode_record(decoded(data, 512, header)) == ([run(7, [b"a", bytes(70)], term=3)], 0)
    assert layout.decode_record_header(header, data, 512 + len(GOLDEN_RECORD)).is_seal


def test_a_segment_of_another_format_is_refused_and_says_so(monkeypatch):
    """D20."""
    disk = FakeDisk(random.Random(1))
    monkeypatch.setattr(layout, "FORMAT_VERSION", 2)
    make_wal(disk).create()
    monkeypatch.undo()
    with pytest.raises(StorageError, match=r"/log\.0000000000000001: has format 2, .* Run the version that wrote it"):
        recovered(disk)


@pytest.mark.parametrize("last_index", [3, 6], ids=["in the same segment", "in the next one"])
@pytest.mark.parametrize(("call", "written"), [("pwrite", 0), ("pwrite", 2500), ("rename", 0)])
def test_the_log_goes_on_whole_after_a_replacement_has_found_the_disk_full(call, written, last_index):
    disk = FakeDisk(random.Random(1))
    wal = make_wal(disk)
    wal.create()
    runs = [run(index, [b"x" * (1400 if index < 3 else 200)]) for index in range(1, last_index + 1)]
    wal.append(runs[:2])
    assert wal.complete_next()
    disk.fail(call, error=errno.ENOSPC, written=written)
    with pytest.raises(NoSpace):
        wal.replace(1, runs[:2])
    for each in runs[2:]:
        wal.append([each])
    assert len(wal.segments) == last_index // 3
    assert not any(disk.read_file(wal.segments[-1].path)[wal.segments[-1].stop_offset :])
    disk.crash("none")
    assert recovered(disk) == entries(runs)

"""A note on disk is whole, or is no note."""

from msgspec.msgpack import encode

from txraft.deploy.replay.checksum_file import NAME, ChecksumFile
from txraft.deploy.replay.checksums import MAX_CHECKPOINTS, Checkpoints, decode


def test_each_slot_has_its_last_note(tmp_path):
    file = ChecksumFile(str(tmp_path))
    for slot, note in [(1, b"theirs"), (0, b"a long note"), (0, b"short")]:
        file.write(slot, note)
    assert [ChecksumFile(str(tmp_path)).read(slot) for slot in (0, 1)] == [b"short", b"theirs"]
    file.close()


def test_the_largest_note_fits(tmp_path):
    most = 2**64 - 1
    note = Checkpoints("c" * 300, most, most, {most - each: (most, most) for each in range(MAX_CHECKPOINTS + 1)})
    file = ChecksumFile(str(tmp_path))
    file.write(0, encode(note))
    file.close()
    assert decode(file.read(0)) == note


def test_a_cut_or_flipped_note_is_missing(tmp_path):
    file = ChecksumFile(str(tmp_path))
    file.write(0, b"long note")
    file.write(0, b"note")
    file.close()
    data = (tmp_path / NAME).read_bytes()
    for at in range(data.index(b"note") + 4):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            (tmp_path / NAME).write_bytes(damaged)
            assert file.read(0) == b""


def test_a_failing_disk_is_no_error(tmp_path):
    (tmp_path / NAME).mkdir()
    file = ChecksumFile(str(tmp_path))
    file.write(0, b"note")
    assert file.read(0) == b""

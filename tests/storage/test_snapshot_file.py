"""The format of snapshots: what was written is read, and each change is noticed."""

from __future__ import annotations

import random
import zlib
from contextlib import closing

import google_crc32c
import pytest

from tests.support.snapshot_cases import CHUNKS, encoded, meta
from txraft.core.levels import Level
from txraft.errors import DamagedSnapshot
from txraft.formats.framing import frame
from txraft.storage import snapshot_file as layout
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import BadSnapshot, Decoder, Encoder, OtherFormat

with_both_digests = pytest.mark.parametrize("level", [Level.V0_3, Level.V0_4])


def decoded(data, cuts=()):
    """Decode the bytes in pieces. Return (meta, chunks)."""
    decoder, chunks = Decoder(), []
    for start, stop in zip([0, *cuts], [*cuts, len(data)], strict=True):
        chunks += decoder.feed(data[start:stop])
    decoder.finish(len(data))
    return decoder.meta, chunks


@with_both_digests
def test_meta_and_chunks_come_back_however_the_bytes_are_cut(level):
    data, _ = encoded(meta(level=level))
    for seed in range(50):
        rng = random.Random(seed)
        cuts = sorted(rng.sample(range(1, len(data)), rng.randrange(12)))
        assert decoded(data, cuts) == (meta(), CHUNKS)


@pytest.mark.parametrize("size", [0, 1, 1 << 20, (1 << 20) + 1, 3 << 20, (3 << 20) + 5])
def test_a_chunk_of_any_size_comes_back_as_one_and_takes_records_of_a_bounded_size(size):
    chunk = random.Random(size).randbytes(size)
    records = list(Encoder(meta()).chunk(chunk))
    assert max(map(len, records)) <= layout.RECORD_BYTES + 9
    data, _ = encoded(chunks=[b"before", chunk, b"behind"])
    assert decoded(data)[1] == [b"before", chunk, b"behind"]


def test_a_snapshot_without_chunks_comes_back():
    assert decoded(encoded(chunks=[])[0]) == (meta(), [])


@pytest.mark.parametrize(
    "of",
    [
        meta(cluster_id="\u00fcber", membership=b""),
        meta(2**64 - 1, 2**64 - 1, time_ms=2**63),
        meta(time_ms=0, membership_index=0),
        meta(elapsed_ms=5),
    ],
)
def test_every_meta_comes_back(of):
    assert decoded(encoded(of)[0])[0] == of


def test_servers_with_the_same_state_write_the_same_bytes():
    assert encoded() == encoded()
    assert encoded()[1].digest != encoded(chunks=[*CHUNKS, b""])[1].digest


@with_both_digests
@pytest.mark.parametrize("bit", range(8))
def test_a_flipped_bit_is_noticed(bit, level):
    """S11."""
    data, _ = encoded(meta(level=level), chunks=[b"first", bytes(100), b"y" * 200])
    for at in range(len(data)):
        damaged = bytearray(data)
        damaged[at] ^= 1 << bit
        with pytest.raises(BadSnapshot):
            decoded(bytes(damaged))


def test_a_missing_part_is_noticed():
    """S11."""
    data, _ = encoded()
    for stop in range(len(data)):
        with pytest.raises(BadSnapshot):
            decoded(data[:stop])


def frames(*payloads):
    return b"".join(map(frame, payloads))


def payloads(data):
    return layout.Splitter(1 << 21).feed(data)


@with_both_digests
def test_lost_doubled_and_swapped_records_are_noticed(level):
    """S06: a record of another transfer has a correct checksum, too."""
    header, first, second, *rest = payloads(encoded(meta(level=level))[0])
    for wrong in (
        [header, first, *rest],
        [header, first, first, second, *rest],
        [header, second, first, *rest],
        [header, header, first, second, *rest],
        [first, second, *rest],
    ):
        with pytest.raises(BadSnapshot):
            decoded(frames(*wrong))


@with_both_digests
@pytest.mark.parametrize(("checksum", "polynomial"), [(google_crc32c.value, 0x105EC76F1), (zlib.crc32, 0x1DB710641)])
def test_damage_that_one_crc_misses_is_noticed(checksum, polynomial, level):
    """S11: a CRC misses a change by its own polynomial."""
    header, record, trailer = payloads(encoded(meta(level=level), [bytes(100)])[0])
    damaged = record[:-5] + polynomial.to_bytes(5, "little")
    assert checksum(damaged) == checksum(record)
    with pytest.raises(BadSnapshot, match="the trailer says"):
        decoded(frames(header, damaged, trailer))


def test_data_after_the_trailer_is_refused():
    data, _ = encoded()
    for more in (b"x", frame(b"cmore"), data):
        with pytest.raises(BadSnapshot, match="data after the trailer"):
            decoded(data + more)


def test_an_incomplete_last_chunk_is_refused():
    header, *_ = payloads(encoded()[0])
    decoder = Decoder()
    decoder.feed(frames(header, b"pbeginning"))
    trailer = decoder._tally.trailer().encode()
    with pytest.raises(BadSnapshot, match="last chunk is incomplete"):
        decoder.feed(trailer)


def test_a_record_of_an_unknown_kind_is_refused():
    header, *_ = payloads(encoded()[0])
    with pytest.raises(BadSnapshot, match="unknown or misplaced record type b'z'"):
        Decoder().feed(frames(header, b"zzz"))


def test_sessions_and_chunks_are_returned_separately():
    """S05."""
    encoder = Encoder(meta())
    records = [encoder.header(), encoder.sessions(b"one"), encoder.sessions(b""), *encoder.chunk(b"chunk")]
    data = b"".join([*records, encoder.trailer()[0]])
    decoder = Decoder()
    assert decoder.feed(data) == [b"chunk"]
    assert [*decoder.sessions] == [b"one", b""]
    decoder.finish(len(data))
    assert decoder.meta == meta()


@pytest.mark.parametrize("before", [b"cchunk", b"pbeginning of one"])
def test_sessions_after_a_chunk_are_refused(before):
    """When a reader gets the first chunk, it must have all sessions."""
    header, *_ = payloads(encoded()[0])
    with pytest.raises(BadSnapshot, match="misplaced record type b's'"):
        Decoder().feed(frames(header, b"sfirst", before, b"ssecond"))


def test_another_format_is_not_reported_as_damage(monkeypatch):
    """D20."""
    monkeypatch.setattr(layout, "FORMAT_VERSION", 5)
    data = Encoder(meta(level=Level.V0_4)).header()
    monkeypatch.undo()
    with pytest.raises(OtherFormat):
        Decoder().feed(data)


GOLDEN = bytes.fromhex(
    "00000032f362dcba747872616674534e0000000100000000000000090000000000000003000000000000004d000000000000"
    "000400000001636d00000002d6b7ea2c63610000000120eb33c763000000310bbe1ac8740000000000000003000000000000"
    "004db6da909d553c8d6217c1b824dae731ad5dd83f88619a6c0543a5dcc5fb63a131"
)


def test_format_1_is_read_as_it_was_first_written():
    """D20: later versions must read these bytes, too."""
    of = meta(9, 3, time_ms=77, membership=b"m", membership_index=4)
    assert decoded(GOLDEN) == (of, [b"a", b""])
    assert encoded(of, [b"a", b""])[0] == GOLDEN


GOLDEN_3 = bytes.fromhex(
    "0000003f9aa3cf1a747872616674534e0000000300000000000000090000000000000003000000000000004d000000000000"
    "00040000000100000000000000050000000178636d00000002d6b7ea2c63610000000120eb33c763000000318da1ebc37400"
    "00000000000003000000000000005ab3796e90603daf4262e43d795619eccb853d229247d69a131dde13680428838b"
)
GOLDEN_4 = bytes.fromhex(
    "0000003fe99f9b5f747872616674534e0000000400000000000000090000000000000003000000000000004d000000000000"
    "00040000000100000000000000050000000178636d00000002d6b7ea2c63610000000120eb33c76300000031ee47fd267400"
    "00000000000003000000000000005a03fe80a375ee8c10de4db5a0742b032709c6e8f65f4e1c7ab30a60ce9cd3bc35"
)


@pytest.mark.parametrize(("level", "data"), [(Level.V0_3, GOLDEN_3), (Level.V0_4, GOLDEN_4)], ids=["3", "4"])
def test_the_level_chooses_the_format_and_a_copy_keeps_it(level, data):
    """D20. `raftctl restore` makes such a copy."""
    of = meta(9, 3, time_ms=77, membership=b"m", membership_index=4, elapsed_ms=5, chain=b"x", level=level)
    assert encoded(of, [b"a", b""])[0] == data
    assert decoded(data) == (of, [b"a", b""])
    assert encoded(*decoded(data))[0] == data


def test_outline_agrees_with_verify():
    data, snapshot = encoded()
    assert layout.outline(data[: layout.OUTLINE_BYTES], data[-layout.TRAILER_FRAME_BYTES :], len(data)) == (
        snapshot.meta,
        snapshot.size,
        snapshot.digest,
    )


def test_outline_refuses_a_cut_file():
    data, _ = encoded()
    for stop in range(len(data)):
        cut = data[:stop]
        with pytest.raises(BadSnapshot):
            layout.outline(cut, cut[-layout.TRAILER_FRAME_BYTES :], len(cut))


def read_from_file(path, data):
    path.write_bytes(data)
    with closing(layout.SnapshotFileReader(FileSystem(), str(path))) as reader:
        return [*iter(reader.next_chunk, None)]


def test_a_file_comes_back_wherever_its_reads_cut_the_frames(tmp_path, monkeypatch):
    for size in range(1, 200):
        monkeypatch.setattr(layout, "READ_BYTES", size)
        assert read_from_file(tmp_path / "file", encoded()[0]) == CHUNKS


def test_damage_and_a_missing_end_are_noticed_in_frames_that_are_longer_than_a_read(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "READ_BYTES", 20)
    data, _ = encoded(meta(level=Level.V0_4), [b"first", b"y" * 50])
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(DamagedSnapshot):
                read_from_file(tmp_path / "file", damaged)

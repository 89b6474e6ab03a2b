"""
The format of the log's segments, as bytes. No I/O here.

The log is a series of files, the segments. Each has a header, then records, then zeros up to its fixed length. A
segment is filled with zeros before its first record, so a write never changes the file's length.

A disk writes sectors of 512 bytes. After a crash, each sector of the write in progress is either complete or unchanged.
What was never written is still zero. All numbers are little-endian.

**Segment header**, the first sector:

    8 bytes  magic "txraftWL"
    4        format version
    4        checksum of the previous segment's last record; 0 in the first segment
    8        log id: the same in all segments of a log, and different in each data directory
    8        sequence number: 1, 2, 3, ...
    8        index of the first entry
    4        1 if the log starts anew here, so that earlier segments are obsolete; otherwise 0
    ...      zeros
    4        CRC32C of the rest of the sector

**Record**: everything that one flush wrote. A record never continues in the next segment. Its start and its end are
multiples of 16.

    4        length of the payload; 0 in a seal
    4        CRC32C of log id, sequence number, offset, and the other three fields of these 16 bytes
    4        checksum of the previous record, which may be in the previous segment
    4        checksum: CRC32C of log id, sequence number, offset, length, the field above, and all that follows
    ...      payload, see `codec.encode_record`; XORed with the mask
    ...      zeros, so that the record ends at a multiple of 16
    4        mask: 4 bytes that repeat over the payload; usually 0
    4        end mark "TXRE"

The checksums cover the record's position. A record that was copied elsewhere, or is left over from an earlier use of
the file, is therefore invalid.

A payload with 64 zeros in a row gets a mask that removes such runs. A complete record thus has no sector that is all
zero. If a sector of the last record is zero, the write was interrupted. If none is, and a checksum is wrong, the disk
has damaged the record.

**Seal**: a record header with length and checksum 0, after the last record of a segment. It says that the log continues
in the next segment, which is already durable. If that file is missing later, the seal shows it.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator, Sequence

import attrs
import google_crc32c

FORMAT_VERSION = 1

SECTOR_BYTES = 512
ALIGNMENT = 16
HEADER_BYTES = SECTOR_BYTES
RECORD_HEADER_BYTES = 16
SEAL_BYTES = RECORD_HEADER_BYTES

_MAGIC = b"txraftWL"
_HEADER = struct.Struct("<8sIIQQQI")
_CHECKSUM = struct.Struct("<I")
_RECORD_HEADER = struct.Struct("<IIII")
_CHECKED = struct.Struct("<QQQIII")
_PLACE = struct.Struct("<QQQII")
_TRAILER = struct.Struct("<I4s")
END_MARK = b"TXRE"
_ZERO_RUN = bytes(64)


class BadHeader(Exception):
    """A file doesn't begin with an intact segment header."""


class OtherFormat(Exception):
    """The segment header is intact, but has an unsupported format version. The argument is that version."""


@attrs.frozen
class SegmentHeader:
    """
    The header of a segment.

    `previous_checksum` is the checksum of the previous segment's last record. If `begins_anew`, earlier segments are
    obsolete.
    """

    log_id: int
    sequence: int
    first_index: int
    previous_checksum: int
    begins_anew: bool = False

    def encode(self) -> bytes:
        """Return the first sector of the segment."""
        fields = _HEADER.pack(
            _MAGIC,
            FORMAT_VERSION,
            self.previous_checksum,
            self.log_id,
            self.sequence,
            self.first_index,
            self.begins_anew,
        )
        fields = fields.ljust(HEADER_BYTES - _CHECKSUM.size, b"\0")
        return fields + _CHECKSUM.pack(google_crc32c.value(fields))

    @classmethod
    def decode(cls, data: bytes) -> SegmentHeader:
        """
        Return the header of a segment. `data` is the segment, or at least its first sector.

        :raises BadHeader: there is no intact header.
        :raises OtherFormat: the header is intact, but another version of txraft wrote it.
        """
        sector = data[:HEADER_BYTES]
        fields = sector[: -_CHECKSUM.size]
        if len(sector) < HEADER_BYTES or _CHECKSUM.unpack(sector[len(fields) :])[0] != google_crc32c.value(fields):
            raise BadHeader("the segment header is damaged")
        magic, version, previous_checksum, log_id, sequence, first_index, anew = _HEADER.unpack_from(fields)
        if magic != _MAGIC:
            raise BadHeader("this file is not a segment of a txraft log")
        if version != FORMAT_VERSION:
            raise OtherFormat(version)
        return cls(log_id, sequence, first_index, previous_checksum, bool(anew))


@attrs.frozen
class RecordHeader:
    """The 16 bytes at the start of a record, after their own checksum was verified."""

    length: int
    previous_checksum: int
    checksum: int

    @property
    def is_seal(self) -> bool:
        return self.length == 0


def extent(length: int) -> int:
    """Return how many bytes a record takes on disk if its payload has `length` bytes."""
    whole = RECORD_HEADER_BYTES + length + _TRAILER.size
    return whole + -whole % ALIGNMENT


def _mask(payload: bytes, mask: int) -> bytes:
    """XOR the payload with a mask of 4 bytes. A second call with the same mask undoes the first."""
    length = len(payload)
    pattern = (_CHECKSUM.pack(mask) * (length // 4 + 1))[:length]
    return (int.from_bytes(payload, "little") ^ int.from_bytes(pattern, "little")).to_bytes(length, "little")


def _without_zero_runs(payload: bytes) -> tuple[bytes, int]:
    """
    Return (masked payload, mask), so that the masked payload has no 64 zeros in a row. The mask is usually 0.

    Masks follow from the payload's checksum, so it's hard to construct a payload that needs many attempts.
    """
    masked, mask = payload, 0
    while _ZERO_RUN in masked:
        mask = google_crc32c.extend(mask, payload) or 1
        masked = _mask(payload, mask)
    return masked, mask


def _header_check(segment: SegmentHeader, offset: int, length: int, previous_checksum: int, checksum: int) -> int:
    fields = _CHECKED.pack(segment.log_id, segment.sequence, offset, length, previous_checksum, checksum)
    check: int = google_crc32c.value(fields)
    return check


def _body_checksum(segment: SegmentHeader, offset: int, length: int, previous_checksum: int, body: bytes) -> int:
    place = _PLACE.pack(segment.log_id, segment.sequence, offset, length, previous_checksum)
    checksum: int = google_crc32c.extend(google_crc32c.value(place), body)
    return checksum


def encode_record(segment: SegmentHeader, offset: int, previous_checksum: int, payload: bytes) -> tuple[bytes, int]:
    """Return (the record's bytes, to be written at `offset`; its checksum, which the next record needs)."""
    length = len(payload)
    stored, mask = _without_zero_runs(payload)
    end = _TRAILER.pack(mask, END_MARK).rjust(extent(length) - RECORD_HEADER_BYTES - length, b"\0")
    checksum = google_crc32c.extend(_body_checksum(segment, offset, length, previous_checksum, stored), end)
    check = _header_check(segment, offset, length, previous_checksum, checksum)
    return b"".join((_RECORD_HEADER.pack(length, check, previous_checksum, checksum), stored, end)), checksum


def encode_seal(segment: SegmentHeader, offset: int, previous_checksum: int) -> bytes:
    """Return the seal of a segment. Write it when the next segment is durable."""
    check = _header_check(segment, offset, 0, previous_checksum, 0)
    return _RECORD_HEADER.pack(0, check, previous_checksum, 0)


def decode_record_header(segment: SegmentHeader, data: bytes, offset: int) -> RecordHeader | None:
    """Return the header of the record or seal at `offset`, or None if there is no intact one."""
    if offset + RECORD_HEADER_BYTES > len(data):
        return None
    length, check, previous_checksum, checksum = _RECORD_HEADER.unpack_from(data, offset)
    if check != _header_check(segment, offset, length, previous_checksum, checksum):
        return None
    return RecordHeader(length, previous_checksum, checksum)


def record_offsets(data: bytes) -> Iterator[int]:
    """Yield the offsets of a segment's records, using only their length fields. This is fast, but verifies nothing."""
    offset = HEADER_BYTES
    while offset + RECORD_HEADER_BYTES <= len(data) and (length := _RECORD_HEADER.unpack_from(data, offset)[0]):
        yield offset
        offset += extent(length)


def decode_payload(segment: SegmentHeader, data: bytes, offset: int, record: RecordHeader) -> bytes | None:
    """Return the payload of the record at `offset`, or None if the record is damaged or incomplete."""
    is_intact = _end_of_intact(segment, data, offset, record.length, record.previous_checksum, record.checksum)
    return payload_at(data, offset) if is_intact else None


def _end_of_intact(segment: SegmentHeader, data: bytes, offset: int, length: int, previous: int, checksum: int) -> int:
    """Return where the record with these fields in its header ends, or 0 if it is damaged or incomplete."""
    stop = offset + extent(length)
    body = data[offset + RECORD_HEADER_BYTES : stop]
    if checksum != _body_checksum(segment, offset, length, previous, body):
        return 0
    return stop if body.endswith(END_MARK) else 0


def verify_records(segment: SegmentHeader, data: bytes, previous_checksum: int) -> tuple[Sequence[int], int, int]:
    """
    Verify a segment's records, stopping at a seal, at a damaged record, or at one that doesn't chain to its
    predecessor.

    Return (the valid records' offsets; where they end; the last one's checksum, or `previous_checksum` if there is
    none).
    """
    offsets = array("Q")
    offset = HEADER_BYTES
    last_offset = len(data) - RECORD_HEADER_BYTES
    while offset <= last_offset:
        length, check, previous, checksum = _RECORD_HEADER.unpack_from(data, offset)
        if not length or previous != previous_checksum:
            break
        if check != _header_check(segment, offset, length, previous, checksum):
            break
        if not (stop := _end_of_intact(segment, data, offset, length, previous, checksum)):
            break
        offsets.append(offset)
        offset = stop
        previous_checksum = checksum
    return offsets, offset, previous_checksum


def payload_at(data: bytes, offset: int) -> bytes:
    """Return the payload of a record that is known to be intact."""
    length = _RECORD_HEADER.unpack_from(data, offset)[0]
    mask = _TRAILER.unpack_from(data, offset + extent(length) - _TRAILER.size)[0]
    start = offset + RECORD_HEADER_BYTES
    payload = data[start : start + length]
    return _mask(payload, mask) if mask else payload


def is_torn(data: bytes, offset: int, record: RecordHeader) -> bool:
    """
    Return whether the invalid record at `offset` is the result of an interrupted write, as opposed to damage.

    Such a record has a sector that is all zero, or no end mark. `data` may omit the trailing zeros of the file.
    """
    stop = offset + extent(record.length)
    if stop > len(data) or not any(data[stop - _TRAILER.size : stop]):
        return True
    first_sector = offset - offset % SECTOR_BYTES
    return any(
        not any(data[max(sector, offset) : min(sector + SECTOR_BYTES, stop)])
        for sector in range(first_sector, stop, SECTOR_BYTES)
    )

"""
Snapshot files: their format, and classes that write, read and verify one as a stream.

A snapshot file is a series of frames. `txraft.formats.framing` adds a length and a checksum to each. Numbers are
big-endian.

**Header**, the first frame:

    8 bytes  magic "txraftSN"
    4        format version: 1; 2 if the header has an elapsed time; 3 if it has checksums, too; 4 has the same fields
             as 3, but a different digest
    8        index of the last entry in the snapshot
    8        term of that entry
    8        time of that entry, ms since 1970
    8        index of the membership below
    4        length of the cluster id
    8        elapsed time of the last entry, ms; from version 2 on; see `Raft.elapsed_ms`
    4        length of the log's checksums; from version 3 on
    ...      those checksums; see `txraft.core.chain.encode_marks`
    ...      cluster id, UTF-8
    ...      the active membership at the last entry, encoded as in the log, and the id of the state machine; see
             `txraft.core.machine_id.label`

**Records**, any number of frames. The first byte says what the rest is:

    "s"      a chunk of the session table, see `txraft.sessions.table`; these records come first
    "c"      a chunk of the state machine's data, or its last part; in the order in which the machine produced them
    "p"      a part of a chunk that the next record continues

This version refuses any other letter. Later versions may add some.

**Trailer**, the last frame:

    1 byte   "t"
    8        number of frames before this one
    8        number of bytes before this one
    32       digest: BLAKE2b of the following, for each frame before this one
             - version 4: the frame's length and CRC32C, and the CRC-32 (zlib's) of its payload, in 4 bytes each
             - before: the frame's length in 4 bytes, and its payload

The trailer shows whether a file is complete: a truncated file has none, or one that doesn't match. The digest also
finds frames that are intact, but lost, repeated, swapped or from another file.

Version 4 passes no payload through BLAKE2b, which is several times slower than both CRCs together. Their polynomials
have no common factor, so they act as one CRC of 64 bits: random damage to a payload passes both with a chance of
2**-64. This digest only protects the file. Replicas are compared by a hash of the state.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import attrs
import google_crc32c

from txraft.core.levels import Feature, Level
from txraft.core.machine_id import label, split_label
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import DamagedSnapshot, StorageError
from txraft.formats.framing import HEADER_BYTES, FramingError, Splitter, frame
from txraft.seams import Snapshot
from txraft.storage.files import IFileSystem, Syncs, other_format

FORMAT_VERSION = 4
RECORD_BYTES = 1 << 20
"""The maximum number of chunk bytes in one record. Longer chunks are split across several records."""
DIGEST_BYTES = 32

_MAGIC = b"txraftSN"
_HEADER = struct.Struct(">8sIQQQQI")
_ELAPSED = struct.Struct(">Q")
_TRAILER = struct.Struct(f">cQQ{DIGEST_BYTES}s")
_LENGTH = struct.Struct(">I")
_FRAME_HEADER = struct.Struct(">II")
_CHECKSUMS = struct.Struct(">III")
_SESSIONS, _CHUNK, _PART, _TRAILER_MARK = b"s", b"c", b"p", b"t"
# Apart from records, only a header can be long: it lists the servers.
_MAX_FRAME_BYTES = RECORD_BYTES + (1 << 16)
TRAILER_FRAME_BYTES = HEADER_BYTES + _TRAILER.size
OUTLINE_BYTES = HEADER_BYTES + _MAX_FRAME_BYTES


class BadSnapshot(Exception):
    """These bytes are not a complete, intact snapshot. The message says what is wrong, and where if possible."""


class OtherFormat(Exception):
    """The header is intact, but has an unsupported format version. The argument is that version."""


@attrs.frozen
class Trailer:
    """The last frame of a snapshot file: the number, total size in bytes, and digest of the frames before it."""

    frames: int
    size: int
    digest: bytes

    def encode(self) -> bytes:
        return frame(_TRAILER.pack(_TRAILER_MARK, self.frames, self.size, self.digest))

    @classmethod
    def decode(cls, payload: bytes) -> Trailer:
        """Parse the payload of a trailer frame. Raise `BadSnapshot` if it has the wrong length."""
        if len(payload) != _TRAILER.size:
            raise BadSnapshot(f"the trailer has a wrong length, {len(payload)} bytes")
        _, frames, size, digest = _TRAILER.unpack(payload)
        return cls(frames, size, digest)


def _encode_meta(meta: SnapshotMeta) -> bytes:
    cluster_id, membership = meta.cluster_id.encode(), label(meta.membership, meta.machine)
    numbers = (meta.last_index, meta.last_term, meta.time_ms, meta.membership_index)
    # The level of an old snapshot keeps its format, and so its digest, when the file is written again.
    old_version = 3 if meta.chain else 2 if meta.elapsed_ms else 1
    version = FORMAT_VERSION if meta.level >= Feature.SNAPSHOT_FORMAT_4 else old_version
    added = (_ELAPSED.pack(meta.elapsed_ms), _LENGTH.pack(len(meta.chain)) + meta.chain)[: version - 1]
    return b"".join([_HEADER.pack(_MAGIC, version, *numbers, len(cluster_id)), *added, cluster_id, membership])


def _decode_meta(payload: bytes) -> SnapshotMeta:
    if payload[: len(_MAGIC)] != _MAGIC or len(payload) < _HEADER.size:
        raise BadSnapshot("this is not a txraft snapshot")
    _, version, last_index, last_term, time_ms, membership_index, length = _HEADER.unpack_from(payload)
    if not 1 <= version <= FORMAT_VERSION:
        raise OtherFormat(version)
    rest, elapsed_ms, chain = payload[_HEADER.size :], 0, b""
    if version > 1:
        if len(rest) < _ELAPSED.size:
            raise BadSnapshot("the header is too short")
        [elapsed_ms], rest = _ELAPSED.unpack_from(rest), rest[_ELAPSED.size :]
    if version > 2:
        stop = _LENGTH.size + int.from_bytes(rest[: _LENGTH.size])
        if len(rest) < stop:
            raise BadSnapshot("the header is too short")
        chain, rest = rest[_LENGTH.size : stop], rest[stop:]
    try:
        cluster_id = rest[:length].decode()
    except UnicodeDecodeError:
        raise BadSnapshot("the cluster id is not valid UTF-8") from None
    if length > len(rest):
        raise BadSnapshot(f"the cluster id should have {length} bytes, but only {len(rest)} follow")
    membership, machine = split_label(rest[length:])
    level = Feature.SNAPSHOT_FORMAT_4 if version > 3 else Level.V0_1
    return SnapshotMeta(
        cluster_id, last_index, last_term, time_ms, membership, membership_index, machine, elapsed_ms, chain, level
    )


class _Tally:
    """
    Accumulates the frame count, size and digest for a snapshot's trailer. `SnapshotMeta.level` selects the digest.
    """

    def __init__(self, level: Level) -> None:
        self._hashes_payloads = level < Feature.SNAPSHOT_FORMAT_4
        self._frames = 0
        self.size = 0
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)

    def add(self, payload: bytes) -> None:
        self._frames += 1
        self.size += HEADER_BYTES + len(payload)
        if self._hashes_payloads:
            self._hash.update(_LENGTH.pack(len(payload)))
            self._hash.update(payload)
        else:
            self._hash.update(_CHECKSUMS.pack(len(payload), google_crc32c.value(payload), zlib.crc32(payload)))

    def trailer(self) -> Trailer:
        return Trailer(self._frames, self.size, self._hash.digest())


class Encoder:
    """Encodes a snapshot file. Call `header`, then `sessions` and `chunk` for each chunk, then `trailer`."""

    def __init__(self, meta: SnapshotMeta) -> None:
        self._meta = meta
        self._tally = _Tally(meta.level)

    def header(self) -> bytes:
        return self.record(_encode_meta(self._meta))

    def sessions(self, chunk: bytes) -> bytes:
        """Return the record for a chunk of the session table."""
        assert len(chunk) <= RECORD_BYTES, len(chunk)
        return self.record(_SESSIONS + chunk)

    def chunk(self, chunk: bytes) -> Iterator[bytes]:
        """Yield the encoded records for one state machine chunk. Even an empty chunk produces a record."""
        last = max(0, len(chunk) - 1) // RECORD_BYTES * RECORD_BYTES
        for start in range(0, last, RECORD_BYTES):
            yield self.record(_PART + memoryview(chunk)[start : start + RECORD_BYTES])
        yield self.record(_CHUNK + chunk[last:])

    def trailer(self) -> tuple[bytes, int, bytes]:
        """Return (the last bytes of the file, its size, its digest)."""
        trailer = self._tally.trailer()
        return trailer.encode(), trailer.size + TRAILER_FRAME_BYTES, trailer.digest

    def record(self, payload: bytes) -> bytes:
        """Frame an arbitrary payload, such as one that `Decoder.records` returned, and include it in the digest."""
        self._tally.add(payload)
        return frame(payload)


class Decoder:
    """
    An incremental decoder for a snapshot file. Feed it the file's bytes in order.

    A chunk is buffered in memory until it is complete.

    :ivar meta: None until the header has been read.
    :ivar trailer: None until the trailer has been read.
    :ivar sessions: a queue of the session table chunks read so far, which the caller drains.
    """

    def __init__(self) -> None:
        self.meta: SnapshotMeta | None = None
        self.trailer: Trailer | None = None
        self.splitter = Splitter(_MAX_FRAME_BYTES)
        self._tally = _Tally(Level.V0_1)
        self._parts: list[memoryview] = []
        self.sessions: deque[bytes] = deque()
        self._has_chunks = False

    def feed(self, data: bytes) -> list[bytes]:
        """
        Return the state machine's chunks that `data` completes.

        :raises BadSnapshot: the snapshot is damaged.
        :raises OtherFormat: another version of txraft wrote it.
        """
        return self.chunks(self.split(data))

    def chunks(self, payloads: list[bytes]) -> list[bytes]:
        """Check the next frames, and return the state machine's chunks that they complete."""
        return [b"".join(parts) for parts in map(self._checked, payloads) if parts]

    def records(self, payloads: list[bytes]) -> list[bytes]:
        """
        Check the next frames, and return their payloads without the header and the trailer, for copying the snapshot.
        """
        records = []
        for payload in payloads:
            is_header = self.meta is None
            self._checked(payload)
            if not is_header and self.trailer is None:
                records.append(payload)
        return records

    def split(self, data: bytes) -> list[bytes]:
        """Return the payloads of the frames that `data` completes. Pass them to `chunks` or to `records`."""
        try:
            return self.splitter.feed(data)
        except FramingError as error:
            raise BadSnapshot(f"after offset {self._tally.size}: {error}") from None

    def _checked(self, payload: bytes) -> list[memoryview]:
        """Return the parts of the chunk that this frame completes; empty if it completes none."""
        try:
            return self._take(payload)
        except BadSnapshot as error:
            raise BadSnapshot(f"at offset {self._tally.size}: {error}") from None

    def _take(self, payload: bytes) -> list[memoryview]:
        if self.trailer is not None:
            raise BadSnapshot("there is data after the trailer")
        if self.meta is None:
            self.meta = _decode_meta(payload)
            self._tally = _Tally(self.meta.level)
        elif payload[:1] == _TRAILER_MARK:
            self.trailer = self._verified_trailer(Trailer.decode(payload))
            return []
        elif payload[:1] == _SESSIONS and not self._has_chunks:
            self.sessions.append(payload[1:])
        elif payload[:1] == _PART:
            self._has_chunks = True
            self._parts.append(memoryview(payload)[1:])
        elif payload[:1] == _CHUNK:
            self._has_chunks = True
            self._tally.add(payload)
            parts = [*self._parts, memoryview(payload)[1:]]
            self._parts.clear()
            return parts
        else:
            raise BadSnapshot(f"unknown or misplaced record type {payload[:1]!r}")
        self._tally.add(payload)
        return []

    def _verified_trailer(self, trailer: Trailer) -> Trailer:
        found = self._tally.trailer()
        if self._parts:
            raise BadSnapshot("the last chunk is incomplete")
        if found != trailer:
            raise BadSnapshot(
                f"the trailer says {trailer.frames} records, {trailer.size} bytes and digest "
                f"{trailer.digest.hex()[:16]}, but the file has {found.frames} records, {found.size} bytes and digest "
                f"{found.digest.hex()[:16]}"
            )
        return trailer

    def finish(self, size: int) -> Trailer:
        """
        Return the trailer. Call this when all bytes of the file were fed.

        :param size: the file's size in bytes.
        :raises BadSnapshot: the trailer is missing, or data follows it.
        """
        if self.trailer is None:
            raise BadSnapshot(f"the file ends at offset {size} without a trailer")
        stop = self.trailer.size + TRAILER_FRAME_BYTES
        if stop != size:
            raise BadSnapshot(f"at offset {stop}: there is data after the trailer")
        return self.trailer


def outline(start: bytes, end: bytes, size: int) -> tuple[SnapshotMeta, int, bytes]:
    """
    Return (meta, size, digest) from the start and the end of a file, without reading the rest.

    :param start: the first `OUTLINE_BYTES` of the file, or the whole file if it is shorter.
    :param end: the last `TRAILER_FRAME_BYTES` of the file.
    :raises BadSnapshot: the header or the trailer is damaged.
    :raises OtherFormat: another version of txraft wrote it.
    """
    length = _LENGTH.unpack_from(start)[0] if len(start) >= HEADER_BYTES else 0
    try:
        header = Splitter(_MAX_FRAME_BYTES).feed(start[: HEADER_BYTES + length])
        trailer = Splitter(_TRAILER.size).feed(end)
    except FramingError as error:
        raise BadSnapshot(f"the header or the trailer is damaged: {error}") from None
    if not header or not trailer:
        raise BadSnapshot("the header or the trailer is missing")
    decoded = Trailer.decode(trailer[0])
    if decoded.size + TRAILER_FRAME_BYTES != size:
        raise BadSnapshot(f"the file has {size} bytes, but its trailer says {decoded.size + TRAILER_FRAME_BYTES}")
    return _decode_meta(header[0]), size, decoded.digest


READ_BYTES = 1 << 16
_CHECK_BYTES = 1 << 16
_SYNC_BYTES = 1 << 23


class SnapshotFileWriter:
    """
    Writes a new snapshot file, chunk by chunk. After an exception, only call `close`.

    The file is synced every 8 MiB, because a single large sync at the end would delay the log on the same disk.

    :param need_room: a free-space check that is called before a write, about once per 64 KiB, with the file's size
        after the write and the length of the write. It raises `StorageError` if the disk is too full to continue.
    """

    def __init__(
        self,
        files: IFileSystem,
        syncs: Syncs,
        path: str,
        meta: SnapshotMeta,
        need_room: Callable[[int, int], None] = lambda size, unwritten: None,
    ) -> None:
        self._require_space = need_room
        self._files = files
        self._syncs = syncs
        self._encoder = Encoder(meta)
        self._offset = 0
        self._synced = 0
        self._handle: Any = files.create(path)
        try:
            self._write(self._encoder.header())
        except BaseException:
            self.close()
            raise

    def write_sessions(self, chunk: bytes) -> None:
        """Write a chunk of the session table. These chunks come before the state machine's."""
        self._write(self._encoder.sessions(chunk))

    def write(self, chunk: bytes) -> None:
        """Write one chunk of the state machine's data."""
        for data in self._encoder.chunk(chunk):
            self._write(data)

    def write_all(
        self, sessions: Iterable[bytes], chunks: Iterable[bytes], alive: Callable[[], None] = lambda: None
    ) -> None:
        """Write the whole session table and state, and `finish` the file. `alive` is called before each chunk."""
        for write, parts in ((self.write_sessions, sessions), (self.write, chunks)):
            for chunk in parts:
                alive()
                write(chunk)
        self.finish()

    def write_record(self, record: bytes) -> None:
        """Write a record of another snapshot, from `SnapshotFileReader.records`."""
        self._write(self._encoder.record(record))

    def finish(self) -> None:
        """Write the trailer, and make the content durable. The file's name isn't durable yet."""
        self._write(self._encoder.trailer()[0])
        self._syncs.file(self._handle)

    def close(self) -> None:
        handle, self._handle = self._handle, None
        if handle is not None:
            self._files.close(handle)

    def _write(self, data: bytes) -> None:
        if self._offset % _CHECK_BYTES + len(data) >= _CHECK_BYTES:
            self._require_space(self._offset + len(data), len(data))
        self._files.pwrite(self._handle, self._offset, data)
        self._offset += len(data)
        if self._offset - self._synced >= _SYNC_BYTES:
            self._syncs.data(self._handle)
            self._synced = self._offset


class SnapshotFileReader:
    """Reads a snapshot file, as bytes or chunk by chunk. `size` is the file's size in bytes."""

    def __init__(self, files: IFileSystem, path: str) -> None:
        """
        Open the snapshot file at `path`.

        :raises FileNotFoundError: there is no such file.
        :raises StorageError: the file can't be read.
        """
        self._files = files
        self._path = path
        self._handle: Any = files.open(path)
        self._decoder = Decoder()
        self._offset = 0
        self._chunks: list[bytes] = []
        try:
            self.size: int = files.size(self._handle)
        except BaseException:
            self.close()
            raise

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset` on, or fewer if the file ends before."""
        return self._files.pread(self._handle, offset, length)

    def next_chunk(self) -> bytes | None:
        """
        Return the state machine's next chunk, or None after the last one.

        None also means that the whole file was complete and intact.

        :raises DamagedSnapshot: the file is damaged.
        """
        while not self._chunks and self._advance():
            pass
        return self._chunks.pop() if self._chunks else None

    def next_sessions(self) -> bytes | None:
        """Return the next chunk of the session table from what `next_chunk` has read so far, or None."""
        return self._decoder.sessions.popleft() if self._decoder.sessions else None

    def sessions(self) -> Iterator[bytes]:
        """Yield the chunks of the session table, and read no further than needed. Call this before `next_chunk`."""
        while not self._chunks and self._advance():
            yield from iter(self.next_sessions, None)

    def _advance(self) -> bool:
        """Decode the next part of the file into `_chunks`, last chunk first. Return False at the end of the file."""
        chunks = self._decode(self._decoder.chunks)
        self._chunks = chunks[::-1] if chunks is not None else []
        return chunks is not None

    def _decode(self, decode: Callable[[list[bytes]], list[bytes]]) -> list[bytes] | None:
        with as_damaged_snapshot(self._path):
            payloads = self._reread_partial_frame() or self._read_frames()
            return None if payloads is None else decode(payloads)

    def _reread_partial_frame(self) -> list[bytes]:
        """
        Re-read in one piece the frame that the last read ended in, which is faster than joining its parts.

        Return a list with its payload. The list is empty if there is no partial frame, or if it is damaged, which
        `_read_frames` then reports.
        """
        held_bytes = self._decoder.splitter.held_bytes
        start = self._offset - held_bytes
        if held_bytes < HEADER_BYTES or len(header := self.read(start, HEADER_BYTES)) < HEADER_BYTES:
            return []
        length, checksum = _FRAME_HEADER.unpack(header)
        payload = self.read(start + HEADER_BYTES, min(length, _MAX_FRAME_BYTES))
        if (len(payload), google_crc32c.value(payload)) != (length, checksum):
            return []
        self._offset = start + HEADER_BYTES + length
        self._decoder.splitter = Splitter(_MAX_FRAME_BYTES)
        return [payload]

    def _read_frames(self) -> list[bytes] | None:
        """
        Read the next block, and return the payloads of the frames that it completes; None at the end of a complete
        file.
        """
        data = self.read(self._offset, READ_BYTES)
        if not self._offset and not _MAGIC.startswith(data[HEADER_BYTES : HEADER_BYTES + len(_MAGIC)]):
            raise damaged(
                self._path, f"no txraft signature at offset {HEADER_BYTES}. It may not be a backup or snapshot at all"
            )
        self._offset += len(data)
        if data:
            return self._decoder.split(data)
        self._decoder.finish(self.size)
        return None

    def records(self, progress: Callable[[int, int], None] = lambda done, size: None) -> Iterator[bytes]:
        """
        Verify and yield all record payloads, for a copy with a different header. The copy is valid only if nothing is
        raised.

        :param progress: called with (bytes read, size of the file).
        :raises DamagedSnapshot: the file is damaged or incomplete.
        """
        while (records := self._decode(self._decoder.records)) is not None:
            yield from records
            self._decoder.sessions.clear()  # saves memory; the records have them, too
            progress(self._offset, self.size)

    def verify(self, progress: Callable[[int, int], None] = lambda done, size: None) -> Snapshot:
        """
        Read and verify the whole file, and return its metadata, size and digest.

        :param progress: called with (bytes read, size of the file).
        :raises DamagedSnapshot: the file is damaged or incomplete. The message says what is wrong.
        """
        for _ in self.records(progress):
            pass
        meta, trailer = self._decoder.meta, self._decoder.trailer
        assert meta is not None, "a trailer without a header"
        assert trailer is not None, "an end without a trailer"
        return Snapshot(meta, self.size, trailer.digest)

    def outline(self) -> Snapshot:
        """
        Return the snapshot's metadata, size and digest from its header and trailer. The rest isn't verified.

        :raises DamagedSnapshot: the header or the trailer is damaged.
        """
        start = self.read(0, OUTLINE_BYTES)
        stop = self.read(max(0, self.size - TRAILER_FRAME_BYTES), TRAILER_FRAME_BYTES)
        with as_damaged_snapshot(self._path):
            return Snapshot(*outline(start, stop, self.size))

    def close(self) -> None:
        handle, self._handle = self._handle, None
        if handle is not None:
            self._files.close(handle)


@contextmanager
def as_damaged_snapshot(path: str) -> Iterator[None]:
    """Turn the errors of a `Decoder` into `DamagedSnapshot`."""
    try:
        yield
    except BadSnapshot as error:
        raise damaged(path, error) from None
    except OtherFormat as error:
        raise DamagedSnapshot(str(other_format(path, error.args[0], FORMAT_VERSION))) from None


def damaged(path: str, problem: object) -> DamagedSnapshot:
    """Return the error for a snapshot file that is damaged or incomplete."""
    return DamagedSnapshot(f"{path}: damaged: {problem}")


def verify(files: IFileSystem, path: str, progress: Callable[[int, int], None] = lambda done, size: None) -> Snapshot:
    """
    Read and verify a whole snapshot file, and return its metadata, size and digest. See `SnapshotFileReader.verify`.

    :raises StorageError: there is no such file, or it can't be read.
    """
    try:
        reader = SnapshotFileReader(files, path)
    except FileNotFoundError:
        raise StorageError(f"{path}: there is no such file") from None
    with closing(reader):
        return reader.verify(progress)

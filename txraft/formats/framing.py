"""
Frames in a byte stream, on the network and on disk.

A frame is an 8-byte header and a payload of at least one byte. The header has the payload's length and its CRC32C, both
as 32-bit big-endian numbers. The checksum finds errors that TCP's checksum misses, and streams that aren't txraft's.
"""

from __future__ import annotations

from struct import Struct

import google_crc32c

_HTTP_STARTS = (b"GET ", b"POST", b"PUT ", b"HEAD", b"DELE", b"OPTI", b"PATC")
_HEADER = Struct(">II")
HEADER_BYTES = _HEADER.size


class FramingError(Exception):
    """The stream is broken: a frame is empty or too large, or has a wrong checksum. The message says which."""


class FrameTooLong(FramingError):
    """A frame is longer than allowed here."""


def frame(payload: bytes) -> bytes:
    """Return the payload with its header. The payload must have at least one byte."""
    assert payload, "an empty payload cannot be framed"
    return _HEADER.pack(len(payload), google_crc32c.value(payload)) + payload


class Splitter:
    """
    Splits one stream into payloads, however the stream was cut into chunks.

    It holds at most one incomplete frame and one chunk.

    :ivar max_frame_bytes: the largest allowed payload. You can change it between two calls of `feed`.
    :ivar held_bytes: how much of an incomplete frame is in memory.
    """

    def __init__(self, max_frame_bytes: int) -> None:
        self.max_frame_bytes = max_frame_bytes
        self.held_bytes = 0
        self._held = bytearray()
        # How many bytes the next frame needs, as far as is known. This avoids reparsing a large frame for every chunk.
        self._needed_bytes = HEADER_BYTES

    def drop(self) -> None:
        """Free the buffered data. The splitter can't be used again."""
        self._held, self.held_bytes = bytearray(), 0

    def feed(self, data: bytes) -> list[bytes]:
        """
        Add a chunk of the stream, and return the payloads that are complete now, oldest first.

        :raises FramingError: the stream is broken. The payloads of this call are lost, and the splitter can't be used
            again.
        """
        held = self._held
        if not held and len(data) >= self._needed_bytes:
            return self._split(data)
        held += data
        if len(held) < self._needed_bytes:
            self.held_bytes = len(held)
            return []
        # Use a new buffer, because a bytearray can't shrink while a memoryview refers to it.
        self._held = bytearray()
        return self._split(held)

    def _split(self, data: bytes | bytearray) -> list[bytes]:
        """Return the complete payloads in `data`, and buffer the rest."""
        payloads = []
        view = memoryview(data)
        start, stop = 0, len(data)
        needed_bytes = HEADER_BYTES
        while stop - start >= HEADER_BYTES:
            length, checksum = _HEADER.unpack_from(data, start)
            if not 0 < length <= self.max_frame_bytes:
                raise self._length_error(length)
            payload_start, payload_stop = start + HEADER_BYTES, start + HEADER_BYTES + length
            if payload_stop > stop:
                needed_bytes = HEADER_BYTES + length
                break
            payload = bytes(view[payload_start:payload_stop])
            if google_crc32c.value(payload) != checksum:
                raise FramingError(f"wrong checksum on a frame of {length} bytes")
            payloads.append(payload)
            start = payload_stop
        self._held += view[start:]
        self._needed_bytes, self.held_bytes = needed_bytes, stop - start
        return payloads

    def _length_error(self, length: int) -> FramingError:
        if length == 0:
            return FramingError("empty frame")
        hint = ". It looks like HTTP, which this port doesn't serve" if length.to_bytes(4) in _HTTP_STARTS else ""
        return FrameTooLong(f"frame of {length} bytes, but the limit here is {self.max_frame_bytes}{hint}")

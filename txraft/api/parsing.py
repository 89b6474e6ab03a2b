"""
Parse a connection's bytes into HTTP requests. httptools validates each head (the request line and headers).

Bodies are parsed here instead, because httptools can't pause at the end of a body, skips the body of a request that
offers a protocol upgrade, and rejects the spaces that RFC 9112 §7.1.1 allows in a chunk's size line.
"""

from __future__ import annotations

import re

from httptools import HttpParserError, HttpParserInvalidURLError, HttpParserUpgrade, HttpRequestParser

from txraft.api.problems import Kind, Problem
from txraft.net.http_heads import asks_to_close, split_target

MAX_HEAD_BYTES = 17 << 10
"""The limit for the URL and all headers, with their line breaks."""

MAX_TRAILER_BYTES = 64 << 10
"""The limit for the lines that follow a chunk's data."""

_CHUNK = re.compile(rb"([0-9a-fA-F]+)(?:[ \t]*;[\t -~\x80-\xff]*)?")


class Request:
    """
    One HTTP request, created as soon as its head has arrived. The body is added by `take_body`.

    :ivar uri: the path and the query.
    :ivar headers: the values of each header, by name, capitalized as in `Content-Type`.
    :ivar is_http_1_1: whether the request uses HTTP/1.1 rather than 1.0.
    :ivar is_last: whether the connection is closed after the response.
    :ivar is_refused: whether the caller has no capacity for the body, and reads it only to discard it.
    :ivar length: the body size declared in the head. None if the body is chunked.
    :ivar size: how many bytes of the body have arrived.
    :ivar pieces: the body received so far. The caller may empty this list.
    """

    is_refused = False

    def __init__(self, head: bytes) -> None:
        """
        Parse the request line and headers.

        :raises HttpParserError, Problem: the head is malformed, or uses a feature that isn't supported.
        """
        self.uri, self.size = b"", 0
        self.pieces: list[bytes] = []
        self._lines: list[tuple[bytes, bytes]] = []
        parser = HttpRequestParser(self)
        try:
            parser.feed_data(head)
        except HttpParserUpgrade:
            # Java and `curl --http2` offer an upgrade to HTTP/2, and continue with HTTP/1.1 if it is ignored.
            if parser.get_method() == b"CONNECT":
                raise Problem(Kind.BAD_REQUEST, "this port isn't a proxy; use GET or POST") from None
        headers: dict[bytes, list[bytes]] = {}
        for name, value in self._lines:
            headers.setdefault(name.title(), []).append(value.strip(b" \t"))
        host, self.uri = split_target(self.uri)
        if host is not None:
            headers[b"Host"] = [host]
        version, codings = parser.get_http_version(), headers.get(b"Transfer-Encoding")
        if version not in ("1.1", "1.0"):
            raise Problem(Kind.BAD_REQUEST, f"this port speaks HTTP/1.1, and not HTTP/{version}")
        if codings and b",".join(codings).lower() != b"chunked":
            raise Problem(Kind.BAD_REQUEST, "send no other Transfer-Encoding than chunked")
        self.method, self.headers, self.is_http_1_1 = parser.get_method(), headers, version == "1.1"
        self.is_last = not self.is_http_1_1 or asks_to_close(headers.get(b"Connection", ()))
        self.length = None if codings else int(headers.get(b"Content-Length", (b"",))[0].lstrip(b"0") or 0)
        self.is_complete = self.length == 0
        self._data_bytes = self.length or 0  # data bytes still expected before the next framing line
        self._line_bytes = 0  # bytes of framing lines received since the last data
        self._on_line = Request._begin_chunk

    def take_body(self, buffer: bytearray) -> None:
        """
        Move the bytes that belong to this request's body out of `buffer`.

        :raises Problem: the chunked encoding is malformed.
        """
        while buffer and not self.is_complete:
            if self._data_bytes:
                self.pieces.append(data := bytes(buffer[: self._data_bytes]))
                del buffer[: len(data)]
                self.size += len(data)
                self._data_bytes -= len(data)
                self._line_bytes, self.is_complete = 0, self.size == self.length
                continue
            count = buffer.find(b"\n") + 1
            if self._line_bytes + (count or len(buffer)) > MAX_TRAILER_BYTES:
                raise Problem(Kind.HEADERS_TOO_LARGE, f"the trailers have more than {MAX_TRAILER_BYTES} bytes")
            if not count:
                return
            line, _, rest = bytes(buffer[:count]).partition(b"\r")
            del buffer[:count]
            self._line_bytes += count
            if rest != b"\n":
                raise _malformed("a line between the chunks doesn't end with CRLF")
            self._on_line(self, line)

    # -- the framing lines of a chunked body

    def _begin_chunk(self, line: bytes) -> None:
        if not (found := _CHUNK.fullmatch(line)):
            raise _malformed("a chunk doesn't begin with its size")
        self._data_bytes = int(found[1], 16)
        self._on_line = Request._end_chunk if self._data_bytes else Request._skip_trailer

    def _end_chunk(self, line: bytes) -> None:
        if line:
            raise _malformed("a chunk is longer than its size")
        self._on_line = Request._begin_chunk

    def _skip_trailer(self, line: bytes) -> None:
        self.is_complete = not line

    # -- called by httptools

    def on_url(self, url: bytes) -> None:
        self.uri += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self._lines.append((name, value))


def take_head(buffer: bytearray) -> Request | None:
    """
    Remove the next head from the buffer, and return its request. Return None if the head is incomplete.

    :raises Problem: the head is malformed or too long.
    """
    if buffer.startswith((b"\r", b"\n")):
        buffer[:] = buffer.lstrip(b"\r\n")
    end = buffer.find(b"\r\n\r\n", 0, MAX_HEAD_BYTES)
    try:
        if end >= 0:
            head = bytes(buffer[: end + 4])
            del buffer[: end + 4]
            return Request(head)
        if len(buffer) >= MAX_HEAD_BYTES:
            why = f"the URL and the headers have more than {MAX_HEAD_BYTES} bytes; send long arguments with POST"
            raise Problem(Kind.HEADERS_TOO_LARGE, why)
        # Validate the first line early. Otherwise a client speaking another protocol, such as TLS, would hang.
        HttpRequestParser(None).feed_data(buffer[: buffer.find(b"\n") + 1 or None])
    except HttpParserInvalidURLError as error:
        raise _malformed(error, "; the URL must be percent-encoded") from None
    except HttpParserError as error:
        raise _malformed(error) from None
    return None


def _malformed(why: object, advice: str = "") -> Problem:
    return Problem(Kind.BAD_REQUEST, f"this isn't valid HTTP/1.1 ({why}){advice}")

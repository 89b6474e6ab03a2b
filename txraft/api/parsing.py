"""
Requests from a connection's bytes. httptools judges the syntax.

httptools can't pause, and has no limits. So each request has a parser of its own, which gets only that request's bytes.
"""

from __future__ import annotations

import re

from httptools import HttpParserError, HttpParserInvalidURLError, HttpParserUpgrade, HttpRequestParser

from txraft.api.problems import Kind, Problem
from txraft.net.http_heads import asks_to_close, split_target

MAX_HEAD_BYTES = 17 << 10
"""The limit for the URL and all headers, with their line breaks."""

MAX_TRAILER_BYTES = 64 << 10
"""The limit for what follows a chunk's data."""

_FOLD = re.compile(rb"\r\n[ \t]+")
_IGNORED = re.compile(rb"\r\n(?:upgrade:[^\r\n\0]*|transfer-encoding:[ \t]*identity[ \t]*)(?=\r\n)", re.IGNORECASE)
_END_OF_EMPTY_LINE = re.compile(rb"\A\r?\n|\n\r\n")
"""A body in chunks ends with an empty line, whose beginning may have come earlier."""


class Request:
    """
    One request, from its complete head on.

    :ivar uri: the path and the query.
    :ivar headers: the values of each header, by its name as in `Content-Type`.
    :ivar is_modern: whether it is HTTP/1.1, and not 1.0.
    :ivar is_last: whether the client wants no further response on this connection.
    :ivar length: what the head says of the body's size. None if the body comes in chunks.
    :ivar size: how much of the body has arrived.
    :ivar pieces: the body so far. The caller may empty this list.
    """

    def __init__(self, head: bytes) -> None:
        """:raises HttpParserError, HttpParserUpgrade, Problem:"""
        self.uri, self.size, self.is_complete = b"", 0, False
        self.pieces: list[bytes] = []
        self._trailer_bytes = 0
        self._lines: list[tuple[bytes, bytes]] = []
        self._parser: HttpRequestParser | None
        parser = self._parser = HttpRequestParser(self)
        parser.feed_data(head)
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
        self.method, self.headers, self.is_modern = parser.get_method(), headers, version == "1.1"
        self.is_last = not self.is_modern or asks_to_close(headers.get(b"Connection", ()))
        self.length = None if codings else int(headers.get(b"Content-Length", (b"",))[0].lstrip(b"0") or 0)

    def take_body(self, buffer: bytearray) -> None:
        """
        Remove from the buffer what belongs to the body.

        :raises Problem: the chunks are malformed.
        """
        while buffer and self._parser is not None:
            if self.length is None:
                found = _END_OF_EMPTY_LINE.search(buffer)
                count = found.end() if found else len(buffer)
                self._trailer_bytes += count
            else:
                count = self.length - self.size
            try:
                self._parser.feed_data(buffer[:count])
            except HttpParserError as error:
                raise _malformed(error) from None
            del buffer[:count]
            if self._trailer_bytes > MAX_TRAILER_BYTES:
                raise Problem(Kind.HEADERS_TOO_LARGE, f"the trailers have more than {MAX_TRAILER_BYTES} bytes")

    # -- called by httptools

    def on_url(self, url: bytes) -> None:
        self.uri += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Trailers come here, too. They never reach `headers`."""
        self._lines.append((name, value))

    def on_body(self, data: bytes) -> None:
        self.pieces.append(data)
        self.size += len(data)
        self._trailer_bytes = 0

    def on_message_complete(self) -> None:
        """The parser refers to this request. Without that cycle, both are freed at once."""
        self.is_complete, self._parser = True, None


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
            return _parse(head)
        if len(buffer) >= MAX_HEAD_BYTES:
            why = f"the URL and the headers have more than {MAX_HEAD_BYTES} bytes; send long arguments with POST"
            raise Problem(Kind.HEADERS_TOO_LARGE, why)
        # A client with another protocol, such as TLS, would wait in vain.
        HttpRequestParser(None).feed_data(buffer[: buffer.find(b"\n") + 1 or None])
    except (HttpParserError, HttpParserUpgrade) as error:
        raise _malformed(error) from None
    return None


def _parse(head: bytes) -> Request:
    """
    httptools skips the body of a request that offers another protocol, as those of Java and `curl --http2` do. It also
    refuses two old forms that this port accepts: folded lines, and the coding `identity`.
    """
    try:
        return Request(head)
    except (HttpParserError, HttpParserUpgrade):
        first, _, headers = head.partition(b"\r\n")
        return Request(first + _IGNORED.sub(b"", b"\r\n" + _FOLD.sub(b" ", headers)))


def _malformed(error: Exception) -> Problem:
    if isinstance(error, HttpParserUpgrade):
        return Problem(Kind.BAD_REQUEST, "this port is no proxy; use GET or POST")
    advice = "; the URL must be percent-encoded" if isinstance(error, HttpParserInvalidURLError) else ""
    return Problem(Kind.BAD_REQUEST, f"this isn't valid HTTP/1.1 ({error}){advice}")

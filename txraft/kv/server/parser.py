"""
Parses client requests, without I/O.

A client may mix the Redis protocol (RESP2 or RESP3) with plain lines such as `get key`. A request that starts with `*`
is a Redis request. Anything else is a line.

Long pipelines are parsed by hiredis, which has two drawbacks: it doesn't report its position in the stream, and it
allocates memory for as many arguments as a request announces. `RequestSplitter` works around both with bulk operations
on the received bytes, which avoid a Python loop over the requests. For a single request or a large value, however, a
Python loop is faster, so parsing of each read starts with such a loop.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import chain
from typing import Any

import hiredis

Request = list[bytes] | bytes
"""A Redis request is a list of at least one argument. A line is bytes, without the newline."""

_STAR = 0x2A
# Matches an array header for ten or more elements, for which hiredis allocates a list immediately. Also matches the
# incomplete start of such a header, and the start of a header with a negative count.
_LIST_HEADER = re.compile(rb"\*(?:\d{2,10}|(?<![^\n]\*)-|\d?\Z)")
# hiredis returns these types like bulk strings: simple and verbatim strings, and big numbers.
_OTHER_STRING = re.compile(rb"\n[+=(]")
# Like `_LIST_HEADER`, but also matches a push message's header and the start of those other string types. It is slower.
_ANY_HEADER = re.compile(rb"[*>+=(](?:(?<=[*>])(?:\d{2,10}|\d?\Z)|(?<![^\n].)(?:(?<=\*)-|(?<![*>])))")
_NEGATIVE_HEADER = re.compile(rb"\*-[1-9]\d{0,17}\r\n")
_HEADER_BYTES = 11
_MIN_ARGUMENT_BYTES = 6
# If Redis requests follow lines within one read, they are parsed in steps of this size. Otherwise, each change from
# lines to Redis requests would cost as much as the whole read.
_STEP_BYTES = 512
# After each kilobyte, hiredis moves all of its unparsed bytes in memory. So feed it small chunks.
_FEED_BYTES = 8192
_DIGITS = b"\1" * 10 + b"\2" * 90 + b"\3" * 900 + b"\4" * 9000
# Matches an argument's length header, including the CRLF that precedes it.
_ARGUMENT = re.compile(rb"\r\n\$(0|[1-9]\d{0,8})\r\n").match
# `_parse_fast` parses two requests in Python, plus one more for every `_LOOP_BYTES` that it has consumed.
_LOOP_BYTES = 1024


class BrokenStream(Exception):
    """The stream can't be parsed any further. The message is for the client."""


class RequestSplitter:
    """
    Splits the byte stream of one connection into requests.

    :param max_request_bytes: an incomplete request that exceeds this size raises `BrokenStream`. So does a request that
        announces too many arguments to fit.
    """

    def __init__(self, max_request_bytes: int) -> None:
        self._max_request_bytes = max_request_bytes
        self._reader = hiredis.Reader()
        # How many bytes of an incomplete Redis request hiredis has received. If 0, the next byte starts a request.
        self._unfinished = 0
        # Bytes not yet given to hiredis: an incomplete line, a header that must be checked first, or an incomplete
        # request for `_parse_fast`.
        self._kept = bytearray()
        # If `_kept` is for `_parse_fast`, the length that it must reach to complete the current argument. Otherwise 0.
        self._needed = 0

    def split(self, data: bytes, requests: list[Request]) -> None:
        """
        Parse `data`, append all complete requests to `requests`, and buffer the rest for the next call.

        :raises BrokenStream: the stream can't be parsed. `requests` contains all requests before that point.
        """
        if len(self._kept) + len(data) < self._needed:
            self._kept += data
        else:
            if self._kept:
                data, self._needed = b"".join((self._kept, data)), 0
                self._kept.clear()
            position = 0 if self._unfinished else self._parse_fast(data, requests)
            if position == len(data):
                return
            self._kept += memoryview(data)[
                position if self._needed else self._parse_general(data, position, requests) :
            ]
        if self._unfinished + len(self._kept) > self._max_request_bytes:
            raise BrokenStream(f"Protocol error: request longer than {self._max_request_bytes} bytes")

    def _parse_fast(self, data: bytes, requests: list[Request]) -> int:
        """
        Fast path: parse the first few Redis requests in Python, and return the number of bytes consumed.

        It handles only valid requests with 1 to 9 arguments, and never scans an argument's contents. If an argument is
        incomplete, it sets `_needed`.
        """
        start, size, allowed_from = 0, len(data), -_LOOP_BYTES
        while allowed_from <= start < size - 1 and data[start] == _STAR and 0 < (count := data[start + 1] - 0x30) < 10:
            arguments, at = [], start + 2
            for _ in range(count):
                header = _ARGUMENT(data, at)
                if header is None:
                    return start
                first = header.end()
                at = first + int(header[1])
                if at + 2 > size:
                    self._needed = at + 2 - start
                    return start
                arguments.append(data[first:at])
            if data[at : at + 2] != b"\r\n":
                break
            requests.append(arguments)
            start, allowed_from = at + 2, allowed_from + _LOOP_BYTES
        return start

    def _parse_general(self, data: bytes, position: int, requests: list[Request]) -> int:
        """Parse requests of any form, starting at `position`. Return the offset of the incomplete remainder."""
        step = len(data)
        while position < len(data):
            if not self._unfinished and data.startswith(b"*-", position):
                taken, step = _skip_negative(data, position), _STEP_BYTES
            elif self._unfinished or data[position] == _STAR:
                taken = self._take_arrays(data[position : position + step], requests)
            else:
                taken = self._take_lines(data, position, requests)
                step = _STEP_BYTES
            if not taken:
                break
            position += taken
        return position

    def _take_lines(self, data: bytes, start: int, requests: list[Request]) -> int:
        """Parse complete lines, stopping at a line that starts with `*`. Return the number of bytes consumed."""
        position = start
        while position < len(data) and data[position] != _STAR:
            stop = data.find(b"\n", position)
            if stop < 0:
                break
            requests.append(data[position:stop].removesuffix(b"\r"))
            position = stop + 1
        return position - start

    def _take_arrays(self, data: bytes, requests: list[Request]) -> int:
        """
        Parse Redis requests from the start of `data`, up to the first plain line. Return the number of bytes consumed.

        :raises BrokenStream: a request starts like a Redis request, but isn't one.
        """
        stop, is_stray = self._feed_guarded(data, requests)
        if 0 < self._unfinished <= stop and data[stop - self._unfinished] != _STAR:
            # The incomplete request begins in this data, and is a line.
            stop -= self._unfinished
            self._reader, self._unfinished = hiredis.Reader(), 0
            return stop
        if is_stray or self._unfinished < 0:
            raise BrokenStream("Protocol error: expected an array of bulk strings")
        return stop

    def _feed_guarded(self, data: bytes, requests: list[Request]) -> tuple[int, bool]:
        """
        Feed `data` to hiredis, first checking each header that could make hiredis allocate a long list.

        Return the number of bytes consumed, and whether hiredis found anything other than Redis requests. An argument
        may contain bytes that look like a header; this case is recognized by the reader still having unparsed bytes.
        """
        start = 0
        is_odd = (
            data[0] in b"+=("
            or b">" in data
            or ((b"+" in data or b"=" in data or b"(" in data) and _OTHER_STRING.search(data))
        )
        for match in (_ANY_HEADER if is_odd else _LIST_HEADER).finditer(data):
            at = match.start()
            if self._feed(data[start:at], requests):
                return at, True
            start = at
            if match.end() == len(data) and match.end() - at < _HEADER_BYTES:
                return at, False
            if self._reader.has_data():
                continue
            if self._unfinished:
                raise BrokenStream("Protocol error: expected '$'")
            if data[at] != _STAR or match[0] == b"*-":
                return at, False
            if int(match[0][1:]) * _MIN_ARGUMENT_BYTES > self._max_request_bytes:
                raise BrokenStream("Protocol error: invalid multibulk length")
        return len(data), self._feed(data[start:], requests)

    def _feed(self, data: bytes, requests: list[Request]) -> bool:
        """
        Feed `data` to hiredis, and append the parsed requests. Return True if it found anything but Redis requests.
        """
        values: list[Any] = []
        is_stray = False
        try:
            for start in range(0, len(data), _FEED_BYTES):
                self._reader.feed(data[start : start + _FEED_BYTES])
                # If an error occurs, `extend` keeps the values before it.
                values.extend(iter(self._reader.gets, False))
        except (hiredis.HiredisError, TypeError, ValueError):
            is_stray = True
        if not _are_all(list, values) or not _are_all(bytes, chain.from_iterable(values)):
            is_stray = True
            del values[next(at for at, value in enumerate(values) if not _is_request(value)) :]
        self._unfinished += len(data) - _wire_bytes(values)
        requests += filter(None, values)
        return is_stray


def _skip_negative(data: bytes, start: int) -> int:
    """
    Return the length in bytes of an array header with a negative count, which Redis ignores, or 0 if it is incomplete.

    :raises BrokenStream: the count isn't a number.
    """
    if match := _NEGATIVE_HEADER.match(data, start):
        return len(match[0])
    if b"\n" in data[start:]:
        raise BrokenStream("Protocol error: invalid multibulk length")
    return 0


def _are_all(kind: type, values: Any) -> bool:
    return not set(map(type, values)) - {kind}


def _is_request(value: Any) -> bool:
    return type(value) is list and _are_all(bytes, value)


def _wire_bytes(arrays: Sequence[list[bytes]]) -> int:
    """Return the length of `arrays` on the wire: `*<n>CRLF` each, and `$<length>CRLF`...`CRLF` for each argument."""
    lengths = list(map(len, chain.from_iterable(arrays)))
    counts = list(map(len, arrays))
    return sum(lengths) + 5 * len(lengths) + _sum_digits(lengths) + 3 * len(counts) + _sum_digits(counts)


def _sum_digits(numbers: list[int]) -> int:
    try:
        return sum(map(_DIGITS.__getitem__, numbers))
    except IndexError:
        return sum(len(str(number)) for number in numbers)


_INLINE_ARGUMENT = re.compile(
    rb"""
    ([^\s"']*+)
    (?: " ((?:\\.|[^"\\]++)*+) " | ' ((?:\\'|[^'])*+) ' )?
    (?:\s+|\Z)
    """,
    re.DOTALL | re.VERBOSE,
)
_MAX_QUOTED_ARGUMENTS = 25_000
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_CONTROLS = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def split_inline(line: bytes) -> list[bytes]:
    """
    Return the arguments of a Redis command that is written as a line, such as `SET fruit "red apple"`.

    :raises BrokenStream: the quotes are unbalanced, or there are far more arguments than a command may have.
    """
    if b'"' not in line and b"'" not in line:
        return line.split()
    line = line.strip()
    arguments: list[bytes] = []
    position = 0
    while position < len(line):
        match = _INLINE_ARGUMENT.match(line, position)
        if match is None:
            raise BrokenStream("Protocol error: unbalanced quotes in request")
        if len(arguments) >= _MAX_QUOTED_ARGUMENTS:
            raise BrokenStream("Protocol error: too many arguments in an inline request")
        plain, double, single = match.groups(b"")
        arguments.append(plain + _ESCAPE.sub(_unescape, double) + single.replace(b"\\'", b"'"))
        position = match.end()
    return arguments


def _unescape(match: re.Match[bytes]) -> bytes:
    escaped = match[1]
    return bytes.fromhex(escaped[1:].decode()) if len(escaped) == 3 else _CONTROLS.get(escaped, escaped)

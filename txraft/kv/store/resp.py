"""Results as replies of the Redis protocol, RESP2 and RESP3. Scripts of version 2 get theirs in RESP2, too."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from itertools import chain
from typing import Any, NamedTuple

from txraft.errors import FatalError, NotLeader, OutcomeUnknown, Overloaded, Refusal, Stopped
from txraft.kv.store.values import (
    Aborted,
    BigNumber,
    Boolean,
    MapResult,
    MarkedText,
    PairsResult,
    Refused,
    SetResult,
    Status,
)

Formats = dict[type, Callable[[Any], bytes]]
"""
A protocol: for each type of result, the function that makes a reply of it.

Under `Sequence`, `Set` and `Mapping`, it has the functions for the headers of arrays, sets and maps. Their elements
follow. So a long array can be sent in parts. Under `Exception`, it has the function for all requests that failed.
"""


def one_line(text: str) -> bytes:
    """Return `text` without newlines, for a reply that is one line."""
    return " ".join(text.split()).encode("utf-8", "replace")


def resp_failure(error: Exception) -> bytes:
    """Return the reply to a Redis request that failed."""
    if isinstance(error, NotLeader):
        if error.client_address:
            # Redis clients take everything before the last colon as the host, so an IPv6 address has no brackets here.
            return b"-MOVED 0 %b\r\n" % one_line(error.client_address).translate(None, b"[]")
        missing = ", but its address for clients is unknown" if error.leader_id else ""
        return b"-CLUSTERDOWN %b\r\n" % one_line(f"{error}{missing}")
    if isinstance(error, Stopped | FatalError):
        return b"-CLUSTERDOWN %b\r\n" % one_line(str(error) or "this server is stopping")
    code = b"BUSY" if isinstance(error, Overloaded) else b"ERR"
    return b"-%b %b\r\n" % (code, one_line(explained(error)))


def explained(error: Exception) -> str:
    """Return what a client may know about an error."""
    if isinstance(error, OutcomeUnknown):
        return f"{error}; the write may still be carried out"
    return str(error) if isinstance(error, Refusal | FatalError) else "internal error"


def _bulk(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


def _integer(value: int) -> bytes:
    return b":%d\r\n" % value


def _ok(value: bool) -> bytes:
    return b"+OK\r\n"


def _status(value: Status) -> bytes:
    return b"+%b\r\n" % value.text


def _refused(value: Refused) -> bytes:
    return b"-%b\r\n" % value.text


def _array_head(values: Sequence[object]) -> bytes:
    return b"*%d\r\n" % len(values)


_COMMON: Formats = {
    bool: _ok,
    bytes: _bulk,
    int: _integer,
    Status: _status,
    Refused: _refused,
    Sequence: _array_head,
    Exception: resp_failure,
}


class Raw(NamedTuple):
    """A part of a reply that is formatted already."""

    text: bytes


def _raw(value: Raw) -> bytes:
    return value.text


class Verbatim(bytes):
    """A text for people, such as the reply to INFO. RESP3 has a type for it."""


RESP2: Formats = {
    Verbatim: _bulk,
    **_COMMON,
    Raw: _raw,
    type(None): lambda value: b"$-1\r\n",
    Aborted: lambda value: b"*-1\r\n",
    float: lambda value: _bulk(b"%.17g" % value),
    Boolean: lambda value: b":%d\r\n" % value.value,
    BigNumber: lambda value: _bulk(value.text),
    MarkedText: lambda value: _bulk(value.text),
    Set: _array_head,
    Mapping: lambda pairs: b"*%d\r\n" % (2 * len(pairs)),
}
RESP3: Formats = {
    Verbatim: lambda text: b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text),
    **_COMMON,
    Raw: _raw,
    type(None): lambda value: b"_\r\n",
    Aborted: lambda value: b"_\r\n",
    float: lambda value: b",%.17g\r\n" % value,
    Boolean: lambda value: b"#t\r\n" if value.value else b"#f\r\n",
    BigNumber: lambda value: b"(%b\r\n" % value.text,
    MarkedText: lambda value: b"=%d\r\n%b:%b\r\n" % (len(value.text) + 4, value.format, value.text),
    Set: lambda values: b"~%d\r\n" % len(values),
    Mapping: lambda pairs: b"%%%d\r\n" % len(pairs),
}


def format_results(formats: Formats, results: Sequence[object]) -> list[bytes]:
    """
    Return a reply for each result.

    :raises KeyError: a result needs `simple_results`.
    """
    return [formats[type(result)](result) for result in results]


def simple_results(formats: Formats, results: Iterable[object]) -> Iterator[object]:
    """
    Generate results for `format_results` that have the same replies as `results`.

    An array becomes its header and its elements. An exception is a request that failed, and becomes its error. A
    function is called when its reply is to be sent.
    """
    for result in results:
        if type(result) in formats:
            yield result
        elif isinstance(result, Exception):
            yield Raw(formats[Exception](result))
        elif callable(result):
            yield from simple_results(formats, [result()])
        elif isinstance(result, dict):
            yield Raw(formats[Mapping](result))
            yield from simple_results(formats, chain.from_iterable(result.items()))
        elif isinstance(result, SetResult):
            yield Raw(formats[Set](result))
            yield from simple_results(formats, result)
        elif isinstance(result, MapResult):
            yield Raw(formats[Mapping](range(len(result) // 2)))
            yield from simple_results(formats, result)
        else:
            assert isinstance(result, list | tuple), type(result)
            if isinstance(result, PairsResult) and formats is not RESP3:
                result = list(chain.from_iterable(result))
            yield Raw(formats[Sequence](result))
            yield from simple_results(formats, result)

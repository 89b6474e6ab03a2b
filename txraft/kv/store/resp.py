"""Formats results as RESP2 or RESP3 replies. Version 2 scripts also receive their commands' results in RESP2."""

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
A reply protocol, as a map from each result type to the function that formats it.

The keys `Sequence`, `Set` and `Mapping` give the functions for the headers of arrays, sets and maps. The elements are
formatted separately, so a long array can be sent in chunks. The key `Exception` gives the function for failed requests.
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
    """Return the text of an error that may be shown to a client. Unexpected errors become "internal error"."""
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
    """Human-readable text, such as the reply to INFO. RESP3 sends it as a verbatim string."""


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
    Format each result as a reply.

    :raises KeyError: a result's type isn't in `formats`, so the results must be flattened with `simple_results` first.
    """
    return [formats[type(result)](result) for result in results]


def simple_results(formats: Formats, results: Iterable[object]) -> Iterator[object]:
    """
    Flatten `results` into values that `format_results` can format, and that produce the same bytes on the wire.

    An array becomes its header followed by its elements. An exception, which stands for a failed request, becomes its
    error reply. A function is called lazily, when its reply is about to be sent.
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
        elif isinstance(result, PairsResult) and formats is RESP3:
            yield Raw(formats[Sequence](range(len(result) // 2)))
            yield from simple_results(formats, result.pairs())
        else:
            assert isinstance(result, list | tuple), type(result)
            yield Raw(formats[Sequence](result))
            yield from simple_results(formats, result)

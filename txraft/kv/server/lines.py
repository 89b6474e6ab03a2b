"""Parses raftcore's plain-text requests, such as `get key`, and formats their replies."""

from __future__ import annotations

from txraft.errors import NotLeader
from txraft.kv.store.commands import Kind, Limits, WrongRequest, check_key, check_value
from txraft.kv.store.entries import GET_PREFIX, Op, SetFlag, pack_fields, pack_set_with
from txraft.kv.store.resp import Formats, Raw, explained, one_line
from txraft.kv.store.values import Refused, Status

INVALID = Status(b"INVALID_FOMRAT")
"""The reply to an invalid line. The misspelling is raftcore's, and its clients expect it."""

PLAIN_WORDS = frozenset((b"get", b"set", b"del"))


def parse_plain_line(limits: Limits, line: bytes) -> tuple[Kind, bytes]:
    """
    Parse `get KEY`, `set KEY VALUE` or `del KEY`, and return the request's kind and its encoded command or query.

    The value is the rest of the line, including spaces.

    :raises WrongRequest: the line is invalid, or the key or value is too long.
    """
    word, _, rest = line.partition(b" ")
    if word == b"set":
        key, space, value = rest.partition(b" ")
        if not key or not space:
            raise WrongRequest(INVALID)
        check_key(limits, key)
        return Kind.WRITE, pack_set_with(key, check_value(limits, value), SetFlag.RETURN_OLD)
    if word not in (b"get", b"del") or not rest or b" " in rest:
        raise WrongRequest(INVALID)
    check_key(limits, rest)
    if word == b"get":
        return Kind.READ, GET_PREFIX + rest
    return Kind.WRITE, pack_fields(Op.DELETE, [rest])


def _value_line(value: bytes) -> bytes:
    """Format a value as a one-line reply. A value with line breaks is quoted, in the syntax of `split_inline`."""
    if b"\n" not in value and b"\r" not in value:
        return b"OK %b\r\n" % value
    for plain, escaped in ((b"\\", b"\\\\"), (b'"', b'\\"'), (b"\r", b"\\r"), (b"\n", b"\\n")):
        value = value.replace(plain, escaped)
    return b'OK "%b"\r\n' % value


def line_failure(error: Exception) -> bytes:
    """Format the reply to a plain-text request that failed with `error`."""
    if isinstance(error, NotLeader):
        return b"NOT_LEADER %b\r\n" % one_line(error.client_address)
    return b"ERROR %b\r\n" % one_line(explained(error) or "this server is stopping")


LINES: Formats = {
    bytes: _value_line,
    type(None): lambda value: b"OK null\r\n",
    # The reply to `del` has no count.
    int: lambda value: b"OK \r\n",
    Status: lambda value: value.text + b"\r\n",
    Refused: lambda value: b"ERROR %b\r\n" % value.text.removeprefix(b"ERR "),
    Raw: lambda value: value.text,
    Exception: line_failure,
}

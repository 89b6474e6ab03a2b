"""
Results of a state machine, encoded for the session table.

A session keeps the results, so that a retried command gets its original result. It can store `None`, `bool`, `int`,
`bytes`, `str`, and tuples of these. Subclasses of them don't count. The first byte says the type. Numbers are
big-endian.

    N  T  F        None, True, False
    i  b  s        4 bytes length, then the content: a signed integer, bytes, or UTF-8 text
    t              4 bytes length, then the items of a tuple
    !              the result can't be kept; the rest is the reason as UTF-8 text

Mutable types such as `list` are refused. A state machine could change the list later, and servers might then keep
different answers.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import cast

MAX_ANSWER_BYTES = 64 << 10
MAX_DEPTH = 16
"""
The maximum nesting depth of tuples in a result.

This and `MAX_ANSWER_BYTES` determine which results a session stores. All servers must agree, so never change them.
"""

REFUSED = b"!"
"""The first byte of the record that is stored in place of a result that can't be stored."""

_LENGTH = struct.Struct(">I")
_BYTES = struct.Struct(">cI")
_CONSTANTS: dict[object, bytes] = {None: b"N", True: b"T", False: b"F"}
_OF_CONSTANTS = {letter[0]: value for value, letter in _CONSTANTS.items()}


class NotKeepable(ValueError):
    """
    A result can't be stored in a session. The message says why.

    The message is stored in place of the result, and must be the same on all servers. So never change its wording.
    """


def encode_answer(result: object) -> bytes:
    """
    Return the encoded result.

    :raises NotKeepable: a part of the result has a wrong type, or the result exceeds a limit.
    """
    if type(result) is bytes and len(result) < MAX_ANSWER_BYTES - _LENGTH.size:
        # The same as below, but faster. All results of typed machines are bytes.
        return b"b" + _LENGTH.pack(len(result)) + result
    parts: list[bytes] = []
    _encode(result, parts, MAX_ANSWER_BYTES, 0)
    return b"".join(parts)


def encode_short_answers(results: Sequence[object]) -> list[bytes]:
    """
    Encode the results if all are short `bytes`, like most results of typed machines. Otherwise return an empty list.

    This is faster than calling `encode_answer` for each.
    """
    if {*map(type, results)} != {bytes}:
        return []
    known = cast(Sequence[bytes], results)
    if max(map(len, known)) >= MAX_ANSWER_BYTES - _LENGTH.size:
        return []
    pack = _BYTES.pack
    return [pack(b"b", len(result)) + result for result in known]


def encode_long_answer(result: bytes) -> bytes:
    """Encode a result without enforcing the size limit. This is for a pack, whose outcomes are limited individually."""
    return _BYTES.pack(b"b", len(result)) + result


def encode_refusal(why: NotKeepable) -> bytes:
    """Return the record that is stored in place of a result that can't be stored."""
    return REFUSED + str(why).encode()


def _encode(result: object, parts: list[bytes], room: int, depth: int) -> int:
    """Append the encoded `result` to `parts`, using at most `room` bytes. Return how many of those bytes remain."""
    kind = type(result)
    if isinstance(result, tuple) and kind is tuple:
        if depth == MAX_DEPTH:
            raise NotKeepable(f"a result of more than {MAX_DEPTH} tuples in each other cannot be kept")
        room = _add(parts, b"t" + _LENGTH.pack(len(result)), room)
        for item in result:
            room = _encode(item, parts, room, depth + 1)
        return room
    if kind is bool or result is None:
        return _add(parts, _CONSTANTS[result], room)
    if isinstance(result, int) and kind is int:
        return _add_content(parts, b"i", result.to_bytes(result.bit_length() // 8 + 1, signed=True), room)
    if isinstance(result, bytes) and kind is bytes:
        return _add_content(parts, b"b", result, room)
    if isinstance(result, str) and kind is str:
        return _add_content(parts, b"s", result.encode("utf-8", "surrogatepass"), room)
    hint = ", as it can change: answer with a tuple" if kind is list else ""
    raise NotKeepable(f"a result of type {kind.__name__} cannot be kept{hint}")


def _add_content(parts: list[bytes], letter: bytes, content: bytes, room: int) -> int:
    return _add(parts, letter + _LENGTH.pack(len(content) & 0xFFFFFFFF) + content, room)


def _add(parts: list[bytes], part: bytes, room: int) -> int:
    if len(part) > room:
        raise NotKeepable(f"a result that takes more than {MAX_ANSWER_BYTES} bytes cannot be kept")
    parts.append(part)
    return room - len(part)


def decode_answer(data: bytes) -> object:
    """
    Decode a stored result. If the result couldn't be stored, return (not raise) a `NotKeepable`.

    :raises ValueError: `data` is damaged.
    """
    try:
        if data[:1] == REFUSED:
            return NotKeepable(data[1:].decode())
        value, stop = _decode(data, 0, 0)
    except (IndexError, struct.error) as error:
        raise ValueError(f"the answer is incomplete: {error}") from None
    if stop != len(data):
        raise ValueError(f"the answer ends after {stop} of {len(data)} bytes")
    return value


def _decode(data: bytes, at: int, depth: int) -> tuple[object, int]:
    letter = data[at]
    if letter in _OF_CONSTANTS:
        return _OF_CONSTANTS[letter], at + 1
    (length,) = _LENGTH.unpack_from(data, at + 1)
    at += 1 + _LENGTH.size
    if letter == ord("t"):
        if depth == MAX_DEPTH:
            raise ValueError(f"the answer has more than {MAX_DEPTH} nested tuples")
        items = []
        for _ in range(length):
            item, at = _decode(data, at, depth + 1)
            items.append(item)
        return tuple(items), at
    if letter not in _CONTENTS:
        raise ValueError(f"the answer has an unknown type {data[at - 5 : at - 4]!r}")
    content = data[at : at + length]
    if len(content) < length:
        raise ValueError(f"the answer is incomplete: it has {len(content)} of {length} bytes")
    return _CONTENTS[letter](content), at + length


_CONTENTS: dict[int, Callable[[bytes], object]] = {
    ord("i"): lambda content: int.from_bytes(content, signed=True),
    ord("b"): bytes,
    ord("s"): lambda content: content.decode("utf-8", "surrogatepass"),
}

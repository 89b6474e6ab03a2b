"""Commands, queries and parts of snapshots as bytes: one byte that says what it is, then *fields* of any length."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from struct import Struct

_LENGTH = Struct(">I")


class CorruptCommand(ValueError):
    """Bytes that aren't a command or query of this version."""


def pack_fields(op: int, fields: Sequence[bytes]) -> bytes:
    """Return a command or query of any number of fields."""
    lengths = map(_LENGTH.pack, map(len, fields))
    return bytes([op]) + b"".join(chain.from_iterable(zip(lengths, fields, strict=True)))


def unpack_fields(command: bytes) -> list[bytes]:
    """Return the fields after the first byte."""
    fields = []
    unpack = _LENGTH.unpack_from
    start, end = 1, len(command)
    while start < end:
        if start + 4 > end:
            raise CorruptCommand("cut in a length")
        stop = start + 4 + unpack(command, start)[0]
        if stop > end:
            raise CorruptCommand("a field is longer than the command")
        fields.append(command[start + 4 : stop])
        start = stop
    return fields

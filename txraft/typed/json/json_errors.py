"""
Converts an exception's structured attributes, such as lists and records, to JSON for the caller.

Scalar attributes (the `PLAIN` types) need no conversion, since they are always sent to the caller.
"""

from __future__ import annotations

import datetime as dt
import enum
from collections import deque
from collections.abc import Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Any
from uuid import UUID

import msgspec

from txraft.typed.calls.methods import STOPPING
from txraft.typed.json.json_values import children_of, dumps
from txraft.typed.values.encoding import PLAIN
from txraft.typed.values.records import RECORD, family_of
from txraft.typed.values.texts import text_of

MAX_BYTES = 4096
"""
The size limit for an exception's attributes in JSON.

It is needed because an attribute may refer to the whole state, and servers do the conversion inside `apply`.
"""

MAX_DEPTH = 16

_SCALARS = (*PLAIN, enum.Enum, bytearray, dt.timedelta, dt.date, dt.time, Decimal, UUID, Fraction, complex)
_CONTAINERS = (list, tuple, set, frozenset, deque, dict)


def attributes_as_json(error: BaseException) -> str:
    """
    Return an exception's public attributes as a JSON object, omitting those that don't fit into `MAX_BYTES`.

    Attributes of the `PLAIN` types are omitted too, because they reach the caller anyway. If no attribute remains,
    return "".
    """
    found, left = {}, MAX_BYTES
    for name, value in [*vars(error).items()]:
        try:
            if name.isidentifier() and name[0] != "_" and type(value) not in PLAIN and _is_small(value):
                size = len(name) + len(text := dumps(value, for_caller=True)) + 4
                if size <= left:
                    found[name], left = msgspec.Raw(text), left - size
        except STOPPING:
            raise
        except Exception:
            pass  # The user's classes may raise anything, and that must not stop the server.
    return msgspec.json.encode(found).decode() if found else ""


def _is_small(whole: object) -> bool:
    """Return whether a value can be written as JSON and may fit into `MAX_BYTES`. The limit also bounds the work."""
    left, level = MAX_BYTES // 2, [whole]
    for _ in range(MAX_DEPTH):
        inner: list[Any] = []
        for value in level:
            if isinstance(value, str | bytes | bytearray):
                left -= len(value) // 2
            elif isinstance(value, int):
                left -= value.bit_length() // 8
            elif isinstance(value, _CONTAINERS):
                if len(value) > left:
                    return False
                inner += [*value, *value.values()] if isinstance(value, Mapping) else value
            elif family_of(type(value)) == RECORD:
                inner += children_of(value)[1]
            elif not (isinstance(value, _SCALARS) or text_of(type(value))):
                return False
            if len(inner) > left:
                return False
        if not inner:
            return True
        left, level = left - len(inner), inner
    return False

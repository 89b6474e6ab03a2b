"""Formats any job payload or error as a short, encodable string, and measures payload sizes."""

from __future__ import annotations

import reprlib
from typing import Any

from txraft.typed.values.encoding import Codec
from txraft.util.fields import fields_of, is_attrs, is_dataclass

MAX_SHOWN = 500
"""The maximum number of characters shown of a payload."""


class _Repr(reprlib.Repr):
    """A `reprlib.Repr` that also truncates bytes and records before formatting them, since they may be very large."""

    def __init__(self) -> None:
        super().__init__()
        self.maxlevel = 4
        self.maxstring = self.maxother = MAX_SHOWN
        self.maxdict = self.maxlist = self.maxtuple = self.maxset = self.maxfrozenset = self.maxdeque = 10

    def repr_bytes(self, value: bytes, level: int) -> str:
        return repr(value[:MAX_SHOWN])

    repr_bytearray = repr_bytes

    def repr_int(self, value: int, level: int) -> str:
        # Python refuses to convert an integer of more than 4,300 digits to a string.
        return super().repr_int(value, level) if value.bit_length() < 10_000 else f"<{value.bit_length()} bits>"

    def repr_instance(self, value: Any, level: int) -> str:
        kind: Any = type(value)
        if is_dataclass(kind) or is_attrs(kind):
            names = [field.name for field in fields_of(kind) if field.is_shown]
        elif not (names := getattr(kind, "__struct_fields__", None) or getattr(kind, "_fields", [])):
            return super().repr_instance(value, level)
        fields = (f"{name}={self.repr1(getattr(value, name, None), level - 1)}" for name in names)
        return f"{kind.__name__}({', '.join(fields) if level > 0 else '...'})"


_repr = _Repr().repr
_any = Codec(Any)


def shown(payload: object) -> str:
    """Return a truncated display form of a payload: a string as it is, and any other value as its repr."""
    text = valid((payload if isinstance(payload, str) else _repr(payload))[: MAX_SHOWN + 1])
    return text if len(text) <= MAX_SHOWN else f"{text[:MAX_SHOWN]}..."


def valid(text: str) -> str:
    """Return `text` with backslash escapes for anything that isn't valid Unicode, such as a lone surrogate."""
    return text.encode(errors="backslashreplace").decode()


def size_of(payload: object) -> int | None:
    """Return a payload's approximate encoded size in bytes, or None if it can't be encoded. Use only in queries."""
    try:
        return len(_any.encode_exactly(payload))
    except (TypeError, ValueError, RecursionError):
        return None

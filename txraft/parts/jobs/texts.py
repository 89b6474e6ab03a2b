"""Shows any payload or error as a short text that can be encoded, and measures the size of a payload."""

from __future__ import annotations

import reprlib
from typing import Any

from txraft.typed.values.encoding import Codec
from txraft.typed.values.records import fields_of, is_attrs, is_dataclass

MAX_SHOWN = 500
"""The most characters that are shown of a payload."""


class _Repr(reprlib.Repr):
    """Also shortens bytes and records before it reads them, since they may have many megabytes."""

    def __init__(self) -> None:
        super().__init__()
        self.maxlevel = 4
        self.maxstring = self.maxother = MAX_SHOWN
        self.maxdict = self.maxlist = self.maxtuple = self.maxset = self.maxfrozenset = self.maxdeque = 10

    def repr_bytes(self, value: bytes, level: int) -> str:
        return repr(value[:MAX_SHOWN])

    repr_bytearray = repr_bytes

    def repr_int(self, value: int, level: int) -> str:
        # Python refuses to write more than 4,300 digits.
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
    """Return the beginning of a payload. A text stands for itself, and other values look as in Python."""
    text = valid((payload if isinstance(payload, str) else _repr(payload))[: MAX_SHOWN + 1])
    return text if len(text) <= MAX_SHOWN else f"{text[:MAX_SHOWN]}..."


def valid(text: str) -> str:
    """Return a text with escapes for what isn't valid Unicode, such as half an emoji."""
    return text.encode(errors="backslashreplace").decode()


def size_of(payload: object) -> int | None:
    """Return about how many bytes a payload has in an answer, or None if it can't be encoded. Only for queries."""
    try:
        return len(_any.encode_exactly(payload))
    except (TypeError, ValueError, RecursionError):
        return None

"""Reads the annotations of pydantic's models. It never imports pydantic."""

from __future__ import annotations

import datetime as dt
import typing
from types import UnionType
from typing import Any

from txraft.util.fields import names_of

_MARKERS = {"EmailStr": str} | {f"{it}Datetime": dt.datetime for it in ("Aware", "Naive", "Past", "Future")}
"""pydantic's annotations that stand for a constrained standard type."""


def field_types_of_model(kind: Any) -> dict[str, Any]:
    """Return the type of each field of a model, without its constraints."""
    return {name: _unmarked(kind.__pydantic_fields__[name].annotation) for name in names_of(kind)}


def _unmarked(kind: Any) -> Any:
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Annotated:
        return _unmarked(arguments[0])
    if origin is typing.Literal or not arguments or (inner := tuple(map(_unmarked, arguments))) == arguments:
        is_marker = isinstance(kind, type) and kind.__module__.startswith("pydantic.")
        return _MARKERS.get(kind.__name__, kind) if is_marker else kind
    return (typing.Union if origin is UnionType else origin)[inner]

"""Finds a name that a JSON object has twice. Parsers keep the last value, and silently drop the other one."""

from __future__ import annotations

import json
from decimal import Decimal
from typing import Any

Path = list[str | int]


class DuplicateName(ValueError):
    """
    An object has two different values for one name.

    :ivar path: the names and indexes that lead to that name, which is the last item.
    """

    def __init__(self, path: Path) -> None:
        shown = "".join(f"[{json.dumps(step[:60] if isinstance(step, str) else step)}]" for step in path)
        super().__init__(f"{shown} is given twice, with different values")
        self.path = path


def require_unique_names(text: bytes, written: bytes) -> None:
    """
    Check valid JSON. A name may be repeated with an equal value, since that loses nothing.

    :param written: the JSON of the value that a parser has made of `text`.
    :raises DuplicateName:
    :raises RecursionError: the text is nested too deeply.
    """
    # A dropped member takes its colon with it, and only the escape of a colon could make up for that.
    if text.count(b":") != written.count(b":") or b"\\u003a" in text or b"\\u003A" in text:
        _without_duplicates(json.loads(text, object_pairs_hook=tuple, parse_float=Decimal), [])


def _without_duplicates(value: Any, path: Path) -> object:
    """Return something that is equal for equal JSON. `value` has a tuple of pairs for each object."""
    if type(value) is list:
        return [_without_duplicates(item, [*path, place]) for place, item in enumerate(value)]
    if type(value) is not tuple:
        # In Python, True equals 1.
        return (value,) if type(value) is bool else value
    found: dict[str, object] = {}
    for name, item in value:
        item = _without_duplicates(item, [*path, name])
        if name in found and found[name] != item:
            raise DuplicateName([*path, name])
        found[name] = item
    return found

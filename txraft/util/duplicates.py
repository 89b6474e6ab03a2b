"""Detects duplicate keys in JSON objects. Parsers keep the last value, and silently drop the others."""

from __future__ import annotations

import json
from decimal import Decimal
from typing import Any

Path = list[str | int]


class DuplicateName(ValueError):
    """
    A JSON object has two different values for the same key.

    :ivar path: the keys and list indexes that lead to the duplicate key, which is the last item.
    """

    def __init__(self, path: Path) -> None:
        shown = "".join(f"[{json.dumps(step[:60] if isinstance(step, str) else step)}]" for step in path)
        super().__init__(f"{shown} is given twice, with different values")
        self.path = path


def require_unique_names(text: bytes, written: bytes) -> None:
    """
    Check that no object in the valid JSON `text` has a duplicate key. Duplicates with equal values are allowed.

    :param written: `text` after parsing and serializing it again. Comparing the two usually avoids a second parse.
    :raises DuplicateName: a key has two different values.
    :raises RecursionError: the text is nested too deeply.
    """
    # Dropping a duplicate reduces the number of colons, and only an escaped colon could make up for that.
    if text.count(b":") != written.count(b":") or b"\\u003a" in text or b"\\u003A" in text:
        _without_duplicates(json.loads(text, object_pairs_hook=tuple, parse_float=Decimal), [])


def _without_duplicates(value: Any, path: Path) -> object:
    """
    Return a comparable form of parsed JSON, and raise `DuplicateName` if a key has two different values.

    In `value`, each JSON object is a tuple of (key, value) pairs.
    """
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

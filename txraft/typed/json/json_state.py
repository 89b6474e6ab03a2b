"""
Lets operators browse the state of a typed machine: the value at a path, either whole or a page at a time.

Before each step, these functions call `spend` with an estimate of its cost, counted in values. The caller can thus
abort a job that is too expensive for the reactor thread, and rerun it in a forked child.
"""

from __future__ import annotations

import contextlib
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from txraft.typed.json.description import quoted, suggestion
from txraft.typed.json.json_values import (
    children_of,
    dumps,
    is_container,
    is_mapping,
    is_scalar,
    length_of,
    name_of,
    names_of,
    printable,
    readable,
)
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.values.objects import is_sorted
from txraft.typed.values.texts import ADDRESSES

Spend = Callable[[int], None]

PREVIEW = 200
"""The maximum number of characters in the preview of a value."""

_LARGE_DICT = 1000
"""
The number of items above which a dict counts as large, so that browsing avoids converting all its keys to JSON.

A lookup in a large dict first tries the key directly, and a page converts only the keys that it shows.
"""
_SKIPS = 50
"""
A ratio for cost estimates.

Writing one value costs as much as skipping this many items, or as writing this many characters of a string.
"""


class NoSuchPath(Exception):
    """A path doesn't exist in the state. The message names the failing step, and suggests valid alternatives."""


class _Attributes(dict[str, Any]):
    """The state of a machine or of a part."""

    title = ""


def state_tree(replica: TypedStateMachine, more: Mapping[str, Mapping[str, Any]]) -> Mapping[str, Any]:
    """
    Return a replica's active state as nested mappings, for browsing. The values aren't copied.

    Each part (a nested machine) is a mapping of its own.

    :param more: extra items to show next to a part's attributes, by the part's path.
    """
    trees = {path: _Attributes(more.get(path, {})) for path in replica.parts}
    for name, value in replica.state().items():
        path, _, attribute = name.rpartition(".")
        trees[path][attribute] = value
    for path, part in replica.parts.items():
        trees[path].title = type(part).__name__
        if path:
            owner, _, name = path.rpartition(".")
            trees[owner][name] = trees[path]
    return trees[""]


def find(value: Any, path: Sequence[str], spend: Spend) -> Any:
    """
    Return the value at a path in the state.

    Each step of the path is an attribute, a field, a dict key as written in JSON, or an index, which may be negative.
    Attributes may also be joined with dots, as in `mails._jobs`.

    :raises NoSuchPath:
    """
    place = "the state"
    for number, word in enumerate(path):
        for step in word.split(".") if isinstance(value, _Attributes) else [word]:
            value = _child(value, step, place, spend)
        place = "the state at " + printable(" ".join(each[:80] for each in path[: number + 1]))
    return value


def _child(value: Any, step: str, place: str, spend: Spend) -> Any:
    if is_scalar(value):
        raise NoSuchPath(f"{place} is a single {_type_of(value)}, so it has no {quoted(step)}")
    number = int(step) if re.fullmatch(r"0|-?[1-9][0-9]{0,99}", step) else None
    if _is_large_dict(value):
        for key in (step, number, *_addresses_written_as(step)):
            # Test first, because indexing would add a missing key to a `defaultdict`.
            if key is not None and key in value:
                return value[key]
    if not _is_indexed(value):
        spend(length_of(value))
    names, items = children_of(value)
    if number is None and (fields := _fields_of_row(value)):
        names = fields
    if names is None:
        if number is not None and -len(items) <= number < len(items):
            return items[number]
        there = f"use an index from 0 to {len(items) - 1}" if items else "it is empty"
        raise NoSuchPath(f"{place} has no item {quoted(step)}; {there}")
    with contextlib.suppress(ValueError):
        return items[names.index(step)]
    advice = suggestion(step, names) if 0 < len(names) <= _LARGE_DICT else "" if names else "; it is empty"
    raise NoSuchPath(f"{place} has no {quoted(step)}{advice}")


def _is_large_dict(value: object) -> bool:
    return is_mapping(value) and length_of(value) > _LARGE_DICT


def _is_indexed(value: object) -> bool:
    """Return whether a value is a sequence whose items can be reached by index, without copying it."""
    return isinstance(value, list | tuple) or (is_sorted(type(value)) and not is_mapping(value))


def _fields_of_row(value: object) -> Sequence[str]:
    """Return the field names of a named tuple. Empty for any other value."""
    return getattr(value, "_fields", ()) if isinstance(value, tuple) else ()


def _addresses_written_as(text: str) -> Iterator[object]:
    for kind in ADDRESSES:
        with contextlib.suppress(ValueError):
            if str(address := kind(text)) == text:
                yield address


def page_of(value: Any, offset: int, count: int, spend: Spend) -> dict[str, Any]:
    """
    Return one page for browsing a value, as a dict with its `type`, `size`, `preview` and `items`.

    `items` lists up to `count` children, starting at `offset`. Each child has a `key`, `type`, `size` and `preview`.
    """
    found: Any = ()
    if _is_large_dict(value):
        if is_sorted(type(value)):
            pairs = value.items()[offset : offset + count]
        else:
            spend(min(offset, len(value)) // _SKIPS)
            pairs = [*islice(value.items(), offset, offset + count)]
        found = zip(names_of(key for key, _ in pairs), (item for _, item in pairs), strict=True)
    elif not is_scalar(value):
        spend(len(value) if isinstance(value, set | frozenset) else len(value) // _SKIPS if type(value) is deque else 0)
        names, items = children_of(value)
        keys = (_fields_of_row(value) or range(len(items))) if names is None else names
        found = zip(keys[offset : offset + count], items[offset : offset + count], strict=True)
    return _row(value, spend) | {"items": [{"key": str(key), **_row(item, spend)} for key, item in found]}


def _row(value: Any, spend: Spend) -> dict[str, Any]:
    kind: Any = type(value)
    size = None if is_scalar(value) else len(value if is_container(kind) else children_of(value)[1])
    return {"type": _type_of(value), "size": size, "preview": preview(value, PREVIEW, spend)}


def _type_of(value: object) -> str:
    return value.title if isinstance(value, _Attributes) else "None" if value is None else type(value).__name__


def preview(value: object, limit: int, spend: Spend) -> str:
    """Return a value as one line of JSON, truncated with `...` after `limit` characters."""
    text = ""
    for piece in _beginning(value, limit, spend):
        spend(1)
        text += piece
        if len(text) > limit:
            return f"{text[:limit]}..."
    return text


def _beginning(value: Any, limit: int, spend: Spend) -> Iterator[str]:
    if is_scalar(value):
        is_long = type(value) in (str, bytes, bytearray)
        yield readable(dumps(value[: limit + 3] if is_long else value))
        return
    names: Any = None
    items: Any
    if is_mapping(value):
        names, items = map(name_of, value), value.values()
    elif isinstance(value, set | frozenset | deque) and len(value) > limit:
        items = value  # Don't sort: it would be slow, and only a few items are shown.
    else:
        names, items = children_of(value)
    yield "[" if names is None else "{"
    labels = None if names is None else iter(names)
    for number, item in enumerate(items):
        yield ", " if number else ""
        yield "" if labels is None else f"{readable(dumps(next(labels)[:limit]))}: "
        yield from _beginning(item, limit, spend)
    yield "]" if names is None else "}"


def weigh(value: Any, spend: Spend) -> None:
    """
    Estimate the work of writing a value as JSON, and report it to `spend`, step by step.

    If the value contains itself, this ends only when `spend` raises an exception.
    """
    waiting = [value]
    while waiting:
        value = waiting.pop()
        if is_scalar(value):
            size = len(value) if isinstance(value, str | bytes | bytearray) else 0
            spend(1 + size // _SKIPS + (value.bit_length() // _SKIPS if type(value) is int else 0))
        else:
            spend(1 + length_of(value))
            waiting += children_of(value)[1]

"""Parses query string and command line arguments into JSON values, which `json_types` then converts to their types."""

from __future__ import annotations

from typing import Any

from msgspec import inspect as kinds

from txraft.typed.json.json_forms import (
    NUMBER,
    alternatives,
    holds_secret,
    is_plain,
    literal_in,
    readings_of,
)
from txraft.typed.json.json_mismatches import Mismatch, expected, given_twice, got
from txraft.typed.json.json_types import fits
from txraft.typed.json.json_values import loads
from txraft.util.duplicates import DuplicateName
from txraft.util.durations import parse_duration


def from_text(text: str, kind: kinds.Type, by_hand: bool = False) -> Any:
    """
    Parse an argument from a query string or a command line into JSON. The type decides whether `20` is 20 or "20".

    :param by_hand: whether a person typed the argument. If so, also accept `5m`, `yes`, an enum member's name, and an
        unquoted string for a type that also allows arrays or objects.
    :raises Mismatch: the type requires JSON, and the text isn't valid JSON.
    """
    members = [each for each in alternatives(kind) if not isinstance(each, kinds.NoneType)]
    if not is_plain(kind):
        try:
            has_mark = text[:1] == "\ufeff" and not fits(text, kind)
            value = loads(text[1:] if has_mark else text, lambda: not holds_secret(kind))
            if not by_hand or fits(value, kind) or not fits(text, kind):
                return value
        except DuplicateName as error:
            raise given_twice(error.path) from None
        except ValueError as error:
            if not by_hand or not any(fits(each, kind) for each in _meanings(text, members)):
                raise Mismatch(f"expected {expected(members)} as JSON, got {got(text, kind)}: {error}") from None
    if any(isinstance(each, kinds.StrType) for each in members) and len(members) == 1:
        return text
    meanings = _meanings(text, members) if by_hand else readings_of(text)
    return next((each for each in meanings if fits(each, kind)), meanings[0] if NUMBER.fullmatch(text) else text)


def _meanings(text: str, members: list[Any]) -> list[Any]:
    """Return the JSON values that a person may mean by an argument such as `yes` or `5m`, the most likely first."""
    found = [*literal_in(text), text]
    words = {"true": True, "yes": True, "false": False, "no": False, "null": None, "none": None}
    found += [words[text.lower()]] if text.lower() in words else []
    for each in members:
        if isinstance(each, kinds.EnumType) and text in each.cls.__members__:
            found.append(each.cls[text].value)
        elif isinstance(each, kinds.TimeDeltaType) and (seconds := parse_duration(text.removeprefix("-"))) is not None:
            found.append(-seconds if text.startswith("-") else seconds)
    return found

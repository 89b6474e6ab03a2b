"""
Runs the `rules` of some places, such as the fields of one record, and reports their failures.

pydantic runs them if the program uses it. It is never imported for the sake of `annotated_types` alone.
"""

from __future__ import annotations

import copy
import functools
import inspect
import operator
import sys
import typing
from collections.abc import Callable, Iterable
from typing import Annotated, Any, NamedTuple, Optional

from txraft.errors import ValidationError
from txraft.typed.values import forms, rules
from txraft.typed.values.models import type_behind
from txraft.typed.values.rules import notes_in
from txraft.typed.values.stand_ins import classes_with_fields
from txraft.typed.values.substitutes import package_of
from txraft.typed.values.texts import text_of

Step = Callable[[Any], Any]

OUTDATED = "the client's class has a different validator here, so the value can't be changed; use the servers' class"


# -- errors


def problems_in(error: BaseException) -> list[tuple[str, str]]:
    """Return the field and the message of each failed rule, without the values. Empty for any other exception."""
    if isinstance(error, ValidationError):
        return [(error.field, error.why)]
    if not isinstance(error, getattr(sys.modules.get("pydantic_core"), "ValidationError", ())):
        return []
    return [(_path(each["loc"]), each["msg"]) for each in typing.cast(Any, error).errors()]


def _path(steps: Iterable[Any]) -> str:
    return "".join(f"[{each}]" if type(each) is int else f".{each}" for each in steps).removeprefix(".")


class Invalid(Exception):
    """Carries failures through the walk, as dicts like pydantic's. Unlike a `ValueError`, pydantic lets it pass."""

    def __init__(self, problems: list[dict[str, Any]]) -> None:
        self.problems = problems

    @classmethod
    def of(cls, name: str, message: str, value: object) -> Invalid:
        return cls([{"type": "value_error", "loc": (name,), "msg": message, "input": value}])

    def at(self, step: object) -> Invalid:
        """Put a field, a key or an index in front of each location."""
        first = step if type(step) is int else str(step)
        for each in self.problems:
            each["loc"] = tuple(it for it in (first, *each["loc"]) if it != "")
        return self


def error_for(method: str, problems: list[dict[str, Any]], hides_values: bool) -> Exception:
    """Return the exception for the problems of an `Invalid`: pydantic's `ValidationError` if that is in use."""
    if "pydantic" not in sys.modules:
        return ValidationError(method, _path(problems[0]["loc"]), problems[0]["msg"])
    import pydantic_core

    details: Any = [
        {
            "type": pydantic_core.PydanticCustomError(each["type"], each["msg"]),
            "loc": each["loc"],
            "input": None if hides_values else each["input"],
        }
        for each in problems
    ]
    return pydantic_core.ValidationError.from_exception_data(method, details, hide_input=hides_values)


def error_with(method: str, problems: Iterable[tuple[str, str]]) -> Exception:
    """Return an exception of which `problems_in` returns `problems`."""
    details = [{"type": "value_error", "loc": (field,) if field else (), "msg": why} for field, why in problems]
    return error_for(method, details, True)


def inside(step: object, validate: Step, value: Any) -> Any:
    """Validate the part of a value at `step`, which is a field, a key or an index."""
    try:
        return validate(value)
    except Invalid as invalid:
        raise invalid.at(step) from None


# -- running the rules of some places


class Place(NamedTuple):
    """
    What is left to do at one place.

    :ivar kind: the place's type, without `Annotated` and aliases. It is the marker only if that has yet to be checked.
    :ivar inner: validates the parts of a value, such as the items of a list.
    :ivar may_change: False if the sender has run a validator that may be an earlier version of one in `notes`.
    """

    kind: Any = Any
    notes: tuple[Any, ...] = ()
    inner: Step | None = None
    may_change: bool = True

    @property
    def has_rules(self) -> bool:
        return bool(self.notes) or rules.is_checked_type(self.kind)


def checker(places: dict[str, Place]) -> Step:
    """Return a function that validates a dict with values for some of these places, and returns a new dict."""
    fixed = [name for name, each in places.items() if not each.may_change]
    # An adapter takes milliseconds to build, and most methods are never called in a process.
    runner = functools.cache(lambda: _with_pydantic(places) if "pydantic" in sys.modules else _without_pydantic(places))

    def check(values: dict[str, Any]) -> Any:
        before = {name: copy.deepcopy(values[name]) for name in fixed if name in values}
        values = runner()(values)
        for name in (each for each in before if before[each] != values[each]):
            raise Invalid.of(name, OUTDATED, None)
        return values

    return check


def _with_pydantic(places: dict[str, Place]) -> Step:
    import pydantic
    import typing_extensions

    def annotation(name: str, place: Place) -> Any:
        # pydantic ignores a `Timezone`.
        zones = [functools.partial(_constrained, name, each) for each in place.notes if hasattr(each, "tz")]
        kind, notes = place.kind, [*place.notes, *map(pydantic.AfterValidator, zones)]
        if rules.is_checked_type(kind) and type_behind(kind) is None:
            kind = Annotated[kind, pydantic.BeforeValidator(_as_text)]
        elif place.inner or not (_is_scalar(kind) or _is_parsed(place)):
            inner = place.inner and pydantic.AfterValidator(functools.partial(inside, name, place.inner))
            whole = Annotated[Any, inner] if inner else Any
            kind = Optional[whole] if type(None) in forms.members_of(kind) else whole  # noqa: UP045
            notes = [each for each in notes if type(each).__name__ not in ("Strict", "FailFast")]
        return Annotated[kind, *notes] if notes else kind

    # In a typed dict, a validator sees the earlier fields as `info.data`.
    fields = {name: annotation(name, place) for name, place in places.items()}
    return adapted(typing.cast(Any, typing_extensions.TypedDict)("Fields", fields, total=False))


def _as_text(value: Any) -> Any:
    """Return a URL as a string, because pydantic doesn't validate an object of the expected class."""
    text = text_of(type(value))
    return text.to_plain(value) if text and not text.is_secret else value


def _is_parsed(place: Place) -> bool:
    """Return whether a validator's result needs pydantic's conversions, as `["1"]` does for `list[int]`."""
    has_parser = any(type(each).__name__ in ("BeforeValidator", "WrapValidator") for each in place.notes)
    return has_parser and not any(classes_with_fields(place.kind))


def _is_scalar(kind: Any) -> bool:
    if members := forms.members_of(kind):
        return all(_is_scalar(each) and not notes_in(each) and not rules.is_checked_type(each) for each in members)
    is_standard = isinstance(kind, type) and package_of(kind) in ("builtins", "decimal", "datetime", "uuid")
    return (is_standard and not issubclass(kind, (list, tuple, set, frozenset, dict))) or type_behind(kind) is not None


def adapted(annotation: Any, **options: Any) -> Step:
    """Return a function that runs pydantic's validation for a type."""
    import pydantic

    validate = pydantic.TypeAdapter(annotation).validate_python
    # `by_name` and `by_alias` need pydantic 2.11.
    options = {name: value for name, value in options.items() if name in inspect.signature(validate).parameters}

    def run(value: Any) -> Any:
        try:
            return validate(value, **options)
        except pydantic.ValidationError as error:
            raise Invalid(typing.cast(Any, error.errors())) from None

    return run


_CONSTRAINTS: dict[str, tuple[Callable[[Any, Any], object], str]] = {
    "gt": (operator.gt, "be greater than {}"),
    "ge": (operator.ge, "be greater than or equal to {}"),
    "lt": (operator.lt, "be less than {}"),
    "le": (operator.le, "be less than or equal to {}"),
    "multiple_of": (lambda value, step: value % step == 0, "be a multiple of {}"),
    "min_length": (lambda value, limit: len(value) >= limit, "have a length of at least {}"),
    "max_length": (lambda value, limit: len(value) <= limit, "have a length of at most {}"),
    "func": (lambda value, predicate: predicate(value), "satisfy its predicate"),
    "tz": (lambda value, zone: (value.tzinfo is None) == (zone is None), "match Timezone({})"),
}
"""The constraints of `annotated_types`, by the attribute that holds their limit."""


def _constrained(name: str, note: Any, value: Any) -> Any:
    for key, (holds, text) in _CONSTRAINTS.items():
        if value is not None and hasattr(note, key) and not holds(value, limit := getattr(note, key)):
            raise Invalid.of(name, f"Input should {text.format(limit)}", value)
    return value


def _without_pydantic(places: dict[str, Place]) -> Step:
    def check(name: str, place: Place, value: Any) -> Any:
        for note in place.notes:
            _constrained(name, note, value)
        return inside(name, place.inner, value) if place.inner else value

    return lambda values: {name: check(name, places[name], value) for name, value in values.items()}

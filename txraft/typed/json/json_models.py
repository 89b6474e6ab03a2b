"""
Hands the JSON of a pydantic model or dataclass to pydantic, so that it means the same as in a FastAPI route.

Aliases, coercions and validators are therefore pydantic's business. pydantic is imported only for an
annotation that uses it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any

from msgspec import inspect as kinds

from txraft.typed.json.json_forms import BYTES, holds_secret, model_of
from txraft.typed.json.json_mismatches import Mismatch, Refused, as_step
from txraft.typed.json.json_values import children_of, is_scalar, printable
from txraft.typed.values.encoding import MAX_DEPTH, nodes_in
from txraft.typed.values.rules import notes_in
from txraft.util.masking import MASK

_OF_USERS_CODE = "value_error", "assertion_error"
"""The types of pydantic's errors whose message was written by a validator, and so may quote the input."""

_PARSERS = "BeforeValidator", "WrapValidator", "PlainValidator"

_MIN_SECRET_LENGTH = 3
"""A shorter string isn't masked in a message, because it would match parts of ordinary words."""


class Invalid(Refused):
    """pydantic, or one of the user's validators, has rejected a value."""


def model_from_json(value: object, kind: kinds.Type) -> Any:
    """
    Build and validate the model that `kind` describes.

    :raises Mismatch: pydantic has rejected the value.
    """
    return validated(model_of(kind).__pydantic_validator__.validate_python, with_floats(value), kind)


def parser_of(annotation: Any, kind: kinds.Type) -> Callable[[Any], Any] | None:
    """
    Return pydantic's validator for a parameter that begins with a validator such as `BeforeValidator`, or else None.

    Such a validator expects the argument as it was in JSON. But pydantic would take base64 for the bytes themselves,
    and doesn't know attrs or msgspec, so these types are read by `json_types` first.
    """
    if not any(type(each).__name__ in _PARSERS for each in notes_in(annotation)):
        return None
    if any(isinstance(each, BYTES) for each in nodes_in(kind)):
        return None
    from pydantic import PydanticUserError, TypeAdapter

    try:
        return TypeAdapter(annotation).validate_python
    except PydanticUserError:
        return None


def validated(validate: Callable[[Any], Any], value: object, kind: kinds.Type, skipped_steps: int = 0) -> Any:
    """
    Return `validate(value)`, where `validate` is a validator of pydantic for the type `kind`.

    :param skipped_steps: how many steps at the start of an error's location lie outside `value`.
    :raises Invalid: the validator has raised an exception. The message doesn't quote any secret in `value`.
    """
    try:
        return validate(value)
    except BaseException as error:
        # pydantic lets all exceptions of the user's validators pass, except for `ValueError` and `AssertionError`.
        why, where, may_quote = f"{type(error).__name__}: {error}", "", True
        if type(error).__module__.startswith("pydantic_core") and hasattr(error, "errors"):
            first = error.errors(include_url=False)[0]
            why, may_quote = first["msg"], first["type"] in _OF_USERS_CODE
            where = "".join(map(as_step, first["loc"][skipped_steps:]))
    if may_quote and holds_secret(kind):
        for text in sorted(_texts_in(value), key=len, reverse=True):
            why = why.replace(text, MASK) if len(text) >= _MIN_SECRET_LENGTH else why
    raise Invalid(printable(why), where)


def _texts_in(value: Any) -> Iterator[str]:
    """Yield the strings in a value, also as `repr` would quote them. With aliases, any of them may be the secret."""
    if hasattr(value, "get_secret_value"):
        value = value.get_secret_value()
    if isinstance(value, str):
        yield from (value, repr(value)[1:-1])
    elif isinstance(value, bytes):
        yield repr(value)[2:-1]
    elif not is_scalar(value):
        for each in children_of(value)[1]:
            yield from _texts_in(each)


class _LongNumber(float):
    """A JSON number with more digits than a float has. pydantic builds a `Decimal` from `str`, and so loses none."""

    digits = ""

    def __str__(self) -> str:
        return self.digits


def with_floats(value: Any, depth: int = 1) -> Any:
    """
    Convert a result of `loads` to what pydantic expects from a JSON parser, with a float for each `Decimal`.

    :raises Mismatch: the value is nested too deeply.
    """
    kind = type(value)
    if kind is Decimal:
        if Decimal(repr(number := float(value))) != value:
            number = _LongNumber(number)
            number.digits = str(value)
        return number
    if kind is not dict and kind is not list:
        return value
    if depth >= MAX_DEPTH:
        raise Mismatch(f"it is nested in more than {MAX_DEPTH} levels")
    if kind is list:
        return [each if type(each) is str else with_floats(each, depth + 1) for each in value]
    return {key: each if type(each) is str else with_floats(each, depth + 1) for key, each in value.items()}

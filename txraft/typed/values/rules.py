"""
Finds the *rules* in annotations: the constraints and validators of pydantic and of `annotated_types`.

Each rule has an id, which is the same in every process that has the same rule at the same *place*, such as the field
`Transfer.pin`. A client announces the ids of its class, so that a server knows which rules have already run.
"""

from __future__ import annotations

import ast
import functools
import inspect
import re
import sys
import textwrap
import typing
import zlib
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, Literal

from txraft.typed.values.generics import WRAPPERS, aliased, class_of
from txraft.typed.values.models import type_behind
from txraft.typed.values.records import field_types
from txraft.typed.values.stand_ins import classes_with_fields
from txraft.typed.values.substitutes import package_of
from txraft.typed.values.texts import ADDRESSES, text_of
from txraft.util.fields import fields_of, is_field_info, is_record, is_validated
from txraft.util.signals import result_or

_NOT_RULES = re.compile(r"\w*Serializ\w+|\w+JsonSchema|Examples|Discriminator|Tag|Doc\w*|Unit|InstanceOf")
_VALIDATORS = {mode: f"{mode.title()}Validator" for mode in ("before", "after", "wrap", "plain")}


def notes_in(kind: Any) -> list[Any]:
    """Return the rules at the top of an annotation, in the order in which they wrap its type."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin in WRAPPERS:
        return [*notes_in(arguments[0]), *_flat(arguments[1:] if origin is Annotated else ())]
    return [] if (meaning := aliased(kind)) is None else notes_in(meaning)


def _flat(notes: Iterable[Any]) -> Iterator[Any]:
    for note in notes:
        if is_field_info(note):
            yield from _flat(note.metadata)
        elif getattr(note, "__is_annotated_types_grouped_metadata__", False) is True:
            yield from _flat(note)
        elif _is_rule(note) and not _NOT_RULES.fullmatch(type(note).__name__):
            yield note


def _is_rule(note: Any) -> bool:
    return package_of(type(note)) in ("pydantic", "annotated_types") or hasattr(note, "__get_pydantic_core_schema__")


def notes_of_field(record: Any, name: str) -> list[Any]:
    """Return the rules at the top of a field of a record, a named tuple or a typed dict."""
    kind = class_of(record)
    if is_validated(kind) and name in kind.__pydantic_fields__:
        field = kind.__pydantic_fields__[name]
        decorated = kind.__pydantic_decorators__.field_validators.values()
        own = [_as_note(each) for each in decorated if {name, "*"} & {*each.info.fields}]
        return [*_notes_of_config(kind, field.annotation), *notes_in(field.annotation), *_flat([field]), *own]
    defaults = [each.default for each in fields_of(kind) if each.name == name and is_field_info(each.default)]
    return [*notes_in(field_types(record)[name]), *_flat(defaults)]


def _notes_of_config(model: Any, kind: Any) -> Iterator[Any]:
    """Yield the rules for a field that a model's settings such as `str_max_length` imply."""
    options = {key[4:]: it for key, it in getattr(model, "model_config", {}).items() if key.startswith("str_")}
    if options and kind in (str, str | None):
        yield from _flat([sys.modules["pydantic.types"].StringConstraints(**options)])


def notes_of_class(kind: Any) -> list[Any]:
    """Return the rules for a whole object of a class: its `model_validator`s."""
    return [*map(_as_note, kind.__pydantic_decorators__.model_validators.values())] if is_validated(kind) else []


def deprecated_validators(kind: Any) -> list[Any]:
    """Return the `validator`s and `root_validator`s of a class of pydantic, which only its constructor can run."""
    return [*kind.__pydantic_decorators__.validators.values(), *kind.__pydantic_decorators__.root_validators.values()]


def _as_note(decorator: Any) -> Any:
    validators = sys.modules["pydantic.functional_validators"]
    return getattr(validators, _VALIDATORS[decorator.info.mode])(decorator.func)


def is_checked_type(kind: Any) -> bool:
    """Return whether a type is itself a rule, as `EmailStr` and `HttpUrl` are."""
    return type_behind(kind) is not None or (isinstance(kind, type) and kind not in ADDRESSES and bool(text_of(kind)))


def has_rules(kind: Any) -> bool:
    """Return whether there is anything to validate in a value of this type."""
    return may_have_rules() and (_names_rule(kind) or any(map(_has_own_rules, classes_with_fields(kind))))


def may_have_rules() -> bool:
    """Return whether any annotation in this process can have a rule."""
    return "pydantic" in sys.modules or "annotated_types" in sys.modules


def _has_own_rules(annotation: Any) -> bool:
    """Return whether a result of `classes_with_fields` has rules, apart from those of the classes in its fields."""
    kind = class_of(annotation)
    if is_validated(kind) or is_checked_type(kind):
        return True
    if not (is_record(kind) or hasattr(kind, "_fields") or hasattr(kind, "__total__")):
        return False
    types: dict[str, Any] = result_or({}, lambda: field_types(annotation))
    return any(map(_names_rule, types.values())) or any(is_field_info(each.default) for each in fields_of(kind))


def _names_rule(kind: Any) -> bool:
    if notes_in(kind):
        return True
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    inner = () if origin is Literal else arguments[:1] if origin is Annotated else arguments
    return any(map(_names_rule, inner)) or ((meaning := aliased(kind)) is not None and _names_rule(meaning))


def is_function(note: Any) -> bool:
    """Return whether a rule may change a value in a way that must not be repeated, as hashing does."""
    if package_of(type(note)) == "pydantic":
        return hasattr(note, "func") or hasattr(note, "encoder")
    return package_of(type(note)) != "annotated_types"


def id_of(place: str, *rules: Any) -> int:
    """Return the id of a rule at a place, or of a sequence of rules. A string stands for itself."""
    return zlib.crc32("\n".join([place, *map(_text_of, rules)]).encode(errors="replace"))


def _text_of(rule: Any) -> str:
    if isinstance(rule, str):
        return rule
    if (function := getattr(rule, "func", None)) is not None:
        return f"{type(rule).__name__} {_source_of(function)}"
    return _without_addresses(rule.__name__ if isinstance(rule, type) else repr(rule))


def _source_of(function: Any) -> str:
    """Return a function's code without its layout and comments, or its name if that is all there is."""
    if isinstance(function, functools.partial):
        return _source_of(function.func) + _without_addresses(repr((function.args, function.keywords)))
    source = result_or("", lambda: ast.unparse(ast.parse(textwrap.dedent(inspect.getsource(function)))))
    return source or getattr(function, "__qualname__", None) or _without_addresses(repr(function))


def _without_addresses(text: str) -> str:
    return re.sub(r" at 0x\w+", "", text)

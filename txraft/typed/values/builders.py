"""
Makes the user's values of what msgspec has decoded for `stand_ins`.

Each function returns the *builder* for one kind of annotation, given the builders of its parts. None stands for a part
that msgspec has decoded completely. A record's builder reads its dict of `builds` only when it runs, because a class
may contain itself.
"""

from __future__ import annotations

import contextlib
import functools
import typing
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Literal

import msgspec
from msgspec import UNSET

from txraft.typed.values import forms
from txraft.typed.values.generics import class_of, resolved
from txraft.typed.values.models import EXTRA_FIELDS, UNSET_FIELDS, ModelMaker
from txraft.typed.values.texts import ADDRESSES, text_of
from txraft.util.fields import fields_of, names_of
from txraft.util.masking import SECRET

Build = Callable[[Any], Any]
Tag = tuple[str, Any] | None
"""The field by which a union recognizes a record, and its value. A stand-in doesn't have that field."""

of_field: Callable[[str], Build] = attrgetter


def of_text(kinds: Sequence[type]) -> Build:
    """Return the builder for the first of these classes that accepts a text."""
    parsers = [text.from_plain for text in map(text_of, kinds) if text]

    def build_text(text: str) -> Any:
        for parse in parsers:
            with contextlib.suppress(ValueError):
                return parse(text)
        # This can be a command's outcome, so it must not depend on a library's version.
        raise msgspec.ValidationError(f"Invalid {' or '.join(each.__name__ for each in kinds)}")

    return build_text


def of_secret(kind: Any) -> Build:
    """Return the builder for `SecretStr` or `SecretBytes`."""
    return lambda form: kind(getattr(form, SECRET))


# -- containers


def of_container(origin: Any, arguments: Sequence[Any], builds: Sequence[Build | None]) -> Build | None:
    """Return the builder for a container such as `list[T]`, given its type arguments and their builders."""
    if origin not in forms.COLLECTIONS and not any(builds):
        return None
    first, second, *_ = *builds, None, None
    if origin is deque:
        return functools.partial(_deque, first)
    if origin is tuple and ... not in arguments:
        return lambda row: tuple(_built(*each) for each in zip(builds, row, strict=True))
    if origin is defaultdict:
        factory = forms.factory_of(arguments[1]) if arguments else None
        return functools.partial(_dict, functools.partial(defaultdict, factory), first, second)
    if issubclass(origin, Mapping):
        return functools.partial(_dict, origin if origin in (Counter, OrderedDict) else None, first, second)
    return functools.partial(_sequence, first)


def _built(build: Build | None, value: Any) -> Any:
    return value if build is None else build(value)


def _each(build: Build | None, values: Iterable[Any]) -> Iterable[Any]:
    return values if build is None else map(build, values)


def _deque(of_item: Build | None, form: Any) -> Any:
    items, maxlen = (form, None) if type(form) is list else (form.items, form.maxlen)
    return deque(_each(of_item, items), maxlen)


def _dict(make: Build | None, of_key: Build | None, of_value: Build | None, form: Any) -> Any:
    if of_key or of_value:
        form = type(form)(zip(_each(of_key, form), _each(of_value, form.values()), strict=True))
    return _built(make, form)


def _sequence(of_item: Build | None, form: Any) -> Any:
    # Sort the items of a set: stand-ins hash by address, but all servers must report the same invalid item.
    return type(form)(_each(of_item, sorted(form, key=repr) if isinstance(form, set | frozenset) else form))


def of_union(members: Sequence[Any], plans: Iterable[tuple[Any, Build | None]]) -> Build | None:
    """Return the builder for a union, given the form and the builder of each alternative."""
    builds = {kind: build for form, build in plans if build for kind in _decoded_as(form)}
    if addresses := [each for each in ADDRESSES if each in members]:
        builds[str] = of_text(addresses)
    literals = [value for each in members if typing.get_origin(each) is Literal for value in typing.get_args(each)]
    if members_by_value := {forms.plain_tag(each): each for each in literals if each is not forms.plain_tag(each)}:
        builds |= dict.fromkeys(map(type, members_by_value), lambda value: members_by_value.get(value, value))
    return (lambda value: _built(builds.get(type(value)), value)) if builds else None


def _decoded_as(form: Any) -> list[type]:
    """Return the classes of what msgspec decodes for an alternative. It allows only one kind of array, and of map."""
    if forms.members_of(form := resolved(form)):
        return [kind for each in forms.members_of(form) for kind in _decoded_as(each)]
    if not isinstance(kind := class_of(form), type):
        return []
    if issubclass(kind, Mapping):
        return [dict, kind]
    return [list, set] if kind.__module__ == "collections.abc" else [kind]


# -- classes with fields


def of_named_tuple(kind: Any, builds: Mapping[str, Build]) -> Build:
    """Return the builder for a named tuple. A default that msgspec has filled in is the user's value already."""
    defaults = kind._field_defaults

    def build_item(name: str, item: Any) -> Any:
        is_default = item is defaults.get(name, UNSET) and type(item) not in (str, int)
        return item if is_default else _built(builds.get(name), item)

    return lambda row: tuple.__new__(kind, map(build_item, kind._fields, row))


def of_typed_dict(builds: Mapping[str, Build]) -> Build:
    """Return the builder for a typed dict."""
    return lambda form: {key: _built(builds.get(key), item) for key, item in form.items()}


def of_record(empty: Any, make: Build, builds: Mapping[str, Build], tag: Tag) -> Build:
    """Return the builder for the stand-in class `empty`. `make` builds the record from the fields that were sent."""

    def build_record(form: Any) -> Any:
        given = {}
        for name in names_of(empty).values():
            if (item := getattr(form, name)) is not UNSET:
                given[name] = builds[name](item) if name in builds else item
        if tag is not None:
            given[tag[0]] = tag[1]
        return make(given)

    return build_record


def of_model(kind: Any, builds: Mapping[str, Build], tag: Tag) -> Build:
    """Return the builder for a pydantic model."""
    make, names = ModelMaker(kind).make, [*names_of(kind)]
    optional = [each.name for each in fields_of(kind) if each.has_default]

    def build_model(form: Any) -> Any:
        values = msgspec.structs.asdict(form)
        unset, extra = values.pop(UNSET_FIELDS), values.pop(EXTRA_FIELDS)
        if tag is not None:
            values = {name: values.get(name, tag[1]) for name in names}
        for name in optional:
            if values[name] is UNSET:
                del values[name]
        for name, build in builds.items():
            if name in values:
                values[name] = build(values[name])
        return make(values, unset, extra)

    return build_model

"""Warns about misleading declarations: decorators that hide a method, caches, and defaults of the wrong type."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Collection, Iterator, Mapping
from types import FunctionType
from typing import Any

from msgspec import NODEFAULT
from msgspec import inspect as kinds

from txraft.typed.calls.methods import fits, signature_of
from txraft.typed.lint.determinism import ALLOWED, mistake_at, source_of
from txraft.typed.model.machine import BUILTIN_PARTS, ENTRY_ATTRIBUTES, Machine
from txraft.typed.model.parts import WRAPS, Part, layout_of, why_shadowed
from txraft.typed.values.encoding import classes_in, parts_of, type_info
from txraft.typed.values.records import RECORD, family_of, field_types, record_of
from txraft.util.decorators import layers_of, undecorated

_MARKS = {
    "txraft_kind": "",
    "txraft_helper": "helper",
    "txraft_proposes": "on_leader",
    "txraft_hooks": "on_failed",
    "txraft_drops": "migration",
}
"""
Maps the marker attribute that each txraft decorator sets on a method to the decorator's name.

`txraft_kind` maps to an empty string, because that attribute itself holds the name: `command` or `query`.
"""

_ONLY_OF_FUNCTIONS = ("txraft_hooks", "txraft_drops")
_CACHES = re.compile(r"cached_?(property|method)|lru_cache|reify|^cachetools\.", re.IGNORECASE)
"""Matches the full class names of caching decorators, including those of Django, Werkzeug and Pyramid."""
_MUTABLE = kinds.ListType | kinds.DictType | kinds.SetType | kinds.ByteArrayType | kinds.TypedDictType | kinds.AnyType


def declaration_warnings(machine: Any) -> list[str]:
    """Return warnings about hidden methods, caches and mistyped defaults in a valid machine class and its parts."""
    finders = _wrong_names, _lost_marks, _caches, _unfit_fields
    parts = layout_of(machine).parts.values()
    return [*dict.fromkeys(warning for part in parts for find in finders for warning in find(part))]


def _members_of(kind: type) -> dict[str, Any]:
    return {name: member for base in reversed(kind.__mro__) for name, member in vars(base).items()}


# -- names and marks


def _wrong_names(part: Part) -> Iterator[str]:
    members = _members_of(part.machine)
    for key in members:
        method: Any = getattr(part.machine, key, None)
        if hasattr(method, "txraft_kind") and (why := why_shadowed(part.machine, key)):
            yield why
        elif hasattr(method, "txraft_kind") and method.__name__ not in members:
            yield (
                f"{part.machine.__name__}.{key} has the name {method.__name__!r} in the log, over HTTP and in "
                f"raftctl, and a second method with that name could receive its calls; {WRAPS}"
            )


def _lost_marks(part: Part) -> Iterator[str]:
    for key, member in _members_of(part.machine).items():
        outer, written = getattr(part.machine, key, None), undecorated(member)
        if written is None:
            continue
        wrapper = (member if type(member) is FunctionType else type(member)).__qualname__
        # After `_retrying = retry(deposit)`, the inner decorators' attributes belong to a different method.
        for layer in layers_of(member) if written.__name__ == key else [member]:
            for mark, decorator in _MARKS.items():
                is_seen = hasattr(outer, mark) and (inspect.isfunction(outer) or mark not in _ONLY_OF_FUNCTIONS)
                if not is_seen and (value := inspect.getattr_static(layer, mark, None)) is not None:
                    yield (
                        f"@{decorator or value} has no effect on {part.machine.__name__}.{key}, because "
                        f"{wrapper} hides it; write a plain method, and only use decorators that return a function "
                        "with @functools.wraps"
                    )


# -- caches


def _caches(part: Part) -> Iterator[str]:
    yield from _caches_in(part.machine, {*part.attributes, *part.parts, *ENTRY_ATTRIBUTES, "version"})
    for kind in classes_in(part.attributes.values()):
        if family_of(kind) == RECORD:
            types, names = field_types(kind), [*record_of(kind).fields.values()]
            if _is_frozen(kind):
                names = [name for name in names if _can_change(types.get(name, Any))]
            yield from _caches_in(kind, names)


def _is_frozen(kind: type) -> bool:
    return family_of(kind) != RECORD or record_of(kind).is_frozen


def _can_change(annotation: Any) -> bool:
    has_container = any(isinstance(each, _MUTABLE) for each in parts_of(annotation))
    return has_container or not all(map(_is_frozen, classes_in([annotation])))


def _caches_in(kind: type, changing: Collection[str]) -> Iterator[str]:
    """
    Yield a warning for each cached method that reads mutable state, since its results may differ between servers.

    :param changing: the attributes of the class that a command can change.
    """
    members = _members_of(kind)
    cached = {name: member for name, member in members.items() if _is_cached(member)}
    # In a class with slots, attrs moves the functions of cached properties into a `__getattr__`.
    for base in kind.__mro__:
        if inspect.isfunction(getter := vars(base).get("__getattr__")):
            cached |= getattr(inspect.signature(getter).parameters.get("cached_properties"), "default", {})
    cure = "remove the cache, or keep the value in a declared attribute"
    if not issubclass(kind, Machine):
        cure = "remove the cache, or make the record frozen, with immutable fields"
    for function in filter(None, map(undecorated, cached.values())):
        if function.__module__.startswith(BUILTIN_PARTS) or any(ALLOWED in line for line in source_of(function)[0]):
            continue
        used = (name for name in _attributes_used(function, members) if name in changing or (changing and not name))
        if (name := next(used, None)) is not None:
            why = (
                f"is cached, but uses {f'self.{name}'.rstrip('.')}, which can change. A restart forgets the cache, "
                f"so results differ between servers; {cure}"
            )
            yield str(mistake_at(function, function.__code__.co_firstlineno, why))


def _is_cached(member: object) -> bool:
    return not isinstance(member, staticmethod | classmethod) and any(
        _CACHES.search(f"{type(each).__module__}.{type(each).__name__}")
        or inspect.getattr_static(each, "cache_clear", None)
        for each in layers_of(member)
    )


def _attributes_used(method: FunctionType, members: Mapping[str, object]) -> Iterator[str]:
    """
    Yield the names of the attributes of `self` that a method uses, directly or through other methods.

    An empty name means that the method passes `self` to other code, which may use any attribute.
    """
    functions = [method]
    for function in functions:
        nodes = [*ast.walk(source_of(function)[1])]
        attributes = {node.value: node.attr for node in nodes if isinstance(node, ast.Attribute)}
        for node in nodes:
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "type":
                attributes |= dict.fromkeys(node.args, "__class__")
            elif isinstance(node, ast.Name) and node.id in function.__code__.co_varnames[:1]:
                yield (name := attributes.get(node, ""))
                inner = undecorated(member := members.get(name))
                if inner and inner not in functions and not isinstance(member, staticmethod | classmethod):
                    functions.append(inner)


# -- defaults


def _unfit_fields(part: Part) -> Iterator[str]:
    """
    Warn about field defaults that don't match their types, as in `note: str = None`, in records used as arguments.

    Unlike a parameter's default, a field's default is always sent, so the call would be refused.
    """
    for kind in classes_in(kind for method in part.methods.values() for kind in signature_of(method).types):
        # A `__post_init__` often replaces such a default.
        if family_of(kind) == RECORD and record_of(kind).has_post_init:
            continue
        for field in getattr(type_info(kind), "fields", ()):
            annotation = field_types(kind).get(field.name, Any)
            if field.default is not NODEFAULT and not fits(field.default, annotation):
                yield (
                    f"the default {field.default!r} of {kind.__name__}.{field.name} doesn't fit its type, so a call "
                    f"that leaves this field out is refused; {'add `| None` to' if field.default is None else 'widen'} "
                    "the type"
                )

"""
Warns about misleading declarations: decorators that hide a method, caches, constants that are state, and defaults of
the wrong type.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import os.path
import re
from collections.abc import Collection, Iterator, Mapping
from types import FunctionType
from typing import Any, NamedTuple

from msgspec import NODEFAULT
from msgspec import inspect as kinds

from txraft.typed.calls.methods import fits, signature_of
from txraft.typed.lint.determinism import ALLOWED, mistake_at, source_of
from txraft.typed.model.machine import BUILTIN_PARTS, ENTRY_ATTRIBUTES, Machine
from txraft.typed.model.parts import WRAPS, Part, layout_of, why_shadowed
from txraft.typed.values.encoding import classes_in, parts_of, type_info
from txraft.typed.values.records import RECORD, family_of, field_types, record_of
from txraft.user_code.fingerprint import parse
from txraft.user_code.loaded import globals_of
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
    """Return warnings about hidden methods, caches, constants and defaults in a valid machine class and its parts."""
    finders = _wrong_names, _lost_marks, _caches, _stored_constants, _unfit_fields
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
        elif hasattr(method, "txraft_kind") and isinstance(members[key], staticmethod):
            yield f"{part.machine.__name__}.{key} is called with the machine; remove @staticmethod, and add self"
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


# -- constants and variables


class Declaration(NamedTuple):
    """
    Where the user's source declares a variable.

    :ivar title: the place and the name for messages, such as `bank.py:7: Bank.FEE`.
    :ivar is_allowed: whether a statement that binds the variable has the comment `ALLOWED`.
    :ivar is_function: whether the variable is declared by a `def` without decorators.
    """

    title: str
    is_allowed: bool
    is_function: bool


def declaration_of(owner: type | str, name: str) -> Declaration | None:
    """Find the declaration of a variable in a class, or in the module named `owner`. Return None if it is imported."""
    module, path = (owner, []) if isinstance(owner, str) else (owner.__module__, owner.__qualname__.split("."))
    file = globals_of(module).get("__file__") or module
    lines = linecache.getlines(file, globals_of(module))
    scope: Any = parse("".join(lines))
    for step in path:
        scope = next((node for node in ast.walk(scope) if getattr(node, "name", "") == step), scope)
    found: list[Any] = [node for node in _nodes_in(scope) if name in _names_bound_by(node)]
    if not found and isinstance(scope, ast.ClassDef):
        # A command has added the attribute, so its class is the next best place.
        found = [scope]
    if found and isinstance(found[0], ast.ImportFrom):
        return None
    texts = (lines[node.lineno - 1 : node.lineno if hasattr(node, "body") else node.end_lineno] for node in found)
    place = os.path.basename(file) + (f":{found[0].lineno}" if found else "")
    is_function = any(isinstance(node, ast.FunctionDef) and not node.decorator_list for node in found[:1])
    is_allowed = any(ALLOWED in "".join(each) for each in texts)
    return Declaration(f"{place}: {'.'.join([*path[-1:], name])}", is_allowed, is_function)


def _nodes_in(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes of a module or class. Of its functions and classes, yield only the `global` statements."""
    for node in ast.iter_child_nodes(scope):
        yield node
        is_scope = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        yield from (each for each in ast.walk(node) if isinstance(each, ast.Global)) if is_scope else _nodes_in(node)


def _names_bound_by(node: ast.AST) -> list[str]:
    match node:
        case ast.FunctionDef(name):
            return [name]
        case ast.Global(names):
            return names
        case ast.ImportFrom(names=aliases):
            return [each.asname or each.name for each in aliases]
        case ast.Assign() | ast.AnnAssign():
            return [it.id for it in ast.walk(node) if isinstance(it, ast.Name) and isinstance(it.ctx, ast.Store)]
    return []


def _stored_constants(part: Part) -> Iterator[str]:
    """Warn about an attribute that looks like a constant but is state, as in `FEE: int = 5`."""
    for name in filter(str.isupper, part.attributes):
        owner = next((each for each in part.machine.__mro__ if name in vars(each)), None)
        if owner and (declaration := declaration_of(owner, name)) and not declaration.is_allowed:
            yield (
                f"{declaration.title} looks like a constant, but is part of the state, so the cluster keeps its stored "
                "value when you edit that line. If no command changes it, make it a ClassVar, and drop it from stored "
                f"data by a migration; otherwise keep it, and end the line with `{ALLOWED}`. See "
                "docs/typed-machine.md#constants-and-other-variables"
            )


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

"""
Finds the values that a command must not store, such as a lambda, which no snapshot can hold.

Such a value has a `Flaw`. Unlike a label, a flaw belongs to the value itself, and not to what is computed from it, so a
list of a generator's items has none. If a value may also be a different one, its flaw is dropped.
"""

from __future__ import annotations

import ast
import enum
import functools
import re
import types
from collections import abc
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from txraft.source_check.source import Function, Project
from txraft.source_check.values import ITEM, MUTABLE, Arguments, Flaw, Value
from txraft.util.decorators import static_attribute
from txraft.util.fields import fields_of, is_record, post_init_of

if TYPE_CHECKING:
    from txraft.source_check.frame import Frame

_MAX_DEPTH = 5
_BUILT_IN = dict, list, set, frozenset, tuple, int, float, str, bytes
_COPIES = re.compile(r"__dict__|vars\(|\.__getstate__").search
_CANT = "which no snapshot can hold"
FUNCTION = f"a function, {_CANT}; store a name, and look up the function in a constant dict"
METHOD = f"a bound method, {_CANT}; store its object, and call the method on that"
ITERATOR = f"an iterator, {_CANT}; store a list of its items"
VIEW = f"a view of a dict, {_CANT}; store a list of its items"
_FACTORY = f"a defaultdict with a function, {_CANT}; give it a class, such as int or list, or use dict.setdefault"
_KEY = f"a sorted container with a key function, {_CANT}; put the sort key first in a tuple, or negate the numbers"
_OF_LIBRARIES = {
    r"functools\.partial|operator\.(attrgetter|itemgetter|methodcaller)": FUNCTION,
    r"itertools\.count": f"an itertools.count, {_CANT}; store an int, and add 1 to it",
    r"builtins\.(enumerate|filter|iter|map|reversed|zip)|itertools\.(?!tee)[\w.]+": ITERATOR,
    r"(builtins|io)\.open": f"an open file, {_CANT}; let the caller pass the data",
    r"random\.Random": f"a random generator, {_CANT}; use self.random",
    r"(asyncio(\.queues)?|queue)\.\w*Queue": f"a queue, {_CANT}; use collections.deque",
}
"""Describes the results of library functions that must not be stored. Each text continues after "stores"."""


def flawed(frame: Frame, value: Value, text: str) -> Value:
    """Return a value with a flaw that arises in the current statement, unless its comment accepts that."""
    return value._replace(flaw=Flaw(text, frame.site) if text and not frame.is_accepted else None)


def converted(value: Value, depth: int = _MAX_DEPTH) -> Value:
    """Return a value after a conversion that may turn it into a list or a dict, as a field's validation does."""
    if value.fields and value.place is None and value.is_a(*MUTABLE, tuple):
        value = value._replace(fields={key: converted(it, depth - 1) for key, it in value.fields.items() if depth})
    return value._replace(flaw=None)


def intercepts(kind: Any, member: object) -> bool:
    """Return whether an assignment to an attribute may store a different value. `member` is that of the class."""
    is_descriptor = hasattr(type(member), "__set__") and type(member) is not types.MemberDescriptorType
    setter = getattr(kind, "__setattr__", None)
    return is_descriptor or (type(setter) is types.FunctionType and not hasattr(kind, "wake_at"))


def flaw_of_call(frame: Frame, name: str, call: Arguments) -> str:
    """Return why the result of a library's function or class must not be stored, or ""."""
    if name == "collections.defaultdict":
        return _FACTORY if _is_function(call.first) and not frame.has_text(".default_factory =") else ""
    if name.startswith("sortedcontainers."):
        keys = [call.first] if name.endswith("Dict") else [*call.arguments[1:], call.keywords.get("key", Value())]
        return _KEY if any(_is_function(it) or it.name.startswith(("builtins.", "operator.")) for it in keys) else ""
    return _flaw_of_name(name)


def flaw_of_class(kind: type) -> str:
    """Return why the objects of one of the user's classes must not be stored, or ""."""
    is_special = is_record(kind) or issubclass(kind, enum.Enum) or hasattr(kind, "_fields")
    # A `TypedDict`, which has `__total__`, returns a plain dict, and a `__new__` may return anything.
    if is_special or hasattr(kind, "__total__") or type(kind.__new__) is types.FunctionType:
        return ""
    if base := next((each for each in kind.__mro__ if each in _BUILT_IN), None):
        return f"a subclass of {base.__name__}, {_CANT}; let {kind.__name__} hold the {base.__name__} in an attribute"
    if type(kind.__reduce__) is types.FunctionType:
        return f"a {kind.__name__}, {_CANT}; replace its __reduce__ with __getstate__ and __setstate__"
    return ""


def _is_function(value: Value) -> bool:
    return value.flaw is not None and value.flaw.text in (FUNCTION, METHOD)


@functools.lru_cache(4096)
def _flaw_of_name(name: str) -> str:
    return next((text for pattern, text in _OF_LIBRARIES.items() if re.fullmatch(pattern, name)), "")


def flaws_in(project: Project, value: Value, depth: int = _MAX_DEPTH) -> Iterator[Flaw]:
    """Yield the flaws of a value, and of whatever a snapshot would store with it."""
    if value.flaw:
        yield value.flaw
    if not (value.fields and depth and value.type) or value.is_a(abc.Iterator):
        return
    # An assignment with an unknown key may have replaced any entry.
    for key in [ITEM] if ITEM in value.fields else value.entries:
        if must_be_storable(project, value.type, str(key)):
            yield from flaws_in(project, value.fields[key], depth - 1)


def must_be_storable(project: Project, kind: Any, name: str) -> bool:
    """Return False if a snapshot may leave out an attribute or convert it, because the class recreates it."""
    if is_record(kind):
        recreates = post_init_of(kind) or hasattr(kind, "model_post_init")
        return not recreates or any(each.name == name for each in fields_of(kind))
    getter = _method_of(project, kind, "__getstate__")
    return getter is None or _is_copied(getter, name)


def is_saved(project: Project, kind: type, name: str) -> bool:
    """Return False if a plain class has a `__getstate__` that may leave out an attribute."""
    getter = _method_of(project, kind, "__getstate__")
    if getter is None or _is_copied(getter, name):
        return True
    names = ["__getstate__"]
    for method in filter(None, (_method_of(project, kind, each) for each in names)):
        names += {*_read_by(method)} - {*names}
    return _unmangled(name) in names


def _method_of(project: Project, kind: type, name: str) -> Function | None:
    member = static_attribute(kind, name)
    return project.function(member) if type(member) is types.FunctionType else None


def _is_copied(getter: Function, name: str) -> bool:
    """Return whether a `__getstate__` starts from all attributes, and neither names this one nor has a filter."""
    has_loop = any(isinstance(each, ast.For | ast.comprehension) for each in ast.walk(getter.node))
    return bool(_COPIES(getter.text)) and not has_loop and not re.search(rf"{_unmangled(name)}\b", getter.text)


def _read_by(method: Function) -> Iterator[str]:
    """Yield the members of `self` that a method reads."""
    for node in ast.walk(method.node):
        match node:
            case ast.Attribute(ast.Name("self"), name, ast.Load()):
                yield name
            case ast.Call(ast.Name("list" | "tuple" | "sorted"), [ast.Name("self")]):
                yield "__iter__"


def _unmangled(name: str) -> str:
    return re.sub(r"^_\w+?__", "__", name)

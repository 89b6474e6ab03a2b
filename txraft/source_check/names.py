"""Looks up names and attributes in the user's real objects, without running any of their code."""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import os
import random
import re
import sys
import types
import typing
from typing import Any

import attrs

from txraft.source_check.library import cause_of
from txraft.source_check.source import Project
from txraft.source_check.storing import FUNCTION, METHOD
from txraft.source_check.values import NOTHING, UNKNOWN, Callee, Flaw, Value, hints_of, is_class
from txraft.util.decorators import layers_of
from txraft.util.fields import is_record
from txraft.util.written import written_code

_CACHES = re.compile(r"cached_?(property|method)|lru_cache|reify|^cachetools\.", re.IGNORECASE)
"""Matches the full class names of caching decorators, including those of Django, Werkzeug and Pyramid."""
_ROUTINES = types.FunctionType, types.BuiltinFunctionType, types.MethodType
_OF_C = types.MethodDescriptorType, types.WrapperDescriptorType, types.MemberDescriptorType
_CLIENT_SIDE = "txraft_helper", "txraft_proposes"


def value_of(project: Project, live: Any) -> Value:
    """Return the abstract value of a real object, or `NOTHING` for `UNKNOWN`."""
    if live is UNKNOWN:
        return NOTHING
    kind = type(live)
    if issubclass(kind, types.ModuleType):
        return module_value(project, attributes_of(live).get("__name__", ""))
    if issubclass(kind, type):
        return Value(live=live, name="" if project.module(live.__module__) else _name_of(live))
    if kind is types.MethodType and (inner := value_of(project, live.__func__)).callees:
        return bind(inner, value_of(project, live.__self__))
    if is_wrapper(live) and (callee := callee_of(project, live)):
        return Value(live=live, callees=(callee,), flaw=Flaw(FUNCTION) if kind in _ROUTINES else None)
    if kind is functools.partial and type(live.func) in _ROUTINES and cause_of(_name_of(live.func)):
        return Value(name=_name_of(live.func))
    if kind in _ROUTINES or live is os.environ or live is sys.argv:
        return Value(live=live, name=_name_of(live), flaw=Flaw(FUNCTION) if kind in _ROUTINES else None)
    return Value(kind=None if live is None else kind, live=live)


def module_value(project: Project, name: str) -> Value:
    """Return the value of the module with this name, which needn't be imported."""
    is_namespace = "__path__" in (space := attributes_of(sys.modules.get(name))) and not space.get("__file__")
    return Value(live=module) if not is_namespace and (module := project.module(name)) else Value(name=name)


def is_wrapper(live: Any) -> bool:
    """Return whether an object is a Python function, or what a decorator has made of one."""
    return hasattr(type(live), "__get__") or "__wrapped__" in attributes_of(live)


def callee_of(project: Project, member: Any, is_entry: bool = False) -> Callee | None:
    """Return the outermost of the user's functions in a decorated function or a property. Libraries are skipped."""
    if type(member) in _OF_C:
        return None
    is_cached = False
    # Most members are the user's plain functions, which need no search.
    for layer in itertools.chain([member], (each for it in [member] for each in layers_of(it)[1:])):
        kind, attributes = type(layer), attributes_of(layer)
        if not is_entry and any(mark in attributes for mark in _CLIENT_SIDE):
            return None
        if kind is types.FunctionType and (function := project.function(layer)):
            return Callee(function, (), is_cached)
        # The closure of a dataclass's generated `__init__` holds the default factories, which it doesn't wrap.
        is_generated = kind is types.FunctionType and layer.__code__.co_filename.startswith("<")
        if is_generated and "__wrapped__" not in attributes:
            return None
        is_cached |= bool(_CACHES.search(f"{kind.__module__}.{kind.__name__}")) or "cache_clear" in attributes
    return None


def method_of(project: Project, kind: Any, name: str) -> Callee | None:
    """Return a class's method, which may be inherited. None if the user hasn't written it."""
    return callee_of(project, member_of(kind, name)[1])


def bind(function: Value, receiver: Value) -> Value:
    """Return a function as a method of `receiver`."""
    callees = (*(each._replace(bound=(*each.bound, receiver)) for each in function.callees),)
    return Value(callees=callees, flaw=Flaw(METHOD) if callees else None)


def _name_of(live: Any) -> str:
    if live is os.environ or live is sys.argv:
        return "os.environ" if live is os.environ else "sys.argv"
    owner = getattr(live, "__self__", None)
    if owner is random.random.__self__:  # type: ignore[attr-defined]
        return f"random.{live.__name__}"
    if type(owner) is random.SystemRandom:
        return f"secrets.{live.__name__}"
    if owner is os.environ:
        return "os.getenv"
    if is_class(owner):
        return f"{_name_of(owner)}.{live.__name__}"
    module = "attrs" if live is attrs.evolve else str(getattr(live, "__module__", ""))
    return f"{'os' if module in ('posix', 'nt') else module.removeprefix('_')}.{getattr(live, '__qualname__', '')}"


def attributes_of(live: Any) -> dict[str, Any]:
    """Return an object's `__dict__`, or an empty dict."""
    if live is not UNKNOWN:
        with contextlib.suppress(AttributeError, TypeError):
            found = object.__getattribute__(live, "__dict__")
            return found if type(found) is dict else {}
    return {}


def member_of(kind: Any, name: str, after: type | None = None) -> tuple[Any, Any]:
    """Return the class that defines a member, and the member. With `after`, search as `super` does."""
    bases = kind.__mro__
    for base in bases[bases.index(after) + 1 :] if after in bases else bases:
        if name in base.__dict__:
            return base, base.__dict__[name]
    return None, UNKNOWN


def slotted_cache(kind: Any, name: str) -> Any:
    """Return the function of a cached property that attrs has moved into the `__getattr__` of a class with slots."""
    for base in kind.__mro__ if hasattr(kind, "__getattr__") else ():
        if type(getter := vars(base).get("__getattr__")) is types.FunctionType:
            for default in getter.__defaults__ or ():
                if type(default) is dict and name in default:
                    return functools.cached_property(default[name])
    return None


@functools.lru_cache(16384)
def is_field(kind: Any, name: str) -> bool:
    """Return whether each instance has its own attribute of this name, even if the class has a value for it too."""
    init = vars(member_of(kind, "__init__")[0])["__init__"]
    if hasattr(init, "__code__") and name in written_code(init).co_names:
        return not (hasattr(kind, "wake_at") or is_record(kind)) or _is_annotated(kind, name)
    return (hasattr(kind, "wake_at") or is_record(kind) or issubclass(kind, tuple)) and _is_annotated(kind, name)


def _is_annotated(kind: Any, name: str) -> bool:
    hint = hints_of(kind).get(name, typing.ClassVar)
    constants = (typing.ClassVar,) if is_record(kind) else (typing.ClassVar, typing.Final)
    return hint not in constants and typing.get_origin(hint) not in constants and "ClassVar" not in str(hint)[:20]


@functools.lru_cache(4096)
def parameters_of(kind: type) -> list[str]:
    """Return the names of the constructor's parameters for a record or a named tuple."""
    return [*inspect.signature(kind).parameters]


def is_empty(default: object) -> bool:
    """Return whether a default is None, or a false number or string, and so probably means "omitted"."""
    return default is None or (type(default) in (bool, int, float, str) and not default)

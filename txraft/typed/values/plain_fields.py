"""
Finds the fields of a plain class, which has no annotations to declare them.

The *fields* are the attributes that its methods assign on `self`, and an immutable class attribute is a field's
default. Fields only serve to judge an edit: snapshots and digests have all attributes of an object.
"""

from __future__ import annotations

import dis
import functools
import types
from collections.abc import Iterable, Iterator
from typing import Any

from txraft.util.written import written_code


@functools.cache
def assigned_in(kind: type) -> tuple[str, ...]:
    """Return the fields of a plain class, in alphabetical order."""
    members = {name: each for base in reversed(kind.__mro__) for name, each in vars(base).items()}
    names = {name for name, each in members.items() if type(each) is types.MemberDescriptorType}
    for base in kind.__mro__:
        for function in _functions_in(vars(base).values()):
            if (code := written_code(function)).co_argcount:
                names |= {*_stored_on(code.co_varnames[0], code)}
    # A property's setter stores its value under another name.
    return tuple(sorted(it for it in names if not it.endswith("__") and not isinstance(members.get(it), property)))


def _functions_in(members: Iterable[Any]) -> Iterator[types.FunctionType]:
    for each in members:
        if isinstance(each, property):
            yield from _functions_in([each.fget, each.fset])
        elif isinstance(each, types.FunctionType):
            yield each
            yield from _functions_in([vars(each).get("__wrapped__")])


def _stored_on(owner: str, code: types.CodeType) -> Iterator[str]:
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for load, second, third in zip(steps, steps[1:], steps[2:], strict=False):
        # Newer Pythons load two variables with one instruction.
        if load.opname.startswith(_LOADS) and (load.argval[-1] if type(load.argval) is tuple else load.argval) == owner:
            if second.opname == "STORE_ATTR":
                yield second.argval
            elif (second.opname, third.opname) == ("COPY", "LOAD_ATTR"):
                yield third.argval  # As in `self.count += 1`.
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType) and owner in inner.co_freevars:
            yield from _stored_on(owner, inner)


_LOADS = "LOAD_FAST", "LOAD_DEREF", "STORE_FAST_LOAD_FAST"


def recorded_fields(kind: type) -> list[str]:
    """Return what stored objects rely on: the fields of their class, and any `__setstate__`."""
    return [*assigned_in(kind), *["__setstate__"] * hasattr(kind, "__setstate__")]


@functools.cache
def defaults_of(kind: type) -> dict[str, Any]:
    """Return the defaults of a plain class's fields. A mutable value isn't one, since all objects would share it."""
    members = {name: each for base in reversed(kind.__mro__) for name, each in vars(base).items()}
    found = {name: members[name] for name in assigned_in(kind) if name in members}
    return {name: it for name, it in found.items() if it is None or type(it).__hash__ not in (None, object.__hash__)}

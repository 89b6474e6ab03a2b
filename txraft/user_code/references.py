"""References by which another process can import a state machine class or a plugin."""

from __future__ import annotations

import importlib
import sys
import types
import typing
from collections.abc import Iterator
from operator import attrgetter
from typing import Any

import msgspec

from txraft.user_code.loaded import globals_of

SCRIPTS = ("__main__", "__mp_main__")


class Reference(msgspec.Struct, frozen=True):
    """
    The module and name by which another process can import a state machine class or a plugin.

    `arguments` are the type arguments of a generic class. With `is_called`, the named class must be instantiated.
    """

    module: str
    attribute: str
    arguments: tuple[Reference, ...] = ()
    is_called: bool = False


def resolve(reference: Reference) -> Any:
    """Import and return the class or the plugin that a reference names."""
    found = attrgetter(reference.attribute)(importlib.import_module(reference.module))
    if reference.arguments:
        return found[tuple(map(resolve, reference.arguments))]
    return found() if reference.is_called else found


def modules_in(reference: Reference) -> Iterator[str]:
    """Yield the names of the modules that define the referenced class and its type arguments."""
    yield reference.module
    for each in reference.arguments:
        yield from modules_in(each)


def reference_to(wanted: Any) -> Reference | None:
    """Return the name by which another process can import this class or plugin, or None if it has no such name."""
    if (origin := typing.get_origin(wanted)) is not None:
        base = Reference("typing", "Union") if origin in (types.UnionType, typing.Union) else reference_to(origin)
        arguments = [*map(reference_to, typing.get_args(wanted))]
        if base is not None and all(arguments):
            return Reference(base.module, base.attribute, tuple(filter(None, arguments)))
    elif wanted is types.NoneType:
        return Reference("types", "NoneType")
    elif isinstance(wanted, type) and _is_at(wanted.__module__, wanted.__qualname__, wanted):
        return Reference(wanted.__module__, wanted.__qualname__)
    kind = origin or (wanted if isinstance(wanted, type) else type(wanted))
    if kind.__module__ in SCRIPTS:
        return None
    for name in sorted([*sys.modules], key=lambda name: (name != kind.__module__, name)):
        for attribute, value in [*globals_of(name).items()] if name not in SCRIPTS else ():
            if value is wanted:
                return Reference(name, attribute)
    # The plugin has no name, because the program has created it inline. If it has no attributes, a new instance is
    # equivalent.
    is_plain = kind is type(wanted) and getattr(wanted, "__dict__", None) == {}
    if is_plain and _is_at(kind.__module__, kind.__qualname__, kind):
        return Reference(kind.__module__, kind.__qualname__, is_called=True)
    return None


def _is_at(module: str, attribute: str, wanted: object) -> bool:
    try:
        return module not in SCRIPTS and attrgetter(attribute)(sys.modules[module]) is wanted
    except (KeyError, AttributeError):
        return False


def obstacle_of(wanted: Any) -> str:
    """Return a message that says why another process can't import this class or plugin, and what to do."""
    is_class = isinstance(typing.get_origin(wanted) or wanted, type)
    kinds = [wanted, *typing.get_args(wanted)] if is_class else [type(wanted)]
    for kind in kinds:
        if getattr(kind, "__module__", "") in SCRIPTS:
            return (
                f"{kind.__name__} is defined in the program's script (__main__), which no other process can import; "
                "move it to a module of its own"
            )
    what = kinds[0].__name__ if is_class else f"the plugin {kinds[0].__name__}"
    return f"{what} has no name that another process can import; define it at the top level of a module"

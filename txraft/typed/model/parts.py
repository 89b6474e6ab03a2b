"""
Flattens a machine and all its parts into one table, in which servers and clients look up methods and attributes.

Each part has a path, such as `mails` or `reports.jobs`. The root has the empty path. The path is prefixed to the names
of the part's methods and attributes: call tags contain `mails.put`, and snapshots and digests contain `mails.jobs`. The
rest of this package can therefore handle a part's method like any other method.
"""

from __future__ import annotations

import functools
import inspect
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import attrs

from txraft.typed.calls.methods import INHERITED_IN, signature_of
from txraft.typed.model.machine import (
    Machine,
    attributes_of,
    checked_parts,
    extends_builtin_part,
    part_types,
    type_arguments,
)
from txraft.typed.values.generics import class_of, substitute
from txraft.typed.values.refusals import why_refused
from txraft.util.decorators import functions_of, undecorated

Method = Callable[..., Any]

LEADER = "leader:"
"""The prefix for the name of a command that only the leader appends. See `on_leader`."""
FEED_QUERY = "_txraft_page"
"""The query by which a `txraft.parts.Feed` is recognized, without importing its class."""

WRAPS = (
    "give each method its own `__name__`, as @functools.wraps does in a decorator. If the cluster has data, see "
    "docs/typed-machine.md#decorators"
)


@attrs.frozen
class Part:
    """
    Describes one machine in a tree of nested machines: the root, or one of its parts.

    :ivar title: its name in messages, such as `Shop.mails`.
    :ivar attributes: the types of its state attributes, excluding its own parts.
    :ivar parts: the names of its direct parts.
    :ivar methods: its commands and queries, keyed by their names in its schema. Their `__name__` includes the path.
    :ivar proposers: maps the name of each `on_leader` method to the key of its command in `methods`.
    """

    path: str
    title: str
    machine: type[Machine]
    attributes: dict[str, Any]
    parts: tuple[str, ...]
    methods: dict[str, Method]
    proposers: dict[str, str]

    def full(self, name: str) -> str:
        """Return the name of a method or an attribute, prefixed with this part's path, such as `mails.put`."""
        return full_name(self.path, name)


@attrs.frozen
class Layout:
    """
    A flat table of a machine class and all machines nested in it (its parts), for looking up methods and attributes.

    :ivar parts: the root and all parts, by path. An owner precedes its parts.
    :ivar methods: the commands and queries that clients may call, by full name, such as `mails.put`.
    :ivar is_new: whether the machine needs release 0.3 or later, as it does with parts or type arguments.
    """

    parts: dict[str, Part]
    methods: dict[str, Method]
    is_new: bool


def full_name(path: str, name: str) -> str:
    """Join a part's path and a name, as in `mails.put`. The root's path is empty, and adds nothing."""
    return f"{path}.{name}" if path else name


def types_in(part: Part) -> list[Any]:
    """Return the annotations of one part's attributes and parameters."""
    parameters = (kind for method in part.methods.values() for kind in signature_of(method).types)
    return [*part.attributes.values(), *parameters]


def methods_of(machine: Any) -> list[Method]:
    """Return the commands and queries that clients may call, sorted by name, with the parts' methods last."""
    return [*layout_of(machine).methods.values()]


def original(method: Method) -> Method:
    """Return the user's function behind `method`, which may be a renamed stub from a `Layout` that can't be called."""
    return getattr(method, "txraft_original", method)


def layout_of(machine: Any) -> Layout:
    """
    Return the flat table of a machine class's parts and methods. The class may have type arguments.

    :raises TypeError: an annotation refers to an undefined name, or a part's declaration is invalid.
    """
    return _layout_of(machine)


@functools.cache
def _layout_of(machine: Any) -> Layout:
    root = class_of(machine)
    kinds = dict(_kinds(machine, "", ()))
    is_new = len(kinds) > 1 or root is not machine or extends_builtin_part(root)
    # A command of an owner may raise the exceptions of its parts.
    spaces = [*{id(each): each for kind in kinds.values() for each in _module_globals(class_of(kind))}.values()]
    parts = {path: _part(root, path, kind, spaces if is_new else None) for path, kind in kinds.items()}
    methods = {
        part.full(name): method
        for part in parts.values()
        for name, method in part.methods.items()
        if not name.startswith(LEADER)
    }
    # An inherited command may raise exceptions from a subclass's module, through a method that it calls.
    names = [base.__module__ for kind in kinds.values() for base in class_of(kind).__mro__]
    modules = {name: vars(sys.modules[name]) for name in names if name in sys.modules}
    for method in methods.values():
        INHERITED_IN.setdefault(undecorated(original(method)), {}).update(modules)
    return Layout(parts, methods, is_new)


def parts_in(machine: Machine) -> dict[str, Machine]:
    """Return a machine and all machines nested in it, by path. The machine itself has the empty path."""
    return {path: _at(machine, path) for path in _paths(type(machine), "")}


def _paths(machine: Any, path: str) -> Iterator[str]:
    yield path
    for name, kind in checked_parts(machine).items():
        yield from _paths(kind, full_name(path, name))


def state_of(machine: Machine, kind: Any) -> dict[str, Any]:
    """Return the state of a machine of class `kind` and of its parts, keyed by dotted names such as `mails.jobs`."""
    return {
        part.full(name): vars(_at(machine, path))[name]
        for path, part in layout_of(kind).parts.items()
        for name in part.attributes
    }


def set_state(machine: Machine, state: Mapping[str, object]) -> None:
    """Assign attributes of a machine and its parts from `state`, whose keys are dotted names such as `mails.jobs`."""
    for key, value in state.items():
        path, _, name = key.rpartition(".")
        vars(_at(machine, path))[name] = value


def hooks_in(machine: type) -> Iterator[tuple[str, Any]]:
    """Yield the name and the `Hook` of each method that a part calls back. An overriding method inherits the hook."""
    for name, member in (pair for each in machine.__mro__ for pair in vars(each).items()):
        if inspect.isfunction(member):
            yield from ((name, hook) for hook in getattr(member, "txraft_hooks", ()))


def _at(machine: Machine, path: str) -> Machine:
    return functools.reduce(getattr, path.split("."), machine) if path else machine


def _kinds(machine: Any, path: str, owners: tuple[type, ...]) -> Iterator[tuple[str, Any]]:
    if class_of(machine) in owners:
        raise TypeError(f"{owners[0].__name__}.{path}: a machine can't be a part of itself; use a dataclass")
    yield path, machine
    for name, kind in part_types(machine).items():
        yield from _kinds(kind, full_name(path, name), (*owners, class_of(machine)))


def _module_globals(machine: type) -> Iterator[dict[str, Any]]:
    for _, member in inspect.getmembers(machine, callable):
        # Start with the user's function, since a decorator's library may have an exception of the same name.
        functions = reversed(functions_of(member))
        yield from (each.__globals__ for each in functions if each.__module__ != Machine.__module__)


def why_shadowed(machine: type, key: str) -> str:
    """
    Return an error message if the command or query `key` is shadowed by another method, or "" if it can be called.

    Calls and schemas identify a method by its `__name__`, so only one of several methods with the same `__name__` can
    be called: the class attribute of that name, or else the alphabetically last. Stored calls rely on this rule.
    """
    name = owner = getattr(machine, key).__name__
    if not hasattr(machine, name):
        members = inspect.getmembers(machine, lambda each: hasattr(each, "txraft_kind"))
        owner = max(other for other, each in members if each.__name__ == name)
    own = inspect.getattr_static(machine, key)
    # With an alias such as `old = new` in a class, both names call `new`, even if a subclass overrides `new`.
    declaring = next(each for each in machine.__mro__ if key in vars(each))
    if any(inspect.getattr_static(each, owner, None) is own for each in (machine, declaring)):
        return ""
    title = machine.__name__
    return f"{title}.{key} can't be called: it has the name {name!r}, which means {title}.{owner}; {WRAPS}"


def _part(root: type, path: str, kind: Any, spaces: list[dict[str, Any]] | None) -> Part:
    """
    Collect the attributes, commands and queries of the machine at `path` in the class `root`.

    :param spaces: the globals of the modules of `root` and its parts. If None, the clients' methods aren't wrapped by
        `_named`, as in release 0.2.
    """
    machine, title = class_of(kind), full_name(root.__name__, path).rstrip(".")
    members, arguments = dict(inspect.getmembers(machine)), type_arguments(kind, bool(path))
    proposers = {
        name: LEADER + each.txraft_proposes for name, each in members.items() if hasattr(each, "txraft_proposes")
    }
    methods = {}
    for key, method in members.items():
        if hasattr(method, "txraft_kind") and not hasattr(method, "__name__"):
            raise TypeError(f"{title}.{key} has no `__name__`; call functools.update_wrapper in its decorator")
        # See `why_shadowed`.
        if hasattr(method, "txraft_kind") and (key == method.__name__ or method.__name__ not in members):
            name = LEADER + key if LEADER + key in proposers.values() else method.__name__
            if spaces is not None or name.startswith(LEADER):
                declaring = next(each for each in machine.__mro__ if key in vars(each))
                method = _named(method, full_name(path, name), f"{title}.{key}", arguments.get(declaring, {}))
                vars(method).update(txraft_spaces=spaces or [])
            methods[name] = method
    for name, target in proposers.items():
        if target not in methods:
            raise TypeError(f"{title}.{name} is @on_leader for {target.removeprefix(LEADER)}, which isn't a @command")
    for name, hook in hooks_in(machine):
        hook.require_part(kind, name)
    return Part(path, title, machine, attributes_of(kind, bool(path)), (*part_types(kind),), methods, proposers)


def _named(method: Method, name: str, title: str, arguments: Any) -> Method:
    """Return a stub that describes `method` under its full name, such as `mails.put`, with type variables resolved."""

    @functools.wraps(method)
    def named(*args: object, **kwargs: object) -> object:
        raise TypeError(f"{title} only names the method; call it on an object, or pass it to a client's `call`")

    try:
        if inspect.iscoroutinefunction(method):
            raise TypeError("write `def` instead of `async def`; a machine can't wait for anything")
        types = typing.get_type_hints(method, include_extras=True)
    except (NameError, TypeError) as error:
        raise TypeError(why_refused(title, error)) from None
    named.__name__, named.__qualname__ = name, title
    named.__annotations__ = {key: substitute(kind, arguments) for key, kind in types.items()}
    vars(named)["txraft_original"] = method
    return named

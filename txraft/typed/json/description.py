"""
Describes a cluster's active commands and queries for callers without the class: `raftctl call`, HTTP and the dashboard.

`txraft.typed.json.json_calls` builds calls of these methods, and `txraft.typed.json.json_schemas` builds their schemas.
"""

from __future__ import annotations

import difflib
import functools
import inspect
import re
import typing
from collections.abc import Callable, Collection, Iterable
from typing import Any
from weakref import WeakKeyDictionary

import attrs
from msgspec import inspect as kinds

from txraft.typed.calls.methods import Parameter, signature_of, tags_of
from txraft.typed.calls.narrowing import METHODS
from txraft.typed.json.json_forms import holds_secret
from txraft.typed.json.json_models import parser_of
from txraft.typed.json.json_values import dumps, printable, readable
from txraft.typed.model.parts import FEED_QUERY, LEADER, Part, full_name, layout_of
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.values.encoding import type_info
from txraft.typed.values.generics import class_of
from txraft.typed.versions.schemas import ActiveVersion

INTERNAL = "_txraft_"
"""The prefix of the methods that only txraft's own clients call. They may change in any release, so they are hidden."""


class UnknownMethod(Exception):
    """The active version has no command or query of this name. The message suggests similar names."""


@attrs.frozen
class ParameterInfo:
    """
    A parameter of a command or query.

    :ivar kind: the annotation as `msgspec.inspect` describes it.
    :ivar default: None if the parameter is required.
    :ivar is_keyword: whether it must be passed by name.
    """

    name: str
    annotation: Any
    kind: kinds.Type
    is_required: bool
    default: Any
    is_keyword: bool

    @property
    def type_text(self) -> str:
        """The type as it would be written in source code, such as `list[Item] | None`."""
        return type_text(self.annotation)

    @functools.cached_property
    def parser(self) -> Callable[[Any], Any] | None:
        """The function with which pydantic reads the whole argument, or None; see `parser_of`."""
        return parser_of(self.annotation, self.kind)

    def __str__(self) -> str:
        return f"{self.name}: {self.type_text}" + ("" if self.is_required else f" = {readable(dumps(self.default))}")


@attrs.frozen(eq=False)
class MethodInfo:
    """
    Describes one command or query, so that a caller without the user's class can list it and call it.

    :ivar name: the full name, including the path of its part, such as `mails.put`.
    :ivar part: the path of its part. Empty for the root class's own methods.
    :ivar doc: the docstring; may be empty.
    :ivar result: the annotation of the result.
    :ivar function: the function with which `txraft.typed.calls.methods` encodes calls and decodes results.
    :ivar older: the active version's encoded parameters, for `txraft.typed.calls.narrowing`. Empty if this server's
        class has the same parameters.
    :ivar mark: the version that last renumbered an enum of the method, or 0; see `txraft.typed.model.numbering`.
    :ivar modules: `TypedStateMachine.user_modules`. None in a client, whose outcomes a port has already filtered.
    """

    name: str
    part: str
    is_command: bool
    doc: str
    parameters: tuple[ParameterInfo, ...]
    result: Any
    function: Callable[..., Any]
    older: bytes = b""
    mark: int = 0
    modules: Collection[str] | None = None

    @property
    def has_secrets(self) -> bool:
        """Whether an argument may contain a secret, so that no message may quote the request."""
        return any(holds_secret(each.kind) for each in self.parameters)

    @property
    def summary(self) -> str:
        """The first paragraph of the docstring, as one line."""
        return " ".join(self.doc.partition("\n\n")[0].split())

    @property
    def signature(self) -> str:
        """The signature for display, such as `deposit(account: str, amount: int = 1) -> int`. Defaults are JSON."""
        texts = [*map(str, self.parameters)]
        if keywords := sum(each.is_keyword for each in self.parameters):
            texts.insert(-keywords, "*")
        return f"{self.name}({', '.join(texts)}) -> {type_text(self.result)}"


@attrs.frozen(eq=False)
class MachineInfo:
    """
    Describes the state machine version that the cluster currently runs, for callers without the class.

    :ivar name: the name of the class.
    :ivar version: the active version, or 0 if there is none yet. The methods are then those of this server's class.
    :ivar methods: the methods by name, in source order, with the parts' methods last.
    :ivar parts: the name of each active part's class, by path.
    :ivar feeds: the event type of each active `Feed`, by path.
    """

    name: str
    doc: str
    version: int
    methods: dict[str, MethodInfo]
    parts: dict[str, str]
    feeds: dict[str, Any]

    def feeds_among(self, methods: Collection[str]) -> dict[str, Any]:
        """Return the `feeds` that a caller of these methods may follow: those whose `read` is included."""
        return {path: kind for path, kind in self.feeds.items() if full_name(path, "read") in methods}

    def method(self, name: str, among: Iterable[str] | None = None) -> MethodInfo:
        """
        Look up a command or query by name.

        :param among: if given, restricts the lookup and the suggested alternatives to these names.
        :raises UnknownMethod: there is no such method.
        """
        names = self.methods if among is None else among
        if name in names and name in self.methods:
            return self.methods[name]
        raise UnknownMethod(f"{self.name} has no command or query {quoted(name)}{suggestion(name, names)}")


_known: WeakKeyDictionary[TypedStateMachine, tuple[ActiveVersion | None, Any, MachineInfo]] = WeakKeyDictionary()


def describe_machine(replica: TypedStateMachine) -> MachineInfo:
    """
    Return a description of the commands and queries that clients may call now.

    Call this for each request. The result is cached until another version is active.
    """
    known = _known.get(replica)
    if known is None or known[0] is not replica.active or known[1] != replica.running_class:
        known = _known[replica] = replica.active, replica.running_class, _describe(replica)
    return known[2]


def _describe(replica: TypedStateMachine) -> MachineInfo:
    kind, version = replica.running_class, replica.active
    parts = {path: part for path, part in layout_of(kind).parts.items() if path in replica.parts}
    methods = {}
    for path, part in parts.items():
        active = version.schemas[path].methods if version else None
        for name in _in_source_order(part):
            # `counts` omits the active queries that this server's class has changed.
            is_served = (active is None or name in active) and part.full(name) in replica.counts
            if is_served and not name.startswith((LEADER, INTERNAL)):
                mark = version.marks.get(part.full(name), 0) if version else 0
                method = _method(part, name, active[name].parameters if active else None, mark)
                methods[part.full(name)] = attrs.evolve(method, modules=replica.user_modules)
    classes = {path: part.machine.__name__ for path, part in parts.items() if path}
    feeds = {path: part.attributes["_events"].__args__[0] for path, part in parts.items() if FEED_QUERY in part.methods}
    root = class_of(kind)
    return MachineInfo(root.__name__, own_doc(root), replica.version_in_force, methods, classes, feeds)


def _in_source_order(part: Part) -> list[str]:
    order = [*dict.fromkeys(name for each in reversed(part.machine.__mro__) for name in vars(each))]
    return sorted(part.methods, key=lambda name: order.index(name) if name in order else len(order))


def _method(part: Part, name: str, active: tuple[Parameter, ...] | None, mark: int) -> MethodInfo:
    function, full = part.methods[name], part.full(name)
    about = signature_of(function)
    active = about.parameters if active is None else active
    parameters = tuple(
        ParameterInfo(
            own.name,
            annotation,
            type_info(annotation),
            each.default is None,
            None if each.default is None else own.default,
            own.name in about.keywords,
        )
        for own, annotation, each in zip(about.signature.parameters.values(), about.types, active, strict=False)
    )
    is_same = tags_of(full, active) == tags_of(full, about.parameters)
    older = b"" if is_same else METHODS.encode({full: (about.is_command, active)})
    result = typing.get_type_hints(function, include_extras=True).get("return", Any)
    doc = inspect.cleandoc(function.__doc__ or "")
    return MethodInfo(full, part.path, about.is_command, doc, parameters, result, function, older, mark)


def own_doc(kind: type) -> str:
    """Return a class's own docstring, ignoring the one that Python generates for a dataclass or a named tuple."""
    # From Python 3.15 on, a dataclass's generated docstring is a descriptor.
    if not isinstance(doc := vars(kind).get("__doc__"), str):
        return ""
    return "" if doc.startswith(f"{kind.__name__}(") or doc == kind.__name__ else inspect.cleandoc(doc)


def type_text(annotation: Any) -> str:
    """Format an annotation for display, without module names and without `Annotated` metadata."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return type_text(arguments[0])
    if origin is typing.Literal:
        return " | ".join(readable(dumps(each)) for each in arguments)
    if origin is typing.Union or isinstance(annotation, type(int | str)):
        return " | ".join(map(type_text, arguments))
    if origin is not None and arguments:
        return f"{type_text(origin)}[{', '.join(map(type_text, arguments))}]"
    if annotation in (None, type(None), ...):
        return "..." if annotation is ... else "None"
    return str(getattr(annotation, "__name__", re.sub(r"\w+\.", "", str(annotation))))


def quoted(name: str) -> str:
    """Quote a caller-supplied name for an error message, truncating it and escaping it for a terminal."""
    return f'"{printable(name[:80])}{"..." if name[80:] else ""}"'


def suggestion(name: str, names: Iterable[str]) -> str:
    """Return a suffix for the error about a mistyped name: similar names, or else all names if there are few."""
    names, name = [*names], name[:80]
    close = [each for each in names if name in each.split(".")] or difflib.get_close_matches(name, names)
    if close:
        return printable(f"; did you mean {' or '.join(close[:5])}?")
    return printable(f"; there is {', '.join(names)}") if 0 < len(names) <= 12 else ""

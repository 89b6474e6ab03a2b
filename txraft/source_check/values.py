"""The abstract values with which the interpreter computes, and their labels. See the package's docstring."""

from __future__ import annotations

import ast
import contextlib
import enum
import functools
import inspect
import itertools
import sys
import types
import typing
from collections import Counter, abc, defaultdict, deque
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, NamedTuple

import attrs
import msgspec

from txraft.source_check.source import Function, Site


class Cause(enum.Enum):
    """Why a value differs between servers."""

    CLOCK = enum.auto()
    RANDOM = enum.auto()
    SECRET = enum.auto()
    ENVIRONMENT = enum.auto()
    ZONE = enum.auto()
    HASH = enum.auto()
    ADDRESS = enum.auto()
    """It contains the memory address of an object. That is harmless in a comparison or a lookup."""
    ORDER = enum.auto()
    """It is a sequence with the right items, in the order of a set."""
    PICK = enum.auto()
    """A set's order has selected it, or it is a digest of such a sequence."""
    ROUNDING = enum.auto()
    """It is a sum of floats, which were added in the order of a set."""
    EACH = enum.auto()
    """It depends on the current item of a loop over a set. That is harmless unless the loop appends it or stops."""


@attrs.frozen(cache_hash=True)
class Origin:
    """
    The label of a value that differs between servers.

    :ivar name: the function or the set that the value comes from.
    :ivar is_constant: whether the value was computed at import time. Then `site` is the constant's declaration.
    :ivar is_default: whether a field's default factory has computed the value.
    """

    cause: Cause
    name: str
    site: Site
    is_constant: bool = False
    is_default: bool = False


@attrs.frozen(cache_hash=True)
class State:
    """
    An attribute of the machine, or of an object in its state. The machine itself has the empty name.

    :ivar depth: 0 for the attribute's value, 1 for an item of that, and so on. As a label, they are all equal.
    """

    owner: type | None
    name: str
    depth: int = attrs.field(default=0, eq=False)

    @property
    def inner(self) -> State:
        """The place of this container's items."""
        return State(self.owner, self.name, self.depth + 1)


@attrs.frozen(cache_hash=True)
class Variable:
    """
    A variable outside the state: of a module, a class or a closure, or a parameter's default.

    :ivar site: its declaration.
    :ivar key: the attribute or the constant key that is meant, or None for the whole variable.
    :ivar is_cached: whether it is the value of a `cached_property`.
    :ivar is_attribute: whether it is an attribute that a plugin's snapshot doesn't bring back. See `omissions`.
    :ivar starts_filled: whether that attribute's initial value is certainly true.
    """

    site: Site
    is_accepted: bool = False
    key: object = None
    is_cached: bool = False
    is_attribute: bool = False
    starts_filled: bool = False

    @property
    def whole(self) -> Variable:
        return self if self.key is None else attrs.evolve(self, key=None)

    def overlaps(self, other: Variable) -> bool:
        return self.site == other.site and (self.key is None or other.key is None or self.key == other.key)


class Flaw(NamedTuple):
    """
    Why a value must not be stored. See `storing`.

    :ivar site: where the value is created, if that is known.
    """

    text: str
    site: Site | None = None


TIME = "the cluster's time"
"""The label of a value that depends on `self.now` or `self.elapsed`, or on a plugin's `time_ms` or index."""

Labels = frozenset[Any]
NO_LABELS: Labels = frozenset()
UNKNOWN: Any = object()
ITEM, KEY, SHAPE = "<item>", "<key>", "<shape>"
"""The keys in `Value.fields` for any item of a container, for any key, and for what decides its length and order."""

APPENDING = {"append", "appendleft", "extend", "extendleft", "insert"}
REMOVING = {"clear", "discard", "move_to_end", "pop", "popitem", "popleft", "remove"}
MUTABLE = abc.MutableSequence, abc.MutableMapping, abc.MutableSet

_MAX_DEPTH = 5
_MAX_SAMPLES = 100
SCALARS = bool, int, float, str, bytes, types.NoneType


class Value(msgspec.Struct, frozen=True):
    """
    What is known about the value of an expression.

    :ivar kind: its class or annotation, or None.
    :ivar live: the real object, if it exists when the check runs. A user's module is represented by its `Module`.
    :ivar fields: its known attributes and items. All aliases of an object share this dict.
    :ivar callees: the user's functions that it may be.
    :ivar name: the full name of a library's module, class or function, such as `time.time`.
    :ivar truth: its truth value, if that is certain.
    :ivar key_order: for a dict, the label of the set in whose order it got its keys. Only iteration depends on that.
    :ivar built: for an object that the user's code has just built, the classes that it may have.
    """

    labels: Labels = NO_LABELS
    kind: Any = None
    live: Any = UNKNOWN
    place: State | Variable | None = None
    fields: dict[Any, Value] | None = None
    callees: tuple[Callee, ...] = ()
    name: str = ""
    truth: bool | None = None
    flaw: Flaw | None = None
    key_order: Labels = NO_LABELS
    built: tuple[type, ...] = ()

    _replace: ClassVar[Callable[..., Value]] = msgspec.Struct.__replace__

    @property
    def type(self) -> Any:
        """The class of the value, ignoring None. None if it is unknown."""
        kind = self.kind
        return kind if kind is None or type(kind) is type else _resolved(kind)[0]

    def is_a(self, *classes: Any) -> bool:
        return (found := self.type) is not None and issubclass(found, classes)

    @property
    def constant(self) -> object:
        """The value, if it is a known string, integer or member of an enum. Otherwise None."""
        return self.live if type(self.live) in (str, int) or issubclass(type(self.live), enum.Enum) else None

    @property
    def is_none(self) -> bool:
        """Whether the value is certainly None."""
        return self.kind is types.NoneType and self.truth is False

    @property
    def may_be_none(self) -> bool:
        return self.kind is types.NoneType or types.NoneType in typing.get_args(self.kind)

    @property
    def own_labels(self) -> Labels:
        """The labels of the value itself, without those of its items and attributes."""
        return self.labels | self.fields[SHAPE].labels if self.fields and SHAPE in self.fields else self.labels

    @property
    def deciding_labels(self) -> Labels:
        """The labels of a condition or a loop on this value. A set's order affects neither its truth nor its length."""
        return without(self.own_labels, Cause.ORDER, Cause.EACH)

    @property
    def entries(self) -> dict[Any, Value]:
        """The known attributes and items, without `SHAPE` and `KEY`."""
        return {key: each for key, each in (self.fields or {}).items() if key not in (SHAPE, KEY)}

    @property
    def is_empty(self) -> bool:
        """Whether the value is a container that was created empty, and nothing is known to have been added to it."""
        return self.fields is not None and self.fields.keys() == {SHAPE}

    def all_labels(self, depth: int = _MAX_DEPTH) -> Labels:
        """Return the labels of the value and of everything in it."""
        if not self.fields or not depth or isinstance(self.place, State):
            return self.own_labels
        return self.labels.union(*[each.all_labels(depth - 1) for each in self.fields.values()])

    def plus(self, labels: Iterable[Any]) -> Value:
        return self if not labels or self.labels.issuperset(labels) else self._replace(labels=self.labels.union(labels))

    def mapped(self, convert: Callable[[Labels], Iterable[Any]], depth: int = _MAX_DEPTH) -> Value:
        """Return a deep copy with converted labels."""
        fields = self.fields
        if fields is not None and self.place is None:
            fields = {key: each.mapped(convert, depth - 1) for key, each in fields.items()} if depth else {}
        return self._replace(labels=frozenset(convert(self.labels)), fields=fields)

    def signature(self, depth: int = 2) -> object:
        """Return a key that is equal for two arguments with which a function behaves alike."""
        fields: Any = self.fields
        if fields and depth and self.place is None:
            fields = (*((key, each.signature(depth - 1)) for key, each in fields.items()),)
        else:
            fields = None
        live = self.live if type(self.live) in SCALARS else id(self.live)
        callees = (*(each.function.node for each in self.callees),)
        labels = self.labels, self.key_order, self.built
        return labels, repr(self.kind), live, self.place, fields, callees, self.name, self.truth, self.flaw


class Classes(tuple[type, ...]):
    """The `live` of a value that is one of several classes, such as an item of a table."""


class Callee(NamedTuple):
    """A function, its bound arguments, and whether a decorator caches its results. For `is_guess`, see `dispatch`."""

    function: Function
    bound: tuple[Value, ...] = ()
    is_cached: bool = False
    is_guess: bool = False


NOTHING = Value()
NONE = Value(kind=types.NoneType, truth=False)
NOW = Value(frozenset([TIME]), truth=True)


class Arguments(NamedTuple):
    """
    The arguments of a call.

    :ivar node: None if the source doesn't show the call, as for a `default_factory`.
    :ivar is_partial: whether there may be further arguments, as with `*args`.
    """

    node: ast.Call | None
    arguments: list[Value]
    keywords: dict[str, Value]
    is_partial: bool = False

    @classmethod
    def of(cls, *arguments: Value, is_partial: bool = False) -> Arguments:
        """Return the positional arguments of a call that the source doesn't show."""
        return cls(None, [*arguments], {}, is_partial)

    @property
    def first(self) -> Value:
        return self.arguments[0] if self.arguments else NOTHING

    @property
    def labels(self) -> Labels:
        return labels_of([*self.arguments, *self.keywords.values()])

    def with_values(self, values: list[Value]) -> Arguments:
        """Return a call with other arguments: any positional ones, followed by one for each keyword."""
        count = len(values) - len(self.keywords)
        return Arguments(None, values[:count], dict(zip(self.keywords, values[count:], strict=True)), self.is_partial)

    def source(self, position: int) -> Any:
        """Return the expression of a positional argument, or else the call's."""
        return self.node.args[position] if self.node and position < len(self.node.args) else self.node


class Store(NamedTuple):
    """
    A change of an object.

    :ivar how: the method's name, or "=" for assigning an item, or "replace" for assigning the target itself.
    :ivar value: what is put into the object, if anything. `node` is its expression.
    """

    how: str
    value: Value | None = None
    node: Any = None
    key: Value = NOTHING
    key_node: Any = None


def as_constant(value: Value) -> Value | None:
    """Return a value as a literal without labels, if it is a scalar or an enum's member that all servers agree on."""
    is_known = value.truth is not None or type(value.place) is Variable
    if not is_known or any(type(each) is Origin for each in value.labels):
        return None
    if type(value.live) in SCALARS or value.constant is not None:
        return Value(kind=type(value.live), live=value.live, truth=type(value.live) not in SCALARS or bool(value.live))
    return NONE if value.is_none else None


def is_class(live: object) -> bool:
    """Return whether a real object is a class. Unlike `isinstance`, this doesn't evaluate a lazy proxy."""
    return issubclass(type(live), type)


def is_sorted(value: Value) -> bool:
    """Return whether a value is one of the containers of `sortedcontainers`."""
    return value.type is not None and value.type.__module__.startswith("sortedcontainers.")


def labels_of(values: Iterable[Value]) -> Labels:
    return NO_LABELS.union(*[each.all_labels() for each in values])


def origins(labels: Labels, *causes: Cause) -> Labels:
    """Return the labels that have one of these causes."""
    return labels and frozenset([each for each in labels if type(each) is Origin and each.cause in causes])


def without(labels: Labels, *causes: Cause) -> Labels:
    return labels - origins(labels, *causes) if labels else labels


def opaque(labels: Labels) -> Labels:
    """Return the labels that survive a lookup or an unknown function, which may ignore an order or an address."""
    return without(labels, Cause.ORDER, Cause.ADDRESS)


def recast(labels: Labels, cause: Cause) -> Labels:
    """Return these origins with a different cause."""
    return labels and frozenset(attrs.evolve(each, cause=cause) for each in labels)


def merge(values: Iterable[Value], depth: int = 3) -> Value:
    """Return a value that may be any of these."""
    merged = None
    for each in values:
        merged = each if merged is None else _merge(merged, each, depth)
    return merged or NOTHING


def mix(items: Iterable[Value]) -> Value:
    """Like `merge`, for the items of one container. Changing the result only changes the state if all are in it."""
    merged = merge(items := [*items])
    is_mixed = merged.place and any(each.place is None and each.fields is not None for each in items)
    return merged._replace(place=None) if is_mixed else merged


def _merge(one: Value, other: Value, depth: int) -> Value:
    if one is other:
        return one
    if _vagueness(one) > _vagueness(other):
        one, other = other, one
    is_alike = _vagueness(other) > 0 or one.type is other.type
    fields = one.fields if other.fields is None else other.fields
    if one.fields is not None and other.fields is not None and one.fields is not other.fields:
        both = one.fields.keys() & other.fields.keys() if depth else ()
        fields = (
            one.fields | other.fields | {key: _merge(one.fields[key], other.fields[key], depth - 1) for key in both}
        )
    return Value(
        one.labels | other.labels,
        one.kind if is_alike else _common_base(one.type, other.type),
        one.live if one.live is other.live or other.kind is types.NoneType else _either_class(one, other),
        one.place or other.place,
        fields,
        (*{each.function.node: each for each in (*one.callees, *other.callees)}.values(),),
        one.name if one.name == other.name or other.kind is types.NoneType else "",
        one.truth if one.truth == other.truth else None,
        one.flaw if other.flaw or other.kind is types.NoneType else None,
        built=(*dict.fromkeys(one.built + other.built),) if other.built else one.built,
    )


def _either_class(one: Value, other: Value) -> Any:
    """Return the user's classes that these values are, or `UNKNOWN` if one of the values is something else."""
    if one.kind or one.live is UNKNOWN or one.name or other.name:
        return UNKNOWN
    found = [it for each in (one, other) for it in (each.live if type(each.live) is Classes else [each.live])]
    return Classes(dict.fromkeys(found)) if all(map(is_class, found)) else UNKNOWN


def _common_base(one: Any, other: Any) -> Any:
    """Return the nearest base of two classes, unless it is one of Python's."""
    bases = (each for each in getattr(one, "__mro__", ()) if each in getattr(other, "__mro__", ()))
    return next((each for each in bases if each.__module__.partition(".")[0] not in sys.stdlib_module_names), None)


def _vagueness(value: Value) -> int:
    """Rank how little a value's class says about the alternatives, as `()` says nothing in `sets.get(key, ())`."""
    if value.kind is None or value.kind is types.NoneType:
        return 2 if value.kind is None else 3
    is_empty = value.kind in (list, tuple) and value.fields is not None and value.fields.keys() <= {SHAPE}
    return is_empty or (value.kind is int and value.truth is False)


def container(kind: Any, item: Value | None = None, shape: Labels = NO_LABELS) -> Value:
    """Return a new container with such items."""
    return Value(kind=kind, fields={SHAPE: Value(shape)} | ({} if item is None else {ITEM: item}))


def within(owner: Value, found: Value, key: object = None) -> Value:
    """Return `found` as a part of `owner`, from which it inherits the labels and the place."""
    labels, place = without(owner.own_labels, Cause.ORDER), owner.place
    if place is None:
        return found.plus(labels)
    if type(place) is Variable and place.key is None and key is not None:
        narrow = attrs.evolve(place, key=key)
        labels, place = labels - {place} | {narrow} if place in labels else labels, narrow
    place = place.inner if type(place) is State else place
    is_shared = found.place is not None and type(found.place) is not type(place)
    return found._replace(labels=found.labels | labels, place=found.place if is_shared else place, truth=None)


def items_in(live: Any, key: object = None) -> list[Any]:
    """Return some items of a real container, or the item for a key. This runs no method of a user's subclass."""
    if issubclass(type(live), dict):
        if key is not None and dict.__contains__(live, key):
            return [dict.__getitem__(live, key)]
        return [*itertools.islice(dict.values(live), _MAX_SAMPLES)]
    return [*itertools.islice(live, _MAX_SAMPLES)] if type(live) in (list, tuple, set, frozenset, deque) else []


def item_kind(value: Value, key: object = None) -> Any:
    """Return the annotation of a container's items, which for a dict are its values."""
    kind, arguments = _resolved(value.kind)
    if type(value.live) is defaultdict and isinstance(value.live.default_factory, type):
        return value.live.default_factory
    if kind is None or not issubclass(kind, abc.Iterable):
        return None
    if kind is Counter:
        return int
    if not arguments:
        return hints_of(kind).get(key) if issubclass(kind, dict) else int if kind is range else None
    if kind is tuple and arguments[-1] is not ...:
        return arguments[key] if type(key) is int and -len(arguments) <= key < len(arguments) else None
    return arguments[-1] if issubclass(kind, abc.Mapping) else arguments[0]


def key_of(value: Value) -> Value:
    """Return any key of a dict."""
    arguments = _resolved(value.kind)[1]
    found = (value.fields or {}).get(KEY, NOTHING)
    return Value(found.labels | without(value.own_labels, Cause.ORDER), arguments[0] if arguments else found.kind)


def _resolved(kind: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return the class and the type arguments of an annotation. For `X | None`, return those of `X`."""
    if kind is None or kind is Any:
        return None, ()
    if type(kind) is not types.GenericAlias and isinstance(kind, type):
        return kind, ()
    if type(kind) is types.GenericAlias and isinstance(kind.__origin__, type):
        return kind.__origin__, kind.__args__
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin in (typing.Union, types.UnionType):
        others = [each for each in arguments if each is not types.NoneType]
        return _resolved(others[0]) if len(others) == 1 else (None, ())
    if origin in (typing.Annotated, typing.Final, typing.ClassVar):
        return _resolved(arguments[0])
    return (origin, arguments) if isinstance(origin, type) else (None, ())


@functools.lru_cache(4096)
def hints_of(owner: Any) -> dict[Any, Any]:
    """Return the annotations of a class or a function. If one can't be resolved, strings stay as they are."""
    # Resolving evaluates the user's expressions, which may raise anything.
    with contextlib.suppress(Exception):
        return typing.get_type_hints(owner)
    with contextlib.suppress(Exception):
        return inspect.get_annotations(owner)
    return {}

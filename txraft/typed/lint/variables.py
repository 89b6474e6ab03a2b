"""
Detects changes to the variables of the user's modules and classes, which no snapshot contains.

There is one rule instead of a list of source patterns: find the variables that a machine's code can reach, summarize
their values, and compare the summaries later. This calls no method or property of the user's objects, and advances no
iterator. The objects of libraries, such as loggers and metrics, count only by their identity.

`InMemory` compares around each command, where new summaries would take milliseconds. So summaries are reused for as
long as a `_Probe` finds the same objects in every place that they were made from.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import re
import sys
import types
from array import array
from collections import deque
from collections.abc import Collection, Iterator
from enum import Enum
from functools import partial
from itertools import chain, compress, count, islice
from operator import call, is_not
from random import Random
from typing import Any

from txraft.typed.lint.declarations import declaration_of
from txraft.typed.lint.determinism import ALLOWED, global_names
from txraft.typed.model.parts import layout_of, types_in
from txraft.typed.values.encoding import classes_in, is_exact_subclass
from txraft.typed.values.records import fields_of
from txraft.user_code.fingerprint import code_of
from txraft.user_code.loaded import globals_of

MAX_VALUES = 2000
"""The default limit on the values in one variable's summary. Each container may use half of what is left."""

_FORGOTTEN = (
    "has changed, but isn't part of the state, so a restart forgets the change; declare it as an attribute of the "
    f"machine, without ClassVar. If no result depends on it, as with a cache, end that line with `{ALLOWED}`. Before "
    "you restart a server, see docs/typed-machine.md#constants-and-other-variables"
)

_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_CONTAINERS: tuple[Any, ...] = dict, list, tuple, set, frozenset, deque, bytearray, array
_PLAIN_CONTAINERS = frozenset(_CONTAINERS)
_COUNTDOWNS = frozenset(type(order(each)) for order in (iter, reversed) for each in ([0], (0,), {0: 0}, "a", range(1)))
"""Iterators that know how many items are left, without asking an object that may be the user's."""
_LAZY_IMPORT = getattr(types, "LazyImportType", None)
"""From Python 3.15 on, a variable has a placeholder of this type until its lazy import is first used."""
_OF_PYTHON = frozenset({"builtins", "array", "collections", "functools", "itertools", "queue", "random", "types"})
"""The modules of Python whose objects hold the user's data."""
_HOLDS = re.compile(r"__(dict|self|func|closure|defaults|kwdefaults|wrapped)__|cell_contents").fullmatch
"""Matches the special attributes through which objects, functions and methods refer to the user's data."""
_is_internal = functools.lru_cache(4096)(re.compile(r"_.*_$|_?txraft|_attrs_cached_hash").match)
"""Matches the attributes in which Python, enums, attrs and txraft keep their own data."""

Summaries = dict[Any, dict[str, Any]]
"""
The summary of each variable, by its owner and its name. An owner is a class, or the name of a module. A summary is None
while the value is unknown.
"""


class Variables:
    """
    The variables outside the state that machine classes use, directly or through other code of the user.

    A variable is reported only once. Comparing never raises an exception, because it must not affect a server.
    """

    def __init__(self, *machines: Any) -> None:
        self._machines = machines
        self._modules: set[str] = set()  # The user's.
        self._module_count = 0
        self._globals: dict[str, set[str]] = {}  # The names that the code mentions, by module.
        self._classes: dict[type, dict[str, object]] = {}  # Each class in use, with its fields' default factories.
        self._ignored: set[tuple[Any, str]] = set()  # The variables that were reported, and plain methods.
        self._latest: dict[int, tuple[Summaries, _Probe]] = {}  # By limit.

    def summaries(self, limit: int = MAX_VALUES) -> Summaries:
        """Summarize the current value of each variable that hasn't been reported, in at most `limit` values."""
        found: Summaries = {}
        with contextlib.suppress(Exception):
            # A command may have imported a further module.
            if self._module_count != len(sys.modules):
                self._module_count = len(sys.modules)
                self._find()
            elif (latest := self._latest.get(limit)) and latest[1].is_unchanged():
                return latest[0]
            probe = _Probe()
            for owner in [*self._globals, *(each for each in self._classes if not issubclass(each, Enum))]:
                variables = self._variables_of(owner)
                probe.add_names(globals_of(owner) if type(owner) is str else vars(owner), variables)
                found[owner] = {name: self._summary(it, limit, probe) for name, it in variables.items()}
            probe.expected = probe.read()
            self._latest[limit] = found, probe
        return found

    def changes(self, before: Summaries, limit: int = MAX_VALUES) -> list[str]:
        """
        Return a warning for each variable that has changed since `before`, and add newly found variables to `before`.

        :param limit: the limit with which `before` was made.
        """
        if (now := self.summaries(limit)) is before:
            return []
        found = []
        for owner, summaries in now.items():
            earlier = before.setdefault(owner, dict(summaries))
            for name, summary in summaries.items():
                # A class's new attribute is a change. A module's new variable may only have been found late.
                if (old := earlier.get(name, None if type(owner) is str else ())) is None:
                    earlier[name] = summary
                elif summary is not None and summary != old:
                    with contextlib.suppress(Exception):
                        found += self._report(owner, name)
        return found

    def registered_subclasses(self) -> Iterator[str]:
        """Warn about each variable in which an `__init_subclass__` has registered one of txraft's own subclasses."""
        for owner, summaries in self.summaries().items():
            for name, summary in summaries.items():
                kinds = (each[1] for each in summary or () if type(each) is tuple and is_exact_subclass(each[1]))
                if (kind := next(kinds, None)) and (declaration := declaration_of(owner, name)):
                    yield (
                        f"{declaration.title} has a subclass of {kind.__name__} that txraft has created for decoding, "
                        "and whose objects no snapshot can hold; register the classes with a decorator instead"
                    )

    def _report(self, owner: Any, name: str) -> list[str]:
        """Mark a changed variable as reported. Return its warning, unless it is silenced or belongs to a library."""
        value: Any = self._variables_of(owner).get(name)
        self._latest = {}
        # An imported variable is reported under the name that its own module declares.
        modules = sorted(self._modules)
        aliases = ((each, key) for each in modules for key, it in [*globals_of(each).items()] if it is value)
        for variable in chain([(owner, name)], aliases):
            is_new = variable not in self._ignored
            self._ignored.add(variable)
            if (declaration := declaration_of(*variable)) is not None:
                is_function = type(value) is types.FunctionType
                # A test may have replaced a function with a spy.
                is_spy = declaration.is_function and not (is_function and value.__name__ == variable[1])
                text = f"{declaration.title} {'holds data that ' * is_function}{_FORGOTTEN}"
                return [text] if is_new and not (declaration.is_allowed or is_spy) else []
        return []

    # -- finding the variables

    def _find(self) -> None:
        """Follow the names in the machines' code, and record each module variable and each class that they lead to."""
        parts = [part for machine in self._machines for part in layout_of(machine).parts.values()]
        files = [file for machine in self._machines if (code := code_of(machine)) for file in code.files]
        names = {*(file.name for file in files), *(part.machine.__module__ for part in parts)}
        self._modules = {name for name in names if not name.startswith("txraft.")}
        self._globals, self._classes, self._latest = {}, {}, {}
        roots: list[Any] = [kind for part in parts for kind in (part.machine, *classes_in(types_in(part)))]
        for value in chain.from_iterable(map(self._values, roots)):
            if self._is_users_function(value):
                roots += self._follow(value)
            for kind in (value if issubclass(type(value), type) else type(value)).__mro__:
                if kind.__module__ in self._modules and kind not in self._classes:
                    self._classes[kind] = {}
                    # A struct with an undefined type has no `fields_of`.
                    with contextlib.suppress(Exception):
                        self._classes[kind] = {each.name: each.factory for each in fields_of(kind) if each.factory}
                    members = (each for each in vars(kind).values() if not issubclass(type(each), Enum))
                    roots += [*members, *self._classes[kind].values()]
                    self._ignored |= {(kind, name) for name, each in vars(kind).items() if _is_plain_method(each)}

    def _follow(self, function: types.FunctionType) -> Iterator[object]:
        """Record the names that a function mentions, in its own module and in those that it names. Yield new values."""
        names, space = global_names(function.__code__), function.__globals__
        imported = [each.__name__ for each in map(space.get, names) if type(each) is types.ModuleType]
        words = {*".".join([*names, *imported]).split(".")}
        for module in [space["__name__"], *sorted(each for each in self._modules if each.rpartition(".")[2] in words)]:
            known = self._globals.setdefault(module, set())
            yield from map(globals_of(module).get, sorted(names - known))
            known |= names

    def _is_users_function(self, value: Any) -> bool:
        return type(value) is types.FunctionType and value.__globals__.get("__name__") in self._modules

    def _variables_of(self, owner: Any) -> dict[str, object]:
        """Return the current values of the variables of a class or module that aren't ignored."""
        space = globals_of(owner) if type(owner) is str else vars(owner) | self._classes[owner]
        names = sorted(self._globals[owner] & space.keys()) if type(owner) is str else space
        return {name: space[name] for name in names if not _is_internal(name) and (owner, name) not in self._ignored}

    # -- summarizing a value

    def _summary(self, value: object, limit: int, probe: _Probe) -> object:
        """Return an object that compares equal to a later summary if the value is unchanged, or None if unknown."""
        if type(value) is _LAZY_IMPORT:
            return None
        # `==` never reaches the object in a pair: either the ids differ, or it is the same object.
        return [each if type(each) in _SCALARS else (id(each), each) for each in self._values(value, limit, probe)]

    def _values(self, value: object, limit: int = MAX_VALUES, probe: _Probe | None = None) -> list[Any]:
        """Return a value and what it contains, breadth first, up to `limit` values. Skip what can't be read."""
        values = [value]
        for each in values:
            if type(each) not in _SCALARS and (share := (limit - len(values)) // 2):
                with contextlib.suppress(Exception):
                    values += islice(self._inside(each, share, probe or _Probe()), share)
        return values

    def _inside(self, value: Any, share: int, probe: _Probe) -> Iterator[Any]:
        """Iterate over an object's attributes, items and state. Add the attributes and `share` items to `probe`."""
        kind = type(value)
        if kind in _PLAIN_CONTAINERS or issubclass(kind, (type, types.ModuleType)):
            probe.add_items(value, share)
            return _items_of(value)
        is_of_python = kind.__module__ in _OF_PYTHON and kind is not types.FunctionType
        if is_of_python or kind.__module__ in self._modules or self._is_users_function(value):
            attributes = _attributes_of(value, kind)
            probe.add_attributes(value, attributes)
            probe.add_items(value, share)
            return chain(chain.from_iterable(attributes.items()), _items_of(value))
        # A library's decorator leads to the user's function.
        return iter([_attributes_of(value, kind).get("__wrapped__")] if callable(value) else ())


variables_of = functools.cache(Variables)
"""Return the `Variables` of these machine classes. All replicas in a process share them, as they do the variables."""


class _Probe:
    """
    Rereads the places that summaries were made from, mostly in C, without deciding again how to read each object.

    :ivar expected: what `read` returned when the summaries were made.
    """

    def __init__(self) -> None:
        self.expected: list[Any] = []
        self._sized: list[Any] = []
        self._getters: list[Any] = []  # Each returns one value.
        self._readers: list[Any] = []  # Each returns an iterator.

    def add_names(self, space: Any, names: Collection[str]) -> None:
        """Watch these names in a namespace, and its size, which reveals a new name."""
        base: Any = dict if issubclass(type(space), dict) else types.MappingProxyType
        self._sized.append(keys := base.keys(space))
        self._getters += [partial(base.get, space, name) for name in keys & names]

    def add_attributes(self, value: object, names: Collection[str]) -> None:
        """Watch these attributes of an object, whether they are in its slots or in its `__dict__`."""
        slots = _slots_of(type(value))
        self._getters += [partial(_slot_value, slots[name], value) for name in slots.keys() & {*names, "__dict__"}]
        if "__dict__" in slots:
            self.add_names(slots["__dict__"].__get__(value), names)

    def add_items(self, value: Any, share: int) -> None:
        """Watch the first `share` values of `_items_of(value)`."""
        if type(value) in (dict, list, set):
            self._sized.append(value)
            views = [value, value.values()] if type(value) is dict else [value]
            self._readers += [partial(islice, each, share // len(views)) for each in views if each]
        elif not issubclass(type(value), (tuple, frozenset)) and [*islice(_items_of(value), 1)]:
            self._readers.append(lambda: islice(_items_of(value), share))

    def read(self) -> list[Any]:
        return [*map(len, self._sized), *map(call, self._getters), *chain.from_iterable(map(call, self._readers))]

    def is_unchanged(self) -> bool:
        """Return whether each place has the same object as before, or an equal scalar."""
        old, new = self.expected, self.read()
        differing = compress(zip(old, new, strict=False), map(is_not, old, new))
        return len(old) == len(new) and all(type(a) in _SCALARS and type(b) is type(a) and a == b for a, b in differing)


def _is_plain_method(value: Any) -> bool:
    """Return whether a class's member is a method or property that holds no data. Skipping those saves much time."""
    if type(value) is property:
        return all(_is_plain_method(each) for each in (value.fget, value.fset, value.fdel) if each is not None)
    value = value.__func__ if type(value) is classmethod else value
    if type(value) is not types.FunctionType or set(value.__code__.co_freevars) - {"__class__"}:
        return False
    return _SCALARS.issuperset(map(type, [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]))


def _items_of(value: Any) -> Iterator[Any]:
    """Iterate over the length and the items of a container, or over the state of an iterator or a random generator."""
    kind = type(value)
    if issubclass(kind, _CONTAINERS):
        # Use the methods of the built-in class, because a subclass may override them.
        base: Any = kind if kind in _PLAIN_CONTAINERS else next(each for each in _CONTAINERS if issubclass(kind, each))
        items = chain.from_iterable(dict.items(value)) if base is dict else base.__iter__(value)
        return chain([base.__len__(value)], items)
    if issubclass(kind, Random):
        return iter([hash(Random.getstate(value)[1])])
    if kind is count and all(type(each) in (int, float, type) for each in gc.get_referents(value)):
        return iter([repr(value)])
    if kind is types.MappingProxyType or (kind.__module__ in _OF_PYTHON and hasattr(kind, "__next__")):
        return iter([kind in _COUNTDOWNS and value.__length_hint__(), *gc.get_referents(value)])
    return iter(())


def _attributes_of(value: object, kind: Any) -> dict[str, object]:
    """Return the attributes in an object's slots and `__dict__`, without running a property or a `__getattr__`."""
    found = {name: _slot_value(slot, value) for name, slot in _slots_of(kind).items()}
    found |= found.pop("__dict__", {})
    return {name: each for name, each in found.items() if not _is_internal(name) or _HOLDS(name)}


def _slot_value(slot: Any, value: object) -> Any:
    """Return what an object has in a slot, or the slot itself if it is empty, as a closure's cell may also be."""
    try:
        return slot.__get__(value)
    except (AttributeError, ValueError):
        return slot


@functools.lru_cache(1024)
def _slots_of(kind: type) -> dict[str, Any]:
    members = {name: each for base in reversed(kind.__mro__) for name, each in vars(base).items()}
    return {
        name: each
        for name, each in members.items()
        if type(each) is types.MemberDescriptorType or (type(each) is types.GetSetDescriptorType and _HOLDS(name))
    }

"""
Detects and undoes the changes that a failed `restore` made to a new machine, so that a replay never starts from a
partially restored state.

State may also live in a class attribute or a global variable, which a newly built machine would share. So before each
`restore`, the server records the contents of all objects that the machine can reach. It calls none of the machine's
methods to do so, because the startup of a correct plugin must not be affected.
"""

from __future__ import annotations

import gc
import sys
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

from txraft.deploy.replay.control_run import outline
from txraft.interfaces import IStateMachine
from txraft.node.machine.state import chunks_of

_MAX_OBJECTS = 50_000
_MAX_BUFFER_BYTES = 2**26
_MAX_FOLLOWED = 1000
"""The search follows at most this many items per container, so that a large constant table doesn't delay startup."""

_PLAIN = (int, str, float, bool, bytes, type(None))
_STATELESS = frozenset({"txraft", "twisted", "zope", "asyncio", "logging", "threading", "functools"})
"""
Packages whose objects are skipped. They hold no plugin state, but may change at any call, as loggers and caches do.
"""


class InitialState:
    """
    Records the initial contents of a newly built state machine, so that a partial, failed `restore` can be undone.

    The machine is reset in place, since the node and the plugin's service refer to it. It gets the attributes of a
    freshly built machine, but keeps those that the service has set.
    """

    def __init__(self, machine: IStateMachine, modules: Iterable[str] = ()) -> None:
        """
        Record what the machine's objects contain now.

        :param modules: the names of the user's modules, whose variables and classes may hold state.
        """
        self._machine = machine
        self._attributes = _attributes_of(machine)
        self._outlines = _outlines_of(machine)
        self._modules = {*modules}
        self._objects = self._find_objects()
        self._damaged: set[int] = set()

    def _find_objects(self) -> dict[int, tuple[object, list[object]]]:
        """
        Find the objects that may hold state, breadth-first from the machine. Map each `id` to (object, its current
        contents).
        """
        machine = self._machine
        attributes = [*_attributes_of(machine).values()]
        found: dict[int, tuple[object, list[object]]] = {id(machine): (machine, attributes)}
        queue = deque([*attributes, type(machine), *map(sys.modules.get, sorted(self._modules))])
        while queue and len(found) < _MAX_OBJECTS:
            value = queue.popleft()
            if id(value) not in found and type(value) not in _PLAIN:
                contents = _contents_of(value, self._modules)
                found[id(value)] = value, contents
                if len(queue) < _MAX_OBJECTS:
                    queue.extend(contents[:_MAX_FOLLOWED])
        return found

    def _changed(self, ids: Iterable[int]) -> set[int]:
        """
        Return those of the given `ids` whose objects have changed since they were recorded, excluding the machine
        itself.
        """
        recorded = (self._objects[each] for each in ids if each != id(self._machine))
        return {
            id(value) for value, old in recorded if _marks(old, id) != _marks(_contents_of(value, self._modules), id)
        }

    def record_changes(self) -> None:
        """
        Record which objects `restore` has changed. Call this right after it, before the service changes other objects.
        """
        self._damaged = self._changed(self._objects)

    def looks_the_same(self) -> bool:
        """Return whether the machine still has its initial values, comparing objects by content and not by identity."""
        before = [_marks(contents, type) for _, contents in self._objects.values()]
        return before == [_marks(contents, type) for _, contents in self._find_objects().values()]

    def has_state(self, chunks: Sequence[bytes]) -> bool:
        """Return whether the machine already has the state in `chunks`: its own snapshot has the same bytes."""
        try:
            return _bytes_of(self._machine) == b"".join(chunks)
        except Exception:
            # `snapshot` may raise anything for an empty state.
            return False

    def reset_machine(self, build: Callable[[], IStateMachine], raised: BaseException | None) -> bool:
        """
        Reset the machine to its initial state after a failed `restore`. Return False if any effect of that call
        remains.

        :param raised: the exception from `restore`. After a `NotImplementedError` that has changed nothing, the machine
            keeps its own objects, instead of getting those of a new machine from `build`.
        """
        machine = self._machine
        try:
            new = build()
            built = _outlines_of(new)
            for name, value in self._attributes.items():
                if built.get(name) != self._outlines[name] or isinstance(value, str | bytes):
                    object.__setattr__(new, name, value)
            _set_attributes(machine, self._attributes)
            is_stub = isinstance(raised, NotImplementedError) and not self._damaged
            if is_stub and _outlines_of(machine) == self._outlines and _bytes_of(machine) == _bytes_of(new):
                return True
            _set_attributes(machine, _attributes_of(new))
            if hasattr(new, "__dict__"):
                # Share the `__dict__`, since an attribute may be a dispatch table of methods bound to the new machine.
                object.__setattr__(new, "__dict__", vars(machine))
            if self._changed(self._damaged & self._find_objects().keys()):
                # The new machine shares some objects that `restore` has changed, so comparing snapshots wouldn't reveal
                # the damage.
                return False
            # If snapshots contain a timestamp, even two snapshots of the same machine differ.
            before, own, after = map(_bytes_of, (new, machine, new))
            return _outlines_of(machine) == self._outlines and (own == before or before != after)
        except Exception:
            # `build` and `snapshot` may raise anything.
            return False


def _contents_of(value: Any, modules: Collection[str]) -> list[object]:
    """
    Return the values that an object refers to, in the search for a plugin's state. Classes, functions and modules are
    searched only if they belong to `modules`.
    """
    kind = type(value)
    module = str(getattr(kind, "__module__", ""))
    package = module.partition(".")[0]
    if issubclass(kind, type | ModuleType):
        # `vars` would trigger a lazy import.
        space = {**object.__getattribute__(value, "__dict__")}
        is_users = str(space.get("__module__", space.get("__name__"))) in modules
        return [each for name, each in space.items() if _is_variable(str(name))] if is_users else []
    if kind is FunctionType:
        return [value.__defaults__, value.__kwdefaults__, value.__closure__] if value.__module__ in modules else []
    with suppress(Exception):
        # A buffer, such as a bytearray or a numpy array.
        return [zlib.crc32(memoryview(value).cast("B")[:_MAX_BUFFER_BYTES]), *gc.get_referents(value)]
    if package == "sqlite3":
        # Only an open connection has `total_changes`.
        with suppress(Exception):
            return [value.total_changes]
    return [] if package in _STATELESS and module not in modules else gc.get_referents(value)


def _is_variable(name: str) -> bool:
    """
    Return whether a name in a class or module may hold the user's state. Dunder names don't count, since Python adds
    them at any time. `__init__` does count, since its default arguments may hold state.
    """
    return name == "__init__" or not name.endswith("__")


def _marks(values: list[object], mark: Callable[[object], object]) -> list[object]:
    """
    Replace each value except built-in scalars with `mark(value)`, so that comparing the lists calls no user `__eq__`.
    """
    return [each if type(each) in _PLAIN else mark(each) for each in values]


def _attributes_of(machine: object) -> dict[str, object]:
    """Return the attributes of an instance, including those in slots."""
    state: Any = object.__getstate__(machine)
    in_dict, in_slots = state if isinstance(state, tuple) else (state, None)
    return {**(in_dict or {}), **(in_slots or {})}


def _set_attributes(machine: object, attributes: dict[str, object]) -> None:
    for name in _attributes_of(machine).keys() - attributes.keys():
        object.__delattr__(machine, name)
    for name, value in attributes.items():
        object.__setattr__(machine, name, value)


def _outlines_of(machine: object) -> dict[str, str]:
    return {name: outline(value) for name, value in _attributes_of(machine).items()}


def _bytes_of(machine: IStateMachine) -> bytes:
    return b"".join(chunks_of(machine))

"""
Keeps a query from changing the state by reading a missing key of a `defaultdict`, which adds that key.

Only one server runs a query, so the key would exist on that server alone. If a machine may store a `defaultdict`, its
queries therefore run in a transaction. That is rolled back if a `defaultdict` has changed. Otherwise it is committed,
so that caches keep their values. The same holds for `wake_at` and for the `@on_leader` methods.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from types import FunctionType
from typing import Any

from txraft.typed.model.machine import ENTRY_ATTRIBUTES, Machine
from txraft.typed.model.transactions import Undo
from txraft.typed.undo.adoption import (
    adopt,
    adopt_machine,
    annotations_of,
    classes_of,
    is_own,
    module_of,
    only_reads,
    reached_from,
)
from txraft.typed.undo.callees import callee
from txraft.typed.undo.saving import watch
from txraft.typed.undo.twins import codes_in
from txraft.typed.values.encoding import parts_of
from txraft.typed.values.forms import mark_of
from txraft.util.written import written_code


@functools.cache
def may_store_defaultdict(machine: Any) -> bool:
    """Return whether a machine's annotations, its initial values or the code of its commands have a `defaultdict`."""
    adopt_machine(machine)
    if any(mark_of(part) is defaultdict for kind in annotations_of(machine) for part in parts_of(kind)):
        return True
    return any(map(_has_defaultdict, reached_from(classes_of(machine))))


def _has_defaultdict(value: Any) -> bool:
    if type(value) is FunctionType and is_own(module_of(value)):
        return any("defaultdict" in code.co_names for code in codes_in(written_code(value)))
    return value is defaultdict or type(value) is defaultdict


@functools.cache
def _adopt_readers(machine: Any) -> frozenset[int]:
    """Adopt the methods that only read. Return the `id` of each `defaultdict` that is a variable, and not state."""
    kinds = classes_of(machine)
    adopt(*(readers := [*_readers_in(kind for kind in kinds if issubclass(kind, Machine))]))
    _variables.extend(found := [it for it in reached_from([*kinds, *readers]) if type(it) is defaultdict])
    return frozenset(map(id, found))


_variables: list[object] = []
"""Keeps those objects alive, so that no other gets the same `id`."""


def _readers_in(machines: Iterable[type]) -> Iterator[object]:
    for base in (base for kind in machines for base in kind.__mro__ if is_own(module_of(base))):
        yield from (member for name, member in vars(base).items() if only_reads(name, member))


class Reading(Undo):
    """The undo log of the methods that only read. `parts` has the objects of the class `machine` and of its parts."""

    __slots__ = ("_variables",)

    def __init__(self, machine: Any, parts: Iterable[Machine]) -> None:
        super().__init__(parts, ENTRY_ATTRIBUTES)
        watch(self, machine)
        self._variables = _adopt_readers(machine)

    def around(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that passes a method and its arguments to `read`."""
        return functools.wraps(method)(lambda *arguments: self.read(method, *arguments))

    def read(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Call a function, and undo its changes if it has changed a `defaultdict` of the state."""
        __tracebackhide__ = True  # For pytest.
        result = None
        self.begin()
        try:
            result = callee(function)(*arguments, **keywords)
        finally:
            if not self._has_changed():
                self.commit()
            else:
                try:
                    # The rollback may take the result apart. In a plain object, that may be anything.
                    with contextlib.suppress(TypeError):
                        result = copy.deepcopy(result)
                finally:
                    self.rollback()
        return result

    def _has_changed(self) -> bool:
        targets = self.steps[1::4]
        return defaultdict in map(type, targets) and any(
            type(each) is defaultdict and id(each) not in self._variables for each in targets
        )

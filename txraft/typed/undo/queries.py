"""
Keeps a query from changing the state by reading a missing key of a `defaultdict`, which adds that key.

Only one server runs a query, so the key would exist on that server alone. If a machine may store a `defaultdict`, its
queries therefore run in a transaction. That is rolled back if a `defaultdict` has changed. Otherwise it is committed,
so that caches keep their values. The same holds for `wake_at`, `metrics`, `check` and the `@on_leader` methods.
"""

from __future__ import annotations

import ast
import contextlib
import copy
import functools
import gc
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from types import FunctionType
from typing import Any

from txraft.typed.model.machine import ENTRY_ATTRIBUTES, Machine
from txraft.typed.model.transactions import Undo
from txraft.typed.snapshots.image import image_of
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
from txraft.typed.undo.twins import codes_in, definition_of
from txraft.typed.values.encoding import parts_of
from txraft.typed.values.forms import mark_of
from txraft.util.written import written_code


def may_store_defaultdict(machine: Any) -> bool:
    """
    Return whether a machine's annotations or code may put a `defaultdict` into its state, or a snapshot has done so.

    Initial values and the results of migrations arrive as snapshots, too.
    """
    return _has_defaultdict(machine) or (bool(annotations_of(machine)) and defaultdict in image_of(machine).restored)


@functools.cache
def _has_defaultdict(machine: Any) -> bool:
    adopt_machine(machine)
    if any(mark_of(part) is defaultdict for kind in annotations_of(machine) for part in parts_of(kind)):
        return True
    return any(map(_provides_defaultdict, reached_from(classes_of(machine))))


def _provides_defaultdict(value: Any) -> bool:
    """Return whether a value that commands use is a `defaultdict`, or may make one that they store."""
    if type(value) is not FunctionType:
        # Such as `partial(defaultdict, int)`.
        inner = vars(value).values() if issubclass(type(value), type) else gc.get_referents(value)
        return type(value) is defaultdict or any(each is defaultdict for each in inner)
    used = {name for code in codes_in(written_code(value)) for name in code.co_names}
    names = {name for name in used if name == "defaultdict" or value.__globals__.get(name) is defaultdict}
    if not (names and is_own(module_of(value))):
        return False
    return (definition := definition_of(value)) is None or not _is_only_local(definition, names)


def _is_only_local(function: ast.AST, names: Container[str]) -> bool:
    """Return whether each `defaultdict` that a function makes stays in a local variable. `names` mean that class."""
    parents: dict[Any, Any] = {child: node for node in ast.walk(function) for child in ast.iter_child_nodes(node)}
    variables = set()
    for node, parent in parents.items():
        if isinstance(node, ast.Global | ast.Nonlocal) or (isinstance(node, ast.alias) and node.asname):
            return False
        if getattr(node, "id", getattr(node, "attr", None)) not in names:
            continue
        match parent, parents.get(parent):
            case ast.Call(), ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)) if parent.func is node:
                variables.add(name)
            case ast.Subscript(), ast.AnnAssign(annotation=annotation) if annotation is parent:
                pass
            case _:
                return False
    uses = [node for node in parents if isinstance(node, ast.Name) and node.id in variables]
    return all(type(node.ctx) is ast.Store or _only_reads_items(parents[node]) for node in uses)


def _only_reads_items(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(attr="items" | "keys" | "values" | "get") | ast.Call(ast.Name("dict" | "len" | "sorted")):
            return True
    return isinstance(node, ast.Subscript | ast.Compare | ast.For | ast.comprehension)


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

    def keep(self) -> None:
        """Do nothing, because `keep_changes` only applies to commands."""

    def _has_changed(self) -> bool:
        targets = self.steps[1::4]
        return defaultdict in map(type, targets) and any(
            type(each) is defaultdict and id(each) not in self._variables for each in targets
        )

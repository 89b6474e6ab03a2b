"""Holds what the calls in one machine share: its variables, the running calls, and the results of earlier ones."""

from __future__ import annotations

import ast
import functools
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from txraft.source_check.contents import Contents
from txraft.source_check.frame import Effects, Frame, Mode
from txraft.source_check.interpreter import Interpreter
from txraft.source_check.ledger import Ledger
from txraft.source_check.names import value_of
from txraft.source_check.omissions import Omissions
from txraft.source_check.source import Module, Project, Site
from txraft.source_check.values import (
    NO_LABELS,
    NONE,
    NOTHING,
    UNKNOWN,
    Arguments,
    Callee,
    Cause,
    Labels,
    Origin,
    Value,
    Variable,
    as_constant,
    without,
)
from txraft.util.fields import Field

_MAX_RUNS = 24
"""How often a function is interpreted with different arguments. Further calls count as harmless."""
_MAX_CALLS = 20
"""The limit on nested calls, which keeps the interpreter within Python's recursion limit."""


class Run:
    """
    The interpreter's state for one machine.

    :ivar contents: None for a typed class whose annotations describe its whole state.
    :ivar stores_objects: whether the machine is a typed class that may store plain objects.
    :ivar omissions: None unless the attributes that a plugin's snapshot doesn't bring back count as variables.
    :ivar entry: the name of the method that it has started from, and for a query, why that must not change the state.
    :ivar interpreter: the class of its frames.
    :ivar variables: each variable outside the state and its value, by declaration.
    :ivar overwritten: the variables that the current entry has reset, so that their earlier values don't matter.
    :ivar items: the labels of the current items of the running loops over sets.
    :ivar seed: the labels of the seed, if the current entry has called `random.seed`.
    :ivar reads: if not None, collects the attributes and variables that are read, other than for logging.
    :ivar has_state: whether anything has changed the state, other than by counting.
    :ivar frames: the running calls.
    :ivar keeping: the calls of `keep_changes`.
    """

    def __init__(self, project: Project, ledger: Ledger, contents: Contents | None = None) -> None:
        self.project, self.ledger, self.contents = project, ledger, contents
        self.mode, self.entry, self.interpreter = Mode.SETUP, ("", ""), Interpreter
        self.variables: dict[Site, tuple[Variable, Value]] = {}
        self.omissions: Omissions | None = None
        self.overwritten: set[Any] = set()
        self.items = NO_LABELS
        self.seed: Labels | None = None
        self.reads: set[object] | None = None
        self.has_state, self.stores_objects = False, contents is not None
        self.frames: list[Any] = []
        self.keeping: set[Site] = set()
        self._results: dict[object, tuple[Value, Effects]] = {}
        self._counts: Counter[object] = Counter()
        self._active: set[object] = set()

    def begin(self, task: object) -> bool:
        """Note that a call or a lookup has started. Return False if it is recursive, or nested too deeply."""
        if task in self._active or len(self._active) >= _MAX_CALLS:
            return False
        self._active.add(task)
        return True

    def end(self, task: object) -> None:
        self._active.remove(task)

    def end_way(self, start: Iterable[Any]) -> set[Any]:
        """End one of several alternatives. Return `overwritten`, and reset its attributes to those of the start."""
        end = self.overwritten
        self.overwritten = {*start, *(each for each in end if not each.is_attribute)}
        return end

    def enter(
        self, mode: Mode, callee: Callee, call: Arguments, title: str = "", why: str = ""
    ) -> tuple[Value, Effects]:
        """Interpret a method that txraft calls. Its result counts as used. For `title` and `why`, see `entry`."""
        self.mode, self.entry, self.overwritten, self.seed = mode, (title, why), set(), None
        frame = self.interpreter(self, callee.function.module, title)
        result = frame.call(Value(callees=(callee,)), call)
        # A result's checksum ignores the order of its items.
        frame.use(without(result.all_labels(), Cause.ORDER))
        frame.use(frozenset(pair[1] for pair in frame.effects.unsorted if frame.effects.sorted.isdisjoint(pair)))
        return result, frame.effects

    def result_of(self, callee: Callee, call: Arguments, is_repeated: bool) -> tuple[Value, Effects]:
        """Interpret a call, unless an earlier one had equal arguments. For `is_repeated`, see `Frame.call`."""
        function, given = callee.function, [*call.arguments, *call.keywords.values()]
        task = function.node, id(function.live), self.mode, self.reads is None
        if self._counts[task] >= _MAX_RUNS // 3:
            # Constants, such as the texts for a log, mustn't use up the limit.
            given = [each._replace(live=UNKNOWN) if each.kind in (str, int) else each for each in given]
            call = call.with_values(given)
        key = task, *(each.signature() for each in given), *call.keywords, call.is_partial
        is_repeated |= function.outer is not None
        # A helper may add the entries that keep a model's default factories from running.
        is_repeated |= self.stores_objects and any(it.kind is dict and it.place is None for it in given)
        if is_repeated or key not in self._results:
            self._counts[task] += 1
            if self._counts[task] > _MAX_RUNS * (10 if is_repeated else 1) or not self.begin(task):
                return NOTHING, Effects()
            frame = self.interpreter(self, function.module, function.title, function)
            before = frozenset(self.overwritten)
            self.frames.append(frame)
            self._results[key] = frame.interpret(call), self.frames.pop().effects
            frame.effects.overwritten = frozenset(each for each in self.end_way(before) - before if each.is_attribute)
            self.end(task)
        return self._results[key]

    def declare(self, module: Module, statements: Sequence[ast.stmt], name: str, title: str) -> Value:
        """Return the value that these statements of a module or class give to a variable."""
        frame, before = self.interpreter(self, module, title), (self.mode, self.items)
        frame.is_declaration, self.mode, self.items = True, Mode.SETUP, NO_LABELS
        frame.block(statements)
        self.mode, self.items = before
        return (frame.locals or {}).get(name, NOTHING)

    def default_of(self, caller: Frame, kind: type, field: Field, record: Value) -> Value:
        """Return the default of a record's field. A factory's findings point to the field's declaration."""
        for base in kind.__mro__:
            module = self.project.module(base.__module__)
            scope = module and module.classes.get(base.__qualname__)
            if module and scope and (statements := module.bindings(scope, field.name)):
                title = f"{base.__name__}.{field.name}"
                if field.factory is None:
                    labels = self.declare(module, statements, field.name, title).all_labels()
                    constant = NONE if field.default is None else as_constant(Value(live=field.default, truth=True))
                    return Value(labels, type(field.default)) if labels or not constant else constant
                frame = Interpreter(self, module, title)
                frame.effects = caller.effects
                frame.move_to(statements[0])
                call = Arguments(None, [record] if field.takes_self else [], {})
                made = frame.accepted(frame.call(value_of(self.project, field.factory), call))
                return made.mapped(functools.partial(map, functools.partial(_as_default, frame.site)))
        return NOTHING


def _as_default(field: Site, label: Any) -> Any:
    """Mark the origin of a default factory's value. A lambda in the field's declaration gets the field's title."""
    if type(label) is not Origin or label.is_constant or label.cause not in (Cause.CLOCK, Cause.RANDOM, Cause.SECRET):
        return label
    return Origin(label.cause, label.name, field if label.site[:2] == field[:2] else label.site, is_default=True)

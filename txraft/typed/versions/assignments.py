"""
Finds the attributes of a machine and its parts that the user's source may change.

The answer errs towards "may change", because its opposite is the reason for refusing a deployment. A change through
`self`, or through the name of a part, concerns only that machine. Any other object may be any machine.
"""

from __future__ import annotations

import ast
from collections.abc import Container, Iterable, Iterator
from typing import Any, NamedTuple

from txraft.typed.model.parts import layout_of

LIMITS, SET_LIMITS = ("max_jobs", "max_failed", "max_events"), "set_limits"
"""The attributes of txraft's own parts that a user configures, and the only method that assigns them."""

DYNAMIC = "setattr", "getattr", "vars", "__dict__", "__init__", SET_LIMITS
"""A module can only change an attribute if it contains the attribute's name, or one of these."""

_ANY = "*"
_READING_METHODS = {"copy", "count", "get", "index", "items", "keys", "values"}
_READING_FUNCTIONS = {"all", "any", "dict", "enumerate", "len", "list", "max", "min", "set", "sorted", "sum", "tuple"}


class _Place(NamedTuple):
    """
    The surroundings of a syntax node.

    :ivar title: the name of the enclosing class, or empty.
    :ivar own: the name of the enclosing method's first parameter, or empty.
    """

    title: str = ""
    own: str = ""


class Assignments:
    """
    What the given syntax trees may do to the attributes of the class `machine` and of its parts.

    :param skipped: the statements that only initialize a new machine.
    :param title: the class that contains `trees`, if they are methods.
    :ivar shares_self: whether a method uses `self` or one of its parts as a value, such as a call's argument.
    """

    def __init__(
        self, machine: Any, trees: Iterable[ast.AST], skipped: Container[ast.AST] = (), title: str = ""
    ) -> None:
        parts = layout_of(machine).parts
        self._paths = {*parts}
        self._by_class: dict[str, set[str]] = {}
        self._by_name: dict[str, set[str]] = {}
        for path, part in parts.items():
            self._by_name.setdefault(path.rpartition(".")[2], set()).add(path)
            for base in part.machine.__mro__:
                self._by_class.setdefault(base.__name__, set()).add(path)
        # Each change is (path, name, is_assignment). The path None stands for a variable in a machine's method, which
        # can only be a machine if some method uses a machine as a value.
        self._changes: set[tuple[str | None, str, bool]] = set()
        self._has_aliases = self.shares_self = False
        for node, parent, place in _walk(trees, skipped, _Place(title)):
            self._visit(node, parent, place)

    def may_change(self, path: str, name: str, is_mutable: bool) -> bool:
        """Return whether an attribute of the part at `path` may be assigned or, if it `is_mutable`, modified."""
        return any(
            (where, what, is_assignment) in self._changes
            for where in ([path, None] if self._has_aliases else [path])
            for what in (name, _ANY)
            for is_assignment in ([True, False] if is_mutable else [True])
        )

    def _visit(self, node: ast.AST, parent: ast.AST, place: _Place) -> None:
        if self._is_machine(node, place) and not isinstance(parent, ast.Attribute):
            self._has_aliases = True
            is_read = isinstance(getattr(node, "ctx", None), ast.Load)
            self.shares_self |= is_read and any(_is_self(each, place) for each in ast.walk(node))
        for receiver, name, is_assignment in _changes_by(node, parent, place):
            if name.startswith("__") and not name.endswith("__"):
                self._add(receiver, f"_{place.title.lstrip('_')}{name}", is_assignment, place)
            self._add(receiver, name, is_assignment, place)

    def _is_machine(self, node: ast.AST, place: _Place) -> bool:
        is_part = isinstance(node, ast.Attribute) and node.attr in self._by_name
        return is_part or (place.title in self._by_class and _is_self(node, place))

    def _add(self, receiver: ast.AST, name: str, is_assignment: bool, place: _Place) -> None:
        paths: Iterable[str | None]
        if place.title and _is_self(receiver, place):
            paths = self._by_class.get(place.title, ())
        elif isinstance(receiver, ast.Attribute) and receiver.attr in self._by_name:
            paths = self._by_name[receiver.attr]
        else:
            paths = [None] if place.title in self._by_class else self._paths
        self._changes.update((path, name, is_assignment) for path in paths)


def _walk(trees: Iterable[ast.AST], skipped: Container[ast.AST], top: _Place) -> Iterator[tuple[Any, Any, _Place]]:
    """Yield each node below `trees` with its parent and its surroundings."""
    waiting = [(tree, top) for tree in trees]
    while waiting:
        parent, place = waiting.pop()
        if isinstance(parent, ast.ClassDef):
            place = _Place(parent.name)
        elif isinstance(parent, ast.FunctionDef) and place.title and not place.own:
            decorators = {ast.unparse(each).rpartition(".")[2] for each in parent.decorator_list}
            names = [] if "staticmethod" in decorators else [*parent.args.posonlyargs, *parent.args.args]
            place = _Place(place.title, names[0].arg if names else "self")
        for node in ast.iter_child_nodes(parent):
            if node not in skipped:
                yield node, parent, place
                waiting.append((node, place))


def _is_self(node: ast.AST, place: _Place) -> bool:
    match node:
        case ast.Name(name):
            return name in ("self", place.own)
        case ast.Call(ast.Name("super")):
            return True
    return False


def _changes_by(node: ast.AST, parent: ast.AST, place: _Place) -> Iterator[tuple[ast.AST, str, bool]]:
    """Yield the object and the name of each attribute that a node assigns (True) or may modify in place (False)."""
    match node:
        case ast.Attribute(receiver, name, ast.Store() | ast.Del()):
            yield receiver, _ANY if name == "__dict__" else name, True
        case ast.Attribute(receiver, "__dict__") | ast.Call(ast.Name("vars"), [receiver]):
            yield receiver, _ANY, not _is_only_read(node, parent)
        case ast.Call(ast.Name("setattr" | "getattr" as function), [receiver, key, *_]):
            yield receiver, str(key.value) if isinstance(key, ast.Constant) else _ANY, function == "setattr"
        case ast.Call(ast.Attribute(receiver, "__init__" | "__setattr__"), arguments):
            # In `Base.__init__(self)` and `object.__setattr__(self, ...)`, the object is the first argument.
            is_unbound = arguments and not _is_self(receiver, place) and isinstance(receiver, ast.Name)
            yield arguments[0] if is_unbound else receiver, _ANY, True
        case ast.Attribute(receiver, name) if name == SET_LIMITS:
            yield from ((receiver, each, True) for each in LIMITS)
        case ast.Attribute(receiver, name) if not _is_only_read(node, parent):
            yield receiver, name, False


def _is_only_read(node: ast.AST, parent: ast.AST) -> bool:
    """Return whether `parent` evidently leaves the container `node` unchanged, and passes it to no other code."""
    match parent:
        case ast.Subscript(ctx=context):
            return isinstance(context, ast.Load)
        case ast.Attribute(attr=method):
            return method in _READING_METHODS
        case ast.Call(ast.Name(function)):
            return function in _READING_FUNCTIONS
        case ast.IfExp(test):
            return node is test
    readers = ast.BinOp, ast.Compare, ast.For, ast.FormattedValue, ast.If, ast.Starred, ast.UnaryOp, ast.comprehension
    return isinstance(parent, readers)

"""
Finds the fields of a plain class, which has no annotations to declare them.

The *fields* are its slots, and the attributes that its methods assign on `self`, also in a function to which they pass
`self`. An immutable class attribute is a field's *default*. Fields serve to judge an edit: a snapshot has all
attributes of an object, whoever has assigned them.

This module reads syntax trees, because instructions differ between Python versions, and all servers must find the same
fields. A method without source has no fields.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import enum
import functools
import inspect
import types
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from txraft.typed.values.own_modules import source_of
from txraft.user_code.ownership import is_framework, is_stdlib
from txraft.user_code.syntax import tree_of
from txraft.util.decorators import members_of
from txraft.util.written import written_code

NONE = "None"

_DISPLAYS = {
    **dict.fromkeys((ast.List, ast.ListComp), "list"),
    **dict.fromkeys((ast.Dict, ast.DictComp), "dict"),
    **dict.fromkeys((ast.Set, ast.SetComp), "set"),
    ast.Tuple: "tuple",
    ast.JoinedStr: "str",
}

_Definition = ast.FunctionDef | ast.AsyncFunctionDef
_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda
_LEAVES = ast.Name, ast.expr_context, ast.operator, ast.cmpop


class PlainFields(NamedTuple):
    """
    What the source of a plain class shows about the attributes of its objects.

    :ivar assigned: the fields, in alphabetical order.
    :ivar initial: the fields that the constructor assigns, each with the sorted types of the values that it visibly
        assigns, such as `["list"]`. All built-in numbers are a "number", and all of the user's classes an "object".
    :ivar read: the attributes that the methods read, or that the class annotates.
    :ivar optional: the attributes whose absence the class handles, as with `hasattr`, or in `__setstate__`.
    :ivar constants: the fields to which the constructor assigns a constant, such as `Status.OPEN`, with that value.
    :ivar passed: the fields to which the constructor assigns its parameter of the same name, unchanged.
    """

    assigned: tuple[str, ...]
    initial: dict[str, list[str]]
    read: frozenset[str]
    optional: frozenset[str]
    constants: dict[str, object]
    passed: frozenset[str]


@functools.cache
def plain_fields_of(kind: type) -> PlainFields:
    """Return the fields of a class, including those of its base classes."""
    members = members_of(kind)
    methods = defaultdict[str, list[_Usage]](list)
    for base in kind.__mro__:
        for name, member in [*vars(base).items()]:
            methods[name] += (_usage_of(each, 0) for each in _functions_in(member, set()))
    usages = _with_callees([each for group in methods.values() for each in group], {})
    # A property's setter stores its value under a different name.
    computed = {name for name, each in members.items() if hasattr(type(each), "__set__") and not _is_slot(each)}
    names = {name for each in usages for name in each.stores} | {name for name in members if _is_slot(members[name])}
    assigned = sorted(name for name in names - computed if not name.endswith("__"))
    constructors = _with_callees(methods["__init__"], methods)
    initial = {
        name: sorted({it for each in constructors for it in each.stores.get(name, ())})
        for name in assigned
        if any(name in each.stores for each in constructors)
    }
    read = {name for each in usages for name in each.reads if name not in members}
    read.update(*(_annotated_in(base) for base in kind.__mro__))
    optional = {name for each in usages for name in each.optional}
    optional.update(*({*each.stores, *each.texts} for each in _with_callees(methods["__setstate__"], methods)))
    constants = {name: value for each in constructors[::-1] for name, value in each.constants.items()}
    passed = frozenset(name for each in methods["__init__"][:1] for name in each.passed)
    return PlainFields((*assigned,), initial, frozenset(read - computed), frozenset(optional), constants, passed)


def assigned_in(kind: type) -> tuple[str, ...]:
    """Return the fields of a plain class, in alphabetical order."""
    return plain_fields_of(kind).assigned


@functools.cache
def defaults_of(kind: type) -> dict[str, Any]:
    """Return a class's immutable attributes. A mutable value is no default, because all objects would share it."""
    return {name: each for name, each in members_of(kind).items() if not name.endswith("__") and _is_constant(each)}


def _annotated_in(kind: type) -> Iterable[str]:
    # From Python 3.14 on, this evaluates the annotations, which may fail in any way.
    with contextlib.suppress(Exception):
        return inspect.get_annotations(kind)
    return ()


def _is_slot(member: object) -> bool:
    return type(member) is types.MemberDescriptorType


def _is_constant(value: Any) -> bool:
    kind: Any = type(value)
    # `isinstance` would evaluate a lazy proxy.
    if issubclass(kind, tuple | frozenset):
        return all(map(_is_constant, value))
    # By convention, only immutable objects are hashed by their value.
    is_value = kind.__hash__ not in (None, object.__hash__) and not callable(value)
    return value is None or is_value


# -- methods


def _functions_in(member: Any, seen: set[int]) -> Iterator[types.FunctionType]:
    """Yield the functions that a class attribute may call with `self`: itself, and those that it wraps."""
    kind = type(member)
    if id(member) in seen or issubclass(kind, staticmethod | classmethod | type):
        return
    seen.add(id(member))
    inner: list[object] = []
    if kind is types.FunctionType:
        if not (is_stdlib(module := str(member.__globals__.get("__name__"))) or is_framework(module)):
            yield member
        inner += [vars(member).get("__wrapped__"), *_wrapped_by(member)]
    elif issubclass(kind, property):
        inner += (getattr(member, name) for name in ("fget", "fset", "fdel"))
    elif hasattr(kind, "__get__"):
        inner += getattr(member, "__dict__", {}).values()
    for each in inner:
        yield from _functions_in(each, seen)


def _wrapped_by(function: types.FunctionType) -> Iterator[object]:
    """Yield the methods in the closure of a decorator's wrapper, which needn't use `functools.wraps`."""
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):
            yield cell.cell_contents


def _with_callees(usages: Iterable[_Usage], methods: dict[str, list[_Usage]]) -> list[_Usage]:
    """Return these usages, with those of all functions that they pass the object to, and of the `methods` they use."""
    found = [*dict.fromkeys(usages)]
    for usage in found:
        called = [it for name in (*usage.reads, *usage.stores) for it in methods.get(name, ())]
        called += (_usage_of(*each) for each in usage.callees)
        found += [each for each in dict.fromkeys(called) if each not in found]
    return found


class _Usage:
    """
    What one function does with the object in its parameter `parameter`, which is a position or a name.

    :ivar stores: the attributes that it assigns, each with the visible types of the values.
    :ivar reads: the attributes and methods that it looks up, also through `super()`.
    :ivar optional: the attributes whose absence it handles.
    :ivar texts: its string literals.
    :ivar callees: each function that it passes the object to, with the parameter.
    :ivar constants: see `PlainFields`, also for `passed`.
    """

    def __init__(self, function: types.FunctionType, parameter: int | str) -> None:
        self.stores: dict[str, set[str]] = {}
        self.reads, self.optional, self.texts = set[str](), set[str](), set[str]()
        self.constants, self.passed = dict[str, object](), set[str]()
        self.callees: list[tuple[types.FunctionType, int | str]] = []
        code, self._globals = written_code(function), function.__globals__
        self._locals = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
        definitions = _definitions_in(source_of(self._globals))
        definition, self._class_name = definitions.get((code.co_firstlineno, code.co_name), (None, ""))
        positional = dict(enumerate(code.co_varnames[: code.co_argcount]))
        self._owner = parameter if isinstance(parameter, str) else positional.get(parameter)
        for statement in definition.body if definition and self._owner else ():
            for node in self._nodes_in(statement):
                self._visit(node)

    def _nodes_in(self, root: ast.AST) -> Iterator[ast.AST]:
        """Yield a node and its descendants, except for names, and functions with a parameter of the object's name."""
        waiting = [root]
        while waiting:
            node = waiting.pop()
            if not isinstance(node, _LEAVES) and not (isinstance(node, _FUNCTIONS) and self._is_shadowed_in(node.args)):
                yield node
                waiting += ast.iter_child_nodes(node)

    def _is_shadowed_in(self, parameters: ast.arguments) -> bool:
        return any(isinstance(each, ast.arg) and each.arg == self._owner for each in ast.walk(parameters))

    def _visit(self, node: ast.AST) -> None:
        match node:
            case ast.Attribute(ctx=ast.Store()) if name := self._attribute(node):
                self.stores.setdefault(name, set())
            case ast.Attribute(ctx=ast.Load()) if name := self._attribute(node):
                self.reads.add(name)
            case ast.Assign(targets, value):
                for target in targets:
                    self._assign(target, value)
            case ast.AnnAssign(target, _, ast.expr() as value):
                self._assign(target, value)
            case ast.Call():
                self._call(node)
            case ast.Compare(ast.Constant(str(name)), [ast.In() | ast.NotIn()], [where]) if self._is_vars(where):
                self.optional.add(name)
            case ast.Try(body, handlers) if any("AttributeError" in ast.dump(it.type or it) for it in handlers):
                self.optional |= {self._attribute(each) for line in body for each in self._nodes_in(line)}
            case ast.Constant(str(text)):
                self.texts.add(text)

    def _is_owner(self, node: ast.AST) -> bool:
        return isinstance(node, ast.Name) and node.id == self._owner

    def _is_vars(self, node: ast.expr) -> bool:
        return ast.unparse(node) in (f"{self._owner}.__dict__", f"vars({self._owner})")

    def _attribute(self, node: ast.AST) -> str:
        """Return the name of the object's attribute that a node refers to, as Python mangles it; else empty."""
        match node:
            case ast.Attribute(owner, name) if self._is_owner(owner) or _is_super(owner):
                is_private = name.startswith("__") and not name.endswith("__") and self._class_name.strip("_")
                return f"_{self._class_name.lstrip('_')}{name}" if is_private else name
        return ""

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        if name := self._attribute(target):
            self.stores.setdefault(name, set()).update(self._types_of(value))
            constant = value.value if isinstance(value, ast.Constant) else self._resolved(value)
            if constant is not None and _is_constant(constant):
                self.constants[name] = constant
            self.passed.update([name] if getattr(value, "id", "") == name else ())
        targets, values = (each.elts if isinstance(each, ast.Tuple | ast.List) else [] for each in (target, value))
        if not any(isinstance(each, ast.Starred) for each in (*targets, *values)):
            for pair in zip(targets, values, strict=False):
                self._assign(*pair)

    def _call(self, call: ast.Call) -> None:
        match getattr(call.func, "id", getattr(call.func, "attr", "")), call.args:
            case "setattr" | "__setattr__", [owner, ast.Constant(str(name)), value] if self._is_owner(owner):
                self.stores.setdefault(name, set()).update(self._types_of(value))
            case "hasattr" | "getattr" as test, [owner, ast.Constant(str(name)), *default] if self._is_owner(owner):
                self.reads.add(name)
                self.optional.update([name] if default or test == "hasattr" else ())
        passed: list[int | str] = [number for number, each in enumerate(call.args) if self._is_owner(each)]
        passed += (each.arg for each in call.keywords if each.arg and self._is_owner(each.value))
        if passed:
            callee: Any = self._resolved(call.func)
            functions = _functions_in(callee.__func__ if type(callee) is staticmethod else callee, set())
            self.callees += ((each, parameter) for each in functions for parameter in passed)

    def _resolved(self, node: ast.expr) -> object:
        """Return what a global name refers to, such as `collections.deque`, or None. This runs no code."""
        match node:
            case ast.Name(name) if name not in self._locals:
                return self._globals.get(name, vars(builtins).get(name))
            case ast.Attribute(owner, name) if issubclass(type(it := self._resolved(owner)), type | types.ModuleType):
                return inspect.getattr_static(it, name, None)
            case ast.Subscript(generic):
                return self._resolved(generic)
        return None

    def _types_of(self, value: ast.expr) -> set[str]:
        """Return the types that an expression visibly may have. See `PlainFields.initial`."""
        match value:
            case ast.Constant(constant):
                return type_names(type(constant))
            case ast.IfExp(_, first, second):
                return self._types_of(first) | self._types_of(second)
            case ast.BoolOp(ast.Or(), values):
                return self._types_of(values[-1])
            case ast.BinOp(ast.List(), ast.Mult() | ast.Add()):
                return {"list"}
            case ast.Call(function, arguments):
                return type_names(self._resolved(function), self._resolved(arguments[0]) if arguments else None)
        return {_DISPLAYS[type(value)]} if type(value) in _DISPLAYS else set()


_usage_of = functools.cache(_Usage)


def _is_super(node: ast.expr) -> bool:
    return isinstance(node, ast.Call) and getattr(node.func, "id", "") == "super"


def type_names(kind: Any, factory: object = None) -> set[str]:
    """
    Return the name for the objects of a class in `PlainFields.initial`. Empty if `kind` is no such class.

    `factory` is the first argument of a `defaultdict`, and ignored for other classes.
    """
    # `threading.Lock` is a class only from Python 3.13 on.
    if not issubclass(type(kind), type) or issubclass(kind, enum.Enum) or kind is type or kind.__module__ == "_thread":
        return set()
    if kind in (bool, int, float):
        return {"number"}
    if kind is types.NoneType:
        return {NONE}
    if kind is defaultdict:
        return {f"defaultdict({name})" for name in type_names(factory)} or {"defaultdict"}
    is_known = is_stdlib(module := str(kind.__module__)) or module.startswith("sortedcontainers.")
    return {kind.__name__ if is_known else "object"}


@functools.lru_cache(64)
def _definitions_in(source: bytes) -> dict[tuple[int, str], tuple[_Definition, str]]:
    """Return a module's functions, each with the name of the class around it, by their first line and their name."""
    found = {}
    waiting: list[tuple[ast.AST, str]] = [(tree, "")] if (tree := tree_of(source)) else []
    while waiting:
        node, class_name = waiting.pop()
        if isinstance(node, _Definition):
            found[min(each.lineno for each in (node, *node.decorator_list)), node.name] = node, class_name
        class_name = node.name if isinstance(node, ast.ClassDef) else class_name
        waiting += ((each, class_name) for each in ast.iter_child_nodes(node) if not isinstance(each, ast.expr))
    return found

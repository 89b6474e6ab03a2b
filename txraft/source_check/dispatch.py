"""
Finds the handlers that a computed name can select, as in `getattr(self.app, name)(*arguments)`.

A constant part of the name, as in `f"do_{verb}"`, identifies the handlers. Otherwise each public method is a *guess*,
unless the code rules it out. The interpreter only follows a guess from a command.
"""

from __future__ import annotations

import ast
import re
import types
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from txraft.source_check.names import attributes_of
from txraft.source_check.source import Module, first_line, statements_in
from txraft.source_check.values import Arguments, Callee, Value, is_class, items_in, merge
from txraft.util.decorators import members_of

if TYPE_CHECKING:
    from txraft.source_check.interpreter import Interpreter

_OF_TXRAFT = {"advance", "apply", "apply_until", "chunks", "digest", "image", "metrics", "query", "wake", "wake_at"}
_OF_SNAPSHOTS = {"restore", "restoring", "snapshot"}
_OF_OPERATOR = "attrgetter", "methodcaller"
_IS_SERVICE = re.compile(r"Service\b|Resource\b|Protocol\b|LoopingCall|reactor\.|\bmachine\b|__main__").search


def result_of(frame: Interpreter, receiver: Value, function: str, call: Arguments) -> Value | None:
    """Return the result of a library's function or method that looks up a name. None for any other."""
    match function:
        case "builtins.getattr" if call.arguments[1:]:
            return merge([member(frame, call.first, call.arguments[1], call.source(1)), *call.arguments[2:]])
        case "builtins.globals":
            return Value(live=frame.module)
        case "get" | "__getattribute__" if function != "get" or type(receiver.live) is Module:
            return member(frame, receiver, call.first, call.source(0))
    match call.node:
        case ast.Call(ast.Call(ast.Name(maker) | ast.Attribute(_, maker), [name, *_])) if maker in _OF_OPERATOR:
            found = member(frame, call.first, frame.evaluate(name), name)
            unknown = Arguments(ast.Call(name, [], []), [], {}, is_partial=True)
            return found if maker == "attrgetter" else frame.call(found, unknown)
    return None


def member(frame: Interpreter, owner: Value, name: Value, node: ast.expr) -> Value:
    """Return the attribute of an object, class or module that has this name. `node` is the name's expression."""
    if type(name.live) is str and name.truth:
        return frame.attribute(owner, name.live)
    pattern = _pattern_of(frame, node)
    is_guess = not pattern.strip("(.+)_")
    matches = {it: match[1] for it in _functions_of(owner) if (match := re.fullmatch(pattern, it))}
    names = {it for it in matches if "__" not in it} - _OF_TXRAFT - _OF_SNAPSHOTS
    is_listed = False
    for texts, is_allowed in _lists(frame, _functions_of(owner)) if names else ():
        if listed := {it for it in names if it in texts or matches[it] in texts}:
            names, is_listed = listed if is_allowed else names - listed, is_listed or is_allowed
    if is_guess and names and not is_listed:
        names = {it for it in names if not matches[it].startswith("_")} - _used_by_services(frame, owner)
    callees = merge(frame.attribute(owner, each) for each in sorted(names)).callees
    return Value(owner.labels | name.labels, callees=(*(each._replace(is_guess=is_guess) for each in callees),))


def accepts(callee: Callee, call: Arguments) -> bool:
    """Return whether a function has enough parameters for a call's arguments."""
    parameters, nodes = callee.function.node.args, call.node.args if call.node else ()
    count = len(callee.bound) + sum(not isinstance(each, ast.Starred) for each in nodes)
    names = [each.arg for each in (*parameters.posonlyargs, *parameters.args)]
    is_named = parameters.kwarg or call.keywords.keys() <= {*names, *(each.arg for each in parameters.kwonlyargs)}
    return bool(is_named and (parameters.vararg or count <= len(names)))


def _functions_of(owner: Value) -> dict[str, Any]:
    """Return the functions that a module defines, or the methods of a class or an object, except for queries."""
    if type(owner.live) is Module:
        found = {name: it for name, it in owner.live.space.items() if type(it) is types.FunctionType}
        return {name: each for name, each in found.items() if each.__globals__ is owner.live.space}
    kind = owner.live if is_class(owner.live) else owner.type
    found = members_of(kind) if kind else {}
    found = {name: it for name, it in found.items() if callable(it) or type(it) is classmethod}
    return {name: it for name, it in found.items() if attributes_of(it).get("txraft_kind") != "query"}


def _pattern_of(frame: Interpreter, node: ast.expr) -> str:
    """Return a regular expression for a computed name. Its first group is the variable part."""
    if isinstance(node, ast.Name) and frame.function:
        assignments = (each for each in ast.walk(frame.function.node) if isinstance(each, ast.Assign))
        node = next((it.value for it in assignments if ast.unparse(it.targets[0]) == node.id), node)
    match node:
        case ast.JoinedStr(parts):
            text = "".join(str(each.value) if isinstance(each, ast.Constant) else "{}" for each in parts)
        case ast.BinOp(ast.Constant(str(text)), ast.Mod()) | ast.Call(ast.Attribute(ast.Constant(str(text)), "format")):
            pass
        case ast.BinOp(left, ast.Add(), right):
            text = "".join(str(each.value) if isinstance(each, ast.Constant) else "{}" for each in (left, right))
        case _:
            text = ""
    constants = re.split(r"{.*}|%.*?s", text)
    return f"{re.escape(constants[0])}(.+){re.escape(constants[-1]) if constants[1:] else ''}"


def _lists(frame: Interpreter, functions: dict[str, Any]) -> Iterator[tuple[set[str], bool]]:
    """Yield each list of names that the running functions consult, and whether it allows or excludes those names."""
    for caller in frame.run.frames:
        for node in ast.walk(caller.function.node):
            match node:
                case ast.If(test):
                    for each in (it for it in ast.walk(test) if isinstance(it, ast.Compare)):
                        if (is_allowed := _allows(node, each.ops[0], caller.statement.lineno)) is not None:
                            yield _texts_in(caller, each.comparators[0]), is_allowed
                case ast.Subscript(table) | ast.Call(ast.Attribute(table, "get")):
                    yield _texts_in(caller, table), True
                # A decorator has marked the handlers, as in `getattr(method, "is_command", False)`.
                case ast.Call(ast.Name("getattr" | "hasattr"), [_, ast.Constant(mark), *_]) | ast.Attribute(_, mark):
                    yield {name for name, it in functions.items() if mark in attributes_of(it)}, True


def _allows(guard: ast.If, operator: ast.cmpop, line: int) -> bool | None:
    """Return whether the names that reach the dispatch in `line` are in a guard's list. None if it doesn't say."""
    last, is_in = guard.body[-1], isinstance(operator, ast.In)
    if not (is_in or isinstance(operator, ast.NotIn)):
        return None
    if line < guard.lineno:
        return not (is_in and isinstance(last, ast.Raise))
    if line <= (last.end_lineno or 0):
        return is_in
    is_other_way = line <= (guard.end_lineno or 0) or isinstance(last, ast.Raise | ast.Return | ast.Continue)
    return not is_in if is_other_way else None


def _texts_in(frame: Interpreter, node: ast.expr) -> set[str]:
    """Return the strings in a constant collection, including a dict's keys."""
    if isinstance(node, ast.Name | ast.Attribute):
        live = frame.evaluate(node).live
        found = [*items_in(live), *(dict.keys(live) if issubclass(type(live), dict) else ())]
    else:
        found = [getattr(each, "value", None) for each in getattr(node, "elts", ())]
    return {each.decode("latin-1") if type(each) is bytes else each for each in found if type(each) in (str, bytes)}


def _used_by_services(frame: Interpreter, owner: Value) -> set[str]:
    """Return the attribute names that occur in the user's services, and in the code for snapshots."""
    own = {each.__name__ for kind in (owner.type, frame.run.project.machine) for each in getattr(kind, "__mro__", ())}
    nodes: list[ast.Attribute] = []
    for module in frame.run.project.around_machine:
        for top in module.tree.body:
            if isinstance(top, ast.ClassDef) and top.name in own:
                nodes += _attributes_in(
                    it for it in statements_in(top.body) if getattr(it, "name", "") in _OF_SNAPSHOTS
                )
            elif any(_IS_SERVICE(it.partition("#")[0]) for it in module.lines[first_line(top) - 1 : top.end_lineno]):
                nodes += (it for it in _attributes_in([top]) if not _is_foreign(frame, module, it.value))
    return {each.attr for each in nodes}


def _attributes_in(nodes: Iterable[ast.AST]) -> Iterator[ast.Attribute]:
    return (each for node in nodes for each in ast.walk(node) if isinstance(each, ast.Attribute))


def _is_foreign(frame: Interpreter, module: Module, node: ast.expr) -> bool:
    """Return whether an expression in a service is that service, or a library's module such as `asyncio`."""
    name = getattr(node, "id", "")
    live = module.space.get(name)
    return name in ("self", "reactor") or (
        type(live) is types.ModuleType and not frame.run.project.module(live.__name__)
    )

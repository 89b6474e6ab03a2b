"""
The `decimal` context with which each call of a machine starts, from `ActiveVersion.is_atomic` on.

It is Python's default context, as the user's modules change it while they are imported. The context of a running
process can't serve, because each thread and task has its own, and a host program may have changed it. So the modules'
statements that set the context are executed again, on a new one.
"""

from __future__ import annotations

import ast
import contextlib
import contextvars
import copy
import decimal
import functools
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any
from weakref import WeakKeyDictionary

from txraft.typed.values.generics import class_of
from txraft.typed.values.own_modules import source_of
from txraft.user_code.fingerprint import code_of
from txraft.user_code.loaded import globals_of
from txraft.user_code.modules import with_packages
from txraft.user_code.syntax import prune, tree_of

_TRAPS: list[Any] = [decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow]
_DEFAULT = decimal.Context(28, decimal.ROUND_HALF_EVEN, -999_999, 999_999, 1, 0, [], _TRAPS)
_ACCESSORS = {"getcontext", "setcontext"}
_CONTEXTS = {*_ACCESSORS, "DefaultContext"}

_at_definition: WeakKeyDictionary[type, decimal.Context] = WeakKeyDictionary()


def note_context(kind: type) -> None:
    """Save the current context. Call this while the machine class `kind` is being defined."""
    # `getcontext` creates a thread's context, which would then miss later changes of `DefaultContext`.
    _at_definition[kind] = contextvars.copy_context().run(decimal.getcontext).copy()


def starting_from(context: decimal.Context | None) -> contextlib.AbstractContextManager[object]:
    """Run a block with a copy of `context`. With None, the block uses the current context, and may change it."""
    return contextlib.nullcontext() if context is None else decimal.localcontext(context)


@functools.cache
def context_of(machine: Any) -> decimal.Context:
    """Return the context for the calls of a machine class. Use only copies of the result."""
    kind, code = class_of(machine), code_of(machine)
    sources = {each.name: each.data for each in code.files[1:]} if code else {}
    sources.setdefault(kind.__module__, code.files[0].data if code else b"")
    sources = {it: source_of(globals_of(it)) for name in sources for it in with_packages(name)[:-1]} | sources
    is_set = any(word.encode() in data for data in sources.values() for word in _CONTEXTS)
    # `sys.modules` lists modules in the order in which their imports have finished.
    bodies = {name: _top_level(sources[name]) for name in [*sys.modules] if is_set and name in sources}
    settings = {name: [*_settings_in(body, globals_of(name), set())] for name, body in bodies.items()}
    context = _at_definition.get(kind, _DEFAULT).copy()
    # Calling a function of the user again could have other effects, so rely on its first call. Likewise if a statement
    # can't be repeated, as when it uses a variable that the module has deleted.
    if code is not None and not _sets_indirectly([*chain(*bodies.values())], [*chain(*settings.values())]):
        with contextlib.suppress(Exception), decimal.localcontext(_DEFAULT):
            for name, statements in settings.items():
                exec("\n".join(map(ast.unparse, statements)), {**globals_of(name)})
            context = decimal.getcontext().copy()
    context.clear_flags()
    return context


@functools.cache
def may_change_context(machine: Any) -> bool:
    """Return whether a class's code or its libraries may use the context object. Only then does a call need a copy."""
    code, words = code_of(machine), (*_ACCESSORS, "localcontext")
    return code is None or bool(code.libraries) or any(it.encode() in each.data for each in code.files for it in words)


def _top_level(source: bytes) -> list[ast.stmt]:
    prune(tree := tree_of(source) or ast.Module([], []))
    return tree.body


def _sets_indirectly(statements: list[ast.stmt], settings: list[ast.stmt]) -> bool:
    """Return whether these top-level statements may change the context other than through `settings`."""
    known = {node for each in settings for node in ast.walk(each)}
    meanings = defaultdict[str, list[str]](list)
    for node in chain(*map(ast.walk, statements)):
        match node:
            case ast.FunctionDef(name):
                meanings[name] += _used_in(node.body, known)
            case ast.ClassDef(name):
                constructors = (it for it in node.body if isinstance(it, ast.FunctionDef) and it.name == "__init__")
                meanings[name] += (word for it in constructors for word in _used_in(it.body, known))
            case ast.alias(original, str(name)):
                meanings[name].append(original)
            case ast.Assign([ast.Name(name)]) if node in known:
                meanings[name].append("getcontext")
    words = [*_used_in(statements, known)]
    for word in words:
        words += meanings.pop(word, ())
    return not _CONTEXTS.isdisjoint(words)


def _used_in(nodes: Iterable[ast.AST], skipped: set[ast.AST]) -> Iterator[str]:
    """Yield the names of what some code calls or modifies when it runs, which excludes the functions it defines."""
    for node in nodes:
        if node not in skipped and not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            match node:
                case ast.Call(it) | ast.Attribute(it, _, ast.Store()) | ast.Subscript(ast.Attribute(it, "traps")):
                    yield str(getattr(it, "id", getattr(it, "attr", "")))
            yield from _used_in(ast.iter_child_nodes(node), skipped)


def _settings_in(body: list[ast.stmt], variables: dict[str, Any], aliases: set[str]) -> Iterator[ast.stmt]:
    """Yield the statements that change the context, or give it a name. `aliases` collects those names."""
    for statement in body:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                if ast.unparse(value).endswith("getcontext()"):
                    aliases.add(name)
                    yield statement
            case ast.Assign([target, *_]) | ast.AugAssign(target) | ast.Expr(ast.Call(target)):
                words = {getattr(each, "id", None) or getattr(each, "attr", "") for each in ast.walk(target)}
                if words & (_ACCESSORS | aliases) or variables.get(ast.unparse(target)) is decimal.setcontext:
                    yield statement
            case ast.Try(block):
                yield from _settings_in(block, variables, aliases)
            case ast.If() | ast.For():
                inner = [[*_settings_in(it, variables, aliases)] for it in (statement.body, statement.orelse)]
                if any(inner):
                    reduced = copy.copy(statement)
                    reduced.body, reduced.orelse = inner[0] or [ast.Pass()], inner[1]
                    yield reduced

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
import decimal
import functools
import sys
from collections.abc import Iterator, Sequence
from types import FunctionType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from txraft.typed.values.generics import class_of
from txraft.user_code.fingerprint import code_of
from txraft.user_code.loaded import globals_of
from txraft.user_code.syntax import prune, tree_of

_TRAPS: list[Any] = [decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow]
_DEFAULT = decimal.Context(28, decimal.ROUND_HALF_EVEN, -999_999, 999_999, 1, 0, [], _TRAPS)
_ACCESSORS = {"getcontext", "setcontext"}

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
    # `sys.modules` lists modules in the order in which their imports have finished.
    names = [name for name in [*sys.modules] if name in sources]
    is_set = any(word.encode() in sources[name] for name in names for word in (*_ACCESSORS, "DefaultContext"))
    steps = [(name, each) for name in names for each in _top_level(sources[name])] if is_set else []
    context = _at_definition.get(kind, _DEFAULT).copy()
    # Calling a function of the user again could have other effects, so rely on its first call. Likewise if a statement
    # can't be repeated, as when it uses a variable that the module has deleted.
    if code is not None and not any(_is_indirect(statement, globals_of(name)) for name, statement in steps):
        with contextlib.suppress(Exception), decimal.localcontext(_DEFAULT):
            for name in names if is_set else ():
                variables = {**globals_of(name)}
                for statement in _settings_in([each for module, each in steps if module == name], variables, set()):
                    exec(ast.unparse(statement), variables)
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


def _is_indirect(statement: ast.stmt, variables: dict[str, Any]) -> bool:
    """Return whether a statement sets `DefaultContext`, or calls a function that uses the context."""
    if isinstance(statement, ast.Assign) and "DefaultContext" in ast.unparse(statement.targets[0]):
        return True
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return False
    calls = (ast.unparse(each.func).split(".") for each in ast.walk(statement) if isinstance(each, ast.Call))
    return any(_uses_context(names, variables, set()) for names in calls)


def _uses_context(names: Sequence[str], variables: dict[str, Any], seen: set[object]) -> bool:
    """Return whether one of these names, perhaps in a module among them, leads to a function that uses the context."""
    spaces = [variables, *(vars(it) for name in names if isinstance(it := variables.get(name), ModuleType))]
    functions = {it for space in spaces for name in names if isinstance(it := space.get(name), FunctionType)} - seen
    seen |= functions
    used = ((each.__code__.co_names, each.__globals__) for each in functions)
    return any(_ACCESSORS.intersection(words) or _uses_context(words, space, seen) for words, space in used)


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
                    statement.body, statement.orelse = inner[0] or [ast.Pass()], inner[1]
                    yield statement

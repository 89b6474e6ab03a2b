"""Finds non-deterministic commands, which would behave differently on different servers, by analysing their source."""

from __future__ import annotations

import ast
import builtins
import contextlib
import datetime
import importlib.util
import inspect
import io
import os.path
import re
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from txraft.errors import ConfigError
from txraft.typed.calls.methods import is_command
from txraft.typed.model.machine import Machine, attributes_of, shadowed_timers, untyped_parts, why_untyped
from txraft.typed.model.parts import layout_of
from txraft.typed.values.records import fields_of, is_attrs, is_dataclass, post_init_of
from txraft.typed.values.substitutes import package_of
from txraft.user_code.fingerprint import has_libraries, parse
from txraft.user_code.libraries import directory_of
from txraft.user_code.loaded import import_record_of
from txraft.util.decorators import functions_of, undecorated

ADVICE = {
    r"time\.(time|monotonic|perf_counter|process_time|localtime|gmtime)": "use self.now",
    r"datetime\.(datetime|date)\.(now|utcnow|today)": "use self.now",
    r"random\.(?!Random$)|uuid\.uuid[14]": "use self.random",
    r"secrets\.|os\.urandom": "use self.random, or let the caller make the secret",
    r"os\.(environ|getenv|_Environ)": "let the caller pass the value",
    r"builtins\.hash$": "use zlib.crc32, for example",
    r"the default ": "use None, since all calls share it",
}
"""Patterns for the full names of non-deterministic functions and values, each with what to do instead."""

ALLOWED = "# deterministic"
"""The comment with which a user exempts a line from these checks."""


CHANGING = {"pop", "popitem", "setdefault"}
CHANGING_ALONE = {
    *CHANGING,
    "add",
    "append",
    "clear",
    "discard",
    "extend",
    "insert",
    "remove",
    "reverse",
    "sort",
    "update",
}
"""
The names of the methods that count as mutating a container when their result is discarded.

This includes the methods in `CHANGING`, which always count as a mutation.
"""

CONSTANTS = (int, float, str, bytes, tuple, datetime.timedelta, type(None))
_MAKERS = ("dataclasses", "msgspec", "attr")
_DATA = (*CONSTANTS, list, dict, set)

View = Callable[[Iterable[object]], list[types.FunctionType]]
"""A function that takes methods, which may be decorated, and returns the functions whose source is checked."""


def require_deterministic(machine: type[Machine]) -> None:
    """
    Reject a machine if the source of its methods, or of its parts' methods, is non-deterministic.

    Functions that these methods call aren't checked.

    :raises ConfigError: a line reads the clock, random numbers or the environment, or calls `hash`. It is also raised
        if a query changes the state: only one server runs a query, so that server's state would diverge.
    """
    for mistake, is_hidden in _all_mistakes(machine):
        if not is_hidden:
            raise mistake


def hidden_mistakes(machine: type[Machine]) -> list[str]:
    """
    Return a warning for each non-deterministic line that release 0.5 overlooked because of a decorator.

    These are only warnings, because that release accepted such a class, so servers must still start with it.
    """
    return [str(mistake) for mistake, is_hidden in _all_mistakes(machine) if is_hidden]


def _all_mistakes(machine: type[Machine]) -> Iterator[tuple[ConfigError, bool]]:
    for each in _machines_in(machine):
        if mistakes := [*_mistakes(each, _user_functions)]:
            visible = {it.problem for it in _mistakes(each, _outermost)}
            yield from ((it, it.problem not in visible) for it in mistakes)


def _outermost(methods: Iterable[object]) -> list[types.FunctionType]:
    return [*filter(inspect.isfunction, methods)]


def warnings_about(machine: type[Machine], classes: Sequence[type]) -> list[str]:
    """
    Return a warning for each line that `require_deterministic` rejects, and for other likely mistakes.

    A server only warns about these, because the cluster may already have data for this class.

    :param classes: the classes in the machine's annotations.
    """
    return [*dict.fromkeys(str(warning) for each in _machines_in(machine) for warning in _warnings(each, classes))]


def _machines_in(machine: type[Machine]) -> list[type[Machine]]:
    return [*dict.fromkeys(part.machine for part in layout_of(machine).parts.values())]


def _warnings(machine: type[Machine], classes: Sequence[type]) -> list[ConfigError]:
    finishers: list[Any] = [*map(post_init_of, classes)]
    changing = _mutating_methods(machine, _user_functions)
    helpers = [*_helpers([*changing, *_user_functions(finishers)])]
    found = [
        *_mistakes(machine, _user_functions),
        *_nondeterministic_uses(each for each in helpers if each not in changing),
    ]
    found += [warning for function in helpers for warning in _unordered_or_global(function, machine)]
    records = [kind for kind in classes if is_dataclass(kind) or is_attrs(kind)]
    found += [warning for kind in records for warning in _odd_fields(kind, helpers)]
    found += [ConfigError(why_untyped(machine, *each)) for each in untyped_parts(machine)]
    return [*found, *map(ConfigError, shadowed_timers(machine))]


def _mistakes(machine: type[Machine], view: View) -> Iterator[ConfigError]:
    methods = _methods(machine)
    queries = [each for each in methods if hasattr(each, "txraft_kind") and not is_command(each)]
    proposers = [each for each in methods if hasattr(each, "txraft_proposes")]
    for functions, why in (
        (queries, "is a @query, but changes {} only on the server that answers it; use @command"),
        (proposers, "is @on_leader, but changes {} on the leader alone; make the change in its command"),
    ):
        for function in view(functions):
            for line, changed in (*_changes(function), *_commands_of_parts(function, machine)):
                yield mistake_at(function, line, why.format(changed))
    yield from _nondeterministic_uses(_mutating_methods(machine, view))


def _nondeterministic_uses(functions: Iterable[types.FunctionType]) -> Iterator[ConfigError]:
    for function in functions:
        lines = set()
        for line, name in _names(function):
            # Report each line once, because `os.environ.get` also contains `os.environ`.
            if line not in lines and (advice := _advice(name)):
                lines.add(line)
                yield mistake_at(function, line, f"uses {name}, which differs between servers; {advice}")


def nondeterministic_names(expression: ast.expr, space: dict[str, Any]) -> Iterator[str]:
    """
    Yield the names of the non-deterministic sources, such as clocks, that an expression uses directly or via functions.

    `space` holds the expression's globals.
    """
    names, functions = vars(builtins) | space, []
    for node in ast.walk(expression):
        if isinstance(node, ast.Name | ast.Attribute):
            root, _, rest = ast.unparse(node).partition(".")
            if root in names and _advice(name := f"{_full_name(names[root])}.{rest}".rstrip(".")):
                yield name
            elif inspect.isfunction(value := names.get(root)) and package_of(value) not in _MAKERS:
                functions += _user_functions([value])
    used = (name for function in _helpers(functions) for _, name in _names(function))
    yield from (name for name in used if _advice(name) and not name.startswith("the default"))


def _advice(name: str) -> str:
    return next((advice for pattern, advice in ADVICE.items() if re.match(pattern, name)), "")


def mistake_at(function: types.FunctionType, line: int, why: str) -> ConfigError:
    """Return an error with a function's name and source line. `why` is the text that follows the name."""
    return ConfigError(f"{function.__qualname__} {why}", f"{os.path.basename(function.__code__.co_filename)}:{line}")


def _helpers(functions: list[types.FunctionType]) -> Iterator[types.FunctionType]:
    """Yield these functions, and each function of the same module that they use, directly or indirectly."""
    for function in functions:
        yield function
        for name in sorted(global_names(function.__code__)):
            value = function.__globals__.get(name)
            if inspect.isfunction(value) and value.__module__ == function.__module__:
                functions += [each for each in _user_functions([value]) if each not in functions]


def _unordered_or_global(function: types.FunctionType, machine: type[Machine]) -> Iterator[ConfigError]:
    """
    Yield a warning wherever a function uses `global`, or depends on the iteration order of a set in the state.

    That order differs between servers. It affects `for`, `list`, `tuple`, `iter` and `pop`.
    """
    types_ = attributes_of(machine)
    sets = {f"self.{name}" for name, kind in types_.items() if (typing.get_origin(kind) or kind) in (set, frozenset)}
    lines, tree, above = source_of(function)
    for node in ast.walk(tree):
        if not isinstance(node, ast.stmt | ast.expr) or ALLOWED in lines[node.lineno - 1]:
            continue
        match node:
            case ast.Global(names):
                yield mistake_at(
                    function,
                    above + node.lineno,
                    f"changes {names[0]}, which a restart forgets; use an attribute of self",
                )
            case (
                ast.For(iter=used)
                | ast.Call(func=ast.Attribute(used, "pop"))
                | ast.Call(func=ast.Name("list" | "tuple" | "iter"), args=[used])
            ) if ast.unparse(used) in sets:
                why = f"uses the order of the set {ast.unparse(used)}, which differs between servers; use sorted"
                yield mistake_at(function, above + node.lineno, why)


def _odd_fields(kind: type, functions: Sequence[types.FunctionType]) -> Iterator[ConfigError]:
    """Warn about a record class's unannotated attributes, which aren't fields, and about non-deterministic defaults."""
    declared = {name for each in kind.__mro__ for name in inspect.get_annotations(each)}
    for name, value in vars(kind).items():
        if name not in declared and not name.isupper() and not name.startswith("_") and isinstance(value, _DATA):
            why = "all objects share it, and a restart forgets it" if value.__hash__ is None else "calls leave it out"
            yield ConfigError(
                f"{kind.__name__}.{name} has no type, so it is not a field: {why}; write `{name}: "
                f"{type(value).__name__}`, or `{name}: ClassVar` for a constant"
            )
    # Defaults matter only if the machine creates the objects. If clients do, all servers get the same values.
    if any(kind.__name__ in global_names(function.__code__) for function in functions):
        for field in fields_of(kind):
            factory: Any = field.factory
            owner = getattr(factory, "__self__", None)
            name = f"{_full_name(owner)}.{factory.__name__}" if isinstance(owner, type) else _full_name(factory)
            if advice := _advice(name):
                yield ConfigError(
                    f"the default of {kind.__name__}.{field.name} is {name}, which differs between servers; {advice}"
                )
            elif inspect.isfunction(factory):
                yield from _nondeterministic_uses([factory])


def _mutating_methods(machine: type[Machine], view: View) -> list[types.FunctionType]:
    """Return the methods of the user's class that may change the state."""
    functions = view(
        method
        for method in _methods(machine)
        if (not hasattr(method, "txraft_kind") or is_command(method))
        and not (hasattr(method, "txraft_helper") or hasattr(method, "txraft_proposes"))
    )
    return [each for each in functions if each.__module__ != Machine.__module__]


def _methods(machine: type[Machine]) -> list[Any]:
    """Return the methods of a class, including those that a decorator has turned into another kind of callable."""
    return [
        method
        for name, method in inspect.getmembers(machine, callable)
        # From Python 3.14 on, a class keeps its annotations in a function.
        if name not in ("__annotate__", "__annotate_func__")
        if inspect.isfunction(method)
        or (getattr(undecorated(method), "__name__", "") == name and not inspect.ismethod(method))
    ]


def _user_functions(methods: Iterable[object]) -> list[types.FunctionType]:
    """
    Return the undecorated functions behind these methods, so that only the user's own source is checked.

    Decorators are skipped, because they often read the clock for tracing and metrics. However, a user's wrapper without
    `functools.wraps` is returned too, because it can't be distinguished from a method that a factory function has
    built.
    """
    found = []
    for method in methods:
        if function := undecorated(method):
            outer = next(each for each in functions_of(method) if not hasattr(each, "__wrapped__"))
            is_users = outer.__globals__ is function.__globals__ or not _is_installed(outer)
            found += [function, outer] if is_users else [function]
    return [*dict.fromkeys(found)]


def _is_installed(function: types.FunctionType) -> bool:
    spec = function.__globals__.get("__spec__")
    return bool(spec and spec.has_location and has_libraries(directory_of(spec)))


def global_names(code: types.CodeType) -> set[str]:
    """Return the names of the globals, attributes and imports that code mentions, including its nested functions."""
    inner: list[Any] = [each for each in code.co_consts if isinstance(each, types.CodeType)]
    return {*code.co_names}.union(*map(global_names, inner))


def _names(function: types.FunctionType) -> Iterator[tuple[int, str]]:
    """
    Yield the line number and the full name of each global that a function uses, such as `datetime.datetime.now`.

    Also yield mutable default arguments, with a name such as `the default []`.
    """
    lines, tree, above = source_of(function)
    local = {*function.__code__.co_varnames, *function.__code__.co_cellvars}
    names = vars(builtins) | function.__globals__
    # The arguments of a decorator, as in `@timed(time.monotonic)`, aren't part of the function.
    for own in [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)][:1]:
        own.decorator_list = []
    for node in ast.walk(tree):
        if isinstance(node, ast.arguments):
            for default in (*node.defaults, *node.kw_defaults):
                if isinstance(default, ast.List | ast.Dict | ast.Set) and ALLOWED not in lines[default.lineno - 1]:
                    yield above + default.lineno, f"the default {ast.unparse(default)}"
        elif isinstance(node, ast.Name | ast.Attribute) and ALLOWED not in lines[node.lineno - 1]:
            root, _, rest = ast.unparse(node).partition(".")
            if root in names and root not in local:
                yield above + node.lineno, f"{_full_name(names[root])}.{rest}".rstrip(".")


def source_of(function: types.FunctionType) -> tuple[list[str], ast.Module, int]:
    """
    Return a function's source lines, its syntax tree, and the offset from the tree's line numbers to the file's.

    If the source isn't available, the lines and the tree are empty.
    """
    try:
        lines, first = _imported_lines(function)
    except OSError:
        return [], ast.Module([], []), 0
    # Prepend a line, so that an indented method can be parsed.
    lines.insert(0, "if True:\n" if lines[0][0].isspace() else "\n")
    try:
        return lines, parse("".join(lines)), first - 2
    except SyntaxError:
        # Such as a lambda in the middle of a statement.
        return [], ast.Module([], []), 0


def _imported_lines(function: types.FunctionType) -> tuple[list[str], int]:
    """Like `inspect.getsourcelines`, but prefer the source as imported, since a deployment may replace the file."""
    function = inspect.unwrap(function)
    space = getattr(function, "__globals__", {})
    record = import_record_of(space.get("__name__", ""))
    if record is None or function.__code__.co_filename != space.get("__file__"):
        return inspect.getsourcelines(function)
    first = function.__code__.co_firstlineno
    lines = io.StringIO(importlib.util.decode_source(record.data)).readlines()[first - 1 :]
    return (inspect.getblock(lines), first) if lines else inspect.getsourcelines(function)


def _changes(function: types.FunctionType) -> Iterator[tuple[int, str]]:
    """Yield the line number and the target of each mutation of `self` that is visible in a method's source."""
    lines, tree, above = source_of(function)
    for node in ast.walk(tree):
        changed: ast.expr | None = None
        call = node.value if isinstance(node, ast.Expr) else node
        if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            changed = node
        elif isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute):
            changed = call.func.value if call.func.attr in (CHANGING if call is node else CHANGING_ALONE) else None
        if changed is not None and _is_of_self(changed, function) and ALLOWED not in lines[changed.lineno - 1]:
            yield above + changed.lineno, ast.unparse(changed)


def _commands_of_parts(function: types.FunctionType, machine: type[Machine]) -> Iterator[tuple[int, str]]:
    """Yield the line number and the part wherever a method calls a part's command, as in `self.mails.put(...)`."""
    methods = layout_of(machine).methods
    lines, tree, above = source_of(function)
    for node in ast.walk(tree):
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Attribute)
            and _is_of_self(node.func.value, function)
        ):
            method = methods.get(ast.unparse(node.func).partition(".")[2])
            if method is not None and is_command(method) and ALLOWED not in lines[node.lineno - 1]:
                yield above + node.lineno, ast.unparse(node.func.value)


def _is_of_self(part: ast.expr, function: types.FunctionType) -> bool:
    """
    Return whether an expression refers to the state, as `self.a` and `self.a[0].b` do. A slice, being a copy, doesn't.
    """
    is_attribute = False
    while isinstance(part, ast.Attribute | ast.Subscript):
        if isinstance(part, ast.Subscript) and isinstance(part.slice, ast.Slice) and isinstance(part.ctx, ast.Load):
            return False
        is_attribute = True
        part = part.value
    return is_attribute and isinstance(part, ast.Name) and part.id in function.__code__.co_varnames[:1]


def _full_name(value: Any) -> str:
    if type(value) is getattr(types, "LazyImportType", None):
        # Python 3.15 keeps this in a module's globals until the first use.
        with contextlib.suppress(Exception):
            value = value.resolve()
    if isinstance(value, types.ModuleType):
        return value.__name__
    named = value if hasattr(value, "__qualname__") and hasattr(value, "__module__") else type(value)
    return f"{named.__module__}.{named.__qualname__}"

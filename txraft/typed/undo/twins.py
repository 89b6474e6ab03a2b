"""
Replaces a function's code with its twin, which `rewriting` compiles from the function's source.

The function object stays the same, so it doesn't matter who has imported, wrapped or bound it. The source is used only
if it compiles to the code that is running, because a deployment may have replaced the file.
"""

from __future__ import annotations

import ast
import functools
import importlib
import linecache
from collections import defaultdict
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

from txraft.typed.undo.rewriting import BARRIERS, Definition, Role, module_with_twin
from txraft.user_code.loaded import import_record_of
from txraft.util.patches import without_warnings
from txraft.util.written import WRITTEN, written_code

KNOWN_CODE: dict[int, CodeType] = {}
"""The code that records its own changes or makes none, by its `id`. Hashing code would be slow."""
ROLES: dict[int, tuple[FunctionType, Role]] = {}
"""Maps the `id` of each twin that has a `Role` to its function and that role."""
_INNER_CODE: dict[int, CodeType] = {}
"""The code without barriers inside the twins, by its `id`. It may differ from the original, but has the same source."""
_PYTEST = "@pytest_ar"
"""The global variable with which pytest's version of an `assert` statement reaches the module that has written it."""


def rewrite(function: FunctionType, role: Role = Role.NONE) -> bool:
    """Make a function record its changes, unless it does already. Return False if it has no usable source."""
    had = ROLES[id(function.__code__)][1] if id(function.__code__) in ROLES else Role.NONE
    if id(function.__code__) in KNOWN_CODE and role in had:
        return True
    code, role = written_code(function), role | had
    source = _source_of(function.__globals__, code.co_filename)
    has_assertions = any(_PYTEST in each.co_names for each in codes_in(code))
    pytest = function.__globals__.get(_PYTEST) if has_assertions else None
    if (twin := _twin_of(code, code.co_filename, source, pytest, role)) is None:
        return False
    if twin is not code:
        # Decorated functions may share their code, but `ROLES` needs to tell them apart.
        twin = twin.replace() if role else twin
        WRITTEN[id(twin)] = twin, code
        if role:
            ROLES[id(twin)] = function, role
    for each in codes_in(twin):
        # What the first body defines has no barriers. It gets a twin of its own if a transaction calls it.
        is_known = twin is code or id(_barriers()) in map(id, each.co_consts)
        (KNOWN_CODE if is_known else _INNER_CODE)[id(each)] = each
    function.__code__ = twin if twin is not code else function.__code__
    return True


def definition_of(function: FunctionType) -> Definition | None:
    """Return the syntax tree of a function that has been rewritten. None if it has no usable source."""
    code = written_code(function)
    try:
        with without_warnings():
            _, definitions = _parsed(code.co_filename, _source_of(function.__globals__, code.co_filename), None)
        found, _ = _choose(code, definitions[code.co_name, code.co_firstlineno])
    except (SyntaxError, ValueError):
        return None
    return found if id(function.__code__) in KNOWN_CODE else None


def codes_in(code: CodeType) -> Iterator[CodeType]:
    """Yield this code, and that of the functions, classes and comprehensions inside it."""
    yield code
    for each in code.co_consts:
        if type(each) is CodeType:
            yield from codes_in(each)


def _source_of(space: dict[str, Any], file: str) -> str | bytes:
    if space.get("__file__") == file and (record := import_record_of(space.get("__name__", ""))) is not None:
        return record.data
    linecache.checkcache(file)
    return "".join(linecache.getlines(file, space))


@functools.cache
def _twin_of(code: CodeType, file: str, source: str | bytes, pytest: Any, role: Role) -> CodeType | None:
    """Return `code` itself if it needs no barrier, and None if it can't be rewritten."""
    try:
        with without_warnings():
            written, definitions = _parsed(file, source, pytest)
            if code not in written and id(code) not in _INNER_CODE:
                return None
            node, class_name = _choose(code, definitions[code.co_name, code.co_firstlineno])
            if (module := module_with_twin(node, code, class_name, role)) is None:
                return code
            compiled = compile(module, file, "exec", code.co_flags & _FUTURE_FLAGS, dont_inherit=True)
    except Exception:
        # Such as syntax of a future Python that `rewriting` doesn't know. The callers then copy the state.
        return None
    twin = next(each for each in codes_in(compiled) if each.co_name == code.co_qualname)
    twin = _linked(twin, _barriers())
    is_fitting = twin.co_freevars == code.co_freevars
    return twin.replace(co_name=code.co_name, co_flags=code.co_flags) if is_fitting else None


_FUTURE_FLAGS = importlib.import_module("__future__").annotations.compiler_flag

_Definitions = dict[tuple[str, int], list[tuple[Definition, str]]]
"""The functions of a module, by name and first line, each with the name of the class around it."""


@functools.lru_cache(maxsize=32)
def _parsed(file: str, source: str | bytes, pytest: Any) -> tuple[set[CodeType], _Definitions]:
    """Return all code of a module, and its functions. `pytest` is the module that has rewritten its assertions."""
    tree = ast.parse(source, file)
    if pytest is not None:
        pytest.rewrite_asserts(tree, source.encode() if isinstance(source, str) else source, file)
    definitions: _Definitions = defaultdict(list)
    waiting: list[tuple[ast.AST, str]] = [(tree, "")]
    has_lambdas = "lambda" in source if isinstance(source, str) else b"lambda" in source
    while waiting:
        node, class_name = waiting.pop()
        if isinstance(node, ast.Lambda):
            definitions["<lambda>", node.lineno].append((node, class_name))
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            definitions[node.name, (*node.decorator_list, node)[0].lineno].append((node, class_name))
        if has_lambdas or not isinstance(node, ast.expr):
            inner = node.name if isinstance(node, ast.ClassDef) else class_name
            waiting += [(each, inner) for each in ast.iter_child_nodes(node)]
    return {*codes_in(compile(tree, file, "exec", dont_inherit=True))}, definitions


def _choose(code: CodeType, found: list[tuple[Definition, str]]) -> tuple[Definition, str]:
    """Choose among the lambdas on one line: return the innermost whose body contains all instructions of `code`."""
    if len(found) == 1:
        return found[0]
    spans: list[Any] = [((top, left), (bottom, right)) for top, bottom, left, right in code.co_positions() if right]
    start, end = min(spans)[0], max(end for _, end in spans)
    bodies: dict[Any, Any] = {(_start_of(node.body), _end_of(node.body)): (node, name) for node, name in found}
    return bodies[max(span for span in bodies if span[0] <= start and end <= span[1])]  # type: ignore[no-any-return]


def _start_of(node: Any) -> tuple[int, int]:
    return node.lineno, node.col_offset


def _end_of(node: Any) -> tuple[int, int]:
    return node.end_lineno, node.end_col_offset


def _barriers() -> object:
    return importlib.import_module("txraft.typed.undo.barriers")  # It imports this module.


def _linked(code: CodeType, barriers: object) -> CodeType:
    """Replace the constant `BARRIERS` with that module. So the user's module needs no new variable."""

    def link(value: object) -> object:
        if type(value) is CodeType:
            return _linked(value, barriers)
        return barriers if type(value) is str and value == BARRIERS else value

    return code.replace(co_consts=(*map(link, code.co_consts),))

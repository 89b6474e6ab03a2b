"""Reads the source of a `__post_init__`, to tell the fields that it computes from those that it only initializes."""

from __future__ import annotations

import ast
import functools
import inspect
from collections.abc import Iterator
from typing import Any

from txraft.typed.values.records import names_of, post_init_name


@functools.cache
def is_derived(kind: Any, name: str, was_empty: bool) -> bool:
    """
    Return whether `__post_init__` seems to compute a field from other fields. True if its source is missing.

    `self.total = sum(self.items)` does. `self.visits = 0`, `self.id = uuid4()` and `self.cents += 5` don't.

    :param was_empty: whether the field was 0 or empty before. Then a loop that adds to the field computes it, too.
    """
    try:
        statements = [*_statements(kind, post_init_name(kind), set())]
    except (OSError, SyntaxError):
        return True
    fields = {f".{each}" for each in names_of(kind).values() if each != name}
    assigned, derived, drifting = set[str](), set[str](), set[str]()
    for method, nodes in statements:
        reads, writes = _names(nodes, ast.Load), _names(nodes, ast.Store) | _set_by_name(nodes)
        if any(isinstance(each, ast.Return) for each in nodes):
            writes.add(f".{method}")
        # A field that is computed from its own value changes with each run. So does all that depends on it.
        if reads & drifting or (writes - assigned) & _operands(nodes):
            drifting |= writes
        if reads & (fields | derived):
            derived |= writes
        assigned |= writes
    return f".{name}" in (derived if was_empty else derived - drifting)


def _statements(kind: Any, method: str, seen: set[str]) -> Iterator[tuple[str, list[ast.AST]]]:
    """Yield the nodes of each statement with its method's name. The methods that a statement uses come before it."""
    seen.add(method)
    for base in reversed(kind.__mro__):
        member = vars(base).get(method)
        if not inspect.isfunction(function := member.fget if isinstance(member, property) else member):
            continue
        source = inspect.getsource(function)
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
        for statement in next((each.body for each in ast.walk(tree) if isinstance(each, ast.FunctionDef)), []):
            nodes = [*ast.walk(statement)]
            for each in nodes:
                if isinstance(each, ast.Attribute) and each.attr not in seen and not each.attr.endswith("__"):
                    yield from _statements(kind, each.attr, seen)
            yield method, nodes


def _names(nodes: list[ast.AST], use: type) -> set[str]:
    """Return the variables and attributes that are loaded or stored. An attribute begins with a dot."""
    found = (each for each in nodes if isinstance(each, ast.Name | ast.Attribute) and isinstance(each.ctx, use))
    return {each.id if isinstance(each, ast.Name) else f".{each.attr}" for each in found}


def _set_by_name(nodes: list[ast.AST]) -> set[str]:
    """Return the attributes that `setattr` or a similar function sets, as in a frozen class."""
    calls = (each for each in nodes if isinstance(each, ast.Call) and "setattr" in ast.unparse(each.func))
    return {f".{each.value!s}" for call in calls for each in call.args[:-1] if isinstance(each, ast.Constant)}


def _operands(nodes: list[ast.AST]) -> set[str]:
    """Return the attributes that are operands of arithmetic."""
    operations = (each for each in nodes if isinstance(each, ast.BinOp | ast.AugAssign))
    return {
        f".{each.attr}" for it in operations for each in ast.iter_child_nodes(it) if isinstance(each, ast.Attribute)
    }

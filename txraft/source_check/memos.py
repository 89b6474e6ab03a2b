"""Recognizes a pure memo: a variable that only remembers what any server could compute again."""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING, Any

from txraft.source_check.source import Definition, names_bound_by, names_in, parameters_in, statements_in
from txraft.source_check.values import NOTHING, TIME, State, Store, Variable

if TYPE_CHECKING:
    from txraft.source_check.frame import Frame

_CACHE = re.compile("cache|memo|lru", re.IGNORECASE).search
_FLAG = re.compile(r"if (?:not )?self\.(\w+):.*self\.\1 = (True|False)", re.DOTALL).search


def is_memo(frame: Frame, variable: Variable, store: Store) -> bool:
    """Return whether a statement fills a missing entry of a variable with a value that only depends on its key."""
    # For a change of the state after this statement, see `Frame.miss`.
    if frame.function is None or (variable.is_attribute and frame.has_changed_since_test(variable)):
        return False
    # A stack that the same function pops again is scratch space.
    if store.how == "append" and frame.has_text(f"{variable.site.title.rpartition('.')[2]}.pop()"):
        return True
    # A constant such as `True` or `[]` marks a fact, unless a function without inputs is filling a table on first use.
    if not names_in(store.node):
        has_inputs = any(each != "cls" for each in parameters_in(frame.function.node))
        return not has_inputs and any(type(each) is Variable for each in frame.conditions)
    labels, function = (store.value or NOTHING).all_labels() - frame.conditions, frame.function.node
    is_tested = any(type(each) is Variable and each.overlaps(variable) for each in frame.conditions)
    # A plugin may cache what it derives from its state, and note in a second attribute whether that is up to date.
    flag = _FLAG(frame.function.text)
    has_flag = flag is not None and State(frame.receiver.type, flag[1]) not in (frame.run.ledger.saved or ())
    is_guarded = has_flag or any(type(each) is Variable for each in frame.tests)
    is_cache = variable.is_attribute and (is_tested or is_guarded)
    if {each for each in labels if (type(each) is State and not is_cache) or each is TIME} - store.key.all_labels():
        return False
    # The setter of a cache class can't know where the value comes from.
    if frame.receiver.place == variable.whole and store.key_node and _CACHE(f"{frame.title} {variable.site.title}"):
        return True
    if variable.is_attribute and store.key_node and (frame.title.endswith("__setitem__") or _CACHE(frame.title)):
        return True
    reads = any(type(each) is Variable and each.overlaps(variable) for each in labels)
    reads |= variable.site.title.rpartition(".")[2] in re.findall(r"\w+", ast.unparse(store.node))
    # A table may grow from its own items, as in `while len(FIBONACCI) <= n`. Otherwise, that is a counter.
    if reads and not (frame.loops and isinstance(frame.loops[-1].node, ast.While)):
        return False
    if _inputs_of(function, store.node, store.key_node):
        return False
    is_lazy = is_tested or is_cache or store.how == "setdefault" or frame.has_text("except KeyError")
    return is_lazy or (store.how == "=" and not _inputs_of(function, store.node, None))


def is_miss(frame: Frame, variable: Variable) -> bool:
    """Return whether the current statement only runs if a test with `in` hasn't found an entry in a variable."""
    has_test = re.compile(rf"\bif .* in (\w+\.)*{re.escape(variable.site.title.rpartition('.')[2])}:").search
    return variable in frame.conditions and frame.function is not None and bool(has_test(frame.function.text))


def _inputs_of(function: Definition, value: ast.AST, key: ast.AST | None) -> set[str]:
    """
    Return the parameters on which a stored value depends, other than through its key. `self` and `cls` don't count.

    After `key = (a, b)`, the statement `MEMO[key] = f(a, b, c)` has the input `c`.
    """
    body: Any = function.body
    sources: dict[str, set[str]] = {}
    known = names_in(key) if key else set()
    aliases: set[str] = set()
    for node in statements_in(body if isinstance(body, list) else []):
        if source := getattr(node, "iter", None) or getattr(node, "value", None):
            for name in names_bound_by(node):
                sources.setdefault(name, set()).update(names_in(source))
            if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name) and node.targets[0].id in known:
                aliases |= names_in(source)
    found = [*names_in(value) - known - aliases]
    for name in found:
        # The memo itself, as in `MEMO.get(key)`, is no source of its other entries.
        if name != "self" and not _is_subscripted(function, name):
            found += sources.get(name, set()) - known - aliases - {*found}
    return {*parameters_in(function)} & {*found} - {"self", "cls"}


def _is_subscripted(function: Definition, name: str) -> bool:
    stores = (each for each in ast.walk(function) if isinstance(each, ast.Subscript) and type(each.ctx) is ast.Store)
    return any(isinstance(each.value, ast.Name) and each.value.id == name for each in stores)

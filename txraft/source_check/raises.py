"""Decides whether a `raise` that can follow a change of the state leaves that change by accident."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from txraft.source_check.source import Definition, has_operator, names_bound_by, names_in, statements_in
from txraft.source_check.values import APPENDING, MUTABLE, REMOVING, TIME, Labels, Store


class Change(NamedTuple):
    """A statement that changes the state. `target` is the changed expression."""

    statement: ast.stmt
    target: str


def is_housekeeping(store: Store, labels: Labels, conditions: Labels) -> bool:
    """
    Return whether a change is right even if the command then fails, such as expiring old items or refilling a bucket.

    :param labels: those of the target, the key and the stored value.
    """
    is_record = store.value is not None and store.value.fields and not store.value.is_a(*MUTABLE)
    is_timed = TIME in labels and store.how not in APPENDING and not is_record
    return is_timed or (store.how in REMOVING and TIME in conditions) or store.how in ("setdefault", "sort")


def is_accident(function: Definition, change: Change, raising: ast.Raise, changing: Collection[ast.AST]) -> bool:
    """
    Return whether the author apparently hasn't noticed that an exception leaves a change.

    :param changing: the function's statements that change the state, including through calls.
    """
    before, after = [*_blocks_around(function, change.statement)], [*_blocks_around(function, raising)]
    # A change in a block that is bound to raise is deliberate, such as counting a wrong password.
    if any(isinstance(block[-1], ast.Raise) and raising in statements_in(block) for _, block in before):
        return False
    # If the block of the `raise` changes the state too, it undoes the earlier change.
    if any(each in changing for each in statements_in(after[-1][1])):
        return False
    guards = [owner for owner, _ in after if isinstance(owner, ast.If) and owner not in dict(before)]
    return not (_creates_missing_key(change, before) or any(_rules_out(each, change, before) for each in guards))


def _blocks_around(owner: Any, statement: ast.AST) -> Iterator[tuple[Any, list[Any]]]:
    """Yield each block that contains a statement, with the block's owner, from the outermost to the innermost."""
    for name in ("body", "orelse", "finalbody", "handlers", "cases"):
        block: Any = getattr(owner, name, ())
        for node in block if isinstance(block, list) else ():
            if statement in statements_in([node]):
                yield owner, block
                yield from () if node is statement else _blocks_around(node, statement)


def _creates_missing_key(change: Change, blocks: list[tuple[Any, list[Any]]]) -> bool:
    owner, block = blocks[-1]
    if not isinstance(change.statement, ast.Assign):
        return False
    if not isinstance(owner, ast.If):
        return isinstance(owner, ast.ExceptHandler)
    return has_operator(owner.test, *((ast.NotIn, ast.Is, ast.Not) if block is owner.body else (ast.In, ast.IsNot)))


def _rules_out(guard: ast.If, change: Change, blocks: list[tuple[Any, list[Any]]]) -> bool:
    """Return whether the condition of a `raise` probably means that the change didn't happen, or had no effect."""
    tested = names_in(guard.test) - {"self", "len"}
    conditions = [owner.test for owner, _ in blocks if isinstance(owner, ast.If)]
    if guard is change.statement or tested & names_in(*conditions):
        return True
    if f"len({change.target})" in ast.unparse(guard.test) and has_operator(guard.test, ast.Eq):
        return True
    # Such as `if not found` after a search, or `if job is None` after `pop(name, None)`.
    nearby = [change.statement, *(node for _, block in blocks[1:] for node in statements_in(block))]
    signs = {name for node in nearby for name in names_bound_by(node)}
    signs |= names_in(*(owner.iter for owner, _ in blocks if isinstance(owner, ast.For)))
    return any(isinstance(each, ast.Name) and each.id in signs for each in _tested_for_absence(guard))


def _tested_for_absence(guard: ast.If) -> Iterator[ast.expr]:
    for node in ast.walk(guard.test):
        match node:
            case ast.Name() if node is guard.test and guard.orelse:
                yield node
            case ast.UnaryOp(ast.Not(), tested) | ast.Compare(tested, [ast.Is() | ast.Eq()]):
                yield tested.args[0] if isinstance(tested, ast.Call) and tested.args else tested

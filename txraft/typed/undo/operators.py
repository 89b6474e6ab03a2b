"""
The barriers of operators, either of whose operands may be a library's object that changes the other.

Comparisons have none: like hashing and formatting, they are trusted to change nothing.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from typing import Any

from txraft.typed.model.transactions import ACTIVE
from txraft.typed.undo.adoption import is_known
from txraft.typed.undo.containers import METHODS, record
from txraft.typed.undo.copies import ATOMS, BUILT_IN, CONTAINERS
from txraft.typed.undo.saving import expose, save


def operand(left: object, right: Any) -> Any:
    """Return the right operand of an operator, after saving both operands if either may run unknown code."""
    if (undo := ACTIVE.undo) is not None:
        if not (is_known(type(left)) and is_known(type(right))):
            expose(undo, left, right)
        elif isinstance(right, defaultdict) and isinstance(left, str | bytes):
            save(undo, right)  # A format such as "%(name)s" may read a missing key.
    return right


def operate(name: str, left: object, right: object) -> Any:
    """Return the result of the operator with the special method `name`, where no temporary variable is possible."""
    __tracebackhide__ = True
    return getattr(operator, name)(left, right if type(right) in ATOMS else operand(left, right))


def in_place(target: Any, name: str, right: object) -> Any:
    """Record an augmented assignment with the special method `name`, such as `__iadd__`. Return its right operand."""
    operand(target, right)
    if (undo := ACTIVE.undo) is not None and isinstance(target, (*CONTAINERS,)):
        # A replaced operand would bypass its own methods, such as `__radd__`.
        is_usual = type(target) in METHODS and (type(right) in BUILT_IN or not hasattr(right, f"__r{name[3:]}"))
        return record(undo, METHODS[type(target)].get(name) if is_usual else None, target, (right,))[0]
    return right

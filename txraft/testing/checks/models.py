"""Models of simple data types for `txraft.testing.checks.linearizability`."""

from __future__ import annotations

from typing import Any

import attrs

from txraft.testing.checks.history import Operation


@attrs.frozen
class Register:
    """
    A single value.

    `read()` returns the value. `write(value)` returns True. `cas((expected, value))` writes the value if the old one is
    as expected, and returns whether it was.
    """

    initial: Any = b""

    def step(self, state: Any, operation: Operation) -> tuple[bool, Any]:
        argument: Any = operation.argument
        if operation.operation == "read":
            return _fits(operation, state), state
        if operation.operation == "write":
            return _fits(operation, True), argument
        if operation.operation == "cas":
            expected, value = argument
            is_expected = state == expected
            return _fits(operation, is_expected), value if is_expected else state
        raise _unknown(operation)

    def only_looks(self, operation: Operation) -> bool:
        return operation.operation == "read" or (operation.operation == "cas" and operation.result is False)


@attrs.frozen
class Counter:
    """The model of a counter. `read()` returns its value. `add(amount)` returns the new value."""

    initial: int = 0

    def step(self, state: int, operation: Operation) -> tuple[bool, int]:
        argument: Any = operation.argument
        if operation.operation == "read":
            return _fits(operation, state), state
        if operation.operation == "add":
            return _fits(operation, state + argument), state + argument
        raise _unknown(operation)

    def only_looks(self, operation: Operation) -> bool:
        return operation.operation == "read"


def _fits(operation: Operation, result: object) -> bool:
    return operation.is_open or operation.result == result


def _unknown(operation: Operation) -> ValueError:
    return ValueError(f"the model doesn't know this operation: {operation}")

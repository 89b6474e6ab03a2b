"""
Notifies a context manager that its `with` statement has ended, even if `__exit__` was skipped or interrupted.

A signal handler may raise just after `__enter__` has returned, or just before the first line of `__exit__`. No `try`
covers those moments, and a lease would then be renewed forever. But the statement looks up `__exit__` before it calls
`__enter__`, and drops that reference however it ends. So the lookup returns a fresh object, and a weak reference
callback reports when that object is freed.
"""

from __future__ import annotations

import opcode
import sys
import weakref
from collections.abc import Callable
from functools import partial
from types import CoroutineType
from typing import Any, Protocol, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

_WITH = {opcode.opmap.get(name) for name in ("BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL")}
"""The opcodes with which `with` looks up `__exit__`. The same statement calls `__enter__` next."""


class _Manager(Protocol):
    """
    What a context manager needs in order to use `watched`.

    :ivar _statement: a weak reference that detects the end of the `with` statement. The manager sets it to None once it
        has cleaned up, so that `_abandon` isn't called.
    """

    _statement: weakref.ref[Any] | None

    @property
    def _is_entered(self) -> bool: ...

    def _abandon(self) -> None:
        """Clean up without blocking, because `__exit__` was skipped or interrupted. Any thread may call this."""


def watched(method: F) -> F:
    """
    Decorate `__exit__` or `__aexit__`, so that `_abandon` is called if a `with` statement ends without cleaning up.

    The class must have the members of `_Manager`.
    """
    return cast(F, _WatchedExit(method))


class _WatchedExit:
    def __init__(self, method: Any) -> None:
        self._method = method

    def __get__(self, manager: _Manager | None, owner: type | None = None) -> Any:
        # Only watch lookups by `with` itself. Other callers, such as a debugger or `ExitStack`, may drop the method
        # while the body is still running.
        caller = sys._getframe().f_back
        is_with = caller is not None and caller.f_code.co_code[caller.f_lasti] in _WITH
        if manager is None or manager._is_entered or not is_with:
            return self._method.__get__(manager, owner)
        # A bound method wouldn't do, since Python drops it when the call begins.
        return _watch(manager, partial(self._call, manager))

    def _call(self, manager: _Manager, *outcome: object) -> object:
        result = self._method(manager, *outcome)
        # `async with` now drops this function, and keeps the coroutine until that ends.
        return _watch(manager, result) if isinstance(result, CoroutineType) else result


def _watch(manager: _Manager, kept: object) -> object:
    manager._statement = weakref.ref(kept, partial(_dropped, manager))
    return kept


def _dropped(manager: _Manager, _: object) -> None:
    manager._statement = None
    if manager._is_entered:
        manager._abandon()

"""
`within`, which gives calls their own timeout, and `Timed`, which carries such options of a call.

`txraft.client.call_table` enforces the timeout.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar, cast

import attrs

F = TypeVar("F", bound=Callable[..., Any])


@attrs.frozen
class Timed:
    """
    A command or query with options for its calls, as returned by `within` and `idempotent`.

    Use only `function` as a cache key, because a program may compute different options for each call.

    :ivar timeout_s: None for the client's timeout.
    :ivar key: the idempotency key, or empty.
    """

    function: Callable[..., Any]
    timeout_s: float | None = None
    key: bytes = b""

    def __call__(self, /, *args: object, **kwargs: object) -> None:
        raise TypeError(
            f"{'idempotent' if self.key else 'within'}({self.function.__qualname__}, ...) only names the method; pass "
            "it to a client's `call`, or wrap the method of an object from `connect`"
        )


def within(method: F, timeout: float | timedelta) -> F:
    """
    Return a command or query whose calls have this timeout instead of the client's. It may be shorter or longer.

        within(bank.deposit, 2)("ann", 5)                     # with `connect`
        await client.call(within(Bank.deposit, 2), "ann", 5)  # with other clients, and embedded servers

    A late call raises `Unavailable` or `OutcomeUnknown`, as after the client's timeout.

    For a watch, the timeout limits how long the cluster may be unavailable. It starts once the watching server has
    noticed the outage, which can take 2 s plus `forward_timeout`. To limit the total wait in a helper, use
    `Remote.within` instead.

    :param method: what you would call without this function, or pass to `call`. It may be a result of `stale` or
        `idempotent`.
    :param timeout: how many seconds each call may take, from its start.
    :raises TypeError: `method` is neither a command nor a query, or `timeout` isn't a duration.
    :raises ValueError: `timeout` isn't positive.
    """
    if callable(timeout):
        raise TypeError("the method comes before the timeout, as in within(bank.deposit, 2)")
    if hasattr(method, "txraft_helper"):
        raise TypeError(f"{method.__name__} isn't a command or query, but a helper; use its `timeout` argument, if any")
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"timeout is {timeout!r}; pass seconds or a timedelta")
    if not seconds > 0:
        raise ValueError(f"timeout is {timeout!r}; pass more than 0 seconds")
    if function_in(method) is None:
        raise TypeError(
            f"{method!r} isn't a command or query; pass a method of the class or of an object from `connect`, without "
            'calling it, as in within(bank.deposit, 2)("ann", 5)'
        )
    return cast(F, with_options(method, timeout_s=min(seconds, sys.float_info.max)))


def function_in(method: Any) -> Any:
    """Return the command or query that a program's `method` stands for, or None if it is anything else."""
    function = untimed(method.method if _is_bound(method) else method)
    return function if hasattr(function, "txraft_kind") and not inspect.ismethod(function) else None


def with_options(method: Any, **options: Any) -> Any:
    """Return a copy of `method`, which `function_in` has accepted, with these fields of `Timed`."""
    if _is_bound(method):
        return attrs.evolve(method, method=with_options(method.method, **options))
    return attrs.evolve(method, **options) if type(method) is Timed else Timed(method, **options)


def _is_bound(method: Any) -> bool:
    """Return whether this is a method of an object from `connect`, or of a helper's `self`."""
    return attrs.has(type(method)) and callable(getattr(method, "method", None))


def untimed(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a command or query without the options that `within` or `idempotent` may have given it."""
    return method.function if type(method) is Timed else method

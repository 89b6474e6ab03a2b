"""
Type-checker signatures of `call`, `call_blocking`, `watch` and `part`, for all clients and embedded servers.

Each has two overloads, because `Bank.deposit` still has its `self` parameter and `Shop.mails.put` doesn't. Python's
type system can't be generic over `Deferred` or `Coroutine`, so `call` is declared once for each kind of result.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, cast, overload

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from txraft.errors import FatalError
    from txraft.features import Machine

TIMEOUT_S = 30.0
"""How long a call may take, unless the user says otherwise."""

F = TypeVar("F")
Own = TypeVar("Own", bound="Machine")
P = ParamSpec("P")
R = TypeVar("R")


def typed_like(signature: F) -> Callable[[Callable[..., Any]], F]:
    """
    Return a decorator that gives a method the overloads of `signature` for type checkers. It has no effect at run time.
    """
    return lambda method: cast(F, method)


class AnyClient(Protocol):
    """The signatures that the asyncio and Twisted clients have in common."""

    @overload
    def call_blocking(
        self: Any, method: Callable[Concatenate[Own, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...

    @overload
    def call_blocking(self: Any, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    def watch(
        self: Any, method: Callable[Concatenate[Own, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[R, None]: ...

    @overload
    def watch(self: Any, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> AsyncGenerator[R, None]: ...

    @overload
    def part(self: Any, part: type[Own], /) -> Own: ...

    @overload
    def part(self: Any, part: Own, /) -> Own: ...


class AsyncioClient(Protocol):
    """A client whose calls are coroutines."""

    @overload
    async def call(self: Any, method: Callable[Concatenate[Own, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    async def call(self: Any, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...


class ThreadClient(Protocol):
    """The signatures that differ for an embedded server used in a plain (synchronous) `with`."""

    node: Any
    when_failed: Callable[[], FatalError]

    @overload
    def watch(
        self: Any, method: Callable[Concatenate[Own, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Iterator[R]: ...

    @overload
    def watch(self: Any, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]: ...


class TwistedClient(Protocol):
    """A client whose calls return Deferreds."""

    @overload
    def call(
        self: Any, method: Callable[Concatenate[Own, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Deferred[R]: ...

    @overload
    def call(self: Any, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Deferred[R]: ...

"""
Support for a machine's `helper` methods: a client-side proxy for the machine, and `Remote` for making calls.

A helper is written once for all clients, and makes its calls in coroutines. With a blocking client, these coroutines
never suspend, so `Remote.run` can run them without an event loop.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from types import MethodType
from typing import Any, ParamSpec, Protocol, TypeVar, cast

import attrs

from txraft.client.calls import Goodbye
from txraft.client.deadlines import untimed
from txraft.client.driver import decode_watch, method_named, result_of
from txraft.typed.calls.methods import probe_of
from txraft.typed.model.machine import PartName, is_machine
from txraft.typed.model.parts import full_name, layout_of, why_shadowed
from txraft.typed.values.generics import class_of

P = ParamSpec("P")
R = TypeVar("R")
_RAISE = object()


class Caller(Protocol):
    """The interface that a client provides to a `Remote`."""

    @property
    def is_blocking(self) -> bool:
        """See `Remote`."""

    @property
    def is_asyncio(self) -> bool:
        """See `Remote`."""

    @property
    def is_closed(self) -> bool:
        """See `Remote`."""

    def outcome(
        self, method: Callable[..., Any], args: Any, kwargs: Any, seen: bytes | None, timeout_s: float | None
    ) -> Awaitable[bytes | Exception]:
        """See `Driver.call`."""

    def sleep(self, seconds: float) -> Awaitable[object]:
        """See `Remote`."""

    def seconds(self) -> float:
        """See `Remote`."""

    def twin(self) -> Caller:
        """See `Remote`."""

    def close(self) -> None:
        """See `Remote`."""


@attrs.frozen
class LoopCaller:
    """The `Caller` of a client whose calls run on an event loop instead of blocking, such as `AsyncClient`."""

    outcome: Callable[[Callable[..., Any], Any, Any, bytes | None, float | None], Awaitable[bytes | Exception]]
    sleep: Callable[[float], Awaitable[object]]
    seconds: Callable[[], float]
    twin: Callable[[], Caller]
    has_ended: Callable[[], bool]
    is_asyncio: bool
    is_blocking = False

    @property
    def is_closed(self) -> bool:
        """See `Remote`."""
        return self.has_ended()

    def close(self) -> None:
        """Always raise `TypeError`, because a helper must not close the program's own client."""
        raise TypeError("a helper must not close the program's client; close only what `twin` has returned")


class Remote:
    """
    Makes the calls of a `txraft.helper`, with whichever client the program uses.

        @helper
        async def wait_until_open(self) -> None:
            await Remote.of(self).wait(bool, self.is_open)

    Its coroutines belong to the client's event loop. If it `is_blocking`, they block instead, and any thread may run
    them with `run`.
    """

    def __init__(self, caller: Caller, timeout_s: float | None = None) -> None:
        self._caller = caller
        self._timeout_s = timeout_s

    @staticmethod
    def of(machine: object) -> Remote:
        """
        Return the remote for the `self` of a helper.

        :raises TypeError: the argument is a real machine rather than a client's proxy, as in a command or a unit test.
        """
        if not isinstance(machine, StandIn):
            raise TypeError(
                f"a @helper of {type(machine).__name__} needs a client; call it on what `connect` or `client.part` "
                "returns. A command or a unit test calls commands and queries instead"
            )
        return Remote(machine.txraft_caller())

    @property
    def is_blocking(self) -> bool:
        """Whether calls block the thread. They do with `connect`, and with each `twin`."""
        return self._caller.is_blocking

    @property
    def is_asyncio(self) -> bool:
        """Whether asyncio runs the coroutines, as with `AsyncClient` and `serve`. Else Twisted does, or they block."""
        return self._caller.is_asyncio

    @property
    def is_closed(self) -> bool:
        """Whether the client is closed, so that calls will never work again. A result of `twin` outlives its client."""
        return self._caller.is_closed

    @property
    def _ends_idle_workers(self) -> bool:
        """
        Whether a worker's loop should exit when no job is ready. This is true only for the clients of `txraft.testing`.
        """
        return getattr(self._caller, "ends_idle_workers", False)

    async def call(self, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """
        Execute a command or a query. Return its result, or raise its exception, as the calls of `connect` do.

        :param method: a method of the helper's `self`, such as `self.put`.
        """
        function = _function_of(method)
        return cast(R, result_of(function, await self._caller.outcome(function, args, kwargs, None, self._timeout_s)))

    async def is_active(self, method: Callable[..., object]) -> bool:
        """Return whether the active class has this command or query, with the same types of its required parameters."""
        probe = probe_of(untimed(_function_of(method)))
        outcome = await self._caller.outcome(probe, (), {}, None, self._timeout_s)
        if isinstance(outcome, Exception):
            raise outcome
        return not outcome.startswith(b"?")

    async def wait(
        self, is_wanted: Callable[[R], object], query: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """
        Watch a query, and return its first result for which `is_wanted` is true.

        Like every watch, this also waits for the switch to a higher `version` that adds the query.

        :raises TimeoutError: the time limit set by `within` has expired.
        :raises Unavailable: as for `txraft.client.watch`.
        """
        return cast(R, await self._wait(is_wanted, query, args, kwargs))

    async def _wait(self, is_wanted: Any, query: Any, args: Any, kwargs: Any, if_late: object = _RAISE) -> Any:
        """
        Like `wait`, but on timeout return `if_late`, if it is given, instead of raising `TimeoutError`.

        txraft's built-in parts use this, because catching `TimeoutError` could swallow one raised by a signal handler.
        """
        function, seen = _function_of(query), b""
        end = None if self._timeout_s is None else self.seconds() + self._timeout_s
        while True:
            left_s = None if end is None else end - self.seconds()
            outcome = await self._caller.outcome(function, args, kwargs, seen, left_s)
            if isinstance(outcome, TimeoutError) and if_late is not _RAISE:
                return if_late
            result, seen = decode_watch(function, outcome)
            if is_wanted(result):
                return result

    def within(self, seconds: float | None) -> Remote:
        """
        Return a remote for the same client, whose `call` and `wait` time out after `seconds`. None means no limit.

        A call that times out raises `Unavailable` or `OutcomeUnknown`. The client's own timeout also applies.
        """
        return Remote(self._caller, seconds)

    def _for_goodbye(self, seconds: float) -> Remote:
        """
        Like `within`, for a command that releases a lease. A busy server runs it even if the caller stops waiting.
        """
        return self.within(Goodbye(seconds))

    async def sleep(self, seconds: float) -> None:
        """
        Sleep for `seconds`.

        :raises Unavailable: this is a blocking remote, and it has been closed.
        """
        await self._caller.sleep(seconds)

    def seconds(self) -> float:
        """Return the time on the client's clock, in seconds. Only differences between readings are meaningful."""
        return self._caller.seconds()

    def run(self, coroutine: Coroutine[Any, Any, R]) -> R:
        """
        Run a coroutine that awaits only blocking remotes, and return its result.

        :raises RuntimeError: this remote doesn't block, or the coroutine awaits something else.
        """
        try:
            if self.is_blocking:
                coroutine.send(None)
        except StopIteration as stop:
            return cast(R, stop.value)
        coroutine.close()
        raise RuntimeError("this would have to wait for an event loop; use `await`, `async with` or `async for`")

    def twin(self) -> Remote:
        """
        Return a blocking remote for another thread. It works even while the program blocks its own thread or event
        loop.

        It uses separate connections and knows the other servers, so it also works while an embedded server is blocked.
        Any thread may call this. It is cheap, because the twins of one client share a connection pool.

        The exception is a plain `with txraft.serve(...)`: there, a twin uses the embedded server, and stops working
        with it.
        """
        return Remote(self._caller.twin())

    def close(self) -> None:
        """
        Close a remote that `twin` has returned, without waiting. Any thread may call this, and so may a signal handler.

        Its pending and later calls, waits and sleeps raise `Unavailable`. A command that was sent raises
        `OutcomeUnknown`.
        """
        self._caller.close()

    def _background(self) -> Any:
        """Return the client's `txraft.client.background.Background`. Only txraft's own parts use it."""
        return cast(Any, self._caller.twin()).background()

    def _send(
        self, method: Callable[..., Any], args: Any, on_result: Callable[[Any, Exception | None], object]
    ) -> None:
        """Make a call from the background thread, which then calls `on_result(result, error)`. This never blocks."""
        function = _function_of(method)

        def on_outcome(outcome: bytes | Exception) -> None:
            try:
                result = result_of(function, outcome)
            except Exception as error:
                on_result(None, error)
            else:
                on_result(result, None)

        self._background().call(function, args, self._timeout_s, on_outcome)


def _function_of(method: object) -> Callable[..., Any]:
    function: Callable[..., Any] | None = getattr(method, "method", None)
    if function is None:
        raise TypeError(f"{method!r} isn't a command or query of a helper's `self`; pass one such as self.put")
    return function


class StandIn:
    """
    A client-side proxy that exposes the commands, queries, helpers and parts of a machine, or of one of its parts.

    :param bind: wraps a command or query in the object that the proxy exposes. That object must have the function as
        its attribute `method`.
    """

    txraft_machine: Any
    txraft_path: str
    txraft_bind: Callable[[Callable[..., Any]], object]
    txraft_caller: Callable[[], Caller]

    def __init__(
        self, machine: Any, path: str, bind: Callable[[Callable[..., Any]], object], caller: Callable[[], Caller]
    ) -> None:
        # These names have a prefix, because any plain name could hide a method of the machine.
        vars(self).update(txraft_machine=machine, txraft_path=path, txraft_bind=bind, txraft_caller=caller)

    def txraft_part(self, path: str) -> StandIn:
        """Return the stand-in for a part."""
        return StandIn(self.txraft_machine, path, self.txraft_bind, self.txraft_caller)

    def __getattr__(self, name: str) -> Any:
        machine, path = self.txraft_machine, self.txraft_path
        owner = layout_of(machine).parts[path].machine if path else class_of(machine)
        member = getattr(owner, name, None)
        found: object
        if isinstance(member, PartName):
            found = self.txraft_part(full_name(path, name))
        elif callable(member) and hasattr(member, "txraft_helper"):
            found = MethodType(member, self)
        elif hasattr(member, "txraft_kind") and (why := why_shadowed(owner, name)):
            raise AttributeError(why)
        elif hasattr(member, "txraft_kind") and (method := method_named(machine, full_name(path, member.__name__))):  # type: ignore[union-attr]
            found = self.txraft_bind(method)
        else:
            why = "is only for the leader" if hasattr(member, "txraft_kind") else "is neither a @command nor a @query"
            raise AttributeError(f"{machine.__name__}.{full_name(path, name)} {why}")
        vars(self)[name] = found
        return found

    def __setattr__(self, name: str, value: object) -> None:
        title = f"{self.txraft_machine.__name__}.{full_name(self.txraft_path, name)}"
        raise AttributeError(f"{title} can't be set by a client; write a @command that does so")


@attrs.frozen
class _Named:
    """A command or query of a non-blocking client's proxy. It can be passed to `call`, but not called directly."""

    method: Callable[..., Any]

    def __call__(self, /, *args: object, **kwargs: object) -> None:
        name = untimed(self.method).__qualname__
        raise TypeError(f"{name} would block; use `await client.call({name}, ...)`, or `Remote.call` in a helper")


def part_for(machine: Any, part: object, caller: Caller) -> Any:
    """Return the stand-in for `client.part(part)`."""
    return StandIn(machine, path_of(machine, part), _Named, lambda: caller)


def path_of(machine: Any, part: object) -> str:
    """
    Return the path of a part within the machine, or an empty string if `part` is the machine's class.

    :raises TypeError: `part` is neither a part of the machine nor its class.
    """
    if isinstance(part, PartName) and issubclass(class_of(machine), part.txraft_owner):
        return part.txraft_path
    if is_machine(part) and issubclass(class_of(machine), class_of(part)):
        return ""
    example = next((f"{machine.__name__}.{path}" for path in layout_of(machine).parts if path), machine.__name__)
    raise TypeError(f"{part!r} isn't a part of {machine.__name__}; pass an attribute of the class, such as {example}")

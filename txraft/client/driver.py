"""
Runs a `ClientProtocol` in an event loop, for the asyncio and Twisted clients. All decisions are made by the protocol.
"""

from __future__ import annotations

import inspect
import os
import random
from asyncio import InvalidStateError
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import count
from typing import Any, Protocol, cast

from txraft.client.calls import COMMAND, QUERY, WATCH, Goodbye, Narrow, margin_s
from txraft.client.deadlines import Timed
from txraft.client.port_accounts import check_port
from txraft.client.protocol import ClientProtocol, ClientSettings, Ready
from txraft.client.scout import Scout
from txraft.client.stale_queries import max_age_ms, require_not_stale, with_bound
from txraft.errors import Unavailable
from txraft.typed.calls.keys import key_for
from txraft.typed.calls.methods import decode_outcome, encode_call, signature_of
from txraft.typed.calls.narrowing import narrow
from txraft.typed.calls.wire import Key, digest
from txraft.typed.model.machine import name_parts
from txraft.typed.model.numbering import Numbering, marked
from txraft.typed.model.parts import layout_of, original, why_shadowed
from txraft.typed.values.generics import class_of
from txraft.util.home_loop import FORKED

OnOutcome = Callable[[bytes | Exception], None]
Start = Callable[[ClientProtocol, float], int]
"""A function that takes the protocol object and the current time, starts a call, and returns the call's id."""

GROUP_CALLS = 128
"""
Once this many calls have started in one event loop turn, they are sent without waiting for the turn to end.

The servers can then work on them while the client prepares the rest.
"""

LAST_WORDS_S = 0.01
"""
How long a connection stays open after its final bytes (`Ready.last_words`) are written, since the transport may not
send them until a later event loop turn.
"""


class Timer(Protocol):
    """A handle for a scheduled call, as returned by asyncio's `call_later` and Twisted's `callLater`."""

    def cancel(self) -> None:
        """Cancel the scheduled call, which must not have run yet."""


class OwnReads(Protocol):
    """
    Answers stale queries directly from an embedded server. `txraft.client.embedded.own_reads` documents the members.
    """

    @property
    def must_yield(self) -> bool: ...

    def outcome(self, request: bytes, max_age_ms: int) -> bytes | None: ...


class Methods(dict[Any, Callable[..., Any]]):
    """
    A cache that resolves a command or query, as a user passes it, to the function used to encode its calls.

    That function has the method's path and types within this machine. Looking up anything else raises `TypeError`.
    """

    def __init__(self, machine: Any) -> None:
        name_parts(machine)
        self._machine = machine

    def __missing__(self, method: Any) -> Callable[..., Any]:
        if type(method) is Timed:
            return Timed(self[method.function], method.timeout_s, method.key)
        if hasattr(method, "txraft_tags"):
            return cast(Callable[..., Any], method)  # A probe; see `probe_of`.
        found = method_named(self._machine, getattr(method, "__name__", ""))
        # Don't compare with `is`: a wrapt decorator creates a new object at each lookup.
        if found is None or original(found) != original(method) or inspect.ismethod(method):
            for key, member in inspect.getmembers(owner := class_of(self._machine)) if found else ():
                if member is original(method) and hasattr(member, "txraft_kind") and (why := why_shadowed(owner, key)):
                    raise TypeError(why)
            raise TypeError(
                f"{method!r} isn't a command or query of {self._machine.__name__}; pass a method of the class, such as "
                "Bank.deposit"
            )
        if bound_ms := max_age_ms(method):
            found = with_bound(found, bound_ms)
        self[method] = found
        return found


def method_named(machine: Any, name: str) -> Callable[..., Any] | None:
    """Return the command or query with a name such as `deposit` or `mails.put`, or None if clients have none."""
    try:
        return layout_of(machine).methods.get(name)
    except TypeError:
        # The client's copy of the class may be missing the types of the state.
        method = getattr(machine, name, None)
        if hasattr(method, "txraft_kind"):
            return method
        raise


class Link:
    """
    One connection or connection attempt. The event loop's transport code reports events by calling its methods.

    :ivar abort: closes the connection, or cancels the attempt, immediately.
    :ivar server: the host and port that are dialled.
    :ivar turn: selects the address to try first; see `rotate_addresses`.
    :ivar scout: receives this link's events until it becomes the driver's `link`.
    """

    def __init__(self, driver: Driver, scout: Scout | None = None) -> None:
        self.scout = scout
        self.server, self.turn = ("", 0), 0
        self._driver = driver
        self.abort: Callable[[], object] = lambda: None
        self.write: Callable[[bytes], object] = lambda data: None

    def made(self, write: Callable[[bytes], object], abort: Callable[[], object], socket: Any = None) -> None:
        """Report that the connection is established. Pass functions that write to it and abort it, and its socket."""
        try:
            if socket is not None:
                check_port(self._driver.settings, self.server, socket)
        except OSError as error:
            abort()
            self.lost(str(error), error)
            return
        self.write, self.abort = write, abort
        if self._driver.link is self:
            self._driver.protocol.connected(self._driver.seconds())
            self._driver.run()
        elif self.scout is not None:
            self.scout.is_made = True
            write(self.scout.hello)
        else:
            abort()

    def received(self, data: bytes) -> None:
        """Report bytes received from the server."""
        driver = self._driver
        if driver.link is self:
            now = driver.seconds()
            driver.protocol.received(data, now)
            driver.run(now)
        elif self.scout is not None:
            self.scout.received(data, self.write)
            driver.run()

    def lost(self, why: str, cause: BaseException | None = None) -> None:
        """Report that the connection is lost, or couldn't be established. See `ClientProtocol.disconnected`."""
        if self._driver.link is self:
            self._driver.protocol.disconnected(why, self._driver.seconds(), cause)
            self._driver.run()
        elif self.scout is not None:
            self.scout.is_lost = True
            self._driver.run()


class Driver:
    """
    Connects a `ClientProtocol` to an event loop, and performs the I/O and timers that the protocol requests.

    :param machine: the class of the state machine.
    :param connect: starts connecting a link to a host and port, and sets `Link.abort`.
    :param rng: randomizes the choice of servers and the pauses. Simulated clients pass a seeded one.
    :ivar pid: the process that may use this client. None means the first process that connects.
    :ivar methods: maps a method to the function that must be passed to `result_of`.
    :ivar own_reads: set by a server in this process, which may answer a stale query before `call` returns.
    :ivar close_callbacks: the callbacks registered with `tell_when_closed`. Whoever removes one decides whether to call
        it.
    """

    def __init__(
        self,
        machine: type,
        settings: ClientSettings,
        seconds: Callable[[], float],
        call_later: Callable[[float, Callable[[], Any]], Timer],
        call_soon: Callable[[Callable[[], None]], Timer],
        connect: Callable[[Link, str, int], None],
        rng: random.Random | None = None,
    ) -> None:
        self.protocol = ClientProtocol(settings, rng or random.Random())
        self.protocol.calls.numbering = Numbering.of(machine)
        self.seconds = seconds
        self.link: Link | None = None
        self._scouting = Link(self)
        self.pid: int | None = os.getpid()
        self.methods = Methods(machine)
        self.settings = settings
        self.own_reads: OwnReads | None = None
        self.close_callbacks: dict[object, OnOutcome] = {}
        self._call_later = call_later
        self.call_soon = call_soon
        self.connect = connect
        self._waiting: dict[int, OnOutcome] = {}
        self._limits: dict[int, Timer] = {}  # For calls with a time limit besides their timeout.
        self._outcomes: list[tuple[int, bytes | Exception]] = []
        self._turns = count(random.Random().getrandbits(16))
        self._own_ids = count(-1, -1)
        self._new_calls = 0
        # Whether the program has recently been making one call at a time.
        self._is_sequential = False
        # Fires at the protocol object's `wake_at`. New calls are flushed through `_soon`, so they needn't reschedule
        # this.
        self._timer: Timer | None = None
        self._timer_at = 0.0
        self._soon: Timer | None = None

    def call(
        self,
        method: Callable[..., Any],
        args: Any,
        kwargs: Any,
        on_outcome: OnOutcome,
        seen: bytes | None = None,
        timeout_s: float | None = None,
    ) -> int:
        """
        Start a call, and return its id.

        :param seen: for a watch, the digest of the known outcome; the call waits for a different one. See `begin`.
        :param timeout_s: an additional time limit; see `ClientProtocol.end_late`.
        :raises TypeError: the machine has no such command or query, or the arguments are wrong.
        :raises RuntimeError: this process is a fork of the one that created the client.
        """
        if self.pid not in (os.getpid(), None):
            # Parent and child would share one event loop, one connection and one session.
            raise RuntimeError(FORKED)
        within_s, key_name = None, b""
        if type(method) is Timed:
            within_s, key_name = method.timeout_s, method.key
            method = method.function
        method = self.methods[method]
        request = encode_call(method, args, kwargs)
        key = key_for(key_name, method, args, kwargs, request) if key_name else None
        kind, narrowing, bound_ms, name = _call_traits(method, seen is not None)
        if bound_ms and (own := self.own_reads) is not None:
            outcome = own.outcome(marked(request, self.protocol.calls.numbering.marks.get(name, 0)), bound_ms)
            if outcome:
                return self._answer(on_outcome, outcome, own.must_yield)
        now = self.seconds()
        call_id = self.protocol.calls.begin(kind, request, now, narrowing, seen or b"", bound_ms, within_s, name, key)
        self._waiting[call_id] = on_outcome
        if timeout_s is not None:
            self._limit(call_id, timeout_s)
        if self._is_sequential and len(self._waiting) == 1:
            # Probably no other call will follow in this turn, so send this one immediately.
            self._act(now)
            if self._outcomes:
                self._run_soon()
            return call_id
        if self._soon is None:
            self._run_soon()
        self._new_calls += 1
        if self._new_calls == GROUP_CALLS:
            # Only send here. Outcomes are delivered after this turn, because their callbacks may make further calls.
            self._act(now)
        return call_id

    def _answer(self, on_outcome: OnOutcome, outcome: bytes, is_later: bool) -> int:
        """
        Deliver a locally computed outcome, now or (if `is_later`) after this event loop turn. Return a call id that
        can't collide with those of the protocol object.
        """
        call_id = next(self._own_ids)
        if is_later:
            self._waiting[call_id] = on_outcome
            self._outcomes.append((call_id, outcome))
            self._run_soon()
        else:
            on_outcome(outcome)
        return call_id

    def send_encoded(self, start: Start, on_outcome: OnOutcome, timeout_s: float) -> int:
        """Like `call`, but for an already encoded call, which `start` passes to the protocol object."""
        call_id = start(self.protocol, self.seconds())
        self._waiting[call_id] = on_outcome
        self._limit(call_id, timeout_s)
        self._run_soon()
        return call_id

    def give_up(self, call_id: int) -> None:
        """Cancel a call, if it has no outcome yet. Its callback won't be called."""
        if call_id in self._limits:
            self._limits.pop(call_id).cancel()
        if self._waiting.pop(call_id, None) is not None:
            self.protocol.calls.give_up(call_id)
            # Send the withdrawal to the server.
            self._run_soon()

    def _limit(self, call_id: int, timeout_s: float) -> None:
        """
        Limit a call's time, as `Remote.within` does. Unlike the client's timeout, this also ends a watch that is merely
        waiting for a change.
        """
        if isinstance(timeout_s, Goodbye):
            self.protocol.calls.make_goodbye(call_id)
        due = partial(self._note_due, call_id, timeout_s, self.seconds() + timeout_s)
        self._limits[call_id] = self._call_later(max(0.0, timeout_s - margin_s(timeout_s)), due)

    def _note_due(self, call_id: int, timeout_s: float, deadline: float) -> None:
        end = partial(self._end_late, call_id, timeout_s)
        self._limits[call_id] = self._call_later(max(0.0, deadline - self.seconds()), end)
        self.protocol.calls.note_due(call_id)
        self.run()

    def _end_late(self, call_id: int, timeout_s: float) -> None:
        del self._limits[call_id]
        self.protocol.end_late(call_id, timeout_s)
        self.run()

    def _run_soon(self) -> None:
        """Schedule `run` for the end of this event loop turn, so that the turn's calls are sent together."""
        if self._soon is None:
            self._soon = self.call_soon(self._end_turn)

    def _end_turn(self) -> None:
        self._soon = None
        self._is_sequential = len(self._waiting) == 1
        self.run()

    def run(self, now: float | None = None) -> None:
        """
        Perform the protocol object's pending actions, and deliver the outcomes of finished calls to their callbacks.
        """
        self._act(self.seconds() if now is None else now)
        outcomes, self._outcomes = self._outcomes, []
        for call_id, outcome in outcomes:
            if call_id in self._limits:
                self._limits.pop(call_id).cancel()
            if on_outcome := self._waiting.pop(call_id, None):
                try:  # noqa: SIM105
                    on_outcome(outcome)
                except InvalidStateError:
                    pass  # The future of a cancelled task, which gives up its call only in the next turn.

    def _act(self, now: float) -> None:
        self._new_calls = 0
        ready = self.protocol.ready(now)
        if ready.disconnect and self.link is not None:
            self._disconnect(self.link, ready.last_words)
        if ready.scout is not self._scouting.scout:
            self._change_scout(ready, now)
        elif ready.scout is not None and ready.scout.must_ask:
            ready.scout.must_ask = False
            self._scouting.write(ready.scout.hello)
        if ready.connect is not None and self.link is None:
            self.pid = self.pid or os.getpid()
            self.link = Link(self)
            self._dial(self.link, ready.connect)
        if ready.data and self.link is not None:
            self.link.write(ready.data)
        if self._timer is None or ready.wake_at < self._timer_at:
            self._wake_at(ready.wake_at)
        self._outcomes += ready.outcomes

    def _disconnect(self, link: Link, last_words: bytes) -> None:
        self.link = None
        if last_words:
            link.write(last_words)
        if last_words and not self.protocol.is_closed:
            self._call_later(LAST_WORDS_S, link.abort)
        else:
            link.abort()

    def _change_scout(self, ready: Ready, now: float) -> None:
        link, self._scouting = self._scouting, Link(self, ready.scout)
        scout, link.scout = link.scout, None
        if scout is not None and scout.has_reached(ready.connect):
            self.link = link
            self.protocol.connected(now)
            self._run_soon()
        else:
            link.abort()
        if ready.scout is not None:
            self._dial(self._scouting, ready.scout.host_and_port)

    def _dial(self, link: Link, server: tuple[str, int]) -> None:
        link.server, link.turn = server, next(self._turns)
        self.connect(link, *server)

    def _wake_at(self, time: float) -> None:
        """Call `run` at this time."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if time < float("inf"):
            self._timer_at = time
            self._timer = self._call_later(max(0.0, time - self.seconds()), self._timeout)

    def _timeout(self) -> None:
        self._timer = None
        self.run()

    def close(self, why: str = "the client was closed") -> None:
        """Close the connection, and fail all calls with the message `why`."""
        if self.pid not in (os.getpid(), None):
            return
        self.protocol.close(self.seconds(), why)
        for timer in (self._timer, self._soon):
            if timer is not None:
                timer.cancel()
        self._timer = self._soon = None
        self._run_close_callbacks()
        # Do this last, because the callbacks may make further calls, which need a timer in order to fail.
        self.run()

    def tell_when_closed(self, key: object, on_outcome: OnOutcome) -> None:
        """
        Call `on_outcome` with an error when the driver closes, unless `key` is removed from `close_callbacks` first.
        Thread-safe.
        """
        self.close_callbacks[key] = on_outcome
        if self.protocol.is_closed:
            self._run_close_callbacks()

    def _run_close_callbacks(self) -> None:
        for key in self.close_callbacks.copy():
            if on_outcome := self.close_callbacks.pop(key, None):
                on_outcome(Unavailable(self.protocol.calls.why_closed))


def rotate_addresses(addresses: Sequence[tuple[str, int]], turn: int) -> list[tuple[str, int]]:
    """
    Order a host's addresses for one attempt. `turn` is the client's attempt counter, and starts at a random number.

    A host name may resolve to several servers, and a frozen one uses up an attempt's whole timeout. So each attempt
    starts with a different address. The others follow in a random order that depends only on `turn`, so that the
    clients of an address that refuses connections spread evenly over the rest.
    """
    ordered = sorted({*addresses})
    first = ordered.pop(turn % len(ordered))
    return [first, *random.Random(turn).sample(ordered, len(ordered))]


def begin(
    protocol: ClientProtocol,
    method: Callable[..., Any],
    request: bytes,
    seen: bytes | None,
    now: float,
    timeout_s: float | None = None,
    key: Key | None = None,
) -> int:
    """
    Begin a call of a command or a query, and return its id.

    :param seen: None for an ordinary call. For a watch, the digest of the outcome that the caller already has. See
        `ClientProtocol.watch`.
    :raises TypeError: the method can't be called like this.
    """
    kind, narrowing, bound_ms, name = _call_traits(method, seen is not None)
    return protocol.calls.begin(kind, request, now, narrowing, seen or b"", bound_ms, timeout_s, name, key)


@cache
def _call_traits(method: Callable[..., Any], is_watched: bool) -> tuple[int, Narrow, int, str]:
    """Return the kind of a method's calls, their `Narrow`, their maximum age in ms (0 unless stale), and their name."""
    kind = COMMAND if signature_of(method).is_command else QUERY
    if is_watched:
        require_not_stale(method)
        if kind == COMMAND:
            raise TypeError(f"{method.__qualname__} is a command; only a @query can be watched")
    name = next(iter(signature_of(method).calls.values()))[0].__name__
    return WATCH if is_watched else kind, partial(narrow, method), max_age_ms(method), name


def result_of(method: Callable[..., Any], outcome: bytes | Exception) -> Any:
    """Decode a call's outcome: return its result, or raise its exception."""
    if isinstance(outcome, Exception):
        raise outcome
    return decode_outcome(method.function if type(method) is Timed else method, outcome)


def decode_watch(method: Callable[..., Any], outcome: bytes | Exception) -> tuple[Any, bytes]:
    """
    Decode a watch's outcome: return its result and the digest to pass as `seen` next time, or raise its exception.
    """
    result = result_of(method, outcome)
    assert isinstance(outcome, bytes)
    return result, digest(outcome)

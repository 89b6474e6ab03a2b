"""Convert the outcomes of calls to HTTP responses, and the results of watches to server-sent events."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from operator import ne
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txraft.api.exchange import BaseExchange
from txraft.api.problems import Kind, Problem
from txraft.frontend import User
from txraft.frontend.admission import Charge
from txraft.frontend.host import PortWaiter
from txraft.typed.json.description import MethodInfo
from txraft.typed.json.json_calls import result_as_json, result_in
from txraft.typed.json.json_values import dumps, pieces
from txraft.util.presence import Presence, with_presence

LARGE_BYTES = 1024
"""A result larger than this is converted to JSON in time slices, interleaved with the server's other work."""

SPLIT_BYTES = 16 << 10
"""A result up to this size usually fits into one time slice, so it is converted in one piece, which is quicker."""

SLICE_S = 0.005
"""Roughly how long the server spends converting a result to JSON in one reactor turn."""

Later = Callable[..., None]
"""Schedules work for a later reactor turn. Takes an exchange, a function and its arguments. See `Turns.add`."""


class Answer(PortWaiter):
    """
    Waits for the outcome of one call, and sends it as the HTTP response.

    :param charge: the call's admission charge, which is released when the outcome arrives. None for a watch.
    """

    __slots__ = ("_charge", "_exchange", "_later", "_method", "_user")
    _split_bytes = SPLIT_BYTES

    def __init__(
        self, exchange: BaseExchange, method: MethodInfo, user: User, later: Later, charge: Charge | None = None
    ) -> None:
        self._exchange, self._method, self._user, self._later = exchange, method, user, later
        self._charge = charge

    def txraft_release(self) -> None:
        if self._charge is not None:
            self._charge.release()

    def callback(self, outcome: Any) -> None:
        self.txraft_release()
        if isinstance(outcome, Failure):
            self._exchange.fail(outcome.value)
        else:
            self._exchange.attempt(self._convert, outcome)

    def errback(self, error: Exception) -> None:
        self.txraft_release()
        self._exchange.fail(error)

    def txraft_presence(self) -> Presence:
        return self._exchange.presence()

    def _convert(self, outcome: bytes) -> None:
        if not self._method.is_command:
            self._require_user()
        if len(outcome) <= LARGE_BYTES:
            self._send(result_as_json(self._method, outcome))
        else:
            self._later(self._exchange, self._slice, _json_in_pieces(self._method, outcome, self._split_bytes), [])

    def _require_user(self) -> None:
        """
        Raise a `Problem` if the user has been removed, or its password has changed, since the request was
        authenticated.

        A lagging server catches up before it answers a read, so it may only now have learned of the change.
        """
        now = self._exchange.server.logins.present(self._user)
        if now is None or now.password != self._user.password:
            raise Problem(Kind.LOGIN_NEEDED, "the users have changed; log in again")

    def _slice(self, coming: Iterator[bytes], made: list[bytes]) -> None:
        seconds = self._exchange.server.reactor.seconds
        deadline = seconds() + SLICE_S
        for piece in coming:
            made.append(piece)
            if seconds() >= deadline:
                self._later(self._exchange, self._slice, coming, made)
                return
        self._send(b"".join(made))

    def _send(self, result: bytes) -> None:
        self._exchange.respond(result)


def _json_in_pieces(method: MethodInfo, outcome: bytes, split_bytes: int) -> Iterator[bytes]:
    """Like `result_as_json`, with the same exceptions, but yield the JSON in pieces."""
    try:
        result = result_in(method, outcome)
        yield from pieces(result, for_caller=True) if len(outcome) > split_bytes else [dumps(result, for_caller=True)]
    except Exception:
        # This fails in the same way, but raises the exception that the caller should get.
        result_as_json(method, outcome)
        raise


class Watch(Answer):
    """
    Sends a query's result as a server-sent event, and again whenever it changes. An error ends the stream.

    The next result is requested only after the client has read the previous one. So a slow client skips intermediate
    results but always gets the latest, and the server doesn't queue anything for it.
    """

    __slots__ = ("_call", "_is_held", "_seen", "_waiting")

    def start(self, call: bytes) -> None:
        """Start watching the query `call`, beginning with its current result."""
        self._call, self._seen, self._is_held = call, b"", False
        self._waiting: Deferred[Any] | None = None
        exchange = self._exchange
        exchange.on_over, exchange.on_caught_up, exchange.on_users = self._cancel, self._resume, self._require_user
        self._ask()

    def _ask(self) -> None:
        is_news = partial(ne, self._seen)
        vars(is_news).update(txraft_seen=self._seen, txraft_is_first=not self._seen)
        self._waiting = self._exchange.server.watch(self._call, is_news)
        with_presence(self._waiting, self._exchange.presence).addBoth(self._deliver)

    def _deliver(self, outcome: Any) -> None:
        self._waiting, self._seen = None, outcome
        self.callback(outcome)

    def _send(self, result: bytes) -> None:
        self._exchange.send_result(result)
        self._is_held = True
        if not self._exchange.is_behind:
            self._resume()

    def _resume(self) -> None:
        if self._is_held:
            self._is_held = False
            self._ask()

    def _cancel(self) -> None:
        if self._waiting is not None:
            self._waiting.cancel()

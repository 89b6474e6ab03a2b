"""
The HTTP API's port: authentication, authorization and routing of requests.

A request only ever gets a client's permissions, even if it presents an operator's or a server's certificate. The checks
run in a fixed order: the origin, this server's state, the user, the method, and finally the arguments. So an
unauthenticated client can't learn method names, and a standby doesn't validate a request against code that isn't
active. It forwards the request instead (`txraft.api.passing`).
"""

from __future__ import annotations

import base64
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import unquote

from txraft.api.answers import SLICE_S, Answer, Watch
from txraft.api.arguments import arguments_of, identity_of, key_of
from txraft.api.connection import TICK_S, Exchange, HttpConnection
from txraft.api.exchange import FEEDS, BaseExchange
from txraft.api.feeds import FeedStream
from txraft.api.openapi import document
from txraft.api.passing import Receiver, StandbyForwarder
from txraft.api.problems import Kind, Problem
from txraft.errors import ConfigError, NotLeader, Refusal
from txraft.frontend import ANYBODY, ConnectionFactory, ConnectionLimits, Host, User
from txraft.frontend.admission import COMMANDS, QUERIES, Charge, Late, Line, admission_of
from txraft.net.origins import is_our_name, is_same_origin
from txraft.typed.json.description import (
    INTERNAL,
    MachineInfo,
    MethodInfo,
    UnknownMethod,
    describe_machine,
    quoted,
    suggestion,
)
from txraft.typed.json.identities import identity_of_values
from txraft.typed.json.json_calls import InvalidArgument, WrongArguments, call_from_values, values_from_json
from txraft.typed.json.json_values import dumps
from txraft.typed.model.parts import layout_of
from txraft.typed.state_machine import TypedStateMachine

SMALL_BYTES = 2048
"""
A request larger than this may take milliseconds to convert, so it is queued in `Turns`, which spreads such work over
several reactor turns.
"""

_BROWSER_HEADERS = frozenset([b"Origin", b"Sec-Fetch-Site", b"Referer"])
_READING = (b"GET", b"HEAD")


def answer_standbys(host: Host, machine: TypedStateMachine) -> None:
    """Answer the HTTP calls that standbys forward, on a server that has no `api_port` itself."""
    Api(host, machine, frozenset(), frozenset()).answer_standbys()


def listen(
    host: Host, machine: TypedStateMachine, interface: str, port: int, parts: Collection[str], names: Collection[str]
) -> ConnectionFactory:
    """
    Serve a typed machine over HTTP.

    :param parts: the parts to serve, such as `mails`, or single methods of them, such as `mails.put`.
    :param names: this server's host names, in addition to `localhost` and IP addresses.
    :raises ConfigError: one of `parts` doesn't exist in the machine.
    """
    layout = layout_of(machine.running_class)
    known = [*layout.parts][1:] + [name for name in layout.methods if "." in name and f".{INTERNAL}" not in name]
    for name in parts:
        if name not in known:
            raise ConfigError(f"api_parts: the class has no part or part's method {name}{suggestion(name, known)}")
    api = Api(host, machine, frozenset(parts), frozenset(names))
    api.answer_standbys()
    pass_on = StandbyForwarder(host, frozenset(parts), api.handle).take
    # Base64 makes bytes a third longer.
    limits = ConnectionLimits(2 * host.settings.max_command_bytes, idle_s=TICK_S)
    protocol = partial(HttpConnection, handle=api.handle, pass_on=pass_on, uploading=set())
    factory = host.listen(protocol, interface, port, limits=limits, has_users=True)
    connections: Collection[Any] = factory.connections
    host.tunnels.is_needed = lambda: any(each.is_forwarding for each in connections)
    return factory


class Turns:
    """
    A queue of steps that may each take milliseconds. It runs for `SLICE_S` per reactor turn, so heartbeats stay on
    time.
    """

    def __init__(self, host: Host) -> None:
        self._reactor, self._send_heartbeat = host.reactor, host._send_heartbeat
        self._waiting: deque[tuple[BaseExchange, Callable[..., None], tuple[object, ...]]] = deque()

    def add(self, exchange: BaseExchange, step: Callable[..., None], *arguments: object) -> None:
        """Queue `step(*arguments)`, to be run through `exchange.attempt` after the steps that are already queued."""
        self._waiting.append((exchange, step, arguments))
        if len(self._waiting) == 1:
            self._reactor.callLater(0, self._next)

    def _next(self) -> None:
        deadline = self._reactor.seconds() + SLICE_S
        for _ in range(len(self._waiting)):
            # Leave the step in the queue while it runs, so that a nested `add` doesn't schedule a second turn.
            exchange, step, arguments = self._waiting[0]
            exchange.attempt(step, *arguments)
            self._waiting.popleft()
            if self._reactor.seconds() >= deadline:
                break
        # A step can take much longer, such as for many MB of bytes, and the next one may follow immediately.
        if self._reactor.seconds() > deadline + SLICE_S:
            self._send_heartbeat()
        if self._waiting:
            self._reactor.callLater(0, self._next)


class _WaitingRequest(NamedTuple):
    """
    A validated request that is waiting for admission.

    :ivar keyed: None without an idempotency key. Otherwise the key, the call's identity according to its JSON
        arguments, and its identity according to their decoded values.
    """

    exchange: BaseExchange
    method: MethodInfo
    user: User
    call: bytes
    keyed: tuple[bytes, bytes, bytes] | None


class Api:
    """Answers the requests of all connections. See `listen`."""

    def __init__(self, host: Host, machine: TypedStateMachine, parts: frozenset[str], names: frozenset[str]) -> None:
        self._host, self._machine, self._parts, self._names = host, machine, parts, names
        self._later = Turns(host).add
        self._admission = admission_of(host)
        self._line = Line(self._admit, _refuse, is_ordered=False)  # All HTTP requests count as one caller.
        # Requests that arrive while this server is too far behind have their own line, so that they delay no later one.
        self._parked = Line(self._admit, _refuse, is_ordered=False, is_blocked=self._is_parked_blocked)
        self._about: MachineInfo | None = None
        self._served: dict[frozenset[str], dict[str, MethodInfo]] = {}
        self._documents: dict[tuple[frozenset[str], bool], bytes] = {}

    def handle(self, exchange: Exchange) -> None:
        """Start handling a request that arrived on one of this server's own connections."""
        self._check_origin(exchange)
        exchange.parts = self._parts
        if len(exchange.body) + len(exchange.uri) > SMALL_BYTES:
            self._later(exchange, self._identify, exchange)
        else:
            self._identify(exchange)

    def answer_standbys(self) -> None:
        """
        Start accepting requests forwarded by standbys. A thousand may arrive together, so each is queued in `Turns`.
        """
        self._host.tunnels.accept = partial(Receiver, self._host, lambda each: self._later(each, self._identify, each))

    # -- origin checks and authentication

    def _check_origin(self, exchange: Exchange) -> None:
        """
        Check the Host header, and reject cross-origin requests from browsers. See `txraft.net.origins`.

        :raises Problem: the host name is unknown, or a browser sent the request on behalf of another site's page.
        """
        host, headers = exchange.header(b"Host"), exchange.headers
        if host is not None and host != exchange.connection.known_host:
            if not is_our_name(host, self._names):
                advice = "use this server's IP address, or add the name to http_host_names"
                raise Problem(Kind.FORBIDDEN, f"unknown name {quoted(host.decode('latin-1'))} in Host; {advice}")
            exchange.connection.known_host = host
        # Other sites may link to the OpenAPI document, since they still can't read it.
        if not _BROWSER_HEADERS.isdisjoint(headers) and exchange.uri != b"/openapi.json":
            # Over plain HTTP, a GET for an image identifies the requesting page only in Referer.
            referer = exchange.header(b"Referer")
            origin = exchange.header(b"Origin") or (referer and b"/".join(referer.split(b"/", 3)[:3]))
            if not is_same_origin(host, origin, exchange.header(b"Sec-Fetch-Site")):
                seen = quoted((host or b"").decode("latin-1"))
                advice = f"if it is your own page, your proxy must not change the Host header, which is {seen} here"
                raise Problem(Kind.FORBIDDEN, f"the request comes from a web page of another origin; {advice}")

    def _require_serving(self) -> None:
        if (refusal := self._host.why_not_serving()) is not None:
            raise refusal

    def _identify(self, exchange: BaseExchange) -> None:
        """Authenticate the request's user, and continue with `_route`."""
        # This comes first, because a standby forwards the request, and the leader doesn't know the client's account.
        if denial := exchange.denial():
            raise Problem(Kind.FORBIDDEN, denial)
        self._require_serving()
        logins = self._host.logins
        if not logins.is_ready:
            if logins.problem is not None:
                raise Problem(Kind.NOT_DONE, f"this server can't serve: {logins.problem}")
            exchange.on_users = partial(self._identify, exchange)
            return
        exchange.on_users = None
        stranger, credentials = logins.present(), exchange.header(b"Authorization")
        if stranger is not None and exchange.needs_login:
            raise NotLeader(None, why="the standby's list of users isn't up to date yet")
        if credentials is None or stranger is ANYBODY:
            if stranger is None:
                raise Problem(Kind.LOGIN_NEEDED, HttpConnection.how_to_log_in)
            self._route(exchange, stranger)
        elif (user := exchange.known_user(credentials)) and logins.present(user) is user:
            self._route(exchange, user)
        else:
            exchange.log_in(credentials, *_user_and_password(credentials), partial(self._logged_in, exchange))

    def _logged_in(self, exchange: BaseExchange, user: User | None) -> None:
        if user is None:
            raise Problem(Kind.LOGIN_NEEDED, "wrong user or password")
        self._require_serving()
        self._route(exchange, user)

    # -- routing and execution

    def _describe(self, parts: frozenset[str]) -> tuple[MachineInfo, dict[str, MethodInfo]]:
        """
        Return the description of the active class, and those of its methods that are served with these `api_parts`.
        """
        about = describe_machine(self._machine)
        if about is not self._about:
            self._about, self._served, self._documents = about, {}, {}
        if parts not in self._served:
            named = {"", *parts}
            self._served[parts] = {name: each for name, each in about.methods.items() if {name, each.part} & named}
        return about, self._served[parts]

    def _route(self, exchange: BaseExchange, user: User) -> None:
        path, _, query = exchange.uri.partition(b"?")
        about, served = self._describe(exchange.parts)
        if path.startswith(b"/call/"):
            try:
                self._call(exchange, about.method(unquote(path[6:]), served), query, user)
            except (UnknownMethod, WrongArguments) as error:
                self._reject_if_already_run(exchange, user, error)
                raise
        elif path.startswith(FEEDS):
            describe = partial(self._describe, exchange.parts)
            FeedStream(exchange, unquote(path.removeprefix(FEEDS)), describe, user, self._later).follow(query)
        elif path != b"/openapi.json":
            why = f"unknown path {quoted(path.decode('latin-1'))}; call /call/NAME, and see /openapi.json for the names"
            raise Problem(Kind.NOT_FOUND, why)
        elif exchange.method not in _READING:
            raise Problem(Kind.METHOD_NOT_ALLOWED, "use GET for this path", {"Allow": "GET, HEAD"})
        else:
            has_users = self._host.logins.present() is not ANYBODY
            key = exchange.parts, has_users
            if key not in self._documents:
                self._documents[key] = dumps(document(about, served, has_users))
            exchange.respond(self._documents[key])

    def _call(self, exchange: BaseExchange, method: MethodInfo, query: bytes, user: User) -> None:
        if exchange.method != b"POST" and (method.is_command or exchange.method not in _READING):
            what, allowed = ("command", "POST") if method.is_command else ("query", "GET, HEAD, POST")
            raise Problem(Kind.METHOD_NOT_ALLOWED, f"{method.name} is a {what}; use {allowed}", {"Allow": allowed})
        if method.is_command and not user.may_write:
            raise Problem(Kind.FORBIDDEN, f"the user {user.name} may only read")
        arguments = arguments_of(exchange, method, query)
        values = values_from_json(method, arguments)
        call = call_from_values(method, values)
        if _wants_events(exchange, method):
            Watch(exchange, method, user, self._later).start(call)
            return
        keyed = None
        if method.is_command and (key := key_of(exchange)) is not None:
            keyed = key, identity_of(method, arguments), identity_of_values(method, values)
        admission, kind = self._admission, COMMANDS if method.is_command else QUERIES
        line, charge = self._line, None
        if exchange.may_wait and admission.pace.lags_beyond():
            line = self._parked
            self._host.reactor.callLater(admission.pace.leader_wait_s, self._expire, exchange)
        else:
            charge = admission.enter(kind, admission.times.estimate_us(call)) if exchange.may_wait else admission.free
        if charge:
            self._submit(exchange, method, user, call, keyed, charge)
        else:
            exchange.queued_in = line, self._host.reactor.seconds()
            admission.add(line, kind, [(exchange, _WaitingRequest(exchange, method, user, call, keyed), call)])

    def _expire(self, exchange: BaseExchange) -> None:
        """Refuse a parked request if it still hasn't been admitted, since its `forward_timeout` is over."""
        self._admission.refuse(self._parked, [exchange], Late(self._admission.pace.why_behind()))

    def _is_parked_blocked(self) -> bool:
        """Return whether this server is too far behind to answer even the newest parked request in time."""
        newest = next(reversed(self._parked.tickets.values()), None)
        return self._would_be_late(newest.request.exchange) if newest else self._admission.pace.lags_beyond()

    def _would_be_late(self, exchange: BaseExchange) -> bool:
        """Return whether a request is parked, and this server's lag exceeds the rest of its `forward_timeout`."""
        pace, (line, since) = self._admission.pace, exchange.queued_in or (None, 0.0)
        return line is self._parked and pace.lags_beyond(since + pace.leader_wait_s - self._host.reactor.seconds())

    def _admit(self, calls: list[_WaitingRequest], charge: Charge) -> None:
        """Submit requests that have waited in the admission queue. Recheck their users, which may have changed."""
        for each in calls:
            own = charge.take_one()
            if (user := self._host.logins.present(each.user)) is None or not user.has_rights_of(each.user):
                each.exchange.fail(Problem(Kind.LOGIN_NEEDED, "the users have changed; log in again"))
            elif self._would_be_late(each.exchange):
                each.exchange.fail(Late(self._admission.pace.why_behind()))
            each.exchange.attempt(self._submit, *each, own)
            if each.exchange.is_over:
                own.release()

    def _submit(
        self,
        exchange: BaseExchange,
        method: MethodInfo,
        user: User,
        call: bytes,
        keyed: tuple[bytes, bytes, bytes] | None,
        charge: Charge,
    ) -> None:
        answer = Answer(exchange, method, user, self._later, charge)
        try:
            if not method.is_command:
                self._host.submit_read(call, answer)
                return
            if keyed is None:
                # Without a key, the command isn't retried after a leader change, so it runs at most once.
                self._host.submit(call, answer)
            else:
                key, written, meant = keyed
                self._host.submit_with_key(user.name, key, written, call, answer, meant)
        except Exception:
            charge.release()
            raise
        exchange.is_submitted = True

    def _reject_if_already_run(self, exchange: BaseExchange, user: User, misfit: Exception) -> None:
        """
        Raise `ANSWER_NOT_KEPT` if a request that doesn't match the class is a retry of a command that already ran.

        A migration may have changed the method since the command ran. The ordinary error (`misfit`) would tell the
        client to correct its request, which would run the command twice. This server has applied the entry that
        switched to the new class, so it knows every idempotency key used with the earlier class.

        A validator may also reject what it has accepted before, after a deployment or because a date has passed.
        """
        may_have_changed = self._machine.switching.switched_index or isinstance(misfit, InvalidArgument)
        if exchange.method == b"POST" and user.may_write and may_have_changed:
            key = key_of(exchange)
            if key is not None and self._host.has_key(user.name, key):
                why = "a command with this key was executed, but this request doesn't match the current class"
                raise Problem(Kind.ANSWER_NOT_KEPT, f"{why}: {misfit}")


def _refuse(calls: list[_WaitingRequest], refusal: Refusal) -> None:
    for each in calls:
        each.exchange.fail(refusal)


def _user_and_password(credentials: bytes) -> tuple[str, bytes]:
    """
    Parse an Authorization header into the user name and the password.

    :raises Problem: the header isn't valid HTTP Basic authentication.
    """
    scheme, _, value = credentials.partition(b" ")
    try:
        name, colon, password = base64.b64decode(value.strip(), validate=True).partition(b":")
    except ValueError:
        colon = b""
    if scheme.lower() != b"basic" or not colon:
        raise Problem(Kind.LOGIN_NEEDED, "send user and password with basic authentication, as `curl --user` does")
    return name.decode("latin-1"), password


def _wants_events(exchange: BaseExchange, method: MethodInfo) -> bool:
    """
    Return whether the Accept header prefers server-sent events to JSON. A generated client may list both for every
    call.

    :raises Problem: the client prefers events, but the method is a command.
    """
    accepted = b",".join(exchange.headers.get(b"Accept", ())).lower()
    if b"text/event-stream" not in accepted or exchange.method == b"HEAD":
        return False
    weights = {}
    for media_range in accepted.split(b","):
        media_type, *options = (each.strip() for each in media_range.split(b";"))
        # A q-value has one digit before the point, so comparing the strings is the same as comparing the numbers.
        weights[media_type] = next((each[2:].rstrip(b"0.") for each in options if each[:2] == b"q="), b"1")
    if weights.get(b"text/event-stream", b"") <= weights.get(b"application/json", b""):
        return False
    if method.is_command:
        raise Problem(Kind.NOT_ACCEPTABLE, f"{method.name} is a command; send Accept: application/json")
    return True

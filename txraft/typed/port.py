"""
The port for clients of typed state machines: one protocol per connection, and the service.

`txraft.client.wire` has the messages. Requests go to the node as they arrive, and each is answered as soon as its
result is there. So a slow request delays no other one.

A client repeats what has no answer, in its session. So a connection can be closed at any time, and nothing is lost.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from twisted.application.internet import TCPServer
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall, IPushProducer
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.client.wire import (
    MAX_OVERHEAD_BYTES,
    MAX_PENDING,
    MAX_PENDING_BYTES,
    MAX_RESULT_BYTES,
    MAX_WATCH_BYTES,
    MAX_WATCHES,
    VERSION,
    Command,
    Forget,
    Hello,
    Open,
    Opened,
    Query,
    Reader,
    Reason,
    Refused,
    Reply,
    Request,
    Result,
    Unchanged,
    Watch,
    Welcome,
    digest,
    encode,
    encode_all,
)
from txraft.core.levels import CURRENT
from txraft.errors import (
    AnswerNotKept,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProtocolError,
    Refusal,
    SessionExpired,
    SessionShared,
    Stopped,
)
from txraft.interfaces import IVersionedMachine
from txraft.net.addresses import format_address, is_wildcard, parse_address
from txraft.net.tcp import describe_address, tune, write_now
from txraft.node import RaftNode, Session
from txraft.node.logins import Logins
from txraft.sessions.table import SessionCommand
from txraft.sessions.users import ANYBODY, User
from txraft.typed.versions import UPGRADE

MAX_CONNECTIONS = 1000

HELLO_S = 10
"""How long a client may take to say `Hello`."""

MAX_UNREAD_BYTES = 256 << 20
UNREAD_S = 5
"""A client that leaves so many bytes of replies unread must read some of them within this time."""

GROUP_BYTES = 64 << 10
GROUP_REQUESTS = 1024
ENTRY_BYTES = 40
"""Requests that arrive together are handled together, up to this size and number. An entry of the log adds to each."""

_LOG_IN = "this cluster has users; pass your user and password, as in connect(..., user=..., password=...)"

VANISHED_S = 60
"""A client that hasn't answered for this long, not even on the level of TCP, is disconnected."""

_REASONS: tuple[tuple[type[Exception], Reason], ...] = (
    (NotLeader, Reason.NOT_LEADER),
    (Stopped, Reason.NOT_LEADER),
    (Overloaded, Reason.OVERLOADED),
    (SessionExpired, Reason.SESSION_EXPIRED),
    (OutcomeUnknown, Reason.OUTCOME_UNKNOWN),
    (AnswerNotKept, Reason.RESULT_LOST),
)


@implementer(IPushProducer)
class ClientConnection(Protocol):
    """The connection of one client."""

    # Twisted declares ITransport or None, which lacks most methods of a TCP transport.
    transport: Any
    _log = Logger()

    def __init__(self, node: RaftNode, reactor: Any, address: str, connections: set[ClientConnection]) -> None:
        self._connections = connections
        self._node = node
        self._reactor = reactor
        self._address = address
        # A client that sends a slightly too long command gets an error, and isn't disconnected.
        max_bytes = 2 * node.settings.max_command_bytes + MAX_OVERHEAD_BYTES
        self._reader: Reader[Request] = Reader(Request, max_bytes)
        self._max_pending_bytes = MAX_PENDING_BYTES + max_bytes
        self._client_joins = False
        self._pending = 0
        self._pending_bytes = 0
        self._watches: dict[int, Deferred[object]] = {}
        # Of replies, since the transport has as much as it wants to keep for the client.
        self._unread_bytes = 0
        self._is_behind = False
        self._is_reading = True
        self._is_connected = False
        self._deadline: IDelayedCall | None = None
        self._user = ANYBODY if node.logins is None else node.logins.present()
        self._login: Deferred[Any] | None = None
        # What the client has said before this server knew the users.
        self._early: Hello | None = None

    # -- called by the transport

    def connectionMade(self) -> None:
        """A client has connected."""
        self._is_connected = True
        tune(self.transport, VANISHED_S)
        self.transport.registerProducer(self, True)
        self._connections.add(self)
        if len(self._connections) > MAX_CONNECTIONS:
            self._abort(f"there are {MAX_CONNECTIONS} others")
        else:
            self._set_deadline(HELLO_S, f"it has said nothing for {HELLO_S} s")

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Answers that come later are dropped."""
        self._is_connected = False
        if self._login is not None:
            self._login.cancel()
        for watch in list(self._watches.values()):
            watch.cancel()
        self._end_deadline()
        self._connections.discard(self)

    def dataReceived(self, data: bytes) -> None:
        """Give the requests to the node."""
        try:
            commands: list[Command | Query] = []
            queries: list[Command | Query] = []
            for request in self._reader.feed(data):
                if isinstance(request, Command):
                    commands.append(request)
                elif isinstance(request, Query):
                    queries.append(request)
                else:
                    self._take(request)
            is_limited = self._user is None or self._user.is_limited
            for together in (commands, queries):
                for group in self._groups(self._allowed(together) if is_limited else together):
                    self._ask(group)
        except ProtocolError as error:
            self._abort(str(error))
        self._regulate()

    def pauseProducing(self) -> None:
        """The client must first read what the transport has for it."""
        self._is_behind = True
        self._regulate()

    def resumeProducing(self) -> None:
        """The client has read everything, or almost."""
        self._is_behind = False
        self._unread_bytes = 0
        self._end_deadline()
        self._regulate()

    def stopProducing(self) -> None:
        """Nothing to do: `connectionLost` follows."""

    # -- requests

    def _take(self, request: Request) -> None:
        if isinstance(request, Hello):
            self._end_deadline()
            self._client_joins = request.joins
            self._greet(request)
            return
        if refusal := self._refusal_for(request):
            self._send(refusal)
            return
        match request:
            case Watch():
                self._begin_watch(request)
            case Forget():
                if request.id in self._watches:
                    self._watches[request.id].cancel()
            case Open():
                self._pending += 1
                self._node.open_session().addBoth(self._answer, request.id).addErrback(self._failed)

    # -- users

    def note_users(self) -> None:
        """The users of the cluster have changed, or this server knows them now."""
        assert self._node.logins is not None
        before, self._user = self._user, self._node.logins.present(self._user)
        if before is not None and (self._user is None or not self._user.has_rights_of(before)):
            # The client connects again, and gets its present rights.
            self.finish()
            return
        early, self._early = self._early, None
        if early is not None:
            self._greet(early)

    def _greet(self, hello: Hello) -> None:
        """Answer `hello`, when the client has logged in."""
        logins = self._node.logins
        is_known = not hello.user or self._user is ANYBODY or (self._user and self._user.name == hello.user)
        if logins is None or is_known:
            self._send(self._welcome())
        elif not logins.is_ready:
            self._early = hello
        elif self._login is None:
            self._login = logins.login(self._address.rpartition(":")[0], hello.user, hello.password.encode())
            self._login.addCallback(self._logged_in).addErrback(self._login_failed)

    def _logged_in(self, user: User | None) -> None:
        self._login, self._user = None, user
        self._send(self._welcome("" if user else "wrong user or password"))

    def _login_failed(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            self._failed(failure)

    def _refusal_for(self, request: Any) -> Refused | None:
        """Return the answer to a request that the client's user may not send, or None."""
        if self._user is ANYBODY or isinstance(request, Forget):
            return None
        if self._user is None and self._node.logins is not None and not self._node.logins.is_ready:
            return Refused(request.id, Reason.NOT_LEADER, self._why_starting())
        no_commands, no_queries = self._not_allowed()
        why = no_commands if isinstance(request, Command | Open) else no_queries
        return Refused(request.id, Reason.REFUSED, why) if why else None

    def _why_starting(self) -> str:
        """Return why this server doesn't know the users yet."""
        raft = self._node.raft
        if raft is None or raft.leader_id is not None:
            return "this server is starting"
        return str(self._node.not_leader(raft))

    def _not_allowed(self) -> tuple[str, str]:
        """Return why the client may send no commands, and why no queries. Empty if it may."""
        if self._user is None:
            return (_LOG_IN,) * 2
        return "" if self._user.may_write else f"the user {self._user.name} may only read", ""

    def _allowed(self, requests: Sequence[Command | Query]) -> list[Command | Query]:
        """Refuse what the client's user may not do, and return the others."""
        refusals = [(request, self._refusal_for(request)) for request in requests]
        for _, refusal in refusals:
            if refusal is not None:
                self._send(refusal)
        return [request for request, refusal in refusals if refusal is None]

    def _groups(self, requests: Sequence[Any]) -> Iterator[list[Any]]:
        """Divide requests into groups for the node. Each of several in a group is short enough for it."""
        group: list[Any] = []
        group_bytes = 0
        settings = self._node.settings
        # A server that doesn't lead passes on a group in one message.
        limit = min(GROUP_BYTES, settings.max_command_bytes, settings.max_append_bytes)
        for request in requests:
            size = len(request.body) + ENTRY_BYTES
            if (group_bytes + size > limit and group) or len(group) == GROUP_REQUESTS:
                yield group
                group, group_bytes = [], 0
            group.append(request)
            group_bytes += size
        if group:
            yield group

    def _ask(self, group: list[Any]) -> None:
        """Give the node commands, or queries. Together they take much less of its time than one by one."""
        size = sum([len(request.body) for request in group])
        if isinstance(group[0], Query):
            outcome = self._node.read_many([query.body for query in group])
        else:
            if UPGRADE in [command.body[:1] for command in group]:
                raise ProtocolError("a client must not upgrade the state machine")
            try:
                entries = [SessionCommand.of(each.session, each.sequence, each.lowest, each.body) for each in group]
            except ValueError as error:
                raise ProtocolError(str(error)) from None
            outcome = self._node.propose_in_sessions(entries)
        self._pending += len(group)
        self._pending_bytes += size
        outcome.addBoth(self._answer_all, [request.id for request in group], size).addErrback(self._failed)

    def _begin_watch(self, watch: Watch) -> None:
        if watch.id in self._watches:
            raise ProtocolError(f"there already is a watch {watch.id}")
        if len(self._watches) >= MAX_WATCHES:
            why = f"this client already has {MAX_WATCHES} watches; end some, or use another client"
            self._send(Refused(watch.id, Reason.REFUSED, why))
            return
        if len(watch.request) > MAX_WATCH_BYTES:
            why = f"the watched query has {len(watch.request)} bytes; use at most {MAX_WATCH_BYTES}"
            self._send(Refused(watch.id, Reason.REFUSED, why))
            return
        outcome = self._watches[watch.id] = Deferred.fromCoroutine(self._next_outcome(watch))
        outcome.addBoth(self._end_watch, watch.id).addErrback(self._failed)

    async def _next_outcome(self, watch: Watch) -> object:
        """Return the first outcome that the client doesn't know."""

        def is_news(outcome: object) -> bool:
            return not isinstance(outcome, bytes) or digest(outcome) != watch.seen

        outcome: object = await self._node.read(watch.request)
        if is_news(outcome):
            return outcome
        self._send(Unchanged(watch.id))
        return await self._node.watches.wait(watch.request, is_news)

    def _end_watch(self, outcome: object, watch_id: int) -> None:
        del self._watches[watch_id]
        if self._is_connected:
            self._send(self._reply(outcome, watch_id))

    def _welcome(self, refusal: str = "") -> Welcome:
        status = self._node.status()
        clients = {member.server_id: member.client_address for member in status.members if member.client_address}
        leader = clients.get(status.leader_id or "", "") if status.leader_id != status.server_id else ""
        is_starting = self._node.logins is not None and not self._node.logins.is_ready
        no_commands, no_queries = (refusal, refusal) if refusal or is_starting else self._not_allowed()
        max_bytes = self._node.settings.max_command_bytes
        servers = tuple(clients.values())
        return Welcome(VERSION, servers, leader, max_bytes, True, no_commands, no_queries, status.cluster_id)

    # -- replies

    def _answer_all(self, outcomes: Any, request_ids: list[int], size: int) -> None:
        self._pending_bytes -= size
        self._pending -= len(request_ids)
        if not self._is_connected:
            return
        if isinstance(outcomes, Failure):
            outcomes = [outcomes] * len(request_ids)
        replies = [self._reply(outcome, number) for outcome, number in zip(outcomes, request_ids, strict=True)]
        if self._client_joins:
            size = sum([len(reply.outcome) for reply in replies if isinstance(reply, Result)])
            self._write(encode_all(replies, size))
        else:
            self._write(b"".join(map(encode, replies)))
        self._regulate()

    def _answer(self, outcome: object, request_id: int) -> None:
        self._pending -= 1
        if self._is_connected:
            self._send(self._reply(outcome, request_id))
            self._regulate()

    def _reply(self, outcome: object, request_id: int) -> Reply:
        if type(outcome) is bytes and len(outcome) <= MAX_RESULT_BYTES and outcome[:1] != b"?":
            return Result(request_id, outcome)
        if isinstance(outcome, bytes) and outcome.startswith(b"?"):
            servers = self._node.upgrades.outdated()
            # The server doesn't know the version of the client's class.
            advice = f"upgrade {', '.join(servers)}" if servers else "repeat the call soon"
            text = f". If your class has a later version, {advice}. Otherwise, use the servers' class"
            machine: Any = IVersionedMachine(self._node.machine, None)
            if not self._node.upgrades.all_know(CURRENT):
                text += ". A call with an integer of more than 64 bits may also need txraft 0.3 on all servers"
            return Result(request_id, outcome + text.encode(), getattr(machine, "methods_in_force", bytes)())
        if isinstance(outcome, Session):
            return Opened(request_id, outcome.id, self._node.settings.max_session_answers)
        if isinstance(outcome, Failure | Exception):
            return self._refusal(request_id, outcome if isinstance(outcome, Failure) else Failure(outcome))
        if not isinstance(outcome, bytes):
            return Refused(request_id, Reason.RESULT_LOST, f"the result isn't bytes, but {type(outcome).__name__}")
        if len(outcome) > MAX_RESULT_BYTES:
            why = f"the result has {len(outcome)} bytes, and the limit is {MAX_RESULT_BYTES}"
            return Refused(request_id, Reason.RESULT_LOST, why)
        return Result(request_id, outcome)

    def _refusal(self, request_id: int, failure: Failure) -> Refused:
        error = failure.value
        reason = next((reason for kind, reason in _REASONS if isinstance(error, kind)), Reason.REFUSED)
        if isinstance(error, CancelledError):
            return Refused(request_id, reason, "the client has ended this watch")
        if isinstance(error, SessionShared):
            self._log.warn("refusing a command of {address}: {error}", address=self._address, error=str(error))
        if not isinstance(error, Refusal):
            self._log.failure("unexpected error for a request", failure)
            return Refused(request_id, reason, f"the state machine raised {type(error).__name__}")
        return Refused(request_id, reason, str(error), error.client_address if isinstance(error, NotLeader) else "")

    def _failed(self, failure: Failure) -> None:
        self._log.failure("closing the connection of {address} after an error", failure, address=self._address)
        self.transport.abortConnection()

    def _send(self, reply: Reply) -> None:
        self._write(encode(reply))

    def _write(self, data: bytes) -> None:
        write_now(self.transport, data)
        if self._is_behind:
            self._unread_bytes += len(data)
            if self._unread_bytes >= MAX_UNREAD_BYTES and self._deadline is None:
                self._set_deadline(UNREAD_S, f"it leaves {self._unread_bytes} bytes of replies unread")

    # -- limits

    def _regulate(self) -> None:
        """Stop or resume reading from the client."""
        may_read = (
            not self._is_behind and self._pending <= MAX_PENDING and self._pending_bytes <= self._max_pending_bytes
        )
        if may_read is self._is_reading or not self._is_connected:
            return
        self._is_reading = may_read
        if may_read:
            self.transport.resumeProducing()
        else:
            self.transport.pauseProducing()

    def _set_deadline(self, delay_s: float, why: str) -> None:
        self._deadline = self._reactor.callLater(delay_s, self._abort, why)

    def _end_deadline(self) -> None:
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()
        self._deadline = None

    def _abort(self, why: str) -> None:
        if self._is_connected:
            self._is_connected = False
            self._log.warn("closing the connection of {address}: {why}", address=self._address, why=why)
            self.transport.abortConnection()

    def finish(self) -> None:
        """Close the connection after the replies that the client is reading."""
        self.transport.unregisterProducer()
        if self._is_behind:
            self.transport.abortConnection()
        else:
            self.transport.loseConnection()


class ClientFactory(Factory):
    """Makes and keeps the connections."""

    noisy = False

    def __init__(self, node: RaftNode, reactor: Any) -> None:
        self._node = node
        self._reactor = reactor
        self.connections: set[ClientConnection] = set()
        if node.logins is not None:
            node.logins.on_change = self._note_users

    def _note_users(self) -> None:
        for connection in list(self.connections):
            connection.note_users()

    def buildProtocol(self, addr: IAddress | None) -> ClientConnection:
        """Return the protocol for a new connection."""
        return ClientConnection(self._node, self._reactor, describe_address(addr)[1], self.connections)


class ClientPort(TCPServer):
    """Listens for clients, and tells the other servers where. See `client_service`."""

    def __init__(self, node: RaftNode, reactor: Any, host: str, port: int, public_host: str) -> None:
        self.listens_on = host, port
        self._node = node

        def run_in_thread(function: Any, *arguments: Any) -> Deferred[Any]:
            return deferToThreadPool(reactor, reactor.getThreadPool(), function, *arguments)

        self._logins = node.logins = Logins(node, reactor, run_in_thread)
        self._factory = ClientFactory(node, reactor)
        # Clients can't connect to a wildcard such as 0.0.0.0, but they can reach the host that the other servers use.
        if not public_host:
            public_host = parse_address(node.settings.server_id, port)[0] if is_wildcard(host) else host
        self._address = format_address(public_host, port)
        super().__init__(port, self._factory, interface=host, reactor=reactor)

    def startService(self) -> None:
        """
        Listen on the port.

        :raises twisted.internet.error.CannotListenError: the port is in use, or this user may not use it.
        """
        super().startService()
        self._node.advertise(client_address=self._address)
        self._node.meters.count_clients = lambda: len(self._factory.connections)
        self._logins.start()

    def stopService(self) -> Any:
        """Stop listening, and close all connections. Clients repeat what has no answer at the next leader."""
        self._logins.stop()
        for connection in list(self._factory.connections):
            connection.finish()
        return super().stopService()


def client_service(node: RaftNode, reactor: Any, host: str, port: int, public_host: str = "") -> ClientPort:
    """
    Return the service that serves the clients of `txraft.client` at this address.

    :param node: the server. Its state machine must return bytes, both from `apply` and from `query`.
    :param host: an IP address. A wildcard such as 0.0.0.0 means all addresses of this machine. Then the other servers
        send clients to the host in this server's id.
    :param public_host: the host to which other servers send clients, if it is another one, as with NAT.
    """
    return ClientPort(node, reactor, host, port, public_host)

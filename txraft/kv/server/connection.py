"""
The state of client connections, and the commands that the server answers locally, such as PING, HELLO and CLIENT.

Some replies, such as that of INFO, are expensive to build. The handler then returns a function, which is called only
when the reply is about to be sent, so that a client that pipelines a thousand such requests delays other work less.

Some commands change the meaning of the commands that follow. If such a command is refused, the following commands are
refused too: after a refused `SELECT 1`, FLUSHDB must not empty database 0. A `Block` defines what ends this state.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import attrs

from txraft.frontend import Host
from txraft.kv.server.scheduling import Searches, Turn
from txraft.kv.store.commands import Arguments, Limits
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.resp import RESP2, RESP3, Formats, Verbatim
from txraft.kv.store.values import NOT_AN_INTEGER, SYNTAX_ERROR, Refused, Status, parse_integer, printable, wrong_arity
from txraft.sessions.users import ANYBODY, DEFAULT, User

if TYPE_CHECKING:
    from txraft.kv.server.notifications import Notifier, Subscriber
    from txraft.kv.server.transactions import Transaction

REDIS_VERSION = b"7.0.0"
"""The Redis version that is reported to clients, which use it to decide which commands are available."""

BAD_NAME = Refused(b"ERR Client names cannot contain spaces, newlines or special characters.")


@attrs.define
class Context:
    """
    The state shared by all Redis connections of one server.

    :ivar sessions: the sessions of the open connections, by id. `subscribers` maps the same ids to their protocols.
    :ivar notifier: sends keyspace notifications. `service.listen` sets it.
    :ivar connections: the number of connections since the server started. `requests` counts the answered requests.
    :ivar max_connections: the limit on open connections. `service.listen` sets it.
    :ivar started: when this server started, on the monotonic clock.
    :ivar port: the port for clients.
    :ivar run_id: a random id that changes with each start.
    :ivar allows_scripts: the value of `kv_scripts`.
    """

    host: Host
    machine: KeyValueMachine
    limits: Limits
    notifier: Notifier = attrs.field(init=False, repr=False)
    sessions: dict[int, Session] = attrs.field(factory=dict)
    subscribers: dict[int, Subscriber] = attrs.field(factory=dict)
    turn: Turn = attrs.Factory(lambda self: Turn(self.host.reactor), takes_self=True)
    searches: Searches = attrs.Factory(lambda self: Searches(self.host.reactor), takes_self=True)
    connections: int = 0
    requests: int = 0
    max_connections: int = 0
    started: float = attrs.field(factory=time.monotonic)
    port: int = 0
    run_id: str = attrs.field(factory=lambda: os.urandom(20).hex())
    allows_scripts: bool = True


@attrs.frozen
class Block:
    """
    A state in which a connection's requests are refused, because they rely on the refused command `cause`.

    `advice` tells the user how to proceed. `ended_by` maps each command that lifts the block to its result, where None
    means that the command is executed as usual.
    """

    cause: bytes
    advice: bytes
    ended_by: Mapping[bytes, object]


_SUBSCRIBED = b"use another connection, or send RESET"
_BLOCKING = {
    b"SSUBSCRIBE": Block(b"SSUBSCRIBE", _SUBSCRIBED, {b"SUNSUBSCRIBE": None}),
    b"MONITOR": Block(b"MONITOR", _SUBSCRIBED, {}),
}
"""Unsupported commands that would change the meaning of later commands, and therefore block the connection."""

_SUBSCRIBING = (b"SUBSCRIBE", b"PSUBSCRIBE", b"UNSUBSCRIBE", b"PUNSUBSCRIBE")
REFUSED_SUBSCRIBE = Block(b"SUBSCRIBE", _SUBSCRIBED, dict.fromkeys(_SUBSCRIBING))
"""The block that applies after a client's first subscription was refused, for example for an unsupported channel."""
_IS_SUBSCRIBED = Block(b"", b"", {})
"""The block that applies while a RESP2 client is subscribed, because it could mistake a reply for a message."""

_MISSING = {
    b"this server has no lists": b"LPUSH RPUSH LPUSHX RPUSHX LPOP RPOP LRANGE LLEN LINDEX LINSERT LSET LREM LTRIM LPOS "
    b"LMOVE LMPOP RPOPLPUSH BLPOP BRPOP BLMOVE BLMPOP BRPOPLPUSH",
    b"this server has no streams": b"XADD XACK XDEL XLEN XRANGE XREVRANGE XREAD XREADGROUP XGROUP XINFO XTRIM XPENDING "
    b"XCLAIM XAUTOCLAIM XSETID",
    b"this server sends only keyspace notifications": b"PUBLISH SPUBLISH PUBSUB",
    b"this server has no functions, only scripts": b"FCALL FCALL_RO FUNCTION",
    b"this server has no bitmaps": b"SETBIT GETBIT BITCOUNT BITPOS BITOP BITFIELD BITFIELD_RO",
    b"this server has no HyperLogLog": b"PFADD PFCOUNT PFMERGE",
    b"this server has no geospatial indexes": b"GEOADD GEODIST GEOHASH GEOPOS GEOSEARCH GEOSEARCHSTORE GEORADIUS",
}
_REASONS = {name: reason for reason, names in _MISSING.items() for name in names.split()}
"""Maps the name of an unsupported Redis command to the explanation in its error reply."""

WRONG_DATABASE = Block(b"SELECT", b"this server has only database 0", {b"SELECT": None})
_WRONG_USER = Block(b"AUTH", b"connect without a user name, as this server has none", {b"AUTH": None, b"HELLO": None})


@attrs.define
class Session:
    """
    The state of one client connection.

    - `formats` is the connection's protocol, `RESP2` or `RESP3`.
    - `block` is None unless requests are being refused because of an earlier request.
    - `transaction` is None unless the client has sent MULTI.
    - `watched` maps each watched key to the result of its WATCH command, or to 0 until that result arrives.
    - `subscriptions` maps `(is_pattern, name)` to a token that identifies the SUBSCRIBE request.
    - `user` is `ANYBODY` while the cluster has no users. It is None if the client still has to log in, and the
      permissions in `limits` don't apply until then.
    """

    id: int
    address: str
    context: Context
    name: bytes = b""
    library: bytes = b""
    library_version: bytes = b""
    formats: Formats = attrs.field(default=RESP2, repr=False)
    is_closing: bool = False
    block: Block | None = None
    transaction: Transaction | None = None
    watched: dict[bytes, int] = attrs.field(factory=dict)
    subscriptions: dict[tuple[bool, bytes], object] = attrs.field(factory=dict)
    user: User | None = ANYBODY
    limits: Limits = attrs.field(default=attrs.Factory(lambda self: self.context.limits, takes_self=True), repr=False)

    @property
    def protocol_version(self) -> int:
        return 3 if self.formats is RESP3 else 2

    def become(self, user: User | None) -> None:
        """Switch the session to `user` and that user's permissions. None means that the client has to log in."""
        self.user, self.limits = user, attrs.evolve(self.context.limits, user=user or ANYBODY)

    def restrict(self) -> None:
        """Block most commands while a RESP2 client has subscriptions, and lift that block otherwise."""
        if self.subscriptions and self.formats is RESP2:
            self.block = _IS_SUBSCRIBED
        elif self.block is _IS_SUBSCRIBED:
            self.block = None


def blocked(session: Session, arguments: Arguments) -> object:
    """Return the reply to a request on a blocked connection, or None if the request should be executed normally."""
    block, name = session.block, arguments[0].upper()
    if block is None or name in (b"QUIT", b"RESET"):
        return None
    if block is _IS_SUBSCRIBED:
        if name == b"PING" or name in _SUBSCRIBING:
            return None
        text = (
            b"ERR Can't execute '%b': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this "
            b"context"
        )
        return Refused(text % printable(name[:128].lower()))
    if name == b"PING" and block is REFUSED_SUBSCRIBE:
        # Some clients, such as StackExchange.Redis, always subscribe, and would connect again after each refused PING.
        return None
    if name in block.ended_by:
        session.block = None
        return block.ended_by[name]
    return Refused(b"ERR not carried out, because %b was refused; %b" % (block.cause, block.advice))


def missing_command(session: Session, name: bytes) -> Refused | None:
    """
    Return a specific error for an unsupported command, or None if Redis's "unknown command" error is enough.

    This may also block the connection, or close it if the request is HTTP. Redis closes such connections too, because a
    web page can make a browser send HTTP to any port.
    """
    name = name.upper()
    if name in (b"POST", b"HOST:"):
        session.is_closing = True
        return Refused(b"ERR this port speaks the Redis protocol, not HTTP")
    if name in _REASONS:
        return Refused(b"ERR %b is not supported: %b" % (name, _REASONS[name]))
    if name not in _BLOCKING:
        return None
    session.block = _BLOCKING[name]
    return Refused(b"ERR %b is not supported, so the next commands are refused; %b" % (name, session.block.advice))


_SUBCOMMANDS = {
    b"ACL": b"WHOAMI",
    b"CLIENT": b"GETNAME, ID, INFO, LIST, NO-EVICT, NO-TOUCH, REPLY ON, SETINFO and SETNAME",
    b"CLUSTER": b"INFO, KEYSLOT, MYID, NODES, SHARDS and SLOTS",
    b"COMMAND": b"COUNT, DOCS, GETKEYS, INFO and LIST",
    b"CONFIG": b"GET",
}


def unknown_subcommand(arguments: Arguments) -> object:
    """Return the error for an unsupported subcommand, or the list of supported subcommands if it is HELP."""
    if arguments[1].upper() == b"HELP":
        name = arguments[0].upper()
        return [Status(b"%b has the subcommands %b." % (name, _SUBCOMMANDS[name]))]
    shown = printable(arguments[1][:128])
    return Refused(b"ERR unknown subcommand '%b'. Try %b HELP." % (shown, arguments[0].upper()))


def ping(session: Session, arguments: Arguments) -> object:
    if len(arguments) > 2:
        return wrong_arity("ping")
    if session.block is _IS_SUBSCRIBED:
        return [b"pong", *(arguments[1:] or [b""])]
    return arguments[1] if len(arguments) == 2 else Status(b"PONG")


def echo(session: Session, arguments: Arguments) -> object:
    return arguments[1]


def select(session: Session, arguments: Arguments) -> object:
    index = parse_integer(arguments[1])
    if index == 0:
        return True
    session.block = WRONG_DATABASE
    return NOT_AN_INTEGER if index is None else Refused(b"ERR DB index is out of range")


def auth(session: Session, arguments: Arguments) -> object:
    """Handle AUTH [user] password in a cluster without users. As in Redis, `default` accepts any password."""
    if len(arguments) > 3:
        return SYNTAX_ERROR
    if len(arguments) == 2:
        return Refused(
            b"ERR AUTH <password> called without any password configured for the default user. "
            b"Are you sure your configuration is correct?"
        )
    return _log_in(session, arguments[1]) or True


def _log_in(session: Session, user: bytes) -> Refused | None:
    if user == b"default":
        return None
    session.block = _WRONG_USER
    return Refused(b"WRONGPASS invalid username-password pair or user is disabled.")


def acl(session: Session, arguments: Arguments) -> object:
    """Handle ACL WHOAMI. Users are managed with `raftctl user`, because a client must not grant itself permissions."""
    subcommand = arguments[1].upper()
    if subcommand in (b"CAT", b"DELUSER", b"GETUSER", b"LIST", b"LOAD", b"SAVE", b"SETUSER", b"USERS"):
        return Refused(b"ERR ACL %b is not supported; use `raftctl user`" % subcommand)
    if subcommand != b"WHOAMI":
        return unknown_subcommand(arguments)
    if len(arguments) != 2:
        return wrong_arity("acl|whoami")
    return name_of_user(session)


def name_of_user(session: Session) -> bytes:
    """Return the user's name. As in Redis, clients that haven't logged in are `default`."""
    return (session.user is not None and session.user.name.encode()) or DEFAULT.encode()


def reset(session: Session, arguments: Arguments) -> object:
    """Handle RESET: return the connection to its initial state."""
    session.name, session.formats, session.block = b"", RESP2, None
    session.transaction, session.watched = None, {}
    session.context.notifier.leave(session)
    return Status(b"RESET")


def quit_(session: Session, arguments: Arguments) -> object:
    session.is_closing = True
    return True


def hello(session: Session, arguments: Arguments) -> object:
    """Handle HELLO [2|3 [AUTH user password] [SETNAME name]]. The reply already uses the selected protocol."""
    name = session.name
    formats = session.formats
    if len(arguments) > 1:
        version = parse_integer(arguments[1])
        if version is None:
            return Refused(b"ERR Protocol version is not an integer or out of range")
        if version not in (2, 3):
            return Refused(b"NOPROTO unsupported protocol version")
        formats = RESP2 if version == 2 else RESP3
        options = list(arguments[2:])
        while options:
            given = options.pop(0)
            option = given.upper()
            if option == b"AUTH" and len(options) >= 2:
                user, _ = options.pop(0), options.pop(0)
                if refused := _log_in(session, user):
                    return refused
                continue
            if option != b"SETNAME" or not options:
                return Refused(b"ERR Syntax error in HELLO option '%b'" % printable(given[:128]))
            name = options.pop(0)
            if not _is_name(session, name):
                return BAD_NAME
    session.name, session.formats = name, formats
    session.restrict()
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION,
        b"proto": session.protocol_version,
        b"id": session.id,
        b"mode": b"standalone",
        b"role": lambda: b"master" if session.context.host.is_leader else b"replica",
        b"modules": [],
    }


def _is_name(session: Session, name: bytes) -> bool:
    return len(name) <= session.context.limits.key_bytes and all(0x21 <= byte <= 0x7E for byte in name)


def client(session: Session, arguments: Arguments) -> object:
    subcommand = arguments[1].upper()
    if subcommand not in _CLIENT:
        return unknown_subcommand(arguments)
    arity, answer = _CLIENT[subcommand]
    if len(arguments) != arity and arity > 0:
        return wrong_arity(f"client|{subcommand.decode().lower()}")
    return answer(session, arguments)


def _client_reply(session: Session, arguments: Arguments) -> object:
    """
    Handle CLIENT REPLY. Only ON is supported.

    OFF and SKIP close the connection, because the client would otherwise match later replies to the wrong requests.
    """
    mode = arguments[2].upper()
    if mode == b"ON":
        return True
    if mode not in (b"OFF", b"SKIP"):
        return SYNTAX_ERROR
    session.is_closing = True
    return Refused(b"ERR CLIENT REPLY %b is not supported" % mode)


def _client_setname(session: Session, arguments: Arguments) -> object:
    if not _is_name(session, arguments[2]):
        return BAD_NAME
    session.name = arguments[2]
    return True


def _client_setinfo(session: Session, arguments: Arguments) -> object:
    attribute, value = arguments[2].upper(), arguments[3]
    if attribute not in (b"LIB-NAME", b"LIB-VER"):
        return Refused(b"ERR Unrecognized option '%b'" % printable(arguments[2][:128]))
    if not _is_name(session, value):
        return Refused(b"ERR %b cannot contain spaces, newlines or special characters." % attribute.lower())
    if attribute == b"LIB-NAME":
        session.library = value
    else:
        session.library_version = value
    return True


def _client_switch(session: Session, arguments: Arguments) -> object:
    """CLIENT NO-EVICT and NO-TOUCH, ON or OFF. They change nothing, as this server never evicts a key or a client."""
    return True if arguments[2].upper() in (b"ON", b"OFF") else SYNTAX_ERROR


def _describe(session: Session) -> bytes:
    return b"id=%d addr=%b name=%b db=0 user=%b resp=%d lib-name=%b lib-ver=%b\n" % (
        session.id,
        session.address.encode(),
        session.name,
        name_of_user(session),
        session.protocol_version,
        session.library,
        session.library_version,
    )


def _client_list(session: Session, arguments: Arguments) -> object:
    """Handle CLIENT LIST [TYPE type | ID id...]. Peers aren't clients, so the types master and replica are empty."""
    option, kind, ids = b"".join(arguments[2:3]).upper(), b"", None
    if option == b"ID" and len(arguments) > 3:
        ids = dict.fromkeys(map(parse_integer, arguments[3:]))
        if None in ids:
            return Refused(b"ERR Invalid client ID")
    elif option == b"TYPE" and len(arguments) == 4:
        kind = arguments[3].lower()
        if kind not in (b"normal", b"pubsub", b"master", b"replica", b"slave"):
            return Refused(b"ERR Unknown client type '%b'" % printable(arguments[3][:128]))
    elif len(arguments) > 2:
        return SYNTAX_ERROR

    def listed() -> Verbatim:
        sessions = session.context.sessions
        found = [sessions[number] for number in ids or sessions if number in sessions]
        wanted = [each for each in found if kind in (b"", b"pubsub" if each.subscriptions else b"normal")]
        return Verbatim(b"".join(map(_describe, wanted)))

    return listed


_CLIENT: dict[bytes, tuple[int, Callable[[Session, Arguments], object]]] = {
    b"ID": (2, lambda session, arguments: session.id),
    b"GETNAME": (2, lambda session, arguments: session.name or None),
    b"REPLY": (3, _client_reply),
    b"SETNAME": (3, _client_setname),
    b"SETINFO": (4, _client_setinfo),
    b"INFO": (2, lambda session, arguments: lambda: Verbatim(_describe(session))),
    b"NO-EVICT": (3, _client_switch),
    b"NO-TOUCH": (3, _client_switch),
    b"LIST": (-2, _client_list),
}

"""
Keyspace notifications: SUBSCRIBE, PSUBSCRIBE, and their opposites.

Each server tells its own subscribers of the changes that it applies, in the order of the log. A change has a message
on the channel of its key, `__keyspace@0__:KEY`, and one on the channel of its event, `__keyevent@0__:EVENT`.

A subscription begins with a read. So a server that is still applying old entries, for example after its start, sends no
messages for them. And what a client reads after the reply to SUBSCRIBE has each change without a message. If a server
skips changes, because it has got a snapshot, it disconnects its subscribers. They subscribe and read again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from twisted.python.failure import Failure

from txraft.kv.server.connection import REFUSED_SUBSCRIBE, Session
from txraft.kv.server.scheduling import Turn
from txraft.kv.server.transactions import InOrder
from txraft.kv.store.access import KEYSPACE
from txraft.kv.store.commands import Arguments, WrongRequest, check_key
from txraft.kv.store.entries import Query
from txraft.kv.store.glob import MAX_PATTERN_BYTES, glob_matcher
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.resp import RESP3, Formats, Raw
from txraft.kv.store.values import Refused

KEYEVENT = b"__keyevent@0__:"

MAX_CHANNELS = 10_000
MAX_PATTERNS = 100
"""To how many channels and patterns a client may subscribe. Each change is compared with all patterns."""

MAX_EVENTS = 1_000_000
"""How many changes may wait until subscribers are told. Beyond that, the server disconnects them."""

_Unsent = dict[int, tuple[Session, list[tuple[tuple[bool, bytes], int, Raw]]]]
"""By id, a session and its messages. Each message comes with its subscription and its version of the protocol."""


class Subscriber(Protocol):
    """A client's connection."""

    def push(self, messages: Sequence[Raw]) -> None:
        """Send messages after the replies to all requests up to now."""

    def drop(self, reason: str) -> None:
        """Close the connection now."""


class Notifier:
    """
    Sends the messages of one server.

    :param turn: limits how long this keeps the reactor.
    :param clients: the connections, by the ids of their sessions.
    :param is_quarantined: whether this server's state differs from the others', so that its changes may be wrong.
    """

    def __init__(
        self,
        machine: KeyValueMachine,
        turn: Turn,
        clients: Mapping[int, Subscriber],
        is_quarantined: Callable[[], bool] = bool,
    ) -> None:
        self._is_quarantined = is_quarantined
        self._machine = machine
        self._turn = turn
        self._clients = clients
        # By name, the sessions that want its messages, by their ids.
        self._channels: dict[bytes, dict[int, Session]] = {}
        self._patterns: dict[bytes, dict[int, Session]] = {}
        self._matchers: dict[bytes, Callable[[bytes], object]] = {}
        self._events: deque[tuple[bytes, bytes]] = deque()
        self._unsent: _Unsent = {}
        self._is_waiting = False
        self._has_skipped = False
        machine.on_restored = self._skip

    def add(self, session: Session, is_pattern: bool, name: bytes) -> None:
        """Send `session` the messages on a channel, or on all channels that match a pattern."""
        (self._patterns if is_pattern else self._channels).setdefault(name, {})[session.id] = session
        if is_pattern:
            self._matchers[name] = glob_matcher(name)
        self._machine.notify = self._take

    def remove(self, session: Session, is_pattern: bool, name: bytes) -> None:
        """End what `add` began. Do nothing if it hasn't."""
        names = self._patterns if is_pattern else self._channels
        sessions = names.get(name, {})
        sessions.pop(session.id, None)
        if not sessions:
            names.pop(name, None)
            if is_pattern:
                self._matchers.pop(name, None)
        if not self._channels and not self._patterns:
            self._machine.notify = None

    def leave(self, session: Session) -> None:
        """End all subscriptions of `session`."""
        subscriptions, session.subscriptions = session.subscriptions, {}
        for is_pattern, name in subscriptions:
            self.remove(session, is_pattern, name)

    def _take(self, event: bytes, key: bytes) -> None:
        """Take a change. It is sent in the next turn, because the machine is applying entries now."""
        self._events.append((event, key))
        if not self._is_waiting:
            self._wait()

    def _skip(self) -> None:
        if self._machine.notify is not None:
            self._has_skipped = True
            self._wait()

    def _wait(self) -> None:
        self._is_waiting = True
        self._turn.wait(self._send)

    def _send(self) -> None:
        """Send messages for the changes up to now, as long as this turn lasts."""
        self._is_waiting = False
        if self._has_skipped or self._is_quarantined() or len(self._events) > MAX_EVENTS:
            self._drop_all()
        if not self._unsent:
            self._make_messages(self._unsent)
        while self._unsent:
            session, messages = self._unsent.popitem()[1]
            # Since an earlier turn, the client may have unsubscribed or left.
            wanted, version = session.subscriptions, session.protocol_version
            if texts := [text for name, made_for, text in messages if name in wanted and made_for == version]:
                self._clients[session.id].push(texts)
            if self._turn.is_over():
                break
        if (self._events or self._unsent) and not self._is_waiting:
            self._wait()

    def _make_messages(self, messages: _Unsent) -> None:
        while self._events:
            event, key = self._events.popleft()
            self._publish(KEYSPACE + key, event, messages)
            self._publish(KEYEVENT + event, key, messages)
            if self._turn.is_over():
                break

    def _drop_all(self) -> None:
        self._has_skipped = False
        self._events.clear()
        for session_id in {*self._ids(self._channels), *self._ids(self._patterns)}:
            self._clients[session_id].drop("this server has skipped changes, of which it can't tell subscribers")

    def _ids(self, names: dict[bytes, dict[int, Session]]) -> list[int]:
        return [session_id for sessions in names.values() for session_id in sessions]

    def _publish(self, channel: bytes, text: bytes, messages: _Unsent) -> None:
        """Add a message on `channel` to those of each session that wants it."""
        if channel in self._channels:
            _add_to_all(self._channels[channel], messages, b"message", channel, text)
        for pattern, matches in self._matchers.items():
            if matches(channel):
                _add_to_all(self._patterns[pattern], messages, b"pmessage", pattern, channel, text)


def _add_to_all(sessions: Mapping[int, Session], messages: _Unsent, *parts: bytes) -> None:
    made = {}
    for session in sessions.values():
        version = session.protocol_version
        if version not in made:
            made[version] = (parts[0] == b"pmessage", parts[1]), version, Raw(_message(session.formats, *parts))
        messages.setdefault(session.id, (session, []))[1].append(made[version])


def _message(formats: Formats, *parts: bytes | int | None) -> bytes:
    """Return a message. RESP3 has a type for them. In RESP2, they are arrays."""
    head = b">%d\r\n" if formats is RESP3 else b"*%d\r\n"
    return head % len(parts) + b"".join(formats[type(part)](part) for part in parts)


# -- the commands


def _check_channel(session: Session, channel: bytes) -> None:
    """:raises WrongRequest: there will never be a message on this channel."""
    if not channel.startswith((KEYSPACE, KEYEVENT)):
        raise WrongRequest(_NO_CHANNEL)
    check_key(session.context.limits, channel[len(KEYSPACE) :])


def _check_pattern(session: Session, pattern: bytes) -> None:
    """:raises WrongRequest: the pattern is too long, or can't match a channel of this server."""
    if len(pattern) > MAX_PATTERN_BYTES:
        raise WrongRequest(Refused(b"ERR pattern is longer than %d bytes" % MAX_PATTERN_BYTES))
    plain = pattern[: next((at for at, byte in enumerate(pattern) if byte in b"*?[\\"), len(pattern))]
    if not any(plain.startswith(prefix) or prefix.startswith(plain) for prefix in (KEYSPACE, KEYEVENT)):
        raise WrongRequest(_NO_CHANNEL)


_NO_CHANNEL = Refused(
    b"ERR this server sends only keyspace notifications, so channels begin with __keyspace@0__: or __keyevent@0__:"
)


def _subscribing(is_pattern: bool) -> Callable[[Session, Arguments], object]:
    check, most = (_check_pattern, MAX_PATTERNS) if is_pattern else (_check_channel, MAX_CHANNELS)
    word = b"psubscribe" if is_pattern else b"subscribe"

    def subscribe(session: Session, arguments: Arguments) -> object:
        subscriptions, names = session.subscriptions, arguments[1:]
        present = sum(kind is is_pattern for kind, _ in subscriptions)
        try:
            for name in names:
                check(session, name)
            if present + len(names) > most:
                raise WrongRequest(Refused(b"ERR a client can %b to at most %d names" % (word, most)))
        except WrongRequest:
            if not subscriptions:
                session.block = REFUSED_SUBSCRIBE
            raise
        begun, replies = object(), b""
        for name in names:
            subscriptions.setdefault((is_pattern, name), begun)
            replies += _message(session.formats, word, name, len(subscriptions))
        session.restrict()
        notifier = session.context.notifier

        def begin(_: object) -> object:
            for name in names:
                # Unless the client has unsubscribed or left by now.
                if session.subscriptions.get((is_pattern, name)) is begun:
                    notifier.add(session, is_pattern, name)
            return Raw(replies)

        def fail(failure: Failure) -> Failure:
            """Close the connection after the error. Clients then subscribe again, and perhaps at another server."""
            session.is_closing = True
            return failure

        return InOrder(lambda: bytes([Query.SIZE]), begin, fail, is_read=True)

    return subscribe


def _unsubscribing(is_pattern: bool) -> Callable[[Session, Arguments], object]:
    word = b"punsubscribe" if is_pattern else b"unsubscribe"

    def unsubscribe(session: Session, arguments: Arguments) -> object:
        subscriptions, replies = session.subscriptions, b""
        names = arguments[1:] or [name for kind, name in subscriptions if kind is is_pattern]
        for name in names:
            if subscriptions.pop((is_pattern, name), None) is not None:
                session.context.notifier.remove(session, is_pattern, name)
            replies += _message(session.formats, word, name, len(subscriptions))
        session.restrict()
        return Raw(replies or _message(session.formats, word, None, len(subscriptions)))

    return unsubscribe


subscribe, psubscribe = _subscribing(is_pattern=False), _subscribing(is_pattern=True)
unsubscribe, punsubscribe = _unsubscribing(is_pattern=False), _unsubscribing(is_pattern=True)

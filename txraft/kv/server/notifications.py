"""
Keyspace notifications: SUBSCRIBE, PSUBSCRIBE, UNSUBSCRIBE and PUNSUBSCRIBE.

Each server notifies its own subscribers of the changes that it applies, in log order. A change produces one message on
its key's channel, `__keyspace@0__:KEY`, and one on its event's channel, `__keyevent@0__:EVENT`.

A subscription starts with a linearizable read. So a server that is still applying old entries, for example after a
restart, sends no messages for them. It also means that every change for which the client gets no message is visible to
its reads after the SUBSCRIBE reply. If a server skips changes because it installs a snapshot, it disconnects its
subscribers, which then subscribe and read again.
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
"""The limits on one client's channel and pattern subscriptions. Every change is matched against every pattern."""

MAX_EVENTS = 1_000_000
"""The maximum number of changes queued for notification. Beyond that, the server disconnects all subscribers."""

_Unsent = dict[int, tuple[Session, list[tuple[tuple[bool, bytes], int, Raw]]]]
"""Maps a session id to the session and its pending messages, each as (subscription, RESP version, message)."""


class Subscriber(Protocol):
    """The interface of a client connection that `Notifier` uses."""

    def push(self, messages: Sequence[Raw]) -> None:
        """Send `messages`, after the replies to all requests received so far."""

    def drop(self, reason: str) -> None:
        """Close the connection now."""


class Notifier:
    """
    Sends keyspace notifications to the subscribers of one server.

    :param turn: limits how long sending may block the reactor.
    :param clients: the connections, by session id.
    :param is_quarantined: returns whether this server's state differs from the other servers', so that its changes may
        be wrong.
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
        # For each channel or pattern, the subscribed sessions by id.
        self._channels: dict[bytes, dict[int, Session]] = {}
        self._patterns: dict[bytes, dict[int, Session]] = {}
        self._matchers: dict[bytes, Callable[[bytes], object]] = {}
        self._events: deque[tuple[bytes, bytes]] = deque()
        self._unsent: _Unsent = {}
        self._is_waiting = False
        self._has_skipped = False
        machine.on_restored = self._skip

    def add(self, session: Session, is_pattern: bool, name: bytes) -> None:
        """Subscribe `session` to a channel, or to all channels that match a pattern."""
        (self._patterns if is_pattern else self._channels).setdefault(name, {})[session.id] = session
        if is_pattern:
            self._matchers[name] = glob_matcher(name)
        self._machine.notify = self._take

    def remove(self, session: Session, is_pattern: bool, name: bytes) -> None:
        """Unsubscribe `session` from a channel or pattern. Do nothing if it isn't subscribed."""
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
        """Queue a change to a key. Subscribers are notified in a later reactor turn, because `apply` is running now."""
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
        """Send the messages for the queued changes until this turn's time slice is used up, and reschedule the rest."""
        self._is_waiting = False
        if self._has_skipped or self._is_quarantined() or len(self._events) > MAX_EVENTS:
            self._drop_all()
        if not self._unsent:
            self._make_messages(self._unsent)
        while self._unsent:
            session, messages = self._unsent.popitem()[1]
            # The messages may be from an earlier turn, and the client may since have unsubscribed or disconnected.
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
            self._clients[session_id].drop("this server has skipped changes, so it can't send their notifications")

    def _ids(self, names: dict[bytes, dict[int, Session]]) -> list[int]:
        return [session_id for sessions in names.values() for session_id in sessions]

    def _publish(self, channel: bytes, text: bytes, messages: _Unsent) -> None:
        """Add `text` to `messages` for each session that is subscribed to `channel`, directly or by a pattern."""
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
    """Encode a pub/sub message: as a push in RESP3, and as an array in RESP2."""
    head = b">%d\r\n" if formats is RESP3 else b"*%d\r\n"
    return head % len(parts) + b"".join(formats[type(part)](part) for part in parts)


# -- the commands


def _check_channel(session: Session, channel: bytes) -> None:
    """Raise `WrongRequest` unless `channel` is a keyspace or keyevent channel whose name is within the key limit."""
    if not channel.startswith((KEYSPACE, KEYEVENT)):
        raise WrongRequest(_NO_CHANNEL)
    check_key(session.context.limits, channel[len(KEYSPACE) :])


def _check_pattern(session: Session, pattern: bytes) -> None:
    """Raise `WrongRequest` if `pattern` is too long, or can't match any keyspace or keyevent channel."""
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
                # Skip the name if the client has unsubscribed or disconnected in the meantime.
                if session.subscriptions.get((is_pattern, name)) is begun:
                    notifier.add(session, is_pattern, name)
            return Raw(replies)

        def fail(failure: Failure) -> Failure:
            """Close the connection after the error reply, so that the client subscribes again, perhaps elsewhere."""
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

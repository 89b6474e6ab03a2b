"""
What users may do: the rights of a user against the table of commands.

`refusal` decides it for each request of a client and, within a script, for each call of `redis.call`. There it runs on
every server, so its answers may only change with the version of the state machine.

While the cluster has no users, nothing here is called.
"""

from __future__ import annotations

from collections.abc import Sequence

from txraft.kv.server.connection import Session
from txraft.kv.server.notifications import KEYSPACE
from txraft.kv.store.commands import Command, Kind, find_command
from txraft.kv.store.resp import Request
from txraft.kv.store.values import Refused, parse_integer
from txraft.sessions.users import DEFAULT, User

NO_AUTH = Refused(b"NOAUTH Authentication required.")
NO_HELLO = Refused(
    b"NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> option "
    b"can be used to authenticate the client and select the RESP protocol version at the same time"
)
WRONG_PASSWORD = Refused(b"WRONGPASS invalid username-password pair or user is disabled.")
NO_KEY = Refused(b"NOPERM this user has no permissions to access one of the keys used as arguments")
NO_CHANNEL = Refused(b"NOPERM this user has no permissions to access one of the channels used as arguments")
NO_LOGIN_NOW = Refused(b"ERR AUTH is not supported in a transaction, or with subscriptions")

_EARLY = frozenset(
    ("client", "cluster", "command", "config", "echo", "hello", "info", "ping", "quit", "role", "select")
)
"""A server answers these also before it knows the users, because they say how it is."""

_SCRIPTS = ("eval", "eval_ro", "evalsha", "evalsha_ro")
"""A script needs no right to write. What it does is checked as it runs."""


def refusal(user: User, command: Command, arguments: Sequence[bytes]) -> Refused | None:
    """Return why `user` may not use a command with these arguments, or None. They have a valid number."""
    if not user.is_limited:
        return None
    if not user.may_run_scripts and command.name in (*_SCRIPTS, "script"):
        return _no_command(command)
    # SCRIPT is a write, but loading a script changes no key.
    is_harmless = command.name in _SCRIPTS or (command.name == "script" and arguments[1].upper() != b"FLUSH")
    if command.kind is Kind.WRITE and not user.may_write and not is_harmless:
        return _no_command(command)
    if not user.prefix or is_harmless:
        return None
    if command.name in ("subscribe", "psubscribe"):
        is_pattern = command.name == "psubscribe"
        channels = [_literal(name) if is_pattern else name for name in arguments[1:]]
        return None if _all_begin_with(KEYSPACE + user.prefix, channels) else NO_CHANNEL
    if command.kind is Kind.SEARCH:
        pattern = arguments[1] if command.name == "keys" else _pattern_of_scan(arguments)
        return None if _literal(pattern).startswith(user.prefix) else NO_KEY
    if command.keys[0]:
        return None if _all_begin_with(user.prefix, command.keys_in(arguments)) else NO_KEY
    # DBSIZE says no more than INFO. Any other command without keys is about all of them.
    return None if command.kind is Kind.LOCAL or command.name == "dbsize" else _no_command(command)


def _no_command(command: Command) -> Refused:
    return Refused(b"NOPERM this user has no permissions to run the '%b' command" % command.name.encode())


def _all_begin_with(prefix: bytes, names: Sequence[bytes]) -> bool:
    return all(name.startswith(prefix) for name in names)


def _pattern_of_scan(arguments: Sequence[bytes]) -> bytes:
    """Return the pattern of SCAN; empty if there is none. If there are several, the last one counts."""
    options = zip(arguments[2::2], arguments[3::2], strict=False)
    return next((value for name, value in reversed([*options]) if name.upper() == b"MATCH"), b"")


def _literal(pattern: bytes) -> bytes:
    """Return the text with which everything begins that matches a pattern."""
    text, at = bytearray(), 0
    while at < len(pattern) and pattern[at] not in b"*?[":
        at += pattern[at] == 0x5C and at + 1 < len(pattern)
        text.append(pattern[at])
        at += 1
    return bytes(text)


def may_change_user(request: Request) -> bool:
    """Return False if the client's user is certainly still the same after this request."""
    return not isinstance(request, list) or request[0].upper() in (b"AUTH", b"HELLO", b"RESET")


def login_of(arguments: Sequence[bytes]) -> tuple[str, bytes] | None:
    """Return the user and the password if the request is a valid AUTH, or HELLO with AUTH. None: it is neither."""
    name, found = arguments[0].upper(), None
    if name == b"AUTH" and len(arguments) in (2, 3):
        found = arguments[1:] if len(arguments) == 3 else [DEFAULT.encode(), arguments[1]]
    elif name == b"HELLO" and len(arguments) > 4 and parse_integer(arguments[1]) in (2, 3):
        at = _place_of_auth(arguments)
        found = arguments[at + 1 : at + 3] if at else None
    return (found[0].decode("utf-8", "replace"), found[1]) if found else None


def without_login(arguments: Sequence[bytes]) -> list[bytes]:
    """Return a HELLO with AUTH as one without."""
    at = _place_of_auth(arguments)
    return [*arguments[:at], *arguments[at + 3 :]]


def _place_of_auth(arguments: Sequence[bytes]) -> int:
    """Return where the option AUTH of HELLO is, or 0."""
    at = 2
    while at < len(arguments) and arguments[at].upper() == b"SETNAME":
        at += 2
    return at if arguments[at : at + 1] and arguments[at].upper() == b"AUTH" and at + 2 < len(arguments) else 0


def is_early(arguments: Sequence[bytes]) -> bool:
    """Return whether a server answers this request also before it knows the users."""
    command = find_command(arguments[0])
    return command is None or command.name in _EARLY


def check(session: Session, arguments: Sequence[bytes]) -> Refused | None:
    """Return why a client may not send this request now, or None if it may, or if the request is wrong anyway."""
    command = find_command(arguments[0])
    if command is None or len(arguments) not in command.counts or command.name in ("auth", "quit", "reset"):
        return None
    if session.user is None and command.name == "hello":
        is_wrong = len(arguments) > 1 and parse_integer(arguments[1]) not in (2, 3)
        return None if is_wrong else NO_HELLO
    if session.user is None:
        return NO_AUTH
    return refusal(session.user, command, arguments)

"""
Authentication with AUTH and HELLO, and the commands that a client may send before it has logged in.

The permissions of users are checked in `txraft.kv.store.access`.
"""

from __future__ import annotations

from collections.abc import Sequence

from txraft.kv.server.connection import Session
from txraft.kv.server.parser import Request
from txraft.kv.store.access import refusal
from txraft.kv.store.commands import find_command
from txraft.kv.store.values import Refused, parse_integer
from txraft.sessions.users import DEFAULT

NO_AUTH = Refused(b"NOAUTH Authentication required.")
NO_HELLO = Refused(
    b"NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> option "
    b"can be used to authenticate the client and select the RESP protocol version at the same time"
)
WRONG_PASSWORD = Refused(b"WRONGPASS invalid username-password pair or user is disabled.")
NO_LOGIN_NOW = Refused(b"ERR AUTH is not supported in a transaction, or with subscriptions")

_ALLOWED_BEFORE_USERS = frozenset(
    ("client", "cluster", "command", "config", "echo", "hello", "info", "ping", "quit", "role", "select")
)
"""Commands that a server answers even before it has loaded the cluster's users, because they report its status."""


def may_change_user(request: Request) -> bool:
    """Return whether the request might change the connection's user: AUTH, HELLO, RESET, or any unparsed line."""
    return not isinstance(request, list) or request[0].upper() in (b"AUTH", b"HELLO", b"RESET")


def login_of(arguments: Sequence[bytes]) -> tuple[str, bytes] | None:
    """Return the user name and password from a valid AUTH or HELLO ... AUTH request, or None for other requests."""
    name, found = arguments[0].upper(), None
    if name == b"AUTH" and len(arguments) in (2, 3):
        found = arguments[1:] if len(arguments) == 3 else [DEFAULT.encode(), arguments[1]]
    elif name == b"HELLO" and len(arguments) > 4 and parse_integer(arguments[1]) in (2, 3):
        at = _place_of_auth(arguments)
        found = arguments[at + 1 : at + 3] if at else None
    return (found[0].decode("utf-8", "replace"), found[1]) if found else None


def without_login(arguments: Sequence[bytes]) -> list[bytes]:
    """Return the arguments of a HELLO request with its `AUTH user password` option removed."""
    at = _place_of_auth(arguments)
    return [*arguments[:at], *arguments[at + 3 :]]


def _place_of_auth(arguments: Sequence[bytes]) -> int:
    """Return the position of the AUTH option in the arguments of HELLO, or 0 if there is no complete AUTH option."""
    at = 2
    while at < len(arguments) and arguments[at].upper() == b"SETNAME":
        at += 2
    return at if arguments[at : at + 1] and arguments[at].upper() == b"AUTH" and at + 2 < len(arguments) else 0


def is_allowed_before_users(arguments: Sequence[bytes]) -> bool:
    """Return whether the server can answer this request before it has loaded the cluster's users."""
    command = find_command(arguments[0])
    return command is None or command.name in _ALLOWED_BEFORE_USERS


def check(session: Session, arguments: Sequence[bytes]) -> Refused | None:
    """
    Return the error reply if the client must log in first, or if its user has no permission for this request.

    Return None if the request is allowed, or if it is malformed and will be rejected later anyway.
    """
    command = find_command(arguments[0])
    if command is None or len(arguments) not in command.counts or command.name in ("auth", "quit", "reset"):
        return None
    if session.user is None and command.name == "hello":
        is_wrong = len(arguments) > 1 and parse_integer(arguments[1]) not in (2, 3)
        return None if is_wrong else NO_HELLO
    if session.user is None:
        return NO_AUTH
    return refusal(session.user, command, arguments)

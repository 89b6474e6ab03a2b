"""
Checks Redis commands against a user's permissions.

`refusal` is called for each client request, and for each `redis.call` in a script. In a script it runs on every server,
so its results may change only with a new version of the state machine.

While the cluster has no users, nothing here is called.
"""

from __future__ import annotations

from collections.abc import Sequence

from txraft.kv.store.commands import EVALS, Command, Kind
from txraft.kv.store.values import Refused
from txraft.sessions.users import User

KEYSPACE = b"__keyspace@0__:"
"""The prefix of a key's notification channel. The key's name follows it."""

NO_KEY = Refused(b"NOPERM this user has no permissions to access one of the keys used as arguments")
NO_CHANNEL = Refused(b"NOPERM this user has no permissions to access one of the channels used as arguments")


def refusal(user: User, command: Command, arguments: Sequence[bytes]) -> Refused | None:
    """
    Return the NOPERM error if `user` may not run `command` with these arguments, and otherwise None.

    The caller must already have checked the number of arguments.
    """
    if not user.is_limited:
        return None
    if not user.may_run_scripts and command.name in (*EVALS, "script"):
        return _no_command(command)
    # What a script does is checked as it runs. SCRIPT is a write, but loading a script changes no key.
    is_harmless = command.name in EVALS or (command.name == "script" and arguments[1].upper() != b"FLUSH")
    if command.kind is Kind.WRITE and not user.may_write and not is_harmless:
        return _no_command(command)
    if not user.prefix or is_harmless:
        return None
    if command.name in ("subscribe", "psubscribe"):
        is_pattern = command.name == "psubscribe"
        channels = [_literal_prefix(name) if is_pattern else name for name in arguments[1:]]
        return None if _all_begin_with(KEYSPACE + user.prefix, channels) else NO_CHANNEL
    if command.kind is Kind.SEARCH:
        pattern = arguments[1] if command.name == "keys" else _pattern_of_scan(arguments)
        return None if _literal_prefix(pattern).startswith(user.prefix) else NO_KEY
    if command.keys[0]:
        return None if _all_begin_with(user.prefix, command.keys_in(arguments)) else NO_KEY
    # DBSIZE reveals no more than INFO does. Any other command without key arguments concerns all keys.
    return None if command.kind is Kind.LOCAL or command.name == "dbsize" else _no_command(command)


def _no_command(command: Command) -> Refused:
    return Refused(b"NOPERM this user has no permissions to run the '%b' command" % command.name.encode())


def _all_begin_with(prefix: bytes, names: Sequence[bytes]) -> bool:
    return all(name.startswith(prefix) for name in names)


def _pattern_of_scan(arguments: Sequence[bytes]) -> bytes:
    """Return the pattern of SCAN; empty if there is none. If there are several, the last one counts."""
    options = zip(arguments[2::2], arguments[3::2], strict=False)
    return next((value for name, value in reversed([*options]) if name.upper() == b"MATCH"), b"")


def _literal_prefix(pattern: bytes) -> bytes:
    """Return the literal prefix of a glob pattern: the unescaped text before its first wildcard."""
    text, at = bytearray(), 0
    while at < len(pattern) and pattern[at] not in b"*?[":
        at += pattern[at] == 0x5C and at + 1 < len(pattern)
        text.append(pattern[at])
        at += 1
    return bytes(text)

"""Formats log entries for operators, for `raftctl log` and the admin port."""

from __future__ import annotations

import re
from collections.abc import Callable

import attrs

from txraft import features
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.machine_extras import is_typed
from txraft.sessions import comparisons
from txraft.sessions.active_code import Activate
from txraft.sessions.table import Opening, decode_entry
from txraft.sessions.users import LETTER, UserChange
from txraft.util.masking import masked

Spell = Callable[[bytes], list[str]]
"""A function that formats a state machine's command, returning one string for each call in it."""

_UPGRADE_WITH_SECRET = re.compile(rb"(\xc0[\x80-\x8f].*\xa6secret\xc4)\x20.{32}", re.DOTALL)
"""A typed machine's `Upgrade` that ends with a secret. Decoding it would load `txraft.typed` in a plugin's server."""


def call_in(kind: EntryKind, data: bytes) -> str | None:
    """
    Format the typed class call in an entry, such as `deposit("ann", 20)`. Return None if the entry has no such call.

    A server with a different kind of state machine must not call this, since the imports would stall it.
    """
    return features.call_in(kind, data) if features.is_installed() else None


def packed_calls(kind: EntryKind, data: bytes) -> list[str]:
    """Format each call in a pack entry like `call_in`. Return an empty list for any other entry."""
    return features.packed_calls(kind, data) if features.is_installed() else []


def without_secrets(kind: EntryKind, data: bytes) -> bytes:
    """Return an entry's data without a user's password hash, the secret of `Machine.random`, or any `SecretStr`."""
    if kind is EntryKind.COMMAND and (upgrade := _UPGRADE_WITH_SECRET.fullmatch(data)):
        return upgrade[1] + b"\x06hidden"
    if kind is not EntryKind.SESSION or not data.startswith(LETTER):
        return masked(data)
    try:
        change, _ = UserChange.read(data)
    except ValueError:
        return LETTER
    return attrs.evolve(change, password=change.password and "hidden").encode()


def spelling_of(machine: object, plugin: object = None) -> Spell:
    """
    Return the function that formats this machine's commands as text.

    That function imports nothing, so it is safe to call in a forked child.
    """
    if callable(to_text := getattr(plugin, "command_to_text", None)):
        return lambda command: [_by_plugin(to_text, command)]
    if is_typed(machine):
        return features.Spelling(machine).spell
    if any(each.__module__.startswith("txraft.kv.") for each in type(machine).__mro__):
        return features.spell
    return lambda command: [_raw(command)]


def _raw(command: bytes) -> str:
    return command.decode(errors="backslashreplace") or '""'


def _by_plugin(to_text: Callable[[bytes], str], command: bytes) -> str:
    try:
        # JSON can't carry a lone surrogate, and an empty string would hide the entry.
        return _raw(str.encode(to_text(command), errors="backslashreplace") or command)
    except Exception as error:
        return f"{_raw(command)} (command_to_text failed with {type(error).__name__})"


def describe(kind: EntryKind, data: bytes, spell: Spell, with_routine: bool = True) -> list[str]:
    """
    Describe an entry of any kind, with one string per call. The strings may be long, and may contain control
    characters.

    :param with_routine: if False, return an empty list for txraft's routine entries, such as no-ops and comparisons.
    """
    try:
        if kind is EntryKind.COMMAND:
            return spell(without_secrets(kind, data))
        if kind is EntryKind.SESSION:
            entry = decode_entry(data)
            if isinstance(entry, UserChange):
                return [f"user {entry.kind.name.lower()} {entry.name}"]
            return ["open a session"] * with_routine if isinstance(entry, Opening) else spell(entry.command)
        if kind is EntryKind.CONFIGURATION:
            membership = Membership.decode(data)
            roles = zip(_ROLES, membership.roles, strict=True)
            lease = f"; read lease {membership.read_lease_ms} ms" if membership.read_lease_ms else ""
            return ["members: " + "; ".join(f"{name} {', '.join(ids)}" for name, ids in roles if ids) + lease]
        if kind is EntryKind.CHECK and data:
            return _of_replicas(data, with_routine)
    except Exception:
        # A client may have sent any bytes, and one entry must not hide the others.
        return [f"an entry of {len(data):,} bytes that can't be read"]
    return ["no command: a new leader, or a clock tick for timers or queries"] * with_routine


_ROLES = ("voters", "old voters", "learners", "next voters", "next learners")


def _of_replicas(data: bytes, with_routine: bool) -> list[str]:
    match entry := comparisons.decode(data):
        case Activate():
            return [f"activate code {entry.fingerprint} from entry {entry.first_index}"]
        case comparisons.Rebuild():
            return [f"rebuild {', '.join(entry.servers)}"]
        case comparisons.Announcement():
            return ["take timed snapshots for an early check"] * with_routine
        case comparisons.DigestReport():
            return [f"the digest of {entry.server_id} at entry {entry.index}"] * with_routine
    return ["compare the replicas"] * with_routine

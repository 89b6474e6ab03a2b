"""What operators see of an entry of the log, in `raftctl log` and at the admin port."""

from __future__ import annotations

import attrs

from txraft.core.log import EntryKind
from txraft.sessions.table import decode_entry
from txraft.sessions.users import LETTER, UserChange


def call_in(kind: EntryKind, data: bytes) -> str | None:
    """Return the command of a typed machine, such as `deposit("ann", 20)`. None if the entry has no such command."""
    from txraft.typed.calls.prefixes import REPAIR
    from txraft.typed.json.json_calls import show_call
    from txraft.typed.json.json_values import dumps, printable

    if kind is EntryKind.COMMAND and data.startswith(REPAIR):
        sql = data[len(REPAIR) :][:1000].decode(errors="replace")
        return f"raftctl sql --write {printable(dumps(sql).decode())}{'...' * (len(data) > len(REPAIR) + 1000)}"
    if kind is EntryKind.SESSION:
        try:
            return show_call(getattr(decode_entry(data), "command", b""))
        except ValueError:
            return None
    return show_call(data) if kind is EntryKind.COMMAND else None


def without_secrets(kind: EntryKind, data: bytes) -> bytes:
    """Return the data of an entry. In a change of a user, the word `hidden` replaces the hash of the password."""
    if kind is not EntryKind.SESSION or not data.startswith(LETTER):
        return data
    try:
        change, _ = UserChange.read(data)
    except ValueError:
        return LETTER
    return attrs.evolve(change, password=change.password and "hidden").encode()

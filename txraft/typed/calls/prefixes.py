"""
The prefixes that identify a typed machine's special log entries. All other entries are single calls.

No call starts with `UPGRADE`, so an old entry is never mistaken for a special one. `PACK` is the only special entry
that clients may send.
"""

UPGRADE = b"\xc0"
"""Prefix of an entry that activates versions. A msgpack map follows. See `txraft.typed.versions.schemas`."""

FROM_LEADER = UPGRADE + b"\xc0"
"""Prefix of an entry that calls the command of an `on_leader` method. The encoded call follows."""

SWITCH = UPGRADE + b"\xc2"
"""Prefix of an entry that starts or ends a migration. See `txraft.typed.versions.migration_entries`."""

FLOOR = UPGRADE + b"\xc3"
"""Prefix of an entry with the id of a restored or recovered cluster. See `txraft.typed.versions.token_floor`."""

REPAIR = UPGRADE + b"\xc4"
"""Prefix of an entry with an operator's SQL statement for the `Database`."""

PACK = UPGRADE + b"\xc5"
"""Prefix of an entry with a batch of calls from one client. See `txraft.typed.calls.packs`."""

SCRIPT = UPGRADE + b"\xc6"
"""Prefix of an entry with an operator's SQL script. See `txraft.typed.versions.scripts`."""


def is_upgrade(entry: bytes) -> bool:
    """Return whether a log entry activates versions, and isn't one of the other entries that start with `UPGRADE`."""
    return entry.startswith(UPGRADE) and not entry.startswith((FROM_LEADER, SWITCH, FLOOR, REPAIR, PACK, SCRIPT))

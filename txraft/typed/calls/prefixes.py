"""
The first bytes of a typed machine's special entries. All other entries are single calls.

No call begins with `UPGRADE`, so an old entry is never mistaken for a special one. Clients may send only a `PACK`.
"""

UPGRADE = b"\xc0"
"""A msgpack map follows, which activates versions. See `txraft.typed.versions.schemas`."""

FROM_LEADER = UPGRADE + b"\xc0"
"""A call follows, of the command that belongs to an `on_leader` method."""

SWITCH = UPGRADE + b"\xc2"
"""The beginning or the end of a migration follows. See `txraft.typed.versions.migration_entries`."""

FLOOR = UPGRADE + b"\xc3"
"""The id of a restored or recovered cluster follows. See `txraft.typed.versions.token_floor`."""

REPAIR = UPGRADE + b"\xc4"
"""An operator's SQL statement for the `Database` follows."""

PACK = UPGRADE + b"\xc5"
"""Several calls of one client follow. See `txraft.typed.calls.packs`."""

SCRIPT = UPGRADE + b"\xc6"
"""An operator's SQL script follows. See `txraft.typed.versions.scripts`."""

"""A shop whose migration gives the members of an enum other values."""

OLD = """
import enum
from dataclasses import dataclass, field
from uuid import UUID, uuid4

from txraft import Machine, command, migration, query
from txraft.parts import Jobs

Status = enum.Enum("Status", "NEW PAID CANCELLED")


@dataclass
class Change:
    statuses: dict[str, list[Status | None]]


@dataclass
class Note:
    text: str


class Shop(Machine):
    status: Status = Status.NEW
    mails: Jobs[Status]

    @command
    def set(self, status: Status = Status.PAID, large: int = 0) -> str:
        self.status = status
        return status.name

    @command
    def change(self, change: Change) -> str:
        return self.set(change.statuses["a"][0])

    @command
    def note(self, note: Note) -> str:
        return note.text

    @query
    def get(self) -> Status:
        return self.status

    @query
    def name(self) -> str:
        return self.status.name
"""

MIGRATION = """
    @migration
    def from_version_1(self, old: {module}.Shop) -> None:
        self.status = Status[old.status.name]
        self.mails.migrate_from(old.mails, lambda status: Status[status.name])
"""
SWAPPED, INSERTED = "NEW CANCELLED PAID", "NEW HELD PAID CANCELLED"


def new_source(members, old_module="", version=2):
    """Return the class with these members. Without `old_module`, it has no migration."""
    source = OLD.replace("NEW PAID CANCELLED", members) + f"\n    version = {version}\n"
    return f"import {old_module}\n{source}{MIGRATION.format(module=old_module)}" if old_module else source

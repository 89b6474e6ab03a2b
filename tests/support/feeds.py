"""A class with a feed, and its later releases."""

from __future__ import annotations

from dataclasses import dataclass, field

from txraft import Machine, command, migration, query
from txraft.parts import Feed, Locks


@dataclass
class Change:
    name: str
    owners: list[str] = field(default_factory=list)


class Bare(Machine):
    locks: Locks


class Leases(Bare):
    version = 2
    changes: Feed[Change] = Feed(max_events=5)
    owners: list[str]

    @command
    def add(self, *, names: list[str], fails: bool = False) -> list[int]:
        numbers = [self.changes.append(Change(name, self.owners)) for name in names]
        if fails:
            raise KeyError("on purpose")
        return numbers

    @command
    def own(self, owner: str) -> None:
        self.owners.append(owner)

    @command
    def limit(self, max_events: int, fails: bool = False) -> None:
        self.changes.set_limits(max_events)
        if fails:
            raise KeyError("on purpose")

    @query
    def everything(self) -> tuple[list[str], int]:
        return self.owners, self.changes.last_number()


@dataclass
class Renamed:
    title: str


class Converted(Bare):
    version = 3
    changes: Feed[Renamed] = Feed(max_events=5)

    @migration(drop=["owners"])
    def from_version_2(self, old: Leases) -> None:
        self.changes.migrate_from(old.changes, lambda change: Renamed(change.name))

    @command
    def announce(self, title: str) -> int:
        return self.changes.append(Renamed(title))


class Dropped(Bare):
    version = 3

    @migration(drop=["changes", "owners"])
    def from_version_2(self, old: Leases) -> None: ...


class Returned(Leases):
    version = 4
    migrated_from = 2


for each in (Bare, Converted, Dropped, Returned):
    each.__name__ = "Leases"

"""Who holds which lease, with a feed of every change."""

from dataclasses import dataclass

from txraft import Machine, command
from txraft.parts import Feed


@dataclass
class Change:
    name: str
    owner: str | None


class Leases(Machine):
    owners: dict[str, str]
    changes: Feed[Change] = Feed(max_events=100_000)

    @command
    def take(self, name: str, owner: str) -> bool:
        """Take a lease if it is free. Return whether `owner` holds it."""
        if name not in self.owners:
            self.owners[name] = owner
            self.changes.append(Change(name, owner))
        return self.owners[name] == owner

    @command
    def release(self, name: str) -> None:
        if self.owners.pop(name, None) is not None:
            self.changes.append(Change(name, None))

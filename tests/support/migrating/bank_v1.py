"""Version 1 counts whole dollars."""

import enum
from dataclasses import dataclass

from txraft import Machine, command, query
from txraft.parts import Jobs, Locks


class Refused(Exception):
    pass


class Kind(enum.Enum):
    PRIVATE = "private"


@dataclass
class Owner:
    name: str
    kind: Kind


class Bank(Machine):
    balances: dict[str, int]
    owners: dict[str, Owner]
    newest: Owner | None
    mails: Jobs[str]
    locks: Locks

    @command
    def deposit(self, name: str, amount: int) -> int:
        if amount < 0:
            raise Refused(amount)
        self.newest = self.owners.setdefault(name, Owner(name, Kind.PRIVATE))
        self.balances[name] = self.balances.get(name, 0) + amount
        self.mails.put(name)
        return self.balances[name]

    @query
    def kind_of(self, name: str) -> str:
        return self.owners[name].kind.value

    @query
    def total(self) -> int:
        return sum(self.balances.values())

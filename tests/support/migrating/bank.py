"""Version 2 counts cents, refuses large deposits, and has other payloads of jobs."""

import enum
from dataclasses import dataclass

from tests.support.migrating import bank_v1
from txraft import Machine, command, migration, query
from txraft.parts import Jobs, Locks


class Refused(Exception):
    pass


class Kind(enum.Enum):
    PRIVATE = "private"
    COMPANY = "company"


@dataclass
class Owner:
    name: str
    kind: Kind
    email: str = ""


@dataclass
class Mail:
    to: str
    subject: str


class Bank(Machine):
    version = 2
    cents: dict[str, int]
    owners: dict[str, Owner]
    newest: Owner | None
    mails: Jobs[Mail]
    locks: Locks

    @migration
    def from_version_1(self, old: bank_v1.Bank) -> None:
        self.cents = {name: 100 * amount for name, amount in old.balances.items()}
        self.mails.migrate_from(old.mails, lambda name: Mail(name, "hello"))

    @command
    def deposit(self, name: str, amount: int) -> int:
        if not 0 <= amount <= 1000:
            raise Refused(amount)
        self.newest = self.owners.setdefault(name, Owner(name, Kind.PRIVATE))
        self.cents[name] = self.cents.get(name, 0) + 100 * amount
        self.mails.put(Mail(name, "thanks"))
        return self.cents[name] // 100

    @query
    def kind_of(self, name: str | None) -> str:
        return self.owners[name or ""].kind.value

    @query
    def total_cents(self) -> int:
        return sum(self.cents.values())

"""The class that release 0.6 deployed in `extended`. It adds an attribute. Never change it."""

import mill

from txraft import command
from txraft.parts import Database

SCHEMA = mill.SCHEMA.replace("amount INTEGER", "amount INTEGER CHECK (amount < 100)")


class Mill(mill.Mill):
    version = 2
    db: Database = Database(SCHEMA + "CREATE TABLE tags (name TEXT);")
    conversions: int = 0

    @command
    def convert(self) -> str:
        self.conversions += 1
        return super().convert()

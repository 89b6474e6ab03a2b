"""A machine with jobs and locks. In a file of tests, each server would import and trace pytest, too."""

from __future__ import annotations

from txraft import Machine, command
from txraft.parts import Jobs, Locks


class Shop(Machine):
    mails: Jobs[str]
    locks: Locks

    @command
    def put_all(self, payloads: list[str]) -> None:
        for payload in payloads:
            self.mails.put(payload, attempts=1 if payload == "poison" else 5)

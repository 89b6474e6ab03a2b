"""
The bank of `examples/bank` on PySyncObj, for `compare.py`. Each server is a process that runs this file.

PySyncObj has no client, so the leader's own process makes the calls. It writes a journal, but never syncs it.
`SyncedBank` adds that. It has no TLS either, but encrypts each message with Fernet if it has a `password`.
"""

from __future__ import annotations

import contextlib
import json
import logging
import secrets
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

import pysyncobj

from benchmarks.support import callers
from benchmarks.support.load import Result
from benchmarks.support.servers import DEADLINE_S, free_ports

SETTINGS: list[dict[str, Any]] = [
    {"appendEntriesUseBatch": False, "autoTickPeriod": 0.001, "appendEntriesPeriod": 0.01},
    {"appendEntriesUseBatch": True, "autoTickPeriod": 0.001, "appendEntriesPeriod": 0.001},
    {"appendEntriesUseBatch": True, "autoTickPeriod": 0.0002, "appendEntriesPeriod": 0.0002},
]
"""The best one depends on the load. With its defaults, a call waits for up to 0.1 s."""


@contextlib.contextmanager
def cluster(settings: dict[str, Any], syncs: bool, encrypts: bool = False) -> Iterator[callers.Callers]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    settings = settings | ({"password": secrets.token_hex()} if encrypts else {})
    shared = [json.dumps(settings), json.dumps(syncs)]
    with callers.running(__file__, [[*shared, own, *sorted({*addresses} - {own})] for own in addresses]) as processes:
        yield callers.Callers(processes)


class Bank(pysyncobj.SyncObj):
    def __init__(self, settings: dict[str, Any], own: str, others: list[str]) -> None:
        files = {"journalFile": f"{own}.journal", "fullDumpFile": f"{own}.dump"}
        super().__init__(own, others, pysyncobj.SyncObjConf(**files, connectionRetryTime=0.1, **settings))
        self.balances: dict[str, int] = {}

    @pysyncobj.replicated
    def deposit(self, account: str, amount: int) -> int:
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    def check_encryption(self) -> None:
        """With a password, check that each connection to another server encrypts."""
        connections = self._SyncObj__transport._connections.values()
        if self.conf.password and not (connections and all(connection.encryptor for connection in connections)):
            raise RuntimeError("PySyncObj has a password, but doesn't encrypt each connection")


class SyncedBank(Bank):
    """
    Syncs the journal once for each batch, as late as Raft allows. It overrides private methods of PySyncObj 0.3.17.

    A follower syncs before it acknowledges entries. The leader syncs after it has sent them, so the disks work at the
    same time. Term, vote and dumps stay unsynced.
    """

    def __init__(self, settings: dict[str, Any], own: str, others: list[str]) -> None:
        # PySyncObj leaves attributes out of its dumps if they exist before its own __init__.
        self._synced_index, self._has_sent = 0, False
        super().__init__(settings, own, others)
        self.addOnTickCallback(self._sync_what_was_sent)

    def _sync(self) -> None:
        if (index := self._SyncObj__getCurrentLogIndex()) != self._synced_index:
            self._SyncObj__raftLog.flush()
            self._synced_index = index

    def _sync_what_was_sent(self) -> None:
        if self._has_sent:
            self._has_sent = False
            self._sync()

    def _SyncObj__sendAppendEntries(self) -> None:
        super()._SyncObj__sendAppendEntries()
        self._has_sent = True

    def _SyncObj__sendNextNodeIdx(self, *args: object, **kwargs: object) -> None:
        self._sync()
        super()._SyncObj__sendNextNodeIdx(*args, **kwargs)


def _closed_loop(bank: Bank, operations: int, in_flight: int) -> Result:
    latencies: list[float] = []
    numbers, finished = iter(range(operations)), threading.Event()

    def deposit() -> None:
        def done(result: object, error: int) -> None:
            assert error == pysyncobj.FAIL_REASON.SUCCESS, error
            latencies.append(time.perf_counter() - asked)
            if len(latencies) == operations:
                finished.set()
            deposit()

        if (number := next(numbers, None)) is not None:
            asked = time.perf_counter()
            bank.deposit(f"account{number % 1000}", 20, callback=done)

    bank.check_encryption()
    began = time.perf_counter()
    for _ in range(in_flight):
        deposit()
    if not finished.wait(DEADLINE_S):
        raise TimeoutError("PySyncObj hasn't answered all calls")
    return Result(operations, time.perf_counter() - began, sorted(latencies))


if __name__ == "__main__":
    # With these settings, it logs many errors about entries that it truncates.
    logging.disable()
    server = (SyncedBank if json.loads(sys.argv[2]) else Bank)(json.loads(sys.argv[1]), sys.argv[3], sys.argv[4:])
    for line in sys.stdin:
        callers.answer(_closed_loop(server, *map(int, line.split())) if server._isLeader() else None)

"""
Today's code opens a data directory in which a `Database` of release 0.11 has running sums.

A real server wrote data/0.11/ledger_sums.tar.xz, and was killed. Its snapshot has 30 bookings and the sums of their
tables. Only its log has the rest: a deletion, a booking, an operator's script, a check, and a last booking.

This file is never made again. If a test fails, servers in production lose data or raise false alarms after an upgrade.
"""

from __future__ import annotations

import pathlib
import runpy

import pytest

from tests.releases.replaying import replay, unpack
from tests.releases.serving import assert_verified, serve
from tests.support.processes import DEADLINE_S
from tests.support.summed import check, documented_digests
from txraft.client import connect

pytestmark = pytest.mark.gate

ARCHIVE = pathlib.Path(__file__).parent / "data" / "0.11" / "ledger_sums.tar.xz"
SERVER_ID = "127.0.0.1:15001"
SNAPSHOT_INDEX = 37
BALANCES = {"ann": 265, "di": 7, "zoë": 155}
BOOKINGS = [(at, "zoë" if at % 3 else "ann", at) for at in range(1, 31) if at % 3 != 1]
BOOKINGS += [(31, "ann", 100), (32, "di", 7)]
ENTRIES = [(at, name, amount, 0 if at == 2 else amount / 4, name.encode()) for at, name, amount in BOOKINGS]
SUMS = {
    "accounts": "6bc370bd29dfb2c510977f2929491c9b",
    "entries": "19d9d5a45a21ec86e49966308ad4a97f",
    "sqlite_sequence": "4fdacb1f2395805ec1d5f91f87e9ee82",
}
"""What release 0.11 computes at the end of the log."""


def ledger_in(directory):
    return runpy.run_path(str(directory / "ledger.py"))["Ledger"]


@pytest.mark.parametrize("start", [SNAPSHOT_INDEX, 0], ids=["snapshot and log", "log alone"])
def test_a_replay_gives_the_rows_and_the_running_sums_without_a_scan(tmp_path, start):
    unpack(ARCHIVE, tmp_path, start)
    steps, state = replay(tmp_path / "data", ledger_in(tmp_path))
    assert min(map(int, steps)) == start + 1
    ledger, store = state.machine.machine, state.machine.transactions.store
    assert (ledger.balances(), ledger.entries()) == (BALANCES, ENTRIES)
    sums, scanned = check(store)
    assert ({name: digest.hex() for name, digest in sums.items()}, scanned) == (SUMS, {})
    assert sums == documented_digests(store)


@pytest.mark.process
def test_a_server_has_each_row_and_verifies_its_replay(tmp_path, stack):
    unpack(ARCHIVE, tmp_path)
    port = serve(tmp_path, stack, SERVER_ID, "ledger:Ledger")
    ledger = stack.enter_context(connect(ledger_in(tmp_path), f"127.0.0.1:{port}", timeout=DEADLINE_S))
    assert (ledger.balances(), ledger.entries()) == (BALANCES, ENTRIES)
    ledger.book("eve", 4)
    assert ledger.entries()[-1] == (33, "eve", 4, 1, b"eve")
    assert_verified(tmp_path, SNAPSHOT_INDEX)

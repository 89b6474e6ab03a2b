"""
Today's code opens a data directory in which release 0.10 has left a timed snapshot.

A real server wrote data/0.10/bakery_timed.tar.xz, and was killed. It ran the typed class of `bakery.py`, with
`max_replay_time=100ms`. Its regular snapshot has the first two orders, its timed one has most of the guests, and only
its log has the last orders.

This file is never made again. If a test fails, servers in production lose data after an upgrade.
"""

from __future__ import annotations

import pathlib

import pytest

from tests.releases import bakery
from tests.releases.replaying import unpack
from tests.releases.serving import output_of, serve
from tests.support.processes import RAFTCTL
from tests.support.rollouts import LOGGED_ALARM
from txraft.core.snapshot import Extra
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.snapshots import SnapshotDirectory

ARCHIVE = pathlib.Path(__file__).parent / "data" / "0.10" / "bakery_timed.tar.xz"
SERVER_ID = "127.0.0.1:15001"
REGULAR_INDEX, TIMED_INDEX = 9, 1445
ORDERS = dict.fromkeys(["ann", "bob", *(f"guest {number}" for number in range(1600)), "cy", "di"], 110)


def test_the_timed_snapshot_is_recognized_and_does_not_count_towards_snapshot_keep(tmp_path):
    unpack(ARCHIVE, tmp_path)
    files = FileSystem()
    directory = SnapshotDirectory(files, Syncs(files, enabled=False), str(tmp_path / "data/snapshots"), keep=1)
    directory.open()
    kept = [(each.meta.last_index, each.meta.extra) for each in directory.kept]
    assert kept == [(TIMED_INDEX, Extra(previous_index=REGULAR_INDEX, log_bytes=94721)), (REGULAR_INDEX, None)]


@pytest.mark.gate
@pytest.mark.parametrize("start", [TIMED_INDEX, REGULAR_INDEX], ids=["timed", "moved away"])
def test_a_server_has_each_order_and_can_go_back_before_the_timed_snapshot(tmp_path, stack, start):
    unpack(ARCHIVE, tmp_path, start)
    port = serve(tmp_path, stack, SERVER_ID, bakery.MACHINES["typed"], paths=[tmp_path / "site-packages"])
    client = bakery.client("typed", [port], stack)
    assert (client.order("eve"), client.book()) == (110, ORDERS | {"eve": 110})
    assert f"snapshot at {start}," in (tmp_path / "output").read_text()

    entry = output_of(tmp_path, *RAFTCTL, "log", "--from", "1", "--grep", "guest 500").split()[0]
    output_of(tmp_path, *RAFTCTL, "backup", "before", "--before", entry)
    backup = (tmp_path / "before").read_bytes()
    assert b"guest 499" in backup and b"guest 500" not in backup
    assert LOGGED_ALARM.findall((tmp_path / "output").read_text()) == []

"""What a restart costs for each entry, in Python calls and in memory. Neither may grow with the length of the log."""

from __future__ import annotations

import tracemalloc

import pytest

from tests.support.counting_calls import assert_within, counted, is_in, server_of
from tests.support.simulated_deployments import World, show_code
from tests.support.storage_cases import Server, run
from tests.support.tills import first
from tests.support.timed_worlds import CALM
from txraft.core.chain import CHAIN_START
from txraft.core.log import EntryKind, Log
from txraft.deploy import tracked_state
from txraft.deploy.verification import Verification


def account_of(frame):
    if is_in(frame, "txraft.storage", "txraft.formats"):
        return "reading"
    return "replaying" if server_of(frame) else None


def start_all(world):
    for name in world.ids:
        world.start(name)
    world.wait(lambda: all(node.raft.has_applied_own_term and node.raft.leader_id for node in world.cluster.running()))


def calls_of_a_restart(count, is_quiet, is_clean):
    """Age a cluster by single calls. If it `is_quiet`, a comparison follows each call. Count until all serve again."""
    world = World(log_keep_entries=5, **CALM)
    world.kill(*world.ids)
    world.cluster.segment_bytes = 1 << 18
    start_all(world)
    client = world.client()
    for _ in range(count):
        number = world.begin_sale(client, 1)
        world.wait(lambda: number in world.told)  # noqa: B023
        world.run(0.002)
        if is_quiet:
            checked = []
            world.cluster.leader().replicas.check().addCallback(checked.append)
            world.wait(checked.__len__)
    client.close()
    (world.stop if is_clean else world.kill)(*world.ids)
    with counted(account_of) as calls:
        start_all(world)
    world.check(first)
    return calls


@pytest.mark.full
@pytest.mark.parametrize(
    ("is_quiet", "is_clean", "budgets"),
    [(False, False, [15, 19]), (True, False, [84, 337]), (False, True, [5, 0])],
    ids=["crash", "quiet", "clean"],
)
def test_a_restart_stays_within_its_calls_for_each_command(is_quiet, is_clean, budgets, monkeypatch):
    """The budgets are for reading and replaying, on one server."""
    show_code(monkeypatch)
    # Count what a real server does. `CheckedVerification` would add a copy of its records for each event.
    monkeypatch.setattr(tracked_state, "Verification", Verification)
    few, *counts = (10, 30, 80) if is_quiet else (50, 150, 350)
    young = calls_of_a_restart(few, is_quiet, is_clean)
    for count in counts:
        aged = calls_of_a_restart(count, is_quiet, is_clean)
        found = [(aged[account] - young[account]) / (count - few) / 3 for account in ("reading", "replaying")]
        assert_within([*map(round, found)], budgets)


def test_an_entry_takes_less_than_100_bytes_beside_its_command_and_a_start_little_more():
    server, count, size = Server(segment_bytes=1 << 14), 5000, 60
    server.open()
    server.write(None, [run(1, [CHAIN_START], kind=EntryKind.NOOP)])
    for start in range(2, count + 2, 100):
        runs = [run(index, [b"x" * size], time_ms=10**12 + index) for index in range(start, start + 100)]
        server.finish(server.store.write(None, runs))
    server.crash()
    log = Log()
    tracemalloc.start()
    try:
        log.load(server.open().runs)
        kept_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert log.last_index == count + 1
    assert size < kept_bytes / count < size + 100
    assert peak_bytes / count < size + 160

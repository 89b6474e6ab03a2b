"""While the last server with the old code passes a slow state on, queries go on and commands wait."""

from datetime import timedelta

import pytest

from tests.support.machine_kinds import SELL
from tests.support.nodes import Outcome
from tests.support.simulated_api import Ports
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.switches import (
    LARGE_SALE,
    ask,
    before_switch,
    finish_switch,
    rollout_world,
    signal,
    since_signal,
    wait_for_exit,
)
from tests.support.tills import capped, first, locked
from txraft.api.connection import ANSWER_S
from txraft.client.calls import Goodbye
from txraft.client.driver import decode_watch
from txraft.core.change import Change
from txraft.errors import OutcomeUnknown, Quarantined, Unavailable

pytestmark = pytest.mark.gate

RECEIPTS = first.Till.all_receipts
SOLD = {0: 1, 1: 2, 2: 3}


def copying(**options):
    return before_switch(rollout_world(**options), snapshot_s=2, transfer_s=2, restore_s=2)


def comparing():
    return before_switch(rollout_world(has_copies=False), digest_s=6)


def with_session(world, *names, timeout_s=60):
    """Return a client that has sent a command, which leaves the receipts as they are."""
    client = world.client(names, timeout_s)
    ask(world, client, SELL, 2, 0, within_s=10)
    return client


def with_http(world):
    ports = Ports(world.cluster)
    for server in world.cluster.servers.values():
        ports.open(server)
    world.wait(lambda: all(each.host.logins.is_ready for each in ports.factories.values()))
    return ports


@pytest.mark.parametrize("prepare", [copying, comparing])
@pytest.mark.parametrize("has_session", [True, False])
def test_queries_pass_a_command_that_waits_for_the_new_code(prepare, has_session):
    world = prepare()
    client = with_session(world, "s3", "s1") if has_session else world.client(["s3", "s1"])
    number = signal(world).begin_sale(client, LARGE_SALE)
    for _ in range(10):
        world.run(0.5)
        assert ask(world, client, RECEIPTS, within_s=0.05) == SOLD
    world.wait(lambda: number in world.told, 5)
    assert ask(world, client, RECEIPTS) == {**SOLD, number: 1003}
    finish_switch(world)


@pytest.mark.parametrize("prepare", [copying, comparing])
def test_queries_through_a_standby_pass_another_clients_command(prepare):
    world = prepare()
    world.network.unreachable = {"s2", "s3"}
    reader = with_session(world, "s1")
    writer = with_session(world, "s1")
    number = signal(world).begin_sale(writer, LARGE_SALE)
    for _ in range(10):
        world.run(0.5)
        assert ask(world, reader, RECEIPTS, within_s=0.05) == SOLD
    world.wait(lambda: number in world.told, 5)
    assert ask(world, reader, RECEIPTS) == {**SOLD, number: 1003}


@pytest.mark.parametrize("name", ["s3", "s1"])
def test_http_queries_pass_a_command_that_waits_for_the_new_code(name):
    world = copying()
    ports = with_http(world)
    signal(world)
    selling = ports.connect(name).begin("POST", "/call/sell", {"number": 9, "amount": LARGE_SALE})
    for _ in range(10):
        world.run(0.5)
        assert len(ports.connect(name).begin("GET", "/call/all_receipts").wait(0.05).json) == len(SOLD)
    assert selling.wait(5).json == 1003


@pytest.mark.full
@pytest.mark.parametrize("name", ["s3", "s1"])
def test_an_http_command_that_outwaits_its_limit_is_not_done(name):
    world = before_switch(rollout_world(), snapshot_s=37)
    ports = with_http(world)
    signal(world)
    response = ports.connect(name).begin("POST", "/call/sell", {"number": 9, "amount": 1}).wait(36)
    assert response.problem == (503, "not_done")
    wait_for_exit(world)
    assert world.sell(1) == 4


def test_an_http_commands_wait_counts_from_its_arrival_in_the_queue():
    world = before_switch(rollout_world(), snapshot_s=ANSWER_S - 0.8)
    ports = with_http(world)
    signal(world)
    early = ports.connect("s3").begin("POST", "/call/sell", {"number": 9, "amount": 100})
    world.run(5)
    late = ports.connect("s3").begin("POST", "/call/sell", {"number": 10, "amount": 1})
    # Both leave the queue at the transfer, but only the late command has time left to wait for the successor.
    assert early.wait(ANSWER_S - 5).problem == (503, "not_done")
    assert late.wait(2).json == 4


def test_a_goodbye_stays_queued_after_its_timeout():
    world = copying()
    client = with_session(world, "s3", "s1")
    admission = signal(world).node("s3").admission
    outcomes = []
    client.call(SELL, (9, 100), {}, outcomes.append, timeout_s=Goodbye(1))
    world.wait(lambda: outcomes, 1.1)
    world.run(0.5)
    assert isinstance(outcomes[0], OutcomeUnknown)
    assert admission.waiting == 1
    assert ask(world, client, RECEIPTS, within_s=0.05) == SOLD


@pytest.mark.parametrize("has_session", [True, False])
def test_a_command_whose_time_is_up_is_withdrawn_and_never_executed(has_session):
    world = copying()
    client = with_session(world, "s3", "s1", timeout_s=2) if has_session else world.client(["s3", "s1"], 2)
    with pytest.raises(Unavailable, match="switches to changed code"):
        ask(signal(world), client, SELL, 9, 100, within_s=3)
    wait_for_exit(world)
    assert ask(world, client, SELL, 10, 1, within_s=2) == 4


def test_all_waiting_commands_are_refused_as_not_executed_at_the_transfer():
    world = copying()
    client = with_session(world, "s3", timeout_s=10)
    world.network.unreachable = {*world.ids}
    signal(world)
    # The end of this watch makes the client leave, so the commands must be refused before it.
    watched = []
    client.call(RECEIPTS, (), {}, watched.append, b"")
    world.wait(lambda: watched)
    client.call(RECEIPTS, (), {}, watched.append, decode_watch(RECEIPTS, watched[0])[1])
    outcomes = []
    for number in range(10, 60):
        client.call(SELL, (number, 1), {}, outcomes.append)
    world.wait(lambda: len(outcomes) == 50, 15)
    assert {*map(type, outcomes)} == {Unavailable}
    world.network.unreachable = set()
    assert world.sell(1) == 4


def test_a_caller_that_cannot_withdraw_is_refused_at_once():
    world = signal(copying())
    assert isinstance(Outcome(world.node("s3").open_session()).value, Quarantined)


def test_an_http_command_that_skips_the_queue_also_waits_for_the_new_code():
    world = copying()
    ports = with_http(world)
    signal(world)
    selling = ports.connect("s3").begin("POST", "/call/sell", {"number": 9, "amount": LARGE_SALE})
    selling.connection.readConnectionLost()
    assert selling.wait(10).json == 1003


def test_a_command_that_was_appended_before_the_signal_is_in_the_copy():
    world = copying()
    client = with_session(world, "s3", "s1")
    raft = world.node("s3").raft
    number = world.begin_sale(client, LARGE_SALE)
    world.wait(lambda: raft.log.last_index > raft.commit_index)
    signal(world).run(1)
    assert ask(world, client, RECEIPTS) == {**SOLD, number: 5003}
    finish_switch(world)
    assert len(since_signal(world, "snapshot", "s3")) == 1
    world.check(capped)


def test_a_command_that_a_learner_forwards_during_the_copy_waits_for_the_new_code():
    world = rollout_world(passive=1)
    world.start("s4", first)
    added = Outcome(world.cluster.elect().change_membership(Change(learners=("s4",))))
    world.wait(lambda: added.fired and world.serves("s4"))
    before_switch(world, snapshot_s=2, restore_s=2)
    world.network.unreachable = {*world.ids}
    client = with_session(world, "s4")
    number = signal(world).begin_sale(client, LARGE_SALE)
    world.wait(lambda: number in world.told, 10)
    assert (world.told[number], len(since_signal(world, "snapshot", "s3"))) == (1003, 1)


def test_a_lease_of_30_seconds_survives_the_switch():
    world = copying(code=locked)
    locks = locked.Till.locks
    client = world.network.client(60, locked.Till)
    token = ask(world, client, locks.acquire, "report", "ann", timedelta(seconds=30))
    # A holder renews after a third of its lease.
    world.run(10)
    signal(world)
    assert ask(world, client, locks.acquire, "report", "bob", within_s=10) is None
    assert ask(world, client, locks.acquire, "report", "ann") == token


def test_a_timer_that_is_due_during_the_copy_fires_once_at_the_successor():
    world = copying()
    assert world.sell(7) == 10
    wait_for_exit(signal(world))
    world.run(2)
    assert (world.sell(1), len(since_signal(world, "snapshot", "s3"))) == (12, 1)

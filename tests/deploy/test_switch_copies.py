"""The last server with the old code compares or copies its state, falls back on the other way, and leaves in time."""

import errno
from unittest import mock

import pytest

from tests.support.machine_kinds import HASHED, TYPED
from tests.support.nodes import Outcome
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.switches import (
    LARGE_SALE,
    STANDBYS,
    ask,
    before_switch,
    compare,
    finish_switch,
    last_stop,
    put_on_standby,
    rollout_world,
    signal,
    since_signal,
    start_changed,
    switch,
    wait_for_exit,
)
from tests.support.tills import capped, first, plain_hashed_tight, tabled
from txraft.core.log import EntryKind
from txraft.errors import Quarantined
from txraft.sessions import comparisons
from txraft.sessions.active_code import Activate
from txraft.testing.checks.machine_truth import Witness

pytestmark = pytest.mark.gate

COPIES = ("snapshot", 0)
COMPARES = ("digest", 0)


def steps(world):
    """Return the digests and snapshots that s3 has begun since the signal, each with the second of its start."""
    jobs = [*since_signal(world, "digest", "s3"), *since_signal(world, "snapshot", "s3")]
    jobs.sort(key=lambda job: job.began_at)
    return [(job.kind, int(job.began_at - last_stop(world).began_at)) for job in jobs]


def first_step(world):
    switch(world)
    return steps(world)[0]


def fail_snapshots(world, *names):
    for name in names:
        for number in range(1, 100):
            world.cluster.servers[name].disk.fail("create", number, errno.ENOSPC, under="/data/snapshots")


# -- the choice


def test_a_small_states_rollout_sends_no_snapshot():
    world = before_switch(rollout_world(), digest_s=0)
    assert first_step(world) == COMPARES
    assert last_stop(world).seconds < 2
    start_changed(world, "s3")
    world.check(capped)
    assert world.jobs_of("transfer") == []


@pytest.mark.parametrize(("digest_s", "step"), [(1.9, COMPARES), (2.1, COPIES)], ids=["quick", "slow"])
def test_attributes_are_copied_if_a_check_takes_over_2_seconds(digest_s, step):
    world = before_switch(rollout_world(), digest_s)
    assert first_step(world) == step
    assert len(world.jobs_of("transfer")) == (2 if step == COPIES else 0)


@pytest.mark.parametrize(("snapshot_s", "step"), [(2, COPIES), (6, COMPARES)], ids=["records", "files"])
def test_attributes_are_compared_if_they_are_as_slow_to_write_as_to_hash(snapshot_s, step):
    world = rollout_world()
    world.set_times("s3", snapshot_s=snapshot_s)
    taken = Outcome(world.node("s3").take_snapshot())
    world.wait(lambda: taken.fired)
    before_switch(world, digest_s=6, transfer_s=25 if step == COMPARES else 0)
    assert first_step(world) == step
    assert last_stop(world).seconds < 8 + snapshot_s


@pytest.mark.parametrize(("amount", "step"), [(1, COMPARES), (LARGE_SALE, COPIES)], ids=["equal", "different"])
def test_without_a_source_archive_only_standbys_that_have_differed_get_a_copy(amount, step):
    assert first_step(before_switch(rollout_world(has_copies=False), amount=amount)) == step


@pytest.mark.parametrize(("digest_s", "step"), [(14, COMPARES), (16, COPIES)], ids=["14", "16"])
def test_a_plugin_is_copied_if_a_check_takes_over_15_seconds(digest_s, step):
    assert first_step(before_switch(rollout_world(HASHED), digest_s)) == step


def test_a_state_that_is_mostly_a_database_is_compared(monkeypatch):
    monkeypatch.setattr(Witness, "txraft_files", property(lambda witness: witness._machine.txraft_files))
    world = rollout_world(code=tabled).with_other_hosts()
    world.node("s3").take_snapshot()
    assert first_step(before_switch(world)) == COMPARES
    assert world.jobs_of("transfer") == []


def test_with_an_alarm_the_server_compares():
    world = rollout_world().with_other_hosts()
    world.cluster.servers["s1"].machine.machine.total += 1
    assert compare(world).quarantined == ("s1",)
    world.kill("s1")
    put_on_standby(world, "s2")
    world.set_times(digest_s=3)
    compare(world)
    world.sell(1)
    wait_for_exit(signal(world))
    assert steps(world)[0] == COMPARES


@pytest.mark.parametrize("kind", [TYPED, HASHED], ids=["TypedRollout", "PluginRollout"])
def test_a_standby_that_was_confirmed_after_the_last_command_succeeds_at_once(kind):
    world = signal(before_switch(rollout_world(kind), is_idle=True, snapshot_s=5))
    world.wait(lambda: all(map(world.serves, STANDBYS)), 1)
    assert since_signal(world, "transfer") + since_signal(world, "digest") == []


def test_a_status_from_before_the_last_command_makes_no_successor():
    world = rollout_world(HASHED)
    for name in STANDBYS:
        world.deploy(name, plain_hashed_tight)
    world.sell(LARGE_SALE, "s3")
    assert world.node("s3").deployments.facts(world.node("s3").raft).others["s2"].is_confirmed
    switch(world)
    assert last_stop(world).seconds < 2


# -- the copy


def test_a_copy_ends_a_running_digest_and_needs_one_snapshot_for_both_standbys():
    world = before_switch(rollout_world(), snapshot_s=4)
    world.node("s3").replicas.check().addErrback(lambda _: None)
    world.sell(LARGE_SALE)
    running = world.jobs_of("digest", "s3")[-1]
    switch(world)
    assert not running.has_ended
    assert steps(world) == [COPIES, ("digest", 4)]
    assert sorted(job.name for job in world.jobs_of("transfer")) == [*STANDBYS]


def test_no_periodic_check_begins_during_a_copy():
    world = before_switch(rollout_world(check_percent=100), snapshot_s=6)
    switch(world)
    assert steps(world) == [COPIES, ("digest", 6)]


def test_a_restore_that_blocks_the_standbys_does_not_end_the_hand_over():
    world = signal(before_switch(rollout_world(), restore_s=6, restore_blocks=True))
    assert wait_for_exit(world) > 6
    finish_switch(world)


def test_the_server_stays_if_the_links_drop_while_the_standbys_restore():
    world = signal(before_switch(rollout_world(), restore_s=6))
    world.wait(lambda: len(since_signal(world, "restore")) == 2)
    world.cluster.network.partition(["s3"], ["s1"], ["s2"])
    with mock.patch.object(world.cluster.servers["s3"].transport, "link_status", lambda name: "no answer"):
        world.run(3)
    assert not last_stop(world).has_ended
    world.cluster.network.heal()
    finish_switch(world)


def test_the_server_says_why_commands_wait():
    world = before_switch(rollout_world(), snapshot_s=4)
    assert world.reasons("s3") == {}
    signal(world).wait(lambda: since_signal(world, "snapshot"))
    assert "Commands wait until a standby has its state" in world.reasons("s3")["changed_code"].sentence


def test_a_standby_does_not_count_as_out_while_it_receives_the_copy():
    world = signal(before_switch(rollout_world(), transfer_s=4))
    node = world.node("s1")
    world.wait(lambda: any(each.bytes for each in node.snapshots.receiver.status()))
    reasons = node.inspector.inspect()[1]
    assert any(each.sentence.startswith("This server receives a snapshot from s3") for each in reasons)
    assert [each for each in reasons if each.is_out] == []


def test_a_kill_during_the_final_snapshot_finds_the_record_of_a_clean_stop():
    world = signal(before_switch(rollout_world(), snapshot_s=4))
    world.wait(lambda: since_signal(world, "snapshot"))
    world.kill("s3")
    assert "/data/stopped" in world.cluster.servers["s3"].disk.file_names("/data/")


def test_queries_end_if_the_state_changes_after_that_record():
    world = signal(before_switch(rollout_world(), snapshot_s=4))
    world.wait(lambda: since_signal(world, "snapshot"))
    node = world.node("s3")
    assert node.why_not_serving() is None
    before = node._state.changed_index
    node.upgrades.append_versions(node.raft.leader())
    world.wait(lambda: node._state.changed_index > before, 1)
    assert isinstance(node.why_not_serving(), Quarantined)


# -- fallbacks and limits


def test_after_15_seconds_of_comparing_the_server_copies():
    world = before_switch(rollout_world(), digest_s=0)
    world.set_times(digest_s=60)
    switch(world)
    assert steps(world) == [COMPARES, ("snapshot", 15), ("digest", 15)]
    assert last_stop(world).seconds < 18


@pytest.mark.parametrize("names", [["s3"], STANDBYS], ids=["sender", "receivers"])
def test_without_space_for_the_snapshot_the_server_compares(names):
    world = before_switch(rollout_world())
    fail_snapshots(world, *names)
    switch(world)
    assert [kind for kind, _ in steps(world)[:2]] == ["snapshot", "digest"]
    assert last_stop(world).seconds < 7
    assert since_signal(world, "restore") == []


@pytest.mark.parametrize("names", [["s3"], ["s1"], STANDBYS], ids=["sender", "receiver", "receivers"])
def test_a_disk_that_fills_at_the_signal_neither_prolongs_the_stop_nor_loses_a_sale(names):
    world = before_switch(rollout_world(), amount=LARGE_SALE)
    for name in names:
        world.cluster.servers[name].disk.fill()
    assert wait_for_exit(signal(world)) < 20
    for name in names:
        world.cluster.servers[name].disk.fill(False)
    world.check(capped)


def test_an_obstacle_to_the_final_snapshot_also_prevents_the_copy():
    world = before_switch(rollout_world())
    world.node("s3")._protection.timed_start.cannot_restore = True
    switch(world)
    assert steps(world) == [COMPARES]


def test_without_a_standby_that_takes_the_state_the_stop_ends_after_15_seconds():
    world = before_switch(rollout_world(), digest_s=0, amount=LARGE_SALE)
    fail_snapshots(world, *STANDBYS)
    assert 15 < wait_for_exit(signal(world)) < 19


def test_over_a_slow_link_the_server_also_compares_after_5_seconds():
    world = before_switch(rollout_world(), transfer_s=60)
    switch(world)
    assert steps(world) == [COPIES, ("digest", 5)]
    assert last_stop(world).seconds < 11


def test_the_server_stays_for_a_slow_transfer():
    world = before_switch(rollout_world(), amount=LARGE_SALE, transfer_s=25)
    switch(world)
    assert 25 < last_stop(world).seconds < 29


def test_the_server_leaves_15_seconds_after_a_transfer_has_stalled():
    world = signal(before_switch(rollout_world(), amount=LARGE_SALE, transfer_s=20))
    world.run(10)
    world.set_times(transfer_s=10**6)
    assert 25 < wait_for_exit(world) < 29


@pytest.mark.parametrize(("transfer_s", "is_abandoned"), [(68, False), (80, True)])
def test_a_transfer_that_would_outlast_75_seconds_is_abandoned_early(transfer_s, is_abandoned):
    world = signal(before_switch(rollout_world(), amount=LARGE_SALE, transfer_s=transfer_s))
    seconds = wait_for_exit(world)
    assert 15 < seconds < 24 if is_abandoned else transfer_s < seconds < 75
    world.set_times(digest_s=0, transfer_s=0)
    world.check(capped)
    assert any(kept.replays for kept in world.kept.values()) == is_abandoned


@pytest.mark.full
def test_the_server_waits_for_no_restore_beyond_75_seconds():
    world = signal(before_switch(rollout_world(), amount=LARGE_SALE, restore_s=100))
    assert 75 < wait_for_exit(world) < 79
    world.wait(lambda: world.serves("s1"), 30)
    finish_switch(world)


def test_a_typed_class_answers_queries_throughout_a_long_restore():
    world = signal(before_switch(rollout_world(), restore_s=25))
    world.run(24)
    assert ask(world, world.client(["s3"]), first.Till.all_receipts) == world.told
    assert steps(world) == [COPIES]
    finish_switch(world)


def test_a_plugins_server_stays_for_a_long_restore():
    world = signal(before_switch(rollout_world(HASHED), digest_s=16, restore_s=22))
    last_index = world.node("s3").raft.log.last_index
    assert 22 < wait_for_exit(world) < 25
    finish_switch(world)
    # The check of the copied state belongs to the new code, whose `restore` or `digest` may differ.
    log = world.node("s1").raft.log
    kinds = [type(comparisons.decode(data)) for _, data in log.entries_of(EntryKind.CHECK, last_index + 1)]
    assert kinds[:2] == [Activate, comparisons.Check]

"""Comparisons of a state whose digest takes many seconds, before a switch and right after it."""

import pytest

from tests.support.machine_kinds import HASHED
from tests.support.nodes import Outcome
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.switches import (
    LARGE_SALE,
    STANDBYS,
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
from tests.support.tills import capped
from txraft.deploy.replicas.confirmation import Result
from txraft.monitoring.health import Health
from txraft.monitoring.monitor import History, Monitor

pytestmark = pytest.mark.gate


def confirmation(world, name):
    return world.node(name)._state.verification.comparison.last.result


def monitored(world, name):
    clock = world.cluster.servers[name].clock
    health = Health(world.node(name), clock.seconds)
    Monitor(health, History(), clock).startService()
    return health


def last_check_of_old_code(world):
    """Return the round of s1's last two that came before the switch."""
    table = world.node("s1").sessions.comparisons
    return next(each for each in (table.last.current, table.last.previous) if each.at.index < table.code.first_index)


# -- standbys


def test_a_plugins_standbys_are_confirmed_by_their_first_comparison_and_calls_wait_under_10_seconds():
    world = rollout_world(HASHED)
    world.set_times(digest_s=20, snapshot_s=2)
    compare(world)
    world.keep_selling([1], pause_s=6)
    for name in STANDBYS:
        world.stop(name)
        started_at = world.now
        world.sell(1)
        start_changed(world, name)
        world.wait(lambda name=name: confirmation(world, name) is Result.EQUAL and world.is_ready(name), 65)
        assert len(world.jobs_of("digest", name, since=started_at)) == 1
    signal(world).sell(1)
    assert world.now - last_stop(world).began_at < 10
    finish_switch(world)


def test_a_slow_comparison_during_the_replay_is_not_repeated():
    world = rollout_world(HASHED)
    world.stop("s1")
    world.set_times(digest_s=3)
    world.sell(1)
    compare(world)
    world.sell(1)
    since = world.now
    start_changed(world, "s1")
    world.wait(lambda: world.is_ready("s1"))
    assert [job.name for job in world.jobs_of("digest", since=since)] == ["s1"]


@pytest.mark.full
@pytest.mark.parametrize("own_s", [1, 35])
def test_a_standby_waits_for_peers_that_hash_for_over_30_seconds(own_s):
    world = rollout_world()
    put_on_standby(world, "s1")
    world.sell(1)
    world.set_times(digest_s=40)
    world.set_times("s1", digest_s=own_s)
    assert compare(world).result == "equal"
    assert confirmation(world, "s1") is Result.EQUAL


def test_a_standbys_30_seconds_begin_when_its_own_digest_ends(monkeypatch):
    # A peer's notice that it is hashing would extend the wait.
    monkeypatch.setattr("txraft.deploy.replicas.own_digest.OwnDigest.is_hashing", False)
    world = rollout_world()
    put_on_standby(world, "s1")
    world.sell(1)
    world.set_times(digest_s=35)
    world.set_times("s1", digest_s=10)
    assert compare(world).result == "equal"


@pytest.mark.parametrize(("digest_s", "count"), [(1, 2), (3, 0)])
def test_a_standby_that_has_differed_hashes_again_only_if_that_is_quick(digest_s, count):
    world = before_switch(rollout_world(), digest_s, LARGE_SALE)
    since = world.now
    assert compare(world).with_changed_code == STANDBYS
    assert len(world.jobs_of("digest", *STANDBYS, since=since)) == count


def test_a_standby_gives_up_its_digest_for_a_check_that_another_has_replaced():
    world = before_switch(rollout_world(), digest_s=0)
    world.set_times(digest_s=10)
    world.node("s3").replicas.check()
    world.run(3)
    since = world.now
    assert compare(world).result == "equal"
    assert world.now - since < 12


def test_a_standby_gives_up_its_digest_for_the_snapshot():
    world = before_switch(rollout_world())
    world.set_times(*STANDBYS, digest_s=8, restore_s=6)
    Outcome(world.node("s3").replicas.check())
    world.run(4)
    running = world.jobs_of("digest", "s1")[-1]
    world.sell(1)
    switch(world)
    assert not running.has_ended


def test_a_standby_that_pauses_for_a_comparison_is_neither_slow_nor_lagging():
    world = before_switch(rollout_world(), digest_s=0)
    health = monitored(world, "s1")
    monitored(world, "s3")
    world.set_times(digest_s=20)
    checked = Outcome(world.node("s3").replicas.check())
    world.keep_selling([1], pause_s=4)
    codes = set()

    def look():
        codes.update(reason.code for reason in (*health.own.findings, *world.node("s1").reasons()))
        return checked.fired

    world.wait(look, 25)
    assert checked.value.result == "equal"
    assert not codes & {"slow_machine", "lagging"}


# -- raftctl check


def test_a_check_waits_for_digests_that_are_still_running():
    world = rollout_world()
    world.set_times(*{*world.ids} - {world.cluster.elect().raft.server_id}, digest_s=35)
    assert compare(world).result == "equal"


def test_a_check_gives_silent_peers_twice_the_time_of_the_leaders_digest(monkeypatch):
    monkeypatch.setattr("txraft.deploy.replicas.own_digest.OwnDigest.is_hashing", False)
    world = rollout_world()
    world.set_times(digest_s=43)
    world.set_times(world.cluster.elect().raft.server_id, digest_s=5)
    assert compare(world).result == "equal"


# -- the last check of the old code


@pytest.mark.parametrize("event", ["nothing", "kill", "check", "successor without a check"])
def test_the_log_gets_a_digest_of_the_state_that_the_old_code_leaves(event):
    world = before_switch(rollout_world(), restore_s=2)
    changed_index = world.node("s3")._state.changed_index
    for name in STANDBYS if event == "successor without a check" else ():
        world.node(name).replicas.check_copied_state = lambda leader: None
    signal(world)
    if event == "kill":
        world.wait(lambda: len(since_signal(world, "restore")) == 2)
        world.kill("s3")
    world.wait(lambda: all(map(world.serves, STANDBYS)), 10)
    last = last_check_of_old_code(world)
    assert last.at.index > changed_index
    assert not last.compared, "the switch has waited for the reports"
    world.sell(1)
    if event == "check":
        assert compare(world).index > last.at.index
    world.wait(lambda: len(last.compared) == 2, 5)
    assert len(since_signal(world, "digest", "s1")) == 1 + (event == "check")


def test_a_plugins_copy_is_checked_right_after_the_switch_since_its_digest_may_have_changed():
    world = before_switch(rollout_world(HASHED), digest_s=16)
    switch(world)
    table = world.node("s1").sessions.comparisons
    assert table.last.current.at.index == table.code.first_index + 1
    assert len(since_signal(world, "digest", "s1")) == 1


def test_the_last_check_confirms_a_server_that_returns_late():
    world = before_switch(rollout_world(log_keep_entries=1000))
    world.kill("s2")
    world.sell(1)
    changed_index = world.node("s3")._state.changed_index
    wait_for_exit(signal(world))
    start_changed(world, "s3")
    world.sell(LARGE_SALE)
    index = last_check_of_old_code(world).at.index
    compare(world)
    world.start("s2")
    world.check(capped)
    assert world.node("s2")._state.verification.comparison.last.index == index > changed_index
    assert (world.jobs_of("transfer", "s2"), world.kept["s2"].replays) == ([], 0)

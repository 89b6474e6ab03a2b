"""The last server with the old code stops, but the switch can't follow, because no other code has a majority."""

import pytest

from tests.support.machine_kinds import HASHED, PLUGIN, TYPED
from tests.support.nodes import Outcome
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.switches import (
    STANDBYS,
    before_switch,
    put_on_standby,
    rollout_world,
    signal,
    start_changed,
    wait_for_exit,
)
from tests.support.tills import plain_capped, plain_hashed_tight, plain_tight, third
from txraft.errors import Quarantined
from txraft.monitoring.health import Health
from txraft.monitoring.monitor import History, Monitor

pytestmark = pytest.mark.gate

KINDS = pytest.mark.parametrize("kind", [TYPED, HASHED], ids=["TypedRollout", "PluginRollout"])


def with_one_down(kind=HASHED):
    world = rollout_world(kind, stop_timeout=5000)
    put_on_standby(world, "s1")
    world.kill("s2")
    # The end of a process closes its links.
    world.cluster.network.partition(["s2"], ["s1", "s3"])
    world.wait(lambda: world.node("s3").raft.leader_id == "s3" and world.is_ready("s1"))
    world.run(1)
    return world


def with_two_releases(kind=HASHED):
    world = rollout_world(kind, stop_timeout=5000)
    put_on_standby(world, "s1")
    world.deploy("s2", third if kind is TYPED else plain_hashed_tight)
    return world


def stop_with_a_held_call(world):
    """Return the outcome of a command that reaches s3 during its hand-over, and the seconds of the stop."""
    signal(world)
    outcome = Outcome(world.node("s3").propose(b"[99, 1]"))
    return outcome, wait_for_exit(world)


def health_of(world):
    healths = {name: Health(world.node(name), world.cluster.servers[name].clock.seconds) for name in world.up()}
    for name, health in healths.items():
        Monitor(health, History(), world.cluster.servers[name].clock).startService()
    world.run(2)
    return healths


# -- held calls


@pytest.mark.parametrize("prepare", [with_one_down, with_two_releases])
def test_held_calls_are_refused_and_do_not_delay_the_stop(prepare):
    outcome, seconds = stop_with_a_held_call(prepare())
    assert isinstance(outcome.value, Quarantined) and seconds < 2
    assert "no majority of the others has the same code" in str(outcome.value)


def test_held_calls_are_answered_if_the_standbys_differ_only_in_their_hosts_files():
    world = rollout_world(HASHED, stop_timeout=5000)
    world.files["s2"] = {"notes": "old", "host": "s2"}
    for name in STANDBYS:
        world.deploy(name, plain_hashed_tight)
    assert stop_with_a_held_call(world)[0].value == 2


def test_held_calls_are_answered_if_a_plugin_without_digests_activates_a_minoritys_code():
    world = rollout_world(PLUGIN, stop_timeout=5000)
    world.deploy("s1", plain_capped)
    world.deploy("s2", plain_tight)
    assert stop_with_a_held_call(world)[0].value == 2


def test_held_calls_wait_for_a_standby_that_its_restore_blocks():
    world = rollout_world(HASHED, stop_timeout=5000, forward_timeout=20_000)
    for name in STANDBYS:
        world.deploy(name, plain_hashed_tight)
    total = world.sell(5000, "s3")
    world.run(0.5)
    world.set_times("s1", restore_s=4)
    world.set_times("s2", restore_s=7, restore_blocks=True)
    outcome, seconds = stop_with_a_held_call(world)
    assert (outcome.value, seconds > 7) == (total + 1, True)


def test_held_calls_are_answered_if_the_missing_server_returns_during_the_hand_over():
    world = with_one_down()
    world.set_times(digest_s=3)
    signal(world)
    outcome = Outcome(world.node("s3").propose(b"[99, 1]"))
    world.run(1)
    world.cluster.network.heal()
    start_changed(world, "s2")
    wait_for_exit(world)
    assert outcome.value == 2


# -- the verdict


@KINDS
def test_the_cluster_is_not_healthy_while_the_last_old_server_stops_without_a_majority(kind):
    world = with_two_releases(kind)
    healths = health_of(world)
    assert healths["s1"].look().verdict.state == "healthy"
    world.node("s3").leave()
    world.wait(lambda: world.node("s3").raft.leader_id in STANDBYS, 5)
    world.run(1.5)
    for health in healths.values():
        verdict = health.look().verdict
        assert (verdict.state, "no majority has the same code" in verdict.summary) == ("unavailable", True)
    assert not any(world.node(name).rollout.can_take_over for name in STANDBYS)


@KINDS
@pytest.mark.parametrize("size", [2, 3])
def test_standbys_stay_proven_and_raise_no_alarm_during_an_ordinary_hand_over(kind, size):
    world = rollout_world(kind, size=size)
    *standbys, last = world.ids
    put_on_standby(world, *standbys)
    world.sell(1, last)
    world.set_times(digest_s=6)
    hand_over = world.node(last).deployments.hand_over
    world.begin_stop(last)
    world.wait(lambda: hand_over.is_handing_over, 5)

    def has_alarm():
        return not all(world.node(name).rollout.can_take_over and world.is_ready(name) for name in standbys)

    assert not world.cluster.run_until(has_alarm, 5)


@KINDS
def test_a_standby_that_is_still_hashing_stays_ready_after_the_others_have_switched(kind):
    world = before_switch(rollout_world(kind), digest_s=1)
    world.set_times("s2", digest_s=8)
    wait_for_exit(signal(world))
    slow = world.node("s2")
    assert not world.cluster.run_until(lambda: not (slow.inspector.is_fit_for_clients() and world.is_ready("s2")), 4)
    assert world.serves("s1") and not world.serves("s2")


# -- the message


@KINDS
def test_a_lone_standby_says_that_no_code_has_a_majority(kind):
    world = with_one_down(kind)
    wait_for_exit(signal(world))
    world.wait(lambda: "no_common_code" in world.reasons("s1"), 5)
    sentence = world.reasons("s1")["no_common_code"].sentence
    assert "no majority has the same code (s1 has " in sentence and "Start s2, s3, or deploy" in sentence

"""Real servers: how long they wait for a leader that has crashed or is frozen, also after slow commands."""

from __future__ import annotations

import time

import pytest

from tests.support.processes import wait_until
from tests.support.sleepers import Server, Sleepers, leader_of, repeating

pytestmark = [pytest.mark.process, pytest.mark.full]

# On a busy host, shorter timeouts would cause elections of their own.
TIMEOUTS = ("min_election_timeout=700", "max_election_timeout=1200")
USUAL_S = 6
"""Enough for an election on a busy host. Patience for a command of 5 s would take 10 s."""


with_and_without_tls = pytest.mark.parametrize("tls", [False, True])
# A crash ends all patience, so the frozen leader is the harder case.
for_each_failure = pytest.mark.parametrize(
    ("fail", "tls"), [(Server.freeze, False), (Server.freeze, True), (Server.kill, False)]
)


def seconds_for(call):
    began = time.monotonic()
    call()
    return time.monotonic() - began


def seconds_until_write(servers):
    return seconds_for(lambda: wait_until(lambda: leader_of(servers).attempt("run", seconds=0)[0] == 200, "a write"))


@pytest.mark.parametrize(("host", "tls"), [("localhost", False), ("127.0.0.1", False), ("127.0.0.1", True)])
def test_a_frozen_leader_is_replaced_after_the_timeout_and_a_killed_one_at_once(tmp_path, stack, host, tls):
    cluster = Sleepers(tmp_path, stack, "min_election_timeout=3000", "max_election_timeout=3500", host=host, tls=tls)
    leader, *followers = cluster.by_role()
    leader.freeze()
    assert seconds_until_write(followers) > 2
    leader.thaw()
    leader.wait_until_serving()
    client = cluster.client()
    runs = client.run(0)
    leader_of(followers).kill()
    assert seconds_for(lambda: client.run(0)) < 2
    assert client.count() == runs + 1


@with_and_without_tls
def test_followers_that_were_much_slower_than_their_leader_do_not_wait_for_it(tmp_path, stack, tls):
    cluster = Sleepers(tmp_path, stack, *TIMEOUTS, tls=tls)
    leader, *followers = cluster.by_role()
    for follower in followers:
        (follower.directory / "slow").touch()
    leader.call("run", seconds=1.25)
    for follower in followers:
        wait_until(follower.is_busy, "the follower runs the command")
    wait_until(lambda: not any(map(Server.is_busy, followers)), "all have run it")
    assert seconds_until_write(cluster.servers) < USUAL_S


@for_each_failure
@pytest.mark.parametrize("commands_s", [(5,), (2, 2, 2)], ids=["one", "several"])
def test_a_replay_of_slow_commands_does_not_delay_the_failover(tmp_path, stack, fail, tls, commands_s):
    cluster = Sleepers(tmp_path, stack, *TIMEOUTS, tls=tls)
    client = cluster.client()
    for seconds in commands_s:
        client.run(seconds)
    leader, restarted, other = cluster.by_role()
    restarted.wait_until_serving()
    restarted.kill()
    restarted.start()
    restarted.wait_until_serving()
    fail(leader)
    assert seconds_until_write([restarted, other]) < USUAL_S


@for_each_failure
def test_a_pause_of_a_follower_in_a_command_does_not_delay_the_failover(tmp_path, stack, fail, tls):
    leader, paused, other = Sleepers(tmp_path, stack, *TIMEOUTS, tls=tls).by_role()
    (paused.directory / "slow").touch()
    leader.call("run", seconds=0.3)
    wait_until(paused.is_busy, "the follower runs the command")
    paused.freeze()
    time.sleep(5)
    paused.thaw()
    paused.wait_until_serving()
    fail(leader)
    assert seconds_until_write([paused, other]) < USUAL_S


@for_each_failure
def test_a_slow_command_among_others_does_not_delay_a_later_failover(tmp_path, stack, fail, tls):
    cluster = Sleepers(tmp_path, stack, *TIMEOUTS, tls=tls)
    (leader, *followers), client, terms = cluster.by_role(), cluster.client(), cluster.terms()
    with repeating(lambda: client.run(0.06), lambda: client.run(0.06)) as go_on:
        go_on(5)
        client.run(5)
        go_on(10)
        assert cluster.terms() == terms
        fail(leader)
        assert seconds_until_write(followers) < USUAL_S


def test_a_follower_that_starts_during_slow_commands_does_not_take_them_for_distance(tmp_path, stack):
    cluster = Sleepers(tmp_path, stack, *TIMEOUTS)
    (_, restarted, _), client = cluster.by_role(), cluster.client()
    restarted.kill()
    with repeating(*[lambda: client.run(0.5)] * 4) as go_on:
        restarted.start()
        wait_until(restarted.is_busy, "the follower runs commands")
        go_on(12)
        assert max(member["round_trip_s"] or 0 for member in restarted.admin("status")["members"]) < 0.25


@with_and_without_tls
def test_a_read_at_a_follower_that_lags_expires(tmp_path, stack, tls):
    cluster = Sleepers(tmp_path, stack, *TIMEOUTS, "forward_timeout=1000", tls=tls)
    leader, lagging, _ = cluster.by_role()
    (lagging.directory / "slow").touch()
    lagging.freeze()
    for _ in range(100):
        leader.call("run", seconds=0.015)
    lagging.thaw()
    assert lagging.attempt("count")[0] == 503


@with_and_without_tls
def test_all_servers_run_the_commands_of_one_client_at_the_same_time(tmp_path, stack, tls):
    client = Sleepers(tmp_path, stack, *TIMEOUTS, "heartbeat_rate=300", tls=tls).client()
    times_s = sorted(seconds_for(lambda: client.run(0.2)) for _ in range(9))
    # If the followers began when the leader has finished, each call would wait for their previous command.
    assert times_s[4] < 0.35

"""An HTTP caller at a follower that is behind gets a result or a definite refusal, within `forward_timeout`."""

import itertools
import math

import pytest

from tests.support.busy_site import BusySite, Mill
from txraft.typed.calls.methods import encode_call

pytestmark = pytest.mark.gate


def post_during(site, seconds):
    """Send HTTP commands to the follower, ten per second, and return them."""
    calls = []
    for _ in range(round(10 * seconds)):
        calls.append(site.post("note", at=site.follower)[0])
        site.cluster.run(0.1)
    return calls


@pytest.mark.parametrize("stall_s", [3, 9])
def test_an_http_caller_gets_its_result_if_a_stall_ends_in_time_and_waits_no_longer_otherwise(stall_s):
    site = BusySite()
    server = site.cluster.servers[site.follower]
    usual, server.disk_seconds = server.disk_seconds, lambda: stall_s
    calls = post_during(site, 0.1)
    server.disk_seconds = usual
    calls += post_during(site, stall_s)
    site.check()
    ended = calls[0].began + stall_s
    assert all(each.is_answered for each in calls if each.began > ended - 4.9)
    assert max(each.seconds for each in calls) < 5.1
    assert {each.outcome.args for each in calls[15:] if not each.is_answered} == ({(503,)} if stall_s > 5 else set())
    assert not site.admission(site.follower).given_up


def test_an_http_caller_is_served_by_a_follower_that_stays_behind_by_less_than_forward_timeout():
    site = BusySite()
    server, writer = site.cluster.servers[site.follower], site.client()
    server.machine._seconds = {"note": 0.05}
    for _ in range(60):
        site.call(writer, Mill.note)
    calls = []
    for _ in range(60):
        site.call(writer, Mill.note)
        calls += post_during(site, 0.1)
    site.check()
    assert all(each.is_answered for each in calls) and min(each.seconds for each in calls[1:]) > 3


def test_a_disk_that_needs_seconds_for_each_sync_does_not_count_as_hung():
    site = BusySite()
    site.cluster.servers[site.follower].disk_seconds = lambda: 2
    calls = post_during(site, 10)
    site.check()
    assert all(each.is_answered and each.seconds < 4.1 for each in calls[20:])


def test_a_call_that_has_waited_for_a_stall_needs_no_empty_backlog():
    """Only the calls that have too little time left for that backlog are refused."""
    site = BusySite(seconds={"grind": 0.05})
    site.finish([site.post("grind")[0]])
    numbers = itertools.count(-1, -1)

    def grind():
        site.cluster.node(site.leader).propose(encode_call(Mill.grind, (next(numbers),), {}))
        site.clock.callLater(0.125, grind)

    grind()
    node = site.cluster.node(site.follower)
    server = site.cluster.servers[site.follower]
    usual, server.disk_seconds = server.disk_seconds, lambda: 6
    assert site.cluster.run_until(lambda: node._server.lag_s == math.inf, 3)
    server.disk_seconds = usual
    calls = site.finish(post_during(site, 4.9))
    assert calls[0].outcome.args == (503,) and all(each.is_answered for each in calls[-18:])
    assert max(each.seconds for each in calls) < 5.2


def stalled_site():
    site = BusySite()
    site.cluster.servers[site.follower].disk_seconds = lambda: 60
    site.client()
    site.cluster.run(2)
    return site


def test_a_caller_that_leaves_a_stalled_server_is_no_sign_of_overload():
    site = stalled_site()
    call, _ = site.post("note", close_after_s=3, at=site.follower)
    site.cluster.run(6)
    assert call.number not in site.done()
    assert not site.admission(site.follower).given_up


def test_a_stopping_server_refuses_the_calls_that_wait_for_it_to_catch_up():
    site = stalled_site()
    [call] = post_during(site, 0.1)
    drained = []
    site.admission(site.follower).drain(5, lambda: drained.append(True))
    site.cluster.run(0.1)
    assert drained and call.outcome.args == (503,)


def test_a_leader_holds_no_call_since_it_has_no_forward_timeout():
    site = BusySite(seconds={"grind": 0.1})
    site.finish([site.post("grind")[0]])
    site.cluster.node(site.leader).propose_many([encode_call(Mill.grind, (-each,), {}) for each in range(1, 120)])
    site.cluster.run(4)
    assert site.cluster.node(site.leader)._server.lag_s > 5
    call, _ = site.post("note")
    site.check()
    assert call.is_answered and call.seconds > 7

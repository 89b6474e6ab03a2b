"""Too much work for a simulated cluster: real clients and ports, and a command that takes 20 ms."""

from __future__ import annotations

from collections import Counter
from functools import partial

import msgspec
import pytest
from twisted.internet.defer import Deferred, succeed

from tests.support.busy_site import SECONDS, BusySite, Mill, lose
from tests.support.nodes import Outcome
from tests.support.seeds import seeds
from txraft.client import within
from txraft.client.calls import WIDE_S, Goodbye, Margin
from txraft.client.embedded.direct import OwnPort
from txraft.errors import OutcomeUnknown, Unavailable
from txraft.machine_extras import Unfinished
from txraft.node.requests.admission import BUDGET_US
from txraft.node.requests.slow_queries import Run
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.wire import VERSION, Hello
from txraft.util.histogram import Histogram

pytestmark = pytest.mark.gate

CAPACITY = 1 / SECONDS["grind"]


@pytest.fixture
def site():
    """After the test, each command must have run at most once, and none whose caller was told otherwise."""
    site = BusySite()
    yield site
    site.check()


def batch(site, client, count, method=Mill.grind, **options):
    return [site.call(client, method, **options) for _ in range(count)]


def numbers(calls):
    return [each.number for each in calls]


def as_of_0_8(client):
    """Let a client that has no connection yet greet its servers without `withdraws`."""
    client.protocol._hello = Hello(VERSION, True, packs=True, scouts=True)
    return client


# -- what the queue is for


@pytest.mark.parametrize(("method", "count"), [(Mill.grind, 150), (Mill.weigh, 600)])
def test_a_batch_stalls_no_other_client_and_keeps_its_rate(site, method, count):
    busy, quiet = site.client(), site.client()
    calls = batch(site, busy, count, method)
    others = site.offer(lambda: site.call(quiet, site.rng.choice([Mill.count, Mill.note])), 5, 2.5)
    site.finish(calls + others)
    assert max(each.seconds for each in others) < 0.5
    assert max(each.seconds for each in calls) < count * SECONDS[method.__name__] / 0.9
    assert all(each.is_answered for each in calls)


@pytest.mark.full
@pytest.mark.parametrize("way", ["timeout", "wait_for", "http"])
def test_a_spike_leaves_the_cluster_useful_and_ends_when_it_ends(site, way):
    clients = [site.client(timeout_s=2 if way == "timeout" else 30) for _ in range(2)]

    def begin():
        if way == "http":
            return site.post(close_after_s=2)[0]
        return site.call(site.rng.choice(clients), cancel_after_s=2 if way == "wait_for" else None)

    site.offer(begin, 2 * CAPACITY, 4)
    during = site.offer(begin, 2 * CAPACITY, 3)
    afterwards = site.finish(site.offer(begin, CAPACITY / 2, 2))
    assert sum(each.is_answered for each in during) > 0.7 * 3 * CAPACITY
    assert sum(each.is_answered for each in afterwards) > 0.8 * len(afterwards)
    if way == "timeout":
        failures = Counter(type(each.outcome) for each in site.finish(during) if not each.is_answered)
        assert failures[Unavailable] > 0.9 * failures.total()


@pytest.mark.full
@pytest.mark.parametrize(("delay_s", "is_own"), [(0, False), (0.04, False), (0.04, True)])
def test_a_spike_with_a_timeout_of_a_second_is_useful_and_in_order(site, delay_s, is_own):
    client = site.client(timeout_s=30 if is_own else 1)
    site.cluster.network.faults.min_delay_s += delay_s
    site.cluster.network.faults.max_delay_s += delay_s
    begin = partial(site.call, client, within(Mill.grind, 1) if is_own else Mill.grind)
    site.offer(begin, 2 * CAPACITY, 2.5)
    during = site.offer(begin, 2 * CAPACITY, 2)
    site.offer(begin, 2 * CAPACITY, 1)
    assert sum(each.is_answered for each in site.finish(during)) > 0.8 * 2 * CAPACITY
    assert {type(each.outcome) for each in during} == {int, Unavailable}
    assert all(0.6 <= each.seconds <= 1 for each in during if not each.is_answered)
    assert site.done() == sorted(site.done())


def test_a_batch_may_use_most_of_its_timeout_also_after_a_much_shorter_call_has_failed(site):
    client = site.client(timeout_s=1)
    [late] = site.finish([site.call(client, within(Mill.grind, 0.01))])
    assert isinstance(late.outcome, OutcomeUnknown)
    assert all(each.is_answered for each in site.finish(batch(site, client, 42)))


def test_a_batch_may_use_most_of_its_timeout_also_after_a_stalled_disk(site):
    client = site.client(timeout_s=1)
    for disk_s, kind in [(1.05, OutcomeUnknown), (0.001, int)]:
        for server in site.cluster.servers.values():
            server.disk_seconds = partial(float, disk_s)
        site.cluster.run(3)
        assert [type(each.outcome) for each in site.finish([site.call(client)])] == [kind]
    assert all(each.is_answered for each in site.finish(batch(site, client, 42)))


def test_a_margin_is_wide_only_for_a_while_and_within_its_limits():
    margin = Margin(overloaded_at=0)
    margin.widen(3, now=0)
    margin.widen(0.01, now=1)
    assert [margin.seconds(each, 2) for each in (0.1, 1, 30)] == pytest.approx([0.04, 0.4, 0.4])
    assert margin.seconds(1, WIDE_S) == 0.1


def test_after_the_leaders_death_a_batch_stalls_nobody_and_runs_once(site):
    busy, quiet = site.client(), site.client()
    calls = batch(site, busy, 200)
    site.cluster.run(0.5)
    site.network.crash(site.leader)
    others = site.finish(site.offer(lambda: site.call(quiet, Mill.count), 5, 2))
    assert max(each.seconds for each in others) < 1.5
    assert all(each.is_answered for each in site.finish(calls))


def test_a_client_that_moves_to_the_leader_withdraws_its_batch_first(site):
    quiet = site.client()
    site.network.delay_s = 0.06
    calls = batch(site, site.network.client(machine=Mill, servers=f"{site.follower}:1"), 150)
    others = site.finish(site.offer(lambda: site.call(quiet, Mill.count), 5, 2))
    assert max(each.seconds for each in others) < 0.8
    assert all(each.is_answered for each in site.finish(calls))
    assert site.admission(site.follower).given_up == 0
    assert site.network.wires and {wire.server_id for wire in site.network.wires} == {site.leader}


def test_a_client_that_leaves_a_frozen_server_withdraws_its_batch_there(site):
    client = site.client()
    calls = batch(site, client, 100)
    site.cluster.run(0.2)
    old, frozen = site.admission(), site.leader
    site.cluster.pause(frozen)
    assert site.cluster.run_until(lambda: client.protocol._connection.address != f"{frozen}:1", 5)
    site.cluster.run(0.1)
    site.cluster.resume(frozen)
    assert site.cluster.run_until(lambda: not old.lines, 1)
    assert all(each.is_answered for each in site.finish(calls))
    assert site.cluster.elect().raft.log.last_index < 140, "the frozen server has sent the batch to the log, too"


@pytest.mark.full
@pytest.mark.parametrize(
    ("method", "delay_s", "disk_s"),
    [(Mill.grind, 0.05, 0), (Mill.weigh, 0.05, 0), (Mill.grind, 0, 0.08)],
)
def test_a_distant_cluster_or_a_slow_disk_stays_busy(method, delay_s, disk_s):
    site = BusySite(seconds={"grind": 0.005, "weigh": 0.005}, min_election_timeout=1000, max_election_timeout=2000)
    client = site.client()
    site.cluster.network.faults.min_delay_s += delay_s
    site.cluster.network.faults.max_delay_s += delay_s
    for server in site.cluster.servers.values() if disk_s else ():
        server.disk_seconds = lambda: disk_s
    calls = site.finish(batch(site, client, 800, method))
    assert calls[-1].ended - calls[300].ended < 500 * 0.005 / 0.9


def test_queries_keep_a_machine_busy_although_one_round_confirms_several_batches():
    site = BusySite(1, seconds={"weigh": 0.002})
    client = site.client()
    site.cluster.network.faults.min_delay_s += 0.02
    site.cluster.network.faults.max_delay_s += 0.02
    assert site.finish(batch(site, client, 2000, Mill.weigh))[-1].seconds < 2000 * 0.002 / 0.9


def test_load_does_not_raise_the_budget_without_end(site):
    site.finish(batch(site, site.client(), 300))
    assert site.admission()._budget_us < 2 * BUDGET_US


# -- what a program of 0.8 must still see


def test_the_commands_and_queries_of_one_connection_stay_in_one_line(site):
    client = site.client()
    watch = client.call(Mill.count, (0,), {}, list, seen=b"")
    calls = batch(site, client, 100)
    site.cluster.run(0.3)
    query = site.call(client, Mill.count)
    site.cancel(client, cancelled := calls.pop(50))
    site.cluster.run(1)
    client.give_up(watch)
    site.finish([*calls, query])
    assert site.done()[1:] == numbers(calls)
    assert cancelled.number not in site.done()
    assert query.outcome > 90


def test_the_commands_of_a_client_that_closes_run_in_order(site):
    client = site.client()
    calls = batch(site, client, 40)
    site.cluster.run(0.1)
    client.close()
    site.cluster.run(2)
    assert site.done()[1:] == numbers(calls)
    assert isinstance(calls[-1].outcome, OutcomeUnknown)


@pytest.mark.full
@pytest.mark.parametrize("is_at_leader", [True, False])
def test_a_client_of_0_8_never_waits_and_leaves_the_others_a_share(site, is_at_leader):
    old = as_of_0_8(site.network.client(machine=Mill, servers=f"{site.leader}:1"))
    site.finish([site.call(old)])
    site.offer(lambda: site.call(old), 5 * CAPACITY, 0.3)
    site.cluster.run(0.1)
    assert site.admission().waiting == 0
    posts = [site.post(at=site.leader if is_at_leader else site.follower)[0] for _ in range(100)]
    for _ in range(60):
        for _ in range(80 - len(old.protocol.calls.by_id)):
            site.call(old)
            site.cluster.run(0.003)
        site.cluster.run(0.085)
    assert sum(each.is_answered for each in posts) > 0.1 * 6 * CAPACITY


def test_three_servers_do_not_raise_each_others_budgets(site):
    posts = [site.post(at=name)[0] for name in site.cluster.servers for _ in range(150)]
    site.finish(posts[:100])
    assert site.admission().backlog_s < 1


@pytest.mark.parametrize("own_limit", [False, True])
def test_a_command_that_times_out_in_the_queue_did_nothing(site, own_limit):
    client = site.client(timeout_s=30 if own_limit else 1)
    calls = site.finish(batch(site, client, 100, timeout_s=1 if own_limit else None))
    assert isinstance(calls[-1].outcome, Unavailable)
    assert "too much work" in str(calls[-1].outcome)
    assert 0.9 <= calls[-1].seconds < 1


def test_a_withdrawal_says_nothing_about_an_earlier_attempt(site):
    client = site.client(timeout_s=1)
    calls = batch(site, client, 100)
    site.cluster.run(0.1)
    site.network.reset(lambda wire: True)
    site.finish(calls)
    assert {type(each.outcome) for each in calls} <= {int, OutcomeUnknown}


def test_a_goodbye_runs_although_its_caller_has_left(site):
    client = site.client()
    batch(site, client, 100)
    site.cluster.run(0.01)
    [goodbye] = site.finish([site.call(client, Mill.note, timeout_s=Goodbye(0.5))])
    assert isinstance(goodbye.outcome, OutcomeUnknown)
    assert site.cluster.run_until(lambda: goodbye.number in site.done(), 0.5)


@pytest.mark.parametrize("cancelled", [1, 19, 20])
def test_only_the_wanted_calls_of_a_queued_pack_run_and_they_pass_nobody(site, cancelled):
    client = site.client()
    site.finish(batch(site, client, 3, Mill.note))
    earlier = batch(site, client, 100)
    site.cluster.run(0.01)
    packed = batch(site, client, 20, Mill.note)
    site.cluster.run(0.1)
    assert client.protocol.calls.by_id[packed[0].id].pack is not None
    for call in packed[:cancelled]:
        site.cancel(client, call)
    site.finish(site.calls)
    assert site.done()[4:] == numbers(earlier + packed[cancelled:])
    assert all(each.is_answered for each in packed[cancelled:])


def test_the_other_calls_of_a_pack_lose_their_place_only_once(site):
    client = site.client()
    site.finish(batch(site, client, 3, Mill.note))
    batch(site, client, 40)
    packed = batch(site, client, 5, Mill.note)
    site.cluster.run(0.1)
    site.cancel(client, packed[0])
    site.cluster.run(0.2)
    later = batch(site, client, 5)
    site.cluster.run(0.01)
    site.cancel(client, packed[1])
    site.finish(site.calls)
    assert site.done()[44:] == numbers(packed[2:] + later)


@pytest.mark.parametrize("gap_s", [None, 0.0005, 0.2])
def test_the_other_calls_of_a_pack_run_although_their_client_closes_right_after_the_withdrawal(site, gap_s):
    client = site.client()
    site.finish(batch(site, client, 3, Mill.note))
    earlier = batch(site, client, 40)
    packed = batch(site, client, 5, Mill.note)
    site.cluster.run(0.1)
    site.cancel(client, packed[0])
    if gap_s is not None:
        site.cluster.run(gap_s)
    client.close()
    site.cluster.run(2)
    assert site.done()[4:] == numbers(earlier + packed[1:])


@pytest.mark.parametrize("closes", [False, True])
def test_a_pack_that_is_withdrawn_too_late_runs_once(site, closes):
    client = site.client()
    site.finish(batch(site, client, 3, Mill.note))
    packed = batch(site, client, 2, Mill.note)
    assert site.cluster.run_until(lambda: any(site.admission().counts), 1)
    assert client.protocol.calls.by_id[packed[0].id].pack is not None
    site.cancel(client, packed[0])
    if closes:
        client.close()
    site.cluster.run(0.5)
    assert packed[1].is_answered is not closes
    assert site.done()[4:] == numbers(packed)


def test_a_repeated_pack_is_admitted_at_once_if_one_of_its_callers_has_left(site):
    client = site.client()
    site.finish(batch(site, client, 3, Mill.note))
    batch(site, client, 150)
    packed = batch(site, client, 20, Mill.note)
    site.cluster.run(0.2)
    site.network.crash(site.leader)
    site.cancel(client, packed[0])
    assert site.cluster.run_until(lambda: packed[0].number in site.done(site.follower), 1.5)


def test_the_calls_of_a_pack_that_times_out_did_nothing(site):
    client = site.client(timeout_s=1)
    site.finish(batch(site, client, 3, Mill.note))
    batch(site, client, 100)
    packed = site.finish(batch(site, client, 20, Mill.note))
    assert {type(each.outcome) for each in packed} == {Unavailable}


def test_at_a_stop_the_programs_own_commands_run_and_other_python_clients_are_refused(site):
    node, factory = site.cluster.servers[site.leader].node, site.network.factories[site.leader]
    own = site.network.client(machine=Mill, servers=f"{site.leader}:1")
    OwnPort(node, factory, f"{site.leader}:1", succeed(None)).attach(own)
    other = site.client()
    site.network.unreachable = {*site.cluster.servers}
    own_calls, other_calls = batch(site, own, 30), batch(site, other, 30)
    site.cluster.run(0.3)
    own.close()
    factory.finish()
    site.cluster.run(2)
    assert {*numbers(own_calls)} <= {*site.done()}
    assert other_calls[-1].number not in site.done()
    other.close()


@pytest.mark.parametrize("is_leader", [True, False])
@pytest.mark.parametrize(("count", "fitting"), [(40, 40), (150, 70)])
def test_at_a_stop_the_http_commands_that_fit_into_stop_timeout_run_and_stall_nobody(is_leader, count, fitting):
    site = BusySite(seconds={"grind": 0.05}, stop_timeout=5000, forward_timeout=1000)
    stopping = site.leader if is_leader else site.follower
    posts = [site.post(at=stopping)[0] for _ in range(count)]
    site.cluster.run(0.1)
    site.network.http[stopping].finish()
    stopped = []
    site.cluster.node(stopping).stopService().addCallback(stopped.append)
    site.cluster.run(0.3)
    assert site.finish([site.post("count", at=site.third)[0]], within_s=0.7)[0].is_answered
    site.finish(posts, within_s=5)
    assert all(each.is_answered for each in posts[:fitting])
    assert all(each.is_answered or each.outcome.args == (503,) for each in posts)
    assert site.cluster.run_until(lambda: stopped, 0.5)
    site.cluster.run(1)
    assert site.done(site.third) == [each.number for each in posts if each.is_answered]


def test_a_stop_does_not_keep_its_queue_waiting_for_a_leader():
    site = BusySite(seconds={"grind": 0.05}, stop_timeout=5000)
    posts = [site.post(at=site.follower)[0] for _ in range(40)]
    site.cluster.run(0.1)
    site.network.crash(site.leader)
    site.network.crash(site.third)
    site.network.http[site.follower].finish()
    site.cluster.node(site.follower).stopService()
    assert {each.outcome.args for each in site.finish(posts[10:], within_s=1)} == {(503,)}


def four_clients(site):
    """Return a function for each that begins a command. A large budget would hide the shares, so keep it small."""
    site.cluster.node(site.leader).pace.commit_s = lambda: 0.005
    return [partial(site.call, site.client()) for _ in range(4)]


def call_in_loops(site, begins, is_done):
    """Let each function begin a call whenever its last one is over, until the condition holds. Return their calls."""
    loops = [[begin()] for begin in begins]
    while not is_done():
        site.cluster.run(0.005)
        for begin, calls in zip(begins, loops, strict=True):
            if calls[-1].ended is not None:
                calls.append(begin())
    return [site.finish(calls) for calls in loops]


def test_a_batch_gets_most_of_the_time_beside_clients_that_call_in_a_loop(site):
    begins = four_clients(site)
    calls = batch(site, site.client(timeout_s=6), 150)
    loops = call_in_loops(site, begins, lambda: calls[-1].ended)
    assert all(each.is_answered for each in calls)
    assert max(each.seconds for loop in loops for each in loop) < 0.5


@pytest.mark.parametrize(("pause_s", "longest_s"), [(0, 1.7), (1.5, 1)])
def test_single_slow_calls_are_answered_in_time_beside_a_batch(pause_s, longest_s):
    site = BusySite(seconds=SECONDS | {"grind": 0.2})
    single = site.client(timeout_s=2)
    calls = batch(site, site.client(), 70)
    for _ in range(5):
        site.cluster.run(pause_s)
        [call] = site.finish([site.call(single)])
        assert call.is_answered and call.seconds < longest_s
    assert all(each.is_answered for each in site.finish(calls))


def test_forty_http_callers_are_served_in_time_beside_clients_that_call_in_a_loop(site):
    begins = four_clients(site)
    call_in_loops(site, begins + [lambda: site.post(close_after_s=3)[0]] * 40, lambda: len(site.calls) > 250)
    assert all(each.is_answered for each in site.calls)
    assert max(each.seconds for each in site.calls) < 2 * 40 / CAPACITY, "they get at least half of the time"


@pytest.mark.parametrize("is_leader", [True, False])
@pytest.mark.parametrize("is_http", [False, True])
@pytest.mark.parametrize(("method", "name"), [(Mill.grind, "applied"), (Mill.weigh, "reads")])
def test_the_histograms_include_the_time_in_the_queue(method, name, is_http, is_leader):
    site = BusySite(seconds={"grind": 0.02, "weigh": 0.02}, check_percent=0)
    at = site.leader if is_leader else site.follower
    client = site.client(at=at)
    histogram = Histogram()
    setattr(site.cluster.node(at).meters, name, histogram)
    calls = [site.post(method.__name__, at=at)[0] if is_http else site.call(client, method) for _ in range(100)]
    site.finish(calls)
    calls += [site.finish([site.call(client, method)])[0] for _ in range(10)]
    assert histogram.count == 110
    assert histogram.sum_s == pytest.approx(sum(each.seconds for each in calls), rel=0.05)


def test_a_query_that_is_given_up_leaves_the_commands_in_order(site):
    client = site.client()
    calls = batch(site, client, 100)
    query = site.call(client, Mill.count, cancel_after_s=1.2)
    site.finish(calls)
    assert isinstance(query.outcome, TimeoutError)
    assert site.done()[1:] == numbers(calls)


def test_a_quick_query_outlasts_slow_commands():
    site = BusySite(seconds={"grind": 7})
    client = site.client(timeout_s=60)
    calls = batch(site, client, 3)
    site.cluster.run(0.5)
    calls.append(site.call(client, Mill.count))
    assert all(each.is_answered for each in site.finish(calls))


@pytest.mark.parametrize(("command_s", "later_s", "was_stalled"), [(3, 0, True), (3, 11, False), (0.5, 0, False)])
def test_a_server_tells_its_clients_of_a_recent_command_that_took_seconds(command_s, later_s, was_stalled):
    site = BusySite(seconds={"grind": command_s})
    site.finish([site.call(site.client())])
    site.cluster.run(later_s)
    assert site.client().protocol._connection.welcome.was_stalled is was_stalled


def test_queries_pass_the_commands_that_a_leader_holds_also_at_a_follower(site):
    clients = site.client(), site.client(at=site.follower)
    server = site.cluster.servers[site.leader].node._server
    server.must_not_append = True
    for client in clients:
        batch(site, client, 20)
    site.cluster.run(0.5)
    queries = site.finish([site.call(client, Mill.count) for client in clients], within_s=0.5)
    assert [each.outcome for each in queries] == [2, 2]
    server.must_not_append = False


def test_a_query_leaves_the_budget_when_it_moves_to_a_child(site, monkeypatch):
    server, waiters = site.cluster.servers[site.leader], []
    unfinished = Unfinished(b"")
    unfinished.machine, unfinished.statement = server.machine, "SELECT 1"
    query = server.machine.query
    monkeypatch.setattr(server.machine, "query", lambda call: unfinished if b"weigh" in call else query(call))
    monkeypatch.setattr(server.node.slow_queries, "run", lambda *_: waiters.append(Deferred()) or waiters[-1])
    clients = site.client(), site.client()
    batch(site, clients[0], 30, Mill.weigh)
    site.call(clients[1], Mill.weigh)
    site.post("weigh")
    site.cluster.run(0.5)
    assert (len(waiters), site.admission().load_us) == (32, [0, 0])
    server.node.slow_queries.delivering = Run(None, bytes, "", 1)
    for waiter in waiters:
        waiter.callback(msgspec.msgpack.encode(([query(encode_call(Mill.count, (0,), {}))], 0.0)))
    assert [waiter.result for waiter in waiters] == [None] * 32


# -- HTTP


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize(("after_s", "has_run"), [(0.5, True), (1.2, False)])
def test_the_command_of_an_http_client_that_closes_runs_at_once_or_never(site, after_s, has_run, is_lost):
    for _ in range(120):
        site.post()
    call, client = site.post(close_after_s=after_s + 0.01 * is_lost)
    site.cluster.run(after_s)
    if is_lost:
        call.ended = site.clock.now
        lose(client)
    site.cluster.run(0.5)
    assert (call.number in site.done()) is has_run
    site.cluster.run(2)
    assert (call.number in site.done()) is has_run
    assert is_lost or client.response.status == (200 if has_run else 503)


def test_an_http_client_that_closes_its_side_at_once_gets_its_answer_whatever_the_load(site):
    clients = [site.post(method, close_after_s=0.001)[1] for method in ["grind"] * 100 + ["weigh"] * 30]
    site.cluster.run(1.5)
    clients.append(site.post(close_after_s=0.001)[1])
    site.cluster.run(2)
    assert {client.response.status for client in clients} == {200}


def test_http_clients_with_a_short_timeout_do_not_flood_the_log(site):
    site.offer(lambda: site.post(close_after_s=0.5)[0], 2 * CAPACITY, 6)
    assert site.admission().backlog_s < 2.5
    assert site.admission().given_up > 100


def test_an_http_request_that_has_waited_too_long_gets_503(monkeypatch):
    monkeypatch.setattr("txraft.api.connection.ANSWER_S", 5)
    site = BusySite(query_timeout=999, seconds={"grind": 0.1})
    posts = site.finish([site.post()[0] for _ in range(150)])
    assert posts[130].outcome.args == (503,)
    site.check()


def test_without_a_leader_each_request_fails_after_forward_timeout(site):
    site.network.crash(site.leader)
    site.network.crash(site.third)
    site.cluster.run(1)
    posts = site.finish(site.offer(lambda: site.post(site.rng.choice(["grind", "weigh"]), at=site.follower)[0], 20, 2))
    assert {each.outcome.args for each in posts} == {(503,)}
    assert all(5 <= each.seconds < 5.1 for each in posts)


# -- all of it, with faults


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(2, 16))
def test_nothing_was_done_is_true_while_callers_give_up_and_servers_fail(seed):
    site = BusySite(seed)
    rng, network = site.rng, site.network
    clients = [network.client(rng.choice([0.7, 1.5, 3]), Mill) for _ in range(4)]

    def begin():
        running = [name for name, server in site.cluster.servers.items() if server.node is not None]
        if rng.random() < 0.15:
            site.post(close_after_s=rng.uniform(0.2, 3), at=rng.choice(running))
            return
        client, method = rng.choice(clients), rng.choice([Mill.grind, Mill.grind, Mill.note, Mill.weigh])
        for _ in range(rng.choice([1, 1, 1, 12])):
            if seed % 2 and rng.random() < 0.2:
                method = within(method, rng.uniform(0.01, 4))
            site.call(client, method, rng.choice([None, None, rng.uniform(0, 2)]), rng.choice([None, None, 1.2]))

    for _ in range(4):
        site.offer(begin, 40, rng.uniform(0.5, 2))
        victim, fault = rng.choice(sorted(site.cluster.servers)), rng.choice(["crash", "pause", "reset", "transfer"])
        if fault == "crash":
            network.crash(victim)
            site.offer(begin, 40, rng.uniform(0, 1))
            site.cluster.start(victim)
        elif fault == "pause":
            site.cluster.pause(victim)
            site.offer(begin, 40, rng.uniform(0, 1))
            site.cluster.resume(victim)
        elif fault == "reset":
            network.reset(lambda wire: rng.random() < 0.5)
        elif (leader := site.cluster.leader()) is not None:
            Outcome(leader.transfer_leadership(victim))
    site.check()
    assert {int, Unavailable} <= {type(each.outcome) for each in site.calls}

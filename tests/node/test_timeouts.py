"""A plugin's requests with a `timeout` wait in the admission queue. `tests/deploy` covers standbys."""

from __future__ import annotations

import itertools
import math
import pickle
import random
from datetime import timedelta
from fractions import Fraction

import pytest
from twisted.internet.defer import CancelledError
from zope.interface import implementer

from tests.support.nodes import Outcome, stop_serving
from txraft import reason_codes
from txraft.errors import CommandTooLarge, NotLeader, OutcomeUnknown, Overloaded, Stopped
from txraft.frontend import Host
from txraft.interfaces import IStateMachine
from txraft.node.requests.admission import BUDGET_US
from txraft.testing import Cluster

pytestmark = pytest.mark.gate

COMMAND_S = 0.01
CAPACITY = 1 / COMMAND_S


@implementer(IStateMachine)
class Mill:
    """Each command and query keeps its server busy."""

    def __init__(self, be_busy):
        self.done, self._be_busy = [], be_busy

    def apply(self, first_index, commands, time_ms):
        self._be_busy(len(commands))
        self.done += commands
        return [*commands]

    def query(self, request):
        self._be_busy(1)
        return {b"": len(self.done)}[request]

    def snapshot(self):
        return [b" ".join(self.done)]

    def restore(self, chunks):
        self.done = b"".join(chunks).split()


class Site:
    """Three servers that have measured their state machines."""

    def __init__(self, seconds=COMMAND_S, is_measured=True, **settings):
        def make(server_id):
            server = self.cluster.servers.get(server_id)
            return Mill(lambda count: server and server.be_busy(count * self.seconds))

        self.seconds = seconds
        self.cluster = Cluster(seed=1, machine_of=make, **settings)
        self.cluster.start()
        self.leader = self.cluster.elect()
        self.follower, self.third = (each for each in self.cluster.running() if each is not self.leader)
        self.run, self._numbers = self.cluster.run, iter(range(1 << 30))
        if is_measured:
            self.leader.propose(b"first")
        self.run(0.5 + seconds)

    def done(self):
        return self.cluster.servers[self.leader.raft.server_id].machine.done[1:]

    def command(self):
        return b"%06d" % next(self._numbers)

    def burst(self, count, timeout=5, node=None):
        return [Outcome((node or self.leader).propose(self.command(), timeout=timeout)) for _ in range(count)]

    def offer(self, ask, load, seconds):
        outcomes = []
        for number in range(round(load * CAPACITY * seconds)):
            self.cluster.clock.callLater(number / (load * CAPACITY), lambda: outcomes.append(Outcome(ask())))
        self.run(seconds)
        return outcomes

    def freeze_others(self, node):
        for other in self.cluster.running():
            if other is not node:
                self.cluster.pause(other.raft.server_id)

    def lose_leader(self):
        """Return the only server that is left, once it knows no leader."""
        for node in (self.leader, self.third):
            self.cluster.crash(node.raft.server_id)
        assert self.cluster.run_until(lambda: self.follower.raft.leader_id is None)
        return self.follower


def errors(outcomes, kind=Exception):
    return [each.value for each in outcomes if isinstance(each.value, kind)]


def is_at_rest(node):
    return not (node.admission.lines or any(node.admission.load_us) or any(node.admission.counts))


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_each_method_gives_the_same_result_as_without_a_timeout(role):
    site = Site()
    node = getattr(site, role)
    host = Host(node, site.cluster.clock)
    outcomes = [
        Outcome(each)
        for each in (
            host.propose(b"a", timeout=1),
            host.propose_many(iter([b"b", b"c"]), timeout=Fraction(3, 2)),
            host.propose_many([], timeout=1),
            host.read_many([], timeout=math.inf),
        )
    ]
    site.run(1)
    reads = [Outcome(host.read(each, timeout=1)) for each in (b"", b"wrong")]
    several = Outcome(host.read_many([b"", b"wrong"], timeout=1))
    site.run(2)
    assert [each.value for each in outcomes] == [b"a", [b"b", b"c"], [], []]
    for answers in ([each.value for each in reads], several.value):
        assert answers[0] == 4 and isinstance(answers[1], KeyError)
    assert is_at_rest(node)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_spike_keeps_the_machine_useful_and_runs_no_refused_command(role):
    site = Site()
    node = getattr(site, role)
    during = site.offer(lambda: node.propose(site.command(), timeout=1), load=3, seconds=4)
    answered = sum(isinstance(value, bytes) for each in during for value in each.fired)
    [following] = site.burst(1, node=node)
    site.run(1.1)

    assert answered > 0.85 * CAPACITY * 4
    assert isinstance(following.value, bytes)
    assert errors(during) == errors(during, Overloaded)
    assert sorted(site.done()) == sorted(each.value for each in [*during, following] if isinstance(each.value, bytes))
    assert is_at_rest(node)


@pytest.mark.parametrize("timeout", [0.2, 0.3, 1])
def test_a_spike_on_all_servers_keeps_the_machine_useful_with_short_timeouts(timeout):
    site = Site()
    nodes = itertools.cycle(site.cluster.running())
    during = site.offer(lambda: next(nodes).propose(site.command(), timeout=timeout), load=4, seconds=3)
    site.run(1.1)
    assert len(during) - len(errors(during)) > 0.85 * CAPACITY * 3
    assert len(errors(during, OutcomeUnknown)) < 0.05 * CAPACITY * 3


@pytest.mark.parametrize("restarted", ["follower", "follower without commands", "all"])
def test_during_a_replay_a_request_waits_for_its_result_or_is_refused_without_running(restarted):
    site = Site(is_measured=restarted != "follower without commands", forward_timeout=1500)
    name = site.follower.raft.server_id
    if restarted == "follower without commands":
        site.cluster.crash(name, "all")
    site.burst(300)
    site.run(4)
    for each in site.cluster.ids if restarted == "all" else [name]:
        if site.cluster.servers[each].node:
            site.cluster.crash(each, "all")
        site.cluster.start(each)
    node = site.cluster.node(name)
    hasty, patient = site.burst(30, timeout=1, node=node), site.burst(30, timeout=60, node=node)
    read = Outcome(node.read(b"", timeout=60))
    site.run(4.5)
    assert ["still replaying its log" in str(each) for each in errors(hasty, Overloaded)] == [True] * 30
    done = site.cluster.servers[name].machine.done
    assert [each for each in done if each.isdigit() and int(each) >= 300] == [each.value for each in patient]
    assert read.value >= 300
    assert is_at_rest(node) and not node.admission.given_up


def lasting(seconds, each_s):
    return [each_s] * round(seconds / each_s)


def shuffled(costs, seed):
    return random.Random(seed).sample(costs, len(costs))


def restart_under_load(costs, load):
    """Restart a follower that has missed commands with these run times. Return the site and the follower's node."""
    site = Site(seconds=0)
    name = site.follower.raft.server_id
    site.cluster.crash(name, "all")
    site.leader.propose_many([b"missed"] * len(costs))
    site.run(0.3)
    site.cluster.start(name)
    server = site.cluster.servers[name]
    remaining = itertools.chain([0], costs, itertools.repeat(COMMAND_S))
    server.machine._be_busy = lambda count: server.be_busy(sum(itertools.islice(remaining, count)))

    def write():
        site.leader.propose(b"load")
        site.cluster.clock.callLater(COMMAND_S / load, write)

    write()
    return site, server.node


def assert_definite(site, outcomes):
    """Check that each command has a result, or was refused and hasn't run."""
    assert site.cluster.run_until(lambda: all(each.fired for each in outcomes), 60)
    assert errors(outcomes) == errors(outcomes, Overloaded)
    assert sorted(filter(bytes.isdigit, site.done())) == [each.value for each in outcomes if not errors([each])]


@pytest.mark.parametrize(
    ("load", "replay_s"),
    [(0.1, 4), (0.3, 4), (0.5, 3.5), (0.7, 1), (0.7, 2), (0.7, 2.45), (0.7, 3), (0.7, 4), (0.9, 2), (0.9, 4)],
)
def test_a_short_replay_under_load_answers_all_requests(load, replay_s):
    site, node = restart_under_load(lasting(replay_s, COMMAND_S), load)
    assert_definite(site, outcomes := site.burst(32, node=node))
    assert not errors(outcomes)


def test_a_short_replay_admits_only_as_much_of_a_large_queue_as_it_can_answer():
    site, node = restart_under_load(lasting(4, COMMAND_S), load=0.7)
    assert_definite(site, outcomes := site.burst(500, node=node))
    assert 32 <= len(outcomes) - len(errors(outcomes)) < 100


def test_a_patient_request_does_not_hold_earlier_ones_during_a_short_replay():
    site, node = restart_under_load(lasting(1.5, COMMAND_S), load=0.7)
    assert_definite(site, outcomes := site.burst(31, timeout=2.5, node=node) + site.burst(1, timeout=60, node=node))
    assert not errors(outcomes)


def test_a_patient_request_is_not_overtaken_during_a_short_replay():
    site, node = restart_under_load(lasting(3, COMMAND_S), load=0.7)
    assert_definite(site, outcomes := site.burst(1, timeout=60, node=node) + site.burst(31, node=node))
    assert next(filter(bytes.isdigit, site.done())) == outcomes[0].value


SLOWER_LATER = lasting(1.5, 0.005) + lasting(5, 0.015)
"""While its first part is replayed, this looks like a replay of 3 s."""

LONG_REPLAYS = {
    "equal, near the timeout": lasting(4, COMMAND_S),
    "equal": lasting(6, COMMAND_S),
    "cheap, then a few expensive": lasting(1.5, 0.001) + lasting(1.5, 0.02),
    "briefly cheap, then expensive": lasting(0.3, 0.0005) + lasting(8, 0.02),
    "cheap, then expensive": lasting(3, 0.001) + lasting(5, 0.02),
    "three times slower near the end": lasting(1.5, 0.005) + lasting(2.5, 0.015),
    "expensive, then cheap": lasting(5, 0.02) + lasting(2, 0.001),
    **{f"mixed {seed}": shuffled(lasting(0.5, 0.001) + lasting(4.5, 0.05), seed) for seed in range(3)},
    **{f"rarely expensive {seed}": shuffled(lasting(2, 0.002) + lasting(4, 0.25), seed) for seed in range(3)},
}


@pytest.mark.parametrize("replay", LONG_REPLAYS)
def test_a_long_replay_under_load_gives_results_or_definite_refusals(replay):
    site, node = restart_under_load(LONG_REPLAYS[replay], load=0.7)
    assert_definite(site, site.burst(32, node=node))


@pytest.mark.parametrize(("load", "timeout"), [(0.1, 5), (0.7, 60)])
def test_requests_that_can_wait_do_not_depend_on_the_estimate_of_a_replay(load, timeout):
    site, node = restart_under_load(SLOWER_LATER, load)
    assert_definite(site, site.burst(32, timeout=timeout, node=node))


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("timeout", [0.3, 5])
def test_a_patient_request_is_not_admitted_early_for_an_impatient_one(timeout, is_first):
    site, node = restart_under_load(SLOWER_LATER, load=0.7)
    patient = site.burst(16 * (not is_first), timeout=60, node=node)
    Outcome(node.read(b"", timeout=timeout))
    patient += site.burst(16, timeout=60, node=node)
    assert_definite(site, patient)
    assert not errors(patient)


def test_a_patient_request_does_not_share_the_turn_of_a_cheap_impatient_one():
    site, node = restart_under_load(lasting(2, 0.0005), load=10)
    site.burst(1, timeout=3, node=node)
    site.burst(1, timeout=60, node=node)
    site.run(1.5)
    assert node.status().queued == 1


def test_a_cancelled_request_does_not_cause_the_refusal_of_one_that_waits_for_a_lagging_follower():
    site = Site()
    server = site.cluster.servers[site.follower.raft.server_id]
    server.machine._be_busy = lambda count: server.be_busy(4 * COMMAND_S * count)
    site.leader.propose_many([site.command() for _ in range(100)])
    site.run(1.2)
    [hasty] = site.burst(1, timeout=2, node=site.follower)
    Outcome(patient := site.follower.propose(b"patient", timeout=10))
    patient.cancel()
    site.run(0.1)
    assert not hasty.fired
    server.machine._be_busy = lambda count: None
    site.run(2)
    assert isinstance(hasty.value, bytes)


def test_a_follower_that_lags_admits_only_the_requests_that_it_can_answer_in_time():
    site = Site()
    server = site.cluster.servers[site.follower.raft.server_id]
    server.machine._be_busy = lambda count: server.be_busy(4 * COMMAND_S * count)
    site.leader.propose_many([site.command() for _ in range(100)])
    site.run(1.2)
    [hasty] = site.burst(1, timeout=1.5, node=site.follower)
    site.run(0.1)
    [patient] = site.burst(1, timeout=10, node=site.follower)
    site.run(0.5)
    assert len(site.done()) == 101
    site.run(3)
    assert isinstance(hasty.value, Overloaded) and "too far behind" in str(hasty.value)
    assert site.done()[100:] == [patient.value]


def keep_in_flight(site):
    site.leader.propose(site.command()).addCallback(lambda _: keep_in_flight(site))


def keep_behind(site, backlog_s):
    """Keep this much work in flight, in commands without a timeout."""
    for _ in range(round(backlog_s / site.seconds)):
        keep_in_flight(site)
    site.run(3 * backlog_s)


@pytest.mark.parametrize(("backlog_s", "timeout"), [(1.6, 2), (4, 60)])
def test_a_steady_backlog_refuses_no_request_that_has_enough_time(backlog_s, timeout):
    site = Site(seconds=0.02)
    keep_behind(site, backlog_s)
    outcomes = site.offer(lambda: site.follower.propose(site.command(), timeout=timeout), load=0.01, seconds=3)
    site.run(backlog_s + 0.5)
    assert [type(each.value) for each in outcomes] == [bytes] * 3


def test_the_estimate_of_a_lag_forgets_commands_that_were_slower():
    site = Site(seconds=0.1)
    keep_behind(site, 2)
    site.run(20)
    for _ in range(80):
        keep_in_flight(site)
    site.run(2)
    site.seconds = 0.02
    site.run(7)
    assert 1.5 < site.follower._server.lag_s < 2.5


def test_requests_with_too_little_time_do_not_block_one_that_has_enough():
    site = Site(seconds=0.02)
    keep_behind(site, 1.6)
    earlier, [patient], later = site.burst(3, timeout=1), site.burst(1, timeout=10), site.burst(3, timeout=1)
    site.run(2)
    assert isinstance(patient.value, bytes) and len(errors(earlier + later, Overloaded)) == 6


def test_requests_that_have_waited_for_a_follower_are_not_admitted_at_the_last_moment():
    """The follower underestimates its lag, since the last commands are slower than the first ones."""
    site = Site(seconds=0.001)
    server = site.cluster.servers[site.follower.raft.server_id]
    server.machine._be_busy = lambda count: server.be_busy(0.02 * count)
    site.leader.propose_many([site.command() for _ in range(450)])
    site.run(1.5)
    outcomes = site.burst(10, timeout=60, node=site.follower)
    site.run(2)
    server.machine._be_busy = lambda count: server.be_busy(0.024 * count)
    site.run(9)
    assert [type(each.value) for each in outcomes] == [bytes] * 10


def test_a_server_that_is_not_a_member_refuses_immediately_although_it_has_never_caught_up():
    site = Site(passive=1, size=2)
    assert isinstance(Outcome(site.cluster.node("s3").propose(b"a", timeout=5)).value, NotLeader)


def test_a_spike_of_reads_keeps_the_machine_useful():
    site = Site()
    during = site.offer(lambda: site.leader.read(b"", timeout=1), load=3, seconds=3)
    site.run(1)
    assert len(during) - len(errors(during, Overloaded)) > 0.85 * CAPACITY * 3
    assert errors(during) == errors(during, Overloaded)


def test_slow_commands_leave_the_queue_early_enough_to_have_a_known_outcome():
    site = Site(seconds=0.2)
    outcomes = site.burst(30, timeout=3)
    site.run(4)
    assert errors(outcomes) == errors(outcomes, Overloaded)
    assert len(site.done()) == 30 - len(errors(outcomes)) >= 8


def test_requests_keep_their_order_until_one_is_given_up():
    site = Site()
    outcomes = site.burst(100)
    site.run(2)
    assert site.done() == sorted(site.done()) == [each.value for each in outcomes]


def test_an_unmeasured_request_counts_as_5_ms_and_quick_ones_never_wait():
    site = Site(seconds=1e-6, is_measured=False)
    site.burst(100)
    assert site.leader.status().queued == 100 - BUDGET_US // 5000
    site.run(1)
    site.burst(1000)
    assert site.leader.status().queued == 0


def test_the_estimate_follows_commands_that_become_slow():
    site = Site(seconds=1e-6)
    site.burst(2000)
    site.run(1)
    site.seconds = COMMAND_S
    site.burst(10)
    site.run(1)
    site.burst(100)
    assert site.leader.status().queued > 90


def test_a_batch_is_admitted_whole_and_counts_for_all_its_commands():
    site = Site()
    commands = [site.command() for _ in range(30)]
    site.burst(20)
    batch = Outcome(site.leader.propose_many(passed := [*commands], timeout=5))
    passed.clear()
    assert site.cluster.run_until(lambda: site.leader.status().queued == 0)
    assert sum(site.leader.admission.load_us) >= 0.9 * 30 * COMMAND_S * 1e6
    site.run(1)
    assert batch.value == site.done()[-30:] == commands


def test_a_cancelled_request_leaves_the_queue_and_never_runs():
    site = Site()
    site.burst(20)
    outcome = Outcome(cancelled := site.leader.propose(b"cancelled", timeout=5))
    waiting = site.leader.status().queued
    cancelled.cancel()
    assert (type(outcome.value), site.leader.status().queued) == (CancelledError, waiting - 1)
    site.run(6)
    assert len(site.done()) == 20 and is_at_rest(site.leader)


def test_admitted_requests_keep_their_budget_after_a_cancellation():
    site = Site()
    for _ in range(50):
        Outcome(deferred := site.leader.propose(site.command(), timeout=5))
        deferred.cancel()
    site.run(1)
    assert 2 <= len(site.done()) <= 6 and is_at_rest(site.leader)


def test_admitted_requests_fail_at_their_deadline_and_keep_their_budget():
    site = Site()
    site.freeze_others(site.leader)
    [command], read = site.burst(1, timeout=0.1), Outcome(site.leader.read(b"", timeout=0.05))
    site.run(0.049)
    assert not read.fired
    site.run(0.05)
    assert isinstance(read.value, Overloaded) and not command.fired
    site.run(0.002)
    assert isinstance(command.value, OutcomeUnknown) and "timeout=0.1" in str(command.value)
    assert site.leader.admission.counts == [1, 1]
    for node in (site.follower, site.third):
        site.cluster.resume(node.raft.server_id)
    site.run(3)
    assert len(site.done()) == 1 and is_at_rest(site.leader)


def test_a_request_is_not_admitted_after_its_time_has_passed_during_a_slow_command():
    site = Site()
    site.burst(4)
    late = site.burst(50, timeout=0.5)
    site.seconds = 0.3
    site.run(10)
    assert len(errors(late, Overloaded)) >= 48
    assert len(site.done()) == 54 - len(errors(late, Overloaded))


def test_a_request_is_not_admitted_after_its_time_has_passed_during_a_slow_callback():
    site = Site()
    server = site.cluster.servers[site.leader.raft.server_id]
    site.leader.propose(site.command(), timeout=5).addCallback(lambda _: server.be_busy(0.2))
    site.burst(4)
    late = site.burst(10, timeout=0.15)
    assert site.leader.status().queued >= 10
    site.run(3)
    assert len(errors(late, Overloaded)) == 10 and len(site.done()) == 5


def test_without_a_leader_requests_wait_for_their_deadline_or_forward_timeout():
    site = Site(forward_timeout=3000)
    node = site.lose_leader()
    short = [*site.burst(1, 1, node), Outcome(node.read(b"", timeout=1))]
    [long] = site.burst(1, 60, node)
    site.run(0.99)
    assert node.status().queued == 3
    site.run(0.02)
    assert len(errors(short, NotLeader)) == 2 and not long.fired
    site.run(2.1)
    assert isinstance(long.value, NotLeader)
    assert node.admission.given_up == 0


def test_requests_that_wait_for_a_leader_run_once_there_is_one():
    site = Site()
    node = site.lose_leader()
    outcomes = site.burst(20, node=node)
    site.cluster.start(site.third.raft.server_id)
    site.run(4)
    assert not errors(outcomes)


def test_errors_that_waiting_cannot_cure_are_immediate():
    site = Site(max_command_bytes=5000, max_append_bytes=8000)
    site.burst(20, node=(node := site.follower))
    assert isinstance(Outcome(node.propose(b"x", forward=False, timeout=5)).value, NotLeader)
    assert isinstance(Outcome(node.read(b"", forward=False, timeout=5)).value, NotLeader)
    assert isinstance(Outcome(node.propose(bytes(5001), timeout=5)).value, CommandTooLarge)
    assert isinstance(Outcome(node.propose_many([bytes(5000)] * 2, timeout=5)).value, CommandTooLarge)
    with pytest.raises(TypeError, match="a command is bytes"):
        node.propose("x", timeout=5)
    site.run(1)
    assert isinstance(Outcome(node.propose(b"x", forward=False, timeout=5)).value, NotLeader)
    assert is_at_rest(node)


def test_a_queued_request_that_must_not_be_forwarded_fails_if_the_leadership_moves():
    site = Site()
    site.burst(50)
    outcome = Outcome(site.leader.propose(b"here", forward=False, timeout=5))
    site.leader.transfer_leadership(site.follower.raft.server_id)
    site.run(3)
    assert isinstance(outcome.value, NotLeader) and len(site.done()) == 50


def test_the_queue_is_limited_by_max_uncommitted_bytes():
    site = Site(max_uncommitted_bytes=10_000, max_command_bytes=1000, max_append_bytes=2000)
    for _ in range(2):
        outcomes = [Outcome(site.leader.propose(b"x" * 1000, timeout=5)) for _ in range(30)]
        site.run(1)
        assert {each.bound for each in errors(outcomes)} == {"max_uncommitted_bytes"}
        assert 11 <= 30 - len(errors(outcomes)) <= 15


def test_queued_reads_are_limited_by_max_pending_reads():
    site = Site(max_pending_reads=20)
    outcomes = [Outcome(site.leader.read(b"", timeout=5)) for _ in range(50)]
    assert site.leader.status().queued == 20
    site.run(1)
    assert {each.bound for each in errors(outcomes)} == {"max_pending_reads"}


@pytest.mark.parametrize("stop", ["leave", "stopService"])
def test_a_stop_refuses_queued_requests_at_once_and_answers_the_admitted_ones(stop):
    site = Site()
    node = site.follower
    outcomes = site.burst(300, node=node)
    admitted = 300 - node.status().queued
    stopping = Outcome(getattr(node, stop)())
    outcomes += site.burst(1, node=node)
    assert site.cluster.run_until(lambda: bool(stopping.fired and all(each.fired for each in outcomes)), 0.3)
    assert len(errors(outcomes, Stopped)) == len(errors(outcomes)) == 301 - admitted


def test_a_failed_server_ends_all_requests_and_leaves_no_timer():
    site = Site()
    outcomes = site.burst(50, timeout=1000)
    site.leader.fail_with(RuntimeError("a test says so"))
    assert len(errors(outcomes, Stopped)) == 50
    assert site.leader._timeouts._timer is None


def test_a_quarantined_server_refuses_its_queue():
    site = Site()
    outcomes = site.burst(50, node=site.follower)
    stop_serving(site.follower, "restriction")
    assert all(isinstance(each.value, NotLeader) for each in outcomes[10:])


def test_the_status_and_the_health_cover_the_queue_once_a_timeout_is_used():
    site = Site()
    assert site.leader.status().queued is None
    outcomes = site.burst(300, timeout=1)
    assert site.leader.status().queued > 290
    site.run(1)
    assert 200 < site.leader.inspector.requests_given_up() <= len(errors(outcomes))
    assert reason_codes.OVERLOADED in [each.code for each in site.leader.reasons()]
    copy = pickle.loads(pickle.dumps(errors(outcomes)[0]))
    assert (copy.bound, "waited in its queue for 0.9 s" in str(copy)) == ("", True)


def test_finished_requests_with_long_timeouts_do_not_accumulate():
    site = Site(seconds=0)
    for _ in range(30):
        site.burst(100, timeout=3600)
        site.run(0.05)
    assert len(site.leader._timeouts._alarms) < 600


@pytest.mark.parametrize(
    ("timeout", "error"),
    [(0, ValueError), (-1.5, ValueError), (math.nan, ValueError), ("5", TypeError), (True, TypeError)]
    + [(False, TypeError), (timedelta(seconds=5), TypeError)],
)
def test_a_timeout_that_is_not_a_positive_number_raises(timeout, error):
    cluster = Cluster(size=1)
    cluster.start()
    node = cluster.elect()
    for method, argument in [(node.propose, b""), (node.read, b""), (node.propose_many, []), (node.read_many, [])]:
        with pytest.raises(error, match=r"^timeout is .*; pass"):
            method(argument, timeout=timeout)

"""An idle server sleeps through most ticks, and all that depends on them still happens on time."""

import itertools

import pytest
from twisted.internet.task import Clock
from zope.interface import implementer

from tests.support.client_bank import Bank
from txraft import Machine, command, on_leader
from txraft.core.messages import AppendEntries
from txraft.errors import FatalError
from txraft.frontend import Host
from txraft.interfaces import IProposingMachine, IStateMachine, ITimeOfDayMachine
from txraft.node.loop import Loop
from txraft.node.ticker import REST_MS, Ticker, _activity
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.replica.scheduler import PROPOSAL_PAUSE_MS
from txraft.typed.state_machine import TypedStateMachine
from txraft.util.clock import Periodic, until_multiple

TICK_S = 0.01


@implementer(IStateMachine, ITimeOfDayMachine)
class Alarm:
    next_timer_ms = next_time_ms = None

    def apply(self, first_index, commands, time_ms):
        return commands

    def advance(self, index, time_ms, elapsed_ms):
        pass

    def query(self, request):
        return request

    def snapshot(self):
        return []

    def restore(self, chunks):
        pass


def idle(**settings):
    """Return a cluster and its nodes, the leader first."""
    cluster = Cluster(**settings)
    cluster.start()
    leader = cluster.elect(100)
    cluster.run(1)
    return cluster, sorted(cluster.running(), key=lambda node: node is not leader)


def fall_asleep(cluster, node):
    """Run until the node begins a sleep of a whole heartbeat period."""
    ticker = node._main_loop.ticker
    assert cluster.run_until(lambda: ticker.skipped >= 7 and ticker._due > cluster.clock.seconds() + TICK_S * 0.99)


def times_of(cluster, owner, name, counts=lambda *arguments: True):
    """Return a list that gets the time of each call of a method."""
    times, method = [], getattr(owner, name)

    def recorded(*arguments):
        if counts(*arguments):
            times.append(cluster.clock.seconds())
        return method(*arguments)

    setattr(owner, name, recorded)
    return times


def gaps(times):
    return [later - earlier for earlier, later in itertools.pairwise(times)]


def test_the_core_gets_each_skipped_tick_before_the_next_message():
    cluster, (_, follower, _) = idle()
    ticks, counts = times_of(cluster, follower.raft, "tick"), []
    times_of(cluster, follower.raft, "step", lambda *_: counts.append(len(ticks)))
    cluster.run(1)
    assert {*gaps(counts)} == {follower.raft.settings.heartbeat_ticks}
    assert len({*ticks}) < len(ticks) / 2, "the follower hasn't slept"


@pytest.mark.parametrize("seed", range(4))
def test_a_sleeping_follower_campaigns_at_the_end_of_its_timeout(seed):
    cluster, (leader, follower, other) = idle(seed=seed)
    heard = times_of(cluster, follower.raft, "step", lambda sender, message: isinstance(message, AppendEntries))
    cluster.run(0.1)
    fall_asleep(cluster, follower)
    role = follower.raft.role
    for node in (leader, other):
        cluster.pause(node.settings.server_id)
    assert cluster.run_until(lambda: follower.raft.role is not role)
    assert role.timeout_ticks - 1 <= (cluster.clock.seconds() - heard[-1]) / TICK_S <= role.timeout_ticks


def test_a_pause_in_its_sleep_makes_no_follower_give_its_leader_up():
    cluster, (_, follower, _) = idle()
    fall_asleep(cluster, follower)
    # After a real pause, timers may run before the messages are read.
    assert (
        follower.raft.role.elapsed_ticks + follower._main_loop.ticker.skipped <= follower.raft.settings.heartbeat_ticks
    )


@pytest.mark.parametrize("turn_s", [0, 0.025], ids=["asleep", "with long turns"])
def test_a_leader_sends_its_heartbeats_on_time(turn_s, monkeypatch):
    cluster, (leader, follower, _) = idle()
    receiver = follower.settings.server_id
    sent = times_of(cluster, leader.raft, "send", lambda to, message: to == receiver)
    if turn_s:
        monkeypatch.setattr(Loop, "_is_idle", lambda loop, raft: False)
        leader._main_loop.ticker._tick_s = turn_s
        leader._main_loop.wake()
    cluster.run(1)
    assert 0.079 < min(gaps(sent)) <= max(gaps(sent)) < 0.081 + turn_s


@pytest.mark.parametrize("method", ["propose", "read"])
def test_a_request_wakes_all_servers(method):
    cluster, nodes = idle()
    fall_asleep(cluster, nodes[0])
    cluster.run(2.5 * TICK_S)
    assert all(node._main_loop.ticker.skipped for node in nodes)
    getattr(nodes[0], method)(b"")
    before = [_activity(node.raft) for node in nodes]
    assert cluster.run_until(lambda: all(_activity(node.raft) not in before for node in nodes))
    assert [node._main_loop.ticker.skipped for node in nodes] == [0, 0, 0]


@pytest.mark.parametrize("method", ["propose", "read"])
@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "follower"])
def test_all_servers_sleep_again_right_after_a_request(method, asked):
    cluster, nodes = idle()
    answers = []
    getattr(nodes[asked], method)(b"").addCallback(answers.append)
    assert cluster.run_until(lambda: answers)
    assert cluster.run_until(lambda: all(node._main_loop.ticker.skipped for node in nodes), 3 * TICK_S)


def test_a_leader_stays_awake_until_it_has_told_a_commit(monkeypatch):
    cluster, (leader, *followers) = idle()
    for server in cluster.servers.values():
        server.disk_seconds = lambda: 0.001
    tick = Loop._tick_components

    def tick_or_accept(loop, raft):
        return tick(loop, raft) if raft is leader.raft else raft.accept_late_commits(True)

    monkeypatch.setattr(Loop, "_tick_components", tick_or_accept)
    cluster.run(0.5)
    fall_asleep(cluster, leader)
    cluster.run(TICK_S)
    leader.raft.role.reserve(0, 1)
    leader._main_loop.flush(lambda raft: raft.role.propose([b""], is_quick=True))
    index = leader.raft.log.last_index
    assert cluster.run_until(lambda: leader.raft.commit_index == index)
    assert cluster.run_until(lambda: all(node.raft.applied_index == index for node in followers), 2.5 * TICK_S)


@pytest.mark.parametrize("event", ["read", "wake"])
def test_an_event_in_the_last_tick_of_a_sleep_ends_the_rest_of_the_components(event):
    cluster, (_, follower, _) = idle()
    ticker = follower._main_loop.ticker
    assert cluster.run_until(lambda: ticker.is_resting and not ticker.skipped)
    ticks = times_of(cluster, follower._extension, "tick")
    if event == "read":
        cluster.leader().read(b"")
    else:
        follower._main_loop.wake()
    assert cluster.run_until(lambda: ticks, 2.5 * TICK_S)


def test_a_new_leader_stays_awake_for_an_election_timeout():
    cluster, (leader, successor, _) = idle()
    leader.transfer_leadership(successor.settings.server_id)
    assert cluster.run_until(lambda: cluster.leader() is successor)
    assert not cluster.run_until(lambda: successor._main_loop.ticker.skipped, 0.28)


def test_a_server_whose_ticks_are_late_counts_only_its_turns():
    _, (_, follower, _) = idle()
    raft, clock, made_up = follower.raft, Clock(), []
    raft.role.silence.ticks = 0

    def slow_tick():
        clock.rightNow += 10 * TICK_S
        ticker.sleep_if_idle(raft, lambda raft: True)
        if clock.seconds() > 10:
            ticker.stop()

    ticker = Ticker(clock, TICK_S, slow_tick, made_up.append)
    ticker.start()
    clock.advance(TICK_S)
    assert clock.seconds() > 10
    assert made_up == []


def test_a_closed_port_wakes_the_follower_that_waits_for_its_turn():
    cluster, (leader, _, follower) = idle()
    fall_asleep(cluster, follower)
    cluster.pause(leader.settings.server_id)
    follower._main_loop.port_closed(leader.settings.server_id)
    assert follower.raft.role.name == "follower"
    assert cluster.run_until(lambda: follower.raft.role.name != "follower", 3.5 * TICK_S)


@pytest.mark.parametrize(("timer", "clock"), [("next_timer_ms", "elapsed_ms"), ("next_time_ms", "time_ms")])
def test_the_timer_of_a_machine_fires_within_a_tick(timer, clock):
    cluster, (leader, _, _) = idle(machine=Alarm)
    fall_asleep(cluster, leader)
    raft, last_index = leader.raft, leader.raft.log.last_index
    setattr(cluster.servers[leader.settings.server_id].machine, timer, due_ms := getattr(raft, clock) + 825)
    assert cluster.run_until(lambda: raft.log.last_index > last_index)
    assert 0 <= getattr(raft, clock) - due_ms <= 1000 * TICK_S


def test_a_plugins_machine_is_asked_for_a_command_at_every_tick():
    @implementer(IProposingMachine)
    class Proposing(Alarm):
        def next_command(self, elapsed_ms):
            return None

    cluster, (leader, _, _) = idle(machine=Proposing)
    asked = times_of(cluster, cluster.servers[leader.settings.server_id].machine, "next_command")
    cluster.run(0.5)
    assert max(gaps(asked)) == pytest.approx(TICK_S)


class Countdown(Machine):
    left: int = 0

    @command
    def begin(self, left: int) -> None:
        self.left = left

    @command
    def count(self, left: int) -> None:
        self.left = left

    @on_leader(count)
    def go_on(self):
        return (self.left - 1,) if self.left else None


def test_a_leader_sleeps_only_after_a_chain_of_its_own_commands():
    cluster, (leader, _, _) = idle(machine=lambda: TypedStateMachine(Countdown))
    countdown = cluster.servers[leader.settings.server_id].machine.machine
    leader.propose(encode_call(Countdown.begin, (20,), {}))
    assert cluster.run_until(lambda: countdown.left)
    assert cluster.run_until(lambda: not countdown.left, 20 * (PROPOSAL_PAUSE_MS / 1000 + TICK_S))
    fall_asleep(cluster, leader)


@pytest.mark.parametrize("heartbeat_ms", [80, 1000])
def test_components_get_a_tick_after_each_rest_whatever_the_timeouts(heartbeat_ms):
    timeouts = {"min_election_timeout": 2 * heartbeat_ms, "max_election_timeout": 4 * heartbeat_ms}
    cluster, nodes = idle(heartbeat_rate=heartbeat_ms, **timeouts)
    ticks = [times_of(cluster, node._extension, "tick") for node in nodes]
    cluster.run(heartbeat_ms / 100)
    assert [1000 * max(gaps(each)) for each in ticks] == pytest.approx([REST_MS - 5] * 3, abs=6)


def test_a_sleeping_server_knows_the_time_and_the_age_of_its_state():
    cluster, (leader, _, _) = idle(machine=lambda: TypedStateMachine(Bank))
    fall_asleep(cluster, leader)
    elapsed_ms = leader.raft.elapsed_ms
    cluster.run(0.05)
    assert Host(leader, cluster.clock).elapsed_ms() - elapsed_ms == pytest.approx(50, abs=1)
    fall_asleep(cluster, leader)
    cluster.run(0.05)
    request = encode_call(Bank.balance, ("ann",), {})
    assert [type(leader.stale_reads.answer(request, age_ms)) is bytes for age_ms in (55, 45)] == [True, False]
    fall_asleep(cluster, leader)
    cluster.run(0.055)
    assert not leader.stale_reads.is_tick_due


def test_a_heartbeat_that_has_waited_during_a_pause_makes_no_state_young():
    cluster, nodes = idle()
    follower, ids = nodes[1], [node.settings.server_id for node in nodes]
    fall_asleep(cluster, follower)
    for server_id, seconds in ((ids[1], 0.08), (ids[0], 0), (ids[2], 5)):
        cluster.pause(server_id)
        cluster.run(seconds)
    cluster.resume(ids[1])
    cluster.run(3 * TICK_S)
    assert "last up to date with a leader 5." in str(follower.stale_reads.answer(b"", 1000))


def test_a_server_that_fails_in_a_tick_of_its_rest_leaves_no_timer():
    cluster, (leader, _, _) = idle()
    ticker = leader._main_loop.ticker
    assert cluster.run_until(lambda: ticker.is_resting and ticker.skipped)
    leader._transport.flush = lambda: leader.fail_with(FatalError("the network has failed"))
    assert cluster.run_until(lambda: leader.failure)
    assert not ticker._timer.active()


def test_periodic_work_shares_its_wake_ups():
    clock = Clock()
    for _ in range(3):
        Periodic(clock, 0.25, lambda: None).startService()
        clock.advance(1 / 32)
    clock.pump([1 / 32] * 8)
    assert {call.getTime() for call in clock.getDelayedCalls()} == {clock.seconds() + until_multiple(clock, 0.25)}

"""Typed machines that do something later: `elapsed`, `wake_at` and `wake`."""

from __future__ import annotations

from datetime import timedelta

from twisted.logger import capturedLogs

from txraft import Machine, command, query
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine


class Locks(Machine):
    ends: dict[str, timedelta]
    seen: list[timedelta]

    @command
    def take(self, name: str, seconds: float = 30) -> bool:
        if name in self.ends:
            return False
        self.ends[name] = self.elapsed + timedelta(seconds=seconds)
        return True

    @query
    def time(self) -> timedelta:
        return self.elapsed

    def wake_at(self) -> timedelta | None:
        return min(self.ends.values(), default=None)

    def wake(self) -> None:
        self.seen.append(self.elapsed)
        self.ends = {name: end for name, end in self.ends.items() if end > self.elapsed}


def founded(machine: type[Machine]) -> TypedStateMachine:
    """A replica whose version is active."""
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.upgrade], 0)
    return replica


def test_a_test_can_set_the_time():
    locks = Locks()
    assert locks.take("a") and not locks.take("a")
    locks.elapsed = timedelta(seconds=30)
    locks.wake()
    assert locks.take("a")
    assert locks.wake_at() == timedelta(seconds=60)


def test_wake_is_called_only_when_it_is_due():
    replica = founded(Locks)
    replica.advance(1, 5, 100)
    replica.apply(1, [encode_call(Locks.take, ("a", 0.0505), {})], 5)
    assert replica.next_timer_ms == 151, "rounded up, so that it is due then"
    replica.advance(2, 6, 150)
    assert replica.machine.seen == []
    replica.advance(3, 7, 151)
    assert (replica.machine.seen, replica.next_timer_ms) == ([timedelta(milliseconds=151)], None)


def test_a_snapshot_has_the_time():
    replica, restored = founded(Locks), TypedStateMachine(Locks)
    replica.advance(1, 5, 100)
    restored.restore(replica.snapshot())
    assert decode_outcome(Locks.time, restored.query(encode_call(Locks.time, (), {}))) == timedelta(milliseconds=100)


class Broken(Locks):
    def wake(self) -> None:
        raise ValueError("broken")


def test_an_exception_in_wake_is_logged_and_the_server_goes_on():
    replica = founded(Broken)
    replica.apply(1, [encode_call(Broken.take, ("a", 0.1), {})], 5)
    replica.advance(2, 6, 100)
    assert replica.bug is not None and str(replica.bug[0]) == "broken"


class BrokenTime(Locks):
    def wake_at(self) -> timedelta | None:
        return self.now.replace(tzinfo=None) if self.ends else None  # type: ignore[return-value]


def test_a_wrong_time_to_wake_is_logged_once_and_the_server_goes_on():
    replica = founded(BrokenTime)
    replica.apply(1, [encode_call(Locks.take, ("a",), {})], 5)
    with capturedLogs() as logs:
        for index in (2, 3):
            replica.advance(index, 6, 100 * index)
            assert replica.next_timer_ms is None
    assert [event["method"] for event in logs] == ["BrokenTime.wake_at"]


class Tokens(Machine):
    due: timedelta | None = timedelta(0)
    tokens: list[int]

    @command
    def make(self) -> int:
        return self.random.getrandbits(64)

    def wake_at(self) -> timedelta | None:
        return self.due

    def wake(self) -> None:
        self.due = None
        self.tokens.append(self.random.getrandbits(64))


def test_wake_and_the_command_after_it_get_different_random_numbers():
    replica = founded(Tokens)
    replica.advance(2, 5, 100)
    [outcome] = replica.apply(2, [encode_call(Tokens.make, (), {})], 5)
    assert replica.machine.tokens != [decode_outcome(Tokens.make, outcome)]


def test_a_cluster_wakes_the_machine_without_a_client():
    cluster = Cluster(machine=lambda: TypedStateMachine(Locks))
    cluster.start()
    cluster.elect().propose(encode_call(Locks.take, ("a", 3.0), {}))
    cluster.run(2.5)
    assert [server.machine.machine.seen for server in cluster.servers.values()] == [[], [], []]
    cluster.run(0.7)
    [[at], *others] = [server.machine.machine.seen for server in cluster.servers.values()]
    assert others == [[at], [at]]


def test_a_timer_that_is_due_at_once_wakes_the_machine_at_once():
    cluster = Cluster(machine=lambda: TypedStateMachine(Locks))
    cluster.start()
    leader = cluster.elect()
    cluster.run(2)
    leader.propose(encode_call(Locks.take, ("a", 0.0), {}))
    assert cluster.run_until(lambda: all(server.machine.machine.seen for server in cluster.servers.values()), 0.2)


def test_timers_work_after_a_restart_without_one_server():
    """Also if no client had sent a command before."""
    cluster = Cluster(machine=lambda: TypedStateMachine(Locks))
    cluster.start()
    cluster.run(3)
    for server_id in cluster.ids:
        cluster.crash(server_id)
    cluster.start("s1", "s2")
    cluster.elect().propose(encode_call(Locks.take, ("a", 1.0), {}))
    assert cluster.run_until(lambda: all(cluster.servers[name].machine.machine.seen for name in ("s1", "s2")), 3)

"""A timer that fails is in the verdict and in the metrics, and the servers stay ready."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from twisted.logger import capturedLogs

from tests.support.wallet import Wallet
from tests.support.watched import Watched
from txraft import Machine, command, keep_changes, on_leader
from txraft.monitoring.timers import timer_reasons
from txraft.testing import InMemory, pass_time
from txraft.typed import timer_faults
from txraft.typed.calls.methods import encode_call
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate

SECRET = "4111-1111"


class Alarm(Machine):
    fault: str
    due: timedelta | None
    rings: int

    def wake_at(self):
        naive, far = datetime(2099, 1, 1), datetime(2099, 1, 1, tzinfo=UTC)
        if self.fault == "compares":
            return min(naive, far)
        return {"naive": naive, "text": SECRET, "tuple": (far, naive)}.get(self.fault, self.due)

    def wake(self):
        if self.fault not in ("raises", "idles"):
            self.due = None
        if self.fault == "keeps":
            keep_changes()
        try:
            if self.fault in ("raises", "raises late", "keeps", "catches"):
                raise KeyError(SECRET)
        except KeyError:
            if self.fault != "catches":
                raise
        self.rings += 1


class House(Machine):
    kitchen: Alarm
    porch: Alarm

    @command
    def set(self, fault: str, seconds: float | None) -> None:
        self.kitchen.fault = fault
        self.kitchen.due = self.porch.due = None if seconds is None else self.elapsed + timedelta(seconds=seconds)

    @command
    def sweep(self, room: str) -> None:
        if room != "hall":
            raise KeyError(SECRET)

    @on_leader(sweep)
    def dirty(self):
        if self.kitchen.fault == "leader":
            raise ValueError(SECRET)
        return (str(self.elapsed),) if self.kitchen.fault == "dirty" else None


def started():
    cluster = Watched(machine=lambda: TypedStateMachine(House))
    for server_id in cluster.ids:
        node = cluster.node(server_id)
        node.checks.append(partial(timer_reasons, node))
    return cluster


def call(cluster, *arguments, then_s):
    cluster.node(cluster.leader_id).propose(encode_call(House.set, arguments, {}))
    cluster.run(then_s)


def problems(cluster):
    return [each.sentence for each in cluster.operations[cluster.followers[0]].health.look().verdict.problems]


@pytest.mark.parametrize(
    ("fault", "method", "what"),
    [
        ("compares", "kitchen.wake_at", "raised TypeError at test_failing_timers.py:"),
        ("naive", "kitchen.wake_at", "returns a datetime without a time zone"),
        ("text", "kitchen.wake_at", "returns a value of the type str"),
        ("tuple", "kitchen.wake_at", "returns a tuple with a value of the type datetime and a datetime without"),
        ("raises", "kitchen.wake", "raised KeyError at test_failing_timers.py:"),
        ("raises late", "kitchen.wake", "raised KeyError at test_failing_timers.py:"),
        ("idles", "kitchen.wake", "leaves its timer due"),
        ("leader", "dirty", "raised ValueError at test_failing_timers.py:"),
    ],
)
def test_a_failing_timer_is_named_until_a_command_corrects_the_state(fault, method, what):
    cluster = started()
    call(cluster, fault, 0.5, then_s=5)
    [sentence] = problems(cluster)
    assert f"House.{method} {what}" in sentence and SECRET not in sentence
    metrics = cluster.operations[cluster.leader_id].metrics
    assert f'txraft_timer_failed{{method="House.{method}"}} 1' in metrics.render().decode()
    assert [each.health.ready() for each in cluster.operations.values()] == [""] * 3
    assert [each.machine.machine.porch.rings for each in cluster.servers.values()] == [1] * 3
    call(cluster, "", None, then_s=2)
    assert problems(cluster) == []
    assert b"txraft_timer_failed{" not in metrics.render()


def test_an_exception_that_leaves_nothing_due_counts_for_a_while(monkeypatch):
    monkeypatch.setattr(timer_faults, "REMEMBERED_MS", 4000)
    cluster = started()
    call(cluster, "keeps", 0.1, then_s=1)
    call(cluster, "keeps", None, then_s=2)
    assert "House.kitchen.wake raised KeyError" in problems(cluster)[0]
    cluster.run(3)
    assert problems(cluster) == []


def test_a_wake_that_meets_the_same_item_again_runs_once_a_second_and_is_logged_once():
    cluster = started()
    log = cluster.node(cluster.leader_id).raft.log
    with capturedLogs() as events:
        call(cluster, "raises late", 0.1, then_s=2)
        before = log.last_index
        cluster.run(20)
        assert 15 <= log.last_index - before <= 40
        before = log.last_index
        for _ in range(20):
            cluster.node(cluster.leader_id).propose(encode_call(House.sweep, ("hall",), {}))
            cluster.run(0.05)
        assert log.last_index - before <= 2 * 20 + 5
    assert sum("log_failure" in event for event in events) == len(cluster.ids)
    assert timer_faults.SKIP_ADVICE.format("wake") in problems(cluster)[0]


def test_a_command_of_the_leader_that_keeps_failing_runs_once_a_second_and_is_named():
    cluster = started()
    log = cluster.node(cluster.leader_id).raft.log
    call(cluster, "dirty", None, then_s=2)
    before = log.last_index
    cluster.run(10)
    assert 8 <= log.last_index - before <= 30
    [sentence] = problems(cluster)
    assert "House.dirty keeps asking for a command that raises KeyError" in sentence and SECRET not in sentence
    call(cluster, "", None, then_s=8)
    assert problems(cluster) == []


@pytest.mark.parametrize("fault", ["keeps", "catches"])
def test_either_advice_lets_wake_skip_the_item(fault):
    cluster = started()
    call(cluster, fault, 0.1, then_s=2)
    assert [each.machine.machine.kitchen.due for each in cluster.servers.values()] == [None] * 3
    assert ["To skip" in each for each in problems(cluster)] == [False] * (fault == "keeps")


def test_a_plain_object_raises_the_exception_of_wake_and_undoes_its_changes():
    house = House()
    house.set("raises late", 1)
    with pytest.raises(KeyError):
        pass_time(house, timedelta(seconds=1))
    assert house.kitchen.due is not None


def test_in_memory_fails_the_test_at_the_first_exception_of_wake():
    cluster = InMemory(Wallet)
    with pytest.raises(RuntimeError, match="KeyError: 'nobody'"):
        cluster.connect().refund_later("nobody", 5)
    with pytest.raises(RuntimeError, match="KeyError: 'nobody'"):
        cluster.pass_time(timedelta(days=1))
    assert cluster.machine.refunds == [("nobody", 5)]


def test_commands_that_keep_setting_a_timer_that_is_due_at_once_are_no_fault():
    cluster = started()
    for _ in range(300):
        call(cluster, "", 0, then_s=0.002)
        assert timer_reasons(cluster.node(cluster.leader_id)) == []
    assert cluster.servers[cluster.leader_id].machine.machine.kitchen.rings > timer_faults.STUCK_WAKES

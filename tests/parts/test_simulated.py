"""The parts in the simulator: never two valid tokens, no job lost or finished twice, one job for each slot."""

from __future__ import annotations

import random
from itertools import pairwise
from typing import Any

import pytest

from tests.support.audited import Audited
from tests.support.lone_parts import seconds
from tests.support.seeds import seeds
from tests.support.simulated_clients import Network
from txraft import Machine, command
from txraft.client.driver import result_of
from txraft.errors import Refusal
from txraft.parts import Jobs, Locks, Schedule
from txraft.testing import pass_time
from txraft.testing.faults.profiles import ONLY_BY_NAME, PROFILES
from txraft.testing.simulation import Options, Simulation, run_options
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.background


def test_the_ledger_holds_in_one_machine() -> None:
    ledger = Audited()
    ledger.random = rng = random.Random(0)
    for _ in range(200):
        ledger.act(rng.randrange(8))
        pass_time(ledger, seconds(rng.choice((0, 0.1, 0.1, 0.3, 1))))
        for part in (ledger, ledger.locks, ledger.jobs, ledger.schedule, ledger.schedule.jobs):
            part.check()
    assert min(len(ledger.grants), ledger.finished, ledger.jobs.totals().failed) > 5
    assert sorted(ledger.slots) == ["cron", "interval"]


def ledger_after(seed: int, profile: str) -> Audited:
    """Run a simulation, and return the last state that it has compared."""
    simulation = Simulation(Options.expand(seed, profile, "tests.support.audited:plugin"))
    simulation.run()
    steps = sorted(simulation.workload.chronicle.entries.items())
    replica = TypedStateMachine(Audited)
    replica.restore([step.chunks for _, step in steps if step.chunks][-1])
    return replica.machine


@pytest.mark.full
def test_the_ledger_holds_while_servers_crash_and_has_something_to_judge() -> None:
    ledger = ledger_after(1, "lease-crashes")
    assert min(len(ledger.grants), ledger.finished, ledger.schedule.jobs.totals().finished) > 5


@pytest.mark.full
@pytest.mark.parametrize(
    ("seed", "profile"), [*enumerate(sorted(PROFILES, key=lambda name: (name in ONLY_BY_NAME, name)))]
)
def test_the_ledger_holds_under_all_faults(seed: int, profile: str) -> None:
    run_options(Options.expand(seed, profile, "tests.support.audited:plugin"))


class Plain(Machine):
    locks: Locks
    jobs: Jobs[str]
    schedule: Schedule
    orders: list[str]

    @command
    def order(self, item: str) -> None:
        """As in the docs. No call of a client may make this fail in its middle."""
        self.orders.append(item)
        self.jobs.put(item)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
def test_invented_calls_break_no_check_and_change_nothing_when_they_fail(seed: int) -> None:
    run_options(Options.expand(seed, "calm", f"{__name__}:Plain"))


LEASE = seconds(1)


class Client:
    """
    Takes the lock and a job by turns, over the real protocol, and gives calls up early. Sometimes it is too slow.

    :ivar held: begin, end and token of each time that it believed in the lock, by the true clock.
    :ivar finished: the jobs whose finish the cluster has acknowledged.
    """

    def __init__(self, network: Network, name: str) -> None:
        self.held: list[tuple[float, float, int]] = []
        self.finished: list[int] = []
        self._name, self._clock, self._rng = name, network.cluster.clock, network.rng
        self._driver = network.client(timeout_s=0.3, machine=Plain)
        self._steps = self._live()
        self._step(None)

    def _live(self) -> Any:
        while True:
            asked = self._clock.now
            if token := (yield Plain.locks.acquire, "lock", self._name, LEASE):
                self.held.append((self._clock.now, asked + LEASE.total_seconds(), token))
            yield Plain.jobs.put, "job"
            if (job := (yield Plain.jobs.claim, self._name, LEASE)) and (yield Plain.jobs.finish, job.id, job.token):
                self.finished.append(job.id)

    def _step(self, result: object) -> None:
        method, *arguments = self._steps.send(result)

        def answered(outcome: bytes | Exception) -> None:
            result = None if isinstance(outcome, Refusal) else result_of(method, outcome)
            self._step(result)

        pause_s = self._rng.choice((0.01, 0.05, 0.05, 0.1, 0.1, 0.1, 1.5))
        self._clock.callLater(pause_s, self._driver.call, method, tuple(arguments), {}, answered)


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(1, 5))
def test_clients_never_hold_a_lock_at_the_same_time_or_finish_the_same_job(seed: int) -> None:
    cluster = Cluster(seed, machine=lambda: TypedStateMachine(Plain))
    network = Network(cluster, seed)
    cluster.start()
    clients = [Client(network, name) for name in ("ann", "bob", "cid")]
    for _ in range(15):
        cluster.run(network.rng.uniform(0, 3))
        if (leader := cluster.leader()) is not None:
            leader_id = leader.settings.server_id
            network.crash(leader_id)
            cluster.run(network.rng.uniform(0, 1))
            cluster.start(leader_id)
            cluster.servers[leader_id].wall_shift_ms += network.rng.choice((0, 86_400_000))
    held = sorted(each for client in clients for each in client.held if each[0] < each[1])
    assert len({token for _, _, token in held}) > 5
    for (_, end, token), (begin, _, next_token) in pairwise(held):
        assert token == next_token or (token < next_token and end <= begin)
    finished = [job_id for client in clients for job_id in client.finished]
    assert len(set(finished)) == len(finished) > 20

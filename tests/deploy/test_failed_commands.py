"""
Commands fail at random points, while simulated servers crash, get new code and migrate.

Each replica must have the state of a machine that has only run the calls that succeeded. For more seeds, run

    python -m tests.deploy.test_failed_commands FIRST_SEED STOP_SEED
"""

import sys

import pytest

from tests.support.machine_kinds import SELL, Typed
from tests.support.seeds import seeds
from tests.support.simulated_deployments import World, show_code, visible_code  # noqa: F401
from tests.support.tills import faulty, faulty_edited, faulty_migrated, faulty_timed
from txraft.client.driver import result_of
from txraft.testing.campaign import be_quiet
from txraft.testing.checks.replicas import show
from txraft.testing.simulation import Options, Simulation
from txraft.typed.calls.methods import has_failed
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate


class Faulty(Typed):
    """Its clients record which sales have raised an exception."""

    def __init__(self):
        super().__init__()
        self.code, self.failed = faulty_timed, set()

    def client(self, network, names, timeout_s):
        return network.client(timeout_s, faulty.Till, servers=",".join(f"{name}:1" for name in names))

    def sell(self, world, client, sale, record, then):
        def answered(outcome):
            if isinstance(outcome, bytes):
                self.failed.add(sale[0]) if has_failed(outcome) else record(result_of(SELL, outcome))
            then()

        client.call(faulty.Till.sell, sale, {}, answered)


def assert_only_the_journal_counts(replica):
    """Compare snapshots, since they include the order of dicts, the types of values and the shared objects."""
    oracle = TypedStateMachine(type(replica.machine))
    oracle.apply(1, [oracle.upgrade], 0)
    plain = oracle.machine
    for name, arguments, plain.now, plain.elapsed in replica.machine.journal:
        assert getattr(plain, name)(*arguments) is not len
    assert replica.state() == oracle.state()
    assert replica.snapshot()[1:] == oracle.snapshot()[1:]


def run_with_faults(seed):
    """Return the number of failed commands; 0 if disks were rolled back, so that there is no single history."""
    simulation = Simulation(Options.expand(seed, machine=f"{faulty.__name__}:Till"))
    simulation.run()
    if simulation.cluster.record.histories.is_forked:
        return 0
    oracle, failures = TypedStateMachine(faulty.Till), 0
    for (index, _), step in sorted(simulation.workload.chronicle.entries.items()):
        if isinstance(step.what, int):
            oracle.advance(index, step.time_ms, step.what)
        elif step.result[2:3] == "!":
            failures += 1
        else:
            assert show(*oracle.apply(index, [step.what], step.time_ms)) == step.result
        assert step.chunks is None or [*step.chunks[1:]] == oracle.snapshot()[1:]
    return failures


def run_with_deployments(seed):
    """Return the number of failed commands."""
    kind, amounts = Faulty(), [1, 7, 20]
    world = World(seed, kind=kind, snapshot_log_bytes=[4000, 1 << 20][seed % 2], log_keep_entries=seed // 2 % 2 * 1000)
    rng = world.rng
    world.keep_selling(amounts, pause_s=0.5)
    for code in (faulty_edited, faulty_migrated):
        for name in rng.sample(world.ids, 3):
            world.run(rng.choice([0.1, 1]))
            world.start_again(*rng.sample(world.ids, rng.choice([0, 1, 1, 3])))
            world.run(rng.choice([0, 1]))
            rng.choice([world.stop, world.kill])(name)
            world.start(name, code)
        world.wait(lambda code=code: world.all_serve(code))
        world.goes_on(30)
    amounts.clear()
    world.run(6)
    world.catch_up()
    for name in world.ids:
        replica = world.cluster.servers[name].machine
        receipts = replica.machine.receipts
        assert receipts.items() >= world.told.items() and kind.failed.isdisjoint(receipts)
        assert_only_the_journal_counts(replica)
    assert not world.alarms() and not world.checks.alarmed
    return len(kind.failed)


@pytest.mark.parametrize("seed", seeds(2, 12))
def test_failed_commands_leave_no_trace_under_the_simulators_faults(seed):
    # The simulator's seed 1 is a long run without faults.
    assert run_with_faults(seed + 2) > 0


@pytest.mark.parametrize("seed", seeds(2, 12))
def test_failed_commands_leave_no_trace_across_a_deployment_and_a_migration(seed):
    assert run_with_deployments(seed) > 0


if __name__ == "__main__":
    be_quiet()
    with pytest.MonkeyPatch.context() as patch:
        campaign = range(*map(int, sys.argv[1:]))
        print(sum(map(run_with_faults, campaign)), "commands have failed under faults")
        show_code(patch)
        patch.setattr("txraft.testing.world.server.DEATHS", 0)
        print(sum(map(run_with_deployments, campaign)), "commands have failed during deployments")

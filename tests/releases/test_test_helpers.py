"""Tests that users wrote with `txraft.testing` of 0.2 or 0.3 keep their outcome."""

from __future__ import annotations

import warnings

import attrs
import pytest

from txraft import Machine, command
from txraft.core.errors import InvariantBroken
from txraft.testing import Cluster, StateDiverged, replay, simulate
from txraft.testing.shrinking import script
from txraft.testing.simulation import Options, Simulation

pytestmark = pytest.mark.gate

LOGIN = f"{__name__}:Login"


class Login(Machine):
    failures: int

    @command
    def attempt(self) -> None:
        self.failures += 1
        self._refuse()

    def _refuse(self) -> None:
        if self.failures:
            raise ValueError("wrong password")

    def check(self) -> None:
        assert not self.failures


class OrderedLogin(Login):
    @command
    def order(self) -> list[str]:
        return list(set("abcdefghijklmnop"))


@pytest.mark.full
@pytest.mark.parametrize("options", [{}, {"strict": True}, {"strict": False}])
def test_a_command_that_changes_the_state_and_raises_is_undone_without_a_warning(options):
    with warnings.catch_warnings(action="error", category=UserWarning):
        assert simulate(LOGIN, seeds=2, first_seed=10, **options).seeds == 2


@pytest.mark.full
def test_it_hides_no_other_failure():
    with pytest.raises(StateDiverged):
        simulate(f"{__name__}:OrderedLogin", seeds=1, strict=True)


def test_a_script_that_was_written_for_such_a_command_passes(tmp_path):
    options, path = Options.expand(0, machine=LOGIN), tmp_path / "script.txt"
    why = "MachineBroken: Login.attempt changed the state and then raised an exception"
    path.write_text(script(options, Simulation(options).schedule[:10], why))
    replay(path)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("size", "first"), [(3, ("s1", "s2")), (3, ("s2", "s3")), (5, ("s1", "s3", "s5"))])
def test_a_majority_of_a_new_cluster_elects_a_leader_and_the_others_catch_up_later(seed, size, first):
    cluster, answers = Cluster(seed, size), []
    cluster.start(*first)
    leader = cluster.elect()
    assert tuple(node.settings.server_id for node in cluster.running()) == first
    assert leader.raft.membership.voters == cluster.founders
    leader.propose(b"one").addBoth(answers.append)
    assert cluster.run_until(lambda: answers == [1])

    cluster.start(*sorted({*cluster.ids} - {*first}))
    assert cluster.run_until(
        lambda: {node.raft.applied_index for node in cluster.running()} == {leader.raft.log.last_index}
    )
    cluster.crash(leader.settings.server_id)
    assert cluster.elect() is not leader


@pytest.mark.parametrize(("size", "first"), [(3, ("s1",)), (4, ("s1", "s2"))])
def test_less_than_a_majority_elects_nobody(size, first):
    cluster = Cluster(size=size)
    cluster.start(*first)
    with pytest.raises(InvariantBroken, match="no leader was elected"):
        cluster.elect()
    assert [server_id for server_id, server in cluster.servers.items() if server.machine is not None] == [*first]


def test_without_elect_the_servers_wait_and_can_be_bootstrapped_as_in_0_3():
    cluster = Cluster()
    cluster.start("s1", "s2")
    cluster.run(20)
    assert cluster.leader() is None
    cluster.node("s1").bootstrap()
    assert cluster.elect().raft.membership.voters == ("s1", "s2")


def test_elect_starts_no_server_of_a_cluster_that_has_begun():
    cluster = Cluster()
    cluster.start()
    cluster.elect()
    cluster.crash("s3")
    for server_id in ("s1", "s2"):
        cluster.crash(server_id)
        cluster.start(server_id)
    cluster.pause("s2")
    last_machine = cluster.servers["s3"].machine
    with pytest.raises(InvariantBroken, match="no leader was elected"):
        cluster.elect()
    assert cluster.servers["s3"].machine is last_machine


def test_the_runs_of_the_simulator_still_wait_for_all_listed_servers():
    cluster = Simulation(attrs.evolve(Options.expand(0), size=3), []).cluster
    cluster.start("s1", "s2")
    with pytest.raises(InvariantBroken, match="no leader was elected"):
        cluster.elect()

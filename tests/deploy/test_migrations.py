"""Migrations in a simulated cluster, with real clients."""

import itertools
import random

import msgspec
import pytest
from twisted.internet.task import deferLater

from tests.support.http import ROUTES, Admin
from tests.support.migrating import bank, bank_v1
from tests.support.seeds import seeds
from tests.support.simulated_api import Ports
from tests.support.simulated_clients import Network
from txraft import migration
from txraft.client.driver import result_of
from txraft.config.plugins import id_of
from txraft.core.change import Change
from txraft.core.leader import Leader
from txraft.deploy.switch import migrations
from txraft.errors import ChangeRefused, NotLeader
from txraft.monitoring.monitor import Monitor
from txraft.node.report_kinds import ReportKind
from txraft.node.upgrades import Upgrades
from txraft.testing.world import server as simulated
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.prefixes import SWITCH
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate

OLD, NEW = bank_v1.Bank, bank.Bank


def variant(method=None, *without):
    """Return the new class with another migration, or with none."""
    left_out = ("from_version_1", "mails", "locks", *without)
    members = {name: value for name, value in vars(NEW).items() if name not in left_out}
    return type("Bank", NEW.__bases__, members | ({"from_version_1": migration(method)} if method else {}))


class World:
    """Three servers with the old class, and a client."""

    def __init__(self, seed=0, passive=0, new=NEW, **settings):
        self.classes = {}
        self.cluster = Cluster(
            seed, machine_of=lambda name: TypedStateMachine(self.classes.get(name, new)), passive=passive, **settings
        )
        self.ids, self.run = self.cluster.founders, self.cluster.run
        self.network = Network(self.cluster, seed)
        for name in self.ids:
            self.deploy(name, OLD)
        self.client = self.network.client(60, OLD)
        self.call(OLD.deposit, "ann", 20)
        self.call(OLD.deposit, "ann", 5000)

    def deploy(self, name, machine):
        server = self.cluster.servers[name]
        if server.node is not None:
            self.network.crash(name)
        self.classes[name], server.machine_id = machine, id_of(TypedPlugin(machine))
        self.cluster.start(name)

    def deploy_all(self, machine):
        for name in self.ids:
            self.deploy(name, machine)

    def call(self, method, *args):
        outcomes = []
        self.network.client(60, NEW if method in vars(NEW).values() else OLD).call(method, args, {}, outcomes.append)
        self.wait(lambda: outcomes)
        return result_of(method, outcomes[0])

    def wait(self, condition, seconds=60):
        assert self.cluster.run_until(lambda: bool(condition()), seconds)

    def replicas(self):
        return [server.machine for server in self.cluster.servers.values() if server.node is not None]

    def versions(self):
        return {replica.version_in_force for replica in self.replicas()}

    def leader_id(self):
        return next((node.raft.server_id for node in self.cluster.running() if isinstance(node.raft.role, Leader)), "")

    def reasons(self):
        return {each.code: each.sentence for each in self.cluster.elect().migrations.reasons()}

    def attempts(self):
        log = self.cluster.elect().raft.log
        entries = [each for run in log.runs(log.first_index, log.last_index + 1) for each in run.commands]
        return sum(each.startswith(SWITCH) and b"begin" in each[:16] for each in entries)

    def slow_down(self, seconds):
        """Let each migration take this long."""
        for name in self.ids:
            forker = self.cluster.node(name).migrations._forker
            clock = self.cluster.servers[name].clock
            self.cluster.node(name).migrations._forker = SlowForker(forker, clock, seconds)


class SlowForker:
    def __init__(self, forker, clock, seconds):
        self.run = lambda job: forker.run(job).addCallback(lambda result: deferLater(clock, seconds, lambda: result))


@pytest.fixture(autouse=True)
def lasting_children(request, monkeypatch):
    """A server gives up after three children have died. Only the test with faults is about that."""
    if "seed" not in request.fixturenames:
        monkeypatch.setattr(simulated, "DEATHS", 0)


def test_a_migration_waits_for_the_level_of_the_last_upgraded_member_and_so_starts_transactions(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Upgrades, "behind", lambda self, level: [*self._transport.identities()])
        world = World()
    assert {each.is_atomic for each in world.replicas()} == {False}
    with monkeypatch.context() as patch:
        patch.setattr(TypedStateMachine, "next_upgrade", lambda *_: None)
        world.deploy_all(NEW)
        world.run(10)
        assert world.versions() == {1}
    world.deploy_all(NEW)
    world.wait(lambda: world.versions() == {2})
    assert {each.is_atomic for each in world.replicas()} == {True}


def test_the_switch_comes_when_the_last_member_has_the_new_class():
    world = World()
    for name in world.ids:
        assert world.versions() == {1}
        world.call(OLD.deposit, "bob", 2000)
        world.deploy(name, NEW)
        world.run(2)
    assert world.versions() == {2}
    assert world.call(NEW.total_cents) == 1_102_000
    with pytest.raises(bank.Refused):
        world.call(NEW.deposit, "bob", 2000)
    world.cluster.check_replay()


def test_each_call_of_a_pack_runs_once_across_the_switch():
    world, outcomes = World(), []
    for name in world.ids:
        world.deploy(name, NEW)
        for _ in range(20):
            for _ in range(5):
                world.client.call(OLD.deposit, ("bob", 1), {}, outcomes.append)
            world.run(0.05)
    world.wait(lambda: len(outcomes) == 300 and world.versions() == {2})
    assert sorted(result_of(OLD.deposit, each) for each in outcomes) == [*range(1, 301)]
    assert world.replicas()[0].position[0] < 200, "too few calls have shared an entry"


def test_the_old_file_is_a_full_rollback_until_the_switch():
    world = World()
    for machine in (NEW, OLD):
        for name in world.ids[:2]:
            world.deploy(name, machine)
            world.call(OLD.deposit, "bob", 2000)
            world.run(1)
    assert (world.attempts(), world.call(OLD.total)) == (0, 13_020)


@pytest.mark.full
def test_commands_wait_for_a_slow_migration_and_queries_do_not():
    world = World()
    world.deploy_all(NEW)
    world.slow_down(12)
    world.wait(lambda: all(replica.switching.pending_index for replica in world.replicas()))
    term, outcomes = world.cluster.elect().raft.term, []
    for name in world.ids:
        world.network.client(30, OLD, servers=f"{name}:1").call(OLD.deposit, ("ann", 1), {}, outcomes.append)
    assert world.call(OLD.total) == 5020
    world.run(10)
    assert (outcomes, [*world.reasons()]) == ([], ["migration_runs"])
    world.wait(lambda: len(outcomes) == 3, 3)
    assert sorted(result_of(OLD.deposit, each) for each in outcomes) == [5021, 5022, 5023]
    assert (world.versions(), world.cluster.elect().raft.term) == ({2}, term)


def watch(world, name):
    admin = Admin(world.cluster, world.cluster.node(name))
    Monitor(admin.operations.health, admin.operations.history, world.cluster.clock).startService()
    return admin


def verdict_of(admin):
    return admin.operations.cluster_health()["verdict"]


def test_the_verdict_says_migrating_from_the_last_restart_to_the_switch_and_nothing_alerts():
    world = World()
    *others, last = world.ids
    for name in others:
        world.deploy(name, NEW)
    admins = [watch(world, name) for name in others]
    world.run(6)
    assert all(verdict_of(each)["summary"].startswith("Healthy:") for each in admins)

    world.network.crash(last)
    # A simulated link survives a crash. The restart is quick, so the others' last status from it hasn't expired.
    world.cluster.network.partition(others, [last])
    world.run(1)
    world.cluster.network.heal()
    world.deploy(last, NEW)
    world.slow_down(6)
    admins.append(watch(world, last))
    before_replay = ReportKind.CONVERSION.prefix + msgspec.msgpack.encode(migrations.MigrationStatus(asks=True))
    world.cluster.node(others[0]).migrations.receive(last, before_replay)

    def is_running():
        assert all(verdict_of(each)["migration"] for each in admins[:2])
        assert not verdict_of(admins[2])["summary"].startswith("Healthy")
        return all(replica.switching.pending_index for replica in world.replicas())

    world.wait(is_running)
    world.run(4)
    sentence = "The migration of Bank from version 1 to 2 runs on s1, s2, s3. Commands wait for it."
    for admin in admins:
        verdict = verdict_of(admin)
        assert (verdict["summary"], verdict["migration"]) == (f"Migrating: {sentence}", sentence)
        assert (verdict["state"], admin.ask("GET", "/readyz").text.strip()) == ("healthy", "ok")
        assert "txraft_problem{" not in admin.ask("GET", "/metrics").text

    world.wait(lambda: world.versions() == {2})
    world.run(2)
    for admin in admins:
        logged = [each.sentence for each in admin.operations.history.events if each.kind == "healthy"]
        assert logged[-1] == verdict_of(admin)["summary"] and all(each.startswith("Healthy:") for each in logged)


def test_a_held_command_times_out_at_a_leader_that_may_wait_for_an_operator_during_a_migration():
    world = World(forward_timeout=2000)
    world.deploy_all(NEW)
    world.slow_down(12)
    world.wait(lambda: all(replica.switching.pending_index for replica in world.replicas()))
    leader, outcomes = world.cluster.elect(), []
    leader.propose(encode_call(OLD.deposit, ("ann", 1), {})).addBoth(outcomes.append)
    # Its state turns out to be unconfirmed, and no other server is fit to lead.
    for node in world.cluster.running():
        node.deployments.tick = lambda raft: None
        node._server.must_not_append = node._server.refuses_clients = node._server.must_not_lead = True
    world.wait(lambda: outcomes, 3)
    assert outcomes[0].check(NotLeader)
    assert world.cluster.leader() is leader


@pytest.mark.full
@pytest.mark.parametrize("is_leader", [False, True])
def test_commands_go_on_if_a_member_fails_in_the_middle(is_leader):
    world = World()
    world.deploy_all(NEW)
    world.slow_down(1)
    world.wait(lambda: all(replica.switching.pending_index for replica in world.replicas()))
    victim = next(name for name in world.ids if (name == world.leader_id()) == is_leader)
    world.network.crash(victim)
    began = world.cluster.clock.now
    assert world.call(OLD.deposit, "ann", 2000) == 7020
    assert world.cluster.clock.now - began < migrations.SILENCE_S + 2
    world.run(20)
    assert (world.versions(), world.attempts()) == ({1}, 1)
    assert victim in world.reasons()["migration_waits"]
    world.cluster.start(victim)
    world.wait(lambda: world.versions() == {2})
    assert world.call(NEW.total_cents) == 702_000


def test_a_member_may_go_back_to_the_old_file_in_the_middle():
    world = World()
    world.deploy_all(NEW)
    world.slow_down(5)
    world.wait(lambda: all(replica.switching.pending_index for replica in world.replicas()))
    world.deploy(world.leader_id(), OLD)
    assert world.call(OLD.deposit, "ann", 2000) == 7020
    world.deploy_all(OLD)
    assert world.call(OLD.total) == 7020


def test_a_late_note_about_an_abandoned_attempt_counts_for_no_other_one():
    world = World()
    world.deploy_all(NEW)
    world.slow_down(2)
    world.wait(lambda: all(replica.switching.pending_index for replica in world.replicas()))
    leader = world.cluster.elect()
    switching, sender = world.replicas()[0].switching, next(name for name in world.ids if name != world.leader_id())
    late = migrations.MigrationStatus(
        switching.offer, True, True, switching.pending_index - 1, problem="KeyError: 'bob'"
    )
    leader.migrations.receive(sender, ReportKind.CONVERSION.prefix + msgspec.msgpack.encode(late))
    leader.migrations.tick(leader.raft, leader.migrations.switching)
    world.wait(lambda: world.versions() == {2} or switching.problem, 10)
    assert not switching.problem


def needs_bob(self, old: OLD):
    old.balances["bob"]
    NEW.from_version_1(self, old)


def test_a_method_that_raises_is_tried_once_and_a_corrected_one_again():
    world = World()
    world.deploy_all(variant(needs_bob))
    world.wait(lambda: "migration_failed" in world.reasons())
    assert "KeyError: 'bob'" in world.reasons()["migration_failed"]
    world.deploy_all(variant(needs_bob))
    world.run(10)
    assert (world.versions(), world.attempts(), world.call(OLD.deposit, "ann", 2000)) == ({1}, 1, 7020)
    for name in world.ids[:2]:
        world.deploy(name, NEW)
        world.run(3)
        assert [*world.reasons()] == ["migration_waits"], "a rollout waits for a healthy cluster"
    assert world.attempts() == 1
    world.deploy(world.ids[2], NEW)
    world.wait(lambda: world.versions() == {2})
    assert world.call(NEW.total_cents) == 702_000


def test_an_operator_can_order_another_attempt():
    world = World()
    with pytest.raises(ChangeRefused, match="no migration has failed"):
        world.cluster.elect().migrations.retry()
    world.deploy_all(variant(needs_bob))
    world.wait(lambda: "migration_failed" in world.reasons())
    world.call(OLD.deposit, "bob", 1)
    world.cluster.elect().migrations.retry()
    world.wait(lambda: world.versions() == {2})


def test_a_method_whose_results_differ_switches_no_server():
    numbers = itertools.count()

    def counting(self, old: OLD):
        NEW.from_version_1(self, old)
        self.cents["ann"] += next(numbers)

    world = World()
    world.deploy_all(variant(counting))
    world.wait(lambda: "migration_failed" in world.reasons())
    assert "have different results" in world.reasons()["migration_failed"]
    assert world.call(OLD.total) == 5020


def test_a_child_that_never_ends_is_a_failure_of_the_migration(monkeypatch):
    world = World()
    monkeypatch.setattr(simulated, "DEATHS", 1)
    world.deploy_all(NEW)
    world.wait(lambda: "migration_failed" in world.reasons())
    assert "snapshot_child_timeout" in world.reasons()["migration_failed"]
    assert world.call(OLD.deposit, "ann", 2000) == 7020


def test_the_old_file_can_go_when_the_servers_say_so():
    world = World(passive=1, log_keep_entries=1000)
    world.deploy_all(NEW)
    world.cluster.servers["s2"].snapshot_seconds = lambda: 0.4
    world.wait(lambda: "old_class_unused" in world.reasons())
    assert "No member needs tests.support.migrating.bank_v1 any more" in world.reasons()["old_class_unused"]
    assert all(
        node.snapshots.status().index >= world.replicas()[0].switching.switched_index
        for node in world.cluster.running()
    )
    world.deploy_all(variant())
    world.deploy("s4", variant())
    assert world.call(NEW.deposit, "ann", 1) == 5021
    world.cluster.elect().change_membership(Change(voters=("s4",)))
    world.wait(lambda: world.cluster.servers["s4"].machine.machine.cents == {"ann": 502_100})
    assert world.reasons() == {}


def test_a_member_that_has_no_snapshot_yet_still_needs_the_old_file():
    world = World()
    world.deploy_all(NEW)
    world.wait(lambda: any(replica.version_in_force == 2 for replica in world.replicas()))
    late = next(name for name in world.ids if world.cluster.servers[name].machine.version_in_force == 1)
    world.network.crash(late)
    world.run(10)
    assert (
        f"no snapshot taken after the migration has been reported yet by {late}." in world.reasons()["old_class_needed"]
    )
    world.cluster.start(late)
    world.wait(lambda: "old_class_unused" in world.reasons())


def test_a_server_that_has_yet_to_replay_its_log_does_not_let_the_old_file_go():
    world = World(min_election_timeout=2000, max_election_timeout=3000)
    world.deploy_all(NEW)
    world.run(1.5)
    assert world.versions() == {0}
    assert [*world.cluster.node("s1").migrations.reasons()] == []


class Depositor:
    """An old client that keeps depositing amounts of which the new class refuses some."""

    def __init__(self, world, name):
        self.name, self.total, self.is_stopping, self.is_done = name, 0, False, False
        self.errors = []
        self._world, self._client = world, world.network.client(600, OLD)
        self._next()

    def _next(self):
        self.is_done = self.is_stopping
        if not self.is_done:
            self._amount = self._world.network.rng.choice((1, 2000))
            self._client.call(OLD.deposit, (self.name, self._amount), {}, self._answered)

    def _answered(self, outcome):
        try:
            assert result_of(OLD.deposit, outcome) == self.total + self._amount
            self.total += self._amount
        except bank_v1.Refused:
            pass
        except Exception as error:
            self.errors.append(error)
        self._world.cluster.clock.callLater(self._world.network.rng.uniform(0, 0.3), self._next)


def one_fault(world, rng):
    cluster, name = world.cluster, rng.choice([*world.ids, world.leader_id() or "s1"])
    match rng.choice(("crash", "crash all", "isolate", "snapshot", "transfer")):
        case "crash":
            world.network.crash(name)
            world.run(rng.choice((0, 0.5, 4)))
            cluster.start(name)
        case "crash all":
            world.deploy_all(NEW)
        case "isolate":
            cluster.network.partition([name], [other for other in world.ids if other != name])
            world.run(rng.choice((0.4, 4)))
            cluster.network.heal()
        case "snapshot":
            cluster.node(name).take_snapshot().addErrback(lambda _: None)
            world.run(0.02)
            world.deploy(name, NEW)
        case "transfer":
            cluster.node(world.leader_id() or name).transfer_leadership(name).addErrback(lambda _: None)


PHASES = {
    "appended": lambda world: any(node.migrations.is_running for node in world.cluster.running()),
    "pending": lambda world: all(replica.switching.pending_index for replica in world.replicas()),
    "computed": lambda world: any(node.migrations._sent.digest for node in world.cluster.running()),
    "decided": lambda world: any(
        node.migrations._pending[0] and node.migrations._awaits_own_entry() for node in world.cluster.running()
    ),
    "switched": lambda world: 2 in world.versions(),
}


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(10, 30))
def test_each_acknowledged_deposit_survives_faults_in_every_phase(seed):
    world, rng = World(seed, snapshot_log_bytes=4000), random.Random(seed)
    depositors = [Depositor(world, name) for name in ("bob", "cleo")]
    for name in world.ids:
        world.run(rng.uniform(0, 0.5))
        world.deploy(name, NEW)
    for phase in [[*PHASES][seed % len(PHASES)], *rng.choices([*PHASES], k=3)]:
        world.cluster.run_until(lambda: PHASES[phase](world) or 2 in world.versions(), 10)  # noqa: B023
        one_fault(world, rng)
    while not world.cluster.run_until(lambda: world.versions() == {2}, 20):
        assert "child process failed" in world.reasons()["migration_failed"]
        world.cluster.elect().migrations.retry()
    world.run(1)
    for depositor in depositors:
        depositor.is_stopping = True
    world.wait(lambda: all(depositor.is_done for depositor in depositors))
    world.wait(lambda: "old_class_unused" in world.reasons(), 120)
    # The followers learn of the last commit later than the depositor.
    world.wait(lambda: len({node.raft.applied_index for node in world.cluster.running()}) == 1)
    world.cluster.check_replay()
    assert [depositor.errors for depositor in depositors] == [[], []]
    expected = {"ann": 502_000} | {each.name: 100 * each.total for each in depositors if each.total}
    assert [replica.machine.cents for replica in world.replicas()] == [expected] * 3
    assert not any(node.failure for node in world.cluster.running())


def test_an_idempotency_key_outlives_a_migration():
    world = World()
    ports = Ports(world.cluster)
    world.cluster.on_start = lambda server: (world.network._open_port(server), ports.open(server))

    def deposit(key, amount):
        return ports.ask("POST", "/call/deposit", {"name": "ann", "amount": amount}, Idempotency_Key=key).json

    world.deploy_all(OLD)
    world.run(2)
    assert deposit("before", 3000) == 8020
    world.deploy_all(NEW)
    world.wait(lambda: world.versions() == {NEW.version})
    world.run(2)
    # The new class would refuse that amount.
    assert [deposit("before", 3000), deposit("after", 1)] == [8020, 8021]


def test_a_repetition_that_fits_no_method_after_a_migration_is_told_that_it_has_run():
    without_deposit = variant(NEW.from_version_1, "deposit")
    world = World(new=without_deposit)
    ports = Ports(world.cluster)
    world.cluster.on_start = lambda server: (world.network._open_port(server), ports.open(server))

    def statuses(method, key):
        request = "POST", f"/call/{method}", {"name": "ann", "amount": 1}
        return {ports.ask(*request, at=name, Idempotency_Key=key).status for name in world.ids}

    world.deploy_all(OLD)
    world.run(2)
    assert [statuses("deposit", "used"), statuses("depost", "used")] == [{200}, {404}]
    world.deploy_all(without_deposit)
    world.wait(lambda: world.versions() == {NEW.version})
    world.run(2)
    assert [statuses("deposit", "used"), statuses("deposit", "new")] == [{410}, {404}]


def quotes_the_state(self, old: OLD):
    raise ValueError(f"Too much. See:\n{old.balances}. Ask {[*old.balances]}")


def test_the_token_for_monitoring_does_not_get_the_exception_of_a_migration():
    world = World()
    world.call(OLD.deposit, "cleopatra", 1)
    world.deploy_all(variant(quotes_the_state))
    world.wait(lambda: "migration_failed" in world.reasons())
    admin = Admin(world.cluster, world.cluster.elect(), token=b"operator", monitor_token=b"monitor")
    Monitor(admin.operations.health, admin.operations.history, world.cluster.clock).startService()
    world.run(2)

    def paths_with(words, token):
        paths = ["/stat", "/metrics", "/readyz", *(route.path for route in ROUTES if route.method == "GET")]
        return {path for path in paths if words in admin.ask("GET", path, authorization=f"Bearer {token}").text}

    assert paths_with("cleopatra", "monitor") == set()
    assert paths_with("from version 1 to 2 failed", "monitor") == paths_with("cleopatra", "operator") >= {"/v1/health"}


def test_no_timed_snapshot_stands_in_for_the_regular_one_after_a_switch():
    world = World(max_replay_time=100)
    world.deploy_all(NEW)
    server = world.cluster.servers["s1"]
    server.node._state.verification.replay.snapshot_delay = None
    server.disk.fail("create", under="/data/snapshots")
    world.wait(lambda: world.versions() == {2})
    server.apply_seconds = 0.02
    for _ in range(40):
        world.call(NEW.deposit, "eve", 1)
        world.run(0.2)
    assert server.node.snapshots.newest_index == 0
    world.wait(lambda: server.node.snapshots.timed.regular_index >= server.machine.switching.switched_index)

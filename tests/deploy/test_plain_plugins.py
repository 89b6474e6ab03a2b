"""Changed code of a plugin without digests meets a simulated cluster."""

import pytest

from tests.support.changes import decided
from tests.support.machine_kinds import PLUGIN
from tests.support.seeds import seeds
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import plain, plain_capped, plain_tight
from txraft.core.change import Change
from txraft.deploy.rules import recording, recovery
from txraft.testing.world import server as simulated

pytestmark = pytest.mark.gate


@pytest.fixture(autouse=True)
def visible_code(request, monkeypatch):
    show_code(monkeypatch)
    if "seed" not in request.fixturenames:
        monkeypatch.setattr(simulated, "DEATHS", 0)


def with_a_past(**settings):
    world = World(kind=PLUGIN, **settings)
    assert [world.sell(20), world.sell(5000)] == [20, 5020]
    return world


def crash_into(world, code, names=None):
    world.kill(*world.up())
    for name in names or world.ids:
        world.start(name, code)


def roll_out(world, code):
    for name in world.ids:
        world.deploy(name, code)


def check(world):
    found = []
    world.node(world.node("s1").raft.leader_id).replicas.check().addBoth(found.append)
    world.wait(lambda: found)
    return found[0]


@pytest.mark.parametrize("size", [1, 3])
def test_the_archive_replays_after_a_crash(size):
    world = with_a_past(size=size)
    crash_into(world, plain_capped)
    assert world.sell(5000) == 6020
    world.check(plain_capped)
    assert not world.alarms()


@pytest.mark.full
@pytest.mark.parametrize("size", [2, 3, 5])
def test_a_clean_rollout_needs_neither_an_archive_nor_a_check(size):
    world = World(kind=PLUGIN, size=size, has_copies=False)
    for name in world.ids:
        world.sell(5000)
        world.deploy(name, plain_capped)
    world.wait(lambda: world.all_serve(plain_capped))
    world.run(3)
    assert world.totals() == [5000 * size] * size
    assert not world.alarms()
    assert world.node("s1").sessions.comparisons.last is None


def test_the_last_old_server_passes_on_a_command_that_comes_with_its_stop():
    world = World(kind=PLUGIN, has_copies=False)
    for name in ("s1", "s2"):
        world.deploy(name, plain_capped)
    world.wait(lambda: world.node("s3").raft.leader_id == "s3")
    world.run(1)
    for name in ("s1", "s2"):
        world.node(name).deployments._needs_snapshot = False
        node = world.node(name)
        node.deployments.execute(node._state.verification.child_replayed(0, node.raft.applied_index, ""))
    world.run(0.2)
    world.sell(5000, "s3")
    world.stop("s3")
    assert (world.sell(1), world.alarms()) == (5001, [])


def test_unchanged_code_restarts_without_an_alarm_or_a_child():
    world = with_a_past()
    crash_into(world, plain)
    world.check(plain)
    assert not any(world.reasons(name) or world.kept[name].replays for name in world.ids)


@pytest.mark.full
def test_without_an_archive_the_new_code_goes_on_and_a_returning_server_takes_its_state():
    world = with_a_past(has_copies=False).with_other_hosts()
    world.totals()
    world.stop("s3")
    crash_into(world, plain_capped, ["s1", "s2"])
    assert world.sell(1) == 1021
    assert "No server could replay" in world.alarms()[0]
    world.start("s3", plain_capped)
    world.wait(lambda: world.all_serve(plain_capped))
    assert world.totals() == [1021] * 3


def test_without_an_archive_a_short_partition_of_the_last_old_server_loses_nothing():
    world = World(kind=PLUGIN, has_copies=False)
    world.sell(20)
    for name in ("s1", "s2"):
        world.deploy(name, plain_capped)
    world.sell(5000)
    world.cluster.network.partition(["s3"], ["s1", "s2"])
    world.run(5)
    assert "start s3 with its code and environment unchanged" in world.reasons("s1")["confirming"].sentence
    world.cluster.network.heal()
    assert (world.sell(1), world.alarms()) == (5021, [])


def test_a_new_member_with_new_code_takes_the_past_from_the_leader():
    world = with_a_past(passive=1)
    world.start("s4", plain_capped)
    world.node(world.node("s1").raft.leader_id).change_membership(Change(voters=("s4",)))
    world.wait(lambda: world.cluster.servers["s4"].machine.total == 5020)


def test_a_child_that_lacks_the_services_setup_replaces_no_state():
    world = World(kind=PLUGIN, size=1, code=plain_tight).with_other_hosts()
    world.cluster.servers["s1"].machine.most = 3000
    assert world.sell(5000) == 3000
    crash_into(world, plain_capped)
    world.cluster.servers["s1"].machine.most = 3000
    assert (world.sell(1), len(world.alarms())) == (3001, 1)


def test_mended_code_applies_only_the_entry_at_which_the_old_code_fails():
    world = with_a_past(size=1)
    world.sell(3000)
    world.kept["s1"].fatal_index = world.node("s1")._state.changed_index
    crash_into(world, plain_capped)
    assert world.sell(1) == 6021


@pytest.mark.full
@pytest.mark.parametrize("code", [plain, plain_capped])
def test_another_library_causes_a_warning_and_only_a_short_wait_for_a_voter(code):
    world = with_a_past()
    world.libraries = {name: {"rates": "2.0"} for name in world.ids}
    crash_into(world, code, ["s1", "s2"])
    world.wait(lambda: world.all_serve(code), recovery.RESULTS_WAIT_S + 5)
    assert world.sell(1) == 5021
    assert "libraries" in world.alarms()[0]


def test_without_a_majority_one_code_goes_on_and_health_warns_until_there_is_one():
    world = with_a_past()
    world.deploy("s1", plain_capped)
    world.deploy("s2", plain_tight)
    world.stop("s3")
    total = world.sell(5000)
    (winner,) = filter(world.serves, world.up())
    assert total == 5020 + world.codes[winner].Till.most
    assert not world.reasons(winner)["no_common_code"].is_out
    world.start("s3", world.codes[winner])
    world.wait(lambda: "no_common_code" not in world.reasons(winner))


def test_a_changed_dependency_never_becomes_a_file_of_its_host(monkeypatch):
    monkeypatch.setattr(recording, "HOST_FILES_S", 1)
    world = with_a_past(files={name: {"prices": "old"} for name in ("s1", "s2", "s3")})
    world.files["s1"] = {"prices": "new"}
    world.deploy("s1", plain)
    world.run(4)
    assert not world.serves("s1")


def test_a_new_member_gets_the_results_of_earlier_code():
    world = with_a_past(passive=1)
    roll_out(world, plain_capped)
    world.check(plain_capped)
    world.start("s4", plain_capped)
    world.node(world.node("s1").raft.leader_id).change_membership(Change(voters=("s4",)))
    world.check(plain_capped)


# -- which clusters are protected


def test_an_older_cluster_stays_unprotected_until_all_members_opt_in():
    world = with_a_past(protected=False)
    world.protected = None
    roll_out(world, plain)
    assert world.sell(1) == 5021
    assert all("protected = True" in world.reasons(name)["unprotected"].sentence for name in world.ids)
    world.protected = True
    for name in world.ids:
        world.run(2)
        assert not any(map(world.active, world.ids))
        world.deploy(name, plain)
    world.wait(lambda: world.all_serve(plain))
    world.sell(5000)
    crash_into(world, plain_capped)
    world.check(plain_capped)


def test_protection_waits_for_a_member_that_is_down():
    world = with_a_past(protected=False)
    world.protected = True
    for name in ("s1", "s2"):
        world.deploy(name, plain)
    world.stop("s3")
    world.run(3)
    assert not world.active("s1")
    assert "until s3 is up" in world.reasons("s1")["unprotected"].sentence


def test_a_new_cluster_with_mixed_code_is_protected_once_all_have_the_same():
    world = World(kind=PLUGIN, code={"s1": plain, "s2": plain, "s3": plain_capped})
    assert (world.sell(20), world.active("s1")) == (20, None)
    assert world.node("s1").sessions.comparisons.no_code is not None
    world.stop(*world.ids)
    crash_into(world, plain)
    world.wait(lambda: world.all_serve(plain))


def test_the_release_that_opts_out_is_the_last_protected_one():
    world = with_a_past().with_other_hosts()
    world.protected = False
    for name, code in zip(world.ids, [plain_capped, plain_capped, plain_tight], strict=True):
        world.sell(5000)
        world.deploy(name, code)
    world.run(2)
    world.sell(5000)
    world.deploy("s3", plain_capped)
    world.wait(lambda: not any(map(world.active, world.ids)))
    assert world.totals() == [21020] * 3
    world.deploy("s1", plain_tight)
    assert (world.sell(5000, "s1"), world.reasons("s1")) == (21120, {})
    crash_into(world, plain_capped)
    assert world.sell(1) == 22021


# -- raftctl check


@pytest.mark.parametrize("protected", [None, False])
def test_a_check_compares_snapshots_and_quarantines_nobody(protected):
    world = with_a_past(protected=protected)
    assert check(world).equal == ("s1", "s2", "s3")
    world.cluster.servers["s2"].machine.total += 1
    found = check(world)
    assert (found.result, found.equal, found.quarantined) == ("not checked", ("s1", "s3"), ())
    assert found.why_unchecked.startswith(f"the snapshots differ at entry {found.index}.")
    assert world.serves("s2")
    world.node(world.node("s1").raft.leader_id).replicas.rebuild("s2", keep=True)
    world.wait(lambda: {server.machine.total for server in world.cluster.servers.values()} == {5021})
    world.wait(lambda: all(map(world.is_ready, world.ids)))
    assert check(world).result == "equal"


def test_a_check_leaves_a_standby_out():
    world = World(kind=PLUGIN)
    world.deploy("s1", plain_capped)
    world.sell(5000)
    found = check(world)
    assert (found.equal, found.unchecked) == (("s2", "s3"), ("s1",))
    assert "snapshots differ" not in found.why_unchecked


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(2, 12))
def test_each_acknowledged_result_outlasts_deployments_under_faults(seed):
    world = World(
        seed, kind=PLUGIN, snapshot_log_bytes=[1000, 1 << 20][seed % 2], log_keep_entries=[0, 1000][seed // 2 % 2]
    )
    rng, amounts = world.rng, [1, 5000]
    world.keep_selling(amounts)
    for _ in range(12):
        up = world.up()
        some = rng.sample(up, rng.choice([1, 1, 1, 2, 3])) if len(up) == 3 else up[:1] * rng.randrange(2)
        rng.choice([world.stop, world.stop, world.kill])(*some)
        world.run(rng.choice([0, 0.3, 2]))
        for name in world.ids:
            if name not in world.up() and rng.random() < 0.9:
                world.start(name, rng.choice([plain, plain_capped, plain_capped]))
        if rng.random() < 0.2:
            world.cluster.network.partition(*[[name := rng.choice(world.ids)], sorted({*world.ids} - {name})])
        world.run(rng.choice([0.1, 1, 4]))
        world.cluster.network.heal()
        assert not world.alarms()
    crash_into(world, plain_capped)
    world.goes_on()
    amounts.clear()
    world.check(plain_capped)


def test_a_healthy_server_that_was_removed_before_its_rebuild_serves_when_it_is_added_again():
    world = with_a_past()
    leader = world.cluster.elect()
    absent, odd = (name for name in world.ids if name != leader.raft.server_id)
    world.cluster.servers[odd].machine.total += 1
    check(world)
    world.kill(absent)
    leader.replicas.rebuild(leader.raft.server_id, keep=True)
    world.wait(lambda: world.cluster.servers[odd].machine.total == 5020 and world.serves(odd))
    decided(world.cluster, leader, Change((), (), (absent,)))
    leader.replicas.check()
    world.wait(lambda: absent not in leader.replicas.findings.alarms)
    world.start(absent)
    decided(world.cluster, leader, Change((absent,), (), ()))
    assert world.sell(1, leader.raft.server_id) == 5021
    world.wait(lambda: world.cluster.servers[absent].machine.total == 5021)
    assert not world.node(absent).replicas.is_quarantined

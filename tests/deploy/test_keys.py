"""A plugin's keys count as its code in a simulated cluster, with and without digests."""

import attrs
import pytest
from msgspec.structs import replace

from tests.support.machine_kinds import HASHED, PLUGIN, keyed
from tests.support.old_worlds import old_world
from tests.support.seeds import seeds
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import plain, plain_capped, plain_hashed
from txraft.admin.operations.operations import Operations
from txraft.core.change import Change
from txraft.core.membership import Membership
from txraft.deploy import texts
from txraft.deploy.rules import recording
from txraft.deploy.rules.facts import Facts
from txraft.deploy.rules.peer_codes import keys_without_majority
from txraft.deploy.rules.peer_status import DeploymentStatus
from txraft.errors import Quarantined
from txraft.sessions.active_code import Activate, CodeId
from txraft.testing.world import server as simulated
from txraft.user_code.fingerprint import Code

pytestmark = pytest.mark.gate

BOTH = pytest.mark.parametrize("code", [plain, plain_hashed], ids=["plain", "digests"])
IDS = "s1", "s2", "s3"


@pytest.fixture(autouse=True)
def visible_code(request, monkeypatch):
    show_code(monkeypatch)
    if "seed" not in request.fixturenames:
        monkeypatch.setattr(simulated, "DEATHS", 0)


def world_of(codes, **settings):
    first = codes["s1"] if isinstance(codes, dict) else codes
    return World(kind=HASHED if first.Till is plain_hashed.Till else PLUGIN, code=codes, **settings)


def recorded(world):
    """Return the keys of the active code, as the first running server knows them."""
    return world.node(world.up()[0]).sessions.comparisons.code.keys


def with_a_past(codes, **settings):
    world = world_of(codes, **settings)
    assert [world.sell(20), world.sell(5000)] == [20, 5020]
    return world


def crash_into(world, code):
    world.kill(*(names := world.up()))
    for name in names:
        world.start(name, code)


def join(world, name, code):
    world.start(name, code)
    added = world.cluster.elect().change_membership(Change(voters=(name,)))
    world.wait(lambda: added.called and world.is_ready(name))


def wait_for(world, keys):
    world.wait(lambda: recorded(world) == keys and all(map(world.serves, world.up())))


@pytest.mark.full
@BOTH
@pytest.mark.parametrize(
    ("old", "new", "added"),
    [({"limit": "4000"}, {"limit": "1000"}, (4000, 1000)), ({}, {"limit": "1000"}, (5000, 1000))],
    ids=["changed", "added"],
)
def test_a_key_takes_effect_on_all_servers_when_the_last_old_one_stops(code, old, new, added):
    world = world_of(keyed(code, **old))
    for step, name in enumerate(IDS):
        assert [world.sell(5000, each) for each in IDS] == [added[0] * (3 * step + n) for n in (1, 2, 3)]
        world.deploy(name, keyed(code, **new))
    wait_for(world, new)
    total = 9 * added[0] + added[1]
    assert (world.sell(5000), world.totals(), world.alarms()) == (total, [total] * 3, [])


@BOTH
@pytest.mark.parametrize("size", [1, 3])
def test_after_a_crash_each_command_is_replayed_with_its_own_value(code, size):
    world = with_a_past(keyed(code), size=size)
    crash_into(world, keyed(code, limit="1000"))
    assert world.sell(5000) == 6020
    crash_into(world, keyed(code))
    assert (world.sell(5000), world.totals(), world.alarms()) == (11020, [11020] * size, [])


def test_a_standby_names_the_key_and_its_way_out_works():
    world = with_a_past(keyed(plain, zone="north"))
    world.deploy("s2", keyed(plain, zone="south"))
    sentence = world.reasons("s2")["changed_code"].sentence
    assert "(in the key zone)" in sentence and "`service_keys`" in sentence and "south" not in sentence
    assert (world.sell(1, "s2"), world.serves("s2")) == (5021, False)
    for name in IDS:
        world.deploy(name, keyed(plain))
    wait_for(world, {})
    for name in IDS:
        world.deploy(name, keyed(plain, zone=name))
    wait_for(world, {"zone": ""})
    assert (world.totals(), world.alarms()) == ([5021] * 3, [])


@pytest.mark.full
@BOTH
@pytest.mark.parametrize(
    ("old", "first", "second"),
    [
        ({"limit": "5000"}, {"limit": "100"}, {"limit": "1000"}),
        ({"limit": "5000"}, {"limit": "5000", "debug": "1"}, {"limit": "1000"}),
        ({}, {"debug": "1"}, {"limit": "1000"}),
    ],
)
def test_of_standbys_with_different_values_only_one_serves_after_the_switch(code, old, first, second):
    world = with_a_past(keyed(code, **old))
    world.deploy("s1", keyed(code, **first))
    world.deploy("s2", keyed(code, **second))
    world.stop("s3")
    world.sell(5000)
    (serving,) = filter(world.serves, world.up())
    assert recorded(world) == {"s1": first, "s2": second}[serving]


def test_a_key_of_one_host_does_not_count_while_that_host_is_being_replaced():
    world = with_a_past({name: keyed(plain, zone="b" if name == "s3" else "a") for name in IDS}, passive=1)
    world.kill("s3")
    world.run(1)
    removed = world.cluster.elect().change_membership(Change(removed=("s3",)))
    world.wait(lambda: removed.called)
    world.run(1)
    join(world, "s4", keyed(plain, zone="b"))
    wait_for(world, {"zone": ""})


def test_a_limit_that_no_command_reaches_for_a_long_time_still_counts(monkeypatch):
    monkeypatch.setattr(recording, "HOST_FILES_S", 1)
    world = world_of(keyed(plain_hashed))
    world.deploy("s2", keyed(plain_hashed, limit="1000"))
    world.sell(20)
    world.run(4)
    assert (world.sell(5000, "s2"), recorded(world)) == (5020, {})


def test_with_digests_the_first_server_that_joins_may_have_a_file_and_a_key_of_its_own(monkeypatch):
    monkeypatch.setattr(recording, "HOST_FILES_S", 1)
    world = with_a_past(keyed(plain_hashed, node="s1"), size=1, passive=1, files={"s2": {"host.json": "s2"}})
    join(world, "s2", keyed(plain_hashed, node="s2"))
    wait_for(world, {"node": ""})


def test_a_key_that_differs_between_the_initial_members_never_keeps_a_new_member_on_standby():
    world = with_a_past({name: keyed(plain, node=name, limit="9000") for name in IDS}, passive=1)
    join(world, "s4", keyed(plain, node="s4", limit="9000"))
    wait_for(world, {"node": "", "limit": "9000"})
    assert "have differed in the key node," in world.reasons("s4")["hosts_differ"].sentence


def test_a_release_may_bring_a_key_that_differs_on_each_host():
    world = with_a_past(keyed(plain))
    for name in IDS:
        world.deploy(name, keyed(plain_capped, node=name, limit="70"))
    wait_for(world, {"node": "", "limit": "70"})


def test_a_new_release_is_not_blamed_for_keys_that_cannot_be_compared():
    world = world_of(keyed(plain, token="salted by the old source"))
    world.deploy("s1", keyed(plain_capped, token="salted by the new source", new="1"))
    sentence = world.reasons("s1")["changed_code"].sentence
    assert "the key new" in sentence and "token" not in sentence and "typo" not in sentence


@BOTH
def test_only_the_first_server_that_joins_a_cluster_of_one_ends_the_counting_of_keys(code):
    world = with_a_past(keyed(code, node="s1", limit="9000"), size=1, passive=2)
    join(world, "s2", keyed(code, node="s2", limit="9000", peer="s1"))
    wait_for(world, {"node": "", "limit": "9000", "peer": ""})
    join(world, "s3", keyed(code, node="s3", limit="1000", peer="s1"))
    assert (world.sell(5000, "s3"), world.serves("s3"), recorded(world)["limit"]) == (10020, False, "9000")


def test_a_server_that_joins_with_another_limit_gets_the_past_from_the_first():
    world = with_a_past(keyed(plain), size=1, passive=1)
    join(world, "s2", keyed(plain, limit="1000"))
    wait_for(world, {"limit": ""})
    assert world.totals() == [5020, 5020]


def test_a_server_that_joins_with_another_release_is_a_deployment_with_its_keys():
    world = with_a_past(keyed(plain, limit="9000"), size=1, passive=1, files={"s2": {"plugin.py": "new"}})
    join(world, "s2", keyed(plain, limit="1000"))
    world.run(2)
    assert recorded(world) == {"limit": "9000"}


def test_a_cluster_that_shrinks_to_one_can_grow_again():
    world = with_a_past({name: keyed(plain, node=name) for name in IDS[:2]}, size=2, passive=1)
    world.cluster.elect().change_membership(Change(removed=("s2",)))
    world.wait(lambda: recorded(world) == {"node": "s1"})
    world.kill("s2")
    join(world, "s3", keyed(plain, node="s3"))
    wait_for(world, {"node": ""})


def test_keys_begin_to_count_when_all_members_show_theirs_and_then_a_snapshot_keeps_the_past():
    world = with_a_past(attrs.evolve(keyed(plain), keys=None), check_percent=0)
    for name in IDS:
        assert recorded(world) is None
        world.stop(name)
        world.start(name, keyed(plain, node=name, limit="9000"))
        world.wait(lambda name=name: world.serves(name))
        if name != "s3":
            world.sell(5000)
    wait_for(world, {"node": "", "limit": "9000"})
    world.run(1)
    crash_into(world, keyed(plain, limit="1000"))
    assert (world.sell(5000), world.alarms()) == (16020, [])


def test_keys_begin_to_count_in_a_cluster_whose_log_is_from_0_7():
    world = old_world("level_7_plugin", kind=PLUGIN, check_percent=0)
    world.start_all(keyed(plain, limit="9"))
    wait_for(world, {"limit": "9"})
    world.run(1)
    crash_into(world, keyed(plain, limit="1000"))
    assert (world.sell(5000), world.alarms()) == (1009, [])


@BOTH
@pytest.mark.parametrize("seed", seeds(0, 3))
def test_each_acknowledged_result_outlasts_changed_keys_under_faults(code, seed):
    old, new = keyed(code), keyed(code, limit="1000")
    world = world_of(old, seed=seed, snapshot_log_bytes=[1000, 1 << 20][seed % 2])
    rng, amounts = world.rng, [1, 5000]
    world.keep_selling(amounts, pause_s=0.2)
    for _ in range(8):
        some = rng.sample(IDS, rng.choice([1, 1, 1, 2, 3]))
        rng.choice([world.stop, world.kill])(*some)
        world.run(rng.choice([0, 0.3, 2]))
        for name in some:
            world.start(name, rng.choice([old, new, new]))
        world.run(rng.choice([0.1, 1, 4]))
        assert not world.alarms()
    crash_into(world, new)
    world.goes_on()
    amounts.clear()
    world.check(new)
    assert recorded(world) == {"limit": "1000"}


# -- one host has a typo, and then a rolling restart rotates a token

RIGHT, TYPO = {"limit": "1000", "token": "new"}, {"limit": "100", "token": "new"}


def before_the_last_old_server_stops(code, odd="s1", order=IDS, **settings):
    """Return the world, that server, and those that the rolling restart reaches later."""
    world = world_of(keyed(code, limit="1000", token="old"), **settings)
    assert world.sell(5000) == 1000
    world.deploy(odd, keyed(code, limit="100", token="old"))
    last = [name for name in order if name != odd][-1]
    for name in order[: order.index(last)]:
        world.deploy(name, keyed(code, **(TYPO if name == odd else RIGHT)))
    return world, last, order[order.index(last) + 1 :]


def lead(world, name):
    """Make a standby the leader. It needs a confirmed state first."""
    world.wait(lambda: world.node(name).succession.is_ready)
    world.run(0.2)
    world.cluster.elect().transfer_leadership(name)
    world.wait(lambda: world.node(name).raft.leader_id == name)
    world.run(0.2)


def minority_warnings(world):
    found = (world.reasons(name).get("no_common_code") for name in world.up())
    return [reason for reason in found if reason]


@pytest.mark.full
@BOTH
@pytest.mark.parametrize(("order", "leader"), [(IDS, "s1"), (("s2", "s1", "s3"), "s2"), (("s2", "s3", "s1"), "s1")])
def test_the_switch_waits_for_the_voter_that_outvotes_a_typo(code, order, leader):
    world, last, later = before_the_last_old_server_stops(code, order=order)
    assert not minority_warnings(world)
    world.stop(last)
    lead(world, leader)
    world.run(2)
    sentence = world.reasons(leader)["confirming"].sentence
    assert "the key limit" in sentence and "waits up to 15 s for s3" in sentence and not minority_warnings(world)
    world.start(last, keyed(code, **RIGHT))
    assert world.sell(5000) == 2000
    for name in later:
        world.stop(name)
        world.start(name, keyed(code, **TYPO))
    assert (world.sell(5000, "s1"), recorded(world), minority_warnings(world)) == (3000, RIGHT, [])


@pytest.mark.full
@BOTH
def test_the_wait_ends_after_15_s_despite_a_new_leader_and_health_names_the_key_until_a_majority_has_it(code):
    world, last, _ = before_the_last_old_server_stops(code)
    began = world.cluster.clock.seconds()
    world.stop(last)
    lead(world, "s2")
    world.run(8)
    lead(world, "s1")
    world.wait(lambda: world.serves("s1"))
    assert 15 <= world.cluster.clock.seconds() - began < 16.5
    # The server that has activated its keys forgets that.
    world.deploy("s1", keyed(code, **TYPO))
    world.start(last, keyed(code, **RIGHT))
    world.wait(lambda: world.is_ready(last))
    (reason,) = minority_warnings(world)
    assert "the key limit" in reason.sentence and "token" not in reason.sentence and "100" not in reason.sentence
    assert "Correct each wrong value, and then restart" in reason.sentence
    assert (reason.grace_s, reason.is_out, world.sell(5000)) == (0, False, 1100)
    world.deploy("s1", keyed(code, **RIGHT))
    wait_for(world, RIGHT)
    assert (world.sell(5000), minority_warnings(world)) == (2100, [])


@pytest.mark.full
@BOTH
@pytest.mark.parametrize(
    ("first", "second"),
    [({"limit": "70"}, {"limit": "70"}), ({"node": "a"}, {"node": "b"}), ({"new": "a"}, {"new": "b"})],
    ids=["agreed", "uncounted", "added"],
)
def test_other_switches_wait_for_no_voter(code, first, second):
    world = with_a_past({name: keyed(code, node=name, limit="9000") for name in IDS})
    world.files = {"s1": {"host.json": "a"}, "s2": {"host.json": "b"}}
    world.deploy("s1", keyed(code, **{"limit": "9000"} | first))
    world.deploy("s2", keyed(code, **{"limit": "9000"} | second))
    world.stop("s3")
    world.wait(lambda: world.serves("s1") and world.serves("s2"), 3)
    assert not minority_warnings(world)


def test_the_switch_does_not_wait_if_all_voters_are_there():
    world = with_a_past(keyed(plain, limit="9000"), size=2)
    world.deploy("s1", keyed(plain, limit="100"))
    world.stop("s2")
    world.start("s2", keyed(plain, limit="1000"))
    world.wait(lambda: world.serves("s1") or world.serves("s2"), 5)
    world.wait(lambda: minority_warnings(world), 1)


def test_held_calls_do_not_delay_the_stop_of_the_server_that_the_switch_waits_for():
    world, last, _ = before_the_last_old_server_stops(plain, stop_timeout=5000)
    node, refusals = world.node(last), []
    node.leave()
    world.wait(lambda: node.deployments.is_busy)
    node.propose(b"[99, 1]").addErrback(refusals.append)
    began = world.cluster.clock.seconds()
    world.stop(last)
    assert [each.type for each in refusals] == [Quarantined] and world.cluster.clock.seconds() - began < 2


def test_a_follower_blames_no_key_while_it_has_yet_to_hear_the_voter_that_makes_the_majority():
    active = Activate("code", {}, 1, keys=RIGHT)
    right = DeploymentStatus(CodeId("code", keys=RIGHT), True, True, False, 0, "", False)
    facts = Facts(
        server_id="s1", membership=Membership("c", IDS), active=active, code=CodeId("code", keys=TYPO),
        leader_id="s2", others={"s2": right},
    )  # fmt: skip
    assert keys_without_majority(facts) == []
    assert keys_without_majority(replace(facts, leader_id="s1", unheard=("s3",))) == []
    assert keys_without_majority(replace(facts, leader_id="s1")) == ["limit"]
    assert keys_without_majority(replace(facts, others={"s2": right, "s3": right})) is None


def test_a_rollout_of_a_key_is_healthy_although_a_majority_lacks_the_active_value():
    world = with_a_past(keyed(plain, limit="9000"))
    for limit in "70", "80":
        for name in IDS:
            world.deploy(name, keyed(plain, limit=limit))
            assert not minority_warnings(world)


# -- what operators see


def operations(world, name):
    return Operations(world.node(name), read_server_id=str)


def warnings_of(world, **change):
    answers = []
    operations(world, world.cluster.elect().raft.server_id).change(**change).addBoth(answers.append)
    world.wait(lambda: answers)
    return answers[0]["warnings"]


@BOTH
@pytest.mark.parametrize("change", [{"add": ["s2"]}, {"learners": ["s2"]}, {"replace": {"s1": "s2"}}], ids=str)
def test_the_change_that_ends_the_counting_of_a_key_warns_by_its_name(code, change):
    world = with_a_past(keyed(code, limit="9000", token="same"), size=1, passive=1)
    world.start("s2", keyed(code, token="same"))
    (warning,) = warnings_of(world, **change)
    assert "have differed in the key limit, so" in warning and "No command may depend" in warning
    assert "`service_keys`" in warning and "9000" not in warning
    assert "may have diverged" in warning and "rebuild --keep" in warning
    assert "docs/plugin-keys.md#keys-that-differ-between-hosts" in warning


def test_a_key_that_has_always_differed_causes_no_further_warning_of_a_change():
    world = with_a_past(keyed(plain, node="s1"), size=1, passive=2)
    world.start("s2", keyed(plain, node="s2"))
    world.start("s3", keyed(plain, node="s3"))
    (warning,) = warnings_of(world, add=["s2"])
    assert warnings_of(world, add=["s3"]) == []
    wait_for(world, {"node": ""})
    assert warning in operations(world, "s1").notes() and not operations(world, "s1").why()


def test_a_server_with_the_same_keys_joins_without_a_warning():
    world = with_a_past(keyed(plain, limit="9000"), size=1, passive=1)
    world.start("s2", keyed(plain, limit="9000"))
    assert warnings_of(world, add=["s2"]) == []


def test_the_note_on_a_key_ends_when_no_server_has_it_although_the_log_still_lists_it():
    world = with_a_past({name: keyed(plain, node=name) for name in IDS[:2]}, size=2)
    world.deploy("s1", keyed(plain))
    world.wait(lambda: "hosts_differ" in world.reasons("s1"))
    world.deploy("s2", keyed(plain))
    wait_for(world, {"node": ""})
    assert "hosts_differ" not in world.reasons("s1") | world.reasons("s2")


def test_members_tells_a_changed_key_from_changed_code_and_a_failed_standby_from_a_working_one():
    world = with_a_past(keyed(plain))
    world.deploy("s1", keyed(plain, debug="yes"))
    world.files["s2"] = {"plugin.py": "new"}
    world.deploy("s2", keyed(plain, debug="yes"))
    world.cluster.servers["s2"].machine.most = None
    world.sell(1)
    world.run(0.5)
    found = [(each["changed_keys"], each["code_failed"]) for each in operations(world, "s3").members()]
    assert found == [(("debug",), False), ((), True), ((), False)]
    servers = operations(world, "s3").health.look().servers
    assert [(each.changed_keys, each.code_failed) for each in servers] == found


def test_several_changed_keys_are_not_mistaken_for_a_changed_module():
    code = attrs.evolve(Code("code", {"shop": "aa"}), keys=TYPO, alias=Code("alias", {"shop": "bb"}))
    active = Activate("code", code.modules, 1, keys={"limit": "1000", "token": "old"})
    assert texts.changes(code, active) == " (in the key limit, the key token)"


def test_a_key_that_is_new_in_service_keys_is_not_called_changed():
    code = attrs.evolve(Code("code", {"shop": "aa"}), keys={"limit": "1000"})
    active = Activate("code", code.modules, 1, keys=RIGHT)
    assert texts.changes(code, active) == " (in the key token that `build` no longer gets)"

"""A plugin's keys count as its code in a simulated cluster, with and without digests."""

import attrs
import pytest

from tests.support.seeds import seeds
from tests.support.simulated_deployments import show_code
from tests.support.simulated_keys import HashedKeyWorld, KeyWorld, keyed
from tests.support.tills import plain, plain_capped, plain_hashed
from txraft.core.change import Change
from txraft.deploy.rules import recording
from txraft.testing.world import server as simulated

BOTH = pytest.mark.parametrize("code", [plain, plain_hashed], ids=["plain", "digests"])
IDS = "s1", "s2", "s3"


@pytest.fixture(autouse=True)
def visible_code(request, monkeypatch):
    show_code(monkeypatch)
    if "seed" not in request.fixturenames:
        monkeypatch.setattr(simulated, "DEATHS", 0)


def world_of(codes, **settings):
    first = codes["s1"] if isinstance(codes, dict) else codes
    return (HashedKeyWorld if first.Till is plain_hashed.Till else KeyWorld)(code=codes, **settings)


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
    world.wait(lambda: world.recorded() == keys and all(map(world.serves, world.up())))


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
    assert "(in the key zone)" in sentence and "docs/configure.md" in sentence and "south" not in sentence
    assert (world.sell(1, "s2"), world.serves("s2")) == (5021, False)
    for name in IDS:
        world.deploy(name, keyed(plain))
    wait_for(world, {})
    for name in IDS:
        world.deploy(name, keyed(plain, zone=name))
    wait_for(world, {"zone": ""})
    assert (world.totals(), world.alarms()) == ([5021] * 3, [])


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
    assert world.recorded() == {"s1": first, "s2": second}[serving]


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
    assert (world.sell(5000, "s2"), world.recorded()) == (5020, {})


def test_with_digests_the_first_server_that_joins_may_have_a_file_and_a_key_of_its_own(monkeypatch):
    monkeypatch.setattr(recording, "HOST_FILES_S", 1)
    world = with_a_past(keyed(plain_hashed, node="s1"), size=1, passive=1, files={"s2": {"host.json": "s2"}})
    join(world, "s2", keyed(plain_hashed, node="s2"))
    wait_for(world, {"node": ""})


def test_a_key_that_differs_between_the_initial_members_never_keeps_a_new_member_on_standby():
    world = with_a_past({name: keyed(plain, node=name, limit="9000") for name in IDS}, passive=1)
    join(world, "s4", keyed(plain, node="s4", limit="9000"))
    wait_for(world, {"node": "", "limit": "9000"})
    assert "differ in the key node," in world.reasons("s4")["hosts_differ"].sentence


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
    assert (world.sell(5000, "s3"), world.serves("s3"), world.recorded()["limit"]) == (10020, False, "9000")


def test_a_server_that_joins_with_another_limit_gets_the_past_from_the_first():
    world = with_a_past(keyed(plain), size=1, passive=1)
    join(world, "s2", keyed(plain, limit="1000"))
    wait_for(world, {"limit": ""})
    assert world.totals() == [5020, 5020]


def test_a_server_that_joins_with_another_release_is_a_deployment_with_its_keys():
    world = with_a_past(keyed(plain, limit="9000"), size=1, passive=1, files={"s2": {"plugin.py": "new"}})
    join(world, "s2", keyed(plain, limit="1000"))
    world.run(2)
    assert world.recorded() == {"limit": "9000"}


def test_a_cluster_that_shrinks_to_one_can_grow_again():
    world = with_a_past({name: keyed(plain, node=name) for name in IDS[:2]}, size=2, passive=1)
    world.cluster.elect().change_membership(Change(removed=("s2",)))
    world.wait(lambda: world.recorded() == {"node": "s1"})
    world.kill("s2")
    join(world, "s3", keyed(plain, node="s3"))
    wait_for(world, {"node": ""})


def test_keys_begin_to_count_when_all_members_show_theirs_and_then_a_snapshot_keeps_the_past():
    world = with_a_past(attrs.evolve(keyed(plain), keys=None), check_percent=0)
    for name in IDS:
        assert world.recorded() is None
        world.stop(name)
        world.start(name, keyed(plain, node=name, limit="9000"))
        world.wait(lambda name=name: world.serves(name))
        if name != "s3":
            world.sell(5000)
    wait_for(world, {"node": "", "limit": "9000"})
    world.run(1)
    crash_into(world, keyed(plain, limit="1000"))
    assert (world.sell(5000), world.alarms()) == (16020, [])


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
    assert world.recorded() == {"limit": "1000"}

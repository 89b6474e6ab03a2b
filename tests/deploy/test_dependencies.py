"""When the dependencies and builds of a simulated cluster count as code."""

import pytest

from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import priced
from txraft.core.change import Change
from txraft.deploy.rules import recording

pytestmark = pytest.mark.gate

THREE, FIVE = {"price": "3"}, {"price": "5"}


def shop(size=3, files=THREE, **settings):
    world = World(size=size, code=priced, files=dict.fromkeys(("s1", "s2", "s3"), files), **settings)
    world.wait(lambda: recorded(world) == files)
    return world.with_other_hosts()


def recorded(world):
    return world.node("s1").sessions.comparisons.code.dependencies


def deploy(world, name, files):
    world.files[name] = files
    world.deploy(name, priced)


@pytest.mark.full
@pytest.mark.parametrize(("old", "new", "totals"), [(THREE, FIVE, (3, 8)), ({}, FIVE, (1, 6)), (THREE, {}, (3, 4))])
@pytest.mark.parametrize("end", ["stop", "kill"])
def test_a_changed_added_or_removed_file_is_a_deployment(old, new, totals, end):
    world = shop(files=old)
    for name in ("s1", "s2"):
        deploy(world, name, new)
    assert "(in price)" in world.reasons("s1")["changed_code"].sentence
    before = world.sell(1)
    getattr(world, end)("s3")
    assert (before, world.sell(1)) == totals and not world.alarms()


def test_after_a_crash_the_old_file_replays_and_without_a_child_the_server_refuses():
    world = shop(1)
    world.sell(1)
    world.kill("s1")
    world.files["s1"], world.kept["s1"].problem = FIVE, "out of memory"
    world.start("s1")
    world.wait(lambda: "out of memory" in world.refusal("s1"))
    world.kill("s1")
    world.kept["s1"].problem = ""
    world.start("s1")
    assert (world.sell(0), world.alarms()) == (3, [])


def test_a_file_counts_once_all_members_have_had_the_same():
    world = World(code=priced, files={"s3": {"host": "c"}})
    world.wait(lambda: "hosts_differ" in world.reasons("s1"))
    assert world.all_serve(priced)
    for name in ("s1", "s2"):
        deploy(world, name, {"host": "c"})
    world.wait(lambda: recorded(world) == {"host": "c"})


def test_a_file_that_each_host_has_changed_in_its_own_way_stops_nothing():
    world = shop()
    for name in world.ids:
        deploy(world, name, THREE | {"host": name})
    world.check(priced)
    assert recorded(world) == THREE | {"host": ""}


@pytest.mark.full
def test_replacing_the_servers_by_ones_with_a_new_file_is_a_deployment():
    world = shop(passive=3)
    for sold, (old, new) in enumerate([("s1", "s4"), ("s2", "s5"), ("s3", "s6")], 1):
        world.files[new] = FIVE
        world.start(new, priced)
        added = world.cluster.elect().change_membership(Change(voters=(new,)))
        world.run(4)
        assert added.called and not world.serves(new) and world.sell(1, new, "s3") == 3 * sold
        world.stop(old)
        world.run(2)
        world.cluster.elect().change_membership(Change(removed=(old,)))
        world.run(1)
    assert (world.sell(1, "s4", "s5", "s6"), world.alarms()) == (9 + 5, [])


def test_an_initial_member_that_has_missed_the_switch_is_no_new_member():
    world = shop()
    for name in ("s1", "s2"):
        deploy(world, name, FIVE)
    world.cluster.pause("s3")
    world.wait(lambda: world.serves("s1"))
    world.cluster.resume("s3")
    world.run(3)
    assert recorded(world) == FIVE and not world.serves("s3")


@pytest.mark.full
@pytest.mark.parametrize(("files", "serves"), [(THREE | {"host": "b"}, True), (FIVE, False)])
def test_a_file_that_stays_different_stops_counting_unless_it_changes_the_state(monkeypatch, files, serves):
    monkeypatch.setattr(recording, "HOST_FILES_S", 5)
    world = shop(check_percent=0)
    deploy(world, "s2", files)
    world.sell(1)
    assert not world.cluster.run_until(lambda: world.serves("s2"), 3)
    world.run(5)
    assert world.serves("s2") is serves


def test_another_python_is_a_deployment():
    world = shop()
    for name in world.ids:
        world.builds[name] = {"Python": "3.99"}
        world.deploy(name, priced)
        if name != "s3":
            assert "Python 3.99 instead of 3.11" in world.reasons(name)["changed_code"].sentence
    world.check(priced)
    assert not world.alarms()

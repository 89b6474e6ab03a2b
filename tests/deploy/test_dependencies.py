"""When the dependencies and builds of a simulated cluster count as code."""

import pytest

from tests.support.simulated_deployments import World, show_code
from tests.support.tills import priced
from txraft.core.change import Change
from txraft.deploy import rules
from txraft.testing.world import server as simulated

THREE, FIVE = {"price": "3"}, {"price": "5"}


@pytest.fixture(autouse=True)
def visible_code(monkeypatch):
    show_code(monkeypatch)
    monkeypatch.setattr(simulated, "DEATHS", 0)


def shop(size=3, files=THREE, **settings):
    world = World(size=size, code=priced, files=dict.fromkeys(("s1", "s2", "s3"), files), **settings)
    world.wait(lambda: recorded(world) == files)
    return world.with_other_hosts()


def recorded(world):
    return world.node("s1").sessions.comparisons.code.further


def deploy(world, name, files):
    world.files[name] = files
    world.deploy(name, priced)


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


@pytest.mark.parametrize(("problem", "total"), [("", 3), ("out of memory", 5)])
def test_after_a_crash_the_old_file_replays_and_a_failed_child_only_warns(problem, total):
    world = shop(1)
    world.sell(1)
    world.kill("s1")
    world.files["s1"], world.kept["s1"].problem = FIVE, problem
    world.start("s1")
    assert (world.sell(0), bool(world.alarms())) == (total, bool(problem))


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


@pytest.mark.parametrize("is_rollout", [False, True])
def test_a_file_that_differs_only_at_a_new_member_stops_counting(is_rollout):
    world = shop(passive=1)
    world.files["s4"] = THREE | {"host": "d"}
    if is_rollout:
        deploy(world, "s2", world.files["s4"])
    world.start("s4", priced)
    world.cluster.elect().change_membership(Change(learners=("s4",)))
    world.run(4)
    assert world.serves("s4") is ("hosts_differ" in world.reasons("s1")) is not is_rollout


def test_an_initial_member_that_has_missed_the_switch_is_no_new_member():
    world = shop()
    for name in ("s1", "s2"):
        deploy(world, name, FIVE)
    world.cluster.pause("s3")
    world.wait(lambda: world.serves("s1"))
    world.cluster.resume("s3")
    world.run(3)
    assert recorded(world) == FIVE and not world.serves("s3")


@pytest.mark.parametrize(("files", "serves"), [(THREE | {"host": "b"}, True), (FIVE, False)])
def test_a_file_that_stays_different_stops_counting_unless_it_changes_the_state(monkeypatch, files, serves):
    monkeypatch.setattr(rules, "HOST_FILES_S", 5)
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

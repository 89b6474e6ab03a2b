"""Pages of the log also have the entries that timed snapshots have dropped from memory."""

from twisted.internet.defer import Deferred

from tests.support.http import Admin
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.working_worlds import files_of, roles, wait_for_service, work, working_world
from txraft.admin.operations.log_search import LIMIT_S, LogSearch
from txraft.storage.history_reader import LogArchive
from txraft.storage.stopped import Paths

PATHS = Paths("/data", "/data/raft.log", "/data/raft.state", "/data/snapshots")


def admin_of(world, name="s1"):
    admin = Admin(world.cluster, world.node(name))
    admin.operations.archive = LogArchive(world.cluster.servers[name].disk, PATHS)
    return admin


def after_work(**settings):
    world = working_world(size=1, max_replay_time=500, **settings)
    work(world, 8)
    assert world.node("s1").raft.log.first_index > 15
    return world


def assert_pages_begin_at(admin, first_index):
    indexes = [0]
    while (page := admin.ask("GET", f"/v1/log?first={indexes[-1] + 1}&count=7&payloads=true").json)["entries"]:
        assert page["first_index"] == first_index
        assert len(page["entries"]) == 7 or page["entries"][-1]["index"] == page["last_index"]
        indexes += [each["index"] for each in page["entries"]]
    assert indexes[1:] == [*range(first_index, page["last_index"] + 1)]
    assert [each["index"] for each in admin.operations.log(count=1000)["entries"]] == indexes[1:]


def test_pages_reach_as_far_back_as_without_timed_snapshots_also_after_a_restart():
    world = after_work(log_keep_entries=5)
    assert_pages_begin_at(admin_of(world), 1)
    assert "configuration" in admin_of(world).ask("GET", "/stat?first=1&count=1").text
    world.start_again("s1")
    wait_for_service(world)
    assert_pages_begin_at(admin_of(world), 1)
    index = admin_of(world).post("/v1/snapshot", {}).json["last_index"]
    work(world, 4)
    assert_pages_begin_at(admin_of(world), index - 4)


def test_after_a_transfer_the_log_begins_at_that_snapshot():
    world = working_world(max_replay_time=500)
    late = roles(world)[-1]
    world.kill(late)
    work(world, 8)
    world.start_again(late)
    wait_for_service(world)
    assert world.node(late).status().snapshots.received
    assert_pages_begin_at(admin_of(world, late), world.node(late).raft.log.first_index)


def test_first_index_shows_that_files_are_lost():
    world = after_work()
    for path in files_of(world, "s1", "raft.log.0"):
        world.cluster.servers["s1"].disk.unlink(path)
    page = admin_of(world).operations.log(1)
    assert page["first_index"] == page["entries"][0]["index"] > 1


def test_a_stuck_disk_delays_only_the_pages_that_need_it():
    class StuckForker:
        def run(self, job):
            return Deferred()

    world = after_work()
    operations = admin_of(world).operations
    operations.log_search = LogSearch(operations.node, StuckForker())
    results = []
    operations.read_log(1).addBoth(results.append)
    assert operations.read_log(count=1).called and not results
    world.run(LIMIT_S + 1)
    assert "check its disk" in results[0].getErrorMessage()

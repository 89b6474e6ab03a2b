"""txraft 0.6 has recorded unsalted hashes, and none of a file that the import reads after it has started a process."""

import contextlib

import attrs
import pytest
from msgspec.structs import replace

from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Cluster, Release, shop
from txraft.core.membership import Membership
from txraft.deploy.rules import peer_status, recording
from txraft.deploy.rules.facts import Facts
from txraft.deploy.source_archive.archives import SALTED, Archive
from txraft.sessions.active_code import UNCOUNTED, Activate, CodeId
from txraft.user_code.dependencies import hash_of

TOP = """
import contextlib, subprocess
KEY = Path("key").read_text()
with contextlib.suppress(OSError):
    subprocess.call("true")
PRICE = Path("price").read_text()
"""
NEW = Release({"app/shop.py": shop("price = PRICE", TOP), "app/key": "hunter2", "app/price": "3"})
BUILDS = {"Python": "3"}
ACTIVE = Activate("f", {}, 1, {}, {}, {"key": "plain"}, BUILDS)


def test_the_new_hashes_count_once_all_members_have_shown_theirs():
    def code(host):
        return CodeId("f", {}, ACTIVE.dependencies, BUILDS, next_dependencies={"key": "salted", "host": host})

    def recorded(facts):
        return recording.level_to_record(facts), recording.hashes_to_record(facts)[0]

    peer = peer_status.DeploymentStatus(code("b"), True, True, False, 0, "", False)
    members = Membership("c", ("a", "b"))
    facts = Facts(server_id="a", membership=members, active=ACTIVE, others={"b": peer}, code=code("a"))
    assert recorded(facts) == (8, {"key": "salted", "host": UNCOUNTED})
    assert recorded(replace(facts, others={})) == (None, ACTIVE.dependencies)


def test_an_archive_fits_an_entry_by_the_hashes_of_that_entrys_release():
    archive = Archive("", 1, "", {"f": {}, "f" + SALTED: {"late": "1"}})
    assert archive.has(replace(ACTIVE, dependencies={}))
    assert archive.has(replace(ACTIVE, dependencies={"late": "1"}, stated_level=7))
    assert not archive.has(replace(ACTIVE, dependencies={}, stated_level=7))


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("upgrade", [Cluster.full_restart, Cluster.crash])
def test_the_upgrade_is_no_deployment_and_then_the_late_file_counts(tmp_path, tmp_path_factory, upgrade):
    def backup_has_plain_hash(name):
        assert cluster.hosts[0].raftctl("backup", str(tmp_path / name)).returncode == 0
        return hash_of("key", b"hunter2").encode() in (tmp_path / name).read_bytes()

    def have_new_snapshots():
        return all("SnapshotTaker" in host.output.rpartition("--- start")[2] for host in cluster.hosts)

    old = attrs.evolve(NEW, environment={"PYTHONPATH": str(check_out("0.6", tmp_path_factory.mktemp("old")))})
    with contextlib.ExitStack() as stack:
        cluster = Cluster(tmp_path, stack, old, 3)
        stack.callback(lambda: print(cluster.logs()))
        (cluster.hosts[0].directory / "app/key").chmod(0o600)
        assert cluster.outcome() == KEPT and backup_has_plain_hash("before")
        upgrade(cluster, NEW)
        cluster._wait(have_new_snapshots, "each server has a snapshot")
        assert cluster.outcome() == KEPT and not backup_has_plain_hash("after")
        assert "from the active code" not in cluster.logs()
        cluster.crash(NEW.changed({"app/price": "5"}))
        assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"5"}, [])

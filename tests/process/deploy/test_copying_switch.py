"""Real servers switch to new code by a snapshot, because their digests are slow."""

import json

import pytest

from tests.support.rollouts import KEPT
from tests.support.slow_switches import SlowSwitch

pytestmark = [pytest.mark.process, pytest.mark.cold]


@pytest.mark.gate
def test_queries_go_on_during_the_copy_and_commands_wait_for_the_new_code(tmp_path, stack):
    cluster = SlowSwitch(tmp_path, stack)
    cluster.switch_under_calls()
    assert (cluster.finish(), cluster.logged_alarms()) == (KEPT, [])
    assert "with the source archive" not in cluster.logs()


def assert_verified_backups(cluster, host, path):
    """Go back to the moments before the last old order, before the switch, and after the first new order."""
    names = [name for name, _ in cluster.told.values()]
    old_count = sum(price == "3" for _, price in cluster.told.values())
    lines = host.raftctl("log", "--from", "1").stdout.splitlines()
    moments = {names[old_count - 1]: old_count - 1, "activate code": old_count, names[old_count + 1]: old_count + 1}
    for text, count in moments.items():
        entry = [line for line in lines if text in line][-1].split()[0]
        made = host.raftctl("backup", str(path), "--before", entry, "--json")
        assert made.returncode == 0, made.stdout + made.stderr
        assert json.loads(made.stdout)["is_verified"], made.stdout
        assert [name for name in names if name.encode() in path.read_bytes()] == names[:count]
        path.unlink()


@pytest.mark.full
def test_backups_of_the_moments_around_the_copy_are_verified_at_once_and_later(tmp_path, stack):
    cluster = SlowSwitch(tmp_path, stack)
    cluster.last.stop()
    assert "is sending its snapshot to the standbys" in cluster.last.output
    assert cluster.order(name="new order") == {"4"}
    assert_verified_backups(cluster, cluster.standbys[0], tmp_path / "backup")
    assert cluster.finish() == KEPT
    assert_verified_backups(cluster, cluster.last, tmp_path / "backup")

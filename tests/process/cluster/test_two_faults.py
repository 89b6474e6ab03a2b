"""Real servers with two faults at once, on small disks. The operator follows `raftctl health`."""

from __future__ import annotations

import contextlib
import shutil
import subprocess

import pytest

from tests.support.observed import CALM, make_servers, start_healthy
from tests.support.processes import RAFTCTL, ask, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

WAIT = "must wait until the cluster accepts writes again"


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def servers(tmp_path, stack):
    """Three servers, the leader first, that have acknowledged one write."""
    servers = make_servers(tmp_path, *CALM, "log_segment_bytes=256KiB", "data_dir=disk/data")
    for server in servers:
        (disk := server.directory / "disk").mkdir()
        if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", disk], check=False).returncode:
            pytest.skip("needs the right to mount a small disk")
        stack.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
    servers = start_healthy(servers, stack)
    assert ask(servers[0].client_port, "set fruit apple").startswith("OK")
    return servers


def fill(leader, *full):
    for server in full:
        with contextlib.suppress(OSError):
            (server.directory / "disk/ballast").write_bytes(bytes(16 << 20))
    wait_until(lambda: "disk full" in ask(leader.client_port, f"set large {'x' * 50_000}"), "commands are refused")


def wipe(server, stack):
    server.kill()
    shutil.move(server.directory / "disk/data", server.directory / "wiped")
    server.start(stack)


def advises(server, *steps):
    """Wait until `raftctl health` names these steps in this order."""

    def are_in_order():
        text = server.raftctl("health").stdout
        positions = [text.find(step) for step in steps]
        return text.startswith("Unavailable") and -1 not in positions and positions == sorted(positions)

    wait_until(are_in_order, f"the advice {steps}")


def add_again(leader, wiped):
    wait_until(lambda: ask(leader.client_port, "set ready yes").startswith("OK"), "writes")
    for command in ("remove", "add"):
        done = leader.raftctl(command, wiped.id)
        assert done.returncode == 0, done.stderr


def assert_repaired(servers):
    for server in servers:
        wait_until(lambda server=server: ask(server.client_port, "get fruit") == "OK apple", "the acknowledged write")
        server.wait_for("healthy")


@pytest.mark.parametrize("other", ["full", "down"])
def test_reads_continue_with_a_full_follower_and_a_second_fault(servers, stack, other):
    leader, full, second = servers
    term = leader.health()["term"]
    if other == "down":
        second.kill()
    fill(leader, full, *[second] * (other == "full"))
    advises(leader, "Free some space")
    for server in (leader, full):
        assert "disk full" in ask(server.client_port, "set fruit pear")
    assert (ask(leader.client_port, "get fruit"), leader.health()["term"]) == ("OK apple", term)
    for server in (full, second):
        (server.directory / "disk/ballast").unlink(missing_ok=True)
    wait_until(lambda: ask(leader.client_port, "set ready yes").startswith("OK"), "writes")
    if other == "down":
        second.start(stack)
    assert_repaired(servers)


def test_a_restart_with_one_snapshot_frees_space_while_another_server_is_down(servers, stack):
    leader, full, down = servers
    for _ in range(2):
        for number in range(20):
            assert ask(leader.client_port, f"set key{number} {'x' * 50_000}").startswith("OK")
        assert full.raftctl("snapshot", full.id).returncode == 0
    down.kill()
    fill(leader, full)
    full.kill()
    wait_until(lambda: ask(leader.client_port, "get fruit").startswith("NOT_LEADER"), "reads stop")
    full.configure("snapshot_keep=1")
    full.start(stack)
    wait_until(lambda: ask(leader.client_port, "set ready yes").startswith("OK"), "writes")
    down.start(stack)
    assert_repaired(servers)


def test_one_server_is_wiped_and_another_is_full(servers, stack):
    leader, full, wiped = servers
    wipe(wiped, stack)
    fill(leader, full)
    advises(leader, "Free some space", WAIT, "remove it from the cluster")
    refused = leader.raftctl("remove", wiped.id)
    assert refused.returncode == 1 and f"is full on {full.id}" in refused.stderr
    (full.directory / "disk/ballast").unlink()
    add_again(leader, wiped)
    assert_repaired(servers)


def test_one_server_is_wiped_and_another_is_down(servers, stack):
    leader, down, wiped = servers
    down.kill()
    wipe(wiped, stack)
    advises(leader, f"Start {down.id} again", WAIT, "remove it from the cluster")
    down.start(stack)
    add_again(leader, wiped)
    assert_repaired(servers)


@pytest.mark.parametrize("is_found", [False, True])
def test_two_servers_are_wiped(servers, stack, is_found):
    survivor, first, second = servers
    for server in (first, second):
        wipe(server, stack)
    advises(survivor, "No majority can come back", "put it back", "raftctl recover", "can lose acknowledged writes")
    if is_found:
        first.kill()
        shutil.rmtree(first.directory / "disk/data")
        shutil.move(first.directory / "wiped", first.directory / "disk/data")
        first.start(stack)
        add_again(survivor, second)
    else:
        survivor.kill()
        command = [*RAFTCTL, "recover", "--config", "raft.conf"]
        subprocess.run(command, cwd=survivor.directory, input=b"txraft\n", check=True)
        survivor.start(stack)
        wait_until(lambda: survivor.raftctl("add", first.id, second.id).returncode == 0, "the others are added")
    assert_repaired(servers)

"""An operator mounts over or overwrites the directories of a running server. The servers run the README's plugin."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess

import pytest

from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, connected, free_ports, run, terminate, wait_until
from tests.support.real_servers import Server, three_servers
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.process, pytest.mark.full, needs_linux("mounts")]

TICKETS = ROOT / "examples" / "tickets"


@pytest.fixture
def mount():
    places = []

    def mount(*arguments):
        done = subprocess.run(["mount", *map(str, arguments)], capture_output=True, text=True, check=False)
        if done.returncode:
            pytest.skip(f"this user can't mount: {done.stderr.strip()}")
        places.append(arguments[-1])

    yield mount
    for place in reversed(places):
        subprocess.run(["umount", "-l", str(place)], capture_output=True, check=False)


def one_server(directory, *settings):
    client_port, rpc_port = free_ports(2)
    lines = ["state_machine=tickets", f"tickets_port={client_port}", f"rpc_port={rpc_port}", "http_server_port=off"]
    (directory / "raft.conf").write_text("\n".join([*lines, "servers=127.0.0.1", *settings, ""]))
    return Server(directory, client_port, rpc_port, paths=(TICKETS,))


def ticket(server):
    """Return the next number, once the server answers with one."""
    lines = []

    def is_answered():
        with contextlib.suppress(OSError), connected(server.client_port) as connection:
            lines.append(connection.makefile().readline().strip())
        return lines and lines[-1].isdigit()

    wait_until(is_answered, "the server gives a ticket")
    return int(lines[-1])


def output(server):
    return (server.directory / "output").read_text()


def contents(directory):
    return {each.relative_to(directory): each.is_file() and each.read_bytes() for each in directory.rglob("*")}


def test_a_mounted_copy_stops_the_server_and_loses_no_ticket(tmp_path, mount, stack):
    server, data, disk = one_server(tmp_path), tmp_path / "raft-data", tmp_path / "disk"
    server.start(stack)
    assert [ticket(server) for _ in range(20)][-1] == 20
    shutil.copytree(data, disk)
    assert [ticket(server) for _ in range(5)][-1] == 25
    before = contents(disk)
    mount("--bind", disk, data)

    assert server.process.wait(DEADLINE_S) == 1
    assert "is now an outdated copy. The newest data is in the original directory" in output(server)
    assert "Traceback" not in output(server)
    assert {name: each for name, each in contents(disk).items() if name.name != "DO_NOT_START.txt"} == before
    server.start(stack)
    assert server.process.wait(DEADLINE_S) == 1
    assert "doesn't start while this file exists" in output(server)

    subprocess.run(["umount", str(data)], check=True)
    server.start(stack)
    assert ticket(server) == 26


def test_servers_that_booted_before_their_disks_start_with_their_data(tmp_path, mount, stack):
    servers = three_servers(tmp_path, "state_machine=tickets", port_key="tickets_port")

    def start_all():
        for server in servers:
            server.paths = (TICKETS,)
            server.start(stack)
        return [ticket(server) for server in servers]

    last = max(*start_all(), *(ticket(servers[0]) for _ in range(10)))
    for server in servers:
        terminate(server.process)
        (server.directory / "raft-data").rename(server.directory / "disk")
    before = [contents(server.directory / "disk") for server in servers]
    assert max(start_all()) < last
    for server in servers:
        mount("--bind", server.directory / "disk", server.directory / "raft-data")
    for server in servers:
        terminate(server.process)
        assert "now holds different data" in output(server)

    assert [contents(server.directory / "disk") for server in servers] == before
    assert min(start_all()) > last


@pytest.mark.parametrize("kind", ["link", "bind", "bound again", "remount", "overlay"])
def test_mounts_and_links_that_keep_the_directory_raise_no_alarm(tmp_path, mount, stack, kind):
    server = one_server(tmp_path, "log_segment_bytes=4 KiB", "snapshot_log_bytes=4 KiB")
    data, disk = tmp_path / "raft-data", tmp_path / "disk"
    server.start(stack)
    assert ticket(server) == 1
    server.kill()
    data.rename(disk)
    if kind == "link":
        data.symlink_to(disk)
    elif kind == "overlay":
        data.mkdir()
        (upper := tmp_path / "upper").mkdir()
        mount("-t", "tmpfs", "txraft-test", upper)
        for name in ("files", "work"):
            (upper / name).mkdir()
        mount("-t", "overlay", "-o", f"lowerdir={disk},upperdir={upper}/files,workdir={upper}/work", "overlay", data)
    else:
        data.mkdir()
        mount("--bind", disk, data)
    server.start(stack)
    assert ticket(server) == 2
    if kind == "bound again":
        mount("--bind", disk, data)
    elif kind == "remount":
        mount("-o", "remount,bind,noatime", data)

    assert [ticket(server) for _ in range(200)][-1] == 202
    (data / "lock").unlink()
    wait_until((data / "lock").exists, "the regular check restores the lock")
    terminate(server.process)
    assert "replaced" not in output(server)
    server.start(stack)
    assert ticket(server) == 203


def test_the_disk_with_the_snapshots_may_be_unmounted_and_mounted_again(tmp_path, mount, stack):
    small_log = "log_segment_bytes=4 KiB", "snapshot_log_bytes=4 KiB", "log_keep_entries=1"
    server = one_server(tmp_path, "snapshot_dir=../snapshots", *small_log)
    snapshots, disk = tmp_path / "snapshots", tmp_path / "disk"
    snapshots.mkdir()
    disk.mkdir()

    def newest(directory):
        return max((each.name for each in directory.glob("*.snapshot")), default="")

    def work():
        first = min(tmp_path.glob("raft-data/raft.log.0*"))
        wait_until(lambda: [ticket(server) for _ in range(50)] and not first.exists(), "the log is compacted")

    mount("--bind", disk, snapshots)
    server.start(stack)
    ticket(server)
    work()
    subprocess.run(["umount", "-l", str(snapshots)], check=True)
    wait_until(lambda: newest(snapshots), "a snapshot in the mount point")
    work()
    last, hidden = ticket(server), newest(snapshots)
    mount("--bind", disk, snapshots)

    wait_until(lambda: newest(disk) >= hidden, "a new snapshot on the disk")
    server.kill()
    server.start(stack)
    assert ticket(server) == last + 1


@pytest.mark.parametrize(("how", "is_stopped"), [("copytruncate", False), ("copytruncate", True), ("cp", False)])
def test_a_single_server_whose_log_is_overwritten_saves_every_ticket(tmp_path, stack, how, is_stopped):
    server, data = one_server(tmp_path), tmp_path / "raft-data"
    server.start(stack)
    assert [ticket(server) for _ in range(20)][-1] == 20
    old = shutil.copytree(data, tmp_path / "old", ignore=shutil.ignore_patterns("*.tmp", "snapshots"))
    assert [ticket(server) for _ in range(5)][-1] == 25
    if how == "cp":
        shutil.copytree(old, data, dirs_exist_ok=True)
    else:
        os.truncate(next(data.glob("raft.log.0*")), 0)
    if is_stopped:
        server.process.terminate()

    assert server.process.wait(DEADLINE_S) == 1 or is_stopped
    [backup] = tmp_path.glob("raft-data.rescued-*/state.backup")
    assert str(backup) in output(server) and "Traceback" not in output(server)
    data.rename(tmp_path / "damaged")
    done = run([*RAFTCTL, "restore", str(backup), "--config", "raft.conf"], tmp_path, TICKETS)
    assert done.returncode == 0, done.stderr
    server.start(stack)
    assert ticket(server) == 26

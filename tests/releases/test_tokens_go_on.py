"""Tokens rise after a real `raftctl restore` and `recover`, also with the data of release 0.3."""

from __future__ import annotations

import contextlib
import pathlib
import subprocess
import sys
import time
from datetime import timedelta

import pytest

from tests.support.processes import DEADLINE_S, RAFTCTL, environment, free_ports, run, started, terminate, wait_until
from tests.support.real_servers import Server
from tests.support.releases import PREVIOUS, check_out, server_command
from txraft.client import connect
from txraft.errors import OutcomeUnknown, UpgradePending
from txraft.parts import Coordinator, Holder

pytestmark = [pytest.mark.process, pytest.mark.full]

HOUR = timedelta(hours=1)

PREVIOUS_CLIENT = """
import sys, threading
from datetime import timedelta
import txraft
from txraft.client import connect
from txraft.parts import Coordinator, Holder, LockLost
assert "release" in txraft.__file__
client = connect(Coordinator, sys.argv[1], timeout=60)
"""

HOLDER = """
lost = threading.Event()
try:
    with client.locks.hold("a", lease=timedelta(seconds=15), on_lost=lost.set) as lock:
        print("holds", lock.token)
        lost.wait()
except LockLost as error:
    print(error)
"""

READER = """
with client.locks.hold("c", owner="old") as lock:
    assert client.locks.holders("c") == client.locks.overview()[-1].holders == [Holder("old", lock.token)]
assert client.locks.once("backup", timedelta(hours=1), "old")
client.schedule.add("old", cron="0 0 * * *")
print(*(each.name for each in client.schedule.overview()))
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    return check_out("0.3", tmp_path_factory.mktemp("release"))


class Site:
    """One host. Its clusters follow each other at the same address, each with a directory of its own."""

    def __init__(self, directory: pathlib.Path, stack: contextlib.ExitStack, release: pathlib.Path) -> None:
        self._directory, self._stack, self._release = directory, stack, release
        self._ports = free_ports(3)
        self.address = f"127.0.0.1:{self._ports[0]}"
        self.client = stack.enter_context(connect(Coordinator, self.address, DEADLINE_S))

    def server(self, name: str, ports: list[int] | None = None) -> Server:
        client_port, rpc_port, admin_port = ports or self._ports
        (directory := self._directory / name).mkdir()
        lines = [f"servers=127.0.0.1:{self._ports[1]}", f"rpc_port={rpc_port}", f"client_port={client_port}"]
        lines += [f"http_server_port={admin_port}", "state_machine=coordinator", f"server_id=127.0.0.1:{rpc_port}", ""]
        (directory / "raft.conf").write_text("\n".join(lines))
        return Server(directory, client_port, rpc_port)

    def start_old(self, server: Server) -> None:
        server.process = self._stack.enter_context(started(server_command(self._release), server.directory))

    def previous_client(self, checkout: pathlib.Path, program: str) -> list[str]:
        return ["env", f"PYTHONPATH={checkout}", sys.executable, "-uc", PREVIOUS_CLIENT + program, self.address]

    def draw(self, name: str) -> list[int]:
        """Return a new token of a lock, and a new id and token of a job."""
        # This fails once if the client has opened its session after the backup.
        with contextlib.suppress(OutcomeUnknown):
            self.client.locks.release(name, "nobody")
        token = self.client.locks.acquire(name, "claim", HOUR)
        self.client.jobs.put("a job", queue=name)
        job = self.client.jobs.claim(name, HOUR, name)
        return [token, job.id, job.token]


def raftctl(server: Server, *arguments: str) -> None:
    command = [*RAFTCTL, *arguments, "--config", "raft.conf"]
    done = subprocess.run(
        command, cwd=server.directory, env=environment(), input="txraft\n", capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def have_risen(before: list[int], after: list[int]) -> bool:
    return all(old < new < 1e6 * time.time() for old, new in zip(before, after, strict=True))


def test_tokens_rise_after_the_restore_of_a_backup_of_0_3_and_its_holder_learns_of_the_loss(
    tmp_path, tmp_path_factory, stack, release
):
    site, previous = Site(tmp_path, stack, release), check_out(PREVIOUS, tmp_path_factory.mktemp("release"))
    locks, old, new = site.client.locks, site.server("old"), site.server("new")
    site.start_old(old)
    with locks.hold("a", owner="first") as first:
        assert (locks.holders("a"), locks.holders("a")[0].since) == ([Holder("first", 1)], None)
        raftctl(old, "backup", "../backup")
    with pytest.raises(UpgradePending):
        site.client.schedule.add("new", every=HOUR, overlap=False)
    raftctl(new, "restore", "../backup")
    holder = stack.enter_context(started(site.previous_client(previous, HOLDER), tmp_path))
    wait_until(
        lambda: "holds 2" in (tmp_path / "output").read_text(), "the client of the previous release holds the lock"
    )
    before = site.draw("lost")
    old.kill()

    new.start(stack)
    assert have_risen(before, site.draw("b"))
    assert (locks.renew("a", first.token), locks.owner("a"), site.client.jobs.totals().put) == (False, "first", 1)
    site.client.schedule.add("new", cron="@daily", zone="utc", overlap=False)
    reader = run(site.previous_client(previous, READER), tmp_path)
    assert (reader.stdout, reader.stderr, locks.last_run("backup").owner) == ("new old\n", "", "")
    assert holder.wait(DEADLINE_S) == 0
    assert "the cluster has ended its lease" in (tmp_path / "output").read_text()


def test_tokens_rise_after_each_restore_and_recovery_but_not_after_a_restart(tmp_path, stack, release):
    site = Site(tmp_path, stack, release)
    server = site.server("first")
    server.start(stack)
    drawn = site.draw("first")
    assert drawn == [1, 1, 1]
    raftctl(server, "backup", "../first.backup")
    # The last one is a backup of a restored cluster.
    for name, backup in (("second", "first"), ("third", "first"), ("fourth", "second")):
        before = site.draw(f"before {name}")
        server.kill()
        server = site.server(name)
        raftctl(server, "restore", f"../{backup}.backup")
        server.start(stack)
        assert have_risen(before, drawn := site.draw(name))
        raftctl(server, "backup", f"../{name}.backup")
    terminate(server.process)
    server.start(stack)
    assert (site.client.locks.renew("fourth", drawn[0]), site.draw("restart")) == (True, [n + 1 for n in drawn])

    other = site.server("other", free_ports(3))
    other.start(stack)
    status = [*RAFTCTL, "status", "--config", "raft.conf"]
    wait_until(lambda: "passive" in run(status, other.directory).stdout, "the new server answers")
    raftctl(server, "add", f"127.0.0.1:{other.rpc_port}")
    other.kill()
    server.kill()
    raftctl(server, "recover")
    server.start(stack)
    assert have_risen([n + 1000 for n in drawn], site.draw("recovered"))
    assert site.client.locks.renew("fourth", drawn[0]) is False


def test_tokens_rise_after_the_recovery_of_a_server_of_0_3(tmp_path, stack, release):
    site = Site(tmp_path, stack, release)
    server, other = site.server("first"), site.server("other", free_ports(3))
    site.start_old(server)
    before = site.draw("a")
    server.kill()
    raftctl(server, "recover", f"--members=127.0.0.1:{server.rpc_port},127.0.0.1:{other.rpc_port}")
    other.start(stack)
    server.start(stack)
    assert have_risen([n + 1000 for n in before], site.draw("b"))
    assert site.client.jobs.totals().put == 2

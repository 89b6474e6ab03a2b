"""Real servers that keep `servers=` through growth and lost disks. A cluster is bootstrapped once: docs/identity.md."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import urllib.request

import pytest

from tests.support.client_bank import Bank
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, ask, free_ports, run, wait_until
from tests.support.real_servers import Server, leader_of
from txraft.client import connect
from txraft.errors import Unavailable

pytestmark = [pytest.mark.process, pytest.mark.full]

BANK = "state_machine=tests.support.client_bank:Bank"


class Machine(Server):
    """A server whose raft.conf is rewritten at each start, as by a template."""

    def __init__(self, parent, stack, ports):
        client_port, rpc_port, self.admin_port = ports
        super().__init__(parent / str(rpc_port), client_port, rpc_port, paths=(ROOT / "tests" / "client",))
        self.directory.mkdir()
        self.stack, self.id, self.data = stack, f"127.0.0.1:{rpc_port}", self.directory / "raft-data"

    def configure(self, listed, *more):
        key = "client_port" if BANK in more else "kv_port"
        ports = [f"rpc_port={self.rpc_port}", f"{key}={self.client_port}", f"http_server_port={self.admin_port}"]
        lines = [f"servers={','.join(server.id for server in listed)}", *ports, *more, ""]
        (self.directory / "raft.conf").write_text("\n".join(lines))

    def status(self):
        url = f"http://127.0.0.1:{self.admin_port}/v1/status"
        with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=30) as answer:
            return json.load(answer)
        return {}

    def says(self, text):
        wait_until(lambda: text in " ".join(self.status().get("waiting_for", ())), f"{self.id} says {text!r}")

    def raftctl(self, *arguments):
        return run([*RAFTCTL, *arguments, "--config", "raft.conf"], self.directory)

    def does(self, *arguments):
        done = self.raftctl(*arguments)
        assert done.returncode == 0, done
        return done.stdout

    def wipe(self):
        self.kill()
        shutil.rmtree(self.data)


@pytest.fixture
def machines(tmp_path):
    with contextlib.ExitStack() as stack:

        def make(count):
            ports = free_ports(3 * count)
            return [Machine(tmp_path, stack, ports[at::count]) for at in range(count)]

        yield make


def start(servers, listed, *more):
    for server in servers:
        server.configure(listed, *more)
        server.start(server.stack)
    for server in servers:
        wait_until(server.status, "its admin port")


def write(servers):
    assert ask(leader_of(servers).client_port, "set key precious").startswith("OK")


def have_it(servers):
    for server in servers:
        wait_until(lambda server=server: ask(server.client_port, "get key") == "OK precious", "the value")
    assert len({server.status()["cluster_id"] for server in servers}) == 1


def are_empty(servers):
    return all((server.status()["last_index"], server.status()["cluster_id"]) == (0, "") for server in servers)


@pytest.mark.parametrize(
    ("old", "new"),
    [(1, 2), (3, 1), (3, 2), (1, 4), (2, 3)],
)
def test_servers_that_a_longer_list_names_wait_and_can_be_added(machines, old, new):
    everybody = machines(old + new)
    members, others = everybody[:old], everybody[old:]
    start(members, members)
    write(members)
    for server in members:
        server.kill()
    start(others, everybody)
    others[0].says(f"{members[0].id} doesn't answer")
    start(members, everybody)
    others[0].says("run `raftctl add`")
    assert are_empty(others)
    leader_of(members).does("add", *(server.id for server in others))
    have_it(everybody)


@pytest.mark.parametrize("size", [3, 5])
def test_a_wiped_server_and_those_that_were_away_elect_no_leader_without_the_acknowledged_write(machines, size):
    everybody = machines(size)
    (wiped, *holders), away = everybody[: size // 2 + 1], everybody[size // 2 + 1 :]
    # With these timeouts, they miss the first election.
    start(away, everybody, "min_election_timeout=60000", "max_election_timeout=90000")
    start([wiped, *holders], everybody, "min_election_timeout=3000", "max_election_timeout=4000")
    wait_until(lambda: all(server.status()["durable_index"] for server in everybody), "entry 1")
    for server in away:
        server.kill()
    write([wiped, *holders])
    for server in holders:
        server.kill()
    wiped.wipe()
    start([wiped, *away], everybody)
    wiped.says("has lost its data")
    away[0].says("No leader is known")
    assert are_empty([wiped])
    start(holders, everybody)
    leader = leader_of([*holders, *away])
    leader.does("remove", wiped.id)
    leader.does("add", wiped.id)
    have_it(everybody)


@pytest.mark.parametrize("size", [3, 5])
def test_a_wiped_majority_waits_and_is_added_after_a_recovery(machines, size):
    *wiped, last = everybody = machines(size)
    start(everybody, everybody)
    write(everybody)
    have_it(everybody)
    last.kill()
    for server in wiped:
        server.wipe()
    start(wiped, everybody)
    wiped[0].says(f"{last.id} doesn't answer")
    start([last], everybody)
    wiped[0].says("has lost its data")
    refused = wiped[0].raftctl("bootstrap")
    assert refused.returncode == 1 and last.id in refused.stderr
    assert are_empty(wiped)
    last.kill()
    recover(last)
    start([last], everybody)
    leader_of([last]).does("add", *(server.id for server in wiped))
    have_it(everybody)


def recover(server):
    done = run(["sh", "-c", 'echo txraft | "$@"', "sh", *RAFTCTL, "recover", "--config", "raft.conf"], server.directory)
    assert done.returncode == 0 and "Done" in done.stdout, done


@pytest.mark.parametrize("size", [3, 5])
def test_why_names_a_missing_server_and_bootstrap_leaves_it_out(machines, size):
    *early, late = everybody = machines(size)
    start(early, everybody)
    early[0].says(f"a new cluster: {late.id} doesn't answer")
    assert f"Left out: {late.id}" in early[0].does("bootstrap")
    write(early)
    assert {member["server_id"] for member in leader_of(early).status()["members"]} == {each.id for each in early}
    start([late], everybody)
    late.says("run `raftctl add`")
    assert are_empty([late])


def grown_from_one(machines, size):
    """Return the first server, whose disk is lost, and the others, which are paused."""
    first, *others = machines(size)
    start([first], [first])
    start(others, [first, *others])
    write([first])
    first.does("add", *(server.id for server in others))
    have_it([first, *others])
    first.does("backup", "saved")
    first.wipe()
    for server in others:
        server.process.send_signal(signal.SIGSTOP)
    return first, others


def resume(servers):
    for server in servers:
        server.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("size", [3, 5])
def test_a_list_of_one_that_has_lost_its_disk_stops_when_its_cluster_reaches_it(machines, size):
    first, others = grown_from_one(machines, size)
    start([first], [first])
    assert ask(leader_of([first]).client_port, "set key misplaced").startswith("OK")
    resume(others)
    assert first.process.wait(DEADLINE_S) == 1
    assert "has bootstrapped a second cluster" in (first.directory / "output").read_text()
    assert first.has_on_disk(b"misplaced")

    # A supervisor starts it again. It must not serve, even while nobody reaches it.
    for server in others:
        server.process.send_signal(signal.SIGSTOP)
    first.start(first.stack)
    assert first.process.wait(DEADLINE_S) != 0
    resume(others)

    first.data.rename(first.directory / "misplaced")
    start([first], [first, *others])
    leader_of(others).does("remove", first.id)
    leader_of(others).does("add", first.id)
    have_it([first, *others])


def test_a_restored_server_goes_on_when_its_old_cluster_reaches_it(machines):
    first, others = grown_from_one(machines, 3)
    first.configure([first, *others])
    first.does("restore", "saved")
    start([first], [first, *others])
    resume(others)
    wait_until(lambda: "belongs to another one" in (first.directory / "output").read_text(), "the old members connect")
    have_it([first])


def test_servers_that_were_all_restored_say_that_they_are_separate_clusters(machines):
    first, second = both = machines(2)
    start([first], [first])
    write([first])
    first.does("backup", "saved")
    first.wipe()
    for server in both:
        server.configure(both)
        assert "separate cluster" in server.does("restore", str(first.directory / "saved"))
    start(both, both)
    first.says(f"a cluster of its own, although `servers` lists {second.id}")
    second.says(f"a cluster of its own, although `servers` lists {first.id}")

    second.wipe()
    start([second], both)
    leader_of([first]).does("add", second.id)
    wait_until(lambda: first.status()["waiting_for"] == [], "the server is healthy")
    have_it(both)


def test_a_recovery_keeps_the_data_of_a_second_cluster_of_one(machines):
    first, others = grown_from_one(machines, 3)
    start([first], [first])
    assert ask(leader_of([first]).client_port, "set key wanted").startswith("OK")
    resume(others)
    assert first.process.wait(DEADLINE_S) == 1
    recover(first)
    start([first], [first])
    wait_until(lambda: ask(first.client_port, "get key") == "OK wanted", "the value")


def test_a_client_does_not_move_to_another_cluster_at_an_address_that_it_has_learned(machines):
    given, learned, foreign = machines(3)
    start([given, learned], [given, learned], BANK)
    with connect(Bank, f"127.0.0.1:{given.client_port}", timeout=10) as bank:
        assert bank.deposit("ann", 5) == 5
        learned.kill()
        given.kill()
        foreign.client_port = learned.client_port
        start([foreign], [foreign], BANK)
        wait_until(lambda: foreign.status()["role"] == "leader", "the other cluster")
        with pytest.raises(Unavailable):
            bank.balance("ann")
        foreign.kill()
        start([given, learned], [given, learned], BANK)
        assert bank.balance("ann") == 5


def test_a_removed_server_may_begin_a_new_cluster_at_its_address(machines):
    *others, removed = everybody = machines(3)
    start(everybody, everybody)
    write(everybody)
    have_it(everybody)
    removed.wipe()
    leader_of(others).does("remove", removed.id)
    for server in others:
        server.kill()
    start([removed], [removed])
    assert ask(leader_of([removed]).client_port, "set key new").startswith("OK")
    # The new leader tells the previous members of their removal.
    start(others, others)
    have_it(others)
    wait_until(lambda: "belongs to another one" in (removed.directory / "output").read_text(), "a member connects")
    assert ask(removed.client_port, "get key") == "OK new"


DIES_AT_ITS_FIRST_ENTRY = """
import os, time
from txraft.core.log import Log

def die(*_):
    time.sleep(0.5)  # Whatever is being written reaches the disk.
    os._exit(9)

Log.merge = die
"""


def test_a_server_that_dies_just_before_it_writes_entry_1_elects_a_leader_after_its_restart(machines):
    first, second, _ = everybody = machines(3)
    hook = second.directory / "sitecustomize.py"
    hook.write_text(DIES_AT_ITS_FIRST_ENTRY)
    second.paths = (*second.paths, second.directory)
    start([first, second], everybody)
    first.does("bootstrap")
    assert second.process.wait(DEADLINE_S) == 9
    first.says("No leader is known")
    hook.unlink()
    start([second], everybody)
    write([first, second])

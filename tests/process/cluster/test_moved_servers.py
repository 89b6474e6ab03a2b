"""Real servers join, or return to, a cluster whose members have moved, as docs/lost-servers.md describes."""

import contextlib
import ssl

import pytest

from tests.support.joining import Servers
from tests.support.processes import DEADLINE_S, ENCRYPTION, RAFTCTL, ask, converse, free_ports, run, wait_until
from tests.support.releases import PREVIOUS, check_out, server_command

pytestmark = pytest.mark.full

SETTINGS = ("min_election_timeout=500", "max_election_timeout=1000", "log_keep_entries=0", "auto_join=yes")


@pytest.fixture
def servers(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Servers(tmp_path, stack)


@pytest.fixture
def previous_release(tmp_path_factory):
    return server_command(check_out(PREVIOUS, tmp_path_factory.mktemp("old")))


def raftctl(servers, number, *words):
    return run([*RAFTCTL, *words, "--config", "raft.conf"], servers.path / str(number))


def until_done(servers, number, *words):
    wait_until(lambda: raftctl(servers, number, *words).returncode == 0, " ".join(words))


def kv_port(servers, number):
    """Return a server's port for clients. With TLS, connections to it present the first server's certificate."""
    port = servers.kv_ports[number]
    for directory in servers.path.glob(f"certs/*{servers.ids[0].partition(':')[2]}"):
        ENCRYPTION[port] = ssl.create_default_context(cafile=directory / "ca.pem")
        ENCRYPTION[port].check_hostname = False
        ENCRYPTION[port].load_cert_chain(directory / "server.pem", directory / "server.key")
    return port


def reads(servers, number):
    wait_until(lambda: ask(kv_port(servers, number), "get fruit") == "OK apple", f"server {number} has the data")


def bootstrap(servers):
    """Start three servers, and write a log that takes many messages to replicate."""
    for number in range(3):
        servers.start(number, *SETTINGS)
    wait_until(lambda: ask(kv_port(servers, 0), "set fruit apple").startswith("OK"), "a leader")
    converse(kv_port(servers, 0), [f"set large {'x' * 50_000}"] * 200)
    for number in range(3):
        reads(servers, number)


def move(servers, number, **how):
    servers.kill(number)
    servers.addresses[number] = f"127.0.0.1:{free_ports(1)[0]}"
    servers.start(number, f"server_id={servers.ids[number]}", *SETTINGS, **how)
    until_done(servers, (number + 1) % 3, "move", servers.ids[number], servers.addresses[number])
    reads(servers, number)


def start_new(servers, **how):
    servers.start(3, **how)
    until_done(servers, 3, "status")


@pytest.mark.parametrize(("has_tls", "has_snapshot"), [(False, False), (True, True)], ids=["log", "tls-snapshot"])
def test_a_server_is_added_after_all_members_have_moved(servers, has_tls, has_snapshot):
    if has_tls:
        run([*RAFTCTL, "certs", *servers.ids], servers.path).check_returncode()
    bootstrap(servers)
    for number in range(3 if has_snapshot else 0):
        until_done(servers, number, "snapshot", servers.ids[number])
    for number in range(3):
        move(servers, number)
    start_new(servers)
    assert "can be reached from the leader" in servers.raftctl(0, "add", "--plan", servers.ids[3])
    added = raftctl(servers, 0, "add", servers.ids[3])
    assert added.returncode == 0, added.stderr
    until_done(servers, 0, "transfer", servers.ids[3])
    reads(servers, 3)
    assert any((servers.path / "3").glob("raft-data/snapshots/*.snapshot")) == has_snapshot


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_a_learner_that_has_missed_the_move_of_the_leader_catches_up(servers, has_tls):
    if has_tls:
        run([*RAFTCTL, "certs", *servers.ids], servers.path).check_returncode()
    bootstrap(servers)
    start_new(servers)
    until_done(servers, 0, "add", "--learner", servers.ids[3])
    reads(servers, 3)
    servers.kill(3)
    move(servers, 0)
    until_done(servers, 1, "transfer", servers.ids[0])
    servers.start(3)
    reads(servers, 3)


def test_a_leader_commits_its_own_move_although_it_repeats_its_handshakes(servers):
    bootstrap(servers)
    until_done(servers, 0, "transfer", servers.ids[0])
    moved = raftctl(servers, 0, "move", servers.ids[0], servers.ids[0].replace("127.0.0.1", "localhost"))
    assert moved.returncode == 0, moved.stderr
    servers.logs(0, "this server's address is now localhost")


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_a_moved_server_that_has_lost_its_disk_is_removed_and_added_again(servers, has_tls):
    if has_tls:
        run([*RAFTCTL, "certs", *servers.ids], servers.path).check_returncode()
    bootstrap(servers)
    move(servers, 2)
    servers.wipe(2)
    until_done(servers, 0, "remove", servers.ids[2])
    assert "#a-moved-server-has-lost-its-disk" in raftctl(servers, 0, "add", servers.ids[2]).stderr
    servers.start(2, f"server_id={servers.ids[2]}")
    until_done(servers, 2, "status")
    if not has_tls:
        assert "#a-moved-server-has-lost-its-disk" in raftctl(servers, 0, "add", servers.addresses[2]).stderr
    added = raftctl(servers, 0, "add", servers.ids[2])
    assert added.returncode == 0, added.stderr
    servers.kill(1)
    reads(servers, 2)


def move_the_only_server(servers, host="127.0.0.1"):
    """Bootstrap a single server, and start it on another port, with the `server_id` that its refusal advises."""
    servers.ids[0] = servers.ids[0].replace("127.0.0.1", host)
    alone = f"servers={servers.ids[0]}", f"interface={host}"
    servers.start(0, *alone)
    wait_until(lambda: ask(kv_port(servers, 0), "set fruit apple").startswith("OK"), "a leader")
    servers.kill(0)
    servers.addresses[0] = f"{host}:{free_ports(1)[0]}"
    servers.start(0, *alone)
    servers.logs(0, f"set server_id={servers.ids[0]}, .* `raftctl move {servers.ids[0]} {servers.addresses[0]}`")
    # The refused server keeps its ports until it has exited.
    assert servers.processes[0].wait(DEADLINE_S) != 0
    servers.start(0, f"server_id={servers.ids[0]}", *alone)
    reads(servers, 0)
    start_new(servers)


@pytest.mark.parametrize("flags", [(), ("--learner",)], ids=["voter", "learner"])
def test_a_single_server_grows_after_it_has_moved(servers, flags):
    move_the_only_server(servers)
    added = raftctl(servers, 0, "add", *flags, servers.ids[3])
    assert added.returncode == 0, added.stderr
    assert f"records its address, {servers.addresses[0]}" in added.stdout + added.stderr
    reads(servers, 3)


def test_a_single_server_with_a_host_name_is_told_to_announce_its_move(servers):
    move_the_only_server(servers, host="localhost")
    assert f"`raftctl move {servers.ids[0]} NEW_ADDRESS`" in raftctl(servers, 0, "add", servers.ids[3]).stderr
    until_done(servers, 0, "move", servers.ids[0], servers.addresses[0])
    until_done(servers, 0, "add", servers.ids[3])
    reads(servers, 3)


def test_auto_join_finds_a_moved_leader_through_a_member_that_has_not_moved(servers):
    bootstrap(servers)
    move(servers, 0)
    until_done(servers, 1, "transfer", servers.ids[0])
    servers.join(3, "all 4 voters are up")


@pytest.mark.parametrize("old_side", ["leader", "new server"])
def test_a_server_joins_a_moved_leader_of_the_other_release(servers, previous_release, old_side):
    how = {"leader": {}, "new server": {}} | {old_side: {"command": previous_release}}
    bootstrap(servers)
    move(servers, 0, **how["leader"])
    until_done(servers, 1, "transfer", servers.ids[0])
    servers.start(3, "auto_join=yes", **how["new server"])
    servers.logs(3, "all 4 voters are up")

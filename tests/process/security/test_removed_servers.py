"""A server's certificate works on the client ports only while that server is a member."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.observed import CALM, make_servers
from tests.support.processes import DEADLINE_S, TWISTD, free_ports, run, wait_until
from txraft.admin.cli.certs import write_certificates
from txraft.client import connect
from txraft.errors import Unavailable
from txraft.net.client_tls import make_context
from txraft.net.trust import MEMBERS_ONLY
from txraft.parts import Coordinator

pytestmark = [pytest.mark.process, pytest.mark.full]

REFUSAL = "which isn't a member as far as this server knows"


def start(tmp_path, stack, *lines, first=(), **layout):
    servers = make_servers(tmp_path, *CALM, *lines, **layout)
    write_certificates(str(tmp_path / "certs"), [each.id for each in servers], ["app"])
    servers[0].configure(*first)
    for server in servers:
        server.configure(f"tls_dir={tmp_path / 'certs' / server.id}")
        server.start(stack)
    wait_until(lambda: servers[0].raftctl("health").stdout.startswith("Healthy"), "a healthy cluster")
    return servers


def opened(stack, port, tls_dir):
    plain = socket.create_connection(("127.0.0.1", port), DEADLINE_S)
    return stack.enter_context(make_context(str(tls_dir)).wrap_socket(plain))


def ask(connection, request):
    """Return the reply, or nothing if the server has closed the connection."""
    try:
        connection.sendall(request)
        return connection.recv(4096)
    except TimeoutError:
        raise
    except OSError:
        return b""


def test_a_removal_closes_the_connections_of_that_certificate_and_refuses_new_ones(tmp_path, stack):
    *members, removed = servers = start(tmp_path, stack)
    own, write = tmp_path / "certs" / removed.id, b"SET a 1\r\n"
    before = [opened(stack, each.client_port, own) for each in members]
    others = [opened(stack, members[0].client_port, own.parent / name) for name in ("app", members[1].id)]
    assert all(b"OK" in ask(each, write) for each in (*before, *others))

    assert members[0].raftctl("remove", removed.id).returncode == 0
    wait_until(lambda: all("closed, as its certificate" in each.output for each in members), "closed connections")
    assert [ask(each, write) for each in before] == [b"", b""]
    assert [ask(opened(stack, each.client_port, own), write) for each in members] == [b"", b""]
    assert all(b"OK" in ask(each, write) for each in others)
    # The leader still serves a removed server's own requests while it notifies that server.
    at_home = opened(stack, removed.client_port, own)
    wait_until(lambda: b"OK" not in ask(at_home, write), "a refusal by the removed server")

    def warns(server):
        checked = run([*TWISTD, "raftcore", "-c", "raft.conf", "--check-config"], server.directory)
        assert checked.returncode == 0, checked.stderr
        return "client ports refuse its certificate" in checked.stdout

    assert [warns(each) for each in servers[1:]] == [False, True]


def test_a_program_with_the_certificate_of_a_joining_server_waits_until_it_is_a_learner(tmp_path, stack):
    [api_port] = free_ports(1)
    layout = {"count": 1, "passive": 1, "port_key": "client_port"}
    member, new = start(tmp_path, stack, "state_machine=coordinator", first=[f"api_port={api_port}"], **layout)
    get = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
    address, own = f"127.0.0.1:{member.client_port}", str(tmp_path / "certs" / new.id)

    def count_locks(timeout_s):
        with connect(Coordinator, address, timeout_s, own) as coordinator:
            return coordinator.locks.size()

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(count_locks, 2 * DEADLINE_S)
        with pytest.raises(Unavailable, match=MEMBERS_ONLY):
            count_locks(2)
        assert REFUSAL in member.output
        assert (waiting.done(), ask(opened(stack, api_port, own), get)) == (False, b"")
        assert member.raftctl("add", "--learner", new.id).returncode == 0
        assert waiting.result() == 0
    assert ask(opened(stack, api_port, own), get).startswith(b"HTTP/1.1")

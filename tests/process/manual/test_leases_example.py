"""`examples/leases` under `twistd`: its protocol pushes each change once, to quick, slow and returning clients."""

import contextlib
import sys

import pytest

from tests.support.observed import CALM, get, make_servers
from tests.support.processes import ROOT, TWISTD, connected, free_ports, started, wait_until
from txraft.client import connect

pytestmark = [pytest.mark.process, pytest.mark.full]

EXAMPLE = ROOT / "examples" / "leases"


def start(directory, stack, count):
    """Return the running servers, and the port of the protocol by server id."""
    servers = make_servers(directory, "state_machine=leases:Leases", *CALM, count=count, port_key="client_port")
    ports = dict(zip((each.id for each in servers), free_ports(count), strict=True))
    for server in servers:
        source = (EXAMPLE / "leases.tac").read_text().replace("TCPServer(8900", f"TCPServer({ports[server.id]}")
        (server.directory / "leases.tac").write_text(source)
        command = [*TWISTD, "-n", "--pidfile=", "-y", "leases.tac"]
        server.process = stack.enter_context(started(command, server.directory, EXAMPLE))
    for server in servers:
        server.wait_for("healthy")
    return servers, ports


@pytest.fixture
def machine(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    yield __import__("leases").Leases
    del sys.modules["leases"]


def subscribe(stack, port, line):
    connection = stack.enter_context(connected(port))
    connection.sendall(line + b"\n")
    return stack.enter_context(connection.makefile("rb"))


def queries(server):
    """Return how often the server has looked for events."""
    lines = get(server.metrics_port, "/metrics")[1].splitlines()
    return sum(float(each.split()[-1]) for each in lines if "method_calls_total" in each and "_page" in each)


def test_a_client_resumes_at_another_server(tmp_path, stack, machine):
    servers, ports = start(tmp_path, stack, 3)
    leader, other, _ = sorted(servers, key=lambda each: each.id != each.health()["leader_id"])
    leases = stack.enter_context(connect(machine, ",".join(f"127.0.0.1:{each.client_port}" for each in servers)))
    leases.take("printer", "ann")
    doomed, staying = subscribe(stack, ports[leader.id], b""), subscribe(stack, ports[other.id], b"0")
    assert doomed.readline() == b"after 1\n"
    leader.kill()
    leases.release("printer")
    leases.take("a\nb", "bob")
    later = [b'2 {"name": "printer", "owner": null}\n', b'3 {"name": "a\\nb", "owner": "bob"}\n']
    resumed = subscribe(stack, ports[other.id], b"1")
    assert [resumed.readline() for _ in range(3)] == [b"after 1\n", *later]
    assert [staying.readline() for _ in range(4)] == [b"after 0\n", b'1 {"name": "printer", "owner": "ann"}\n', *later]
    assert b"ERROR the feed has no event 9" in subscribe(stack, ports[other.id], b"9").read()
    assert subscribe(stack, ports[other.id], b"x").read().startswith(b"ERROR ")
    assert "Traceback" not in other.output


def test_a_slow_client_is_not_buffered_and_a_lost_one_is_forgotten(tmp_path, stack, machine):
    [server], ports = start(tmp_path, stack, 1)
    leases, count = stack.enter_context(connect(machine, f"127.0.0.1:{server.client_port}")), 300
    with contextlib.ExitStack() as client:
        slow = subscribe(client, ports[server.id], b"0")
        assert slow.readline() == b"after 0\n"
        for number in range(count):
            leases.take(str(number), "x" * 100_000)  # Each event is a page.
        assert 0 < queries(server) < count * 0.8, "only what fits into the socket's buffers has been fetched"
        assert [int(slow.readline().split()[0]) for _ in range(count)] == [*range(1, count + 1)]

    def is_quiet():
        before = queries(server)
        leases.take(f"at {before}", "ann")
        leases.changes.last_number()
        return queries(server) == before

    wait_until(is_quiet, "nobody follows the feed")
    assert "Traceback" not in server.output

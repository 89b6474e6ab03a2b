"""An error about one of a plugin's several ports names the line that has set it."""

import socket

import pytest
from twisted.application.internet import TCPServer, UDPServer
from twisted.internet.protocol import DatagramProtocol, Factory

from tests.support.processes import free_ports
from txraft.errors import CannotStart
from txraft.frontend import LineConnection, Plugin
from txraft.frontend.options import PORT, Key
from txraft.kv.plugin import KeyValuePlugin
from txraft.server.assembly import make_server
from txraft.server.plan import make_plan
from txraft.server.service import FrontEnd


def by_host(host, port, interface):
    host.listen(LineConnection, interface, port)


def by_tcp_server(host, port, interface):
    TCPServer(port, Factory(), interface=interface).setServiceParent(host)


def by_udp_server(host, port, interface):
    UDPServer(port, DatagramProtocol(), interface=interface).setServiceParent(host)


@pytest.fixture
def problem(tmp_path):
    """Return a function that opens the ports of a plugin, whose second port is `port`, and returns the error."""
    from twisted.internet import reactor

    def problem(lines, port, listen=by_host, **members):
        class Zone(Plugin):
            name = description = "zone"

            def build(self, options):
                return KeyValuePlugin().build({})

            def front_end(self, host, machine, options):
                listen(host, port, options.get("zone_web_interface", "127.0.0.1"))
                by_host(host, int(options["zone_port"]), "127.0.0.1")

        path, plugin = tmp_path / "raft.conf", Zone()
        vars(plugin).update(members)
        path.write_text(f"zone_port={free_ports(1)[0]}\nstate_machine=zone\n{lines}\nservers=127.0.0.1\n")
        with pytest.raises(CannotStart) as caught:
            parts = make_server(make_plan(str(path), [], plugin), reactor).parts
            next(each for each in parts if isinstance(each, FrontEnd)).privilegedStartService()
        return str(caught.value).removeprefix(f"{tmp_path}/")

    return problem


@pytest.mark.parametrize("listen", [by_host, by_tcp_server, by_udp_server])
def test_a_busy_port_names_its_own_line(problem, listen):
    with socket.socket(type=socket.SOCK_DGRAM if listen is by_udp_server else socket.SOCK_STREAM) as other:
        other.bind(("127.0.0.1", 0))
        port = other.getsockname()[1]
        declared = {"zone_port": Key(PORT, None, ""), "zone_web_port": Key(PORT, str(port), "")}
        found = [
            problem(f"zone_web_port={port}\nzone_limit={port}", port, listen),
            problem(f"zone_web=tcp:{port}:interface=127.0.0.1", port, listen),
            problem(f"zone_secret={port}", port, listen, service_keys={"zone_secret"}),
            problem("", port, listen, keys=declared),
            problem("", port, listen),
        ]
    places = [each.partition(": Couldn't listen")[0] for each in found]
    assert places == ["raft.conf:3", "raft.conf:3", "raft.conf:3", "zone_web_port", "raft.conf:2"]


@pytest.mark.parametrize("listen", [by_host, by_tcp_server])
def test_a_conflict_or_a_public_address_names_its_own_line(problem, listen):
    assert problem("zone_web_port=7\nrpc_port=7", 7, listen).startswith("raft.conf:3: zone_web_port=7 and rpc_port=7")
    public = problem("zone_interface=127.0.0.1\nzone_web_interface=0.0.0.0", 7, listen)
    assert public.startswith("raft.conf:4: zone_web_interface: other hosts can connect to 0.0.0.0:7")

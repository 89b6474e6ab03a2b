"""Servers that start before their network is up. Each runs in a network namespace of its own."""

from __future__ import annotations

import signal
import sys

import pytest

from tests.support.containers import Container, Engine, why_not_possible
from tests.support.processes import ROOT, wait_until
from txraft.server import late_addresses
from txraft.server.late_addresses import LateAddress, Waiting

pytestmark = pytest.mark.process

LATE = "10.8.0.1"
VPN_UP = f"ip address add {LATE}/24 dev vpn; ip link set vpn up"
MAKE_VPN = "ip link add vpn type veth peer name other-end"
TWISTD = "from twisted.scripts.twistd import run; import sys; sys.argv[1:] = ['-n', '--pidfile=', 'raftcore']; run()"
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])))"

SERVE = """
import asyncio, txraft
from bank import Bank

async def beat():
    await asyncio.sleep(0)
    print("the loop runs", flush=True)

async def main():
    beating = asyncio.create_task(beat())
    async with txraft.serve(Bank) as server:
        print("balance", await server.call(Bank.deposit, "ann", 20))

asyncio.run(main())
"""

SERVICE = """
from twisted.internet.task import react
from bank import Bank
from txraft import RaftService

async def main(reactor):
    server = RaftService(Bank)
    server.startService()
    print("balance", await server.call(Bank.deposit, "ann", 20))
    await server.stopService()

react(main)
"""

OLD_PLUGIN = f"""
from twisted.application.internet import TCPServer
from twisted.internet.protocol import Factory, Protocol
from zope.interface import implementer
from txraft.interfaces import IStateMachinePlugin
from txraft.kv.store.machine import KeyValueMachine

@implementer(IStateMachinePlugin)
class Old:
    name, description = "old", "opens its port by itself"

    def build(self, options):
        return KeyValueMachine()

    def service(self, node, machine, options):
        return TCPServer(7000, Factory.forProtocol(Protocol), interface="{LATE}")

plugin = Old()
"""


@pytest.fixture
def engine(tmp_path, stack):
    if why := why_not_possible():
        pytest.skip(f"no namespaces: {why}")
    return Engine(tmp_path, stack)


def host(engine, program=TWISTD, **settings):
    """Return a host whose interface `vpn` has no address yet."""
    env = {f"TXRAFT_{key.upper()}": value for key, value in {"accept_no_tls": "yes", **settings}.items()}
    env["PYTHONPATH"] = f"{ROOT}:{ROOT / 'examples' / 'bank'}:{engine.directory}"
    container = Container("host", env, {"/data": (engine.directory / "data", False)}, [sys.executable, "-uc", program])
    engine.output(container, "sh", "-ec", MAKE_VPN)
    return container


def start_and_wait(engine, container):
    engine.start(container)
    process = engine.processes[container.name]
    wait_until(lambda: "trying again" in engine.log(container) or process.poll() is not None, "the first attempt")
    assert "trying again" in engine.log(container)


@pytest.mark.full
@pytest.mark.parametrize(
    ("settings", "port"),
    [
        ({"interface": LATE}, 29922),
        ({"interface": "vpn"}, 29922),
        ({"kv_interface": "vpn"}, 8877),
        ({"kv_interface": LATE}, 8877),
        ({"rpc_bind_ip": LATE}, 29922),
        ({"metrics_bind_ip": LATE}, 29923),
        ({"http_bind_ip": LATE, "admin_token_file": "/data/token"}, 29998),
        ({"state_machine": "old_plugin:plugin"}, 7000),
    ],
    ids=str,
)
def test_a_server_waits_for_the_address_of_each_port(engine, settings, port):
    container = host(engine, **settings)
    (engine.directory / "old_plugin.py").write_text(OLD_PLUGIN)
    (engine.directory / "data" / "token").touch(0o600)
    (engine.directory / "data" / "token").write_text("t" * 16)
    start_and_wait(engine, container)
    assert f"TXRAFT_{next(iter(settings)).upper()}: " in engine.log(container)
    assert not (engine.directory / "data" / "raft").exists()
    engine.output(container, "sh", "-ec", VPN_UP)
    engine.wait_for_line(container, "listening on")
    engine.output(container, "python", "-c", CONNECT, LATE, str(port))
    assert engine.log(container).count("trying again") == 1


@pytest.mark.full
@pytest.mark.parametrize(
    ("program", "interface"),
    [(SERVE, LATE), (SERVE, "vpn"), (SERVICE, LATE)],
    ids=["serve", "serve on an interface", "RaftService"],
)
def test_an_embedded_server_waits(engine, program, interface):
    container = host(engine, program, interface=interface, servers=LATE)
    start_and_wait(engine, container)
    if program is SERVE:
        engine.wait_for_line(container, "the loop runs")
    engine.output(container, "sh", "-ec", VPN_UP)
    engine.wait_for_line(container, "balance 20")


@pytest.mark.full
def test_a_server_waits_for_its_ipv4_address_if_ipv6_comes_first(engine):
    container = host(engine, interface="vpn")
    if engine.run(container, "sh", "-ec", f"{VPN_UP}; ip address add fd00::1/64 dev vpn nodad").returncode:
        pytest.skip("no IPv6")
    engine.start(container)
    engine.wait_for_line(container, "listening on")
    engine.stop(container)
    engine.output(container, "sh", "-ec", f"ip address del {LATE}/24 dev vpn")
    start_and_wait(engine, container)
    assert "interface=vpn has no IPv4 address" in engine.log(container)
    engine.output(container, "sh", "-ec", VPN_UP)
    wait_until(lambda: engine.log(container).count(f"{LATE}:29922 for other servers") == 2, "the second start")


@pytest.mark.full
def test_a_running_reactor_is_not_blocked(engine):
    program = SERVICE.replace("    server = ", "    await deferLater(reactor, 0)\n    server = ")
    container = host(engine, program.replace("import react", "import deferLater, react"), interface=LATE)
    done = engine.run(container, *container.command)
    assert f"{LATE} is not an address of this host" in done.stderr and "trying again" not in done.stderr


@pytest.mark.full
def test_the_server_gives_up_in_the_end_but_leaves_that_to_systemd(engine):
    impatient = f"from txraft.server import late_addresses; late_addresses.WAIT_S = 0; {TWISTD}"
    container = host(engine, impatient, interface=LATE)
    done = engine.run(container, *container.command)
    problem = f"TXRAFT_INTERFACE: interface: {LATE} is not an address of this host; correct it, or bring its network up"
    assert (done.returncode, done.stderr) == (1, f"{problem}\n")
    container.env["NOTIFY_SOCKET"] = "@systemd"
    start_and_wait(engine, container)
    assert engine.stop(container, signal.SIGINT) == 1
    assert engine.log(container) == f"{problem}; trying again\ninterrupted\n"


def test_the_steps_of_a_start_share_one_limit(monkeypatch):
    now, told = [0.0], []
    monkeypatch.setattr(late_addresses.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(late_addresses.time, "sleep", lambda seconds: now.append(now.pop() + seconds))

    def there_after(seconds, what):
        if now[0] < seconds:
            raise LateAddress(what)
        return what

    waiting = Waiting(told.append, 120)
    assert waiting.until(lambda: there_after(100, "name")) == "name"
    with pytest.raises(LateAddress):
        waiting.until(lambda: there_after(130, "address"))
    assert (now, told) == ([120], ["name; trying again for 120 s", "address; trying again for 20 s"])

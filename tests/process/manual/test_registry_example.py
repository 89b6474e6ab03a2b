"""`examples/registry` on real servers, as docs/state-machine.md, undo.md and encrypt.md describe it."""

import asyncio
import contextlib
import http.client
import itertools
import json
import shutil
import ssl
import statistics
import sys
import time

import pytest

import txraft
from tests.support.deployed import Deployed
from tests.support.processes import (
    DEADLINE_S,
    RAFTCTL,
    ROOT,
    connected,
    free_base_port,
    free_ports,
    run,
    started,
    terminate,
    wait_until,
)
from tests.support.readme import blocks, command, make_shell, transcript
from txraft.admin.cli import raftctl
from txraft.config.plugins import find_state_machine
from txraft.errors import WrongVersion

pytestmark = [pytest.mark.process, pytest.mark.full]

NO_DIGESTS = "machine.py", ", IComparedMachine)\nclass Registry:", ")\nclass Registry:  # deterministic"
NEXT_RELEASE = "machine.py", "MAX_SECONDS = 3600", "MAX_SECONDS = 60"
with_and_without_digests = pytest.mark.parametrize("edits", [(), (NO_DIGESTS,)], ids=["digests", "no digests"])


def install(directory, *edits):
    leftovers = shutil.ignore_patterns("raft-*", "_trial*", "dropin.cache", "__pycache__")
    shutil.copytree(ROOT / "examples" / "registry", directory, ignore=leftovers, dirs_exist_ok=True)
    for name, old, new in edits:
        path = directory / "registry" / name
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))


@pytest.fixture
def start(tmp_path):
    def start(size, *edits, settings=lambda server: ""):
        ports = free_ports(3 * size)
        servers = [Deployed(tmp_path / f"n{at}", stack, *ports[at::size]) for at in range(size)]
        for server in servers:
            install(server.directory, *edits)
            (server.directory / "raft.conf").write_text(
                f"servers={','.join(each.server_id for each in servers)}\nrpc_port={server.rpc_port}\n"
                f"http_server_port={server.http_port}\nstate_machine=registry\nregistry_port={server.client_port}\n"
                + settings(server)
            )
            server.start()
        stack.callback(lambda: print(*(server.output for server in servers)))
        return servers

    with contextlib.ExitStack() as stack:
        yield start


def ask(server, name, seconds=None):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.client_port, DEADLINE_S)) as connection:
        connection.request("GET" if seconds is None else "POST", f"/{name}?owner=ann&seconds={seconds}")
        return json.load(connection.getresponse())


def is_long(lease):
    return lease["expires_ms"] / 1000 > time.time() + 60


def wait_for_health(servers):
    for server in servers:
        server.wait_until_ready()
    wait_until(lambda: "Healthy" in servers[0].health(), "the cluster is healthy")


def test_its_own_tests_pass_under_trial(tmp_path):
    install(tmp_path)
    done = run([sys.executable, *command("python -m twisted.trial").split()[1:]], tmp_path)
    assert (done.returncode, "PASSED (successes=" in done.stdout) == (0, True), done.stdout


def test_the_page_runs_it(tmp_path):
    install(tmp_path)
    shell, port = make_shell(tmp_path), free_base_port()
    with started(shell(f"{command('raftctl dev --machine registry')} --base-port {port}"), tmp_path) as dev:
        wait_until(lambda: "The cluster is ready" in (tmp_path / "output").read_text(), "the cluster is ready")
        claimed = run(shell(command("curl -d 'owner=").replace("8877", str(port))), tmp_path).stdout
        assert claimed.split()[:-1] == transcript("curl -d 'owner=")[0].split()[:-1]
        found = run(shell(line := command("raftctl log --grep printer")), tmp_path).stdout
        assert found.split()[2:] == transcript(line)[0].split()[2:]
        terminate(dev)


@pytest.mark.parametrize(
    ("base", "advice"), [("", "--set registry_web_port="), ("Plugin", "Add that key")], ids=["plain", "with keys"]
)
def test_raftctl_dev_names_the_key_for_the_port(tmp_path, base, advice):
    port = free_base_port()
    install(
        tmp_path,
        ("plugin.py", '"registry_port", 8877', f'"registry_web", {port}'),
        ("plugin.py", "import set_tls", "import Plugin, set_tls"),
        ("plugin.py", "RegistryPlugin:", f"RegistryPlugin({base}):\n    keys = {{}}"),
    )
    done = run([*RAFTCTL, "dev", "--machine", "registry", "--nodes", "2", "--base-port", str(port)], tmp_path)
    last = (done.stdout + done.stderr).splitlines()[-1]
    assert done.returncode and "the key registry_port" in last and advice in last


@with_and_without_digests
def test_a_rollout_and_a_crash_keep_the_leases(start, edits):
    wait_for_health(servers := start(3, *edits))
    told = {}
    for server in servers:
        for each in servers:
            told[name] = ask(each, name := f"name{len(told)}", 600)
        install(server.directory, *edits, NEXT_RELEASE)
        terminate(server.process)
        server.start()
        wait_for_health(servers)
    assert all(map(is_long, told.values()))
    told["short"] = ask(servers[0], "short", 600)
    assert not is_long(told["short"])
    for server in servers:
        server.kill()
    for server in servers:
        install(server.directory, *edits)
        server.start()
    wait_for_health(servers)
    assert [{name: ask(server, name) for name in told} for server in servers] == [told] * 3
    assert is_long(ask(servers[0], "long", 600))


NEW_FORMAT = (
    ("machine.py", 'digest_method = "1"', 'digest_method = "2"'),
    ("machine.py", "return [State(", 'return [b"2:", State('),
    ("machine.py", 'FromString(b"".join(chunks))', 'FromString(b"".join(chunks).removeprefix(b"2:"))'),
)
SLOW_SNAPSHOT = "machine.py", "-> list[bytes]:\n", "-> list[bytes]:\n        __import__('time').sleep(3)\n"
"""Commands then wait at the switch for longer than the `timeout` of a lookup."""


def claim_with_key(server, seconds, key):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.client_port, DEADLINE_S)) as connection:
        connection.request("POST", f"/scanner?owner=ann&seconds={seconds}", headers={"Idempotency-Key": key})
        return json.load(connection.getresponse())


def test_lookups_continue_while_the_snapshot_format_changes_and_a_repeated_claim_runs_once(start):
    wait_for_health(servers := start(3, SLOW_SNAPSHOT))
    lease = ask(servers[0], "printer", 600)
    for server in servers[:2]:
        install(server.directory, *NEW_FORMAT)
        terminate(server.process)
        server.start()
        server.wait_until_ready()
    first = claim_with_key(servers[0], 600, "one")
    last = servers[2]
    install(last.directory, *NEW_FORMAT)
    last.process.terminate()
    of_last = []
    while last.process.poll() is None:
        assert [ask(server, "printer") for server in servers[:2]] == [lease] * 2
        with contextlib.suppress(ConnectionError):
            of_last.append(ask(last, "printer"))
    # Only a lookup that arrives while the port closes may be refused.
    assert len(of_last) > 10 and of_last[:-1] == [lease] * (len(of_last) - 1)
    last.start()
    wait_for_health(servers)
    ask(last, "scanner", 0)
    assert last.raftctl("transfer", last.server_id).returncode == 0
    last.kill()
    for server in servers[:2]:
        wait_until(lambda server=server: claim_with_key(server, 600, "one") == first, "the claim is repeated")
        assert ask(server, "scanner") == {"error": "no such lease"}


SLOW = "machine.py", "        held = self", "        __import__('time').sleep(0.02)\n        held = self"
PATIENCE_S = 3


async def is_answered_in_time(server, after_s=0):
    await asyncio.sleep(after_s)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PATIENCE_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.client_port)
            with contextlib.closing(writer):
                writer.write(b"POST /printer?owner=ann&seconds=60 HTTP/1.1\r\nHost: registry\r\n\r\n")
                return b" 200 " in await reader.readline()
    return False


async def capacity_of(servers):
    """Return how many claims per second 16 clients get answered. That is below 50 on a busy host."""

    async def claim_in_a_loop(server):
        return sum([await is_answered_in_time(server) for _ in range(12)])

    began = time.monotonic()
    answered = await asyncio.gather(*map(claim_in_a_loop, itertools.islice(itertools.cycle(servers), 16)))
    return sum(answered) / (time.monotonic() - began)


async def spike(servers, capacity):
    """Return the share of the capacity that is answered in time during a spike, and the share of calls afterwards."""
    during = [at / (2 * capacity) for at in range(round(40 * capacity))]
    afterwards = [20 + 2 * at / capacity for at in range(round(5 * capacity))]
    answered = await asyncio.gather(*map(is_answered_in_time, itertools.cycle(servers), during + afterwards))
    return 2 * statistics.mean(answered[: len(during)]), statistics.mean(answered[len(during) :])


def test_it_stays_useful_during_a_spike_and_afterwards(start):
    wait_for_health(servers := start(3, SLOW))
    capacity = asyncio.run(capacity_of(servers))
    during, afterwards = asyncio.run(spike(servers, capacity))
    print(f"capacity: {capacity:.0f} per second; in time: {during:.0%} of it, and {afterwards:.0%} afterwards")
    assert during > 0.7 and afterwards > 0.8


@with_and_without_digests
def test_a_mistake_is_undone_after_a_crash_and_a_release(start, edits):
    wait_for_health(servers := start(1, *edits))
    [server] = servers
    lease = ask(server, "printer", 600)
    ask(server, "%1b%0a", 600)
    ask(server, "printer", 0)
    server.kill()
    install(server.directory, *edits, NEXT_RELEASE)
    server.start()
    wait_for_health(servers)
    assert r"claim \x1b\n for ann" in server.raftctl("log").stdout
    [found] = server.raftctl("log", "--grep", "ann, 0 s").stdout.splitlines()
    made = server.raftctl("backup", "good", "--before", found.split()[0])
    assert (made.returncode, "claim printer for ann, 0 s" in made.stderr) == (0, True), made.stderr
    assert ("not verified" in (made.stdout + made.stderr).lower()) == bool(edits)
    [snippet] = blocks("python", "undo.md")
    program = f"import txraft\nfrom registry.plugin import plugin\n{snippet}print(lease.expires_ms)"
    assert run([sys.executable, "-c", program], server.directory).stdout == f"{lease['expires_ms']}\n"
    with pytest.raises(WrongVersion, match="has the state of registry, and not of kv"):
        txraft.load_backup(find_state_machine("kv"), server.directory / "good")


PORTS = """
from twisted.application.service import MultiService
from txraft.frontend import LineConnection, Plugin

class Echo(LineConnection):
    async def answer(self, line):
        return b"HTTP"

class with_service(RegistryPlugin):
    def service(self, node, machine, options):
        ports = MultiService()
        for mode, port in MODES.items():
            chosen = {"registry_port": port} | ({"registry_tls": mode} if mode else {})
            super().service(node, machine, chosen).setServiceParent(ports)
        return ports

class with_front_end(Plugin):
    name, description, build = "registry", "", RegistryPlugin.build

    def front_end(self, host, machine, options):
        for mode, port in MODES.items():
            factory = host.listen(Echo, port=port)
            if mode:
                set_tls(factory, mode)
"""


def is_answered(port, context):
    with contextlib.suppress(OSError), connected(port) as plain, context.wrap_socket(plain) if context else plain as io:
        io.sendall(b"GET /printer HTTP/1.0\r\n\r\n")
        return io.recv(4) == b"HTTP"
    return False


@pytest.mark.parametrize("plugin", ["with_service", "with_front_end"])
def test_each_port_has_the_tls_that_the_plugin_chose(start, tmp_path, plugin):
    def settings(server):
        for arguments in ([server.server_id], ["--client", "ann"]):
            assert raftctl.main(["certs", "--dir", str(certs), *arguments]) == 0
        return f"tls_dir={certs / server.server_id}\naccept_no_client_certificate=yes\n"

    certs, modes = tmp_path / "certs", dict(zip(("", "server", "off"), free_ports(3), strict=True))
    edit = "plugin.py", "plugin = RegistryPlugin()", f"MODES = {modes}{PORTS}plugin = {plugin}()"
    no_default = "plugin.py", "set_tls(site,", "'registry_tls' in options and set_tls(site,"
    start(1, edit, no_default, settings=settings)
    anonymous, known = (ssl.create_default_context(cafile=certs / "ca.pem") for _ in range(2))
    anonymous.check_hostname = known.check_hostname = False
    known.load_cert_chain(certs / "ann" / "client.pem", certs / "ann" / "client.key")
    wait_until(lambda: is_answered(modes[""], known), "the server answers")
    assert [is_answered(modes[""], each) for each in (None, anonymous)] == [False, False]
    assert [is_answered(modes["server"], each) for each in (None, anonymous, known)] == [False, True, True]
    assert is_answered(modes["off"], None)


def test_a_forgotten_digest_method_stops_no_server(start):
    wait_for_health(servers := start(2, ("machine.py", 'digest_method = "1"', "")))
    assert "Replicas: equal at" in servers[0].raftctl("check").stdout

"""Real servers without TLS, and callers that run under a different account of the same host."""

import contextlib
import json
import signal
import socket
import sys
from types import SimpleNamespace

import psutil
import pytest

from tests.support.accounts import AS_NOBODY, NOBODY, exchange, needs_second_account, socket_of
from tests.support.processes import RAFTCTL, ROOT, TWISTD, free_base_port, free_ports, run, started, wait_until
from txraft.net.client_tls import make_context
from txraft.sessions.passwords import PasswordHash

pytestmark = [pytest.mark.process, pytest.mark.full, needs_second_account]

REFUSAL = "the account nobody may not use port {}, which serves only the server's account and root. Run as root, or "
PASSWORD = "correct horse"
HASH = str(PasswordHash.of(PASSWORD.encode()))


class Server:
    """A server that is alone in its cluster. `settings` may contain `{}` for the three `ports`."""

    def __init__(self, directory, stack, settings, before=(), options=()):
        self.directory = directory
        self.rpc_port, self.admin_port, *self.ports = free_ports(5)
        lines = f"servers=127.0.0.1:{self.rpc_port} rpc_port={self.rpc_port} http_server_port={self.admin_port} "
        (directory / "raft.conf").write_text("\n".join((lines + settings.format(*self.ports)).split()))
        command = [*before, *TWISTD, "-n", "--pidfile=", *options, "raftcore", "--config", "raft.conf"]
        self.process = stack.enter_context(started(command, directory, ROOT / "examples/bank"))
        wait_until(lambda: self.process.poll() is not None or is_ready(self.admin_port), "the server is ready")
        assert self.process.poll() is None, self.log

    @property
    def log(self):
        return (self.directory / "output").read_text()

    def raftctl(self, *words, before=()):
        done = run([*before, *RAFTCTL, *words, "--server", f"127.0.0.1:{self.admin_port}"], self.directory)
        return done.stdout + done.stderr

    def user(self, change, name, **values):
        assert " 200 " in http(0, self.admin_port, f"/v1/users/{change}", {"name": name, **values})


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def http(uid, port, path, body=None, header=""):
    data = "" if body is None else json.dumps(body)
    head = f"{'POST' if data else 'GET'} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    return exchange(uid, port, f"{head}{header}Content-Length: {len(data)}\r\n\r\n{data}".encode())


def is_ready(admin_port):
    with contextlib.suppress(ConnectionRefusedError):
        return " 200 " in http(NOBODY, admin_port, "/readyz")
    return False


def redis(uid, port, *commands):
    """Return the lines of the replies."""
    requests = [[word.encode() for word in each.split(" ", 2)] for each in commands]
    encoded = (b"*%d\r\n" % len(each) + b"".join(b"$%d\r\n%b\r\n" % (len(it), it) for it in each) for each in requests)
    return exchange(uid, port, b"".join(encoded)).splitlines()


def test_a_default_server_gives_another_account_only_its_probes_and_metrics(tmp_path, stack):
    server = Server(tmp_path, stack, "kv_port={} metrics_port={}", options=["--logfile", "log"])
    (port, metrics_port, _), admin_port = server.ports, server.admin_port
    assert redis(0, port, "set fruit apple") == ["+OK"]

    commands = "get fruit", "set fruit pear", "info", "auth default x", "hello 3", "reset", "get fruit"
    [refusal] = set(replies := redis(NOBODY, port, *commands))
    assert len(replies) == len(commands)
    assert refusal.startswith("-DENIED " + REFUSAL.format(port) + "add a user")
    assert REFUSAL.format(port) in exchange(NOBODY, port, b"get fruit\r\n")
    for path, body in ("/", None), ("/v1/status", None), ("/v1/backup", None), ("/v1/users/add", {"name": "eve"}):
        response = http(NOBODY, admin_port, path, body)
        assert (response.split()[1], REFUSAL.format(admin_port)[1:] + "set admin_token" in response) == ("403", True)
    for number, path in (admin_port, "/livez"), (admin_port, "/metrics"), (metrics_port, "/metrics"):
        assert http(NOBODY, number, path).split()[1] == "200"

    assert redis(0, port, "get fruit") == ["$5", "apple"]
    assert server.raftctl("health").startswith("Healthy")
    log = tmp_path / "log"
    wait_until(lambda: REFUSAL.format(admin_port) in log.read_text(), "the log has the last refusal")
    assert [log.read_text().count(REFUSAL.format(each)) for each in (port, admin_port)] == [1, 1]
    assert log.stat().st_mode & 0o777 == 0o600

    # A password admits the account to the client port only.
    server.user("add", "alice", password=HASH)
    replies = redis(NOBODY, port, "get fruit", f"auth alice {PASSWORD}", "get fruit")
    assert replies == ["-NOAUTH Authentication required.", "+OK", "$5", "apple"]
    assert http(NOBODY, admin_port, "/v1/backup").split()[1] == "403"

    server.user("add", "default", password="")
    server.user("remove", "alice")
    with socket_of(NOBODY) as connection:
        connection.connect(("127.0.0.1", port))
        connection.sendall(b"*1\r\n$4\r\nping\r\n")
        assert connection.recv(100) == b"+PONG\r\n"
        server.user("remove", "default", last=True)
        assert connection.recv(100) == b""


CALL = """
import sys
from bank import Bank
from txraft.client import connect
with connect(Bank, sys.argv[1], **dict(zip(["user", "password"], sys.argv[2:]))) as bank:
    print(bank.deposit("ann", 20))
"""


def test_the_clients_of_a_typed_class_show_the_refusal_until_they_can_log_in(tmp_path, stack):
    server = Server(tmp_path, stack, "state_machine=bank:Bank client_port={} api_port={}")
    port, api_port, _ = server.ports

    def deposit(*login):
        done = run([*AS_NOBODY, sys.executable, "-c", CALL, f"127.0.0.1:{port}", *login], ROOT / "examples/bank")
        return done.stdout + done.stderr

    for login in (), ("alice", PASSWORD):
        assert "NotAllowed: " + REFUSAL.format(port) in deposit(*login)
    response = http(NOBODY, api_port, "/call/balance?account=ann")
    assert (response.split()[1], REFUSAL.format(api_port) in response) == ("403", True)
    assert REFUSAL.format(server.admin_port)[1:] in server.raftctl("status", before=AS_NOBODY)
    server.user("add", "alice", password=HASH)
    assert deposit("alice", PASSWORD) == "20\n"
    assert http(NOBODY, api_port, "/call/balance?account=ann").split()[1] == "401"


def test_a_token_admits_another_account_to_the_admin_port(tmp_path, stack):
    (tmp_path / "token").write_text("0123456789abcdef")
    (tmp_path / "token").chmod(0o600)
    server = Server(tmp_path, stack, "kv_port={} admin_token_file=token")
    for header, status in ("", "401"), ("Authorization: Bearer 0123456789abcdef\r\n", "200"):
        assert http(NOBODY, server.admin_port, "/v1/status", header=header).split()[1] == status


def test_accept_no_tls_admits_every_account(tmp_path, stack):
    server = Server(tmp_path, stack, "kv_port={} accept_no_tls=yes")
    assert redis(NOBODY, server.ports[0], "set fruit apple") == ["+OK"]
    assert http(NOBODY, server.admin_port, "/v1/status").split()[1] == "200"


def test_the_account_that_counts_is_the_one_after_twistd_uid(tmp_path, stack):
    # The capabilities stay, because the checkout may be private.
    before = "setpriv", "--securebits=+no_setuid_fixup"
    server = Server(tmp_path, stack, "kv_port={}", before, ["--uid", str(NOBODY), "--gid", str(NOBODY)])
    assert psutil.Process(server.process.pid).uids().effective == NOBODY
    assert [redis(uid, server.ports[0], "set a b") for uid in (0, NOBODY)] == [["+OK"], ["+OK"]]
    [refusal] = redis(54321, server.ports[0], "get a")
    assert "the account uid 54321 may not" in refusal
    assert "Run as nobody" in refusal


def test_a_server_of_another_account_is_told_why_and_does_not_degrade_the_cluster(tmp_path, stack):
    server = Server(tmp_path, stack, "kv_port={} auto_join=yes")
    (other := tmp_path / "other").mkdir()
    lines = f"servers=127.0.0.1:{server.rpc_port} rpc_port={server.ports[1]} kv_port={server.ports[2]} auto_join=yes"
    (other / "raft.conf").write_text("\n".join([*lines.split(), "http_server_port=off"]))
    stack.enter_context(started([*AS_NOBODY, *TWISTD, "-n", "--pidfile=", "raftcore"], other))
    refusal = REFUSAL.format(server.rpc_port) + "encrypt the cluster with tls_dir. To admit everybody"
    wait_until(lambda: refusal in (other / "output").read_text(), "the other server logs the refusal")
    assert server.raftctl("health").startswith("Healthy")
    assert f":{server.ports[1]}" not in server.raftctl("members")
    assert (server.log.count(refusal), "link from" in server.log) == (1, False)


PLUGIN = """
from twisted.application.internet import TCPServer
from twisted.application.service import MultiService
from twisted.internet import reactor
from twisted.internet.protocol import Factory, Protocol
from twisted.python import log
from txraft.frontend import Host, LineConnection, set_tls
from txraft.interfaces import IStateMachinePlugin
from txraft.kv.store.machine import KeyValueMachine
from zope.interface import implementer

class Greeter(Protocol):
    def connectionMade(self):
        # Twisted would drop a buffered write at a half-close.
        self.transport.getHandle().send(b"secret")

    def dataReceived(self, data):
        log.msg(f"got {data}")

class Lines(LineConnection):
    async def answer(self, line):
        return b"secret"

@implementer(IStateMachinePlugin)
class Plugin:
    name, description = "own", "Has three ports."

    def build(self, options):
        return KeyValueMachine()

    def service(self, node, machine, options):
        service, host = MultiService(), Host(node)
        private, public = Factory.forProtocol(Greeter), Factory.forProtocol(Greeter)
        set_tls(public, "off")
        host.listen(Lines, port=int(options["own_lines"]))
        for port, factory in (options["own_private"], private), (options["own_public"], public):
            TCPServer(int(port), factory, interface="localhost").setServiceParent(service)
        host.setServiceParent(service)
        return service

plugin = Plugin()
"""


def test_a_plugins_ports_are_closed_to_another_account_unless_declared_open(tmp_path, stack):
    (tmp_path / "own.py").write_text(PLUGIN)
    server = Server(tmp_path, stack, "state_machine=own:plugin own_private={} own_public={} own_lines={}")
    private, public, lines = server.ports
    assert [exchange(uid, private, b"%d" % uid) for uid in (NOBODY, NOBODY, 0)] == ["", "", "secret"]
    assert exchange(NOBODY, public, b"") == "secret"
    assert exchange(NOBODY, lines, b"?\n").startswith("ERROR " + REFUSAL.format(lines))
    assert exchange(0, lines, b"?\n") == "secret\r\n"

    # This connection is closed by the time that the server accepts it.
    server.process.send_signal(signal.SIGSTOP)
    wait_until(lambda: psutil.Process(server.process.pid).status() == psutil.STATUS_STOPPED, "the server is stopped")
    with socket_of(NOBODY) as connection:
        connection.connect(("127.0.0.1", private))
        connection.sendall(b"late")
    server.process.send_signal(signal.SIGCONT)
    wait_until(lambda: f"an unknown account may not use port {private}" in server.log, "the log says why")
    assert server.log.count(REFUSAL.format(private) + "make the plugin open this port") == 1
    assert [line.split(" ", 1)[1] for line in server.log.splitlines() if " got " in line] == [
        "[Greeter,2,127.0.0.1] got b'0'"
    ]


def test_a_system_that_cannot_name_peers_serves_everybody_and_says_so(tmp_path, stack):
    before = "unshare", "--user"
    if run([*before, "true"], tmp_path).returncode:
        pytest.skip("needs user namespaces")
    server = Server(tmp_path, stack, "kv_port={}", before)
    assert redis(54321, server.ports[0], "set a b") == ["+OK"]
    wait_until(lambda: "every account of this host can read and change the data" in server.log, "the log says so")
    assert server.raftctl("health").startswith("Healthy")


@pytest.mark.parametrize(("options", "reply"), [((), "-DENIED"), (("--set", "accept_no_tls=yes"), "+OK")])
def test_raftctl_dev_is_private_unless_the_developer_sets_the_key(tmp_path, stack, options, reply):
    port = free_base_port(1)
    dev = stack.enter_context(started([*RAFTCTL, "dev", "--nodes", "1", "--base-port", str(port), *options], tmp_path))
    stack.callback(dev.wait)
    stack.callback(dev.terminate)
    wait_until(lambda: is_ready(port + 200), "the server is ready")
    assert redis(0, port, "set a b") == ["+OK"]
    assert redis(NOBODY, port, "set a b")[0].split()[0] == reply


LATE_PLUGIN = """
import os
from twisted.application.internet import TimerService
from twisted.internet import reactor
from twisted.internet.endpoints import serverFromString
from twisted.internet.protocol import DatagramProtocol, Factory, Protocol
from twisted.names.client import Resolver
from txraft.frontend import set_tls
from txraft.interfaces import IStateMachinePlugin
from txraft.kv.store.machine import KeyValueMachine
from zope.interface import implementer

class Greeter(Protocol):
    def connectionMade(self):
        self.transport.write(self.factory.greeting)
        # Twisted would drop a buffered write at a half-close.
        self.transport.doWrite()

@implementer(IStateMachinePlugin)
class Plugin:
    name, description = "own", "Opens its ports at odd times."

    def build(self, options):
        return KeyValueMachine()

    def service(self, node, machine, options):
        early, late, public = (int(options[f"own_{each}"]) for each in ("early", "late", "public"))
        greeter, exempt = Factory.forProtocol(Greeter), Factory.forProtocol(Greeter)
        set_tls(exempt, "off")
        reactor.listenTCP(early, greeter, interface=options.get("own_interface", "127.0.0.1"))

        def open_as_leader():
            if node.status().role == "leader" and not os.path.exists("opened"):
                port = reactor.listenTCP(late, greeter, interface="127.0.0.1")
                port.factory.greeting = b"secret"
                exempt.greeting = port.factory.greeting
                reactor.listenTCP(public, exempt, interface="127.0.0.1")
                reactor.listenUNIX("default.sock", greeter)
                reactor.listenUNIX("chosen.sock", greeter, mode=0o777)
                reactor.listenUNIX(f"\\0own{late}", greeter, mode=0o600)
                reactor.listenUNIXDatagram("datagrams.sock", DatagramProtocol())
                reactor.listenUDP(late, DatagramProtocol(), interface="127.0.0.1")
                # These are clients, although their ports are open on all interfaces.
                reactor.listenUDP(0, DatagramProtocol())
                Resolver(servers=[("127.0.0.1", late)]).lookupAddress("own.test", timeout=[600])
                serverFromString(reactor, "tcp:0").listen(greeter).addErrback(lambda failure: None)
                open("opened", "w").close()

        return TimerService(0.02, open_as_leader)

plugin = Plugin()
"""
LATE_SETTINGS = "state_machine=own:plugin own_early={} own_late={} own_public={}"
GREETINGS = """
import socket, sys
for name in sys.argv[1:]:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(name.replace("@", chr(0)))
        client.shutdown(socket.SHUT_WR)
        print(client.recv(99).decode() or "nothing")
"""


def late_server(directory, stack, settings=""):
    (directory / "own.py").write_text(LATE_PLUGIN)
    server = Server(directory, stack, f"{LATE_SETTINGS} {settings}")
    wait_until((directory / "opened").exists, "the ports are open")
    return server


def greetings(server, before=()):
    names = "default.sock", f"@own{server.ports[1]}", "chosen.sock"
    return run([*before, sys.executable, "-c", GREETINGS, *names], server.directory).stdout.split()


def test_a_port_gets_the_same_rules_whenever_it_opens(tmp_path, stack):
    server = late_server(tmp_path, stack)
    assert [exchange(NOBODY, port, b"") for port in server.ports] == ["", "", "secret"]
    assert [exchange(0, port, b"") for port in server.ports] == ["secret"] * 3
    assert greetings(server, AS_NOBODY) == ["nothing", "nothing", "secret"]
    assert greetings(server) == ["secret"] * 3
    assert (tmp_path / "datagrams.sock").stat().st_mode & 0o777 == 0o600
    assert "the account nobody may not use the socket 'default.sock'" in server.log
    assert server.log.count("UDP port") == server.log.count(f"UDP port {server.ports[1]} has neither") == 1
    assert "refused to open a port: state_machine: other hosts can connect to 0.0.0.0:" in server.log
    assert server.log.count("refused to open a port") == 1
    listening = [each for each in psutil.Process(server.process.pid).net_connections("tcp") if each.status == "LISTEN"]
    assert {each.laddr.ip for each in listening} == {"127.0.0.1"}


def test_a_port_is_encrypted_whenever_it_opens(tmp_path, stack):
    *ports, rpc_port = free_ports(4)
    assert run([*RAFTCTL, "certs", f"127.0.0.1:{rpc_port}"], tmp_path).returncode == 0
    (certificates,) = (each.parent for each in tmp_path.glob("certs/*/server.pem"))
    (tmp_path / "own.py").write_text(LATE_PLUGIN)
    settings = f"tls_dir={certificates} http_server_port=off servers=127.0.0.1:{rpc_port} rpc_port={rpc_port}"
    (tmp_path / "raft.conf").write_text("\n".join(f"{LATE_SETTINGS.format(*ports)} {settings}".split()))
    stack.enter_context(started([*TWISTD, "-n", "--pidfile=", "raftcore"], tmp_path))
    wait_until((tmp_path / "opened").exists, "the ports are open")
    assert [exchange(0, port, b"") for port in ports] == ["", "", "secret"]
    assert greetings(SimpleNamespace(ports=ports, directory=tmp_path)) == ["nothing", "nothing", "secret"]
    context = make_context(str(certificates))
    for port in ports[:2]:
        with context.wrap_socket(socket.create_connection(("127.0.0.1", port), 30), server_hostname="127.0.0.1") as tls:
            assert tls.recv(99) == b"secret"


def test_a_port_that_the_service_opens_early_to_other_hosts_prevents_the_start(tmp_path, stack):
    with pytest.raises(AssertionError, match=r"cannot start: .*own_interface: other hosts can connect to 0\.0\.0\.0:"):
        late_server(tmp_path, stack, "own_interface=0.0.0.0")

"""Real servers without TLS, and callers that run under a different account of the same host."""

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from tests.support.accounts import (
    AS_NOBODY,
    NOBODY,
    PLUGIN,
    REFUSAL,
    Server,
    as_account,
    exchange,
    http,
    is_ready,
    needs_second_account,
    socket_of,
)
from tests.support.processes import (
    RAFTCTL,
    ROOT,
    TWISTD,
    environment,
    free_base_port,
    free_ports,
    run,
    started,
    wait_until,
)
from txraft.net.client_tls import make_context
from txraft.sessions.passwords import PasswordHash
from txraft.util.system import pwd

pytestmark = [pytest.mark.process, pytest.mark.full, needs_second_account]

PASSWORD = "correct horse"
HASH = str(PasswordHash.of(PASSWORD.encode()))


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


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


def listener_of(uid, port, stack, host="127.0.0.1"):
    listener = stack.enter_context(socket_of(uid, socket.AF_INET6 if ":" in host else socket.AF_INET))
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind((host, port))
    listener.listen()
    return listener


def first_bytes(listener):
    """Accept the next connection under the listener's account. Return what it sends first, if anything."""
    with as_account(os.fstat(listener.fileno()).st_uid):
        connection = listener.accept()[0]
    with contextlib.suppress(ConnectionError), connection:
        return connection.recv(1000)
    return b""


@pytest.mark.parametrize(("settings", "is_sent"), [("", False), ("accept_no_tls=yes", True)])
def test_a_server_sends_nothing_to_a_members_port_that_another_account_has_taken(tmp_path, stack, settings, is_sent):
    rpc_port, port, kv_port = free_ports(3)
    listener = listener_of(NOBODY, port, stack)
    lines = f"servers=127.0.0.1:{rpc_port},localhost:{port} rpc_port={rpc_port} kv_port={kv_port} http_server_port=off"
    (tmp_path / "raft.conf").write_text("\n".join(f"{lines} {settings}".split()))
    stack.enter_context(started([*TWISTD, "-n", "--pidfile=", "raftcore"], tmp_path))
    assert [bool(first_bytes(listener)) for _ in range(3)] == [is_sent] * 3
    if not is_sent:
        refusal = f"link to localhost:{port}: cannot connect: the account nobody listens on that port"
        wait_until(lambda: refusal in (tmp_path / "output").read_text(), "the log says why")
        listener.close()
        listener = listener_of(0, port, stack)
        assert f"127.0.0.1:{rpc_port}".encode() in first_bytes(listener)


CLIENTS = """
import asyncio, queue, random, sys
from twisted.internet import task
from bank import Bank
from txraft.client import AsyncClient, DeferredClient, connect
from txraft.client.background import Background
from txraft.client.driver import result_of
from txraft.client.protocol import ClientProtocol, ClientSettings

login = dict(user="alice", password=sys.argv[1])

async def with_asyncio(servers, timeout):
    async with AsyncClient(Bank, servers, timeout, **login) as bank:
        return await bank.call(Bank.balance, "ann")

def with_the_lease_thread(servers, timeout):
    settings, outcomes = ClientSettings(servers, timeout, None, tuple(login.values())), queue.Queue()
    background = Background(settings, lambda: ClientProtocol(settings, random.Random()))
    background.call(Bank.balance, ("ann",), timeout, outcomes.put)
    return result_of(Bank.balance, outcomes.get())

async def main(reactor):
    for line in sys.stdin:
        kind, servers, timeout = line.split()
        try:
            if kind == "blocking":
                print(connect(Bank, servers, float(timeout), **login).balance("ann"), flush=True)
            elif kind == "twisted":
                print(await DeferredClient(reactor, Bank, servers, float(timeout), **login).call(Bank.balance, "ann"))
            elif kind == "asyncio":
                print(asyncio.run(with_asyncio(servers, float(timeout))))
            else:
                print(with_the_lease_thread(servers, float(timeout)))
        except Exception as error:
            print(repr(error))

task.react(main)
"""


def test_no_client_sends_its_password_to_a_port_whose_account_has_changed(tmp_path, stack):
    def bank_of(name, uid):
        (directory := tmp_path / name).mkdir()
        before, options = ("setpriv", "--securebits=+no_setuid_fixup"), ["--uid", str(uid), "--gid", str(uid)]
        server = Server(directory, stack, "state_machine=bank:Bank client_port={}", before, options)
        server.user("add", "alice", password=HASH)
        return server

    def balance(kind, *ports, timeout=30, host="127.0.0.1"):
        print(kind, ",".join(f"{host}:{port}" for port in ports), timeout, file=program.stdin, flush=True)
        return program.stdout.readline().strip()

    kinds, stopped, other = ["blocking", "twisted", "asyncio", "leases"], bank_of("a", 1), bank_of("b", 2)
    command, pipe = [sys.executable, "-uc", CLIENTS, PASSWORD], subprocess.PIPE
    program = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment(ROOT / "examples/bank"))
    stack.enter_context(program)
    port = stopped.ports[0]
    # The listener belongs to root, and the accepted sockets to the server's account. That isn't a change.
    assert [balance(kind, port) for kind in kinds] == ["0"] * 4
    stopped.process.kill()
    stopped.process.wait()
    listener = listener_of(NOBODY, port, stack)

    refusal = f"belongs to the account nobody, and not to the account {pwd.getpwuid(1).pw_name}, which first answered"
    for kind in kinds:
        assert refusal in balance(kind, port, timeout=1), kind
        assert balance(kind, port, other.ports[0]) == "0"
    listeners = [listener]
    with contextlib.suppress(OSError):  # The host may have no IPv6.
        listeners.append(listener_of(NOBODY, port, stack, "::1"))
    assert refusal in balance("blocking", port, timeout=1, host="[::1]" if listeners[1:] else "localhost")
    program.stdin.close()
    assert program.wait(60) == 0
    for listener in listeners:
        while select.select([listener], [], [], 0)[0]:
            assert first_bytes(listener) == b""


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
    for port, request in (lines, b""), (private, b"late"), (private, b"late again"):
        with socket_of(NOBODY) as connection:
            connection.connect(("127.0.0.1", port))
            connection.sendall(request)
    server.process.send_signal(signal.SIGCONT)
    # Each port accepts in order, and the log keeps its order too.
    assert exchange(54321, lines, b"") + exchange(54321, private, b"")
    wait_until(lambda: f"uid 54321 may not use port {private}" in server.log, "the log has the last refusal")
    assert server.log.count("dropped a request") == server.log.count(f"dropped a request to port {private}: ") == 1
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

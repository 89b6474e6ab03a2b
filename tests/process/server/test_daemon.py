"""What `twistd` without `-n` reports about a plugin's start: on the terminal, and by its exit status."""

import contextlib
import os
import signal
import socket

import psutil
import pytest

from tests.support.processes import DEADLINE_S, TWISTD, ask, free_ports, is_gone, run, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

PLUGIN = """
import concurrent.futures, ctypes, multiprocessing, os, pathlib, threading
from twisted.application.internet import StreamServerEndpointService
from twisted.application.service import Service
from twisted.internet import endpoints, protocol
from twisted.python.threadpool import ThreadPool
from zope.interface import implementer
from txraft.interfaces import IStateMachine, IStateMachinePlugin

@implementer(IStateMachine)
class Counter:
    count = 0

    def apply(self, first_index, commands, time_ms):
        self.count += len(commands)
        return [b"%d" % self.count] * len(commands)

    def query(self, request):
        return b""

    def snapshot(self):
        return [b"%d" % self.count]

    def restore(self, chunks):
        # in restore
        self.count = int(b"".join(chunks))

class Door(protocol.Protocol):
    def dataReceived(self, data):
        self.factory.node.propose(b"1").addCallback(lambda count: self.transport.write(count + b"\\r\\n"))

class Wrapper(Service):
    def __init__(self, inner):
        self.inner = inner

    def startService(self):
        # in startService
        self.inner.startService()
        # in started

def start_exporter():
    threading.Thread(target=threading.Event().wait, name="exporter", daemon=True).start()

def work():
    pathlib.Path("new.pid").write_text(str(os.getpid()))
    os.rename("new.pid", "worker.pid")
    threading.Event().wait(300)

def fork_pool(workers=1):
    global pool
    (pool := multiprocessing.get_context("fork").Pool(workers)).apply_async(work)

def fork_executor():
    global pool
    (pool := concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork"))).submit(work)

class Echo(protocol.DatagramProtocol):
    def datagramReceived(self, data, address):
        pool.apply_async(reply, [address])

def listen(how, *arguments, **options):
    from twisted.internet import reactor
    global extra
    extra = getattr(reactor, how)(*arguments, **options)

def reply(address):
    extra.write(b"worker", address)

def hand_over_port(door, data):
    (port := door.transport.server).stopReading()
    def answer():
        port.socket.settimeout(30)
        with port.socket.accept()[0] as client:
            client.sendall(b"child\\r\\n" * bool(client.recv(99)))
    multiprocessing.get_context("fork").Process(target=answer).start()
    door.transport.write(b"server\\r\\n")

def hand_over_connection(door, data):
    answer = lambda: os.write(door.transport.fileno(), b"worker\\r\\n")
    multiprocessing.get_context("fork").Process(target=answer).start()

@implementer(IStateMachinePlugin)
class Plugin:
    name = description = "till"
    service_keys = {"till_token"}

    def build(self, options):
        return Counter()

    def service(self, node, machine, options):
        from twisted.internet import reactor

        factory = protocol.Factory.forProtocol(Door)
        factory.node = node
        endpoint = endpoints.TCP4ServerEndpoint(reactor, int(options["till_port"]), interface="127.0.0.1")
        service = StreamServerEndpointService(endpoint, factory)
        # in service
        return service

# in module
plugin = Plugin()
"""


class Daemon:
    def __init__(self, directory):
        self.directory = directory
        self.pid_file = directory / "twistd.pid"
        rpc_port, self.port = free_ports(2)
        (directory / "raft.conf").write_text(
            f"servers=127.0.0.1\nstate_machine=till:plugin\ntill_port={self.port}\nrpc_port={rpc_port}\n"
            "http_server_port=off\ntill_token=hunter2\n"
        )

    def start(self, **lines):
        """Run `twistd`. Each argument adds a line to the plugin's method of that name."""
        source = PLUGIN
        for method, line in lines.items():
            source = source.replace(f"# in {method}\n", f"{line}\n")
        (self.directory / "till.py").write_text(source)
        return run([*TWISTD, "raftcore"], self.directory)

    def send(self, number):
        os.kill(int(self.pid_file.read_text()), number)

    def kill(self):
        server = int(self.pid_file.read_text())
        os.kill(server, signal.SIGKILL)
        wait_until(lambda: is_gone(server), "the end of the daemon")

    def count_and_stop(self, expected):
        started = self.start()
        assert (started.returncode, started.stderr) == (0, "")
        assert ask(self.port, "next") == expected
        self.send(signal.SIGTERM)
        wait_until(lambda: not self.pid_file.exists(), "the end of the daemon")

    def log(self):
        return (self.directory / "twistd.log").read_text()


@pytest.fixture
def daemon(tmp_path):
    yield (made := Daemon(tmp_path))
    with contextlib.suppress(OSError):
        made.send(signal.SIGKILL)


def test_lost_threads_are_named_unless_they_restart_after_the_fork(daemon):
    restarts = "start_exporter(); os.register_at_fork(after_in_child=start_exporter)"
    started = daemon.start(service=f"ThreadPool(1, name='mails').start(); {restarts}")
    assert started.returncode == 0
    for text in (started.stderr, daemon.log()):
        assert "PoolThread-mails-0" in text and "startService" in text and "exporter" not in text


def test_an_endpoint_whose_port_is_in_use_ends_the_start(daemon):
    with socket.create_server(("127.0.0.1", daemon.port)):
        started = daemon.start(service="service = Wrapper(service)")
    assert started.returncode == 1
    assert "raft.conf:3: Couldn't listen" in started.stderr and "Address already in use" in started.stderr


def test_an_os_error_in_start_service_is_blamed_on_the_service_and_logged_with_its_traceback(daemon):
    started = daemon.start(service="service = Wrapper(service)", startService="raise ConnectionRefusedError('no db')")
    assert started.returncode == 1 and "the state machine's service failed: no db" in started.stderr
    assert 'till.py", line' in daemon.log()


def test_twistd_still_reports_its_own_errors(tmp_path):
    started = run([*TWISTD, "--pidfile=missing/pid", "raftcore"], tmp_path)
    assert started.returncode == 1 and "FileNotFoundError" in started.stderr


def test_an_error_in_start_service_shows_no_secret(daemon):
    started = daemon.start(service="service = Wrapper(options)", startService="{}[self.inner['till_token']]")
    assert started.returncode == 1 and "'<till_token>' (KeyError at " in started.stderr
    assert "hunter2" not in started.stderr + daemon.log()


def test_an_unreadable_snapshot_gives_status_1_and_the_old_code_can_start_at_once(daemon):
    daemon.count_and_stop("1")
    started = daemon.start(restore="raise ValueError('unknown format')")
    assert (started.returncode, daemon.pid_file.exists()) == (1, False)
    assert "cannot be restored" in started.stderr and "ValueError: unknown format" in started.stderr
    daemon.count_and_stop("2")


def test_a_death_in_restore_gives_status_1_but_a_long_restore_keeps_no_script_waiting(daemon):
    daemon.count_and_stop("1")
    started = daemon.start(restore="os._exit(9)")
    assert started.returncode == 1 and "died" in started.stderr
    # Like `json.loads`, this call keeps the GIL, so that no thread of the daemon could end the wait.
    started = daemon.start(restore="while True: ctypes.PyDLL(None).sleep(600)")
    assert started.returncode == 0 and "still restoring" in started.stderr


def test_a_child_of_the_plugin_does_not_hide_the_death_of_the_daemon(daemon):
    daemon.count_and_stop("1")
    started = daemon.start(restore="os.fork() or threading.Event().wait(5); os._exit(9)")
    assert started.returncode == 1 and "died" in started.stderr


def test_a_release_that_calls_chdir_at_import_keeps_the_data_and_reloads_raft_conf(daemon):
    daemon.count_and_stop("1")
    (elsewhere := daemon.directory / "elsewhere").mkdir()
    # twistd creates its own files after the import.
    daemon.pid_file = elsewhere / "twistd.pid"
    assert daemon.start(module=f"os.chdir({str(elsewhere)!r})").returncode == 0
    assert ask(daemon.port, "next") == "2"
    daemon.send(signal.SIGHUP)
    wait_until(lambda: "reloaded" in (elsewhere / "twistd.log").read_text(), "the reload")
    assert f"reloaded from {daemon.directory}/raft.conf" in (elsewhere / "twistd.log").read_text()


FORK_LATER = "from twisted.internet import reactor; reactor.callLater(0, fork_executor)"


@contextlib.contextmanager
def forked_worker(daemon, line):
    """Start the daemon, whose service runs `line` once its port is open, and yield the pid of the forked worker."""
    assert daemon.start(service="service = Wrapper(service)", started=line).returncode == 0
    wait_until((daemon.directory / "worker.pid").exists, "the worker")
    worker = int((daemon.directory / "worker.pid").read_text())
    try:
        yield worker
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(worker, signal.SIGKILL)


@pytest.mark.parametrize("line", ["fork_pool()", FORK_LATER], ids=["a pool in startService", "an executor later"])
def test_a_killed_server_restarts_beside_the_pool_that_its_plugin_has_forked(daemon, line):
    with forked_worker(daemon, line) as worker:
        assert ask(daemon.port, "next") == "1"
        daemon.kill()
        daemon.count_and_stop("2")
        assert not is_gone(worker)


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param("'listenUDP', {port}, Echo(), '127.0.0.1'", id="UDP"),
        pytest.param("'listenUDP', {port}, Echo(), '::1'", id="UDP over IPv6"),
        pytest.param("'listenMulticast', {port}, Echo(), '127.0.0.1'", id="multicast"),
        pytest.param("'listenUNIX', chr(0) + 'till{port}', protocol.Factory()", id="UNIX"),
        pytest.param("'listenUNIXDatagram', chr(0) + 'till{port}', Echo()", id="UNIX datagrams"),
    ],
)
def test_a_pool_releases_other_kinds_of_ports_when_its_server_is_killed(daemon, arguments):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        if "::1" in arguments:
            pytest.skip("this host has no IPv6")
    listening = f"listen({arguments.format(port=free_ports(1)[0])})"
    statsd = "listen('listenUDP', 0, Echo(), '127.0.0.1')"
    with forked_worker(daemon, f"{listening}; {statsd}; fork_pool()") as worker:
        assert ask(daemon.port, "next") == "1"
        daemon.kill()
        started = daemon.start(service="service = Wrapper(service)", started=listening)
        assert (started.returncode, started.stderr) == (0, "")
        assert ask(daemon.port, "next") == "2"
        assert len(psutil.Process(worker).net_connections("udp")) == 1, "the worker can still send its metrics"


def test_a_worker_of_a_pool_can_reply_from_the_udp_port_of_its_server(daemon):
    [port] = free_ports(1)
    line = f"listen('listenUDP', {port}, Echo(), '127.0.0.1'); fork_pool(workers=2)"
    with forked_worker(daemon, line), socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(DEADLINE_S)
        client.sendto(b"ping", ("127.0.0.1", port))
        assert client.recvfrom(99) == (b"worker", ("127.0.0.1", port))


def test_a_plugin_can_hand_its_port_to_a_forked_child(daemon):
    assert daemon.start(module="Door.dataReceived = hand_over_port").returncode == 0
    assert [ask(daemon.port, "next") for _ in range(2)] == ["server", "child"]


def test_a_plugin_can_hand_a_connection_to_a_worker(daemon):
    assert daemon.start(module="Door.dataReceived = hand_over_connection").returncode == 0
    assert ask(daemon.port, "next") == "worker"

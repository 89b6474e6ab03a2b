"""Sockets and programs that belong to the account `nobody`, and a server for them to call."""

import contextlib
import ctypes
import json
import os
import socket
from collections.abc import Iterator

import pytest

from tests.support.processes import RAFTCTL, ROOT, TWISTD, free_ports, run, started, wait_until
from tests.support.systems import IS_LINUX

NOBODY = 65534
AS_NOBODY = (
    *("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"),
    # The checkout and its environment may be private.
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override"),
)
"""The start of a command that runs as nobody."""

needs_second_account = pytest.mark.skipif(not IS_LINUX or os.geteuid() != 0, reason="needs root, on Linux")


@contextlib.contextmanager
def as_account(uid: int) -> Iterator[None]:
    """Make new sockets belong to `uid`. Unlike `seteuid`, `setfsuid` doesn't affect other threads."""
    libc = ctypes.CDLL(None)
    before = libc.setfsuid(uid)
    try:
        yield
    finally:
        libc.setfsuid(before)


def socket_of(uid: int, family: int = socket.AF_INET) -> socket.socket:
    """Return a new TCP socket that belongs to `uid`."""
    with as_account(uid):
        made = socket.socket(family)
    made.settimeout(30)
    return made


def exchange(uid: int, port: int, request: bytes) -> str:
    """Send a request under this account and half-close. Return all that the server sends."""
    received = b""
    with socket_of(uid) as connection:
        connection.connect(("127.0.0.1", port))
        # The server may close first.
        with contextlib.suppress(OSError):
            connection.sendall(request)
            connection.shutdown(socket.SHUT_WR)
        with contextlib.suppress(ConnectionError):
            while data := connection.recv(65536):
                received += data
    return received.decode()


REFUSAL = "the account nobody may not use port {}, which serves only the server's account and root. Run as root, or "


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


def http(uid, port, path, body=None, header=""):
    data = "" if body is None else json.dumps(body)
    head = f"{'POST' if data else 'GET'} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    return exchange(uid, port, f"{head}{header}Content-Length: {len(data)}\r\n\r\n{data}".encode())


def is_ready(admin_port):
    with contextlib.suppress(ConnectionRefusedError):
        return " 200 " in http(NOBODY, admin_port, "/readyz")
    return False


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

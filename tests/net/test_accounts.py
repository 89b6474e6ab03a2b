"""What Linux reports about the account at the other end of a connection."""

import contextlib
import os
import pathlib
import select
import shutil
import socket
import struct
import subprocess
import sys

import pytest

from tests.support.accounts import NOBODY, needs_second_account, socket_of
from tests.support.processes import ROOT, run, wait_until
from tests.support.systems import needs_linux
from txraft.net.accounts import can_name_peers
from txraft.net.socket_owners import dialled_uid, peer_uid

pytestmark = needs_linux("sock_diag")

UID = NOBODY if os.geteuid() == 0 else os.geteuid()


@pytest.fixture
def connect():
    """Return a function that makes a connection from a socket of `UID`, and returns it and the accepted end."""

    def connect(listens="127.0.0.1", dials="127.0.0.1", prepare=lambda client: None):
        family = socket.AF_INET6 if ":" in listens else socket.AF_INET
        try:
            port = stack.enter_context(socket.create_server((listens, 0), family=family, dualstack_ipv6=":" in listens))
            client = stack.enter_context(socket_of(UID, socket.AF_INET6 if ":" in dials else socket.AF_INET))
        except (OSError, ValueError):
            pytest.skip("no IPv6")
        prepare(client)
        client.connect((dials, port.getsockname()[1]))
        accepted, address = port.accept()
        return client, (stack.enter_context(accepted), address)

    with contextlib.ExitStack() as stack:
        yield connect


@pytest.mark.parametrize(
    ("listens", "dials"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.7", "127.0.0.7"),
        ("::1", "::1"),
        ("127.0.0.1", "::ffff:127.0.0.1"),
        ("::ffff:127.0.0.1", "127.0.0.1"),
        ("::ffff:127.0.0.1", "::ffff:127.0.0.1"),
    ],
)
def test_the_peer_is_named_in_each_address_family(connect, listens, dials):
    assert peer_uid(*connect(listens, dials)[1]) == UID


@needs_second_account
def test_a_peer_that_is_bound_to_the_loopback_interface_is_named(connect):
    _, accepted = connect(prepare=lambda client: client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo"))
    assert peer_uid(*accepted) == UID


def test_a_peer_that_has_half_closed_is_named_and_a_closed_one_is_not(connect):
    client, accepted = connect()
    client.shutdown(socket.SHUT_WR)
    assert (accepted[0].recv(1), peer_uid(*accepted)) == (b"", UID)
    client.close()
    assert peer_uid(*accepted) is None


def test_a_reset_connection_does_not_get_the_account_that_reuses_its_addresses():
    with socket.create_server(("127.0.0.1", 0)) as port, socket_of(UID) as first, socket.socket() as second:
        first.connect(port.getsockname())
        with port.accept()[0] as accepted:
            address = first.getsockname()
            first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            first.close()
            wait_until(lambda: accepted.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), "the reset has arrived")
            second.bind(address)
            second.connect(port.getsockname())
            assert peer_uid(accepted, address) is None


@pytest.fixture
def dial():
    """Return a function that dials a listener of `UID`, and returns the client and the listener."""

    def dial(listens="127.0.0.1", dials="127.0.0.1"):
        try:
            port = stack.enter_context(socket_of(UID, socket.AF_INET6 if ":" in listens else socket.AF_INET))
            port.bind((listens, 0))
        except OSError:
            pytest.skip("no IPv6")
        port.listen()
        return stack.enter_context(socket.create_connection((dials, port.getsockname()[1]))), port

    with contextlib.ExitStack() as stack:
        yield dial


@pytest.mark.parametrize(
    ("listens", "dials"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.7", "127.0.0.7"),
        ("::1", "::1"),
        ("127.0.0.1", "::ffff:127.0.0.1"),
        ("::ffff:127.0.0.1", "127.0.0.1"),
    ],
)
def test_a_dialled_socket_belongs_to_its_listener_and_then_to_the_account_that_accepts_it(dial, listens, dials):
    client, port = dial(listens, dials)
    assert dialled_uid(client) == UID
    with port.accept()[0]:
        assert dialled_uid(client) == os.geteuid()


@pytest.mark.parametrize("linger", [(0, 0), (1, 0)], ids=["closed", "reset"])
def test_a_dialled_socket_that_has_gone_is_not_mistaken_for_its_listener_or_for_nat(dial, linger):
    client, port = dial()
    with port.accept()[0] as accepted:
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", *linger))
    assert select.select([client], [], [], 30)[0]
    with pytest.raises(OSError, match=r"has closed the connection|not connected"):
        dialled_uid(client)


def test_an_ordinary_connection_does_not_list_the_interfaces(dial, monkeypatch):
    """That takes milliseconds on a host with many containers."""
    monkeypatch.delattr(socket, "if_nameindex")
    assert dialled_uid(dial()[0]) == UID


def test_this_system_names_peers():
    assert can_name_peers()


def in_namespace(options, code):
    done = run(["unshare", *options, sys.executable, "-c", code], ROOT)
    if done.stderr.startswith("unshare:"):
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize(("options", "expected"), [(["--map-user=1000"], "True"), (["--user"], "False")])
def test_a_user_namespace_names_peers_unless_all_look_like_the_server(options, expected):
    assert in_namespace(options, "from txraft.net.accounts import *; print(can_name_peers())") == expected


MAPPED = """
import os, sys
from txraft.net.accounts import can_name_peers
print(flush=True)
uid = int(input())
print(can_name_peers(), end=" ")
os.seteuid(uid)
print(can_name_peers())
"""


@pytest.mark.full
@pytest.mark.process
@needs_second_account
@pytest.mark.parametrize(
    ("uid_map", "uid", "expected"),
    [
        (f"0 0 1\n{NOBODY} {NOBODY} 1", NOBODY, "True False"),  # systemd's User=nobody with PrivateUsers=yes
        ("0 0 1\n1000 1000 1", 1000, "True True"),
        ("0 0 1\n1 1 4294967294", NOBODY, "True True"),
    ],
)
def test_nobody_cannot_name_peers_if_any_account_is_unmapped(uid_map, uid, expected):
    in_namespace(["--user"], "")
    command = "unshare", "--user", "--keep-caps", sys.executable, "-c", MAPPED
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT) as child:
        child.stdout.readline()
        pathlib.Path(f"/proc/{child.pid}/uid_map").write_text(uid_map)
        assert child.communicate(str(uid), 60)[0].strip() == expected


HIDDEN = """
import os, socket, struct
from twisted.internet import defer, endpoints, protocol, task
from tests.support.accounts import NOBODY, socket_of
from txraft.net.accounts import OwnAccountEndpoint

assert os.system("ip link set lo up && ip link add v0 type veth peer name v1") == 0

class Hiding:
    def connect(self, factory):
        return self.endpoint.connect(factory).addCallback(self.hide)

    def hide(self, connected):
        self.accepted = accepted = self.port.accept()[0]
        self.port.close()
        os.fchown(accepted.fileno(), NOBODY, -1)
        if self.discards:
            accepted.send(b"a forged answer")
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"v0")
        if self.discards:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            accepted.close()
        return connected

async def main(reactor):
    for discards in False, True:
        hiding = Hiding()
        hiding.port, hiding.discards = socket.create_server(("127.0.0.1", 0)), discards
        hiding.endpoint = endpoints.TCP4ClientEndpoint(reactor, *hiding.port.getsockname())
        try:
            await OwnAccountEndpoint(hiding).connect(protocol.Factory.forProtocol(protocol.Protocol))
        except PermissionError as error:
            print(str(error).partition(" listens")[0])

task.react(main)
"""


@pytest.mark.full
@pytest.mark.process
@needs_second_account
@pytest.mark.skipif(not shutil.which("ip"), reason="needs ip")
def test_a_dialled_socket_that_hides_behind_another_interface_is_not_mistaken_for_nat():
    assert in_namespace(["--net"], HIDDEN).splitlines() == ["the account nobody", "an unknown account"]


COOKIES = """
import os, socket
from tests.support.accounts import NOBODY, socket_of
from txraft.net.socket_owners import dialled_uid

assert os.system("ip link set lo up && echo 2 >/proc/sys/net/ipv4/tcp_syncookies") == 0
port, client = socket_of(NOBODY), socket.socket()
port.bind(("127.0.0.1", 0))
port.listen()
# This delays the handshake's last packet, which a full backlog would drop.
client.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
client.connect(port.getsockname())
print(dialled_uid(client))
"""


@pytest.mark.full
@pytest.mark.process
@needs_second_account
@pytest.mark.skipif(not shutil.which("ip"), reason="needs ip")
def test_a_connection_that_has_only_a_syn_cookie_belongs_to_its_listener():
    assert in_namespace(["--net"], COOKIES) == str(NOBODY)


REDIRECTED = """
import os, socket
from tests.support.accounts import NOBODY, socket_of
from txraft.net.socket_owners import dialled_uid, peer_uid

assert os.system("ip link set lo up") == 0
for host, family, tool in ("127.0.0.1", socket.AF_INET, "iptables"), ("::1", socket.AF_INET6, "ip6tables"):
    if os.system(f"{tool} -t nat -A OUTPUT -p tcp --dport 80 -j REDIRECT --to-ports 8080") == 0:
        port, client = socket.create_server((host, 8080), family=family), socket_of(NOBODY, family)
        client.connect((host, 80))
        accepted = port.accept()
        print(peer_uid(*accepted))
        assert dialled_uid(client) is None
"""


@pytest.mark.process
@needs_second_account
def test_a_peer_behind_a_nat_rule_is_named():
    found = shutil.which("iptables") and shutil.which("ip") and in_namespace(["--net"], REDIRECTED)
    if not found:
        pytest.skip("needs ip, and iptables with NAT")
    assert set(found.split()) == {str(NOBODY)}

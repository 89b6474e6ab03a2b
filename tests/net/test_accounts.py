"""What Linux reports about the account at the other end of a connection."""

import contextlib
import os
import shutil
import socket
import struct
import sys

import pytest

from tests.support.accounts import NOBODY, needs_second_account, socket_of
from tests.support.processes import ROOT, run, wait_until
from tests.support.systems import needs_linux
from txraft.net.accounts import can_name_peers, peer_uid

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


REDIRECTED = """
import os, socket
from tests.support.accounts import NOBODY, socket_of
from txraft.net.accounts import peer_uid

assert os.system("ip link set lo up") == 0
for host, family, tool in ("127.0.0.1", socket.AF_INET, "iptables"), ("::1", socket.AF_INET6, "ip6tables"):
    if os.system(f"{tool} -t nat -A OUTPUT -p tcp --dport 80 -j REDIRECT --to-ports 8080") == 0:
        port, client = socket.create_server((host, 8080), family=family), socket_of(NOBODY, family)
        client.connect((host, 80))
        print(peer_uid(*port.accept()))
"""


@pytest.mark.process
@needs_second_account
def test_a_peer_behind_a_nat_rule_is_named():
    found = shutil.which("iptables") and shutil.which("ip") and in_namespace(["--net"], REDIRECTED)
    if not found:
        pytest.skip("needs ip, and iptables with NAT")
    assert set(found.split()) == {str(NOBODY)}

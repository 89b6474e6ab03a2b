"""Each kind of client with a host name: a slow name server, a dead one, and several addresses."""

from __future__ import annotations

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial, partialmethod

import pytest

from tests.support.each_client import KINDS
from tests.support.name_server import NameServer
from tests.support.processes import wait_until
from tests.support.socket_server import answer, listening
from tests.support.systems import LOOPBACK
from txraft.client.protocol import ClientProtocol
from txraft.errors import Unavailable

pytestmark = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture
def names(monkeypatch):
    names = NameServer(monkeypatch)
    names.names["bank.test"] = ["127.0.0.1"]
    yield names
    names.finish()


@pytest.fixture
def address():
    with listening(answer) as address:
        yield address.replace("127.0.0.1", "bank.test")


@pytest.mark.gate
def test_a_look_up_that_outlasts_its_attempt_serves_a_later_one(kind, names, address, monkeypatch):
    monkeypatch.setattr("txraft.client.connection.CONNECT_S", 0.1)
    attempts, connect = [], ClientProtocol._connect
    monkeypatch.setattr(ClientProtocol, "_connect", lambda *args: attempts.append(None) or connect(*args))
    names.answers.clear()
    with kind(address, 10) as deposit, ThreadPoolExecutor() as pool:
        pool.submit(lambda: (wait_until(lambda: len(attempts) > 1, "another attempt"), names.answers.set()))
        assert deposit() == 1


def test_a_new_connection_uses_the_last_addresses_if_the_name_server_has_died(kind, names, address, monkeypatch):
    monkeypatch.setattr("txraft.net.lookups.SLOW_S", 0.01)
    for _ in range(2):
        with kind(address, 10) as deposit:
            assert deposit() == 1
        names.answers.clear()


def test_a_new_connection_uses_the_last_addresses_if_the_name_seems_unknown(kind, names, address):
    """With `hosts: files dns myhostname`, glibc says so when the name server fails."""
    for _ in range(2):
        with kind(address, 10) as deposit:
            assert deposit() == 1
        names.names["bank.test"] = socket.EAI_NONAME


@pytest.mark.parametrize("host", [f"[fe80::1%{LOOPBACK}]", "bank.test"])
def test_a_link_local_address_keeps_its_interface(kind, host, names, address, monkeypatch):
    """Only root can give an interface such an address, so the connection is diverted."""
    names.names["bank.test"] = [f"fe80::1%{LOOPBACK}"]
    port = int(address.partition(":")[2])
    dialled = []

    def diverted(real, handle, to):
        dialled.append(to)
        return real(handle, ("::ffff:127.0.0.1", port))

    for name in ("connect", "connect_ex"):
        monkeypatch.setattr(socket.socket, name, partialmethod(partial(diverted, getattr(socket.socket, name))))
    with kind(f"{host}:{port}", 10) as deposit:
        assert deposit() == 1
    assert {to[1:] for to in dialled} == {(port, 0, socket.if_nametoindex(LOOPBACK))}


@pytest.mark.gate
def test_a_call_ends_at_its_timeout_and_blames_the_name_server(kind, names, address):
    names.answers.clear()
    with kind(address, 0.1) as deposit, pytest.raises(Unavailable, match=r"name server didn't answer for bank\.test"):
        deposit()
    assert names.asked == ["bank.test"]


@pytest.mark.gate
def test_the_next_address_of_a_name_is_tried_if_the_first_server_is_frozen(kind, names, monkeypatch):
    """Each server has a port of its own here, which a real name server can't tell."""
    accepted = []

    def freeze_first(connection):
        accepted.append(connection)
        if connection.getsockname() != accepted[0].getsockname():
            answer(connection)

    with contextlib.ExitStack() as stack:
        ports = [int(stack.enter_context(listening(freeze_first)).split(":")[1]) for _ in range(3)]
        found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)) for port in ports]
        look_up = socket.getaddrinfo
        monkeypatch.setattr(
            socket,
            "getaddrinfo",
            lambda host, *args, **kwargs: found if ".test" in host else look_up(host, *args, **kwargs),
        )
        deposit = stack.enter_context(kind("bank.test:1", 3))
        assert deposit() == 1
        assert accepted[1].getsockname() != accepted[0].getsockname()

"""Look-ups of host names, with name servers that are healthy, slow or dead."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Any

import pytest
from twisted.internet.error import ConnectionRefusedError as Refused
from twisted.internet.protocol import Factory
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure
from twisted.web.client import URI

from tests.support.name_server import DEADLINE_S, NameServer
from txraft.admin.client.asking import Endpoints
from txraft.net import lookups
from txraft.net.addresses import addresses_to_bind
from txraft.net.connections import CONNECT_S, cannot_connect, dial
from txraft.net.lookups import NameServerSilent, begin_lookup, find_addresses
from txraft.net.probing import probe
from txraft.net.tcp import host_endpoint
from txraft.server.late_addresses import Waiting, require_addresses


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    # On a busy host, a healthy look-up must not count as slow.
    monkeypatch.setattr(lookups, "SLOW_S", DEADLINE_S)
    server = NameServer(monkeypatch)
    server.names["db.test"] = ["10.0.0.1"]
    yield server
    server.finish()


def find(limit_s: float = DEADLINE_S) -> list[str]:
    return [address for address, _ in find_addresses("db.test", 80, limit_s)]


@pytest.mark.parametrize("host", ["10.1.2.3", "::1", "fe80::1%eth0"])
def test_an_ip_address_needs_no_look_up(host: str) -> None:
    lookup = begin_lookup(host, 80)
    assert (lookup.is_done, lookup.addresses()) == (True, [(host, 80)])


def test_a_changed_address_is_used_at_once(dns: NameServer) -> None:
    assert find() == ["10.0.0.1"]
    dns.names["db.test"] = ["10.0.0.2", "10.0.0.3"]
    assert find() == ["10.0.0.2", "10.0.0.3"]


def test_a_patch_of_getaddrinfo_may_answer_by_port(dns: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    pins = {("db.test", 80): [(0, 0, 0, "", ("10.0.0.8", 8080))]}
    monkeypatch.setattr(socket, "getaddrinfo", lambda *address, **_: pins[address])
    assert find_addresses("db.test", 80) == [("10.0.0.8", 8080)]
    with pytest.raises(KeyError):
        find_addresses("db.test", 81)


def test_a_fork_without_hooks_starts_its_own_look_up(dns: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    dns.answers.clear()
    of_parent = begin_lookup("db.test", 80)
    with monkeypatch.context() as patch:
        patch.setattr("os.getpid", lambda: -1)
        assert begin_lookup("db.test", 80) is not of_parent


def test_callers_share_a_look_up_that_hangs_and_learn_the_cause(dns: NameServer) -> None:
    dns.answers.clear()
    for _ in range(3):
        with pytest.raises(NameServerSilent, match=r"^the name server didn't answer for db\.test$"):
            find(0.001)
    dns.finish()
    assert dns.asked == ["db.test"]


def test_the_next_attempt_uses_a_late_result_without_waiting(dns: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    dns.answers.clear()
    with pytest.raises(NameServerSilent):
        find(0.001)
    with monkeypatch.context() as patch:
        patch.setattr(lookups, "SLOW_S", 0)
        dns.finish()
    dns.answers.clear()
    lookup = begin_lookup("db.test", 80)
    assert (lookup.wait_s(5), lookup.addresses()) == (0, [("10.0.0.1", 80)])


def test_a_slow_look_up_leaves_the_last_address_until_it_ends(dns: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    find()
    monkeypatch.setattr(lookups, "SLOW_S", 0.001)
    dns.answers.clear()
    dns.names["db.test"] = ["10.0.0.2"]
    assert find() == ["10.0.0.1"]
    dns.finish()
    dns.answers.clear()
    assert find() == ["10.0.0.2"]


@pytest.mark.parametrize("error", [socket.EAI_AGAIN, socket.EAI_FAIL, socket.EAI_NONAME, socket.EAI_SYSTEM])
def test_a_failed_look_up_leaves_the_last_address(dns: NameServer, error: int) -> None:
    find()
    dns.names["db.test"] = error
    assert [find(), find()] == [["10.0.0.1"]] * 2
    dns.names["db.test"] = ["10.0.0.2"]
    assert find() == ["10.0.0.2"]


def test_a_failed_look_up_leaves_the_newest_address_for_all_ports(dns: NameServer) -> None:
    find()
    dns.names["db.test"] = ["10.0.0.2"]
    find_addresses("db.test", 81)
    del dns.names["db.test"]
    assert find() == ["10.0.0.2"]


def test_a_name_that_never_had_an_address_fails_with_the_reason(dns: NameServer) -> None:
    del dns.names["db.test"]
    with pytest.raises(socket.gaierror, match="not known"):
        find()
    dns.names["db.test"] = socket.EAI_AGAIN
    with pytest.raises(NameServerSilent):
        find()


class Reactor(MemoryReactorClock):
    """Has the system's resolver, but no threads for it."""

    def __init__(self) -> None:
        super().__init__()
        self.nameResolver = type("GAIResolver", (), {})()
        self.from_threads: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self.callFromThread = self.from_threads.put

    def hear_of_look_ups(self) -> None:
        while not self.from_threads.empty():
            self.from_threads.get()()

    def endpoint(self) -> Any:
        return host_endpoint(self, "db.test", 80, 1)

    @property
    def dialled(self) -> list[str]:
        return [client[0] for client in self.tcpClients]


def test_an_attempt_to_dial_blames_the_name_server_and_the_next_one_connects(
    dns: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookups, "SLOW_S", 0)
    reactor, reasons = Reactor(), []
    dns.answers.clear()
    dial(reactor, reactor.endpoint, Factory).addErrback(lambda failure: reasons.append(cannot_connect(failure)))
    reactor.advance(CONNECT_S)
    assert reasons == ["cannot connect: the name server didn't answer for db.test"]
    dns.finish()
    reactor.hear_of_look_ups()
    assert reactor.dialled == []
    dns.answers.clear()
    dial(reactor, reactor.endpoint, Factory)
    assert reactor.dialled == ["10.0.0.1"]


def test_an_endpoint_takes_the_last_address_when_the_look_up_is_overdue(dns: NameServer) -> None:
    find()
    dns.answers.clear()
    reactor = Reactor()
    reactor.endpoint().connect(Factory())
    assert reactor.dialled == []
    reactor.advance(lookups.SLOW_S)
    assert reactor.dialled == ["10.0.0.1"]


def test_an_endpoint_takes_the_last_address_when_the_name_seems_unknown(dns: NameServer) -> None:
    find()
    del dns.names["db.test"]
    dns.answers.clear()
    reactor = Reactor()
    reactor.endpoint().connect(Factory())
    dns.finish()
    reactor.hear_of_look_ups()
    assert reactor.dialled == ["10.0.0.1"]


def test_the_admin_client_stays_with_one_server_while_the_addresses_of_a_name_rotate(dns: NameServer) -> None:
    reactor = Reactor()
    endpoints = Endpoints(reactor)
    for addresses in (["10.0.0.2", "10.0.0.1"], ["10.0.0.1", "10.0.0.2"]):
        dns.names["db.test"] = addresses
        dns.answers.clear()
        endpoints.endpointForURI(URI.fromBytes(b"http://db.test/")).connect(Factory())
        dns.finish()
        reactor.hear_of_look_ups()
    assert reactor.dialled == ["10.0.0.2", "10.0.0.2"]


def test_a_probe_waits_for_a_look_up_that_outlasts_one_attempt(dns: NameServer) -> None:
    reactor, verdicts = Reactor(), []
    dns.answers.clear()
    probe(reactor, reactor.endpoint, None, "db.test:80").addCallback(verdicts.append)
    reactor.advance(CONNECT_S)
    dns.finish()
    reactor.hear_of_look_ups()
    reactor.tcpClients[0][2].clientConnectionFailed(None, Failure(Refused(111)))
    reactor.advance(1)
    assert (verdicts, dns.asked) == (["cannot connect: Connection refused"], ["db.test"])


def test_an_embedded_server_doesnt_block_its_loop_for_a_look_up(
    dns: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("txraft.server.late_addresses.SLOW_S", 0.001)
    dns.names["db.test"], told = ["127.0.0.1"], []
    dns.answers.clear()

    async def repeat(after_s: float, step: Callable[[], None]) -> None:
        dns.finish()
        step()

    asyncio.run(Waiting(told.append, 60).until_async(lambda: require_addresses([("interface", "db.test")]), repeat))
    assert len(told) == 1
    assert addresses_to_bind("db.test", 80) == [(socket.AF_INET, ("127.0.0.1", 80))]


PROGRAM = """
import atexit, os, socket, threading, warnings
from txraft.net.lookups import begin_lookup, find_addresses

parent = os.getpid()

def getaddrinfo(host, port, **options):
    if host == "db.test" and os.getpid() == parent:
        threading.Event().wait()
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", port))]

socket.getaddrinfo = getaddrinfo
begin_lookup("db.test", 1)
warnings.simplefilter("ignore")
if os.fork() == 0:
    print(find_addresses("db.test", 1, 10), flush=True)
    os._exit(0)
os.wait()
atexit.register(lambda: print(find_addresses("other.test", 2, 10)))
"""


def test_a_look_up_that_hangs_holds_up_neither_a_forked_child_nor_the_exit() -> None:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=DEADLINE_S)
    assert output.splitlines() == ["[('10.0.0.1', 1)]", "[('10.0.0.1', 2)]"]

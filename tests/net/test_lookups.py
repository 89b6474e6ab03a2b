"""Look-ups of host names, with name servers that are healthy, slow or dead."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.name_server import DEADLINE_S, NameServer
from txraft.net import lookups
from txraft.net.lookups import NameServerSilent, begin_lookup, find_addresses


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
    lookup = begin_lookup(host)
    assert (lookup.is_done, lookup.addresses(80)) == (True, [(host, 80)])


def test_a_changed_address_is_used_at_once(dns: NameServer) -> None:
    assert find() == ["10.0.0.1"]
    dns.names["db.test"] = ["10.0.0.2", "10.0.0.3"]
    assert find() == ["10.0.0.2", "10.0.0.3"]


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
    lookup = begin_lookup("db.test")
    assert (lookup.wait_s(5), lookup.addresses(80)) == (0, [("10.0.0.1", 80)])


def test_a_slow_look_up_leaves_the_last_address_until_it_ends(dns: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    find()
    monkeypatch.setattr(lookups, "SLOW_S", 0.001)
    dns.answers.clear()
    dns.names["db.test"] = ["10.0.0.2"]
    assert find() == ["10.0.0.1"]
    dns.finish()
    dns.answers.clear()
    assert find() == ["10.0.0.2"]


@pytest.mark.parametrize("error", [socket.EAI_AGAIN, socket.EAI_FAIL])
def test_a_failed_look_up_leaves_the_last_address(dns: NameServer, error: int) -> None:
    find()
    dns.names["db.test"] = error
    assert find() == ["10.0.0.1"]


def test_a_name_that_was_removed_loses_its_address(dns: NameServer) -> None:
    find()
    del dns.names["db.test"]
    with pytest.raises(socket.gaierror, match="not known"):
        find()
    dns.names["db.test"] = socket.EAI_AGAIN
    with pytest.raises(NameServerSilent):
        find()


PROGRAM = """
import atexit, os, socket, threading, warnings
from txraft.net.lookups import begin_lookup, find_addresses

parent = os.getpid()

def getaddrinfo(host, port, **options):
    if host == "db.test" and os.getpid() == parent:
        threading.Event().wait()
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", port))]

socket.getaddrinfo = getaddrinfo
begin_lookup("db.test")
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

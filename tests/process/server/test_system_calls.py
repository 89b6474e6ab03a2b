"""The system calls that one write costs in real servers, counted by strace. A count doesn't depend on the load."""

from __future__ import annotations

import contextlib
import pathlib
import re
import shutil
from collections import Counter

import pytest

from tests.support.processes import ENCRYPTION, converse, started, wait_until
from tests.support.real_servers import Server, start_all, three_servers
from txraft.admin.cli.certs import write_certificates
from txraft.net.client_tls import make_context

pytestmark = [pytest.mark.process, pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")]

WRITES = 60

WAITING = "futex,epoll_wait,epoll_pwait,clock_gettime,gettimeofday"
"""How often threads wait for each other and for the network depends on timing. So these aren't counted."""

PER_WRITE = Counter(fdatasync=1, pwrite64=1, read=1, write=1)
"""Beside the record itself: its sync, zeros ahead of need, and the reactor's waker if the disk seems slow."""

# A heartbeat is a message, too, so there must be few.
SETTINGS = ("heartbeat_rate=500", "min_election_timeout=2000", "max_election_timeout=3000")


def trace(server: Server, stack: contextlib.ExitStack) -> None:
    """Write the calls of a running server to the file `calls`. Its start would take long under strace."""
    directory = server.directory / "strace"
    directory.mkdir()
    options = ["-f", "-o", "../calls", "-s", "300", "-e", f"trace=!{WAITING}", "-p", str(server.process.pid)]
    strace = stack.enter_context(started(["strace", *options], directory))
    said = (directory / "output").read_text
    wait_until(lambda: "attached" in said() or strace.poll() is not None, "strace has attached")
    if "not permitted" in said():
        pytest.skip("this system doesn't let strace attach")


def calls_per_write(server: Server) -> Counter[str]:
    """Return the calls from one record to the next, in a write without timers or other disturbances."""
    calls = (server.directory / "calls").read_text
    wait_until(lambda: re.search("pwrite.*THE-END", calls()), "the last write is in the log")
    writes = [Counter(re.findall(r"^\d+ +(\w+)\(", each, re.M)) for each in re.split("pwrite.*COUNTED", calls())[1:-1]]
    return Counter({name: sorted(each[name] for each in writes)[len(writes) // 4] for name in sum(writes, Counter())})


@pytest.mark.full
@pytest.mark.parametrize("encrypts", [False, True])
def test_a_lone_write_costs_one_sync_and_one_call_for_each_message(tmp_path: pathlib.Path, encrypts: bool) -> None:
    servers = three_servers(tmp_path, *SETTINGS, *(["tls_dir=certs"] if encrypts else []))
    if encrypts:
        write_certificates(str(tmp_path / "certs"), [f"127.0.0.1:{each.rpc_port}" for each in servers], ["alice"])
        for server in servers:
            shutil.copytree(tmp_path / "certs" / f"127.0.0.1:{server.rpc_port}", server.directory / "certs")
            ENCRYPTION[server.client_port] = make_context(str(tmp_path / "certs" / "alice"))
    with contextlib.ExitStack() as stack:
        leader, _ = start_all(servers, stack)
        for server in servers:
            trace(server, stack)
        lines = [*["set a COUNTED"] * WRITES, "set a THE-END"]
        assert [answer[:2] for answer in converse(leader.client_port, lines)] == ["OK"] * len(lines)
        for server in servers:
            # Each follower gets the entry and the notice of its commit, and answers the first.
            sent, received = (5, 3) if server is leader else (1, 2)
            calls = calls_per_write(server)
            assert calls - PER_WRITE - Counter(sendto=sent, recvfrom=received) == {}
            assert calls["fdatasync"] == 1

"""Which connections a server accepts when it has few file descriptors left."""

from __future__ import annotations

import contextlib
import os
import resource

import pytest
from twisted.internet.protocol import Factory, Protocol

from tests.support.memory_links import log_lines
from txraft.net.open_files import LimitedFactory, Peers
from txraft.server.full_ports import FullPorts


def test_clients_are_refused_first_and_other_servers_last(monkeypatch: pytest.MonkeyPatch) -> None:
    ports = {peers: LimitedFactory(Factory.forProtocol(Protocol), peers) for peers in Peers}
    accepted = []
    with contextlib.ExitStack() as stack, log_lines() as lines:
        # So many are in use, and the limit comes closer. Other tests may have left files open.
        for _ in range(50):
            highest = stack.enter_context(open(os.devnull)).fileno()
        for limit in range(highest + 2000, 8, -8):
            monkeypatch.setattr(resource, "getrlimit", lambda _, limit=limit: (limit, limit))
            found = [peers.name for peers, port in ports.items() if port.buildProtocol(None) is not None]
            if found not in accepted[-1:]:
                accepted.append(found)
        monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
        assert all(port.buildProtocol(None) is not None for port in ports.values())
    assert accepted == [["SERVERS", "OPERATORS", "CLIENTS"], ["SERVERS", "OPERATORS"], ["SERVERS"], []]
    assert [line.partition(" while")[0] for line in lines] == [
        "refusing new clients",
        "refusing new operators",
        "refusing new servers",
    ]


def test_the_verdict_gets_a_reason_exactly_when_the_next_client_would_be_refused(monkeypatch) -> None:
    """The descriptor of a refused connection is free again, but doesn't suffice for the next one."""
    port, seen = LimitedFactory(Factory.forProtocol(Protocol), Peers.CLIENTS), set()
    # The port looks at the second free descriptor, which other tests' open files can put far from the first.
    with open(os.devnull), open(os.devnull) as file:
        lowest = file.fileno()
    for limit in range(lowest + 1, 2 * lowest + 200):
        monkeypatch.setattr(resource, "getrlimit", lambda _, limit=limit: (limit, limit))
        codes = [reason.code for reason in FullPorts([]).reasons()]
        with open(os.devnull):
            is_refused = port.buildProtocol(None) is None
        assert codes == ["open_files"] * is_refused
        seen.add(is_refused)
    assert seen == {True, False}

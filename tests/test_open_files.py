"""Which connections a server accepts when it has few file descriptors left."""

from __future__ import annotations

import contextlib
import os
import resource

import pytest
from twisted.internet.protocol import Factory, Protocol

from tests.support.memory_links import log_lines
from txraft.net.open_files import LimitedFactory, Peers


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

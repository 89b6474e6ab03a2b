"""Clients leave a real leader that is frozen, but don't carry a blocking query from server to server."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.blocker import MARK, Blocker
from tests.support.client_bank import Bank
from tests.support.each_client import KINDS, blocking
from tests.support.processes import DEADLINE_S
from tests.support.real_servers import last_term_as_leader, three_servers
from txraft.client import connect, watch
from txraft.client.connection import SILENCE_S

pytestmark = [pytest.mark.process, pytest.mark.full]


def addresses(servers):
    return ",".join(f"127.0.0.1:{server.client_port}" for server in servers)


def test_old_and_new_connections_are_served_while_the_leader_is_frozen(tmp_path, stack, monkeypatch):
    servers = three_servers(tmp_path, "state_machine=tests.support.client_bank:Bank", port_key="client_port")
    for server in servers:
        server.start(stack)
    # Only a witness can make a client move now.
    monkeypatch.setattr("txraft.client.connection.SILENCE_S", 10 * DEADLINE_S)
    stack.enter_context(blocking(addresses(servers), DEADLINE_S))()
    leader = max(servers, key=last_term_as_leader)
    clients = [stack.enter_context(kind(addresses([leader]), DEADLINE_S)) for kind in KINDS]
    assert [deposit() for deposit in clients] == [*range(2, 2 + len(KINDS))]
    balances = watch(stack.enter_context(connect(Bank, addresses([leader]))).balance, "ann")
    before = next(balances)
    # A new client begins with the first of these.
    monkeypatch.setattr("random.Random.shuffle", lambda self, items: None)
    in_order = addresses(sorted(servers, key=lambda each: each is not leader))
    clients += [stack.enter_context(kind(in_order, DEADLINE_S)) for kind in KINDS]
    leader.process.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(len(clients)) as pool:
        totals = [*pool.map(lambda deposit: deposit(), clients)]
    assert sorted(totals) == [*range(before + 1, before + 1 + len(clients))]
    assert next(balances) == max(totals)
    balances.close()


def test_a_query_that_blocks_its_server_runs_at_most_twice_and_is_answered(tmp_path, stack):
    lines = "state_machine=tests.support.blocker:Blocker", "min_election_timeout=500", "max_election_timeout=800"
    servers = three_servers(tmp_path, *lines, port_key="client_port")
    for server in servers:
        server.start(stack)
    client = stack.enter_context(connect(Blocker, addresses(servers), DEADLINE_S))
    assert client.add() == 1
    # This outlasts `SILENCE_S`, so the client has a reason to leave each server, whichever wins the election.
    assert client.block(SILENCE_S + 1) == 1
    for server in servers:
        # A server that still had the query to read would run it before this one.
        assert stack.enter_context(connect(Blocker, addresses([server]), DEADLINE_S)).add() > 1
    assert sum((server.directory / "output").read_text().count(MARK) for server in servers) in (1, 2)

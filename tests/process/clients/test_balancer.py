"""All kinds of clients behind HAProxy, with the manual's configuration. They can't reach the servers' own addresses."""

from __future__ import annotations

import signal
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.balancer import ADDRESS, Balanced, manual_configuration, why_not_possible
from tests.support.each_client import KINDS
from tests.support.processes import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.cold]


@pytest.mark.full
def test_clients_need_only_the_balancer_when_it_closes_their_connections_and_the_leader_freezes(
    tmp_path, stack, monkeypatch
):
    if reason := why_not_possible():
        pytest.skip(reason)
    site = Balanced(tmp_path, stack, manual_configuration(), "state_machine=tests.support.client_bank:Bank")
    with pytest.raises(TimeoutError):
        socket.create_connection((site.hosts.address(1), 29921), timeout=0.1)
    # No timeout rescues a client that waits for a server's own address, or for the frozen server.
    for name in ("CONNECT_S", "SILENCE_S"):
        monkeypatch.setattr(f"txraft.client.connection.{name}", 10 * DEADLINE_S)
    # The balancer takes the servers in turn, so each kind has a client at the leader.
    clients = [stack.enter_context(kind(ADDRESS, DEADLINE_S)) for kind in KINDS for _ in range(3)]
    totals = [deposit() for deposit in clients]
    site.restart_balancer()
    totals += [deposit() for deposit in clients]
    site.processes[site.leader()].send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(len(clients)) as pool:
        totals += pool.map(lambda deposit: deposit(), clients)
    assert sorted(totals) == [*range(1, 3 * len(clients) + 1)]

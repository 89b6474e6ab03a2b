"""`examples/counter` on a simulated cluster. People copy this example, so its answers must be right."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.testing import StringTransport

from tests.support.processes import ROOT
from txraft.testing.world.cluster import Cluster


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function that sends bytes on a new connection to the leader, and returns the lines of the reply."""
    monkeypatch.syspath_prepend(str(ROOT / "examples" / "counter"))
    from txraft_counter.machine import Counter
    from txraft_counter.server import CounterProtocol

    cluster = Cluster(machine=Counter)
    cluster.start()
    leader = cluster.elect()

    def send(data: bytes, count: int) -> list[str]:
        transport, protocol = StringTransport(), CounterProtocol(leader)
        protocol.makeConnection(transport)
        protocol.dataReceived(data)
        assert cluster.run_until(lambda: transport.value().count(b"\n") == count), transport.value()
        return transport.value().decode().splitlines()

    return send


def test_answers_come_in_the_order_of_the_lines(client: Any) -> None:
    assert client(b"20\n?\n22\n?\nmany\n?\n", 6) == ["20", "20", "42", "42", "expected a number or ?", "42"]


def test_a_long_pipeline_is_answered_line_by_line(client: Any) -> None:
    assert client(b"1\n" * 300, 300) == [str(number) for number in range(1, 301)]

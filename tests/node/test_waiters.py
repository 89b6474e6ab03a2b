"""Requests whose outcome goes to a front end's own object, and not to a Deferred."""

from __future__ import annotations

from typing import Any

import pytest

from txraft.errors import CommandTooLarge, OutcomeUnknown
from txraft.node import RaftNode
from txraft.sessions.table import SessionCommand
from txraft.testing.world.cluster import Cluster


class Noting:
    def __init__(self) -> None:
        self.outcomes: list[Any] = []
        self.callback = self.errback = self.outcomes.append


def started() -> tuple[Cluster, RaftNode, RaftNode]:
    """Return a cluster, its leader and a follower."""
    cluster = Cluster(seed=1)
    cluster.start()
    leader = cluster.elect()
    cluster.run(0.5)
    return cluster, leader, next(node for node in cluster.running() if node is not leader)


def test_a_waiter_gets_what_a_deferred_gets_on_every_server():
    cluster, *nodes = started()
    for node in nodes:
        written, read, expected = Noting(), Noting(), Noting()
        node.submit(b"x", written)
        assert cluster.run_until(lambda: written.outcomes, 1)  # noqa: B023
        node.submit_read(b"", read)
        node.read(b"").addCallback(expected.callback)
        cluster.run(0.1)
        assert not isinstance(written.outcomes[0], Exception)
        assert (len(written.outcomes), len(read.outcomes), read.outcomes) == (1, 1, expected.outcomes)


def test_a_refusal_is_raised_and_counted_and_reaches_no_waiter():
    cluster, leader, _ = started()
    waiter, long = Noting(), bytes(leader.settings.max_command_bytes + 1)
    for submit in (leader.submit, leader.submit_read):
        with pytest.raises(CommandTooLarge):
            submit(long, waiter)
    cluster.run(0.1)
    assert (waiter.outcomes, leader.meters.refused, leader.meters.reads_refused) == ([], 1, 1)


def test_a_waiter_that_raises_stops_neither_the_server_nor_the_next_answer(monkeypatch):
    cluster, leader, _ = started()
    broken, sound, logged = Noting(), Noting(), []
    broken.callback = lambda result: 1 / 0
    monkeypatch.setattr("txraft.node.requests.waiters._log.observer", logged.append)
    leader.submit(b"x", broken)
    leader.submit(b"y", sound)
    assert cluster.run_until(lambda: sound.outcomes, 1)
    assert (leader.failure, [event["log_failure"].type for event in logged]) == (None, [ZeroDivisionError])


def test_an_entry_of_a_session_is_repeated_when_its_leader_is_deposed():
    cluster, leader, _ = started()
    opened, plain, repeated = Noting(), Noting(), Noting()
    leader.open_session().addCallback(opened.callback)
    assert cluster.run_until(lambda: opened.outcomes, 1)
    own = leader.settings.server_id
    cluster.network.partition([own], [other for other in cluster.servers if other != own])
    leader.submit(b"x", plain)
    leader.submit_in_session(SessionCommand.of(opened.outcomes[0].id, 1, 1, b"y").encode(), 1, repeated)
    assert cluster.run_until(lambda: plain.outcomes, 2)
    assert (type(plain.outcomes[0]), repeated.outcomes) == (OutcomeUnknown, [])
    cluster.network.heal()
    assert cluster.run_until(lambda: repeated.outcomes, 4)
    assert isinstance(repeated.outcomes[0], int)

"""Reads through the Redis port of a simulated cluster, at the moment when a key is due but no entry says so yet."""

from __future__ import annotations

import pytest

from tests.support.kv import Client, resp
from txraft.frontend import ConnectionLimits, Host
from txraft.kv.server.connection import Context
from txraft.kv.server.pipeline import EXPIRY_WAIT_S
from txraft.kv.server.service import listen
from txraft.kv.store.commands import Limits
from txraft.kv.store.entries import Op, Query, pack_fields
from txraft.kv.store.machine import KeyValueMachine
from txraft.node import RaftNode
from txraft.testing.world.cluster import Cluster

NULL, ONE, ONLY_B = b"$-1\r\n", b"$1\r\n1\r\n", b"*1\r\n$1\r\nb\r\n"
SCRIPT = "return redis.call('get', KEYS[1] or 'a')"


class Store:
    """A cluster with the key `b`, and with `a`, which has just become due. The leader's own timer never fires."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, on_leader: bool = True, **settings) -> None:
        monkeypatch.setattr("txraft.node.loop.check_timer", lambda raft, state: None)
        self.cluster = cluster = Cluster(machine=KeyValueMachine, **settings)
        cluster.start()
        self.leader = cluster.elect()
        cluster.run(2)
        self.connect(next(node for node in cluster.running() if (node is self.leader) == on_leader))
        self.ask(resp("SCRIPT", "LOAD", SCRIPT) + resp("SET", "b", 1) + resp("SET", "a", 1, "PX", 5000))
        cluster.run(5.01)

    def connect(self, node: RaftNode) -> None:
        host, machine = Host(node, self.cluster.clock), self.cluster.servers[node.settings.server_id].machine
        host.logins.is_ready, machine.read_elapsed_ms = True, host.elapsed_ms
        factory = listen(Context(host, machine, Limits(1024, 4096)), ConnectionLimits(connections=9), "127.0.0.1")
        self.client = Client(factory)

    def ask(self, requests: bytes, seconds: float = 0.5) -> bytes:
        replies = self.client.send(requests)
        assert self.cluster.run_until(lambda: not self.client.protocol.pending, seconds)
        return replies + self.client.received()

    def restart_all(self) -> None:
        for server_id in self.cluster.ids:
            self.cluster.crash(server_id)
        self.cluster.start()
        self.connect(self.cluster.elect())


@pytest.mark.gate
@pytest.mark.parametrize("on_leader", [True, False])
def test_a_key_that_a_client_has_seen_expire_stays_gone_after_a_crash(monkeypatch, on_leader: bool) -> None:
    store = Store(monkeypatch, on_leader)
    assert store.ask(resp("GET", "a")) == NULL
    store.restart_all()
    assert store.ask(resp("GET", "a")) == NULL


@pytest.mark.gate
@pytest.mark.parametrize(
    ("requests", "replies"),
    [
        (resp("MGET", "b", "a"), b"*2\r\n" + ONE + NULL),
        (resp("EXISTS", "a", "b"), b":1\r\n"),
        (resp("STRLEN", "a"), b":0\r\n"),
        (resp("TYPE", "a"), b"+none\r\n"),
        (resp("TTL", "a"), b":-2\r\n"),
        (resp("ZRANGE", "a", 0, -1), b"*0\r\n"),
        (resp("DBSIZE"), b":1\r\n"),
        (resp("KEYS", "*"), ONLY_B),
        (resp("SCAN", 0), b"*2\r\n$1\r\n0\r\n" + ONLY_B),
        (resp("RANDOMKEY"), b"$1\r\nb\r\n"),
        (resp("EVAL_RO", SCRIPT, 1, "a"), NULL),
        (resp("EVAL_RO", SCRIPT, 0), NULL),
        (resp("MULTI") + resp("GET", "a") + resp("EXEC"), b"+OK\r\n+QUEUED\r\n*1\r\n" + NULL),
        (resp("GET", "b") + resp("GET", "a") * 50 + resp("DBSIZE") * 50, ONE + NULL * 50 + b":1\r\n" * 50),
    ],
    ids=lambda data: data.split()[2].decode() if data.count(b"\n") > 2 else "",
)
def test_each_read_of_a_due_key_waits_for_one_entry(monkeypatch, requests: bytes, replies: bytes) -> None:
    store = Store(monkeypatch)
    index = store.leader.status().applied_index
    assert store.ask(requests) == replies
    assert store.leader.status().applied_index == index + 1


def test_a_watched_key_that_is_due_aborts_a_transaction_that_only_reads(monkeypatch) -> None:
    store = Store(monkeypatch)
    store.ask(resp("SET", "a", 1, "PX", 100) + resp("WATCH", "a"))
    store.cluster.run(0.11)
    assert store.ask(resp("MULTI") + resp("GET", "b") + resp("EXEC")).endswith(b"*-1\r\n")


def test_reads_of_other_keys_wait_for_no_entry(monkeypatch) -> None:
    store = Store(monkeypatch)
    index = store.leader.status().applied_index
    assert store.ask(resp("GET", "b")) == ONE
    others = resp("MGET", "b") + resp("TTL", "b")
    assert store.ask(others) == b"*1\r\n" + ONE + b":-1\r\n"
    assert store.ask(resp("MULTI") + resp("GET", "b") + resp("EXEC")).endswith(ONE)
    assert store.leader.status().applied_index == index


def test_with_a_lease_a_single_read_is_answered_as_it_arrives_unless_its_key_is_due(monkeypatch) -> None:
    store = Store(monkeypatch, read_lease=100)
    store.leader.catch_up()
    store.cluster.run(0.01)
    assert [store.client.send(resp("GET", key)) for key in "bcb"] == [ONE, NULL, ONE]
    assert store.client.send(resp("GET", "a")) == b""
    assert store.ask(resp("GET", "b")) == NULL + ONE


def test_a_later_read_does_not_overtake_one_that_waits(monkeypatch) -> None:
    store = Store(monkeypatch)
    store.client.send(resp("MGET", "a", "b"))
    store.leader.propose(bytes([Op.FLUSH]))
    assert store.ask(resp("GET", "b")) == b"*2\r\n" + NULL + NULL + NULL


@pytest.mark.parametrize("trouble", ["refused", "never committed"])
def test_without_the_entry_reads_go_by_the_servers_clock_and_wait_only_once(monkeypatch, trouble: str) -> None:
    store = Store(monkeypatch)
    if trouble == "refused":
        monkeypatch.setattr(store.leader._disk_space, "update", lambda raft: None)
        store.leader._disk_space.problem = "no space"
    else:
        store.leader._server.must_not_append = True
    requests = resp("GET", "b") + resp("GET", "a") + resp("DBSIZE") + resp("TTL", "b")
    assert store.ask(requests, EXPIRY_WAIT_S + 0.1) == ONE + NULL + b":1\r\n:-1\r\n"
    assert store.ask(resp("KEYS", "*"), 0.05) == ONLY_B


@pytest.mark.gate
@pytest.mark.parametrize("tells_time", [False, True])
def test_a_command_after_such_a_read_sees_the_time_of_the_log(monkeypatch, tells_time: bool) -> None:
    store = Store(monkeypatch)
    machine, raft = store.cluster.servers[store.leader.settings.server_id].machine, store.leader.raft
    machine.uses_own_clock = True
    assert machine.query(bytes([Query.GET]) + b"a") is None
    if tells_time:
        machine.advance(raft.applied_index + 1, raft.log.last_time_ms, raft.log.last_elapsed_ms)
    assert machine.apply(raft.applied_index + 1, [pack_fields(Op.DELETE, [b"a"])], raft.log.last_time_ms) == [1]
    assert not machine.uses_own_clock

"""The state has a size and a limit, which are the same on every server."""

from __future__ import annotations

import random

import pytest

from tests.support.kv import Server, resp
from txraft.errors import ConfigError
from txraft.frontend import Host
from txraft.kv.options import parse_options
from txraft.kv.plugin import KeyValuePlugin
from txraft.kv.server.upkeep import Upkeep
from txraft.kv.store.capacity import DEFAULT_MAX_BYTES, hard_limit
from txraft.kv.store.entries import Op, pack_limit, pack_set
from txraft.kv.store.machine import CORRUPT, KeyValueMachine
from txraft.testing.world.cluster import Cluster

OOM = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n"
UPGRADE = bytes([Op.UPGRADE, 3])


def restored(machine):
    other = KeyValueMachine()
    other.restore(machine.snapshot())
    return other


@pytest.fixture
def full():
    """A server that is above its limit, and a client."""
    server = Server()
    server.node.pass_time(0)
    client = server.connect()
    client.send(b"SET k 1\r\nHSET h a 1\r\nSADD s a b\r\nZADD z 1 a\r\nSET big %b PX 50\r\n" % (b"x" * 4000))
    server.node.propose(pack_limit(server.machine.used_bytes - 2000))
    return server, client


@pytest.mark.gate
def test_the_size_is_that_of_a_server_that_has_restored_a_snapshot():
    plugin, rng, machine = KeyValuePlugin(), random.Random(1), KeyValueMachine()
    machine.apply(1, [UPGRADE], 0)
    for index in range(2, 1500):
        machine.advance(index, index * 20, index * 20)
        machine.apply(index, [plugin.command(rng)], index * 20)
        if index % 100 == 0:
            machine.image()
        other = restored(machine)
        assert (other.used_bytes, other.max_bytes) == (machine.used_bytes, machine.max_bytes), index


GROWING = """
SET n 1 | SET k 2 XX | SET n 1 EX 9 | SET n 1 KEEPTTL | SETNX n 1 | SETEX n 9 1 | MSET n 1 | MSETNX n 1 | INCR k
APPEND k 1 | GETSET k 2 | SETRANGE k 9 x | INCRBYFLOAT k 1 | COPY h n | HSET h b 1 | HMSET h b 1 | HSETNX h b 1
HINCRBY h b 1 | HINCRBYFLOAT h b 1 | SADD s c | SUNIONSTORE n s | SINTERSTORE n s | SDIFFSTORE n s | ZADD z 1 b
ZINCRBY z 1 b
"""


def test_above_the_limit_nothing_adds_data(full):
    server, client = full
    before = server.machine.used_bytes
    for line in GROWING.strip().replace("\n", " | ").split(" | "):
        assert client.ask(*line.split()) == OOM, line
    assert server.machine.used_bytes == before


@pytest.mark.parametrize(
    "line", ["GET k", "DEL k", "GETDEL k", "HDEL h a", "SPOP s", "ZPOPMIN z", "EXPIRE k 9", "RENAME k n", "FLUSHALL"]
)
def test_above_the_limit_reads_and_deletions_go_on(full, line):
    assert not full[1].ask(*line.split()).startswith(b"-")


def test_writes_go_on_when_a_key_has_expired(full):
    server, client = full
    server.node.pass_time(50)
    assert client.ask("SET", "n", "1") == b"+OK\r\n"


def test_a_transaction_is_refused_or_applied_as_a_whole(full):
    _, client = full
    client.send(b"MULTI\r\nDEL k\r\nSET n 1\r\n")
    assert client.ask("EXEC") == b"-EXECABORT Transaction discarded because of: " + OOM[1:]
    assert client.send(b"MULTI\r\nGET k\r\nDEL big\r\nEXEC\r\n").endswith(b"*2\r\n$1\r\n1\r\n:1\r\n")
    client.send(resp("MULTI") + resp("SET", "a", "x" * 4000) + resp("SET", "b", "x" * 4000))
    assert client.ask("EXEC") == b"*2\r\n+OK\r\n+OK\r\n"
    assert client.ask("SET", "c", "1") == OOM


def test_a_script_is_judged_at_its_first_write(full):
    _, client = full
    assert client.ask("EVAL", "return redis.call('get', 'k')", 0) == b"$1\r\n1\r\n"
    assert client.ask("EVAL", "return redis.call('set', 'n', 1)", 0).startswith(OOM[:-3])
    assert client.ask("EVAL", "redis.call('del', 'k') return redis.call('set', 'n', 1)", 0) == b"+OK\r\n"


def test_scripts_that_begin_with_a_deletion_have_a_bound_too(full):
    server, client = full
    script = "redis.call('del', 'none') for i = 1, 50 do redis.call('setrange', ARGV[1] .. i, 4000, 'x') end"
    replies = [client.ask("EVAL", script, 0, f"{number}:") for number in range(10)]
    assert replies[-1].startswith(OOM[:-3])
    assert server.machine.used_bytes < hard_limit(server.machine.max_bytes) + 50 * 4200


@pytest.mark.parametrize(
    ("log", "limit"), [([], DEFAULT_MAX_BYTES), ([pack_set(b"a", b"1")], 0), ([bytes([Op.UPGRADE, 2])], 0)]
)
def test_only_a_new_cluster_gets_the_default(log, limit):
    machine = KeyValueMachine()
    machine.apply(1, [*log, UPGRADE], 0)
    assert machine.max_bytes == restored(machine).max_bytes == limit


def test_version_2_skips_the_limit_as_its_servers_do():
    results = KeyValueMachine().apply(1, [bytes([Op.UPGRADE, 2]), pack_limit(1), *[pack_set(b"a", b"1")] * 2], 0)
    assert results == [True, CORRUPT, True, True]


def test_the_key_may_be_empty_or_0_but_not_tiny():
    for text, value in (("", None), ("0", 0), ("1 MiB", 1 << 20)):
        assert parse_options({"kv_max_state_bytes": text}).max_state_bytes == value
    with pytest.raises(ConfigError, match=r"kv_max_state_bytes=2 is too small .* write the unit"):
        parse_options({"kv_max_state_bytes": "2"})


def test_the_limit_of_the_leader_counts_and_why_warns():
    cluster = Cluster(machine_of=lambda server_id: KeyValueMachine())
    cluster.start()
    cluster.run(2)
    leader = next(node for node in cluster.running() if node.status().role == "leader")
    follower = next(node for node in cluster.running() if node is not leader)
    for node, limit in ((leader, 10_000), (follower, 20_000)):
        Upkeep(Host(node, node._clock), cluster.servers[node.settings.server_id].machine, limit).startService()
    leader.propose(pack_set(b"a", bytes(7000)))
    cluster.run(1)
    assert {server.machine.max_bytes for server in cluster.servers.values()} == {10_000}
    assert leader.status().waiting_for == ()
    [differs] = follower.status().waiting_for
    assert "has kv_max_state_bytes=20000, but the cluster uses 10000" in differs
    leader.propose(pack_set(b"b", bytes(800)))
    cluster.run(1)
    [warning] = leader.status().waiting_for
    assert "8102 bytes, 81 % of kv_max_state_bytes=10000" in warning

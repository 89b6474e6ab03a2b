"""Keyspace notifications: the messages are those of a real Redis, and a subscriber misses none."""

from __future__ import annotations

import pathlib
import random
import shutil
import socket

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.support.kv import Server, resp
from tests.support.real_redis import redis_server
from tests.support.redis_replies import Reply, parse
from txraft.errors import NotLeader
from txraft.frontend import ConnectionLimits
from txraft.kv.plugin import KeyValuePlugin
from txraft.kv.store.commands import Limits
from txraft.kv.store.entries import pack_set
from txraft.kv.store.machine import KeyValueMachine

COMMANDS = """
SET a 1 | SET a 1 XX GET | SET a 1 NX | SET a 1 EX 100 | SET a 2 KEEPTTL | SETNX a 1 | SETNX b 1 | SETEX a 100 1
PSETEX a 100000 1 | GETSET a 5 | GETEX a | GETEX a EX 100 | GETEX a PERSIST | GETEX a PERSIST | GETEX a PXAT 1000
MSET a 1 a 2 b 3 | MSETNX a 1 c 2 | MSETNX c 1 d 2 | INCR a | DECRBY a 3 | INCRBYFLOAT a 1.5 | APPEND a x | APPEND a ''
SETRANGE a 1 zz | SETRANGE a 1 '' | GETDEL a | GETDEL a | INCR a | DEL a b none | UNLINK c d
SET a 1 | EXPIRE a 100 | EXPIRE a 100 NX | PERSIST a | PERSIST a | PEXPIREAT a 99999999999999 | EXPIRE a -1 | EXPIRE a 5
SET a 1 | RENAME a a | RENAME a b | RENAME a b | SET a 2 EX 100 | RENAMENX a b | RENAME a b | COPY b c | COPY b c
COPY b c REPLACE | COPY none c | INCR b | LPOP b | HSET b f 1 | FLUSHALL | DBSIZE
HSET h a 1 b 2 | HSET h a 1 | HMSET h a 2 | HSETNX h a 1 | HSETNX h c 1 | HINCRBY h a 0 | HINCRBYFLOAT h a 1.5
HDEL h none | HDEL h a none | HDEL h b c | SADD s 1 2 3 | SADD s 1 | SREM s 4 | SREM s 1 | SMOVE s t 2 | SMOVE s t 3
SMOVE s t 3 | SMOVE t t 2 | SPOP t 0 | SPOP t 5 | SADD s 1 | SPOP s | SADD s 1 2 | SADD t 2 3 | SUNIONSTORE u s t
SINTERSTORE u s t | SDIFFSTORE u s t | SDIFFSTORE u s s | SDIFFSTORE u s s
ZADD z 1 a 2 b | ZADD z 1 a | ZADD z XX 1 c | ZADD z CH 2 a | ZADD z INCR 1 a | ZADD z INCR 0 a | ZINCRBY z 2 a
ZREM z c | ZREM z a | ZPOPMIN z 0 | ZPOPMIN z | ZADD z 1 a 2 b 3 c 4 d 5 e 6 f | ZPOPMAX z | ZREMRANGEBYRANK z 0 0
ZREMRANGEBYSCORE z 2 2 | ZREMRANGEBYSCORE z 2 2 | ZREMRANGEBYLEX z - [c | ZREMRANGEBYRANK z 0 -1
MULTI ; SET a 1 ; HSET a b 1 ; DEL a ; EXEC | WATCH a ; MULTI ; SET a 1 ; DISCARD
""".replace("\n", "|").split("|")

SUBSCRIBER = [
    "SUBSCRIBE __keyspace@0__:a __keyevent@0__:del",
    "SUBSCRIBE __keyspace@0__:a",
    "PSUBSCRIBE __keyspace@0__:*",
    "PING",
    "PING x",
    "UNSUBSCRIBE __keyspace@0__:a __keyspace@0__:none",
    "UNSUBSCRIBE",
    "UNSUBSCRIBE",
    "SUBSCRIBE",
    "PUNSUBSCRIBE",
    "PUNSUBSCRIBE",
    "PING",
    "SUBSCRIBE __keyspace@0__:a",
    "GET a",
    "HELLO 3",
    "RESET",
    "GET a",
]

REDIS = pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs Debian's package redis")


def words(line: str) -> list[str]:
    return ["" if part == "''" else part for part in line.split()]


def replies(data: bytes) -> list[Reply]:
    """Return all replies and messages. A message of RESP3 gets the type of an array, and `>` before it."""
    found, at = [], 0
    while at < len(data):
        kind = chr(data[at])
        reply, at = parse(data[:at] + b"*" + data[at + 1 :] if kind == ">" else data, at)
        found.append((kind, reply[1]))
    return found


class RedisClient:
    """A connection to a real Redis."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=30)

    def send(self, request: bytes) -> bytes:
        """Return what Redis sends up to the reply to a last PING."""
        received = b""
        self._socket.sendall(request + resp("PING", "the-end"))
        while b"the-end\r\n" not in received:
            received += self._socket.recv(1 << 16)
        return received

    def close(self) -> None:
        self._socket.close()


class Subscribed:
    """A kv server with a subscriber, and another client."""

    def __init__(self, server: Server, *subscribing: str, protocol: int = 2) -> None:
        self.server = server
        self.writer, self.subscriber = server.connect(), server.connect()
        self.subscriber.ask("HELLO", protocol)
        self.greeting = self.subscriber.ask(*subscribing) if subscribing else b""

    def messages_after(self, *arguments: str | int) -> bytes:
        """Return the messages for a command."""
        self.writer.ask(*arguments)
        return self.messages()

    def messages(self) -> bytes:
        self.server.clock.advance(0)
        return self.subscriber.received()


@pytest.mark.full
@pytest.mark.process
@REDIS
@pytest.mark.parametrize("protocol", [2, 3])
def test_the_messages_are_those_of_redis(tmp_path: pathlib.Path, protocol: int) -> None:
    subscribing = resp("HELLO", protocol) + resp("PSUBSCRIBE", "__key*__:*") + resp("SUBSCRIBE", "__keyspace@0__:a")
    pair = Subscribed(Server())
    pair.server.node.pass_time(10**12)
    with redis_server(tmp_path) as port:
        redis, writer = RedisClient(port), RedisClient(port)
        writer.send(resp("CONFIG", "SET", "notify-keyspace-events", "KEA"))
        redis.send(subscribing)
        pair.subscriber.send(subscribing)
        for line in filter(None, map(str.strip, COMMANDS)):
            request = b"".join(resp(*words(command)) for command in line.split(";"))
            writer.send(request)
            pair.writer.send(request)
            expected = replies(redis.send(b""))[:-1]
            assert replies(pair.messages()) == expected, line
        redis.close()
        writer.close()


@pytest.mark.process
@REDIS
@pytest.mark.parametrize("protocol", [2, 3])
def test_the_replies_to_subscribers_are_those_of_redis(tmp_path: pathlib.Path, protocol: int) -> None:
    with redis_server(tmp_path) as port:
        redis, client = RedisClient(port), Server().connect()
        for request in (["HELLO", str(protocol)], *map(words, SUBSCRIBER)):
            expected = redis.send(resp(*request))
            found = client.send(resp(*request) + resp("PING", "the-end"))
            if request[0] != "HELLO" or expected.startswith(b"-"):
                assert found == expected, request
        redis.close()


class SubscribingTests(SynchronousTestCase):
    def test_a_subscription_begins_when_the_server_has_caught_up(self) -> None:
        """Otherwise, a server that has just started would send messages for old entries."""
        pair = Subscribed(Server(is_immediate=False), "SUBSCRIBE", "__keyspace@0__:a")
        machine, node = pair.server.machine, pair.server.node
        self.assertEqual(pair.greeting, b"")
        machine.apply(1, [pack_set(b"a", b"old")], 0)
        self.assertEqual(pair.messages(), b"")
        node.answer()
        self.assertEqual(pair.subscriber.received(), b"*3\r\n$9\r\nsubscribe\r\n$16\r\n__keyspace@0__:a\r\n:1\r\n")
        pair.writer.ask("SET", "a", "new")
        node.answer()
        self.assertIn(b"set", pair.messages())

    def test_a_server_that_cannot_catch_up_disconnects_the_subscriber(self) -> None:
        server = Server()
        server.node.refusal = NotLeader(None, "", "")
        client = server.connect()
        self.assertTrue(client.ask("SUBSCRIBE", "__keyspace@0__:a").startswith(b"-CLUSTERDOWN "))
        self.assertTrue(client.transport.disconnecting)

    def test_a_server_that_gets_a_snapshot_disconnects_subscribers(self) -> None:
        """It has skipped changes, and can't tell which."""
        pair = Subscribed(Server(), "SUBSCRIBE", "__keyspace@0__:a")
        pair.server.machine.restore(KeyValueMachine().snapshot())
        pair.server.clock.advance(0)
        self.assertTrue(pair.subscriber.transport.disconnected or pair.subscriber.transport.disconnecting)
        self.assertFalse(pair.writer.transport.disconnecting)

    def test_a_quarantined_server_disconnects_subscribers_instead_of_telling_them(self) -> None:
        pair = Subscribed(Server(), "SUBSCRIBE", "__keyspace@0__:a")
        pair.server.node.inspector.is_quarantined = True
        pair.writer.ask("SET", "a", "1")
        self.assertEqual(pair.messages(), b"")
        self.assertTrue(pair.subscriber.transport.disconnected or pair.subscriber.transport.disconnecting)

    def test_expired_keys_have_messages(self) -> None:
        pair = Subscribed(Server(), "SUBSCRIBE", "__keyevent@0__:expired")
        pair.writer.ask("SET", "a", "1", "PX", "50")
        pair.server.node.pass_time(10)
        self.assertEqual(pair.messages(), b"")
        pair.server.node.pass_time(100)
        self.assertTrue(pair.messages().endswith(b"expired\r\n$1\r\na\r\n"))

    def test_messages_come_after_the_replies_to_earlier_requests(self) -> None:
        pair = Subscribed(Server(is_immediate=False), protocol=3)
        pair.subscriber.send(resp("PSUBSCRIBE", "__keyspace*"))
        pair.server.node.answer()
        pair.subscriber.received()
        pair.subscriber.send(resp("SET", "a", "1") + resp("PING") + resp("GET", "a") + resp("PING"))
        pair.server.node.answer(1)
        pair.server.clock.advance(0)
        self.assertEqual(pair.subscriber.received(), b"+OK\r\n+PONG\r\n")
        pair.subscriber.send(resp("PING"))
        pair.server.node.answer()
        text = pair.subscriber.received()
        self.assertEqual([kind for kind, _ in replies(text)], ["$", "+", ">", "+"])

    def test_nobody_is_told_after_the_last_subscriber_has_left(self) -> None:
        for leave in (["UNSUBSCRIBE"], ["RESET"], ["QUIT"]):
            pair = Subscribed(Server(), "SUBSCRIBE", "__keyspace@0__:a")
            self.assertIsNotNone(pair.server.machine.notify)
            pair.subscriber.ask(*leave)
            if leave == ["QUIT"]:
                pair.subscriber.protocol.connectionLost()
            self.assertIsNone(pair.server.machine.notify)

    def test_a_subscriber_that_reads_nothing_is_disconnected(self) -> None:
        pair = Subscribed(Server(bounds=ConnectionLimits(1 << 16, 10000, 1 << 20, 1000)), "PSUBSCRIBE", "*")
        pair.subscriber.protocol.pauseProducing()
        for _ in range(20):
            self.assertEqual(pair.messages_after("SET", "a", "1"), b"")
        self.assertTrue(pair.subscriber.transport.disconnecting)

    def test_all_changes_of_a_pipeline_have_messages_in_order(self) -> None:
        pair = Subscribed(Server(), "SUBSCRIBE", "__keyevent@0__:set")
        pair.writer.send(b"".join(resp("SET", number, "x") for number in range(3000)))
        texts = [value[2][1] for _, value in replies(pair.messages())]
        self.assertEqual(texts, [b"%d" % number for number in range(3000)])

    def test_other_channels_are_refused(self) -> None:
        for request in ("SUBSCRIBE news", "PSUBSCRIBE news.*", "PSUBSCRIBE __keyspace@1__:*", "PUBLISH news 1"):
            reply = Server().connect().ask(*request.split())
            self.assertIn(b"this server sends only keyspace notifications", reply)
        client = Server(limits=Limits(10, 100)).connect()
        self.assertIn(b"kv_max_key_bytes=10", client.ask("SUBSCRIBE", "__keyspace@0__:" + "k" * 11))
        self.assertIn(b"at most 100 names", client.ask("PSUBSCRIBE", *["*"] * 101))

    def test_a_client_can_still_ping_after_a_refused_subscribe(self) -> None:
        """StackExchange.Redis subscribes to a channel of its own, and connects again if a PING there fails."""
        client = Server().connect()
        client.ask("SUBSCRIBE", "__Booksleeve_MasterChanged")
        self.assertEqual(client.ask("PING"), b"+PONG\r\n")
        self.assertIn(b"not carried out, because SUBSCRIBE was refused", client.ask("GET", "a"))

    def test_config_says_that_all_notifications_are_on(self) -> None:
        client = Server().connect()
        self.assertEqual(client.ask("CONFIG", "SET", "notify-keyspace-events", "Ex"), b"+OK\r\n")
        self.assertIn(b"AKE", client.ask("CONFIG", "GET", "notify-keyspace-events"))

    @pytest.mark.gate
    def test_subscribers_change_nothing_in_the_state(self) -> None:
        told, silent, plugin = KeyValueMachine(), KeyValueMachine(), KeyValuePlugin()
        events: list[tuple[bytes, bytes]] = []
        told.notify = lambda event, key: events.append((event, key))
        rng = random.Random(1)
        for index in range(1, 20_000):
            command = plugin.command(rng) if index > 1 else silent.upgrade or b""
            for machine in (told, silent):
                machine.advance(index, 10 * index, 10 * index)
                machine.apply(index, [command], 10 * index)
        self.assertEqual(told.snapshot(), silent.snapshot())
        self.assertGreater(len(events), 10_000)

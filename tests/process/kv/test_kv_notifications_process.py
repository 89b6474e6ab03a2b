"""Subscribers of two servers, while the leader dies."""

from __future__ import annotations

import contextlib
import pathlib
import time

import pytest
import redis

from tests.support.processes import DEADLINE_S, ask, wait_until
from tests.support.real_servers import Server, start_all, three_servers

pytestmark = pytest.mark.process

CHANNEL = "__keyspace@0__:counter"


def subscribe(stack: contextlib.ExitStack, server: Server, protocol: int) -> redis.client.PubSub:
    """Return a connection that has subscribed to the counter."""
    wait_until(lambda: ask(server.client_port, "get x"), "the server answers")
    client = stack.enter_context(redis.Redis(port=server.client_port, protocol=protocol, socket_timeout=DEADLINE_S))
    subscriber = stack.enter_context(client.pubsub())
    subscriber.subscribe(CHANNEL)
    assert next_message(subscriber)["type"] == "subscribe"
    return subscriber


def next_message(subscriber: redis.client.PubSub) -> dict[str, object]:
    deadline = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline:
        message = subscriber.get_message(timeout=1)
        if message is not None:
            return message
    raise AssertionError(f"no message within {DEADLINE_S} s")


def messages(subscriber: redis.client.PubSub, count: int) -> list[object]:
    return [next_message(subscriber)["data"] for _ in range(count)]


@pytest.mark.full
def test_subscribers_of_other_servers_notice_nothing_when_the_leader_dies(tmp_path: pathlib.Path) -> None:
    servers = three_servers(tmp_path)
    with contextlib.ExitStack() as stack:
        leader, followers = start_all(servers, stack)
        survivors = [subscribe(stack, followers[0], 2), subscribe(stack, followers[1], 3)]
        client = stack.enter_context(redis.Redis(port=followers[0].client_port, socket_timeout=DEADLINE_S))
        orphan = subscribe(stack, leader, 3)
        for _ in range(3):
            client.incr("counter")
        assert [messages(subscriber, 3) for subscriber in (*survivors, orphan)] == [[b"incrby"] * 3] * 3

        leader.kill()
        client.append("counter", "0")
        client.delete("counter")
        assert [messages(subscriber, 2) for subscriber in survivors] == [[b"append", b"del"]] * 2
        with pytest.raises(redis.ConnectionError):
            next_message(orphan)

        # It has old entries in its log, and none of them has a message. redis-py subscribes again by itself.
        leader.start(stack)
        late = subscribe(stack, leader, 2)
        assert next_message(orphan)["type"] == "subscribe"
        client.set("counter", "1")
        assert [messages(subscriber, 1) for subscriber in (*survivors, late, orphan)] == [[b"set"]] * 4

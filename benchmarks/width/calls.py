"""The rows for large arguments and results of a typed class, through each kind of client."""

from __future__ import annotations

import functools
import random
from collections.abc import Sequence
from functools import partial

import msgspec
from shapes import Order, order
from width_machine import Event, Store

import txraft
from benchmarks.support import servers
from benchmarks.width.clusters import fill, started
from benchmarks.width.pairs import Pairs, Row, Side


@functools.cache
def orders(size: int) -> list[Order]:
    return [order(number) for number in range(size)]


def round_trip(size: int) -> Side:
    """Return the encoding and decoding of this many orders by msgspec alone."""
    values, decoder = orders(size), msgspec.msgpack.Decoder(list[Order])
    return Side(lambda: decoder.decode(msgspec.msgpack.encode(values)))


def argument(sizes: Sequence[int]) -> Pairs:
    with started() as cluster:
        store = cluster.client()
        for size in sizes:
            yield cluster.side(partial(store.take, orders(size))), round_trip(size)


def result(sizes: Sequence[int]) -> Pairs:
    with started() as cluster:
        store = cluster.client()
        for size in sizes:
            fill(store, size)
            yield cluster.side(partial(store.first, size)), round_trip(size)


def bytes_result(sizes: Sequence[int]) -> Pairs:
    def encode_and_decode(size: int) -> None:
        msgspec.msgpack.decode(msgspec.msgpack.encode(b" " * size))

    with started() as cluster:
        store = cluster.client()
        for size in sizes:
            yield cluster.side(partial(store.blank, size)), Side(partial(encode_and_decode, size))


def untyped(sizes: Sequence[int]) -> Pairs:
    with started() as cluster:
        store = cluster.client()
        for size in sizes:
            events = [Event(name=f"user {n}", count=n, tags=["new", "web"], position={"x": n / 7}) for n in range(size)]
            yield cluster.side(partial(store.take_untyped, events)), cluster.side(partial(store.take_events, events))


def http_argument(sizes: Sequence[int]) -> Pairs:
    with started(has_api=True) as cluster:
        store = cluster.client()
        for size in sizes:
            yield cluster.http_call("take", orders=orders(size)), cluster.side(partial(store.take, orders(size)))


def http_result(sizes: Sequence[int]) -> Pairs:
    with started(has_api=True) as cluster:
        store = cluster.client()
        for size in sizes:
            fill(store, size)
            yield cluster.http_call("first", count=size), cluster.side(partial(store.first, size))


def http_bytes(sizes: Sequence[int]) -> Pairs:
    with started(has_api=True) as cluster:
        store = cluster.client()
        for size in sizes:
            data = random.Random(size).randbytes(size)
            yield cluster.http_call("take_bytes", data=data), cluster.side(partial(store.take_bytes, data))


def through_follower(sizes: Sequence[int]) -> Pairs:
    with started(3) as cluster:
        clients = cluster.client(cluster.servers[1], spread=True), cluster.client()
        for size in sizes:
            at_follower, at_leader = (cluster.side(partial(store.take, orders(size))) for store in clients)
            yield at_follower, at_leader


def tls(sizes: Sequence[int]) -> Pairs:
    with started(3, encrypts=True) as encrypted, started(3) as plain:
        secure_store, plain_store = encrypted.client(), plain.client()
        for size in sizes:
            data = random.Random(size).randbytes(size)
            yield (
                encrypted.side(partial(secure_store.take_bytes, data)),
                plain.side(partial(plain_store.take_bytes, data)),
            )


def embedded(sizes: Sequence[int]) -> Pairs:
    rpc_port, client_port = servers.free_ports(2)
    settings = {"rpc_port": rpc_port, "client_port": client_port, "http_server_port": "off"}
    with (
        started() as cluster,
        servers.scratch_directory() as directory,
        txraft.serve(Store, data_dir=directory, max_command_bytes="8MiB", **settings) as server,
    ):
        inside, outside = server.part(Store), cluster.client()
        for size in sizes:
            yield Side(partial(inside.take, orders(size))), cluster.side(partial(outside.take, orders(size)))


ROWS = [
    Row("argument", "a command with n orders", "msgspec's encoding and decoding", 1000, argument),
    Row("result", "a query that returns n orders", "msgspec's encoding and decoding", 1000, result),
    Row("bytes", "a query that returns n bytes", "msgspec's encoding and decoding", 4_000_000, bytes_result),
    Row("untyped", "a command with n untyped dicts", "the same as `TypedDict`s", 1000, untyped),
    Row("http-argument", "a command with n orders, over HTTP", "a Python client", 30, http_argument),
    Row("http-result", "a query that returns n orders, over HTTP", "a Python client", 1000, http_result),
    Row("http-bytes", "a command with n bytes, over HTTP", "a Python client", 100_000, http_bytes),
    Row("follower", "a command with n orders, at a follower of three servers", "at the leader", 100, through_follower),
    Row("tls", "a command with n bytes, on three servers with TLS", "without TLS", 100_000, tls),
    Row("embedded", "a command with n orders, at an embedded server", "at a separate server", 100, embedded),
]

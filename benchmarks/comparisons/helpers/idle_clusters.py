"""The clusters that `idle.py` measures. As a program, this file is one embedded server of txraft or PySyncObj."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import pathlib
import sys
import threading
from collections.abc import Callable, Generator, Iterable, Iterator

import attrs
from shop import Shop

import txraft
from benchmarks.support import callers, servers
from benchmarks.support.stores import Etcd, Txraft
from txraft.client import connect, watch

KEY = "a2V5"


@attrs.frozen
class Cluster:
    """
    :ivar command: makes one small write.
    :ivar watch: begins three watches, which the next command ends. None if the system has no watches.
    """

    pids: list[int]
    command: Callable[[], object]
    watch: Callable[[], object] | None = None


def _await_changes(watches: Iterable[Generator[object, None, None]]) -> None:
    """Take the first answer of each watch now. A thread waits for the second, and then closes the watch."""

    def wait(answers: Generator[object, None, None]) -> None:
        with contextlib.closing(answers):
            next(answers)

    for answers in watches:
        next(answers)
        threading.Thread(target=wait, args=[answers], daemon=True).start()


@contextlib.contextmanager
def etcd() -> Iterator[Cluster]:
    def events(server: servers.Server) -> Generator[object, None, None]:
        with contextlib.closing(http.client.HTTPConnection(server.host, server.port)) as watching:
            watching.request("POST", "/v3/watch", json.dumps({"create_request": {"key": KEY}}))
            yield from watching.getresponse()

    def put() -> None:
        connection.request("POST", "/v3/kv/put", json.dumps({"key": KEY, "value": KEY}))
        assert b"revision" in connection.getresponse().read()

    with Etcd.start(3) as store:
        roles = store.roles()
        with contextlib.closing(http.client.HTTPConnection(roles[0].host, roles[0].port)) as connection:
            yield Cluster([each.process.pid for each in roles], put, lambda: _await_changes(map(events, roles)))


@contextlib.contextmanager
def key_value_store(checkout: pathlib.Path) -> Iterator[Cluster]:
    def put() -> None:
        connection.sendall(b"set key value\r\n")
        assert b"OK" in connection.recv(100)

    with Txraft.start(3, checkout) as store, store.roles()[0].connected() as connection:
        yield Cluster([each.process.pid for each in store.servers], put)


@contextlib.contextmanager
def typed_class(checkout: pathlib.Path) -> Iterator[Cluster]:
    with servers.cluster(3, "state_machine=shop:Shop", "client_port", has_admin=True, checkout=checkout) as started:
        addresses = ",".join(f"{server.host}:{server.port}" for server in started)
        with connect(Shop, addresses, timeout=servers.DEADLINE_S) as shop:
            yield Cluster(
                [each.process.pid for each in started],
                lambda: shop.order("ann", 20),
                lambda: _await_changes(watch(shop.counts) for _ in started),
            )


@contextlib.contextmanager
def embedded(checkout: pathlib.Path, system: str = "txraft") -> Iterator[Cluster]:
    """The three programs take turns to make the commands, and their own CPU time counts, too."""
    members = [f"127.0.0.1:{port}" for port in servers.free_ports(3)]
    arguments = [[system, own, ",".join(members), str(*servers.free_ports(1))] for own in members]
    with callers.running(__file__, arguments, checkout) as programs:
        turns = itertools.cycle(programs)
        yield Cluster(
            [each.pid for each in programs],
            lambda: callers.ask(next(turns), "command"),
            lambda: [callers.ask(each, "watch") for each in programs],
        )


@contextlib.contextmanager
def pysyncobj() -> Iterator[Cluster]:
    with embedded(servers.ROOT, "PySyncObj") as cluster:
        yield attrs.evolve(cluster, watch=None)


OF_TXRAFT = {"key-value store": key_value_store, "typed class": typed_class, "embedded": embedded}


def _run_txraft(own: str, members: str, client_port: str) -> None:
    from bank import Bank

    ports = {"rpc_port": int(own.rpartition(":")[2]), "client_port": int(client_port), "http_server_port": "off"}
    with txraft.serve(Bank, servers=members, data_dir=own, timeout=servers.DEADLINE_S, **ports) as server:
        for line in sys.stdin:
            if line == "watch\n":
                _await_changes([server.watch(Bank.balance, "ann")])
            else:
                server.call_blocking(Bank.deposit, "ann", 20)
            print(flush=True)


def _run_pysyncobj(own: str, members: str, _client_port: str) -> None:
    from benchmarks.comparisons.helpers.syncobj import Bank

    bank = Bank({}, own, [each for each in members.split(",") if each != own])
    for _ in sys.stdin:
        bank.deposit("ann", 20, sync=True)
        print(flush=True)


if __name__ == "__main__":
    {"txraft": _run_txraft, "PySyncObj": _run_pysyncobj}[sys.argv[1]](*sys.argv[2:])

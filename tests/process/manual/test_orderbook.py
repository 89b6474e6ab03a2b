"""examples/orderbook answers as its plain book does, through restores, deployments and kills."""

import functools
import importlib
import random
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.processes import RAFTCTL, ROOT, free_ports, run, terminate, wait_until
from tests.support.real_servers import last_term_as_leader, three_servers
from tests.support.typed_log import Log
from txraft.client import connect
from txraft.core.levels import CURRENT
from txraft.testing import InMemory
from txraft.typed.state_machine import TypedStateMachine

EXAMPLE = ROOT / "examples" / "orderbook"
BOOK, EXCHANGE = ((EXAMPLE / name).read_text() for name in ("book.py", "exchange.py"))
INITIAL = "    book: Book = Book()\n"
TRADE = "        order.remaining -= quantity\n"
COUNTING_BOOK = BOOK.replace(TRADE, f"{TRADE}        self.volume += quantity\n") + "\n    volume = 0\n"
MIGRATION = """
    @migration(drop=["book"])
    def rename_orders(self, old: exchange_v2.Exchange) -> None:
        for side in old.book.bids, old.book.asks:
            for level in side.levels.values():
                level.queue = level.orders
                del level.orders
        self.book = old.book
"""
MIGRATING = "import exchange_v2\nfrom txraft import migration\n" + EXCHANGE.replace(
    INITIAL, f"    version = 3\n{INITIAL}{MIGRATION}"
)
# On a busy host, shorter timeouts cause so many elections that the cluster isn't "Healthy".
SETTINGS = "state_machine=exchange:Exchange", "min_election_timeout=1000", "max_election_timeout=2000"


@pytest.fixture
def example(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    for name in ("book", "exchange"):
        # Both steps are undone at the end, which forgets the example's modules.
        monkeypatch.setitem(sys.modules, name, None)
        monkeypatch.delitem(sys.modules, name)
    return importlib.import_module("exchange")


def outcome(method, *arguments):
    try:
        return method(*arguments)
    except ValueError:
        return ValueError


class Trader:
    """Makes random calls, and compares their outcomes with those of a plain book."""

    def __init__(self, book):
        self.book, self.calls, self._random = book, 0, random.Random(1)

    def trade(self, place, cancel):
        draw, last_id = self._random.randint, self.book.last_id
        if draw(0, 3) == 0:
            id = last_id - draw(0, 20)
            assert outcome(cancel, id) == outcome(self.book.cancel, id)
        else:
            is_buy = draw(0, 1) == 1
            order = is_buy, draw(0, 12), None if draw(0, 9) == 0 else draw(95, 105) - 3 * is_buy
            expected = outcome(self.book.place, *order)
            assert outcome(place, *order) == expected
            if expected is ValueError:
                # A command that fails is undone, whereas the plain book has used up an id.
                self.book.last_id = last_id
        self.calls += 1

    def require_same_book(self, depth, recent_trades):
        assert depth == (self.book.bids.depth(99), self.book.asks.depth(99))
        assert recent_trades == [*self.book.recent_trades]
        assert all(depth) and recent_trades


@pytest.mark.gate
def test_the_exchange_in_memory(example):
    exchange, trader = InMemory(example.Exchange).connect(), Trader(example.Book())
    for _ in range(200):
        trader.trade(exchange.place, exchange.cancel)
    trader.require_same_book(exchange.depth(99), exchange.recent_trades())


@pytest.mark.gate
def test_a_restore_after_each_call_keeps_the_book(example):
    kind, trader = example.Exchange, Trader(example.Book())
    log = Log.of_level(CURRENT, kind)
    for _ in range(100):
        trader.trade(functools.partial(log.call, kind.place), functools.partial(log.call, kind.cancel))
        chunks, log.replica = log.replica.snapshot(), TypedStateMachine(kind)
        log.replica.restore(chunks)
    trader.require_same_book(log.ask(kind.depth, 99), log.ask(kind.recent_trades))
    assert log.replica.digest(lambda count: None) == log.replayed(kind).digest(lambda count: None)


class Exchanges:
    """Three servers that begin with the example's files."""

    def __init__(self, directory, stack):
        self.servers, self._stack = three_servers(directory, *SETTINGS, port_key="client_port"), stack
        ports = free_ports(3)
        self._admin = ",".join(f"127.0.0.1:{port}" for port in ports)
        self.addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in self.servers)
        for server, port in zip(self.servers, ports, strict=True):
            config = server.directory / "raft.conf"
            config.write_text(config.read_text().replace("http_server_port=off", f"http_server_port={port}"))
            self._start(server, BOOK, EXCHANGE)
        self.wait_for("health", "Healthy")

    def _start(self, server, book, exchange):
        (server.directory / "book.py").write_text(book)
        (server.directory / "exchange.py").write_text(exchange)
        server.start(self._stack)

    def roll(self, book, exchange):
        for server in self.servers:
            terminate(server.process)
            self._start(server, book, exchange)
            self.wait_for("health", "Healthy")

    def kill_leader(self):
        leader = max(self.servers, key=last_term_as_leader)
        leader.kill()
        leader.start(self._stack)
        self.wait_for("health", "Healthy")

    def copy_code(self):
        first, *others = (server.directory for server in self.servers)
        done = run([*RAFTCTL, "copy-code", "exchange:Exchange"], first)
        assert done.returncode == 0, done.stderr
        for directory in others:
            shutil.copytree(first / "exchange_v2", directory / "exchange_v2")

    def raftctl(self, *words):
        done = run([*RAFTCTL, *words, "--server", self._admin], self.servers[0].directory)
        return " ".join((done.stdout + done.stderr).split())

    def wait_for(self, command, text):
        said = []
        try:
            wait_until(lambda: said.append(self.raftctl(command)) or text in said[-1], text)
        except AssertionError:
            pytest.fail("\n".join([said[-1], *self.outputs()]))

    def outputs(self):
        return [(server.directory / "output").read_text() for server in self.servers]


@pytest.mark.full
@pytest.mark.process
def test_each_trade_is_right_through_a_deployment_a_migration_and_kills(example, tmp_path, stack):
    cluster, trader, is_over = Exchanges(tmp_path, stack), Trader(example.Book()), threading.Event()
    exchange = stack.enter_context(connect(example.Exchange, cluster.addresses, 120))

    def trade():
        while not is_over.wait(0.02):
            trader.trade(exchange.place, exchange.cancel)

    def add_an_attribute():
        cluster.roll(COUNTING_BOOK, EXCHANGE.replace(INITIAL, f"    version = 2\n{INITIAL}"))

    def rename_an_attribute():
        cluster.copy_code()
        cluster.roll(COUNTING_BOOK.replace(".orders", ".queue"), MIGRATING)
        cluster.wait_for("why", "No member needs exchange_v2 any more")

    with ThreadPoolExecutor() as pool:
        trading = pool.submit(trade)
        try:
            for step in (add_an_attribute, cluster.kill_leader, rename_an_attribute, cluster.kill_leader):
                step()
                goal = trader.calls + 50
                wait_until(lambda: trader.calls >= goal or trading.done(), "trading continues")  # noqa: B023
        finally:
            is_over.set()
        trading.result()
    trader.require_same_book(exchange.depth(99), exchange.recent_trades())
    cluster.wait_for("check", "equal")
    shown = cluster.raftctl("show")
    assert "queue" in shown and "volume" in shown and "orders" not in shown
    assert not any("Traceback" in output for output in cluster.outputs())
    print(f"{trader.calls} calls")

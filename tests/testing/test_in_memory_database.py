"""A test uses the `Database` of `InMemory.machine` directly."""

import threading

import pytest

from txraft import Machine, command, on_leader, query
from txraft.parts import ConstraintError, Database, InvalidStatement, Jobs
from txraft.testing import InMemory


class Shop(Machine):
    db: Database = Database("""
        CREATE TABLE orders (id INTEGER PRIMARY KEY, amount CHECK (amount > 0), code UNIQUE DEFAULT (random()));
        CREATE TABLE notes (id REFERENCES orders DEFERRABLE INITIALLY DEFERRED);
    """)
    mails: Jobs[int]

    @command
    def order(self, amount: int) -> None:
        self.mails.put(amount)
        self.db.execute("INSERT INTO orders (amount) VALUES (?)", (amount,))

    @command
    def drop_large(self) -> None:
        self.db.execute("DELETE FROM orders WHERE amount > 100")

    @on_leader(drop_large)
    def find_large(self) -> tuple[()] | None:
        return () if self.db.execute("SELECT 1 FROM orders WHERE amount > 100") else None

    @query
    def amounts(self) -> list[int]:
        return [amount for (amount,) in self.db.execute("SELECT amount FROM orders ORDER BY id")]

    @query
    def sneak(self) -> None:
        self.drop_large()


def insert(cluster, amount):
    return cluster.machine.db.execute("INSERT INTO orders (amount) VALUES (?) RETURNING id", (amount,))


@pytest.fixture
def cluster():
    return InMemory(Shop)


def test_clients_see_direct_writes_and_random_keys_do_not_repeat(cluster):
    shop = cluster.connect()
    shop.order(1)
    assert (shop.amounts(), insert(cluster, 2)) == ([1], [(2,)])
    cluster.machine.db.executemany("INSERT INTO orders (amount) VALUES (?)", [(3,), (4,)])
    shop.order(5)
    assert shop.amounts() == [1, 2, 3, 4, 5]


def test_a_direct_statement_or_command_is_a_transaction(cluster):
    with pytest.raises(ConstraintError):
        cluster.machine.db.execute("INSERT INTO notes VALUES (9)")
    with pytest.raises(ConstraintError):
        cluster.machine.order(-1)
    assert (cluster.machine.db.execute("SELECT * FROM notes"), cluster.queued(Shop.mails)) == ([], [])


def test_the_leader_notices_a_direct_write_but_a_direct_read_is_no_entry(cluster):
    insert(cluster, 101)
    position = cluster._replica.typed.position
    assert cluster.machine.db.execute("SELECT * FROM orders") == []
    assert cluster._replica.typed.position == position


def test_a_query_still_cannot_write(cluster):
    for shop in (cluster.connect(), cluster.machine):
        with pytest.raises(InvalidStatement, match="only a @command"):
            shop.sneak()


def test_a_direct_write_does_not_join_the_command_of_another_thread(cluster, monkeypatch):
    writer, is_waiting = threading.Thread(target=insert, args=(cluster, 7)), threading.Event()
    transactions = cluster._replica.typed.transactions
    run_direct = transactions.direct

    def direct(function):
        if threading.current_thread() is writer:
            is_waiting.set()
        return run_direct(function)

    def put(jobs, amount):
        writer.start()
        assert is_waiting.wait(10)

    transactions.direct = direct
    monkeypatch.setattr(Jobs, "put", put)
    with pytest.raises(ConstraintError):
        cluster.connect().order(-1)
    writer.join()
    assert cluster.connect().amounts() == [7]

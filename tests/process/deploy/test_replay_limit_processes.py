"""With the timed snapshots of `max_replay_time`, an operator can still take back a wrong start, or a mistake."""

import json
import re
import sys
import types

import pytest

from tests.support.deployed import deploy, stop
from tests.support.processes import DEADLINE_S, wait_until
from txraft.client import connect

pytestmark = pytest.mark.full

SOURCE = """
import os
import time

from txraft import Machine, command, query


class Shop(Machine):
    prices: list[int]
    free: set[int]
    sold: list[int]

    @command
    def order(self) -> int:
        self.prices.append(int(os.environ.get("PRICE", 0)))  # deterministic
        return len(self.prices)

    @command
    def offer(self, seats: list[int]) -> int:
        self.free.update(seats)
        return len(self.free)

    @command
    def sell(self) -> int:
        self.sold.append(self.free.pop())  # deterministic
        return self.sold[-1]

    @command
    def work(self, seconds: float) -> int:
        time.sleep(seconds)
        return 1

    @command
    def mistake(self) -> None:
        self.prices.clear()

    @query
    def books(self) -> list[int]:
        return self.prices + self.sold
"""
SETTINGS = "state_machine=bank:Shop", "max_replay_time=500", "min_election_timeout=1000", "max_election_timeout=2000"


@pytest.fixture
def start(tmp_path, stack, monkeypatch):
    """Return a function that starts servers with a price of 7. It returns a client, and the servers."""
    module = types.ModuleType("bank")
    monkeypatch.setitem(sys.modules, "bank", module)
    exec(SOURCE, vars(module))
    monkeypatch.setenv("PRICE", "7")

    def start(count, *settings):
        servers = deploy(tmp_path, stack, count, SOURCE, (*SETTINGS, *settings))
        addresses = ",".join(f"127.0.0.1:{each.client_port}" for each in servers)
        return stack.enter_context(connect(module.Shop, addresses, timeout=DEADLINE_S)), *servers

    return start


def status(server):
    return json.loads(server.get("/v1/status")[1])


def markers(server):
    return {*server.directory.rglob(".*.timed")}


def work_until_saved(shop, server):
    before = markers(server)
    wait_until(lambda: shop.work(0.05) and markers(server) - before, "a new timed snapshot")


def said(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def backup_before_the_mistake(server):
    index = re.search(r"^\s*(\d+) ", said(server.raftctl("log", "--since", "1h", "--grep", "mistake\\(")), re.M)[1]
    return said(server.raftctl("backup", "good", "--before", index))


def test_a_wrong_price_is_taken_back_although_the_results_were_equal(start, monkeypatch):
    shop, server = start(1)
    shop.order()
    work_until_saved(shop, server)
    shop.order()
    server.kill()
    monkeypatch.delenv("PRICE")
    server.start()
    assert shop.books() == [7, 0]
    for _ in range(100):
        shop.work(0.05)
    server.kill()
    monkeypatch.setenv("PRICE", "7")
    server.start()
    assert server.process.wait(DEADLINE_S) != 0
    server.start(None, "--set", re.search(r"accept_changed_code=[\w@]+", server.output)[0])
    assert shop.books() == [7, 7]


def test_a_backup_begins_at_the_clean_stop_before_a_change_of_the_environment(start, monkeypatch):
    shop, server = start(1)
    shop.order()
    shop.work(0.6)
    wait_until(lambda: status(server)["snapshots"]["index"], "a timed snapshot")
    stop(server)
    monkeypatch.setenv("PRICE", "9")
    server.start()
    shop.order()
    shop.mistake()
    said(server.raftctl("snapshot"))
    assert ", verified." in backup_before_the_mistake(server)


def test_the_advice_brings_back_the_seats_that_a_set_has_given(start):
    shop, server = start(1)
    shop.offer([*range(100)])
    sold = [shop.sell() for _ in range(95)]
    work_until_saved(shop, server)
    sold.append(shop.sell())
    index = status(server)["applied_index"]
    sold.append(shop.sell())
    wait_until(lambda: status(server)["comparison"]["agreed_index"] > index, "a digest")
    server.kill()
    server.start()
    assert server.process.wait(DEADLINE_S) != 0
    name = re.search(r"move the timed snapshot (\S+) away.* put that file back", server.output)[1]
    next(server.directory.rglob(name)).unlink()
    server.start()
    assert shop.books() == sold
    assert "may have changed" not in server.output


def test_without_a_history_a_mistake_can_be_undone_after_a_rolling_restart(start):
    shop, *servers = start(3, "history_age=0")
    shop.order()
    shop.mistake()
    for server in servers:
        stop(server)
        for other in [each for each in servers if each is not server] * 3:
            work_until_saved(shop, other)
        server.start()
        server.wait_until_ready()
        assert status(server)["snapshots"]["received"] == 0
    assert ", verified." in backup_before_the_mistake(servers[0])

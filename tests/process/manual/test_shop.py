"""examples/shop keeps its orders and the payment provider's books in agreement, while its copies are killed."""

from __future__ import annotations

import contextlib
import itertools
import pathlib
import random
import shutil
import signal
import sqlite3
import sys

import httpx
import pytest

from tests.support.processes import DEADLINE_S, ROOT, free_ports, started, wait_until
from tests.support.real_servers import three_servers

pytestmark = [pytest.mark.process, pytest.mark.full]

DYING = """
import os, signal, payments

def dying(function):
    def call(*arguments):
        result = function(*arguments)
        try:
            os.remove(f"{payments.BOOKS}.{function.__name__}")
        except FileNotFoundError:
            return result
        os.kill(os.getpid(), signal.SIGKILL)
    return call

payments.charge, payments.refund = dying(payments.charge), dying(payments.refund)
from app import app
"""
"""The shop, which can be killed at the worst time: the provider has acted, and the cluster doesn't know yet."""


class Shops:
    """Copies of the example that share a payment provider."""

    def __init__(self, directory: pathlib.Path, stack: contextlib.ExitStack, count: int) -> None:
        self.books, self._stack = directory / "payments.db", stack
        self.copies = three_servers(directory, "state_machine=shop:Shop", port_key="client_port")[:count]
        self._ports = free_ports(count)
        self._http = stack.enter_context(httpx.Client(trust_env=False, timeout=DEADLINE_S))
        for copy in self.copies:
            shutil.copytree(
                ROOT / "examples" / "shop", copy.directory, dirs_exist_ok=True, ignore=lambda *_: ["raft.conf"]
            )
            (copy.directory / "dying.py").write_text(DYING)
        if count == 1:
            settings = (self.copies[0].directory / "raft.conf").read_text().splitlines()[1:-1]
            own = (ROOT / "examples" / "shop" / "raft.conf").read_text()
            (self.copies[0].directory / "raft.conf").write_text(own + "\n".join(settings))
        self.revive()

    def revive(self) -> None:
        """Start each copy that doesn't run, and wait until all answer."""
        for copy, port in zip(self.copies, self._ports, strict=True):
            if copy.process is None or copy.process.poll() is not None:
                line = [sys.executable, "-m", "uvicorn", "dying:app", "--port", str(port), "--no-access-log"]
                environment = ["env", f"PAYMENTS={self.books}", "LEASE_S=1"]
                copy.process = self._stack.enter_context(started([*environment, *line], copy.directory))
        for number in range(len(self.copies)):
            wait_until(lambda: self.ask("GET", "/orders/0", number)[0] == 404, "it answers")  # noqa: B023

    def ask(self, method: str, path: str, copy: int = 0) -> tuple[int, object]:
        """Return the status and the answer. The status is 0 if the copy is down."""
        try:
            answer = self._http.request(method, f"http://127.0.0.1:{self._ports[copy]}{path}")
        except httpx.TransportError:
            return 0, None
        return answer.status_code, answer.json() if answer.status_code < 500 else None

    def wait_for(self, number: int, state: str) -> None:
        wait_until(lambda: self.ask("GET", f"/orders/{number}")[1] == state, f"order {number} is {state}")

    def payments(self) -> dict[str, tuple[int, bool]]:
        with contextlib.closing(sqlite3.connect(self.books, timeout=DEADLINE_S)) as books:
            return {key: (cents, bool(back)) for key, cents, back in books.execute("select * from payments")}


def test_an_order_survives_a_kill_after_its_charge_and_one_after_its_refund(tmp_path):
    with contextlib.ExitStack() as stack:
        shops = Shops(tmp_path, stack, 1)
        [copy] = shops.copies
        for step, path in (("charge", "item=tea&cents=300"), ("refund", "item=rum&cents=900&ship_within_s=1")):
            pathlib.Path(f"{shops.books}.{step}").touch()
            shops.ask("POST", f"/orders?{path}")
            assert copy.process.wait(DEADLINE_S) == -signal.SIGKILL
            shops.revive()
        assert shops.ask("POST", "/orders?item=gold&cents=9999999") == (200, 3)
        for number, state in enumerate(("paid", "refunded", "declined"), 1):
            shops.wait_for(number, state)
        assert [shops.ask("POST", f"/orders/{number}/ship")[0] for number in (1, 1, 2, 4)] == [200, 409, 409, 404]
        payments = shops.payments()
        assert (payments.pop("order 1"), payments.pop("order 2")[1], payments) == ((300, False), True, {})
        copy.process.send_signal(signal.SIGINT)
        assert copy.process.wait(DEADLINE_S) in (0, -signal.SIGINT)
        assert "Traceback" not in (copy.directory / "output").read_text()


def test_the_books_agree_with_all_orders_after_kills_of_three_copies(tmp_path):
    rng, cents, shipped = random.Random(1), {}, set()
    with contextlib.ExitStack() as stack:
        shops = Shops(tmp_path, stack, 3)
        down = pathlib.Path(f"{shops.books}.down")
        for turn in range(9):
            victim, other = turn % 3, (turn + 1) % 3
            if turn in (3, 5):
                down.touch() if turn == 3 else down.unlink()
            for count in range(30):
                price = rng.choice((100, 250, 999, 200_000))
                status, number = shops.ask("POST", f"/orders?item=tea&cents={price}&ship_within_s=10", other)
                if status == 200:
                    cents[number] = price
                if count == 20:
                    shops.copies[victim].process.kill()
                number = rng.choice([*cents][-30:])
                if shops.ask("POST", f"/orders/{number}/ship", other)[0] == 200:
                    shipped.add(number)
            shops.copies[victim].process.wait()
            shops.revive()

        def all_states() -> list[object]:
            answers = (shops.ask("GET", f"/orders/{number}") for number in itertools.count(1))
            return [state for _, state in itertools.takewhile(lambda answer: answer[0] != 404, answers)]

        wait_until(lambda: {*all_states()} == {"shipped", "declined", "refunded"}, "all orders end", 3 * DEADLINE_S)
        states, payments = dict(enumerate(all_states(), 1)), shops.payments()
    assert cents.keys() <= states.keys()
    assert shipped <= {number for number, state in states.items() if state == "shipped"}
    for number, state in states.items():
        paid, is_refunded = payments.get(f"order {number}", (0, False))
        assert is_refunded == (state == "refunded"), number
        if number in cents and state != "refunded":
            assert paid == (cents[number] if state == "shipped" else 0), number

"""
A project as pip installs it: a package with a data file and a plugin for twistd, and a library that it imports.

It has three machines. Each takes an order once, and stores the price that it tells the client.
"""

from __future__ import annotations

import contextlib
import itertools
import json

import txraft
from tests.support.processes import DEADLINE_S, ask, wait_until
from tests.support.rollouts import installed
from txraft.client import connect

MACHINES = {"typed": "bakery.typed:Bakery", "digests": "compared", "plain": "plain"}
"""The value of `state_machine` for a typed class, and for a plugin with and without digests."""

_PRICES = """\
import json
import pathlib

import taxes

NET = json.loads(pathlib.Path(__file__).with_name("prices.json").read_text())["bread"]


def price():
    return taxes.gross(NET) + {fee}
"""
_TYPED = """\
from bakery.prices import price
from txraft import Machine, command, query


class Bakery(Machine):
    version = {version}
    orders: dict[str, int]

    @command
    def order(self, name: str) -> int:
        return self.orders.setdefault(name, price())

    @query
    def book(self) -> dict[str, int]:
        return self.orders
"""
_BOOK = """\
import json

from bakery.prices import price


class Book:
    def __init__(self):
        self.orders = {}

    def apply(self, first_index, commands, time_ms):
        return [self.orders.setdefault(each.decode(), price()) for each in commands]

    def query(self, request):
        return dict(self.orders)

    def snapshot(self):
        return [json.dumps(self.orders).encode()]

    def restore(self, chunks):
        self.orders = json.loads(b"".join(chunks))
"""
_COMPARED = """\
from zope.interface import implementer

from bakery.book import Book
from txraft.interfaces import IComparedMachine, IStateMachine


@implementer(IStateMachine, IComparedMachine)
class ComparedBook(Book):
    digest_method = "1"

    def digest(self, progress):
        return {"orders": b"".join(self.snapshot())}
"""
_PLUGIN = """\
import json

from bakery.{module} import {machine}
from txraft.frontend import LineConnection, Plugin


class Lines(LineConnection):
    async def answer(self, line):
        return json.dumps(await (self.read(b"") if line == b"book" else self.propose(line))).encode()


class BakeryPlugin(Plugin):
    name, description = "{name}", "Takes orders."

    def build(self, options):
        return {machine}()

    def front_end(self, host, machine, options):
        host.listen(Lines, "127.0.0.1", int(options["{name}_port"]))


plugin = BakeryPlugin()
"""


def install(directory, net=100, fee=0, version=1):
    """Put the project into `directory / "site-packages"`, and return that. A bread costs `net`, 10 % tax and `fee`."""
    package = {
        "bakery/__init__.py": "",
        "bakery/prices.json": json.dumps({"bread": net}),
        "bakery/prices.py": _PRICES.format(fee=fee),
        "bakery/typed.py": _TYPED.format(version=version),
        "bakery/book.py": _BOOK,
        "bakery/compared.py": _COMPARED,
        "bakery/plain_plugin.py": _PLUGIN.format(name="plain", module="book", machine="Book"),
        "bakery/compared_plugin.py": _PLUGIN.format(name="compared", module="compared", machine="ComparedBook"),
        "twisted/plugins/bakery_plain.py": "from bakery.plain_plugin import plugin\n",
        "twisted/plugins/bakery_compared.py": "from bakery.compared_plugin import plugin\n",
    }
    library = {"taxes/__init__.py": "def gross(net):\n    return net + net // 10\n"}
    for name, text in (installed("bakery", "1.0", package) | installed("taxes", "2.1", library)).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory / "site-packages"


def port_key(kind):
    return "client_port" if kind == "typed" else f"{MACHINES[kind]}_port"


class Bakery(txraft.Machine):
    """What a client needs of the typed class."""

    @txraft.command
    def order(self, name: str) -> int: ...

    @txraft.query
    def book(self) -> dict[str, int]: ...


class LineClient:
    """The same calls for the plugins. It asks one server after the other, until it has an answer."""

    def __init__(self, ports):
        self._ports = itertools.cycle(ports)

    def order(self, name):
        answers = []
        wait_until(lambda: self._try(name, answers), f"an answer to {name!r}")
        return answers[0]

    def book(self):
        return self.order("book")

    def _try(self, line, answers):
        with contextlib.suppress(ValueError):
            answers.append(json.loads(ask(next(self._ports), line)))
        return answers


def client(kind, ports, stack):
    """Return a client with the methods `order` and `book`."""
    if kind != "typed":
        return LineClient(ports)
    return stack.enter_context(connect(Bakery, ",".join(f"127.0.0.1:{port}" for port in ports), timeout=DEADLINE_S))

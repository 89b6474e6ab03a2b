"""The shop of `rollouts` as a plugin without digests. Its clients send a line of JSON, and get one."""

from __future__ import annotations

import contextlib
import json
import textwrap

from tests.support.processes import connected, wait_until
from tests.support.rollouts import Cluster

SHOP = """\
import importlib, json, os
from pathlib import Path
from twisted.application.internet import TCPServer
from twisted.internet.defer import succeed
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineReceiver
from zope.interface import implementer
from txraft.frontend import Plugin
from txraft.interfaces import IStateMachine
{top}

@implementer(IStateMachine)
class Book:
    def __init__(self):
        self.orders = dict()

    def apply(self, first_index, commands, time_ms):
        return [self.orders.get(each.decode()) or self.order(each.decode()) for each in commands]

    def order(self, name):
{body}
        if price and not name.startswith("invalid"):
            self.orders[name] = len(self.orders) + 1, str(price)
        return self.orders.get(name)

    def query(self, request):
        return [(name, price) for name, (_, price) in sorted(self.orders.items(), key=lambda each: each[1])]

    def snapshot(self):
        return [json.dumps(list({order}(self.orders.items()))).encode()]

    def restore(self, chunks):
        self.orders = dict((name, tuple(each)) for name, each in json.loads(b"".join(chunks)))

def port(node, machine, options, **where):
    class Counter(LineReceiver):
        def lineReceived(self, line):
            asked = node.read(b"") if line == b"book" else node.propose(line) if line else succeed(machine.query(b""))
            asked.addErrback(lambda failure: repr(failure.value))
            asked.addCallback(lambda result: self.sendLine(json.dumps(result).encode()))

    return TCPServer(int(options["shop_port"]), Factory.forProtocol(Counter), interface="127.0.0.1", **where)

class ShopPlugin(Plugin):
    name, description = "shop", "Takes orders."
    {members}

    def build(self, options):
        return Book()
{ports}
Shop = ShopPlugin()
"""
SERVICE = """
    def service(self, node, machine, options):
        return port(node, machine, options)
"""
FRONT_END = """
    def front_end(self, host, machine, options):
        port(host, machine, options, reactor=host.reactor).setServiceParent(host)
"""


def plugin_shop(body="price = 3", top="", *, members="", ports=SERVICE, is_ordered=True):
    """Return the source of a plugin. `body` sets `price`. Unless `is_ordered`, its snapshots have no fixed order."""
    order = "sorted" if is_ordered else "set"
    return SHOP.format(top=top, body=textwrap.indent(body, " " * 8), members=members, ports=ports, order=order)


def ask(host, line):
    """Place an order, read the "book", or with "" look at this server's own state. An error is a str."""
    with contextlib.suppress(OSError, ValueError), connected(host.client_port) as connection:
        connection.sendall(f"{line}\r\n".encode())
        with connection.makefile() as answers:
            return json.loads(answers.readline())
    return "no answer"


class PluginCluster(Cluster):
    port_key = "shop_port"

    def order(self, count=3, *, together=False, name="order"):
        return {self._place(name, next(self._numbers)) for _ in range(count)}

    def _place(self, kind, number):
        """Ask one server after the other. The shop ignores a repetition."""
        name, answers = f"{kind} {number}", []

        def is_answered():
            answers.append(ask(self.hosts[(number + len(answers)) % len(self.hosts)], name))
            return not isinstance(answers[-1], str)

        wait_until(is_answered, f"{name} is answered")
        if answers[-1] is None:
            return None
        position, price = answers[-1]
        self.told.setdefault(position, (name, price))
        return price

    def check(self):
        return any("comparison" in host.post("/v1/check") for host in self.hosts if host.leads())

    def book_of(self, host):
        self._wait(lambda: not isinstance(ask(host, "book"), str), "the server has caught up")
        return map(tuple, ask(host, ""))

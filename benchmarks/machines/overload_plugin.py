"""
The plugin of `overload.py`. Its service proposes each line at once, like a Twisted program without limits of its own.

A request is `WAY COMMAND`, where WAY is a key of `WAYS`. The reply is the command, and `answered` or an error's name.
`loop WAY CALLERS SECONDS` runs callers inside the server, and replies with their commands per second.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from twisted.application.internet import TCPServer
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineOnlyReceiver
from zope.interface import implementer

from txraft.interfaces import IStateMachine, IStateMachinePlugin

COMMAND_S = 0.010
TIMEOUT_S = 1

WAYS: dict[bytes, Callable[[Any, bytes], Deferred[Any]]] = {
    b"plain": lambda factory, command: factory.node.propose(command),
    b"timeout": lambda factory, command: factory.node.propose(command, timeout=TIMEOUT_S),
    b"addTimeout": lambda factory, command: factory.node.propose(command).addTimeout(TIMEOUT_S, factory.clock),
}


@implementer(IStateMachine)
class Tickets:
    """Counts its commands. One that begins with `slow` sleeps for `COMMAND_S`."""

    last = 0

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[int]:
        for command in commands:
            if command.startswith(b"slow"):
                time.sleep(COMMAND_S)
        self.last += len(commands)
        return [*range(self.last - len(commands) + 1, self.last + 1)]

    def query(self, request: bytes) -> int:
        return self.last

    def snapshot(self) -> list[bytes]:
        return [b"%d" % self.last]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.last = int(b"".join(chunks))


class Dispenser(LineOnlyReceiver):
    def lineReceived(self, line: bytes) -> None:
        way, command = line.split(maxsplit=1)
        if way == b"loop":
            Deferred.fromCoroutine(self.loop(*command.split()))
            return
        outcome = WAYS[way](self.factory, command)
        outcome.addCallbacks(self.answer, self.refuse, (command,), None, (command,))

    def answer(self, result: int, command: bytes) -> None:
        self.sendLine(command + b" answered")

    def refuse(self, failure: Any, command: bytes) -> None:
        public = next(each for each in failure.type.__mro__ if not each.__module__.startswith("txraft.node"))
        self.sendLine(b"%b %b" % (command, public.__name__.encode()))

    async def loop(self, way: bytes, callers: bytes, seconds: bytes) -> None:
        async def call() -> int:
            count = 0
            while time.monotonic() < began + float(seconds):
                await WAYS[way](self.factory, b"quick")
                count += 1
            return count

        began = time.monotonic()
        counts = await gatherResults([Deferred.fromCoroutine(call()) for _ in range(int(callers))])
        self.sendLine(b"%f" % (sum(counts) / (time.monotonic() - began)))


@implementer(IStateMachinePlugin)
class TicketsPlugin:
    name, description = "tickets", "Counts commands."
    service_keys = frozenset({"tickets_port"})

    def build(self, options: Mapping[str, str]) -> Tickets:
        return Tickets()

    def service(self, node: Any, machine: Tickets, options: Mapping[str, str]) -> TCPServer:
        from twisted.internet import reactor

        factory: Any = Factory.forProtocol(Dispenser)
        factory.node, factory.clock = node, reactor
        return TCPServer(int(options["tickets_port"]), factory, interface="127.0.0.1")


plugin = TicketsPlugin()

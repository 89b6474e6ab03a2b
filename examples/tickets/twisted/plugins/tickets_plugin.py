"""A whole plugin in one file. Each connection to its port gets a number that no other connection gets."""

from twisted.application.internet import TCPServer
from twisted.internet.protocol import Factory, Protocol
from zope.interface import implementer

from txraft.interfaces import IStateMachine, IStateMachinePlugin


class Dispenser(Protocol):
    def connectionMade(self):
        ticket = self.factory.node.propose(b"next", timeout=5)
        ticket.addErrback(lambda failure: f"ERROR {failure.value}")
        ticket.addCallback(self.answer)

    def answer(self, result):
        self.transport.write(f"{result}\r\n".encode())
        self.transport.loseConnection()


@implementer(IStateMachine)
class Tickets:
    last = 0

    def apply(self, first_index, commands, time_ms):
        results = []
        for _ in commands:
            self.last += 1
            results.append(self.last)
        return results

    def query(self, request):
        return self.last

    def snapshot(self):
        return [b"%d" % self.last]

    def restore(self, chunks):
        self.last = int(b"".join(chunks))


@implementer(IStateMachinePlugin)
class TicketsPlugin:
    name, description = "tickets", "Gives each connection the next number."

    def build(self, options):
        return Tickets()

    def service(self, node, machine, options):
        factory = Factory.forProtocol(Dispenser)
        factory.node = node
        return TCPServer(int(options.get("tickets_port", 8901)), factory, interface="127.0.0.1")


tickets = TicketsPlugin()

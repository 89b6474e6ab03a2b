"""A plugin that pushes. A client sends numbers, which are added up, and every client gets each new total."""

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from zope.interface import implementer

from txraft.errors import Refusal
from txraft.frontend import LineConnection, Plugin
from txraft.interfaces import IStateMachine

MAX_AMOUNT = 1_000_000


@implementer(IStateMachine)
class Meter:
    total = 0

    def apply(self, first_index, commands, time_ms):
        return [self.add(int(command)) for command in commands]

    def add(self, amount):
        self.total += min(amount, MAX_AMOUNT)
        return self.total

    def query(self, request):
        return self.total

    def snapshot(self):
        return [b"%d" % self.total]

    def restore(self, chunks):
        self.total = int(b"".join(chunks))


class Publisher(Service):
    """Sends the total to this server's subscribers whenever it has changed."""

    def __init__(self, host):
        self.host, self.subscribers, self.total = host, set(), None

    async def publish(self):
        while True:
            try:
                self.total = await self.host.watch(b"", lambda total: total != self.total)
            except Refusal:  # For example, there is no leader.
                await deferLater(self.host.reactor, 0.1)
            else:
                for subscriber in list(self.subscribers):
                    subscriber.push(self.total)

    def startService(self):
        super().startService()
        self.publishing = Deferred.fromCoroutine(self.publish())
        self.publishing.addErrback(lambda failure: failure.trap(CancelledError))

    def stopService(self):
        self.publishing.cancel()
        return super().stopService()


class Subscriber(LineConnection):
    def connectionMade(self):
        super().connectionMade()
        publisher = self.factory.publisher
        publisher.subscribers.add(self)
        if publisher.total is not None:
            self.push(publisher.total)

    def connectionLost(self, reason):
        super().connectionLost(reason)
        self.factory.publisher.subscribers.discard(self)

    def push(self, total):
        self.send(b"total %d\r\n" % total)
        self.regulate()

    async def answer(self, line):
        if not line.isdigit() or len(line) > 18:
            return b"ERROR expected a number of 1 to 18 digits"
        return b"OK %d" % await self.propose(line, timeout=5)


class MeterPlugin(Plugin):
    name, description = "meter", "Adds up numbers, and pushes the total to its clients."

    def build(self, options):
        return Meter()

    def front_end(self, host, machine, options):
        factory = host.listen(Subscriber, "127.0.0.1", int(options.get("meter_port", 8902)))
        factory.publisher = Publisher(host)
        factory.publisher.setServiceParent(host)


meter = MeterPlugin()

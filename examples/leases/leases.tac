"""
A server of `Leases`, with a Twisted protocol that pushes every change to its clients.

    $ PYTHONPATH=. twistd -n -y leases.tac
    $ raftctl call take printer ann
    $ nc 127.0.0.1 8900
    0
    after 0
    1 {"name": "printer", "owner": "ann"}

A client sends one line: the last number that it has seen, or nothing to start at the present. If its connection breaks,
it connects to any server, and sends its last number.
"""

import json
from dataclasses import asdict

from leases import Leases
from twisted.application.internet import TCPServer
from twisted.application.service import Application
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineOnlyReceiver
from zope.interface import implementer

from txraft import RaftService
from txraft.errors import TxraftError


@implementer(IPushProducer)
class Pusher(LineOnlyReceiver):
    delimiter = b"\n"
    pushing = None  # The Deferred of `push`.
    drained = None  # While the write buffer is full: a Deferred that fires when the client has caught up.

    def lineReceived(self, line):
        if self.pushing is None:
            self.transport.registerProducer(self, streaming=True)
            self.pushing = Deferred.fromCoroutine(self.push(line.strip()))
            self.pushing.addErrback(self.fail)

    async def push(self, last_seen):
        after = int(last_seen) if last_seen else await server.call(Leases.changes.last_number)
        changes = server.part(Leases.changes).follow(after)
        # With this number, the client can resume even if the connection breaks before the first change.
        self.sendLine(b"after %d" % after)
        async for number, change in changes:
            self.sendLine(f"{number} {json.dumps(asdict(change))}".encode())
            if self.drained is not None:
                await self.drained  # The unsent changes wait in the feed, and not in this connection's memory.

    def fail(self, failure):
        if self.connected:
            self.sendLine(f"ERROR {failure.getErrorMessage()}".encode())
            self.transport.unregisterProducer()
            self.transport.loseConnection()
            failure.trap(TxraftError, ValueError)  # Such as `EventsLost`, or a bad number. Twisted logs the others.

    def pauseProducing(self):
        if self.drained is None:
            self.drained = Deferred()

    def resumeProducing(self):
        drained, self.drained = self.drained, None
        drained.callback(None)

    def stopProducing(self):
        """Called when the connection is lost."""
        self.connected = False
        self.pushing.cancel()


application = Application("leases")
server = RaftService("raft.conf", Leases)
server.setServiceParent(application)
TCPServer(8900, Factory.forProtocol(Pusher), interface="127.0.0.1").setServiceParent(application)

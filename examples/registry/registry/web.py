"""`POST /NAME` with `owner` and `seconds` claims a name, and `GET /NAME` returns its lease."""

import json

from twisted.internet.defer import CancelledError, Deferred, DeferredSemaphore, TimeoutError
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from registry.leases_pb2 import Claim
from txraft.errors import CommandTooLarge, NotLeader, OutcomeUnknown, Overloaded, Stopped

MAX_PROPOSALS = 8
MAX_WAIT_S = 1


class Leases(Resource):
    isLeaf = True

    def __init__(self, node, clock):
        super().__init__()
        self.node = node
        self.clock = clock
        self.slots = DeferredSemaphore(MAX_PROPOSALS)

    def render_GET(self, request):
        return respond(request, self.look_up(request))

    def render_POST(self, request):
        return respond(request, self.claim(request))

    async def look_up(self, request):
        lease = await self.node.read(b"/".join(request.postpath))
        return (404, {"error": "no such lease"}) if lease is None else (200, as_json(lease))

    async def claim(self, request):
        [owner], [seconds] = request.args[b"owner"], request.args[b"seconds"]
        claim = Claim(name=b"/".join(request.postpath), owner=owner, seconds=int(seconds))
        lease = await self.propose(request, claim.SerializeToString())
        return 200 if lease.owner == claim.owner else 409, as_json(lease)

    async def propose(self, request, command):
        """Propose a command when a slot is free. Drop it if it waits too long, or if its client leaves meanwhile."""
        slot = self.slots.acquire().addTimeout(MAX_WAIT_S, self.clock)
        request.notifyFinish().addErrback(lambda _: slot.cancel())
        await slot
        try:
            return await self.node.propose(command)
        finally:
            # Release it later, because a run of proposals that fail at once would overflow the stack.
            self.clock.callLater(0, self.slots.release)


def as_json(lease):
    return {"owner": lease.owner, "expires_ms": lease.expires_ms}


def respond(request, answer):
    """Send the status and the body that the coroutine `answer` returns."""
    disconnected = []
    request.notifyFinish().addErrback(disconnected.append)

    async def send():
        try:
            status, body = await answer
        except (KeyError, ValueError, CommandTooLarge):
            status, body = 400, {"error": "expected GET /NAME, or POST /NAME with owner=TEXT&seconds=NUMBER"}
        except (NotLeader, Overloaded, Stopped) as error:
            status, body = 503, {"error": str(error)}
        except (CancelledError, TimeoutError):
            status, body = 503, {"error": "the registry is busy, and nothing was done; try again later"}
        except OutcomeUnknown as error:
            # The client may repeat its claim, since that only renews the lease.
            status, body = 504, {"error": str(error)}
        if not disconnected:
            request.setResponseCode(status)
            request.setHeader("Content-Type", "application/json")
            request.write(json.dumps(body).encode() + b"\n")
            request.finish()

    Deferred.fromCoroutine(send()).addErrback(request.processingFailed)
    return NOT_DONE_YET

"""`POST /NAME` with `owner` and `seconds` claims a name, and `GET /NAME` returns its lease."""

import json

from twisted.internet.defer import CancelledError, Deferred
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from registry.leases_pb2 import Claim
from txraft.errors import CommandTooLarge, NotLeader, OutcomeUnknown, Overloaded, Stopped

TIMEOUT_S = 2
"""This is below the clients' own timeout, so that they still get the reply."""


class Leases(Resource):
    isLeaf = True

    def __init__(self, node):
        super().__init__()
        self.node = node

    def render_GET(self, request):
        return respond(request, self.look_up(request))

    def render_POST(self, request):
        return respond(request, self.claim(request))

    async def look_up(self, request):
        lease = await self.node.read(b"/".join(request.postpath), timeout=TIMEOUT_S)
        return (404, {"error": "no such lease"}) if lease is None else (200, as_json(lease))

    async def claim(self, request):
        [owner], [seconds] = request.args[b"owner"], request.args[b"seconds"]
        claim = Claim(name=b"/".join(request.postpath), owner=owner, seconds=int(seconds))
        lease = await self.node.propose(claim.SerializeToString(), timeout=TIMEOUT_S)
        return 200 if lease.owner == claim.owner else 409, as_json(lease)


def as_json(lease):
    return {"owner": lease.owner, "expires_ms": lease.expires_ms}


def respond(request, answer):
    """Send the status and the body that the coroutine `answer` returns. Cancel it if the client leaves."""

    async def send():
        try:
            status, body = await answer
        except (KeyError, ValueError, CommandTooLarge):
            status, body = 400, {"error": "expected GET /NAME, or POST /NAME with owner=TEXT&seconds=NUMBER"}
        except (NotLeader, Overloaded, Stopped) as error:
            status, body = 503, {"error": str(error)}
        except OutcomeUnknown as error:
            # The client may repeat its claim, since that only renews the lease.
            status, body = 504, {"error": str(error)}
        except CancelledError:
            # Nobody is left to reply to. The claim may still run, if it had already left the queue.
            return
        request.setResponseCode(status)
        request.setHeader("Content-Type", "application/json")
        request.write(json.dumps(body).encode() + b"\n")
        request.finish()

    finished = request.notifyFinish()
    sending = Deferred.fromCoroutine(send()).addErrback(request.processingFailed)
    finished.addErrback(lambda _: sending.cancel())
    return NOT_DONE_YET

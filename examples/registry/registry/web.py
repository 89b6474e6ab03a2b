"""
`POST /NAME` with `owner` and `seconds` claims a name, and `GET /NAME` returns its lease.

A claim with the header `Idempotency-Key` runs only once, however often it is sent.
"""

import json
from collections.abc import Awaitable

from twisted.internet.defer import CancelledError, Deferred
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request

from registry.leases_pb2 import Claim, Lease
from txraft.errors import (
    AnswerNotKept,
    CommandTooLarge,
    KeyReused,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    Stopped,
)
from txraft.node import RaftNode

TIMEOUT_S = 2
"""This is below the clients' own timeout, so that they still get the reply."""

Reply = tuple[int, object]
"""A status, and a body for `json.dumps`."""


class Leases(Resource):
    isLeaf = True

    def __init__(self, node: RaftNode) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.node = node

    def render_GET(self, request: Request) -> int:
        return respond(request, self.look_up(request))

    def render_POST(self, request: Request) -> int:
        return respond(request, self.claim(request))

    async def look_up(self, request: Request) -> Reply:
        lease = await self.node.read(name_in(request), timeout=TIMEOUT_S)
        return (404, {"error": "no such lease"}) if lease is None else (200, as_json(lease))

    async def claim(self, request: Request) -> Reply:
        form = request.args or {}
        [owner], [seconds] = form[b"owner"], form[b"seconds"]
        claim = Claim(name=name_in(request).decode(), owner=owner.decode(), seconds=int(seconds))
        key = request.getHeader(b"Idempotency-Key")
        lease = await self.node.propose(claim.SerializeToString(), timeout=TIMEOUT_S, key=key)
        return 200 if lease.owner == claim.owner else 409, as_json(lease)


def name_in(request: Request) -> bytes:
    return b"/".join(request.postpath or ())


def as_json(lease: Lease) -> object:
    return {"owner": lease.owner, "expires_ms": lease.expires_ms}


def respond(request: Request, answer: Awaitable[Reply]) -> int:
    """Send the status and the body that the coroutine `answer` returns. Cancel it if the client leaves."""

    async def send() -> None:
        try:
            status, body = await answer
        except (KeyError, ValueError, CommandTooLarge):
            status, body = 400, {"error": "expected GET /NAME, or POST /NAME with owner=TEXT&seconds=NUMBER"}
        except AnswerNotKept as error:
            status, body = 410, {"error": str(error)}
        except KeyReused as error:
            status, body = 422, {"error": str(error)}
        except (NotLeader, Overloaded, Stopped) as error:
            status, body = 503, {"error": str(error)}
        except OutcomeUnknown as error:
            # The client repeats its claim with the same key.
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

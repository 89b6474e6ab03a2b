"""
The HTTP API for typed machines, served on `api_port`. `docs/http.md` describes it for users.

- `connection`: the HTTP protocol, with its size limits and timeouts.
- `parsing`: parses a connection's bytes into requests, using httptools.
- `exchange`: the base class for a request and its response.
- `passing`: how a standby forwards its requests to the leader.
- `port`: authentication, authorization and routing.
- `arguments`: extracts a request's arguments and its idempotency key.
- `answers`: converts outcomes to responses, and watches to server-sent events.
- `feeds`: serves a `Feed` as server-sent events.
- `problems`: error responses in the format of RFC 9457.
- `openapi`: generates the OpenAPI document.

A standby can't validate a request, because only the active class knows the methods. So it forwards the request to the
leader without interpreting it. It uses a tunnel over the Raft peer connections, whose small window prevents heartbeats
from being delayed (`txraft.node.requests.tunnels`). The leader answers or declines, and never forwards the request
again. If the tunnel closes, a POST without an idempotency key gets 504, and any other request is retried.
"""

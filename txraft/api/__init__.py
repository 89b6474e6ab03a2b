"""
Typed machines over HTTP: the port that `api_port` opens. `docs/http.md` describes it for users.

- `connection`: HTTP itself, with the limits of size and time.
- `parsing`: makes requests of a connection's bytes, with httptools.
- `exchange`: a request and the way to its response.
- `passing`: how a standby gets its requests answered by the leader.
- `port`: who may ask, and for which path.
- `arguments`: what a request asks for, and its idempotency key.
- `answers`: outcomes as responses, and watches as server-sent events.
- `problems`: each error, as RFC 9457 has it.
- `openapi`: the document that describes all of this.

A standby can't judge a request, since only the active class knows the methods. So it passes the request to the leader
unread. It uses a tunnel in Raft's links, whose small window keeps heartbeats from waiting
(`txraft.node.requests.tunnels`). The leader answers or declines, and never passes a request on. If the tunnel closes, a
POST without an idempotency key gets 504, and any other request is repeated.
"""

"""
Typed machines over HTTP: the port that `api_port` opens. `docs/http.md` describes it for users.

- `connection`: HTTP itself, with the limits of size and time.
- `exchange`: a request and the way to its response.
- `passing`: how a standby gets its requests answered by the leader.
- `port`: who may ask, and for which path.
- `arguments`: what a request asks for, and its idempotency key.
- `answers`: outcomes as responses, and watches as server-sent events.
- `problems`: each error, as RFC 9457 has it.
- `openapi`: the document that describes all of this.
"""

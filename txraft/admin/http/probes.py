"""
The endpoints `/livez`, `/readyz` and `/metrics`, which are all that `metrics_port` serves.

The admin port serves them, too. There, `/metrics` needs a token like any other path, but the probes don't.
"""

from __future__ import annotations

from twisted.web.http import Request

from txraft.admin.http.endpoints import Endpoint, Response, text_problem, text_response
from txraft.admin.operations.operations import Operations


def probe_endpoints(operations: Operations) -> list[Endpoint]:
    """
    Return the `/livez`, `/readyz` and `/metrics` endpoints. They ignore query parameters, which some monitors add.
    """

    def live(request: Request) -> Response:
        # A server without a leader still counts as alive, because restarting it would only make things worse.
        failure = operations.node.failure
        return text_response("ok") if failure is None else text_response("This server has failed.", 503)

    def ready(request: Request) -> Response:
        why_not = operations.health.ready()
        return text_response(why_not, 503) if why_not else text_response("ok")

    def metrics(request: Request) -> Response:
        return Response(200, operations.metrics.content_type, operations.metrics.render())

    return [
        Endpoint("GET", "/livez", live, text_problem, is_open=True),
        Endpoint("GET", "/readyz", ready, text_problem, is_open=True),
        Endpoint("GET", "/metrics", metrics, text_problem),
    ]

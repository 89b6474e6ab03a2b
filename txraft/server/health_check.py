"""
The container image's health check, which requests `/readyz` from the port in TXRAFT_METRICS_PORT.

It finds the port's address in the system's list of sockets. It can't read the address from the configuration, because
it doesn't know the server's command line.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import socket
import sys
from typing import Any, cast

import psutil

from txraft.net.addresses import is_wildcard

TIMEOUT_S = 10.0


def why_not_ready(port: int) -> str:
    """Return why the server with this `metrics_port` can't serve clients; empty if it can."""
    listening = [
        each
        for each in psutil.net_connections("tcp")
        if each.status == psutil.CONN_LISTEN and each.laddr[1:] == (port,)
    ]
    if not listening:
        return f"nothing listens on port {port}"
    # Containers may share the network of their host. Only the sockets of this container have a pid.
    own = min(listening, key=lambda each: each.pid is None)
    host = str(cast(Any, own.laddr).ip)
    if is_wildcard(host):
        host = "::1" if own.family == socket.AF_INET6 else "127.0.0.1"
    try:
        # Not urllib, which would send the request to the proxy that the environment names.
        with contextlib.closing(http.client.HTTPConnection(host, port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            return "" if response.status == 200 else f"{response.status} {response.read().decode(errors='replace')}"
    except (OSError, http.client.HTTPException) as error:
        return f"port {port} of {host} doesn't answer: {error}"


def main() -> str | None:
    """Run the health check. Return the argument for `sys.exit`: None if the server is ready, or else the reason."""
    port = os.environ.get("TXRAFT_METRICS_PORT", "")
    if not port.isdecimal():
        return f"TXRAFT_METRICS_PORT={port} is not a port; set it, or turn the health check off"
    return why_not_ready(int(port)) or None


if __name__ == "__main__":
    sys.exit(main())

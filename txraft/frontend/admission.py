"""The server's admission queue, as txraft's own ports use it. `txraft.node.requests.admission` has its rules."""

from __future__ import annotations

from txraft.frontend.host import Host
from txraft.node.requests.admission import COMMANDS, QUERIES, Admission, Busy, Charge, Line, Switching

__all__ = ["COMMANDS", "QUERIES", "Busy", "Charge", "Line", "Switching", "admission_of"]


def admission_of(host: Host) -> Admission:
    """Return the queue of a server, whose status and metrics include it from now on."""
    host._node.admission.is_used = True
    return host._node.admission

"""
Access to the server's admission queue for txraft's built-in ports. `txraft.node.requests.admission` has the rules.
"""

from __future__ import annotations

from txraft.frontend.host import Host
from txraft.node.requests.admission import COMMANDS, QUERIES, Admission, Busy, Charge, Line, Switching
from txraft.node.requests.timeouts import Late

__all__ = ["COMMANDS", "QUERIES", "Busy", "Charge", "Late", "Line", "Switching", "admission_of"]


def admission_of(host: Host) -> Admission:
    """Return a server's admission queue, and mark it as used so that the server's status and metrics include it."""
    host._node.admission.is_used = True
    return host._node.admission

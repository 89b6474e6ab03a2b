"""
The interface between client-facing ports and the server. Plugins, the key-value store and typed machines all use it.

- `plugin`: the base class of plugins. `options` has what they need to declare their keys in raft.conf.
- `host`: what the server offers to a plugin: proposals, reads, watches, status, users, metrics and ports.
- `connection`: the base protocol, with back-pressure, handling of slow and dead clients, and login checks.
- `admission`: the queue in which the requests of typed clients wait while the state machine is busy.
- `lines`: a connection for requests and replies of one line each.
- `logins`: checks passwords, and changes the cluster's users.
"""

from typing import TYPE_CHECKING

from txraft.frontend.connection import Connection, ConnectionFactory, ConnectionLimits
from txraft.frontend.host import Host
from txraft.frontend.lines import LineConnection
from txraft.frontend.logins import Logins
from txraft.frontend.plugin import Plugin
from txraft.frontend.port import set_tls
from txraft.node import Session
from txraft.node.reason import USUAL_WAIT_S, Reason
from txraft.sessions.users import ANYBODY, User
from txraft.util.exports import export_on_demand

if TYPE_CHECKING:
    from txraft.node import NodeStatus

__all__ = [
    "ANYBODY",
    "USUAL_WAIT_S",
    "Connection",
    "ConnectionFactory",
    "ConnectionLimits",
    "Host",
    "LineConnection",
    "Logins",
    "NodeStatus",
    "Plugin",
    "Reason",
    "Session",
    "User",
    "set_tls",
]

# Import this lazily, because the trial import of a plugin doesn't need a node.
export_on_demand(__name__, {"txraft.node": "NodeStatus"})

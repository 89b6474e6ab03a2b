"""
Clients of typed state machines.

- `protocol`: decides what to send where, without I/O. Start here. `txraft.typed.calls.wire` defines its messages.

  - `call_table`: the calls' queues, deadlines and outcomes, and when a call is retried.
  - `calls`: one call, and its session. `packing`: which commands are batched into one pack.
  - `connection`: the current server: the handshake, liveness checks, and when to move to another server.
  - `silence`: detects a server that may be frozen.
  - `server_choice`: which server to try next, and when. `scout`: probes that server while the calls stay where they
    are.

- `blocking`: `connect`, `disconnect` and `watch`, for ordinary programs. Its threads share a `blocking_connection`.
- `blocking_pool`: additional blocking connections, for a machine's helpers.
- `aio`: `AsyncClient`, for asyncio. `deferred`: `DeferredClient`, for Twisted. They share `driver`.
- `port_accounts`: withholds the password from a loopback port that a different account has taken.
- `remote`: `Remote`, through which a machine's helpers use any of these clients.
- `background`: the thread that renews a client's leases, so that the program is free to block.
- `stale_queries`: `stale`, for queries that one server answers without asking the leader.
- `deadlines`: `within`, for calls with their own timeout.
- `idempotent_commands`: `idempotent`, for commands with an idempotency key.
- `embedded`: the client through which a program calls its embedded server.

A connection may break at any time. The client then retries each unanswered call, in the same session. So a stopping
server simply drops its clients, and the protocol needs neither ordered replies nor a closing message.

The blocking client doesn't need a thread for its calls. Among the threads that share it, the one with the oldest call
does the I/O for all. Each connection attempt uses a short-lived thread, because name resolution blocks, and so does
each request of a scout. Leases are renewed in the thread of `background`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from txraft.client.aio import AsyncClient
from txraft.client.blocking import connect, disconnect, watch
from txraft.client.deadlines import within
from txraft.client.idempotent_commands import idempotent
from txraft.client.remote import Remote
from txraft.client.stale_queries import stale
from txraft.util.exports import export_on_demand

if TYPE_CHECKING:
    from txraft.client.deferred import DeferredClient

__all__ = ["AsyncClient", "DeferredClient", "Remote", "connect", "disconnect", "idempotent", "stale", "watch", "within"]

# Import this lazily, so that programs which don't use Twisted don't load it.
export_on_demand(__name__, {"txraft.client.deferred": "DeferredClient"}, as_if_imported=False)

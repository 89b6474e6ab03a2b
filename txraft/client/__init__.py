"""
Clients of typed state machines.

- `protocol`: decides what to send where, without I/O. Start here. `txraft.typed.calls.wire` has its messages.
  - `call_table`: the calls' queues, deadlines and outcomes, and when a call is sent again.
  - `calls`: one call, and its session. `packing`: which commands travel as one.
  - `connection`: the present server: its greeting, its checks, and when to leave it. `silence`: if it may be frozen.
  - `server_choice`: which server comes next, and when. `scout`: tries it while the calls stay where they are.
- `blocking`: `connect`, `disconnect` and `watch`, for ordinary programs. Its threads share a `blocking_connection`.
- `blocking_pool`: further blocking connections, for the helpers of a machine.
- `aio`: `AsyncClient`, for asyncio. `deferred`: `DeferredClient`, for Twisted. They share `driver`.
- `remote`: `Remote`, with which the helpers of a machine use any of these.
- `background`: the thread that renews a client's leases, so that its program may block.
- `stale_queries`: `stale`, for queries that one server answers alone.
- `deadlines`: `within`, for calls with a timeout of their own.
- `signatures`: what type checkers know of the clients' methods.

A connection may break at any time. The client then repeats, in its session, each call that has no answer. So a server
simply drops its clients when it stops, and the protocol needs neither an order of replies nor a closing message.

The blocking client needs no thread for its calls. Of the threads that share it, the one with the oldest call does the
I/O for all. Each attempt to connect has a short-lived thread, since the look-up of a name blocks. So has each question
of a scout. Leases are renewed in the thread of `background`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from txraft.client.aio import AsyncClient
from txraft.client.blocking import connect, disconnect, watch
from txraft.client.deadlines import within
from txraft.client.remote import Remote
from txraft.client.stale_queries import stale
from txraft.util.exports import export_on_demand

if TYPE_CHECKING:
    from txraft.client.deferred import DeferredClient

__all__ = ["AsyncClient", "DeferredClient", "Remote", "connect", "disconnect", "stale", "watch", "within"]

# Other programs than Twisted's don't need Twisted's modules.
export_on_demand(__name__, {"txraft.client.deferred": "DeferredClient"}, as_if_imported=False)

"""
Clients of typed state machines.

- `blocking`: `connect`, `disconnect` and `watch`, for ordinary programs.
- `aio`: `AsyncClient`, for asyncio.
- `deferred`: `DeferredClient`, for Twisted.
- `remote`: `Remote`, with which the helpers of a machine use any of these.
- `stale_queries`: `stale`, for queries that one server answers alone.
- `signatures`: what type checkers know of their methods.
- `protocol`: what they have in common, without I/O. `wire` has its messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from txraft.client.aio import AsyncClient
from txraft.client.blocking import connect, disconnect, watch
from txraft.client.remote import Remote
from txraft.client.stale_queries import stale

if TYPE_CHECKING:
    from txraft.client.deferred import DeferredClient

__all__ = ["AsyncClient", "DeferredClient", "Remote", "connect", "disconnect", "stale", "watch"]


def __getattr__(name: str) -> object:
    # Other programs than Twisted's don't need Twisted's modules.
    if name == "DeferredClient":
        from txraft.client.deferred import DeferredClient

        return DeferredClient
    raise AttributeError(f"module {__name__} has no attribute {name}")

"""Finds the job queue or lock that a client's watch is waiting for. See `txraft.node.requests.wait_queues`."""

from __future__ import annotations

from collections.abc import Callable, KeysView, Sequence
from typing import Any

import attrs
from msgspec.structs import astuple

from txraft.machine_extras import Front
from txraft.typed.calls.methods import name_of_call
from txraft.typed.replica.running import RunningVersion


@attrs.frozen
class _Front:
    """
    A callable that returns which waiting clients are next at one job queue or lock.

    Instances for the same queue or lock compare equal.
    """

    replica: Any
    version: RunningVersion
    front: Callable[..., tuple[set[str], Sequence[str]]]
    queue: str

    def __call__(self, clients: KeysView[str]) -> tuple[set[str], Sequence[str]]:
        # If a migration or a snapshot has replaced the part, all clients must look up their queue positions again.
        return self.front(self.queue, clients) if self.replica.parts is self.version.parts else ({*clients}, ())


def place_of(replica: Any, version: RunningVersion, request: bytes) -> tuple[Front, str] | None:
    """
    Find the job queue or lock that a watched query waits for. Return None if there is none.

    Otherwise, return a function that tells which clients are next in line for that queue or lock, and this client's
    name. This works for parts with the methods `_txraft_place` and `_txraft_front`. See `MachineExtras.place_of`.
    """
    try:
        path, _, method = name_of_call(request).rpartition(".")
        part: Any = version.parts.get(path)
        if not hasattr(part, "_txraft_place") or (parameters := part._txraft_place(method)) is None:
            return None
        call = version.calls.decode(request)
    except (ValueError, RecursionError):
        return None
    arguments = dict(zip(version.methods[type(call)][2].names, astuple(call), strict=False))
    queue, client = (arguments.get(each, "") for each in parameters)  # A call may leave out the default queue.
    return _Front(replica, version, part._txraft_front, queue), client

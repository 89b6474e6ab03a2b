"""Checks how a server stores a snapshot that it is receiving."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.components import proxyForInterface

from txraft.seams import IPartialSnapshot, Snapshot
from txraft.testing.checks.machine_truth import Record
from txraft.testing.world.disk import FakeDisk


class Receptions:
    """
    Checks all snapshots that one process receives. Pitfalls S06.

    The store must report exactly the data received of this snapshot, and no data of another one. Nothing may be added
    to a snapshot after another one has replaced it.
    """

    def __init__(self, server_id: str, disk: FakeDisk, record: Record, directory: str) -> None:
        self._server_id = server_id
        self._disk = disk
        self._record = record
        self._directory = directory
        self._newest: TruePartial | None = None
        self._under_way = 0
        """Number of calls in progress that may remove received data."""

    def watch(self, received: Deferred[IPartialSnapshot], offer: Snapshot) -> Deferred[IPartialSnapshot]:
        """Check the result of a store's `receive`. Call this before the store has done anything."""
        here = 0 if self._under_way else self._usable_bytes(offer)

        def checked(partial: Any) -> TruePartial:
            added = self._record.received.get((self._server_id, offer), 0)
            facts = (self._server_id, offer.meta.last_index, partial.offset)
            self._record.require(
                partial.offset <= added, "a server claims more of a snapshot than it received", *facts, added
            )
            self._record.require(
                partial.offset >= here, "a server asks again for part of a snapshot that it has", *facts, here
            )
            self._newest = TruePartial(self, partial, offer)
            return self._newest

        return self.removing(received).addCallback(checked)

    def _usable_bytes(self, offer: Snapshot) -> int:
        """Return how many bytes of a snapshot are here. After a failed sync, none can be trusted. Pitfalls D02."""
        meta = offer.meta
        name = f"{meta.last_index:020d}-{meta.last_term:020d}-{offer.size}-{offer.digest.hex()}.part"
        path = f"{self._directory}/{name}"
        if path not in self._disk.file_names() or self._disk.has_failed_sync(path):
            return 0
        return len(self._disk.read_file(path))

    def removing(self, done: Deferred[Any]) -> Deferred[Any]:
        """Note that received data may be removed until `done` fires."""

        def ended(result: Any) -> Any:
            self._under_way -= 1
            return result

        self._under_way += 1
        return done.addBoth(ended)

    def add(self, partial: TruePartial, offer: Snapshot, stop: int) -> None:
        """Note that data up to `stop` is added to a snapshot."""
        is_newest = partial is self._newest and partial.is_open
        self._record.require(
            is_newest, "data was added to a snapshot that another one had replaced", self._server_id, offer.meta
        )
        key = (self._server_id, offer)
        self._record.received[key] = max(self._record.received.get(key, 0), stop)


class TruePartial(proxyForInterface(IPartialSnapshot, "_partial")):  # type: ignore[misc]
    """Wraps a partial snapshot, and reports what is added to it."""

    def __init__(self, receptions: Receptions, partial: Any, offer: Snapshot) -> None:
        self._receptions = receptions
        self._partial = partial
        self._offer = offer
        self.is_open = True

    def append(self, offset: int, data: bytes) -> Deferred[int]:
        self._receptions.add(self, self._offer, offset + len(data))
        appended: Deferred[int] = self._partial.append(offset, data)
        return appended

    def commit(self) -> Deferred[Snapshot]:
        return self._receptions.removing(self._partial.commit())

    def close(self) -> Deferred[None]:
        self.is_open = False
        closed: Deferred[None] = self._partial.close()
        return closed

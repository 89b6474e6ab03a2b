"""Reads the database from a snapshot. `raftctl export` uses this module, so it must not need apsw."""

from typing import NamedTuple

import msgspec

from txraft.parts.database.pages import Pages, Receiver

_HEAD_BYTES = 9
"""The length of the first chunk of `Pages.chunks`. In a snapshot, the known table sums follow in the same chunk."""


class Content(NamedTuple):
    """A database as read from a snapshot: its pages, and the known digests by table."""

    pages: Pages
    sums: dict[str, bytes]


class ImageReceiver:
    """Reads `DatabaseImage.chunks`. See `txraft.typed.model.stores.Receiver`."""

    def __init__(self, directory: str | None) -> None:
        self._pages = Receiver(directory)
        self._sums: dict[str, bytes] | None = None

    @property
    def is_done(self) -> bool:
        return self._pages.is_done

    def add(self, chunk: bytes) -> None:
        if self._sums is not None:
            self._pages.add(chunk)
            return
        self._pages.add(chunk[:_HEAD_BYTES])
        sums = chunk[_HEAD_BYTES:]
        self._sums = msgspec.msgpack.decode(sums, type=dict[str, bytes]) if sums else {}

    def finish(self) -> Content:
        return Content(self._pages.finish(), self._sums or {})

"""Checks a server's snapshots by reading its disk directly, independently of the server."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, cast

from twisted.internet.defer import Deferred
from twisted.python.components import proxyForInterface
from zope.interface import implementer

from txraft.core.snapshot import SnapshotMeta
from txraft.seams import IPartialSnapshot, ISnapshotArchive, ISnapshotStore, ISnapshotWriter, Snapshot
from txraft.storage.snapshot_file import BadSnapshot, Decoder
from txraft.storage.snapshot_store import SnapshotStore
from txraft.testing.checks.machine_truth import Record
from txraft.testing.world.disk import FakeDisk

DIRECTORY = "/data/snapshots"
KEEP = 2
_NAME = re.compile(DIRECTORY + r"/(\d{20})-(\d{20})\.snapshot")


def _path(meta: SnapshotMeta) -> str:
    return f"{DIRECTORY}/{meta.last_index:020d}-{meta.last_term:020d}.snapshot"


def _decode(data: bytes) -> tuple[Snapshot, list[bytes], list[bytes]]:
    """
    Decode a snapshot file. Return its description, the session table's chunks, and the state machine's chunks.

    :raises BadSnapshot: the file is damaged or incomplete.
    """
    decoder = Decoder()
    chunks = decoder.feed(data)
    trailer = decoder.finish(len(data))
    assert decoder.meta is not None
    return Snapshot(decoder.meta, len(data), trailer.digest), [*decoder.sessions], chunks


@implementer(ISnapshotArchive)
class TrueSnapshots(proxyForInterface(ISnapshotStore, "_store")):  # type: ignore[misc]
    """
    Wraps a snapshot store, and checks that its snapshots are durable, complete, and match the log.

    :param configurations: the encoded memberships in this server's log, by index.
    """

    def __init__(
        self, store: ISnapshotStore, server_id: str, disk: FakeDisk, record: Record, configurations: Mapping[int, bytes]
    ) -> None:
        self._store = store
        self._server_id = server_id
        self._disk = disk
        self._record = record
        self._configurations = configurations
        self._checked: set[Snapshot] = set()
        self._found: Sequence[Snapshot] | None = None
        """The last result of `kept` that passed the checks."""
        self._received: set[SnapshotMeta] = set()
        self._failed = disk.failed["unlink"] + disk.failed["readdir"]
        self._receiving: TruePartial | None = None
        self._removals = 0
        """Number of calls in progress that may remove received data."""

    # -- checks

    def _require(self, holds: bool, what: str, *facts: object) -> None:
        self._record.require(holds, what, self._server_id, *facts)

    def _names(self, ending: str) -> list[str]:
        names = self._disk.file_names(DIRECTORY + "/")
        return [name for name in names if name.endswith(ending) and name.rpartition("/")[0] == DIRECTORY]

    def opening(self) -> None:
        """Note any temporary files left by the previous process. Call this before the store opens."""
        if self._names(".tmp"):
            self._record.rows.add("S14")

    def opened(self, newest: Snapshot | None) -> None:
        """
        Check the disk after the store has opened.

        :raises InvariantBroken: `newest` isn't the newest complete snapshot, or useless files are left.
        """
        whole = []
        for path in filter(_NAME.fullmatch, self._names(".snapshot")):
            try:
                snapshot, *_ = _decode(self._disk.read_file(path))
            except BadSnapshot:
                continue
            if _path(snapshot.meta) == path:
                whole.append(snapshot)
        expected = max(whole, key=lambda each: each.meta.last_index, default=None)
        self._require(newest == expected, "a start did not find the newest complete snapshot", newest, expected)
        self._require(not self._names(".tmp"), "a partly written snapshot was not removed", self._names(".tmp"))
        newest_path = _path(newest.meta) if newest is not None else ""
        useless = [path for path in self._names(".part") if path <= newest_path]
        self._require(not useless, "part of an older snapshot was not removed", useless)
        if self.problem:
            self._record.rows.add("S11")
        # Older snapshots were checked before the crash. The disk may have damaged them since.
        self._checked.update(self._store.kept())

    def kept(self) -> Sequence[Snapshot]:
        kept: Sequence[Snapshot] = self._store.kept()
        # The node calls this often, and mostly gets the same tuple. Comparing identity is faster than hashing.
        if kept is self._found or self._disk.has_halted:
            return kept
        if not self._checked.issuperset(kept):
            for snapshot in kept:
                if snapshot not in self._checked:
                    self._check(snapshot)
            self._checked = set(kept)
            # All other snapshot files must be gone, above all damaged ones.
            paths = sorted(_path(snapshot.meta) for snapshot in kept)
            self._require(len(kept) <= KEEP + bool(kept[0].meta.extra), "too many snapshots", paths)
            found, failed = self._names(".snapshot"), self._disk.failed["unlink"] + self._disk.failed["readdir"]
            # Files that couldn't be removed are removed after the next snapshot.
            is_right = found == paths or (failed > self._failed and {*paths} < {*found})
            self._require(is_right, "the store's list of snapshots differs from the disk", paths, found)
            self._failed = failed
        self._found = kept
        return kept

    def _check(self, snapshot: Snapshot) -> None:
        data = self._disk.read_durable(_path(snapshot.meta))
        self._require(data is not None, "a snapshot counts although its file name is not durable", snapshot)
        try:
            found, sessions, chunks = _decode(data or b"")
        except BadSnapshot as error:
            self._require(False, "a snapshot counts although it is damaged or not durable", snapshot, error)
        self._require(found == snapshot, "a snapshot's file contains another snapshot", snapshot, found)
        meta = snapshot.meta
        if meta not in self._received and self._record.applied_index > meta.last_index:
            self._record.rows.add("S08")
        self._require(self._record.check_snapshot(meta), "two snapshots differ at the same index", meta)
        self._require(
            self._record.is_image(meta.last_index, chunks), "a snapshot differs from a replay of the log", meta
        )
        if sessions or self._record.tables:
            self._record.require_table(meta.last_index, sessions, self._server_id)

    # -- ISnapshotStore

    def begin(self, meta: SnapshotMeta) -> ISnapshotWriter:
        is_removed = not any(self._disk.failed[call] for call in ("unlink", "readdir"))
        left = self._names(".tmp") if is_removed else []
        self._require(not left, "files of a failed snapshot were not removed", left)
        # Check this now, because a leader's snapshot may replace the log before this snapshot is complete.
        index = max((at for at in self._configurations if at <= meta.last_index), default=0)
        is_right = meta.membership_index == index and meta.membership == self._configurations.get(index)
        self._require(is_right, "a snapshot's membership differs from the log's", meta, index)
        return self._store.begin(meta)

    def set_aside(self, name: str, index: int) -> Deferred[ISnapshotStore]:
        return ISnapshotArchive(self._store).set_aside(name, index)

    def promote_extra(self) -> Deferred[None]:
        return cast(SnapshotStore, self._store).promote_extra()

    def withdraw(self, snapshot: Snapshot, name: str = "") -> Deferred[str]:
        return cast(SnapshotStore, self._store).withdraw(snapshot, name)

    def drop_partial(self, last_index: int) -> None:
        cast(SnapshotStore, self._store).drop_partial(last_index)

    def free_bytes(self) -> Deferred[int]:
        return cast(SnapshotStore, self._store).free_bytes()

    def receive(self, offer: Snapshot) -> Deferred[IPartialSnapshot]:
        def received(partial: IPartialSnapshot) -> IPartialSnapshot:
            parts = self._names(".part")
            self._require(len(parts) <= 1, "a disk has parts of several snapshots", parts)
            return partial

        prefix = f"{DIRECTORY}/{offer.meta.last_index:020d}-"
        if any(not path.startswith(prefix) for path in self._names(".part")):
            self._record.rows.add("S06")
        self._received.add(offer.meta)
        done: Deferred[IPartialSnapshot] = self._store.receive(offer)
        return self._watch(done.addCallback(received), offer)

    # -- snapshots that are being received. Pitfalls S06.

    def _watch(self, received: Deferred[IPartialSnapshot], offer: Snapshot) -> Deferred[IPartialSnapshot]:
        """
        Attach checks to the result of the store's `receive`. Call this before the store has done any work.

        The store must report exactly the data that it has received of this snapshot, and no data of a different
        snapshot.
        """
        had = 0 if self._removals else self._usable_bytes(offer)

        def checked(partial: Any) -> TruePartial:
            added = self._record.received.get((self._server_id, offer), 0)
            facts = (offer.meta.last_index, partial.offset)
            self._require(partial.offset <= added, "a server claims more of a snapshot than it received", *facts, added)
            self._require(partial.offset >= had, "a server asks again for part of a snapshot that it has", *facts, had)
            self._receiving = TruePartial(self, partial, offer)
            return self._receiving

        return self.removing(received).addCallback(checked)

    def _usable_bytes(self, offer: Snapshot) -> int:
        """Return how many bytes of an offered snapshot are on disk. After a failed sync, none count. Pitfalls D02."""
        meta = offer.meta
        path = f"{DIRECTORY}/{meta.last_index:020d}-{meta.last_term:020d}-{offer.size}-{offer.digest.hex()}.part"
        if path not in self._disk.file_names() or self._disk.has_failed_sync(path):
            return 0
        return len(self._disk.read_file(path))

    def removing(self, done: Deferred[Any]) -> Deferred[Any]:
        """Record that received data may be removed until `done` fires."""

        def ended(result: Any) -> Any:
            self._removals -= 1
            return result

        self._removals += 1
        return done.addBoth(ended)

    def record_added(self, partial: TruePartial, offer: Snapshot, stop: int) -> None:
        """
        Record that a snapshot has been received up to offset `stop`, and check that no other offer has replaced it.
        """
        is_newest = partial is self._receiving and partial.is_open
        self._require(is_newest, "data was added to a snapshot that another one had replaced", offer.meta)
        key = (self._server_id, offer)
        self._record.received[key] = max(self._record.received.get(key, 0), stop)


class TruePartial(proxyForInterface(IPartialSnapshot, "_partial")):  # type: ignore[misc]
    """Wraps a partial snapshot, and reports what is added to it."""

    def __init__(self, snapshots: TrueSnapshots, partial: Any, offer: Snapshot) -> None:
        self._snapshots = snapshots
        self._partial = partial
        self._offer = offer
        self.is_open = True

    def append(self, offset: int, data: bytes) -> Deferred[int]:
        self._snapshots.record_added(self, self._offer, offset + len(data))
        appended: Deferred[int] = self._partial.append(offset, data)
        return appended

    def commit(self) -> Deferred[Snapshot]:
        return self._snapshots.removing(self._partial.commit())

    def close(self) -> Deferred[None]:
        self.is_open = False
        closed: Deferred[None] = self._partial.close()
        return closed

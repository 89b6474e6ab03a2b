"""Checks a server's log segments by reading its disk directly."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from txraft.formats import codec
from txraft.seams import Snapshot
from txraft.storage import segment as layout
from txraft.storage.segment import SegmentHeader
from txraft.testing.checks.snapshot_truth import KEEP
from txraft.testing.world.disk import FakeDisk

_PREFIX = "/data/raft.log.0"

Require = Callable[..., None]
"""As `txraft.testing.checks.invariants.require`."""


class TrueSegments:
    """Checks the log segments on one disk after each write and each compaction."""

    def __init__(self, disk: FakeDisk, require: Require) -> None:
        self._disk = disk
        self._require = require
        self._useless: set[Snapshot] = set()

    def _paths(self) -> list[str]:
        return self._disk.file_names(_PREFIX)

    def _reaches_back_to(self, snapshot: Snapshot) -> bool:
        """Return whether the log has all entries after this snapshot."""
        header = SegmentHeader.decode(self._disk.read_file(self._paths()[0]))
        return header.first_index <= snapshot.meta.last_index + 1 or header.begins_anew

    def opened(self, kept: Sequence[Snapshot]) -> None:
        """
        Note the snapshots that a start has found. After a crash, a removed snapshot may be back, without its entries.
        """
        self._useless = {snapshot for snapshot in kept if not self._reaches_back_to(snapshot)}

    def written(self) -> None:
        """Check that no old data follows the record that was just written. Pitfalls D06."""
        path = self._paths()[-1]
        offset, data = self._disk.last_write(path)
        behind = self._disk.read_file(path)[offset + len(data) :]
        is_empty = behind == bytes(len(behind))
        self._require(is_empty, "a segment has data after its last record", path, offset + len(data))

    def given_up(self, first_index: int, kept: Sequence[Snapshot]) -> None:
        """
        Check the segments after the log was compacted up to `first_index`.

        The oldest segment must be the current one, or have an entry that isn't covered. Pitfalls S10. All later
        segments stay, because the log must have no gap. If a leader replaced entries, a later segment may end at a
        lower index than the oldest segment.

        The entries after the older snapshot must still be there, in case the newer one is damaged. Pitfalls S11.
        """
        covered_index = kept[-1].meta.last_index if kept else 0
        oldest, *later = self._paths()
        if later:
            highest = _highest_index(self._disk.read_file(oldest))
            is_of_use = highest >= min(first_index, covered_index + 1)
            facts = (oldest, highest, first_index, covered_index)
            self._require(is_of_use, "a segment was kept although nothing in it is needed", *facts)
        for snapshot in kept[:KEEP]:
            is_enough = snapshot in self._useless or self._reaches_back_to(snapshot)
            self._require(is_enough, "entries after the older snapshot were deleted", oldest, snapshot)


def _highest_index(data: bytes) -> int:
    """Return the highest index that was ever written to this segment, or the one before its first."""
    header = SegmentHeader.decode(data)
    offset, highest = layout.HEADER_BYTES, header.first_index - 1
    while (record := layout.decode_record_header(header, data, offset)) is not None and not record.is_seal:
        payload = layout.decode_payload(header, data, offset, record)
        assert payload is not None, offset
        runs, _ = codec.decode_record(payload)
        highest = max(highest, *(run.last_index for run in runs))
        offset += layout.extent(record.length)
    return highest

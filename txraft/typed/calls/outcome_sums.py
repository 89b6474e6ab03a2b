"""
Checksums with which a server detects that a replay has diverged: one of the calls' exceptions, one of their results.

Each entry adds a number that depends only on its index and its outcomes. The sums over a range of entries are therefore
the same on every server, regardless of how it batched the entries. Servers store and exchange the sums, so never change
the formulas.

For an exception, only the unqualified class name is hashed, because its message and line numbers change with harmless
edits, and its module may be called `__main__`. A result's checksum is the same for any permutation of its bytes,
because `list(a_set)` has a different order in each process.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from hashlib import blake2b
from zlib import adler32, crc32

from txraft.typed.calls.methods import error_name, has_failed, unmarked
from txraft.typed.calls.untyped import LOSSES

_NONE = b"=\xc0"
"""The outcome of a call that returns None. It is the most common one, and is left out of the sums to save time."""

_SHUFFLE = bytes(sorted(range(256), key=lambda byte: blake2b(bytes([byte])).digest()))
"""A permutation of byte values that avoids simple collisions, such as the equal sums of [1, 4] and [2, 3]."""

_LARGE = int.from_bytes(blake2b(digest_size=22).digest())
"""`_LARGE % n` is a fast hash of n. It isn't linear, so the changes of several entries don't cancel each other."""

_RENAMED = {"msgspec.ValidationError": "ValueError", "msgspec.DecodeError": "ValueError", "re.PatternError": "error"}
"""Maps exception classes to those that earlier versions of msgspec and Python raised for the same errors."""


class OutcomeSums:
    """
    Running checksums of one replica's results and exceptions, to detect divergence. See `MachineExtras.outcomes`.

    :ivar may_have_errors: set this when a call fails. While it is False, `add_pack` skips the scan for failed calls.
    """

    def __init__(self) -> None:
        self.errors = self.results = self.last_none_index = 0
        self.may_have_errors = False

    def add_entries(self, first_index: int, answers: Sequence[bytes]) -> None:
        """
        Add the answers of consecutive log entries to the checksums.

        Skip each answer that isn't the outcome of a single call, such as the answer to a pack.
        """
        for index, answer in enumerate(answers, first_index):
            if answer == _NONE:
                self.last_none_index = index
            elif (kind := answer[:1]) == b"=":
                # The lower half of an Adler-32 is the sum of the bytes.
                sums = (adler32(answer) & 0x3FFF) << 16 | adler32(answer.translate(_SHUFFLE)) & 0xFFFF
                self.results += _LARGE % ((index + 1) << 30 | sums)
            elif has_failed(answer):
                self._add_error(index, "", answer)
            elif kind in LOSSES:
                self.add_entries(index, [unmarked(answer)])

    def add_pack(self, index: int, outcomes: Sequence[bytes]) -> None:
        """
        Add the outcomes of the calls that are batched in one log entry (a pack) to the checksums.

        If all calls have succeeded, this needs no loop in Python.
        """
        if _NONE in outcomes:
            self.last_none_index = index
        if self.may_have_errors:
            self.may_have_errors, outcomes = False, [*outcomes]
            for number, outcome in enumerate(outcomes):
                if has_failed(outcome):
                    self._add_error(index, number, outcome)
                    outcomes[number] = _NONE
        joined = b"".join(outcomes)
        if joined != _NONE * len(outcomes):
            if max(outcomes)[:1] in LOSSES:
                joined = b"".join(outcomes := [*map(unmarked, outcomes)])
            each = struct.pack(f"<{len(outcomes)}L", *map(adler32, outcomes))
            sums = crc32(each[::4] + each[1::4], adler32(joined.translate(_SHUFFLE)) & 0xFFFF)
            self.results += _LARGE % ((index + 1) << 32 | sums)

    def add_wake(self, index: int, path: str, raised: type[BaseException] | None) -> None:
        """Add a run of the timer callback `wake` to the checksums. `path` names the part of the machine that ran it."""
        if raised is None:
            self.last_none_index = index
            self.results += _hash(f"{index} wake {path}")
        else:
            self._add_class(index, f"wake {path}", f"{raised.__module__}.{raised.__qualname__}")

    def _add_error(self, index: int, place: int | str, outcome: bytes) -> None:
        self._add_class(index, place, "?" if outcome[:1] == b"?" else error_name(outcome))

    def _add_class(self, index: int, place: int | str, name: str) -> None:
        self.errors += _hash(f"{index} {place} {_RENAMED.get(name) or name.rpartition('.')[2]}")


def _hash(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())

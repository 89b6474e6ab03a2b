"""
Computes a digest of this server's state, for the comparison of replicas.

A small state is hashed within one reactor turn. A large state is hashed by a forked child, which sees the state as it
was at the fork, while the server keeps running.
"""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from twisted.internet.defer import Deferred, fail, succeed

from txraft.errors import ChildFailed
from txraft.interfaces import IComparedMachine
from txraft.machine_extras import Scanned
from txraft.node.forking import IForker
from txraft.node.machine.state import State, chunks_of
from txraft.sessions.idempotency import PART

INLINE_MS = 10
"""If the last digest took longer than this, the next one is computed in a forked child instead of on the reactor."""

INLINE_VALUES = 10_000
"""A state with more values than this is hashed in a forked child. See `progress` in `IComparedMachine.digest`."""

INLINE_BYTES = 256 << 10
"""
Hash in a forked child if log and snapshots have grown by more than this since the last digest: the state may be large.
"""

MAX_PARTS = 64
"""The maximum number of separately hashed parts of the state. The rest share one hash, to keep reports small."""

_MAX_NAME_CHARACTERS = 80


class Digest(msgspec.Struct, frozen=True):
    """
    The hashes by which replicas are compared: one for each named part of the state, with the CPU time that they took.

    :ivar is_partial: whether the hashes omit data in new fields, which the cluster's version of the class doesn't have.
    :ivar exact: a hash of what `==` ignores, such as the order of dicts; empty if it wasn't computed.
    :ivar scanned: the SQL tables whose rows were read, although they support running sums.
    """

    parts: dict[str, bytes]
    cost_ms: int
    is_partial: bool = False
    exact: bytes = b""
    scanned: dict[str, Scanned] = {}

    @property
    def quick_ms(self) -> int:
        """What this digest would have cost if it had used running sums instead of reading the `scanned` tables."""
        return max(0, self.cost_ms - round(1000 * sum(each.cost_s for each in self.scanned.values())))


class _TooLarge(BaseException):
    """Aborts hashing a state that would block the reactor too long. User code's `except Exception` can't catch it."""


def _give_up() -> None:
    raise _TooLarge


class Digester:
    """
    Hashes one server's state, so that it can be compared with the other replicas.

    :ivar machine: the state machine; None if it doesn't provide `IComparedMachine`. Then its snapshot is hashed.
    :ivar cpu_s: the clock that measures the cost of hashing: this thread's CPU time, so that pauses don't count.
    :ivar cost_ms: the `Digest.quick_ms` of the last digest.
    """

    def __init__(self, state: State, forker: IForker | None) -> None:
        self.machine: Any = IComparedMachine(state.machine, None)
        self.cpu_s: Callable[[], float] = time.thread_time
        self._state = state
        self._forker = forker
        self.cost_ms = 0

    @property
    def method(self) -> str:
        """
        The machine's `digest_method`, which is the version of its hashing. Only hashes of one version are comparable.
        The default is "1", so that a machine without this attribute doesn't stop the servers.
        """
        return str(getattr(self.machine, "digest_method", "1"))

    def digest(self, new_bytes: int, is_exact: bool = False, scans: bool = False) -> Deferred[Digest]:
        """
        Hash the present state, in a forked child if it is large. Cancel the Deferred if the result is no longer needed.

        Fails with `ChildFailed`, or with the exception of the machine.

        :param new_bytes: the growth of log and snapshots since the last hash. Above `INLINE_BYTES`, a child is used.
        :param is_exact: whether to also hash what `==` ignores, such as the order of dicts.
        :param scans: whether to read all rows of a `Database`, even if their running sums are known.
        """
        if self._forker is None or (self.cost_ms <= INLINE_MS and new_bytes <= INLINE_BYTES):
            try:
                return succeed(self._record_cost(self.compute(_give_up, is_exact, scans)))
            except _TooLarge:
                pass
            except Exception as error:
                return fail(error)
        if self._forker is None:
            return fail(ChildFailed("the state is large, and this server can't fork"))
        began = self.cpu_s()
        done = self._forker.run(lambda alive: msgspec.msgpack.encode(self.compute(alive, is_exact, scans)))
        fork_ms = int((self.cpu_s() - began) * 1000)
        return done.addCallback(self._from_child, fork_ms)

    def _from_child(self, data: bytes | None, fork_ms: int) -> Digest:
        digest = self._record_cost(msgspec.msgpack.decode(data or b"", type=Digest))
        return msgspec.structs.replace(digest, cost_ms=digest.cost_ms + fork_ms)

    def _record_cost(self, digest: Digest) -> Digest:
        self.cost_ms = digest.quick_ms
        return digest

    def compute(self, alive: Callable[[], None], is_exact: bool = False, scans: bool = False) -> Digest:
        """
        Hash the whole state. This blocks, so either run it in a child process, or pass an `alive` that aborts it by
        raising.

        :param alive: called after every `INLINE_VALUES` values, as a heartbeat.
        """
        progress = _every(INLINE_VALUES, alive)
        began = self.cpu_s()
        digest = partial(self._hash_snapshot, is_exact) if self.machine is None else self.machine.digest
        sums = self._state.extras.txraft_sums
        with sums.reading(scans, self.cpu_s) if sums else contextlib.nullcontext({}) as scanned:
            parts = sorted(self._state.run(digest, progress).items())
        if (keys := self._state.sessions.idempotency).mark:
            parts.insert(0, (PART, keys.digest(progress)))
        hashes: dict[str, Any] = {}
        for number, (name, data) in enumerate(parts):
            shown = name[:_MAX_NAME_CHARACTERS] if number < MAX_PARTS else "other parts"
            hashes.setdefault(shown, hashlib.blake2b(digest_size=16)).update(hashlib.blake2b(data).digest())
        digests = {name: each.digest() for name, each in hashes.items()}
        additions = self._state.extras.txraft_additions
        exact = self._state.run(self._state.extras.exact_digest, progress) if is_exact else b""
        if is_exact and self.machine is not None:
            exact += keys.plugin_digest(progress)
        is_partial = additions is not None and additions.fills_fields
        return Digest(digests, int((self.cpu_s() - began) * 1000), is_partial, exact, scanned)

    def _hash_snapshot(self, is_exact: bool, progress: Callable[[int], None]) -> dict[str, bytes]:
        """
        Hash the snapshot of a machine that has no `digest` method.

        Unless `is_exact`, ignore the order of the bytes, since a set is serialized in a different order in each
        process.
        """
        hashed = hashlib.blake2b()
        counts = Counter[int]()
        for chunk in chunks_of(self._state.machine):
            progress(1 + len(chunk) * INLINE_VALUES // INLINE_BYTES)
            (hashed if is_exact else counts).update(chunk)
        return {"snapshot": hashed.digest() if is_exact else msgspec.msgpack.encode(sorted(counts.items()))}


def _every(values: int, action: Callable[[], None]) -> Callable[[int], None]:
    """Return a progress callback that sums the counts passed to it, and calls `action` after every `values` items."""
    left = values

    def progress(count: int) -> None:
        nonlocal left
        left -= count
        if left < 0:
            left = values
            action()

    return progress

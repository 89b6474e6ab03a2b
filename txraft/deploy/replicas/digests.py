"""
Computes a digest of this server's state, for the comparison of replicas.

A small state takes one turn of the reactor. A large one is hashed by a forked child, which sees the state as it was at
the fork, while the server goes on.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from typing import Any

import msgspec
from twisted.internet.defer import Deferred, fail, succeed

from txraft.errors import ChildFailed
from txraft.interfaces import IComparedMachine
from txraft.node.forking import IForker
from txraft.node.state import State
from txraft.sessions.idempotency import PART

INLINE_MS = 10
"""If the last digest took longer than this, a child computes the next one."""

INLINE_VALUES = 10_000
"""A state with more values than this is left to a child, too. See `progress` in `IComparedMachine.digest`."""

INLINE_BYTES = 256 << 10
"""A child is also used if log and snapshots have this many new bytes since the last digest: the state may be large."""

MAX_PARTS = 64
"""Parts beyond this number share one hash, so that entries and snapshots stay small."""

_MAX_NAME_CHARACTERS = 80


class Digest(msgspec.Struct, frozen=True):
    """
    A hash of each part of the state by name, and the processor time for computing them. `Report` explains the fields.
    """

    parts: dict[str, bytes]
    cost_ms: int
    is_partial: bool = False
    exact: bytes = b""


class _TooLarge(BaseException):
    """Aborts a digest that is too large for the reactor's thread. A machine's `except Exception` must not catch it."""


class Digester:
    """
    Digests the state of one server.

    :ivar machine: the `IComparedMachine`; None if the machine doesn't provide that.
    :ivar cpu_s: returns the processor time of this thread. A pause of the process must not count as cost.
    """

    def __init__(self, state: State, forker: IForker | None) -> None:
        self.machine: Any = IComparedMachine(state.machine, None)
        self.cpu_s: Callable[[], float] = time.thread_time
        self._state = state
        self._forker = forker
        self._cost_ms = 0

    def digest(self, new_bytes: int, is_exact: bool = False) -> Deferred[Digest]:
        """
        Digest the state as it is now. Cancel the Deferred if the result is no longer needed.

        Fails with `ChildFailed`, or with the exception of the machine.

        :param new_bytes: see `INLINE_BYTES`.
        :param is_exact: whether to compute `Digest.exact`, too.
        """
        if self._forker is None or (self._cost_ms <= INLINE_MS and new_bytes <= INLINE_BYTES):
            try:
                return succeed(self._record_cost(self._compute(self._limit(), is_exact)))
            except _TooLarge:
                pass
            except Exception as error:
                return fail(error)
        if self._forker is None:
            return fail(ChildFailed("the state is large, and this server can't fork"))
        began = self.cpu_s()
        done = self._forker.run(lambda alive: msgspec.msgpack.encode(self.compute(alive, is_exact)))
        fork_ms = int((self.cpu_s() - began) * 1000)
        return done.addCallback(self._from_child, fork_ms)

    def compute(self, alive: Callable[[], None], is_exact: bool = False) -> Digest:
        """Digest the state in one go, and call `alive` now and then. This is a job for a child."""
        return self._compute(_every(INLINE_VALUES, alive), is_exact)

    def _from_child(self, data: bytes | None, fork_ms: int) -> Digest:
        digest = self._record_cost(msgspec.msgpack.decode(data or b"", type=Digest))
        return Digest(digest.parts, digest.cost_ms + fork_ms, digest.is_partial, digest.exact)

    def _record_cost(self, digest: Digest) -> Digest:
        self._cost_ms = digest.cost_ms
        return digest

    def _limit(self) -> Callable[[int], None]:
        def give_up() -> None:
            raise _TooLarge

        return _every(INLINE_VALUES, give_up)

    def _compute(self, progress: Callable[[int], None], is_exact: bool) -> Digest:
        began = self.cpu_s()
        parts = sorted(self._state.run(self.machine.digest, progress).items())
        if (keys := self._state.sessions.idempotency).is_used:
            parts.insert(0, (PART, keys.digest(progress)))
        hashes: dict[str, Any] = {}
        for number, (name, data) in enumerate(parts):
            shown = name[:_MAX_NAME_CHARACTERS] if number < MAX_PARTS else "other parts"
            hashes.setdefault(shown, hashlib.blake2b(digest_size=16)).update(hashlib.blake2b(data).digest())
        digests, additions = {name: each.digest() for name, each in hashes.items()}, self._state.extras.txraft_additions
        exact = self._state.run(self._state.extras.exact_digest, progress) if is_exact else b""
        is_partial = additions is not None and additions.fills_fields
        return Digest(digests, int((self.cpu_s() - began) * 1000), is_partial, exact)


def _every(values: int, action: Callable[[], None]) -> Callable[[int], None]:
    """
    Return a `progress` callback for the machine. It calls `action` each time the machine has counted `values` values.
    """
    left = values

    def progress(count: int) -> None:
        nonlocal left
        left -= count
        if left < 0:
            left = values
            action()

    return progress

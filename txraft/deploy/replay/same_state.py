"""
Detects that changed code has computed the same state as the old code, by comparing the bytes of their snapshots.

Replacing a plugin's state has its own risks: `restore` may expect a new machine, and a child process doesn't have what
the service sets up. So a server keeps its state if the old code produces an identical snapshot. Different bytes prove
nothing, but the state is then replaced.

After a crash, the exact bytes come from two child processes with the same hash seed, one for each version of the code;
see `control_run`. The server's own snapshot may have those bytes in a different order without causing a warning,
because otherwise any set in the state would cause one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable

from txraft.deploy.replay.control_run import ControlResult
from txraft.deploy.replay.replay_job import ReplayRequest
from txraft.deploy.replicas.digests import INLINE_BYTES, Digester
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.tracked_state import TrackedState
from txraft.interfaces import IComparedMachine, IPreparedRestore
from txraft.node.forking import IForker
from txraft.node.machine.state import HasState, State, chunks_of
from txraft.seams import Snapshot


def snapshot_hash(state: State, alive: Callable[[], None] = lambda: None) -> bytes:
    """Return a hash of the exact bytes of the machine's snapshot. This blocks."""
    return state.run(lambda: _hash(chunks_of(state.machine), alive))


def _hash(chunks: Iterable[bytes], alive: Callable[[], None] = lambda: None) -> bytes:
    hashed = hashlib.sha256()
    for chunk in chunks:
        hashed.update(chunk)
        alive()
    return hashed.digest()


def control_result(state: State, request: ReplayRequest, alive: Callable[[], None]) -> ControlResult | None:
    """
    After a replay in a child process, return the state's hashes if the server needs no snapshot, because it requested
    only a comparison or already has this state. Return None if the child must write a snapshot.
    """
    if not (request.is_control or request.known_state):
        return None
    exact = b""
    if request.has_fixed_seed:
        # A server that keeps its state also keeps the results that it has stored for idempotency keys.
        exact = snapshot_hash(state, alive) + state.sessions.idempotency.plugin_digest(lambda count: alive())
    if request.is_control:
        return ControlResult(Digester(state, None).compute(alive).parts, exact=exact)
    return ControlResult({}, exact=exact) if exact == request.known_state else None


async def comparer(state: TrackedState, snapshot: Snapshot, forker: IForker | None) -> HasState | None:
    """
    Hash the current state, and return a function that tests whether the chunks of `snapshot` are identical to it. An
    unnecessary `restore` can then be skipped if changed code has computed the correct state.

    Return None if the snapshot must be restored in any case.
    """
    machine = state.machine
    position = state.position
    # Skip the comparison. With digests, an equal state would already be confirmed, and a prepared restore builds a new
    # state anyway.
    if IComparedMachine.providedBy(machine) or IPreparedRestore.providedBy(machine):
        return None
    if (
        state.provenance.unconfirmed in (Unconfirmed.NONE, Unconfirmed.SKIPPED)
        or state.changed_index > snapshot.meta.last_index
    ):
        return None
    try:
        if snapshot.size <= INLINE_BYTES:
            own: bytes | None = snapshot_hash(state)
        elif forker is not None:
            own = await forker.run(lambda alive: snapshot_hash(state, alive))
        else:
            return None
    except Exception:
        # The new code's `snapshot` may raise anything.
        return None
    return lambda chunks: state.position == position and _hash(chunks) == own

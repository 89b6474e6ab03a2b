"""
Replays a frozen data directory without a server, and describes each step in a way that later releases can repeat.

Releases 0.4 to 0.7 and 0.15 ran this to make the `steps` in data/*/*.json. So its texts must never change.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import pathlib
import tarfile

from twisted.python.failure import Failure

from txraft.deploy.tracked_state import TrackedState
from txraft.interfaces import IStateMachine
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.storage.stopped import Paths, StoppedLog, StoppedServer
from txraft.typed.calls.methods import error_parts
from txraft.typed.calls.packs import outcomes_in
from txraft.typed.state_machine import TypedStateMachine


def unpack(archive: pathlib.Path, directory: pathlib.Path, start: int | None = None) -> None:
    """
    Make `directory / "data"`, and the archive's backup beside it.

    :param start: leave out the snapshots after this entry, as if the server had died before it took them.
    """
    with tarfile.open(archive) as packed:
        # Python 3.11.4 has added filters.
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(directory)
    for path in directory.glob("data/snapshots/*.snapshot"):
        if start is not None and int(path.name[:20]) > start:
            path.unlink()


def stored_log(data: pathlib.Path) -> StoppedLog:
    """Return the log and the newest snapshot of a data directory."""
    paths = Paths(*(str(data / name) for name in ("", "raft.log", "raft.state", "snapshots")))
    with contextlib.closing(StoppedServer(FileSystem(), paths)) as server:
        return server.log()


def restored(data: pathlib.Path, machine: IStateMachine) -> TrackedState:
    """Return the state of the newest snapshot in a data directory; the initial state if there is none."""
    state, snapshot = TrackedState(machine), stored_log(data).snapshot
    if snapshot is not None:
        [path] = data.glob(f"snapshots/{snapshot.meta.last_index:020}-*.snapshot")
        with contextlib.closing(SnapshotFileReader(FileSystem(), str(path))) as reader:
            state.machine.restore([*iter(reader.next_chunk, None)])
            for chunk in iter(reader.next_sessions, None):
                state.sessions.add(chunk)
        state.restored(snapshot)
    return state


def replay(data: pathlib.Path, machine: type) -> tuple[dict[str, str], TrackedState]:
    """Start from the newest snapshot. Return the result of each later entry and the state after it, by index."""
    state, steps = restored(data, TypedStateMachine(machine)), {}
    start = state.origin
    for run in stored_log(data).log.runs:
        if run.last_index > start:
            rest = run.starting_at(max(run.first_index, start + 1))
            results = " ".join(map(_result, state.apply(rest)))
            steps[str(run.last_index)] = f"{rest.kind.name} {results} {_state(state.machine)}"
    return steps, state


def digests(state: TrackedState) -> dict[str, str]:
    """Return what a server would report at a check."""
    found = state.machine.digest(lambda count: None) | {"keys": state.sessions.idempotency.digest(lambda count: None)}
    return {"method": state.machine.digest_method} | {name: _hash(value) for name, value in found.items()}


def _result(result: object) -> str:
    """Of an exception, only the type counts. Its words and its line numbers may change."""
    if isinstance(result, Failure):
        return result.type.__name__
    if not isinstance(result, bytes):
        return str(result)
    if result.startswith(b"!"):
        return error_parts(result)[0].rpartition(".")[2]
    if result[:1] > b"\x7f":
        return f"[{' '.join(map(_result, outcomes_in(result)))}]"
    return "?" if result.startswith(b"?") else _hash(result)


def _state(replica: TypedStateMachine) -> str:
    """Return a hash of the rows, and one for the attributes of each part. Unlike digests, these are the test's own."""
    parts: dict[str, list[object]] = {}
    for name, value in sorted(replica.state().items()):
        parts.setdefault(name.rpartition(".")[0] or "root", []).append((name, _plain(value)))
    if replica.transactions is not None:
        parts["rows"] = [*map(replica.machine.db.execute, _selects(replica.machine.db))]
    return " ".join(f"{path}={_hash(repr(values).encode())}" for path, values in parts.items())


def _selects(db) -> list[str]:
    tables = db.execute("SELECT name, sql FROM sqlite_schema WHERE type = 'table' ORDER BY name")
    return [f"SELECT {'rowid, ' * ('WITHOUT' not in sql)}* FROM {name} ORDER BY 1" for name, sql in tables]


def _plain(value: object) -> object:
    if dataclasses.is_dataclass(value):
        return [_plain(getattr(value, field.name)) for field in dataclasses.fields(value)]
    if isinstance(value, dict):
        return [*map(_plain, value.items())]
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    return sorted(value) if isinstance(value, set | frozenset) else str(value)


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:6]

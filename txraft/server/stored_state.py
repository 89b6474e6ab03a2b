"""For `--check-config`: computes a typed class's state from a data directory, even while the server runs."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from typing import Any

from txraft.errors import StorageError
from txraft.interfaces import IStateMachine
from txraft.machine_extras import extras_of
from txraft.node.machine.state import Restoring, State
from txraft.server.plan import Plan
from txraft.storage.peeking import ATTEMPTS, peek
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.storage.snapshots import snapshot_paths
from txraft.storage.stopped import Paths, ReadOnlyFiles


@contextlib.contextmanager
def stored_state(plan: Plan) -> Iterator[IStateMachine]:
    """
    Provide a new machine that has restored the newest snapshot, and applied the log after it, as at a start.

    This needs as much memory as the server. It writes nothing to the data directory.

    :raises StorageError: the files can't be read.
    :raises WrongVersion: the installed class can't read the data.
    :raises MachineError: the restore or an entry has failed.
    """
    machine = plan.plugin.build(plan.config.machine_options)
    with contextlib.ExitStack() as closing:
        database: Any = extras_of(machine).txraft_files
        if database is not None:
            database.keep_in(closing.enter_context(tempfile.TemporaryDirectory()))
            closing.callback(database.use, None)
        extras_of(machine).defer_table_check()
        _load(State(machine), plan)
        yield machine


def _load(state: State, plan: Plan) -> None:
    config, files = plan.config, ReadOnlyFiles()
    paths = Paths(config.data_dir, config.log_file, config.core_map_file, config.snapshot_dir)
    # The running server may replace its snapshot at any time, but an open file stays readable.
    for _ in range(ATTEMPTS):
        with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as closing:
            newest = snapshot_paths(files, paths.snapshot_dir)[-1:]
            readers = [closing.enter_context(contextlib.closing(SnapshotFileReader(files, it))) for it in newest]
            runs = peek(files, paths).runs
            if snapshot_paths(files, paths.snapshot_dir)[-1:] == newest:
                for reader in readers:
                    _restore(state, reader)
                for run in runs:
                    state.apply(run)
                return
    raise StorageError("the server keeps replacing its snapshot")


def _restore(state: State, reader: SnapshotFileReader) -> None:
    restoring = Restoring(state, reader.outline())
    for chunk in reader.sessions():
        restoring.add_sessions(chunk)
    for chunk in iter(reader.next_chunk, None):
        restoring.add(chunk)
    restoring.finish()

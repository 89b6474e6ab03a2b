"""
The child process that finds a plugin's own files, by building its machine and trying its methods. See `own_files`.

It works on private copies in an `Overlay`, and can't reach other processes.
"""

from __future__ import annotations

import io
import os
import re
import signal
import sys
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import msgspec

from txraft.config.plugins import plugin_of
from txraft.config_values import build_with
from txraft.core.log import EntryKind
from txraft.deploy.replay.initial_state import chunks_or_none, restore_chunks
from txraft.node.machine.state import State, chunks_of
from txraft.storage.peeking import peek
from txraft.storage.stopped import Paths, ReadOnlyFiles
from txraft.user_code.import_trace import EFFECTS, NESTED
from txraft.user_code.overlay import DATABASE_SUFFIXES, Overlay, mode_of, read_real, split_database
from txraft.user_code.references import Reference, resolve
from txraft.util.breakpoints import skip_in_child
from txraft.util.confinement import confine

_STEP_S = 5
"""The time limit for a snapshot, and for the restore and the commands together."""
_MAX_RUNS = 100
_WRITING = re.compile(r"\b(INSERT|UPDATE|DELETE|REPLACE INTO|DROP|ALTER|CREATE(?! TEMP))\s", re.IGNORECASE)


class Trial(msgspec.Struct, frozen=True):
    """
    The child's job: build the plugin's machine with `options`, as if the files in `hidden` didn't exist.

    :ivar emptied: SQLite files that keep their tables, but lose their rows.
    """

    plugin: Reference
    options: dict[str, str]
    paths: Paths
    hidden: tuple[str, ...]
    emptied: tuple[str, ...]


class Findings(msgspec.Struct, frozen=True):
    """
    The result of a `Trial`.

    :ivar uses_files: whether the plugin has read or looked for any file.
    :ivar files: the files that it has both read and written.
    :ivar may_fork: see `InitialState`.
    :ivar byte_counts: how often each byte occurs in the new machine's snapshot, which doesn't depend on the order of a
        set. If the snapshot is a stub, the results of the log's first commands replace it. Empty if it has failed.
    """

    uses_files: bool = False
    files: tuple[str, ...] = ()
    may_fork: bool = True
    byte_counts: bytes = b""


def present(files: Iterable[str]) -> list[str]:
    """Return those of these files that exist on the real disk, along with a database's other files."""
    return [*dict.fromkeys(path + suffix for path in files for suffix in DATABASE_SUFFIXES if mode_of(path + suffix))]


def main() -> NoReturn:
    """Read a `Trial` from stdin, write the file `findings` in the directory `sys.argv[1]`, and exit."""
    try:
        scratch = sys.argv.pop()
        skip_in_child()
        findings = _Observer(scratch).run(msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Trial))
        with io.BufferedWriter(io.FileIO(f"{scratch}/findings", "w")) as file:
            file.write(msgspec.msgpack.encode(findings))
    finally:
        os._exit(0)


class _Observer(Overlay):
    """Records which files a plugin reads and writes."""

    def __init__(self, scratch: str) -> None:
        super().__init__(scratch)
        self._read: set[str] = set()
        self._unmodified: set[str] = set()
        """The SQLite files that no statement has tried to modify."""
        self._to_empty: set[str] = set()
        self._accesses = 0
        self._has_c_code = self._has_handle = self._snapshot_accesses = False

    def run(self, trial: Trial) -> Findings:
        is_confined = False
        with suppress(OSError):
            confine(self._scratch)
            is_confined = True
        for path in trial.hidden:
            self.add_directory(os.path.dirname(path))
            self.own.update(path + suffix for suffix in DATABASE_SUFFIXES)
        self._to_empty.update(trial.emptied)
        self.install()
        sys.addaudithook(self._audit)
        state = State(build_with(plugin_of(resolve(trial.plugin), trial.plugin.attribute), trial.options))
        signal.signal(signal.SIGALRM, _time_out)
        chunks = self._snapshot(state)
        results: list[object] = []
        # Unless the kernel denies it, a C library would write to the real files.
        if (uses_files := bool(self._accesses or self._read)) and (is_confined or not self._has_c_code):
            with suppress(Exception):
                runs = [run for run in peek(ReadOnlyFiles(), trial.paths).runs if run.kind is not EntryKind.CHECK]
                signal.alarm(_STEP_S)
                for run in runs[:_MAX_RUNS]:
                    results += state.apply(run)
            if chunks is not None:
                self._snapshot(state)
                with suppress(Exception):
                    restore_chunks(state, chunks)
        signal.alarm(0)
        files = sorted(path for path in self._read & self.written if not self._is_lookup_table(path))
        may_fork = not (files and (self._has_handle or self._snapshot_accesses))
        if not (files or trial.hidden) or (chunks is None and not _is_stub(state)):
            return Findings(uses_files, (*files,), may_fork)
        data = b"".join(chunks or ()) or repr(results).encode()
        return Findings(uses_files, (*files,), may_fork, msgspec.msgpack.encode(sorted(Counter(data).items())))

    def _snapshot(self, state: State) -> list[bytes] | None:
        signal.alarm(_STEP_S)
        before = self._accesses
        chunks = chunks_or_none(state)
        self._snapshot_accesses |= self._accesses > before
        return chunks

    def _is_lookup_table(self, path: str) -> bool:
        # `Connection.backup` changes a database without any statement.
        with suppress(OSError):
            # The overlay doesn't copy a large database.
            is_copied = path in self._unmodified and path in self.own
            return read_real(path) == read_real(self.private(path)) if is_copied else path in self._unmodified
        return False

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in EFFECTS or event == NESTED:
            raise PermissionError("txraft's trial import repeats no side effects")
        # Only the import of an extension module has a path.
        is_foreign = event == "import" and arguments[1] and arguments[0] not in sys.stdlib_module_names
        self._has_c_code |= bool(is_foreign) or event == "ctypes.dlopen"

    def find(self, path: str, given: str, is_read: bool) -> str:
        if not path.endswith((".py", ".pyc")):
            self._accesses += 1
            if is_read:
                self._read.add(path)
        return super().find(path, given, is_read)

    def names(self, path: str, given: str) -> list[str]:
        self._accesses += 1
        return super().names(path, given)

    def _open(self, real: Any, file: Any, mode: str = "r", *rest: Any, **named: Any) -> Any:
        if "+" in mode and "w" not in mode:
            self._has_handle |= "r" in mode
            self._read.add(self._path_of(file))
        return super()._open(real, file, mode, *rest, **named)

    def _open_dbm(self, real: Any, name: Any, flags: str = "r", *rest: Any) -> Any:
        self._has_handle |= not flags.startswith("r")
        self._read.add(self._path_of(name))
        return super()._open_dbm(real, name, flags, *rest)

    def _connect(self, real: Any, database: Any, *rest: Any, **named: Any) -> Any:
        name, options = split_database(database)
        connection = super()._connect(real, database, *rest, **named)
        if (path := self._path_of(name)) and "mode=ro" not in options:
            if path in self._to_empty:
                self._to_empty.remove(path)
                _delete_rows(connection)
            if path not in self._read:
                self._unmodified.add(path)
            self._read.add(path)
            self.written.add(path)
            connection.set_trace_callback(partial(self._executed, path))
        self._accesses += 1
        return connection

    def _executed(self, path: str, sql: str) -> None:
        self._accesses += 1
        if _WRITING.search(sql):
            self._unmodified.discard(path)


def _is_stub(state: State) -> bool:
    try:
        [*chunks_of(state.machine)]
    except Exception as error:
        return isinstance(error, NotImplementedError)
    return False


def _delete_rows(connection: Any) -> None:
    for (table,) in connection.execute("SELECT quote(name) FROM sqlite_master WHERE type = 'table'").fetchall():
        connection.execute(f"DELETE FROM {table}")
    connection.commit()


def _time_out(*_: object) -> NoReturn:
    raise TimeoutError

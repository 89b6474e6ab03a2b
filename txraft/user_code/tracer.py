"""
The child process of an import trace. It imports a state machine, and records which modules and files the import uses.

It runs at each start, so it must not repeat the import's side effects. Its writes go to an `Overlay`. If the user's
code tries to reach another process, it gets a `PermissionError`. For example, `sentry_sdk.init()` then continues
without running git.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gc
import importlib
import importlib.util
import io
import os
import posix
import re
import signal
import stat
import sys
import zipfile
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import FrameType, ModuleType
from typing import Any, NoReturn

import msgspec

from txraft.config_values import for_machine
from txraft.user_code.import_trace import (
    DIRECTORY,
    EFFECTS,
    MAX_BYTES,
    MISSING,
    NESTED,
    PRESENT,
    SILENCE_S,
    DataFile,
    FileManifest,
    ImportTrace,
    TraceRequest,
)
from txraft.user_code.layout import ProjectLayout, find_with_later_finders, is_imported_by, real_path
from txraft.user_code.modules import Module, is_own, with_packages
from txraft.user_code.overlay import Overlay, mode_of, read_real, split_database
from txraft.user_code.redaction import redacted
from txraft.user_code.references import resolve
from txraft.user_code.staleness import values_of
from txraft.util.breakpoints import skip_in_child
from txraft.util.patches import without_warnings

_HARMLESS = ("platform", "uuid", "ctypes.util")
"""Modules that may start processes during the trial import, since they do so only to query the host."""
_RETRY_S = 5.0
"""The timeout that replaces `SILENCE_S` once a side effect was blocked, since the import may retry it forever."""
_WRITING = re.compile(r"^\s*(INSERT|UPDATE|DELETE|REPLACE|DROP|ALTER|CREATE(?! TEMP))\s", re.IGNORECASE | re.MULTILINE)


def main() -> NoReturn:
    """
    Run the child process that imports a state machine and records which modules and files it uses. Then exit.

    `sys.argv[1]` is a directory. The child reads the file `request` there, and writes its result to the file `trace`.
    """
    scratch = sys.argv[1]
    del sys.argv[1:]
    skip_in_child()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    request = msgspec.msgpack.decode(read_real(f"{scratch}/request"), type=TraceRequest)
    if not request.compared:
        # Collect less often, since an import creates little garbage. Don't do so if values are compared with the
        # parent's, because they may depend on this setting.
        gc.set_threshold(100_000)
    tracer = _Tracer(scratch, request)
    try:
        tracer.build()
    except BaseException as error:
        tracer.finish(f"it raised {redacted(error) or type(error).__name__} while it was imported")
    tracer.finish()


class _Tracer(Overlay):
    """Records which modules and files an import uses, by hooking imports and patching functions such as `open`."""

    def __init__(self, scratch: str, request: TraceRequest) -> None:
        super().__init__(scratch)
        self._request, self._directory = request, os.getcwd()
        self._trace = ImportTrace(modules={each.name: each for each in request.modules})
        self._readers = [""]
        self._reads: dict[str, set[str]] = collections.defaultdict(set)
        self._given: dict[str, str] = {}
        self._listings: dict[str, list[str]] = {}
        self._libraries = {"txraft"}
        self._zipped: set[str] = set()
        self._databases: dict[str, set[str]] = {}
        """Maps each SQLite file that no statement has tried to modify to the modules or machines that opened it."""
        self._is_suspended = self._has_refused = False

    def build(self) -> None:
        for each in self._request.modules:
            sys.modules.pop(each.name, None)
            self._add_module(each)
        self.install()
        sys.meta_path.insert(0, self)
        sys.addaudithook(self._audit)
        # Patch `import_module` too, since finders aren't called for a module that is already loaded, perhaps only for a
        # migration.
        vars(importlib)["import_module"] = functools.partial(self._import_module, importlib.import_module)
        for fingerprint, reference in self._request.machines.items():
            machine = resolve(reference)
            with self.reading(fingerprint):
                if self._request.options is not None:
                    with for_machine():
                        machine.build(self._request.options)
                elif isinstance(machine, type):
                    # Skip a class with type arguments, which isn't a `type`, and which only `txraft.typed` can build.
                    machine()

    @contextlib.contextmanager
    def reading(self, reader: str) -> Iterator[None]:
        self._readers.append(reader)
        try:
            yield
        finally:
            self._readers.remove(reader)

    # -- modules

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        signal.setitimer(signal.ITIMER_REAL, _RETRY_S if self._has_refused else SILENCE_S)
        if self._is_suspended or not self._libraries.isdisjoint(with_packages(name)):
            return None
        if name not in self._trace.modules:
            spec: ModuleSpec | None = find_with_later_finders(self, name, path, target)
            if spec is None and is_imported_by(self._trace.modules):
                self._trace.absent.add(name)
            if spec is None or not spec.has_location or not self._adopt(spec):
                return spec
        self._trace.loads.setdefault(self._readers[-1], set()).add(name)
        place = real_path(self._trace.modules[name])
        loader = _Loader(name, place, self) if place.endswith(".py") else None
        return importlib.util.spec_from_file_location(name, place, loader=loader)

    def _adopt(self, spec: ModuleSpec) -> bool:
        """If an imported module is the user's code, record its source and return True. Return False for a library."""
        self._is_suspended = True
        try:
            if is_own(spec, self._request.modules[0].spec) and hasattr(loader := spec.loader, "get_data"):
                path, is_package = os.path.abspath(spec.origin or ""), spec.submodule_search_locations is not None
                self._add_module(Module(spec.name, path, is_package, loader.get_data(path)))  # type: ignore[union-attr]
                return True
            if spec.name not in ("twisted", "twisted.plugins"):
                self._libraries.add(spec.name)
            return False
        finally:
            self._is_suspended = False

    def _add_module(self, module: Module) -> None:
        self._trace.modules[module.name] = module
        path = real_path(module)
        archive = path
        while not mode_of(archive):
            archive = os.path.dirname(archive)
        if archive != path and path not in self.own and zipfile.is_zipfile(archive):
            self._unzip(archive, os.path.relpath(os.path.dirname(path), archive))
        self.add(path, module.data)

    def _unzip(self, archive: str, package: str) -> None:
        """Unpack a zipped package into this process's private file view, so that reads of its files are recorded."""
        with zipfile.ZipFile(archive) as zipped:
            for name in zipped.namelist():
                is_inside = name.startswith(f"{package}/") or "/" not in name
                if is_inside and not name.endswith("/") and os.pardir not in name.split("/"):
                    self._zipped.add(path := f"{archive}/{name}")
                    if path not in self.own:
                        self.add(path, zipped.read(name))

    def _import_module(self, real: Any, name: str, package: str | None = None) -> Any:
        module = real(name, package)
        self._trace.loads.setdefault(self._readers[-1], set()).add(importlib.util.resolve_name(name, package))
        return module

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == NESTED:
            self.finish("its import starts a server; define the class in a module that doesn't")
        if event not in EFFECTS or (event == "os.kill" and not arguments[1]):
            return
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and (name := frame.f_globals.get("__name__")) not in self._trace.modules:
            if (
                name in _HARMLESS
                or frame.f_code is self._save_early.__code__
                or (frame.f_code.co_name == "<module>" and name != "__main__")
            ):
                # Allow the side effect, since a library may need it in order to load. For example, GitPython runs git
                # on import.
                return
            frame = frame.f_back
        where = f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "a thread"
        if not self._has_refused:
            self._has_refused = True
            self._trace.warnings.append(
                f"{where} {EFFECTS[event]} while the state machine is imported. That step fails in txraft's trial "
                "import, so a file that is read only if the step succeeds doesn't count as code. If there is such a "
                "file, move the step out of the import"
            )
            if self._request.compared:
                # Stop here, since later values may differ merely because this side effect was blocked.
                self.finish()
            self._save_early()
            signal.setitimer(signal.ITIMER_REAL, _RETRY_S)
        raise PermissionError("txraft's trial import repeats no side effects")

    def _save_early(self) -> None:
        """
        Save the trace so far as `ImportTrace.early`, the shorter trace that txraft 0.6 would find.

        A forked child writes it, since the import continues in this process, including in other threads.
        """
        with without_warnings():
            # Python warns about forking with threads. From 3.15 on, `-W error` would make that warning fail the import.
            child = os.fork()
        if not child:
            self._databases.clear()
            self.finish(output="early")
        with contextlib.suppress(ChildProcessError):
            os.waitpid(child, 0)

    # -- files

    def _connect(self, real: Any, database: Any, *rest: Any, **named: Any) -> Any:
        path = self._path_of(given := split_database(database)[0])
        if mode_of(path) and (path in self._databases or path not in self.written):
            self._given.setdefault(path, given)
            self._databases.setdefault(path, set()).add(self._readers[-1])
        connection = super()._connect(real, database, *rest, **named)
        # Even a statement without effect, such as CREATE TABLE IF NOT EXISTS, shows that the program writes this file.
        connection.set_trace_callback(lambda sql: _WRITING.search(sql) and self._databases.pop(path, None))
        return connection

    def find(self, path: str, given: str, is_read: bool) -> str:
        if not self._is_suspended:
            self._given.setdefault(path, given)
            if is_read:
                self._reads[path].add(self._readers[-1])
        return super().find(path, given, is_read)

    def has_source(self, path: str) -> bool:
        # A Python file that the code loads by path is a data file, so its source must be read. A normal import may use
        # its bytecode.
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code.co_name != "exec_module":
            frame = frame.f_back
        return path in self.own or not (frame and frame.f_back and frame.f_back.f_code.co_name == "_load_unlocked")

    def names(self, path: str, given: str) -> list[str]:
        self.find(path, given, False)
        names = super().names(path, given)
        if not self._is_suspended:
            self._listings.setdefault(path, [*names])
        return names

    def finish(self, failure: str = "", output: str = "trace") -> NoReturn:
        """
        Write the recorded modules and files, and any error message `failure`, to a file for the parent process. Then
        exit, without waiting for threads of the user's code.
        """
        try:
            self._is_suspended = True
            signal.setitimer(signal.ITIMER_REAL, SILENCE_S)
            if self._databases and not self._has_refused:
                self._save_early()
            # Don't report a failure after a blocked side effect. A replay blocks nothing, so it may well succeed.
            trace, failure = self._trace, "" if self._has_refused else failure
            trace.failure = " ".join(failure.split())[:1000].encode(errors="replace").decode()
            trace.values = {name: values_of(name) for name in self._request.compared}
            layout = ProjectLayout([*trace.modules.values()], self._directory, self._request.data_dir)
            layout.resolve = functools.cache(layout.resolve)
            self._collect_files(layout)
            trace.file_manifest = self._file_manifest(layout)
            trace.modules |= {each.name: each for each in layout.other_modules()}
            with io.BufferedWriter(io.FileIO(f"{self._scratch}/{output}", "w")) as file:
                file.write(msgspec.msgpack.encode(trace))
            os._exit(0)
        finally:
            os._exit(1)

    def _collect_files(self, layout: ProjectLayout) -> None:
        for path, readers in self._databases.items():
            # SQLite has worked on a copy, so read the real files. The newest rows may be in the write-ahead log.
            self.own -= {path, wal := f"{path}-wal"}
            for each in (path, wal) if mode_of(wal) and os.path.getsize(wal) else (path,):
                self._reads[each] |= readers
                self.written.discard(each)
        sizes = {}
        # Archive all files of a zipped package. A command may read any of them, and a replay can't get the old content
        # from the currently installed zip file.
        for path in {*self._reads, *self._zipped} - self.written - {*map(real_path, layout.modules)}:
            name = layout.name_of(path, self._given.get(path, path))
            if name and os.path.isfile(path) and posix.access(self.find(path, path, False), os.R_OK):
                sizes[name, path] = os.path.getsize(path)
        total, left_out = 0, []
        for name, path in sorted(sizes, key=lambda each: (each[1] not in self._reads, sizes[each], each)):
            if (total := total + sizes[name, path]) <= MAX_BYTES:
                data = read_real(self.find(path, path, False))
                self._trace.files.append(DataFile(name, path, data, frozenset(self._reads.get(path, ()))))
            elif path in self._reads:
                left_out.append(name)
        if left_out:
            self._trace.warnings.append(
                f"the import of the state machine reads more than {MAX_BYTES >> 20} MiB, so these files don't count as "
                f"code, and aren't kept: {', '.join(left_out[:5])}{', ...' * (len(left_out) > 5)}. Don't change them, "
                "or load such data through commands"
            )

    def _file_manifest(self, layout: ProjectLayout) -> FileManifest:
        seen = {path: mode_of(path) for path, given in [*self._given.items()] if layout.name_of(path, given)}
        marks = {path: DIRECTORY if stat.S_ISDIR(mode) else PRESENT if mode else MISSING for path, mode in seen.items()}
        marks |= layout.hashes(self.own | {each.path for each in self._trace.files})
        return FileManifest(
            self._directory,
            {path: marks[path] for path in sorted(marks.keys() - self.own) if marks[path] or not os.path.exists(path)},
            {path: layout.visible(path, names) for path, names in self._listings.items() if path in seen},
            layout.neighbours(),
        )


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, tracer: _Tracer) -> None:
        super().__init__(name, path)
        self._tracer = tracer

    def exec_module(self, module: ModuleType) -> None:
        with self._tracer.reading(self.name):
            super().exec_module(module)

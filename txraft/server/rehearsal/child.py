"""
The child processes of a rehearsal. They are directed replay children (see `channel`), with three more instructions.

The active code's child answers `OUTCOMES` by applying these entries, and sending what each has returned and raised. The
release's child gets that answer as `OUTCOMES`, and compares it with its own when it applies the same `RUNS`. `JOB`
makes it restore a different snapshot. `REPORT` makes it run the release's migrations, and send its `Findings`.
"""

from __future__ import annotations

import os.path
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import attrs
import msgspec

from txraft import features
from txraft.admin.operations.entries import spelling_of, without_secrets
from txraft.config.plugins import find_state_machine
from txraft.config_values import build_with
from txraft.core.log import EntryKind, EntryRun
from txraft.deploy.replay.replay_job import ReplayRequest
from txraft.deploy.replicas.digests import Digester
from txraft.deploy.source_archive import channel, child
from txraft.deploy.source_archive.channel import Job, Kind
from txraft.deploy.source_archive.collecting import codes_of
from txraft.deploy.switch.result_codec import CannotTravel, decode_result, encode_result
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import ChildFailed, ConfigError, MachineError, WrongVersion
from txraft.interfaces import IStateMachine
from txraft.machine_extras import extras_of, is_typed
from txraft.server.isolation import NO_MEMORY, Skipped, isolate
from txraft.sessions.comparisons import DigestReport
from txraft.sessions.table import decode_entry
from txraft.user_code.fingerprint import Code, code_of
from txraft.user_code.overlay import Overlay
from txraft.user_code.redaction import origin_of
from txraft.util.differences import Change, Outcome, Tally
from txraft.util.tracebacks import chain_of

OF_SNAPSHOT = "snapshot bytes"
"""The `DigestReport.method` of a machine without digests, whose snapshot is hashed instead."""


class Release(msgspec.Struct, frozen=True):
    """How to build the new state machine: as `state_machine` in raft.conf says. See `find_state_machine`."""

    state_machine: str
    options: dict[str, str]


class Role(msgspec.Struct, frozen=True):
    """
    A child's first message, before its `Job`. Without a `release`, it runs a source archive.

    :ivar batch_size: how many entries of one run the state machine gets at a time.
    """

    max_memory_bytes: int
    batch_size: int = 1
    release: Release | None = None
    old_lines: frozenset[bytes] = frozenset()


def main() -> NoReturn:
    """Run the child process, and exit."""
    child.main(_RehearsalChild)


class _RehearsalChild(child.ReplayChild):
    _plugin: object = None

    def work(self) -> None:
        self._role = msgspec.msgpack.decode(channel.receive(self._connection)[1], type=Role)
        self._database_dir, self._tally, self._results = self._scratch, Tally(), dict[int, object]()
        super().work()

    def _import(self, job: Job) -> IStateMachine:
        isolate(self._scratch, self._role.max_memory_bytes)
        if (release := self._role.release) is None:
            return super()._import(job)
        Overlay(self._scratch).install()
        self._begin(channel.IMPORTING)
        self._plugin = find_state_machine(release.state_machine)
        machine: IStateMachine = build_with(self._plugin, release.options)
        database: Any = extras_of(machine).txraft_files
        if database is not None:
            database.keep_in(self._scratch)
        for code in codes_of(self._plugin, machine)[:1]:
            _require_local(code)
            self._tally.findings.source = code.files[0].path
            self._tally.findings.is_active_source = code.has_fingerprint(job.code.fingerprint)
        return machine

    def _follow(self, machine: Any, request: ReplayRequest) -> None:
        old_lines = self._role.old_lines
        self._calls = (
            features.RehearsedClass(machine, old_lines) if is_typed(machine) else _Plugin(machine, self._plugin)
        )
        state, expected = self._restore(machine, request), list[list[Outcome]]()
        for kind, data in self._frames():
            runs = self._runs([data], self._role.batch_size)
            if kind is Kind.JOB:
                state = self._restore(machine, msgspec.msgpack.decode(data, type=Job).request)
            elif kind is Kind.OUTCOMES and self._role.release is None:
                self._send(kind, msgspec.msgpack.encode([self._apply(state, run) for run in runs]))
            elif kind is Kind.OUTCOMES:
                expected = msgspec.msgpack.decode(data, type=list[list[Outcome]])
            elif kind is Kind.RUNS and self._role.release is None:
                for run in runs:
                    state.apply(run)
                    self._results.clear()
                    self._alive()
            elif kind is Kind.RUNS:
                for run, old in zip(runs, expected, strict=True):
                    self._compare(state, run, old)
            elif kind is Kind.DIGEST:
                self._send(kind, msgspec.msgpack.encode(self._digest(state)))
            elif kind is Kind.REPORT:
                self._report(state)
            else:
                self._save(state)

    def _restore(self, machine: Any, request: Any) -> TrackedState:
        self._begin("it read the snapshot")
        # The release must behave as it will once it is the active code.
        state = self._first_state(machine, attrs.evolve(request, is_substitute=bool(self._role.release)))
        state.on_results = lambda index, results: self._results.update(enumerate(results, index))
        if self._role.release is not None:
            self._tally.findings.version = state.run(self._calls.activate)
        return state

    def _apply(self, state: TrackedState, run: EntryRun) -> list[Outcome]:
        state.apply(run)
        self._alive()
        results, indexes = self._results, range(run.first_index, run.last_index + 1)
        return [self._calls.outcome([results.pop(index)] if index in results else []) for index in indexes]

    def _compare(self, state: TrackedState, run: EntryRun, expected: list[Outcome]) -> None:
        if self._tally.findings.stopped_at:
            return
        try:
            outcomes = self._apply(state, run)
        except MachineError as error:
            if error.__cause__ is None or _lacks_memory(error):
                raise
            self._tally.findings.stopped_at = [*range(run.first_index, run.last_index + 1)]
            commands = [_command_in(run.kind, each) for each in run.commands]
            self._tally.add(run.first_index, self._calls.crash(commands, error.__cause__))
            return
        for index, (data, old, new) in enumerate(zip(run.commands, expected, outcomes, strict=True), run.first_index):
            for change in self._calls.changes(_command_in(run.kind, data), old, new) if new != old else ():
                self._tally.add(index, change)

    def _digest(self, state: TrackedState) -> DigestReport:
        self._begin("it computed a digest")
        if self._tally.findings.stopped_at:
            return DigestReport(0, "", 0)
        digester = Digester(state, None)
        method = OF_SNAPSHOT if digester.machine is None else digester.method
        return DigestReport(0, "", 0, method=method, digests=digester.compute(self._alive).parts)

    def _report(self, state: TrackedState) -> None:
        findings, switching = self._tally.finish(self._calls.counts()), state.extras.switching
        if switching is not None and switching.is_old and not findings.stopped_at:
            self._begin("it migrated the state")
            started_s = time.monotonic()
            findings.migration_problem = state.run(self._calls.migrate)
            findings.migration_s = round(time.monotonic() - started_s, 3)
        self._send(Kind.REPORT, msgspec.msgpack.encode(findings))

    def explain(self, error: BaseException) -> str:
        if _lacks_memory(error):
            self.give_up(NO_MEMORY, Skipped.__name__)
        if isinstance(error, ConfigError) and self._role.release is not None:
            place = origin_of(error)[1]
            return f"{error}{place and f' (at {place})'}"
        return str(error) if isinstance(error, ChildFailed | WrongVersion) else super().explain(error)


def _lacks_memory(error: BaseException) -> bool:
    return any(isinstance(each, MemoryError) for each in chain_of(error))


def _require_local(code: Code) -> None:
    """Fail if this directory has the release, but Python has imported a different copy, such as an installed one."""
    for module in code.files:
        for path in (Path(folder, module.relative_path).absolute() for folder in (".", "src")):
            if path.is_file() and path.read_bytes() != module.data:
                raise ChildFailed(
                    f"Python imports {module.path}, and not {path}; install the release, or put its directory first in "
                    "PYTHONPATH"
                )


def _command_in(kind: EntryKind, entry: bytes) -> bytes:
    """Return the state machine's command in a log entry; empty if the entry has none."""
    if kind is EntryKind.SESSION:
        return getattr(decode_entry(entry), "command", b"")
    return entry if kind is EntryKind.COMMAND else b""


class _Plugin:
    """Compares and describes the outcomes of a plugin's commands. `txraft.typed.rehearsal` documents the methods."""

    def __init__(self, machine: IStateMachine, plugin: object) -> None:
        self._spell, self._code, self._count = spelling_of(machine, plugin), code_of(type(machine)), 0

    def activate(self) -> int:
        return 0

    def migrate(self) -> str:
        return ""

    def counts(self) -> dict[str, int]:
        return {"apply": self._count}

    def outcome(self, results: list[Any]) -> Outcome:
        self._count += len(results)
        return _encoded(results[0]) if results else None, []

    def changes(self, command: bytes, old: Outcome, new: Outcome) -> Iterator[Change]:
        if old[0] is not None and new[0] is not None:
            before, after = self._decoded(old[0]), self._decoded(new[0])
            # A class may have moved to another module, and the order of a dict's keys doesn't count.
            if (again := _encoded(before)) != new[0] and not (sorted(again) == sorted(new[0]) and before == after):
                yield Change("apply", "", "", lambda: self._texts(command, repr(before), repr(after)))

    def crash(self, commands: list[bytes], error: BaseException) -> Change:
        self._count += sum(map(bool, commands))
        name, text = type(error).__name__, f"{type(error).__name__}: {error}"
        for command in reversed(commands):
            call, text = self._texts(command, text)
        place = os.path.basename(origin_of(error)[1]) or "an unknown line"
        return Change("apply" if call else "advance", name, place, lambda: (call, "", text))

    def _decoded(self, data: bytes) -> object:
        try:
            return decode_result(data, self._code)
        except CannotTravel as error:
            return f"<{error}>"

    def _texts(self, command: bytes, *outcomes: str) -> tuple[str, ...]:
        """Return the command as text, and the outcomes without the parts of the command that this text omits."""
        call, raw = self._spell(without_secrets(EntryKind.COMMAND, command))[0], command.decode(errors="replace")

        def hide(found: re.Match[str]) -> str:
            words = [found[0], *re.findall(r"\w+", found[0])]
            return "(hidden)" if any(len(it) > 2 and it in raw and it not in call for it in words) else found[0]

        return call if command else "", *(re.sub(r"""[^\s'"(),:\[\]{}]+""", hide, each) for each in outcomes)


def _encoded(result: object) -> bytes:
    try:
        return encode_result(result)
    except CannotTravel:
        return encode_result(f"<{type(result).__name__}>")

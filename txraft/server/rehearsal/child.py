"""
The child processes of a rehearsal. They are directed replay children (see `channel`), with three more instructions.

The active code's child answers `OUTCOMES` by applying these entries, and sending what each has returned and raised. The
release's child gets that answer as `OUTCOMES`, and compares it with its own when it applies the same `RUNS`. `JOB`
makes it restore a different snapshot. `REPORT` makes it run the release's migrations, and send its `Findings`.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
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
from txraft.user_code.fingerprint import code_of
from txraft.user_code.overlay import Overlay
from txraft.user_code.redaction import origin_of
from txraft.util.differences import Change, Outcome, Tally
from txraft.util.tracebacks import chain_of

OF_SNAPSHOT = "snapshot bytes"
"""The `DigestReport.method` of a machine without digests, whose snapshot is hashed instead."""


class Release(msgspec.Struct, frozen=True):
    """How to build the new state machine: as `state_machine` in raft.conf says. See `find_state_machine`."""

    state_machine: str
    directories: list[str]
    options: dict[str, str]


class Role(msgspec.Struct, frozen=True):
    """A child's first message, before its `Job`. Without a `release`, it runs a source archive."""

    max_memory_bytes: int
    release: Release | None = None
    old_lines: frozenset[bytes] = frozenset()


def main() -> NoReturn:
    """Run the child process, and exit."""
    child.main(_RehearsalChild)


class _RehearsalChild(child.ReplayChild):
    _plugin: object = None

    def work(self) -> None:
        self._role = msgspec.msgpack.decode(channel.receive(self._connection)[1], type=Role)
        self._database_dir, self._tally, self._results = self._scratch, Tally(), list[object]()
        super().work()

    def _import(self, job: Job) -> IStateMachine:
        isolate(self._scratch, self._role.max_memory_bytes)
        if (release := self._role.release) is None:
            return super()._import(job)
        Overlay(self._scratch).install()
        self._begin(channel.IMPORTING)
        self._plugin = find_state_machine(release.state_machine, release.directories)
        machine: IStateMachine = build_with(self._plugin, release.options)
        database: Any = extras_of(machine).txraft_files
        if database is not None:
            database.keep_in(self._scratch)
        for code in codes_of(self._plugin, machine)[:1]:
            self._tally.findings.source = code.files[0].path
            self._tally.findings.is_active_source = code.has_fingerprint(job.code.fingerprint)
        return machine

    def _follow(self, machine: Any, request: ReplayRequest) -> None:
        old_lines = self._role.old_lines
        self._calls = (
            features.RehearsedClass(machine, old_lines) if is_typed(machine) else _Plugin(machine, self._plugin)
        )
        state, expected = self._restore(machine, request), list[Outcome]()
        for kind, data in self._frames():
            if kind is Kind.JOB:
                state = self._restore(machine, msgspec.msgpack.decode(data, type=Job).request)
            elif kind is Kind.OUTCOMES and self._role.release is None:
                self._send(kind, msgspec.msgpack.encode([self._apply(state, run) for run in self._runs([data])]))
            elif kind is Kind.OUTCOMES:
                expected = msgspec.msgpack.decode(data, type=list[Outcome])
            elif kind is Kind.RUNS and self._role.release is None:
                for run in self._runs([data]):
                    self._apply(state, run)
            elif kind is Kind.RUNS:
                for run, old in zip(self._runs([data]), expected, strict=True):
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
        state.on_results = self._results.extend
        if self._role.release is not None:
            self._tally.findings.version = state.run(self._calls.activate)
        return state

    def _apply(self, state: TrackedState, run: EntryRun) -> Outcome:
        self._results.clear()
        state.apply(run)
        self._alive()
        return self._calls.outcome(self._results)

    def _compare(self, state: TrackedState, run: EntryRun, old: Outcome) -> None:
        if self._tally.findings.stopped_index:
            return
        try:
            new = self._apply(state, run)
        except MachineError as error:
            if error.__cause__ is None or _lacks_memory(error):
                raise
            self._tally.findings.stopped_index = run.first_index
            self._tally.add(run.first_index, self._calls.crash(_command_in(run), old, error.__cause__))
            return
        for change in self._calls.changes(_command_in(run), old, new) if new != old else ():
            self._tally.add(run.first_index, change)

    def _digest(self, state: TrackedState) -> DigestReport:
        self._begin("it computed a digest")
        if self._tally.findings.stopped_index:
            return DigestReport(0, "", 0)
        digester = Digester(state, None)
        method = OF_SNAPSHOT if digester.machine is None else digester.method
        return DigestReport(0, "", 0, method=method, digests=digester.compute(self._alive).parts)

    def _report(self, state: TrackedState) -> None:
        findings, switching = self._tally.finish(self._calls.counts()), state.extras.switching
        if switching is not None and switching.is_old and not findings.stopped_index:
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


def _command_in(run: EntryRun) -> bytes:
    """Return the state machine's command in a run of one entry; empty if the entry has none."""
    if run.kind is EntryKind.SESSION:
        return getattr(decode_entry(run.commands[0]), "command", b"")
    return run.commands[0] if run.kind is EntryKind.COMMAND else b""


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

    def crash(self, command: bytes, old: Outcome, error: BaseException) -> Change:
        self._count += bool(command)
        name, before = type(error).__name__, "" if old[0] is None else repr(self._decoded(old[0]))
        texts = self._texts(command, before, f"{name}: {error}")
        return Change("apply" if command else "advance", name, origin_of(error)[1] or "an unknown line", lambda: texts)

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

"""Compares and describes the outcomes of a typed class's calls, for the children of `txraft.server.rehearsal`."""

from __future__ import annotations

import functools
import linecache
import os
from collections.abc import Callable, Collection, Iterator
from itertools import zip_longest
from typing import Any

from txraft.core.levels import CURRENT
from txraft.errors import WrongVersion
from txraft.typed.bugs import users_line
from txraft.typed.calls.methods import STOPPING, decode_outcome, error_name, error_parts, place_of, unmarked, unwrap
from txraft.typed.calls.packs import calls_in, outcomes_in
from txraft.typed.calls.prefixes import FROM_LEADER
from txraft.typed.json.json_calls import read_call
from txraft.typed.spelling import Spelling
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.migration_entries import problem_of
from txraft.util.differences import Change, Doubt, Outcome
from txraft.util.failure_log import Suspect


class RehearsedClass:
    """Observes a replica while it applies the entries of a rehearsal, one at a time."""

    def __init__(self, replica: Any, old_lines: Collection[bytes]) -> None:
        """`old_lines` are the stripped lines of the active code's source."""
        self._old_lines, self._had_other_refusals = old_lines, False
        self._replica: TypedStateMachine = replica
        self._log = self._replica.bug_log.failure_log
        self._log.standby_since = lambda: 1
        self._suspects: list[Suspect] = []
        self._upgrade: bytes | None = None

    def activate(self) -> int:
        """
        After a restore, activate the class's higher version as the switch would. Return it, or 0 if there is none.

        :raises WrongVersion: the class can't serve this state.
        """
        replica, self._had_other_refusals = self._replica, False
        if why := replica.class_refusal or replica.meaning_refusal:
            raise WrongVersion(why)
        if not replica.is_version_pending:
            return 0
        # The servers will have this txraft by then. A second restore reuses the entry, whose values may be random.
        self._upgrade = self._upgrade or replica.versions_entry(CURRENT)
        replica.apply(replica.position[0], [self._upgrade], replica.position[1])
        return replica.version_in_force

    def migrate(self) -> str:
        """Run the pending migrations. Return why they fail, or ""."""
        try:
            self._replica.switching.rehearse()
        except STOPPING:
            raise
        except BaseException as error:
            # The message of an exception in the user's code may quote a stored secret.
            place = place_of(error) if self._spelling.has_secrets else ""
            return f"{type(error).__name__} ({place})" if place else problem_of(error)
        return ""

    def counts(self) -> dict[str, int]:
        """Return how often each command has been called."""
        return {name: each.calls for name, each in self._replica.counts.items() if each.kind == "command"}

    def outcome(self, results: list[Any]) -> Outcome:
        """Return the outcome of the entry that was just applied. `results` has its result, if it has one."""
        failures = []
        if self._log.failures:
            failures, self._suspects = [each[1:] for each in self._log.failures], [*self._log.suspects]
            self._log.failures.clear()
            self._log.suspects.clear()
        return results[0] if results else None, failures

    def changes(self, command: bytes, old: Outcome, new: Outcome) -> Iterator[Change]:
        """Yield the calls, timers and hooks of the last entry whose outcomes differ from the active code's."""
        suspects = {each.failure[1:]: each for each in self._suspects} if new[1] else {}
        failing = {place for place, _ in old[1]} ^ {place for place, _ in new[1]}
        refusals, had_refusals = failing - {place for place, _ in suspects}, self._had_other_refusals
        self._had_other_refusals |= bool(refusals)

        def change(name: str, place: int | str, raised: str, texts: Callable[[], tuple[str, ...]]) -> Change:
            if (suspect := suspects.get((place, raised))) is None:
                return Change(name, raised, "", texts)
            # The rule of `txraft.deploy.canary`. Timers may run both before and after the calls.
            doubt = Doubt.EARLIER_ENTRY if had_refusals else Doubt.NONE
            if any(isinstance(it, str) or isinstance(place, str) or it < place for it in refusals):
                doubt = Doubt.SAME_ENTRY
            if linecache.getline(suspect.path, suspect.line).strip().encode() not in self._old_lines:
                doubt = Doubt.NONE
            return Change(name, raised, f"{os.path.basename(suspect.path)}:{suspect.line}", texts, doubt)

        for place, raised in dict.fromkeys(new[1]):
            if isinstance(place, str) and (place, raised) not in old[1]:
                yield change(place, place, raised, lambda: ("", "", ""))
        if old[0] is None or new[0] is None:
            return
        calls = calls_in(command)
        triples = zip_longest(calls, outcomes_in(old[0]), outcomes_in(new[0])) if calls else [(command, old[0], new[0])]
        for number, (call, before, after) in enumerate(triples):
            if before == after:
                continue
            raised = error_name(after).rpartition(".")[2] if after[:1] == b"!" else ""
            is_known = (number, raised) in old[1]
            # A bug's message isn't part of the method's behavior, and may name a variable that was renamed.
            if not (is_known and (number, raised) in suspects) and not self._are_equal(call, before, after):
                name = found[0] if (found := read_call(call.removeprefix(FROM_LEADER))) else "sql"
                texts = functools.partial(self._texts, call, before, after)
                yield change(name, number, "" if is_known else raised, texts)

    def crash(self, commands: list[bytes], error: BaseException) -> Change:
        """Describe an exception that would stop a server, such as `RecursionError`."""
        (code, line), name = users_line(error), type(error).__name__
        call = "; ".join(self._spelling.spell(commands[0])) if commands[0] else ""
        place = f"{os.path.basename(code.co_filename)}:{line}"
        return Change(call.partition("(")[0] or "wake", name, place, lambda: (call, "", name))

    def _are_equal(self, call: bytes, before: bytes, after: bytes) -> bool:
        """Return whether two outcomes differ only in line numbers, or in the order of a set or a dict."""
        if before[:1] == after[:1] == b"!":
            return _essence(before) == _essence(after)
        before, after = unmarked(before), unmarked(after)
        try:
            method = self._replica.method_of(unwrap(call) or call)
            return sorted(before) == sorted(after) and decode_outcome(method, before) == decode_outcome(method, after)
        except Exception:
            # The user's classes may raise anything.
            return before == after

    @functools.cached_property
    def _spelling(self) -> Spelling:
        return Spelling(self._replica)

    def _texts(self, call: bytes, *outcomes: bytes) -> tuple[str, ...]:
        return self._spelling.spell(call)[0], *(self._spelling.outcome(call, each) for each in outcomes)


def _essence(outcome: bytes) -> object:
    """Return an exception without its module and its line numbers, which a refactoring may change."""
    name, arguments, attributes = error_parts(outcome)
    return name.rpartition(".")[2], arguments, attributes | {"__notes__": None}

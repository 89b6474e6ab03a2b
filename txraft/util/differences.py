"""The differences between the outcomes of two versions of the user's code. See `txraft.server.rehearsal`."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import NamedTuple

import msgspec

MAX_CHARACTERS = 200

Outcome = tuple[bytes | None, list[tuple[int | str, str]]]
"""An entry's encoded result, if it has one, and the place and class of each exception. See `failure_log.Failure`."""


class Doubt(enum.Enum):
    """Whether a bug may be a mere consequence of an earlier call that only one of the two codes has refused."""

    NONE = enum.auto()
    EARLIER_ENTRY = enum.auto()
    SAME_ENTRY = enum.auto()


class Change(NamedTuple):
    """
    One call with a different outcome. See `Difference` for the fields.

    :ivar texts: returns `call`, `old` and `new`. It is slow, so it is only called for the first change of each kind.
    """

    method: str
    raised: str
    bug_at: str
    texts: Callable[[], tuple[str, ...]]
    doubt: Doubt = Doubt.NONE


class Difference(msgspec.Struct):
    """
    The calls of one method that differ in the same way, with the first one as an example.

    :ivar raised: the class of the new code's exception; empty if it returns a result.
    :ivar bug_at: the file and the line if that exception is new and looks like a bug, else empty.
    :ivar is_bug: whether that exception counts as a bug, which it doesn't while there is a `Doubt`.
    :ivar retry_index: an entry to apply again, from the active code's state, to settle the doubt; or 0.
    :ivar count: how many of the method's `calls` differ. `calls` is 0 for a timer or a hook.
    """

    method: str
    raised: str
    bug_at: str
    first_index: int
    call: str
    old: str
    new: str
    is_bug: bool = False
    retry_index: int = 0
    count: int = 0
    calls: int = 0


class Findings(msgspec.Struct):
    """
    What the child with the new code has found.

    :ivar source: the file of the new state machine.
    :ivar version: the higher version that was activated before the first command; 0 if there is none.
    :ivar stopped_at: the batch of entries in which an exception would have stopped a server; empty if there is none.
    :ivar migration_s: None if the release has no pending migration.
    """

    source: str = ""
    is_active_source: bool = False
    version: int = 0
    commands: int = 0
    differences: list[Difference] = []
    stopped_at: list[int] = []
    migration_s: float | None = None
    migration_problem: str = ""


class Tally:
    """Groups changes into the `differences` of its `findings`."""

    def __init__(self) -> None:
        self.findings = Findings()
        self._groups: dict[tuple[str, str, str], Difference] = {}

    def add(self, index: int, change: Change) -> None:
        """Count a change at a log index."""
        if (key := change[:3]) not in self._groups:
            call, old, new = (it[:MAX_CHARACTERS] + "..." * (len(it) > MAX_CHARACTERS) for it in change.texts())
            self._groups[key] = Difference(*key, index, call, old, new)
        group = self._groups[key]
        group.count += 1
        group.is_bug |= bool(change.bug_at) and change.doubt is Doubt.NONE
        if change.doubt is Doubt.EARLIER_ENTRY:
            group.retry_index = group.retry_index or index

    def finish(self, calls: dict[str, int]) -> Findings:
        """Return the findings, with bugs first. `calls` has the number of calls of each method."""
        for each in self._groups.values():
            each.calls = max(calls.get(each.method, 0), each.count) if each.call else 0
        self.findings.commands = sum(calls.values())
        self.findings.differences = sorted(self._groups.values(), key=lambda each: not each.bug_at)
        return self.findings

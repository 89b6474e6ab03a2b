"""
Tracks failures of the methods that have no client to report to: `wake_at`, `wake` and those with `@on_leader`.

Nothing here is replicated state, and no result depends on it. These messages are visible to everybody who may read the
cluster's health, so they name only an exception's class and line. The exception's text may contain user data, and is
written only to the server's log.
"""

from __future__ import annotations

import datetime as dt
import os.path
from collections.abc import Callable
from typing import Any

import attrs
from twisted.logger import Logger

from txraft.typed.bugs import users_line
from txraft.typed.model.timers import Timer
from txraft.util.decorators import title_of

REMEMBERED_MS = 300_000
"""How long an exception from `wake` is reported if the timer is no longer due. The next `wake` may be days away."""

STUCK_WAKES = 3
"""
A timer counts as stuck if it is still due after this many consecutive calls of `wake`.

A single call proves nothing, because the part's owner may have set the timer again.
"""

SKIP_ADVICE = "To skip a failing item, catch its exception in {}, or call keep_changes() after removing it"
"""The rollback of a `wake` or a leader's command restores the item that made it fail, so each retry fails too."""

NO_RESULT = object()


@attrs.define
class _Fault:
    """
    The last failure of a timer or `@on_leader` method.

    :ivar elapsed_ms: when the method last failed.
    :ivar kind: the class of its exception.
    """

    what: str
    elapsed_ms: int
    kind: type[BaseException]


class TimerFaults:
    """
    Tracks which timers and `@on_leader` methods of one replica fail, for its health report.

    The keys of `faults` and `wakes` are bound methods of the machine or of a part.

    :ivar faults: the failure of each method whose last call has failed.
    :ivar wakes: the log position at which each `wake` last ran. `record_due` removes it once the timer isn't due.
    """

    _log = Logger()

    def __init__(self) -> None:
        self.faults: dict[Callable[[], Any], _Fault] = {}
        self.wakes: dict[Callable[[], Any], object] = {}
        self._left_due: dict[Callable[[], Any], int] = {}

    def record_error(self, method: Callable[[], Any], error: BaseException, result: object, elapsed_ms: int) -> None:
        """
        Record a method's exception. Call this from the `except` block, so that the traceback can be logged.

        The method is called often, so the exception is logged only once until the method succeeds again.

        :param result: the method's return value if that value is invalid, or else `NO_RESULT`.
        """
        if method not in self.faults:
            self._log.failure("{method} raised an exception", method=title_of(method))
        if result is not NO_RESULT:
            what = f"returns {_kind_of(result)}"
        else:
            code, line = users_line(error)
            what = f"raised {type(error).__name__} at {os.path.basename(code.co_filename)}:{line}"
        self.faults[method] = _Fault(what, elapsed_ms, type(error))

    def record_due(self, wake: Callable[[], Any], is_due: bool, position: object) -> None:
        """
        Record whether a timer is still due at this log position, to detect a `wake` that never clears it.

        If no command has run since `wake`, a timer that is still due means that `wake` left work unfinished.
        """
        if wake not in self.wakes:
            return
        is_after_wake = self.wakes[wake] is position
        if not is_due:
            del self.wakes[wake]
            if self._left_due.pop(wake, 0) and not is_after_wake:
                # A command has removed the work on which `wake` failed.
                self.faults.pop(wake, None)
        elif is_after_wake:
            self.wakes[wake] = None
            self._left_due[wake] = self._left_due.get(wake, 0) + 1

    def of_timer(self, timer: Timer, elapsed_ms: int) -> tuple[str, str] | None:
        """Return `(method name, rest of the health message)` if a timer is failing, or None if it works."""
        if fault := self.faults.get(timer.wake_at):
            return "wake_at", f"{fault.what}, so its timer doesn't fire"
        left_due, fault = self._left_due.get(timer.wake, 0), self.faults.get(timer.wake)
        if fault and left_due:
            return "wake", f"{fault.what}, so its timer is still due. {SKIP_ADVICE.format('wake')}"
        if fault and elapsed_ms - fault.elapsed_ms < REMEMBERED_MS:
            return "wake", f"{fault.what}, so it hasn't finished what was due"
        if left_due >= STUCK_WAKES:
            return "wake", "leaves its timer due; after wake, wake_at must return a later time, or None"
        return None


def _kind_of(value: object, is_item: bool = False) -> str:
    """Describe the type of a wrong result for a health message. Leave out its content, which may be users' data."""
    if type(value) is tuple and not is_item:
        return f"a tuple with {' and '.join(dict.fromkeys(_kind_of(each, True) for each in value)) or 'no items'}"
    if isinstance(value, dt.datetime) and value.tzinfo is None:
        return "a datetime without a time zone"
    return "None" if value is None else f"a value of the type {type(value).__name__}"

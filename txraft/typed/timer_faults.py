"""
Tracks failures of the methods that have no client to report to: `wake_at`, `wake` and those with `@on_leader`.

None of it is replicated state, and no result depends on it. Everybody who may read the cluster's health sees these
messages. So they name only an exception's class and line. Its text may have users' data, and goes only to the log.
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
"""How long an exception of `wake` is reported if no timer is left due. The next call of `wake` may be days away."""

STUCK_WAKES = 3
"""
A timer is stuck if it is still due after this many calls of `wake` in a row. One call proves nothing, since the part's
owner may have set the timer again.
"""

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
        Record a method's exception while it is being handled.

        Log it only once until the method works again, since the method is called often.

        :param result: what the method has returned, if that is the mistake; else `NO_RESULT`.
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
        Record whether a timer is still due at this position of the log, to detect a `wake` that never clears it.

        If no command has run since `wake`, a due timer means unfinished work.
        """
        if wake not in self.wakes:
            return
        is_after_wake = self.wakes[wake] is position
        if not is_due:
            del self.wakes[wake]
            if self._left_due.pop(wake, 0) and not is_after_wake:
                # A command has removed what `wake` failed at.
                self.faults.pop(wake, None)
        elif is_after_wake:
            self.wakes[wake] = None
            self._left_due[wake] = self._left_due.get(wake, 0) + 1

    def of_timer(self, timer: Timer, elapsed_ms: int) -> tuple[str, str] | None:
        """Return why a timer fails: the name of the faulty method, and the rest of a message. None: the timer works."""
        if fault := self.faults.get(timer.wake_at):
            return "wake_at", f"{fault.what}, so its timer doesn't fire"
        left_due, fault = self._left_due.get(timer.wake, 0), self.faults.get(timer.wake)
        if fault and (left_due or elapsed_ms - fault.elapsed_ms < REMEMBERED_MS):
            return "wake", f"{fault.what}, so it hasn't finished what was due"
        if left_due >= STUCK_WAKES:
            return "wake", "leaves its timer due; afterwards, wake_at must return a later time, or None"
        return None


def _kind_of(value: object, is_item: bool = False) -> str:
    """Describe the type of a wrong result for a health message. Leave out its content, which may be users' data."""
    if type(value) is tuple and not is_item:
        return f"a tuple with {' and '.join(dict.fromkeys(_kind_of(each, True) for each in value)) or 'no items'}"
    if isinstance(value, dt.datetime) and value.tzinfo is None:
        return "a datetime without a time zone"
    return "None" if value is None else f"a value of the type {type(value).__name__}"

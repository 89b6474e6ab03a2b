"""
What one server notices about the calls of a typed machine: a count for each method, and bugs for the log.

None of it is replicated state. It begins anew at each start, and no outcome of a call depends on it.
"""

from __future__ import annotations

import dis
import os.path
import sys
from time import perf_counter
from types import CodeType, TracebackType

from twisted.logger import Logger

from txraft.errors import InvalidStatement
from txraft.typed.calls.methods import error_in

TIMED_PER_SECOND = 1000
"""Up to this many calls of a method are timed in each second. Further calls are sampled."""
SAMPLE_EVERY = 61
"""Then one call in this many is timed. It is a prime, so that a periodic workload doesn't always show the same call."""
RECENT_WEIGHT = 1 / 8
"""How much the last timed call counts in `Count.recent_s`."""
MAX_LOGGED_TEXT = 200

_RAISE = dis.opmap["RAISE_VARARGS"]


class Count:
    """
    How often a method has run on this server, and for how long.

    Two readings of the clock would slow a short command by a tenth. So the caller only decrements `left` before each
    call. If that reaches 0, the caller times the call, and passes its start to `timed`.

    :ivar name: of the method, with the path of its part.
    :ivar kind: `command` or `query`.
    :ivar errors: the calls that raised an exception, on purpose or not.
    :ivar seconds: the time of all calls. A sampled call stands for those since the last one that was timed.
    :ivar recent_s: a moving average of the time of one call.
    """

    __slots__ = (
        "_in_window", "_stride", "_up_to_timed", "_window_s", "errors", "kind", "left", "name", "recent_s", "seconds"
    )  # fmt: skip

    def __init__(self, name: str, kind: str) -> None:
        self.name, self.kind = name, kind
        self.left = self._stride = 1
        self.errors = self._up_to_timed = self._in_window = 0
        self.seconds = self.recent_s = self._window_s = 0.0

    @property
    def calls(self) -> int:
        return self._up_to_timed + self._stride - self.left

    def timed(self, began_s: float) -> None:
        """Note the end of a call that began at this `perf_counter`."""
        seconds = perf_counter() - began_s
        self.seconds += seconds * self._stride
        self.recent_s += (seconds - self.recent_s) * (RECENT_WEIGHT if self._up_to_timed else 1)
        self._up_to_timed += self._stride
        if began_s - self._window_s >= 1:
            self._window_s, self._in_window = began_s, 0
        self._in_window += 1
        self.left = self._stride = 1 if self._in_window < TIMED_PER_SECOND else SAMPLE_EVERY


class BugLog:
    """Logs the exceptions of commands that look like bugs, once for each line of code."""

    _log = Logger()

    def __init__(self) -> None:
        self._logged: set[tuple[CodeType, int]] = set()

    def note(self, error: BaseException, outcome: bytes, name: str, index: int, is_rolled_back: bool = False) -> None:
        """
        Log the exception, unless the code has raised it on purpose, or its line was logged before.

        :param error: with its traceback.
        :param outcome: the encoded exception. Its text is used, since `str(error)` would run user code on this server
            alone.
        :param name: of the command, such as `Bank.transfer`.
        :param index: of the command's entry.
        """
        steps = _steps(error)
        if not steps or (_is_on_purpose(steps[-1]) and not isinstance(error, AssertionError | InvalidStatement)):
            return
        code, line = users_line(error)
        if (code, line) in self._logged:
            return
        self._logged.add((code, line))
        self._log.warn(
            "{name} raised {error} at {file}:{line}, in entry {index}. This looks like a bug. {remark}"
            "Further exceptions of this line aren't logged",
            name=name,
            error=_one_line(error_in(outcome)),
            file=os.path.basename(code.co_filename),
            line=line,
            index=index,
            remark="" if is_rolled_back else "What the command changed before that line stays changed. ",
        )


def users_line(error: BaseException) -> tuple[CodeType, int]:
    """Return the last line of the user's code in the traceback of a caught exception, or else its last line."""
    steps = _steps(error)
    step = next((each for each in reversed(steps) if _is_users(each)), steps[-1])
    return step.tb_frame.f_code, step.tb_lineno


def _steps(error: BaseException) -> list[TracebackType]:
    """Return the entries of the traceback, from the outermost call to the innermost."""
    steps, step = [], error.__traceback__
    while step is not None:
        steps.append(step)
        step = step.tb_next
    return steps


def _package(step: TracebackType) -> str:
    return str(step.tb_frame.f_globals.get("__name__", "")).partition(".")[0]


def _is_users(step: TracebackType) -> bool:
    return _package(step) != "txraft" and _package(step) not in sys.stdlib_module_names


def _is_on_purpose(step: TracebackType) -> bool:
    """Return whether this step is a `raise` statement. One in Python's standard library doesn't count as intended."""
    return step.tb_frame.f_code.co_code[step.tb_lasti] == _RAISE and _package(step) not in sys.stdlib_module_names


def _one_line(text: str) -> str:
    """Return the beginning of a text that may come from a client, so that it can't forge a line of the log."""
    start = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text[:MAX_LOGGED_TEXT])
    return (start + "..." if len(text) > MAX_LOGGED_TEXT else start).removesuffix(": ")

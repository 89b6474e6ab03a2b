"""
Logs the exceptions of a typed machine that look like bugs, and records exceptions for a standby's comparison.

Nothing here is replicated state. It is reset on every restart, and no call's outcome depends on it.
"""

from __future__ import annotations

import dis
import math
import os.path
from collections.abc import Callable, Hashable
from time import monotonic
from types import CodeType, TracebackType

from twisted.logger import Logger

from txraft.errors import InvalidStatement
from txraft.typed.calls.methods import error_in, error_parts
from txraft.user_code.ownership import is_library_path, is_platform_frame, is_stdlib_frame, package_of
from txraft.util import development
from txraft.util.failure_log import FailureLog, Suspect
from txraft.util.replay import replay
from txraft.util.tracebacks import one_line, traceback_of

PAUSE_S = 60.0
"""The minimum interval between tracebacks of the same bug. It is per bug, so a frequent bug can't hide others."""
DEVELOPMENT_PAUSE_S = 1.0
"""That interval under `raftctl dev`, which also shows the tracebacks of exceptions that libraries raise."""

_RAISE = dis.opmap["RAISE_VARARGS"]
_PLAIN = (str, bytes, int, float, bool, type(None))


class BugLog:
    """
    Logs the exceptions of commands and queries that look like bugs, with a rate limit for each bug.

    The server that answers a call logs the traceback. The other servers log a short message, once per failing source
    line.

    :param module: the module of the user's class. Its package never counts as a library, wherever it is installed.
    :ivar is_awaited: returns whether a client of this server is waiting for the entry at an index; see
        `MachineExtras.answer_for`. It is None if no server runs this replica, and then no tracebacks are logged.
    :ivar failure_log: the recent exceptions, whether they look like bugs or not.
    """

    _log = Logger()

    def __init__(self, module: str) -> None:
        self._package = module.partition(".")[0]
        self.is_awaited: Callable[[int], bool] | None = None
        self._logged: set[tuple[CodeType, int]] = set()
        self._due_s: dict[Hashable, float] = {}
        self.failure_log = FailureLog()

    def record(self, error: BaseException, name: str, index: int, place: int | str, may_be_bug: bool = True) -> None:
        """
        Add the exception of a command, timer or hook to `failure_log`. On a standby, also record a bug as a suspect.

        :param name: the method's name, such as `Bank.transfer`. For `index` and `place`, see `Failure`.
        """
        log = self.failure_log
        log.add(failure := (index, place, type(error).__name__))
        if may_be_bug and (since_index := log.standby_since()) and _is_bug(self._unwrapped(error)):
            code, line = self._line(error)
            log.suspects.append(Suspect(failure, since_index, name, code.co_filename, line))

    def on_command_error(
        self, error: BaseException, outcome: bytes, name: str, index: int, is_rolled_back: bool, has_caller: bool
    ) -> None:
        """
        Log a command's exception, unless the code has raised it on purpose.

        :param error: the exception, with its traceback still attached.
        :param outcome: the encoded exception. The logged text comes from here, because `str(error)` would run user code
            on this server only.
        :param name: the command's name, such as `Bank.transfer`.
        :param has_caller: False for an `@on_leader` command. No server answers it, so every server logs the traceback.
        """
        if not (verdict := self._why_suspicious(error)):
            return
        line, rest = self._line(error), f", in entry {index}. {verdict}"
        if not is_rolled_back:
            rest += ". What the command changed before that line stays changed"
        bug, is_awaited = (line, _bug_in(outcome)), None if replay.is_on else self.is_awaited
        # Check the rate limit first, because `is_awaited` scans all pending calls.
        if is_awaited and self._is_due(bug) and (not has_caller or is_awaited(index)) and self.admit(bug):
            self._warn(error, outcome, name, rest, traceback_of(error, _plain_text))
        elif line not in self._logged and not development.is_on:
            self._warn(error, outcome, name, f"{rest}. The server that answers the call logs the traceback")
        self._logged.add(line)

    def on_query_error(self, error: BaseException, outcome: bytes, name: str) -> None:
        """
        Log a query's exception with its traceback, unless the code has raised it on purpose or it was logged recently.
        """
        if self.is_awaited is not None and (verdict := self._why_suspicious(error)) and self.admit(_bug_in(outcome)):
            self._warn(error, outcome, name, f". {verdict}", traceback_of(error, _plain_text))

    def on_child_error(self, outcome: bytes, seconds: float) -> None:
        """
        Update the rate limit after a query has failed in a forked child, which has logged the traceback itself.

        `outcome` is the encoded exception, and `seconds` is how long ago the child was forked.
        """
        self.admit(_bug_in(outcome), seconds)

    def admit(self, bug: Hashable, ago_s: float = 0.0) -> bool:
        """
        Return whether the rate limit allows logging a traceback of this bug. If so, start a new rate-limit interval.

        :param ago_s: decide as of this many seconds ago, for a traceback that a forked child has logged.
        """
        if is_due := self._is_due(bug, ago_s):
            self._due_s[bug] = monotonic() + (DEVELOPMENT_PAUSE_S if development.is_on else PAUSE_S)
        return is_due

    def _is_due(self, bug: Hashable, ago_s: float = 0.0) -> bool:
        return monotonic() - ago_s >= self._due_s.get(bug, -math.inf)

    def _warn(self, error: BaseException, outcome: bytes, name: str, rest: str, traceback: str = "") -> None:
        code, line = self._line(error)
        self._log.warn(
            "{name} raised {error} at {file}:{line}{rest}" + (traceback and "\n{traceback}"),
            name=name,
            error=one_line(error_in(outcome)),
            file=os.path.basename(code.co_filename),
            line=line,
            rest=rest,
            traceback=traceback,
        )

    def _why_suspicious(self, error: BaseException) -> str:
        """Return a sentence that says why the exception may be a bug, or "" if it looks like a deliberate refusal."""
        if _is_bug(self._unwrapped(error)):
            return "This looks like a bug"
        if not development.is_on:
            return ""
        # Both cases are also common ways to refuse a call: `raise ... from error`, and a library's validator.
        if error.__cause__ is not None and _is_bug(error.__cause__):
            return "Its cause may be a bug"
        is_of_library = any(_is_of_library(each, self._package) for each in _steps(error)[-1:])
        return "It comes from a library, and may be a bug" if is_of_library else ""

    def _unwrapped(self, error: BaseException) -> BaseException:
        """
        Return the user's original exception if a library's decorator, such as one that retries, has wrapped it.

        Otherwise, return `error` itself.
        """
        cause = error.__cause__
        if cause is not None and _own_steps(cause, self._package) and not _own_steps(error, self._package):
            return cause
        return error

    def _line(self, error: BaseException) -> tuple[CodeType, int]:
        return users_line(self._unwrapped(error), self._package)


def _is_bug(error: BaseException) -> bool:
    steps = _steps(error)
    return bool(steps) and (not _is_explicit_raise(steps[-1]) or isinstance(error, AssertionError | InvalidStatement))


def _bug_in(outcome: bytes) -> Hashable:
    """Return the key for rate-limiting an encoded exception: its class, and the user's source lines that raised it."""
    try:
        name, _, attributes = error_parts(outcome)
        return name, str(attributes.get("__notes__", [])[-1:])
    except (ValueError, TypeError, RecursionError):
        return None


def _plain_text(error: BaseException) -> str:
    """Return an exception's message, much as `str` would, but without running any of the user's code."""
    show = repr if isinstance(error, KeyError) else str
    return ", ".join(show(each) if type(each) in _PLAIN else f"<{type(each).__name__}>" for each in error.args)


def users_line(error: BaseException, package: str = "") -> tuple[CodeType, int]:
    """
    Return the code object and line number of the innermost user frame in an exception's traceback.

    If the traceback has no user code, fall back to the innermost library frame, and then to the innermost frame.
    """
    steps = _steps(error)
    step = (_own_steps(error, package) or [each for each in steps if not is_platform_frame(each.tb_frame)] or steps)[-1]
    return step.tb_frame.f_code, step.tb_lineno


def _steps(error: BaseException) -> list[TracebackType]:
    """Return the entries of the traceback, from the outermost call to the innermost."""
    steps, step = [], error.__traceback__
    while step is not None:
        steps.append(step)
        step = step.tb_next
    return steps


def _own_steps(error: BaseException, package: str) -> list[TracebackType]:
    return [each for each in _steps(error) if not (is_platform_frame(each.tb_frame) or _is_of_library(each, package))]


def _is_of_library(step: TracebackType, package: str) -> bool:
    return is_library_path(step.tb_frame.f_code.co_filename) and package_of(step.tb_frame) not in (package, "txraft")


def _is_explicit_raise(step: TracebackType) -> bool:
    """Return whether a traceback entry is an explicit `raise` outside the standard library, so probably not a bug."""
    return step.tb_frame.f_code.co_code[step.tb_lasti] == _RAISE and not is_stdlib_frame(step.tb_frame)

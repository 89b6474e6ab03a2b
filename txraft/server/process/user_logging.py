"""
Forwards Python's `logging` to the log of `twistd`, wherever the program has set up no handler of its own.

Our handler is installed as `logging.lastResort`, since a handler on the root logger would turn a later `basicConfig`
into a no-op. `txraft.util.log_levels` also enables INFO records from the user's code. Those from libraries stay off:
httpx, for example, would log each URL, including its secrets.
"""

from __future__ import annotations

import atexit
import functools
import logging
import sys
from collections.abc import Iterator
from traceback import walk_stack
from types import FrameType
from typing import Any

from twisted.logger import Logger, LoggingFile, LogLevel

from txraft.server.process.log_streams import is_copy, is_log_open, observer_behind, without_copies
from txraft.user_code.libraries import owner_of
from txraft.user_code.ownership import is_framework, is_library_path, is_platform_path, module_of, package_of
from txraft.util.log_levels import enable_extra_records
from txraft.util.patches import SharedPatch
from txraft.util.replay import replay
from txraft.util.tracebacks import traceback_of

MAX_EXCEPTION_TEXT = 10_000

_LEVELS = {
    logging.CRITICAL: LogLevel.critical,
    logging.ERROR: LogLevel.error,
    logging.WARNING: LogLevel.warn,
    logging.INFO: LogLevel.info,
}
_FRONT_ENDS = ("logging", "structlog")
"""Logging packages, whose stack frames are skipped when looking for the code that made a log call."""

_own_modules: list[str] = []
"""The modules of the state machine and of its plugin. Empty until they are imported."""


@functools.cache
def adopt_logging() -> None:
    """
    Route Python's `logging` to Twisted's log, for the whole process. Call this before the user's code is imported.
    """
    logging.lastResort = _ToTwisted()
    enable_extra_records(_is_users_call)
    _keep_levels_of_streams()
    LoggingFile.write = without_copies(LoggingFile.write)  # type: ignore[method-assign]


def note_own_code(plugin: object) -> None:
    """
    Record the modules of the user's plugin and machine, to tell their log calls from those of libraries.

    The location alone isn't enough, since the user's program may be installed among its libraries.
    """
    _own_modules[:] = [getattr(each, "__module__", "") for each in (plugin, getattr(plugin, "machine", None))]


def _is_users_call(logger: Any, frame: FrameType) -> bool:
    """Return whether the user's code calls this logger, or the logger has the name of one of the user's modules."""
    while frame.f_back is not None and _is_logging_frame(frame, logger):
        frame = frame.f_back
    own = {"", *map(_distribution_of, _own_modules or _imported_first(frame))}
    if (caller := _distribution_of(module_of(frame))) in own:
        return True
    if (caller == "python" or is_framework(module_of(frame))) and logger.name.partition(".")[0] not in sys.modules:
        # The user has passed `log.info` as a callback. Python's own loggers have the names of its modules.
        return True
    return logger.name in sys.modules and _distribution_of(logger.name) in own


def _is_logging_frame(frame: FrameType, logger: Any) -> bool:
    """Return whether a stack frame belongs to the logging machinery, such as a method of the logger's class."""
    if package_of(frame) in _FRONT_ENDS or module_of(frame) == enable_extra_records.__module__:
        return True
    return any(each.__qualname__ == frame.f_code.co_qualname.rpartition(".")[0] for each in type(logger).__mro__)


def _imported_first(frame: FrameType) -> list[str]:
    """
    Return a list with the outermost module that is being imported in this stack; empty if there is none.

    `__main__` and frameworks are skipped. During startup, the result is the user's module.
    """
    importing = [module_of(each) for each, _ in walk_stack(frame) if each.f_code.co_name == "<module>"]
    return [each for each in importing if each != "__main__" and not is_framework(each)][-1:]


@functools.cache
def _distribution_of(module: str) -> str:
    """Return the distribution that provides an imported module, such as "httpx" or "python"; empty if not installed."""
    spec, package = getattr(sys.modules.get(module), "__spec__", None), module.partition(".")[0]
    if spec is None or package == "txraft":
        return ""
    if not spec.has_location or (is_platform_path(spec.origin) and not is_library_path(spec.origin)):
        return "python"
    return owner_of(spec) or (package if is_library_path(spec.origin) else "")


def _keep_levels_of_streams() -> None:
    """
    Patch `logging.StreamHandler` to preserve a record's level if its stream is redirected to the server's log.

    Otherwise, each line written to stderr would be logged as an error.
    """
    write = logging.StreamHandler.emit

    def emit(self: Any, record: logging.LogRecord) -> None:
        if (observer := observer_behind(self.stream)) is None:
            write(self, record)
            return
        try:
            if not is_copy():
                Logger(record.name, observer=observer).emit(_level_of(record), "{text}", text=self.format(record))
        except Exception:
            self.handleError(record)

    logging.StreamHandler.emit = emit  # type: ignore[method-assign]


@SharedPatch
def mark_replays() -> Iterator[None]:
    """
    Add the attribute `txraft_replay` to `logging` records created during a replay, so that handlers can filter them.
    """
    make = logging.getLogRecordFactory()

    def make_marked(*arguments: Any, **keywords: Any) -> logging.LogRecord:
        record = make(*arguments, **keywords)
        if replay.is_on:
            record.txraft_replay = True
        return record

    logging.setLogRecordFactory(make_marked)
    yield
    # If the program has since installed its own factory, keep it. It may call ours, which does nothing without a
    # server.
    if logging.getLogRecordFactory() is make_marked:
        logging.setLogRecordFactory(make)


class _ToTwisted(logging.Handler):
    _is_emitting = False  # With `twistd --logger`, Twisted's log may lead back here.

    def emit(self, record: logging.LogRecord) -> None:
        # A replay repeats hours of log lines within seconds. journald would then drop the server's own lines, too.
        if self._is_emitting or (replay.is_on and record.levelno < logging.WARNING) or is_copy():
            return
        self._is_emitting = True
        try:
            _emit(record)
        except Exception:
            self.handleError(record)
        finally:
            self._is_emitting = False


def _level_of(record: logging.LogRecord) -> Any:
    return next((level for least, level in _LEVELS.items() if record.levelno >= least), LogLevel.debug)


def _emit(record: logging.LogRecord) -> None:
    error = record.exc_info[1] if record.exc_info else None
    raised = record.exc_text if error is None else traceback_of(error, limit=MAX_EXCEPTION_TEXT)
    traceback = "\n".join(filter(None, [raised, record.stack_info]))
    text = record.getMessage() + (traceback and f"\n{traceback}")
    Logger(record.name).emit(_level_of(record), "{text}", text=text, traceback=traceback)
    if record.levelno >= logging.WARNING and not is_log_open():
        # Twisted keeps the event until it opens the log. If the start fails before that, this warning may say why.
        atexit.register(lambda: is_log_open() or print(text, file=sys.stderr))

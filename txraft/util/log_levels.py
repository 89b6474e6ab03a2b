"""
Makes the records of `log.info` for a program that hasn't set up `logging`, without changing what its commands do.

`logging` has no hook for that. A lower level on the root logger would run the code under `isEnabledFor`, and a bad
record raises before any handler or filter sees it. So this module patches `logging`, for the rest of the process's
life. See `txraft.util.extra_records`.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
from collections.abc import Callable
from types import FrameType, MethodType
from typing import Any

from twisted.logger import Logger

from txraft.util.extra_records import ExtraRecords, extra_records
from txraft.util.tracebacks import traceback_of

_ADOPTED = "_TXRAFT_ADOPTED_LOGGING"
"""This variable of the environment tells a server's child processes that it runs under `twistd`."""

_effective_level, _is_enabled = logging.Logger.getEffectiveLevel, logging.Logger.isEnabledFor
_basic_config = logging.basicConfig
_is_of_logging: Callable[[FrameType], bool] = vars(logging)["_is_internal_frame"]
_reported: set[tuple[str, type]] = set()
_log = Logger()


class _DefaultLevel(int):
    """The level of the root logger, until the program sets one."""

    requested: int | None = None
    """The lower level of a `basicConfig` that Python would have ignored."""


class _ImplicitHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """The handler that `logging.info()` adds. It acts as `lastResort` until it gets another format or stream."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
        self._initial = self.formatter, self.stream

    @property
    def is_customized(self) -> bool:
        return (self.formatter, self.stream) != self._initial

    def emit(self, record: logging.LogRecord) -> None:
        # Without txraft, the program's format and stream would get no extra records.
        if self.is_customized and record.levelno >= _effective_level(logging.getLogger(record.name)):
            super().emit(record)
        elif logging.lastResort and not _has_own_handler(logging.getLogger(record.name)):
            logging.lastResort.handle(record)


def enable_extra_records() -> None:
    """Patch `logging`. Call this once, before the user's code is imported."""
    os.environ[_ADOPTED] = "1"
    logging.Logger.getEffectiveLevel = _get_effective_level  # type: ignore[method-assign]
    logging.Logger.isEnabledFor = _is_enabled_for  # type: ignore[method-assign]
    logging.basicConfig = _configure
    vars(logging)["_is_internal_frame"] = _is_internal_frame
    _guard(logging.Logger, "info", logging.INFO)
    _guard(logging.Logger, "log")
    _guard(logging.LoggerAdapter, "log")
    if logging.root.level == logging.WARNING:
        logging.root.setLevel(_DefaultLevel(logging.WARNING))


def inherit_logging() -> None:
    """In a child that replays entries, make the same records as its server, since a record can fail a command."""
    if _ADOPTED in os.environ:
        logging.lastResort = logging.NullHandler()
        enable_extra_records()


def _configure(**settings: Any) -> None:
    """Replaces `basicConfig`, so that the program's call still works after an implicit one by `logging.info()`."""
    root, level = logging.root, logging.root.level
    if sys._getframe(1).f_globals is vars(logging):
        root.addHandler(_ImplicitHandler())
        return
    first = root.handlers[0] if len(root.handlers) == 1 else None
    if settings.get("force") or not isinstance(first, _ImplicitHandler) or first.is_customized:
        _basic_config(**settings)
        return
    _basic_config(**settings | {"force": True})
    if root.level < level <= logging.WARNING:
        # Without txraft, this call would have enabled nothing. So its records are extra records.
        default = _DefaultLevel(level)
        default.requested = root.level
        root.setLevel(default)
        _guard(logging.Logger, "debug", logging.DEBUG)


# -- which records are extra


def _has_own_handler(logger: logging.Logger | None) -> bool:
    while logger is not None:
        if any(type(each) is not _ImplicitHandler for each in logger.handlers):
            return True
        logger = logger.parent if logger.propagate else None
    return False


def _extra_level(logger: logging.Logger) -> int | None:
    """Return the level at which a logger's extra records begin; None if it has none."""
    level = _effective_level(logger)
    if type(level) is not _DefaultLevel:
        return None
    return logging.INFO if level.requested is None and not _has_own_handler(logger) else level.requested


def _get_effective_level(self: logging.Logger) -> int:
    extra = _extra_level(self) if extra_records.get() is ExtraRecords.RAISING else None
    return _effective_level(self) if extra is None else extra


def _is_enabled_for(self: logging.Logger, level: int) -> bool:
    if extra_records.get() is not ExtraRecords.RAISING:
        return _is_enabled(self, level)
    # Bypass the logger's cache, which other contexts share.
    return not self.disabled and level > self.manager.disable and level >= self.getEffectiveLevel()


# -- making them


def _guard(kind: type, name: str, level: int | None = None) -> None:
    setattr(kind, name, _GuardedMethod(getattr(kind, name), level))


class _GuardedMethod:
    """
    A method like `Logger.info` that also makes extra records. With `level` None, its first argument is the level.

    A logger without extra records gets Python's own method, since a program's handler may count the stack's frames.
    """

    def __init__(self, method: Callable[..., None], level: int | None) -> None:
        self._method, self._level = method, level

        @functools.wraps(method)
        def call(logger: Any, /, *arguments: Any, **keywords: Any) -> None:
            self._call(logger, arguments, keywords)

        self._guarded = call

    def __get__(self, logger: Any, kind: type | None = None) -> Any:
        base = logger
        while isinstance(base, logging.LoggerAdapter):
            base = base.logger
        if not isinstance(base, logging.Logger) or _extra_level(base) is None:
            return self._method.__get__(logger, kind)
        return MethodType(self._guarded, logger)

    def _call(self, logger: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        # This raises what Python raises without txraft, as for a missing message. It skips an extra record.
        self._method(logger, *arguments, **keywords)
        level = self._level or (arguments[0] if arguments else keywords["level"])
        if extra_records.get() is not ExtraRecords.GUARDED or logger.isEnabledFor(level):
            return
        token = extra_records.set(ExtraRecords.RAISING)
        try:
            self._method(logger, *arguments, **keywords)
        except (Exception, SystemExit) as error:
            _report(logger.name, error)
        finally:
            extra_records.reset(token)


def _is_internal_frame(frame: FrameType) -> bool:
    """Return whether `logging` skips a frame when it looks for the line that has made a record."""
    return frame.f_globals is globals() or _is_of_logging(frame)


def _report(name: str, error: BaseException) -> None:
    """Warn of a dropped record, once for each logger and class of exception."""
    if (name, type(error)) not in _reported:
        _reported.add((name, type(error)))
        _log.warn(
            "a record of the logger {name} was dropped, since it raised an exception; correct that call\n{traceback}",
            name=name,
            traceback=traceback_of(error),
        )

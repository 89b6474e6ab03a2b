"""
Shows the `log.info` output of a program that hasn't configured `logging`, without changing what its commands do.

`logging` has no hook for that. Lowering the root logger's level would run code that is guarded by `isEnabledFor`, and a
faulty record raises before any handler or filter sees it. So this module patches `logging`, for the rest of the
process's life. The records that exist only because of this patch are called extra records; see
`txraft.util.extra_records`.

An extra record passes through the program's filters, and goes only to `logging.lastResort`, which is the server's log.
It never reaches `Logger.callHandlers`, where tools such as Sentry collect records.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextvars import copy_context
from types import FrameType, MethodType, TracebackType
from typing import Any, cast

from twisted.logger import Logger

from txraft.util.extra_records import ExtraRecords, extra_records
from txraft.util.tracebacks import traceback_of

_ADOPTED = "_TXRAFT_ADOPTED_LOGGING"
"""
The environment variable that tells a server's child processes that the server has patched `logging` under `twistd`.
"""

_effective_level, _is_enabled = logging.Logger.getEffectiveLevel, logging.Logger.isEnabledFor
_basic_config = logging.basicConfig
_is_users: Callable[[Any, FrameType], bool]
_reported: set[tuple[str, type]] = set()
_log = Logger()


class _DefaultLevel(int):
    """
    An `int` subclass that marks the root logger's level as txraft's default, until the program sets a level itself.
    """

    requested: int | None = None
    """
    The lower level that the program requested in a `basicConfig` call that plain Python would have ignored, if any.
    """


class _ImplicitHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """
    The root handler that `logging.info()` adds implicitly. It acts like `lastResort` until its format or stream is set.
    """

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
        self._initial = self.formatter, self.stream

    @property
    def is_customized(self) -> bool:
        return (self.formatter, self.stream) != self._initial

    def emit(self, record: logging.LogRecord) -> None:
        # Keep extra records out of the program's own format and stream, which wouldn't get them without txraft.
        if self.is_customized and record.levelno >= _effective_level(logging.getLogger(record.name)):
            super().emit(record)
        elif logging.lastResort and not _has_own_handler(logging.getLogger(record.name)):
            logging.lastResort.handle(record)


def enable_extra_records(is_users: Callable[[Any, FrameType], bool] = lambda logger, frame: True) -> None:
    """
    Patch `logging` to create extra records, which are those below the level that the program has enabled. Call this
    once, before the user's code is imported.

    :param is_users: given a logger or adapter and the calling frame, returns whether the call comes from the user's
        code rather than from a library.
    """
    global _is_users
    _is_users = is_users
    os.environ[_ADOPTED] = "1"
    logging.Logger.getEffectiveLevel = _get_effective_level  # type: ignore[method-assign]
    logging.Logger.isEnabledFor = _is_enabled_for  # type: ignore[method-assign]
    logging.basicConfig = _configure
    _guard(logging.Logger, "info", logging.INFO)
    _guard(logging.Logger, "log")
    _guard(logging.LoggerAdapter, "log")
    if logging.root.level == logging.WARNING:
        logging.root.setLevel(_DefaultLevel(logging.WARNING))


def inherit_logging() -> None:
    """
    In a child process that replays entries, patch `logging` as its server did, but discard the output.

    A faulty log call must fail the same commands in both processes.
    """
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


# -- deciding which records are extra


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def _has_own_handler(logger: logging.Logger) -> bool:
    return any(type(each) is not _ImplicitHandler for each in _handlers_of(logger))


def _extra_level(logger: logging.Logger) -> int | None:
    """
    Return the lowest level at which a logger creates extra records (those below the program's own log level), or None
    if it creates none.
    """
    level = _effective_level(logger)
    if type(level) is not _DefaultLevel:
        return None
    return logging.INFO if level.requested is None and not _has_own_handler(logger) else level.requested


def _is_unrequested_extra(logger: logging.Logger, level: object) -> bool:
    """
    Return whether records of this level exist only because of this module's patch, and the program hasn't asked for
    them in a `basicConfig` call either.
    """
    own = _effective_level(logger)
    is_default = type(own) is _DefaultLevel and own.requested is None
    return is_default and isinstance(level, int) and logging.INFO <= level < own and not _has_own_handler(logger)


def _get_effective_level(self: logging.Logger) -> int:
    extra = _extra_level(self) if extra_records.get() is ExtraRecords.RAISING else None
    return _effective_level(self) if extra is None else extra


def _is_enabled_for(self: logging.Logger, level: int) -> bool:
    if extra_records.get() is not ExtraRecords.RAISING:
        return _is_enabled(self, level)
    # Bypass the logger's cache, which other contexts share.
    return not self.disabled and level > self.manager.disable and level >= self.getEffectiveLevel()


# -- creating extra records


def _guard(kind: type, name: str, level: int | None = None) -> None:
    setattr(kind, name, _GuardedMethod(getattr(kind, name), level))


class _GuardedMethod:
    """
    A descriptor that replaces a method such as `Logger.info` with a version that also creates extra records.

    If `level` is None, the method's first argument is the level. A logger without extra records gets Python's original
    method, since a program's handler may count stack frames.
    """

    def __init__(self, method: Callable[..., None], level: int | None) -> None:
        def call(logger: Any, /, *arguments: Any, **keywords: Any) -> None:
            wanted = level or (arguments[0] if arguments else keywords.get("level"))
            # This raises whatever Python would raise without txraft, for example for a missing message.
            method(_for_raising(logger, wanted), *arguments, **keywords)
            if extra_records.get() is ExtraRecords.GUARDED and not logger.isEnabledFor(wanted):
                with _dropping_errors(logger):
                    if (enabled := _for_guarded(logger, wanted)) is not None:
                        method(enabled, *arguments, **keywords)

        # Pose as part of `logging`'s own file, whose frames are skipped when it looks for the line that created a
        # record.
        place = logging.addLevelName.__code__
        call.__code__ = call.__code__.replace(co_filename=place.co_filename, co_firstlineno=place.co_firstlineno)
        self._method, self._guarded = method, functools.wraps(method)(call)

    def __get__(self, logger: Any, kind: type | None = None) -> Any:
        base = _base_of(logger)
        if not isinstance(base, logging.Logger) or _extra_level(base) is None:
            return self._method.__get__(logger, kind)
        return MethodType(self._guarded, logger)


def _base_of(logger: Any) -> Any:
    return _base_of(logger.logger) if isinstance(logger, logging.LoggerAdapter) else logger


def _copy_of(logger: Any, **methods: Callable[[Any], object]) -> Any:
    """
    Return a temporary copy of a logger, with the given methods overridden. For an adapter, copy its logger as well.

    The copy serves a single call, so any attribute that a subclass assigns during that call is lost.
    """
    changed = {"logger": _copy_of(logger.logger, **methods)} if isinstance(logger, logging.LoggerAdapter) else methods
    copy = object.__new__(type(logger))
    vars(copy).update(vars(logger), **changed)
    return copy


def _for_raising(logger: Any, level: Any) -> Any:
    """
    Return the logger to call: `logger` itself, or in RAISING mode a copy that handles an extra record specially.

    That copy creates and filters the record as release 0.6 did, even for a library, since either step may fail the
    command. Only afterwards does it divert the record to the server's log, or drop it if it is a library's.
    """
    is_raising = extra_records.get() is ExtraRecords.RAISING
    if not (is_raising and isinstance(logger, logging.Logger) and _is_unrequested_extra(logger, level)):
        return logger
    caller = sys._getframe(1)

    def show_if_users(record: logging.LogRecord) -> None:
        with _dropping_errors(logger):
            if _is_users(logger, caller):
                _show(logger, record)

    return _copy_of(logger, callHandlers=show_if_users)


def _for_guarded(logger: Any, level: Any) -> Any:
    """
    In GUARDED mode, return a copy of a logger or adapter that creates an extra record at `level`, or None to skip it.
    """
    base, raising = _base_of(logger), copy_context()
    raising.run(extra_records.set, ExtraRecords.RAISING)
    if not raising.run(logger.isEnabledFor, level):
        return None
    if not _is_unrequested_extra(base, level):
        return _copy_of(logger, isEnabledFor=lambda level: True, handle=base.handle)
    if not _is_users(logger, sys._getframe(1)):
        return None
    return _copy_of(logger, isEnabledFor=lambda level: True, callHandlers=functools.partial(_show, base))


def _show(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Pass a record to the logger's handlers, like the original `callHandlers`. They all write to the server's log."""
    for handler in [*_handlers_of(logger)] or filter(None, [logging.lastResort]):
        if record.levelno >= handler.level:
            handler.handle(record)


@contextlib.contextmanager
def _dropping_errors(logger: Any) -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:
        # The frame with the `with` has no source of its own. Show its caller instead, which has the faulty call.
        step = cast(Any, error.__traceback__).tb_next
        caller = step.tb_frame.f_back or step.tb_frame
        _report(logger.name, error.with_traceback(TracebackType(step.tb_next, caller, caller.f_lasti, caller.f_lineno)))


def _report(name: str, error: BaseException) -> None:
    """Warn that a record was dropped because it raised `error`, once per logger and exception class."""
    if (name, type(error)) not in _reported:
        _reported.add((name, type(error)))
        _log.warn(
            "a record of the logger {name} was dropped, since it raised an exception; correct that call\n{traceback}",
            name=name,
            traceback=traceback_of(error),
        )

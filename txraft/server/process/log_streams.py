"""
Ensures that each line appears exactly once in the server's log, whatever the program does with stdout and stderr.

A logging handler that is created before `twistd` starts its log holds the original stream, which a daemon replaces with
/dev/null. And an observer that the program adds to Twisted's log duplicates each event, endlessly if its stream is
redirected to that log.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import IO, Any

from twisted import logger
from twisted.logger import ILogObserver, Logger, LoggingFile, LogLevel, LogPublisher, globalLogBeginner
from twisted.python import log

from txraft.server.process import outlets

_COPIERS = {
    id(each.__code__)
    for each in (logger.FileLogObserver.__call__, logger.STDLibLogObserver.__call__, log.FileLogObserver.emit)
}
"""The code objects of Twisted's observers that write out every event. Stored by id, because comparing them is slow."""
_PUBLISH = LogPublisher.__call__.__code__

_captured: dict[int, LoggingFile] = {}
"""The log-backed files that replace a daemon's stdout and stderr, by the id of each original stream's buffer."""


def is_log_open() -> bool:
    """Return whether `twistd` or the program has started Twisted's log."""
    # Twisted has no public API for this.
    return globalLogBeginner._temporaryObserver is None


def is_copy(by_any_observer: bool = False) -> bool:
    """
    Return whether the current write comes from a log observer that is duplicating an event of the server's log.

    This inspects the call stack.

    :param by_any_observer: also count the program's own observers, although they may write something new.
    """
    frame: FrameType | None = sys._getframe()
    is_copier = by_any_observer
    while frame is not None:
        is_copier = is_copier or id(frame.f_code) in _COPIERS
        if is_copier and frame.f_code is _PUBLISH and frame.f_locals["self"] is logger.globalLogPublisher:
            return True
        frame = frame.f_back
    return False


def without_copies(write: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a `write` method so that it drops writes that duplicate a log event. See `is_copy`."""
    return lambda *arguments: None if is_copy() else write(*arguments)


def stdout_for_log() -> IO[str]:
    """Return the stream for logging to stdout. If the program already logs there, suppress its duplicate lines."""
    if not is_log_open():
        return sys.stdout
    file = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    outlets.protect(file)
    streams: list[Any] = [sys.__stdout__, sys.__stderr__]
    for stream in streams:
        with suppress(AttributeError, OSError, ValueError):
            # A log on a separate stderr is a legitimate second destination, unless it has also taken over `print`.
            if isinstance(sys.stdout, LoggingFile) or os.path.sameopenfile(stream.fileno(), 1):
                _divert(stream, without_copies(stream.buffer.write))
    return file


def capture_streams(observer: ILogObserver) -> None:
    """In a daemon, redirect writes to the original stdout and stderr into the server's log."""
    for name, level in (("stdout", LogLevel.info), ("stderr", LogLevel.error)):
        # Bypass the program's observers, which might write to these streams again. A publisher catches errors.
        file = LoggingFile(Logger(name, observer=LogPublisher(observer)), level)
        with suppress(AttributeError, OSError, ValueError):
            _capture(getattr(sys, f"__{name}__"), file)


def _capture(stream: Any, file: LoggingFile) -> None:
    def write(data: bytes) -> int:
        if not is_copy(by_any_observer=True):
            file.write(bytes(data).decode(stream.encoding, "backslashreplace"))
        return len(data)

    _captured[id(stream.buffer)] = file
    _divert(stream, write)


def _divert(stream: Any, write: Callable[[bytes], object]) -> None:
    """Redirect a text stream in place by patching its buffer, since an observer may have saved the stream's `write`."""
    stream.buffer.write = write
    stream.reconfigure(write_through=True)


def observer_behind(stream: object) -> ILogObserver | None:
    """Return the Twisted log observer to which `stream` is redirected; None if it is an ordinary stream."""
    file = _captured.get(id(getattr(stream, "buffer", None)), stream)
    return file.log.observer if isinstance(file, LoggingFile) else None

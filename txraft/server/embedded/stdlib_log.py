"""Forwards an embedded server's log to Python's `logging`, unless the program has set up Twisted's logging."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

from twisted.logger import LogEvent, formatEvent, globalLogBeginner, globalLogPublisher

from txraft.util.patches import SharedPatch

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warn": logging.WARNING, "error": logging.ERROR}


@SharedPatch
def forward_log() -> Iterator[None]:
    """Forward the Twisted log events of `txraft.*` to the `logging` loggers of the same names, until undone."""
    globalLogPublisher.addObserver(_forward)  # type: ignore[arg-type]
    yield
    globalLogPublisher.removeObserver(_forward)  # type: ignore[arg-type]


def _forward(event: LogEvent) -> None:
    name = event.get("log_namespace", "")
    if not name.startswith("txraft.") or _has_other_observers():
        return
    logger, level = logging.getLogger(name), _LEVELS.get(event["log_level"].name, logging.CRITICAL)
    if logger.isEnabledFor(level):
        failure: Any = event.get("log_failure")
        error: Any = failure and (failure.type, failure.value, failure.getTracebackObject())
        logger.log(level, "%s", formatEvent(event), exc_info=error)


def _has_other_observers() -> bool:
    # Twisted has no public API for this. Until logging starts, a temporary observer buffers the events.
    temporary = globalLogBeginner._temporaryObserver
    observers: list[Any] = globalLogPublisher._observers
    return temporary is None or any(each not in (temporary, _forward) for each in observers)

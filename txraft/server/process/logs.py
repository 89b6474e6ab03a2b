"""Formats the log of a server under `twistd`: as text or as JSON lines, and without Twisted's routine messages."""

from __future__ import annotations

import datetime
import json
import os
import re
import sys
from functools import partial
from typing import IO, Any

from twisted.logger import (
    FileLogObserver,
    ILogObserver,
    LegacyLogObserverWrapper,
    LogEvent,
    LogLevel,
    formatEvent,
    formatEventAsClassicLogText,
)

from txraft.server.process.outlets import outlet_for
from txraft.server.process.user_logging import MAX_EXCEPTION_TEXT
from txraft.util.replay import MARK, replay
from txraft.util.tracebacks import traceback_of

_NOISE = re.compile(
    r".* starting on \S+|\((TCP|TLS|UNIX) Port .* Closed\)|(Starting|Stopping) factory .*|twistd .* starting up\."
    r"|reactor class: .*|Starting reactor\.\.\.|Main loop terminated\."
    # The server's user seldom owns the installation. Twisted finds the same plugins without its cache.
    r"|Unable to write to plugin cache .*"
)
"""Twisted's routine messages, which are dropped. Those about ports are redundant, since the server logs its ports."""

_FIELDS = ("verdict", "problems")
"""Keys of an event that become fields of its JSON line."""

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""
Characters to escape, because they could start or rewrite a log line, or because UTF-8 can't encode them.

A newline isn't escaped, but is followed by a tab.
"""

_PRIORITIES = {"debug": 7, "info": 6, "warn": 4, "error": 3, "critical": 2}
_JOURNAL_LINE_BYTES = 48_000
"""
The maximum line length for journald, which splits at 48 KiB and could then parse a user's text as a priority prefix.
"""


def observer(file: IO[Any], log_format: str, server_id: str) -> ILogObserver:
    """Return the observer that writes to `file`. `log_format` is "text" or "json"."""
    is_journal = _is_journal(file)

    def line(event: LogEvent) -> str | None:
        if _is_noise(event):
            return None
        text = json_line(event, server_id) if log_format == "json" else _text_lines(event)
        return _with_priority(text, event.get("log_level", LogLevel.info)) if text and is_journal else text

    return FileLogObserver(file, line)


def syslog_observer(prefix: str) -> ILogObserver:
    """Return the observer for `twistd --syslog`. Twisted's own knows only two severities: information and alert."""
    from twisted.python.syslog import SyslogObserver

    syslog, outlet = SyslogObserver(prefix), outlet_for("syslog", "syslog")

    def emit(event: LogEvent) -> None:
        if not _is_noise(event):
            priority = _PRIORITIES[event.get("log_level", LogLevel.info).name]
            name = _escaped(str(event.get("log_system") or event.get("log_namespace") or "-"))
            line = {"syslogPriority": priority, **event, "system": name, "message": [_escaped(_text(event))]}
            outlet.call(partial(syslog.emit, line))

    return LegacyLogObserverWrapper(emit)  # type: ignore[arg-type]


def for_stderr(text: str, level: Any = LogLevel.error) -> str:
    """Format a message for stderr before the log is open, adding a priority prefix if stderr is the systemd journal."""
    return _with_priority(text, level).removesuffix("\n") if _is_journal(sys.stderr) else text


def _is_journal(file: IO[Any]) -> bool:
    """Return whether `file` is connected to the systemd journal. `JOURNAL_STREAM` alone may merely be inherited."""
    try:
        status = os.fstat(file.fileno())
    except (OSError, ValueError):
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def _with_priority(text: str, level: Any) -> str:
    """Begin each line with the prefix from which journald takes its priority."""
    prefix, width = f"<{_PRIORITIES[level.name]}>", _JOURNAL_LINE_BYTES // (1 if text.isascii() else 4)
    return "".join(
        prefix + ("\t" if at else "") + line[at : at + width] + "\n"
        for line in text.split("\n")
        for at in range(0, len(line), width)
    )


def _text_lines(event: LogEvent) -> str:
    head = {name: event[name] for name in ("log_time", "log_system", "log_namespace", "log_level") if name in event}
    return _escaped(formatEventAsClassicLogText(head | {"log_format": "{text}", "text": _text(event)}) or "")


def _text(event: LogEvent) -> str:
    text = "\n".join(filter(None, _message_and_traceback(event)))
    return MARK + text if text and _is_replayed(event) else text


def _escaped(text: str) -> str:
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


def _message_and_traceback(event: LogEvent) -> tuple[str, str]:
    """
    Split a log event into its message and its traceback.

    The traceback comes from the event's `Failure` or from its `traceback` key. In the latter case, the message also
    ends with the traceback, so that any observer shows it.
    """
    message, failure = formatEvent(event), event.get("log_failure")
    if failure is None:
        rest = message.removesuffix(f"\n{event.get('traceback') or ''}")
        return rest, message[len(rest) + 1 :]
    if getattr(failure.value, "__traceback__", None) is None:
        return message, failure.getTraceback()
    # Twisted's own format omits chained exceptions.
    return message, traceback_of(failure.value, limit=MAX_EXCEPTION_TEXT)


def _is_replayed(event: LogEvent) -> bool:
    """
    Return whether to mark a log event as coming from a replay.

    txraft's own progress messages, such as the active version, aren't marked, since they are new information.
    """
    is_progress = event.get("log_level") is LogLevel.info and event.get("log_namespace", "").startswith("txraft.")
    return replay.is_on and not is_progress


def _is_noise(event: LogEvent) -> bool:
    namespace = event.get("log_namespace", "")
    is_of_twisted = namespace == "log_legacy" or namespace.startswith("twisted.")
    return is_of_twisted and event.get("log_level") is LogLevel.info and bool(_NOISE.fullmatch(formatEvent(event)))


def json_line(event: LogEvent, server_id: str) -> str:
    """Return an event as one line of JSON. docs/monitoring.md lists the fields."""
    time = datetime.datetime.fromtimestamp(event["log_time"], datetime.UTC)
    level = event.get("log_level", LogLevel.info).name
    message, traceback = _message_and_traceback(event)
    fields = {
        "time": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "level": "warning" if level == "warn" else level,
        "server": server_id,
        "logger": event.get("log_namespace", ""),
        "message": message,
    }
    fields |= {name: event[name] for name in _FIELDS if name in event}
    if traceback:
        fields["traceback"] = traceback
    if _is_replayed(event):
        fields["replay"] = True
    return json.dumps(fields, default=str) + "\n"

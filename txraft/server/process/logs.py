"""How a server in `twistd` writes its log: as text or as JSON lines, and without Twisted's routine messages."""

from __future__ import annotations

import datetime
import json
import re
from typing import IO, Any

from twisted.logger import (
    FileLogObserver,
    ILogObserver,
    LogEvent,
    LogLevel,
    formatEvent,
    formatEventAsClassicLogText,
)

_NOISE = re.compile(
    r".* starting on \S+|\((TCP|TLS|UNIX) Port .* Closed\)|(Starting|Stopping) factory .*|twistd .* starting up\."
    r"|reactor class: .*|Main loop terminated\."
)
"""Twisted's routine messages. Those about ports aren't needed, since the server logs its ports at the start."""

_FIELDS = ("verdict", "problems")
"""Keys of an event that become fields of its JSON line."""


def observer(file: IO[Any], log_format: str, server_id: str) -> ILogObserver:
    """Return the observer that writes to `file`. `log_format` is "text" or "json"."""

    def line(event: LogEvent) -> str | None:
        if _is_noise(event):
            return None
        return json_line(event, server_id) if log_format == "json" else formatEventAsClassicLogText(event)

    return FileLogObserver(file, line)


def _is_noise(event: LogEvent) -> bool:
    namespace = event.get("log_namespace", "")
    is_of_twisted = namespace == "log_legacy" or namespace.startswith("twisted.")
    return is_of_twisted and event.get("log_level") is LogLevel.info and bool(_NOISE.fullmatch(formatEvent(event)))


def json_line(event: LogEvent, server_id: str) -> str:
    """Return an event as one line of JSON. docs/monitoring.md lists the fields."""
    time = datetime.datetime.fromtimestamp(event["log_time"], datetime.UTC)
    level = event.get("log_level", LogLevel.info).name
    fields = {
        "time": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "level": "warning" if level == "warn" else level,
        "server": server_id,
        "logger": event.get("log_namespace", ""),
        "message": formatEvent(event),
    }
    fields |= {name: event[name] for name in _FIELDS if name in event}
    if "log_failure" in event:
        fields["traceback"] = event["log_failure"].getTraceback()
    return json.dumps(fields, default=str) + "\n"

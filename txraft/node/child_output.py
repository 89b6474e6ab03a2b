"""
Relays a forked child's printed and logged output to the server process, which prints or logs it.

The child can't run the program's log handlers itself. It doesn't have their files, sockets and threads, and it must not
rotate a file that the server is writing.
"""

from __future__ import annotations

import contextlib
import io
import json
import logging
import sys
from collections.abc import Callable
from typing import Any

from twisted.logger import LogEvent, Logger, LogLevel, formatEvent, globalLogPublisher

MAX_MESSAGES = 10_000
"""
The maximum number of messages that user code may print or log in one child.

Otherwise, printing a line for each row of a table would keep the server busy.
"""

_log = Logger()


class Capture:
    """Permanently redirects this process's `print`, Python `logging` and Twisted log output to `send`."""

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send
        self._count = 0
        # Keep the old streams alive. Freeing them would flush them, which could deadlock on a lock that one of the
        # parent's threads held during the fork.
        self._old = sys.stdout, sys.stderr
        self._lines = [_Lines(1, self._pass), _Lines(2, self._pass)]
        sys.stdout, sys.stderr = self._streams = [
            io.TextIOWrapper(each, "utf-8", "backslashreplace", write_through=True) for each in self._lines
        ]
        logging.Logger.callHandlers = self._pass_record  # type: ignore[method-assign, assignment]
        # Twisted has no public way to list its observers.
        globalLogPublisher._observers = [self._pass_event]  # type: ignore[list-item]

    def close(self) -> None:
        """Send what was printed without a final newline."""
        for each in self._lines:
            if each.rest:
                each.write(b"\n")

    def _pass(self, kind: str, content: object, is_limited: bool = True) -> None:
        self._count += is_limited
        if not is_limited or self._count <= MAX_MESSAGES:
            self._send(json.dumps([kind, content], default=str, skipkeys=True).encode())
        elif self._count == MAX_MESSAGES + 1:
            _log.warn(
                "a child process has printed or logged {count} times; its further output is discarded",
                count=MAX_MESSAGES,
            )

    def _pass_record(self, record: logging.LogRecord) -> None:
        try:
            # Keep a dict message as it is, because a JSON formatter may expect one.
            message = record.msg if type(record.msg) is dict and not record.args else record.getMessage()
            traceback = logging.Formatter().formatException(record.exc_info) if record.exc_info else record.exc_text
            self._pass("record", vars(record) | {"msg": message, "args": None, "exc_info": None, "exc_text": traceback})
        except Exception:
            logging.Handler().handleError(record)

    def _pass_event(self, event: LogEvent) -> None:
        name = event.get("log_namespace", "")
        text = formatEvent(event)
        traceback = event.get("traceback", "")
        if "log_failure" in event:
            traceback = event["log_failure"].getTraceback()
            text += f"\n{traceback}"
        self._pass("event", [name, event["log_level"].name, text, traceback], not name.startswith("txraft."))


class _Lines(io.RawIOBase):
    """A child's stdout or stderr. It sends only whole lines, so that they don't mix with the server's output."""

    def __init__(self, descriptor: int, send: Callable[[str, str], None]) -> None:
        self.name = "stdout" if descriptor == 1 else "stderr"
        self.rest = bytearray()
        self._descriptor = descriptor
        self._send = send

    def fileno(self) -> int:
        return self._descriptor

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        *ends, rest = bytes(data).split(b"\n")
        for end in ends:
            line = self.rest + end
            self.rest = bytearray()
            self._send(self.name, line.decode(errors="backslashreplace"))
        self.rest += rest
        return len(data)


def deliver(message: bytes) -> None:
    """In the server, print or log the output that a forked child has sent through `Capture`."""
    # A closed stdout or a broken log handler must not fail the child's job.
    with contextlib.suppress(Exception):
        kind, content = json.loads(message)
        if kind == "record":
            logging.getLogger(content["name"]).callHandlers(logging.makeLogRecord(content | {"args": ()}))
        elif kind == "event":
            name, level, text, traceback = content
            Logger(name).emit(LogLevel.levelWithName(level), "{text}", text=text, traceback=traceback)
        else:
            print(content, file=getattr(sys, kind), flush=True)

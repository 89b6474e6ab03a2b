"""The log of a server in `twistd`, as text and as JSON lines."""

from __future__ import annotations

import io
import json

from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.server.process import logs


def test_each_event_is_one_line_of_json_whatever_its_text():
    file = io.BytesIO()
    log = Logger("txraft.x", observer=logs.observer(file, "json", "a:1"))
    log.warn("{text}", text='two\nlines " \udcff', verdict="degraded", password="secret")
    log.failure("it failed", Failure(ValueError("why")))
    first, second = map(json.loads, file.getvalue().splitlines())
    assert first.pop("time").endswith("Z")
    message = 'two\nlines " \udcff'
    assert first == {
        "level": "warning",
        "server": "a:1",
        "logger": "txraft.x",
        "message": message,
        "verdict": "degraded",
    }
    assert second["level"] == "critical" and "ValueError: why" in second["traceback"]


def test_only_twisted_s_talk_about_itself_is_left_out():
    file = io.StringIO()
    observer = logs.observer(file, "text", "a:1")
    for namespace in ("log_legacy", "txraft.x"):
        for text in ("KeyValueFactory starting on 8877", "(TCP Port 8877 Closed)", "hello"):
            Logger(namespace, observer=observer).info(text)
    assert [line.partition("] ")[2] for line in file.getvalue().splitlines()] == [
        "hello",
        "KeyValueFactory starting on 8877",
        "(TCP Port 8877 Closed)",
        "hello",
    ]

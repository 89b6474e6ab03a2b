"""The log of a server in `twistd`, as text and as JSON lines."""

from __future__ import annotations

import io
import json
import os
import sys

import pytest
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


def test_a_users_text_begins_no_line_and_controls_no_terminal():
    file = io.BytesIO()
    Logger("bank", observer=logs.observer(file, "text", "")).info("{text}", text="ä{x}\r\x1b[2J\u2028\udcff\nnext")
    assert file.getvalue().decode().partition(" ")[2] == "[bank#info] ä{x}\\r\\x1b[2J\\u2028\\udcff\n\tnext\n"


def test_a_failure_has_its_causes():
    file = io.StringIO()
    with Logger(observer=logs.observer(file, "text", "")).failuresHandled("a timer has failed"):
        raise ValueError("outer") from KeyError("inner")
    assert "\tKeyError: 'inner'\n" in file.getvalue() and file.getvalue().endswith("\tValueError: outer\n")


@pytest.mark.parametrize("is_journal", [True, False])
@pytest.mark.parametrize(("log_format", "priorities"), [("text", "64433"), ("json", "6433")])
def test_only_the_journal_gets_a_priority_on_each_line(tmp_path, monkeypatch, is_journal, log_format, priorities):
    with open(tmp_path / "out", "w") as file, monkeypatch.context() as patch:
        status = os.stat(file.name if is_journal else tmp_path)
        patch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        patch.setattr(sys, "stderr", file)
        log = Logger(observer=logs.observer(file, log_format, ""))
        log.info("one")
        log.warn("two\n<0>lines")
        log.error("<0>" * 20_000)
        assert logs.for_stderr("a\nb") == ("<3>a\n<3>b" if is_journal else "a\nb")
    lines = (tmp_path / "out").read_text().splitlines()
    assert "".join(line[1] for line in lines if line[0] == "<") == (priorities if is_journal else "")

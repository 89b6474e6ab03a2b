"""Records that only txraft has enabled. Python's own `logging` says what each call must do."""

import io
import logging
import sys
from contextvars import copy_context
from logging.handlers import BufferingHandler

import pytest
from twisted.logger import capturedLogs, formatEvent

from txraft.util import log_levels
from txraft.util.extra_records import ExtraRecords, extra_records


@pytest.fixture
def log(monkeypatch):
    """A logger below a new root. The patches of `logging` end with the test."""
    for name in ("getEffectiveLevel", "isEnabledFor", "debug", "info", "log"):
        monkeypatch.setattr(logging.Logger, name, vars(logging.Logger)[name])
    monkeypatch.setattr(logging.LoggerAdapter, "log", logging.LoggerAdapter.log)
    monkeypatch.setattr(logging, "basicConfig", logging.basicConfig)
    monkeypatch.setattr(logging, "_is_internal_frame", logging._is_internal_frame)
    monkeypatch.setenv(log_levels._ADOPTED, "1")
    monkeypatch.setattr(logging, "lastResort", BufferingHandler(100))
    monkeypatch.setattr(logging, "root", logging.RootLogger(logging.WARNING))
    monkeypatch.setattr(logging.Logger, "manager", logging.Manager(logging.root))
    monkeypatch.setattr(log_levels, "_reported", set())
    return logging.getLogger("bank")


def enable():
    # pytest adds its handlers after the fixtures.
    logging.root.handlers.clear()
    log_levels.enable_extra_records()


class Broken(logging.LoggerAdapter):
    def process(self, msg, kwargs):
        raise ValueError(kwargs)


CALLS = {
    "key": lambda log: log.info("a", extra={"name": 1}),
    "root": lambda log: logging.info("a", extra={"name": 1}),
    "level": lambda log: log.log(level=25, msg="a", extra=1),
    "keyword": lambda log: log.info("a", logger=1),
    "filter": lambda log: log.addFilter(lambda record: sys.exit(1)) or log.info("a"),
    "adapter": lambda log: logging.LoggerAdapter(log, {"name": 1}).info("a"),
    "process": lambda log: logging.LoggerAdapter(Broken(log)).info("a"),
    "isEnabledFor": lambda log: log.isEnabledFor(logging.INFO),
    "getEffectiveLevel": lambda log: log.getEffectiveLevel(),
    "no message": lambda log: log.info(),
    "warning": lambda log: log.log(logging.WARNING, "a", extra={"name": 1}),
    "debug": lambda log: log.debug("a", extra={"name": 1}),
}


def outcome(call, log, mode=ExtraRecords.GUARDED):
    context = copy_context()
    context.run(extra_records.set, mode)
    try:
        return context.run(call, log)
    except (Exception, SystemExit) as error:
        return repr(error)


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_call_ends_as_with_info_off_except_in_entries_of_0_6(log, call):
    logging.root.setLevel(logging.INFO)
    on = outcome(call, log)
    logging.root.setLevel(logging.WARNING)
    off = outcome(call, log)
    enable()
    modes = ExtraRecords.RAISING, ExtraRecords.OFF, ExtraRecords.GUARDED, ExtraRecords.RAISING
    assert [outcome(call, log, mode) for mode in modes] == [on, off, off, on]
    logging.root.setLevel(logging.INFO)
    assert outcome(call, log) == on


def test_each_record_is_made_once_and_names_its_caller(log):
    enable()
    for each in (log, logging, logging.LoggerAdapter(logging.LoggerAdapter(log))):
        each.info("i")
        each.warning("w")
    outcome(lambda log: log.info("of 0.5"), log, ExtraRecords.OFF)
    here = sys._getframe().f_code.co_name
    assert [(each.msg, each.funcName) for each in logging.lastResort.buffer] == [("i", here), ("w", here)] * 3


def test_a_dropped_record_is_reported_once(log):
    enable()
    with capturedLogs() as events:
        CALLS["key"](log), CALLS["key"](log)
    [text] = map(formatEvent, events)
    assert "logger bank" in text and "overwrite 'name'" in text


def test_the_implicit_handler_can_be_customized(log):
    enable()
    logging.info("importing")
    [handler] = logging.getLogger().handlers
    handler.setStream(stream := io.StringIO())
    log.warning("a")
    handler.setFormatter(logging.Formatter("<%(message)s>"))
    log.warning("b")
    log.info("the program has not enabled this")
    assert stream.getvalue() == "WARNING:bank:a\n<b>\n"


def test_a_basic_config_that_python_would_ignore_works_but_fails_only_entries_of_0_6(log):
    enable()
    logging.info("importing")
    logging.basicConfig(level="DEBUG", stream=(stream := io.StringIO()))
    log.debug("a")
    assert stream.getvalue() == "DEBUG:bank:a\n"
    assert outcome(CALLS["debug"], log) is None
    assert "KeyError" in outcome(CALLS["debug"], log, ExtraRecords.RAISING)


@pytest.mark.parametrize("mode", ExtraRecords)
def test_a_subclass_gets_only_the_callers_keywords(log, mode):
    class Tagged(logging.Logger):
        def _log(self, level, msg, args):
            super()._log(level, f"[bank] {msg}", args)

    log.__class__ = Tagged
    enable()
    assert outcome(lambda log: log.info("i") or log.log(logging.WARNING, "w"), log, mode) is None
    assert len(logging.lastResort.buffer) == (1 if mode is ExtraRecords.OFF else 2)

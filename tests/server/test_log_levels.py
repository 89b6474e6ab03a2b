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
    monkeypatch.setenv(log_levels._ADOPTED, "1")
    monkeypatch.setattr(logging, "lastResort", BufferingHandler(100))
    monkeypatch.setattr(logging, "root", logging.RootLogger(logging.WARNING))
    monkeypatch.setattr(logging.Logger, "manager", logging.Manager(logging.root))
    monkeypatch.setattr(log_levels, "_reported", set())
    return logging.getLogger("bank")


def enable(is_users=True):
    # pytest adds its handlers after the fixtures.
    logging.root.handlers.clear()
    log_levels.enable_extra_records(lambda logger, frame: is_users)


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


@pytest.mark.parametrize("is_users", [True, False], ids=["user", "library"])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_call_ends_as_with_info_off_except_in_entries_of_0_6(log, call, is_users):
    logging.root.setLevel(logging.INFO)
    on = outcome(call, log)
    logging.root.setLevel(logging.WARNING)
    off = outcome(call, log)
    enable(is_users)
    modes = ExtraRecords.RAISING, ExtraRecords.OFF, ExtraRecords.GUARDED, ExtraRecords.RAISING
    assert [outcome(call, log, mode) for mode in modes] == [on, off, off, on]
    logging.root.setLevel(logging.INFO)
    assert outcome(call, log) == on


def test_each_record_is_made_once_and_names_its_caller(log):
    enable()
    for each in (log, logging, logging.LoggerAdapter(logging.LoggerAdapter(log))):
        each.info("i")
        each.warning("w")
        each.log(logging.ERROR, "e")
    outcome(lambda log: log.info("of 0.5"), log, ExtraRecords.OFF)
    here = sys._getframe().f_code.co_name
    assert [(each.msg, each.funcName) for each in logging.lastResort.buffer] == [(each, here) for each in "iwe" * 3]


def test_a_dropped_record_is_reported_once(log):
    enable()
    with capturedLogs() as events:
        CALLS["key"](log), CALLS["key"](log)
    [text] = map(formatEvent, events)
    assert "logger bank" in text and "overwrite 'name'" in text
    assert 'log.info("a", extra={"name": 1})' in text


@pytest.mark.parametrize("mode", [ExtraRecords.GUARDED, ExtraRecords.RAISING])
@pytest.mark.parametrize("is_users", [True, False], ids=["user", "library"])
def test_an_extra_record_reaches_only_the_servers_log_and_only_if_it_is_the_users(log, monkeypatch, mode, is_users):
    collected = []
    monkeypatch.setattr(logging.Logger, "callHandlers", lambda logger, record: collected.append(record.msg))
    enable(is_users)
    for each in (log, logging, logging.LoggerAdapter(logging.LoggerAdapter(log))):
        assert outcome(lambda log: log.info("i") or log.log(25, "n") or log.log(30, "w"), each, mode) is None
    log.setLevel(logging.INFO)
    outcome(lambda log: log.info("enabled"), log, mode)
    assert collected == ["w", "w", "w", "enabled"]
    assert [each.msg for each in logging.lastResort.buffer] == (["i", "n"] * 3 if is_users else [])


@pytest.mark.parametrize("place", ["logger", "implicit handler"])
def test_a_filter_decides_on_an_extra_record(log, place):
    enable()
    logging.debug("importing")
    (log if place == "logger" else logging.root.handlers[0]).addFilter(lambda record: record.msg != "secret")
    log.info("secret")
    log.info("public")
    assert [record.msg for record in logging.lastResort.buffer] == ["public"]


def test_a_level_on_the_implicit_handler_holds(log):
    enable()
    logging.debug("importing")
    logging.root.handlers[0].setLevel(logging.WARNING)
    log.info("i")
    assert logging.lastResort.buffer == []


def test_no_record_of_a_library_is_made(log):
    enable(is_users=False)
    with capturedLogs() as events:
        CALLS["key"](log), CALLS["process"](log)
    assert events == []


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

"""Patches that several servers share."""

import logging
import warnings

import pytest

from txraft.server.process.user_logging import mark_replays
from txraft.util.patches import SharedPatch, without_warnings


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_the_last_release_removes_a_patch_and_a_repeated_one_does_nothing(order):
    installed = []

    @SharedPatch
    def patch(name):
        installed.append(name)
        yield
        installed.remove(name)

    releases = [patch("a"), patch("a"), patch("b")]
    first, last = (releases[at] for at in order)
    first(), first()
    assert installed == ["a", "b"]
    last()
    assert installed == ["b"]
    patch("a"), last()
    assert installed == ["b", "a"]


def test_a_record_factory_on_top_of_ours_stays(monkeypatch):
    monkeypatch.setattr(logging, "_logRecordFactory", logging.LogRecord)
    release, ours = mark_replays(), logging.getLogRecordFactory()
    logging.setLogRecordFactory(theirs := lambda *arguments: ours(*arguments))
    release()
    assert logging.getLogRecordFactory() is theirs
    assert not hasattr(logging.makeLogRecord({}), "txraft_replay")


def test_no_filter_stays_if_another_thread_catches_warnings_meanwhile():
    warnings.simplefilter("error")
    before, other = warnings.filters[:], warnings.catch_warnings()
    with without_warnings():
        warnings.warn("ignored", stacklevel=1)
        other.__enter__()
    other.__exit__()
    assert warnings.filters == before

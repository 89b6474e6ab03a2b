"""Options and fixtures for all tests."""

from __future__ import annotations

from txraft.util.system import IS_WINDOWS, needs_wsl

# Before the other imports, some of which fail on Windows.
if IS_WINDOWS:
    raise SystemExit(needs_wsl("txraft's own test suite"))

import contextlib
import gc
import os
import pathlib
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Generator, Iterator

import hypothesis
import pytest
from twisted.logger import LogEvent, globalLogPublisher

from tests.rig.coverage.watch import observe_simulations
from tests.support import warm_starts
from tests.support.processes import ROOT
from tests.support.projects import Project
from tests.support.readme import Shell, make_shell

pytest_plugins = ["tests.rig.tiers"]

COLD = ("test_readme", "test_tutorial", "test_tap", "test_user_logging")
"""Files whose names begin so test the README, the start or imports, and get the mark `cold`."""


def pytest_configure(config: pytest.Config) -> None:
    observe_simulations()
    # Otherwise, each of hundreds of servers compiles txraft anew.
    sys.dont_write_bytecode = False
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # A shell starts a background job with SIGINT ignored. The processes of tests would inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # Tests with many connections need Linux's default of open files. That of macOS is 256.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < 1024 <= hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))
    # The profile "ci" is seeded, and judges no times. So `pytest` doesn't fail by chance, or on a busy host.
    hypothesis.settings.register_profile("quick", hypothesis.settings.get_profile("ci"), max_examples=30)
    hypothesis.settings.load_profile(config.getoption("--hypothesis-profile") or "quick")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect the tests without the garbage collector, which would take up to a quarter of that time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the marks that follow from a file's name or from another mark, so that none can be forgotten."""
    if item.get_closest_marker("alone"):
        item.add_marker("full")
    if item.path.name.startswith(COLD):
        item.add_marker("cold")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Let a test and its fixtures fork their Python processes from preloaded parents."""
    with pytest.MonkeyPatch.context() as patch:
        if not item.get_closest_marker("cold"):
            patch.setattr(subprocess, "Popen", warm_starts.Popen)
        return (yield)


def pytest_sessionfinish() -> None:
    warm_starts.POOL.close()


@pytest.fixture(autouse=True)
def no_addresses_of_earlier_tests() -> None:
    """A process keeps the last addresses of a name for ever, and tests give the same names different ones."""
    if lookups := sys.modules.get("txraft.net.lookups"):
        lookups._last_good.clear()


@pytest.fixture(autouse=True)
def no_deferred_ends_in_an_error_that_nobody_handled() -> Iterator[None]:
    """T06: such an error is a pipeline that is stuck, silently. trial's own tests find theirs in the same way."""
    unhandled: list[object] = []

    def observe(event: LogEvent) -> None:
        if "Unhandled error in Deferred" in str(event.get("log_format")):
            unhandled.append(event.get("log_failure") or event.get("debugInfo"))

    globalLogPublisher.addObserver(observe)
    try:
        yield
    finally:
        globalLogPublisher.removeObserver(observe)
    assert not unhandled, unhandled


@pytest.fixture
def logged() -> Iterator[list[LogEvent]]:
    """All log events since the test began."""
    events: list[LogEvent] = []
    globalLogPublisher.addObserver(events.append)
    yield events
    globalLogPublisher.removeObserver(events.append)


@pytest.fixture
def shell(tmp_path: pathlib.Path) -> Shell:
    """Carries out the lines of README.md, in a directory that has raft.conf."""
    shutil.copy(ROOT / "raft.conf", tmp_path)
    return make_shell(tmp_path)


@pytest.fixture
def project(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    """A user's project, whose modules are forgotten after the test."""
    made = Project(tmp_path, monkeypatch)
    yield made
    made.forget()


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    """What a test has started, and is stopped at its end."""
    with contextlib.ExitStack() as stack:
        yield stack

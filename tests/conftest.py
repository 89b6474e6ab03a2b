"""Options and fixtures for all tests."""

from __future__ import annotations

from txraft.util.system import IS_WINDOWS, needs_wsl

# Before the other imports, some of which fail on Windows.
if IS_WINDOWS:
    raise SystemExit(needs_wsl("txraft's own test suite"))

import collections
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
from typing import Any

import hypothesis
import pytest
from twisted.logger import LogEvent, globalLogPublisher

from tests.rig import slow, tiers
from tests.rig.coverage.watch import observe_simulations
from tests.support import warm_starts
from tests.support.processes import ROOT
from tests.support.projects import Project
from tests.support.readme import Shell, make_shell

LEFT_OUT = pytest.StashKey[dict[str, int]]()
HINTS = {
    "slow": "`pytest --slow` runs them, too.",
    "long": "`pytest --long` runs everything; `make all` and `make soak` share them.",
}
COLD = ("test_readme", "test_tutorial", "test_tap", "test_user_logging")
"""Files whose names begin so test the README, the start or imports, and get the mark `cold`."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slow", action="store_true", help="also run the tests that tests/slow.txt lists")
    parser.addoption("--long", action="store_true", help="also run those, and the tests that are marked `long`")
    explained = "; ".join(f"{name}: {text}" for name, text in tiers.TIERS.items())
    parser.addoption("--tier", action="append", choices=tiers.TIERS, help=f"run only these tests. {explained}")
    parser.addoption("--subject", action="append", choices=tiers.SUBJECTS, help="run its quick, slow and process tests")


def pytest_configure(config: pytest.Config) -> None:
    observe_simulations()
    paths = config.option.file_or_dir
    if subjects := config.getoption("--subject"):
        config.args = paths + [f"{config.rootpath}/tests/{each}" for name in subjects for each in tiers.SUBJECTS[name]]
        config.option.tier = config.option.tier or ["quick", "gate", "nightly"]
    elif config.option.tier == ["seeds"] and not paths:
        config.args = [str(path) for each in tiers.SEEDS if (path := config.rootpath / each).exists()]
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
    if config.getoption("--long"):
        # The tests of storage then look at more of the disks that a crash can leave; see storage_steps.
        os.environ.setdefault("TXRAFT_TEST_STATES", "300")
    else:
        # The profile "ci" is seeded, and judges no times. So `pytest` doesn't fail by chance, or on a busy host.
        hypothesis.settings.register_profile("quick", hypothesis.settings.get_profile("ci"), max_examples=30)
        hypothesis.settings.load_profile("quick")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect the tests without the garbage collector, which would take up to a quarter of that time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the marks that follow from a list or from other marks, so that none can be forgotten."""
    if slow.name_of(item) in tiers.slow_tests():
        item.add_marker("slow")
    if item.get_closest_marker("soak") or item.get_closest_marker("alone"):
        item.add_marker("long")
    if item.get_closest_marker("long") and item.nodeid.startswith(("tests/process/", "tests/releases/")):
        item.add_marker("process")
    if item.get_closest_marker("long"):
        item.user_properties.append(("long", True))
    if item.path.name.startswith(COLD):
        item.add_marker("cold")


def wants_slow(config: pytest.Config) -> bool:
    """Return whether the slow tests run: on request, and whenever the command makes a selection of its own."""
    has_paths = config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    return has_paths or any(config.getoption(name, None) for name in ("slow", "long", "markexpr", "keyword", "lf"))


def queue_of(wanted: list[str], items: list[pytest.Item]) -> list[pytest.Item]:
    """Return the tests of these tiers. Long files come first, so that the workers end together."""
    queue = []
    weights: collections.Counter[pathlib.Path] = collections.Counter()
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if tiers.tier_of(slow.name_of(item), marks) in wanted:
            queue.append(item)
            weights[item.path] += 100 if "long" in marks else 10 if "process" in marks else 1
    return sorted(queue, key=lambda item: -weights[item.path])


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the slow and the long tests, unless they were asked for. Naming a file asks for all of its tests."""
    if wanted := config.getoption("--tier"):
        items[:] = queue_of(wanted, items)
        return
    named = {config.rootpath / argument.partition("::")[0] for argument in config.args}
    counts = config.stash[LEFT_OUT] = {}
    for mark, is_wanted in (("long", config.getoption("--long")), ("slow", wants_slow(config))):
        if not is_wanted:
            left_out = {item: None for item in items if item.get_closest_marker(mark) and item.path not in named}
            items[:] = [item for item in items if item not in left_out]
            config.hook.pytest_deselected(items=list(left_out))
            counts[mark] = len(left_out)
    if hasattr(config, "workeroutput"):
        config.workeroutput["left out"] = counts


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Let a test and its fixtures fork their Python processes from preloaded parents."""
    with pytest.MonkeyPatch.context() as patch:
        if not item.get_closest_marker("cold"):
            patch.setattr(subprocess, "Popen", warm_starts.Popen)
        return (yield)


def pytest_sessionfinish() -> None:
    warm_starts.POOL.close()


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Take the numbers from one of the processes that pytest-xdist starts. Each of them collects all tests."""
    node.config.stash[LEFT_OUT] = getattr(node, "workeroutput", {}).get("left out", {})


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config: pytest.Config) -> None:
    counts = config.stash.get(LEFT_OUT, {})
    for mark, hint in HINTS.items():
        if counts.get(mark) and not hasattr(config, "workerinput"):
            print(f"{counts[mark]} {mark} tests were left out. {hint}")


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

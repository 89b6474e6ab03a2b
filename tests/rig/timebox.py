"""
A plugin for pytest: run the listed tests in their order until the time is up, and record each result for the soak.
"""

from __future__ import annotations

import json
import pathlib
import time
from collections.abc import Generator

import pytest

from tests.rig.soak_results import FAILED, PASSED, SKIPPED, Results


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cases", type=pathlib.Path, help="a JSON file with the ids of tests; --collect-only writes it")
    parser.addoption("--results", type=pathlib.Path, help="the file to which results are appended")
    parser.addoption("--seconds", type=float, help="begin no test later than this after the first one")


def pytest_configure(config: pytest.Config) -> None:
    if not config.option.collectonly:
        config.pluginmanager.register(Timebox(config))


def pytest_collection_finish(session: pytest.Session) -> None:
    if session.config.option.collectonly:
        session.config.option.cases.write_text(json.dumps([item.nodeid for item in session.items]))


class Timebox:
    """With pytest-xdist, the workers select the tests, and their controller records the results."""

    def __init__(self, config: pytest.Config) -> None:
        self._config, self._results = config, Results(config.option.results)
        self._deadline: float | None = None
        self._outcomes: dict[str, tuple[str, str]] = {}

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> Generator[None, None, None]:
        yield
        cases, by_id = json.loads(self._config.option.cases.read_text()), {item.nodeid: item for item in items}
        items[:] = [by_id[case] for case in cases if case in by_id]
        for case in cases:
            if case not in by_id:
                self._results.record(case, SKIPPED, "pytest doesn't collect it in this environment")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self) -> bool | None:
        """Leave out a test when the time is up. To report thousands of them as skipped would take a minute."""
        if self._deadline is None:
            self._deadline = time.monotonic() + self._config.option.seconds
        elif time.monotonic() >= self._deadline:
            return True
        return None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a failure at once, and any other result only after the teardown, which may still fail."""
        case = report.nodeid
        if hasattr(self._config, "workerinput"):
            return
        if report.failed:
            self._outcomes[case] = FAILED, "".join(report.longreprtext.strip().splitlines()[-1:])
            self._results.record(case, *self._outcomes[case])
        elif report.skipped and not hasattr(report, "wasxfail"):
            self._outcomes.setdefault(case, (SKIPPED, report.longrepr[2].removeprefix("Skipped: ")))
        elif report.when != "teardown":
            if report.when == "call" or report.skipped:
                self._outcomes.setdefault(case, (PASSED, ""))
        elif case in self._outcomes:
            self._results.record(case, *self._outcomes.pop(case))

"""
A plugin for pytest that selects tests by their tier, and resumes an interrupted run.

A test is `quick`, unless it is marked `gate` or `full`. The mark can be on its file, its class, its function or one of
its cases, and `full` takes precedence. CONTRIBUTING.md says which tier a test belongs in.
"""

from __future__ import annotations

import collections
import pathlib

import pytest

TIERS = ("quick", "gate", "full")

LEFT_OUT = "`pytest` has left out the tests that are marked `gate` or `full`. `pytest --all` includes them."


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", action="append", choices=TIERS, help="run only the tests of this tier; can be repeated")
    parser.addoption("--all", action="store_const", dest="tier", const=[*TIERS], help="run the tests of all tiers")
    parser.addoption("--resume", type=pathlib.Path, metavar="FILE", help="list passed tests here, and omit those")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.resume:
        config.pluginmanager.register(Resume(config))


def tier_of(item: pytest.Item) -> str:
    return next((tier for tier in ("full", "gate") if item.get_closest_marker(tier)), "quick")


def wanted_tiers(config: pytest.Config) -> list[str]:
    """Return the tiers to run. A command that selects tests by a folder or a name also gets those of the gate."""
    has_paths = config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    if config.option.tier:
        return config.option.tier
    if config.option.markexpr or config.getoption("lf", False):
        return [*TIERS]
    return ["quick", "gate"] if has_paths or config.option.keyword else ["quick"]


def keep(config: pytest.Config, items: list[pytest.Item], kept: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=[*{*items} - {*kept}])
    items[:] = kept


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the wanted tiers. Without `--tier`, naming a file asks for all of its tests."""
    wanted, directory = wanted_tiers(config), config.invocation_params.dir
    named = set() if config.option.tier else {(directory / each.partition("::")[0]).resolve() for each in config.args}
    keep(config, items, [item for item in items if tier_of(item) in wanted or item.path in named])
    if config.option.tier:
        # .ci/run gives each worker whole files. Those with many real processes come first, so the workers end together.
        counts = collections.Counter(item.path for item in items if {"process", "releases"} & {*item.keywords})
        items.sort(key=lambda item: -counts[item.path])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if not config.option.tier and wanted_tiers(config) == ["quick"]:
        terminalreporter.write_line(LEFT_OUT)


class Resume:
    """Appends the id of each test that passes to a file, and leaves out the tests that are already in that file."""

    def __init__(self, config: pytest.Config) -> None:
        self._config, self._path = config, config.option.resume.resolve()
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.touch()
        self._passed_earlier = {*self._path.read_text().splitlines()}
        self._reports: collections.defaultdict[str, list[bool]] = collections.defaultdict(list)

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        keep(self._config, items, [item for item in items if item.nodeid not in self._passed_earlier])

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a test after its teardown, which may still fail. With pytest-xdist, only the controller writes."""
        passes = self._reports[report.nodeid]
        passes.append(report.passed)
        # After Ctrl-C during the call, a test has only the reports of its setup and its teardown.
        if report.when == "teardown" and len(passes) >= 3 and all(passes) and not hasattr(self._config, "workerinput"):
            with self._path.open("a") as file:
                print(report.nodeid, file=file)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._passed_earlier:
            session.exitstatus = pytest.ExitCode.OK

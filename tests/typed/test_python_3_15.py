"""What Python 3.15 adds, in a machine: `lazy import` and `frozendict`."""

import sys

import pytest

from tests.support.projects import bank, in_asyncio
from tests.support.rollouts import installed
from tests.support.source_findings import findings
from txraft.typed.lint.type_warnings import surprises

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")


HELPERS = "import uuid\ndef fresh(): return uuid.uuid4()\ndef fixed(): return uuid.UUID(int=1)"


@pytest.mark.parametrize(
    ("imports", "differing", "safe"),
    [
        ("lazy import uuid", "uuid.uuid4()", "uuid.UUID(int=1)"),
        ("lazy import uuid as ids", "ids.uuid4()", "ids.UUID(int=1)"),
        ("lazy from uuid import UUID, uuid4", "uuid4()", "UUID(int=1)"),
        ("__lazy_modules__ = ['uuid']\nimport uuid", "uuid.uuid4()", "uuid.UUID(int=1)"),
        ("lazy import helpers", "helpers.fresh()", "helpers.fixed()"),
        ("lazy from helpers import fixed, fresh", "fresh()", "fixed()"),
    ],
)
@pytest.mark.parametrize("is_safe", [False, True])
def test_a_lazy_module_that_differs_between_servers_is_found(project, imports, differing, safe, is_safe):
    source = bank(f"self.total = {safe if is_safe else differing}.int", imports)
    found = findings(project.load("bank:Bank", {"bank.py": source, "helpers.py": HELPERS}))
    assert ["uuid.uuid4" in each for each in found] == ([] if is_safe else [True])


@pytest.mark.parametrize("kind", ["frozendict[str, int]", "list[frozendict]"])
def test_a_frozendict_in_the_state_gives_a_warning(project, kind):
    [warning] = surprises(project.load("bank:Bank", {"bank.py": f"{bank()}    prices: {kind}\n"}))
    assert warning.startswith("Bank.prices: no snapshot or backup can hold a frozendict")


@in_asyncio
async def test_a_running_server_keeps_the_lazy_library_of_its_start(project, monkeypatch):
    source = bank("self.total += lazy_rates.RATE", "lazy import lazy_rates\nlazy import missing_library")
    project.write(installed("lazy_rates", "1.0", {"lazy_rates.py": "RATE = 1"}))
    monkeypatch.syspath_prepend(project.directory / "site-packages")
    monkeypatch.delitem(sys.modules, "lazy_rates", raising=False)
    machine = project.load("bank:Bank", {"bank.py": source})
    # The lint would load the library, too, but a plugin has no lint.
    monkeypatch.setattr("txraft.typed.plugin.TypedPlugin.doubts", lambda plugin: [])
    async with project.serving(machine) as server:
        project.write({"site-packages/lazy_rates.py": "RATE = 200"})
        assert await server.call(machine.add, 0) == 1

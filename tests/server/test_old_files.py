"""What the old code sees of files, modules and libraries after a release has changed them."""

import contextlib
import importlib
import math
import shutil
import sqlite3

import attrs
import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.support.projects import BROKEN, Project, bank, in_asyncio, order_for, replay_all, replayed
from txraft.errors import CannotStart, ChildFailed
from txraft.user_code.fingerprint import code_of

pytestmark = pytest.mark.process

READS = """
import glob, importlib.resources, importlib.util, os, pathlib, pkgutil, sys, zlib
HERE = pathlib.Path(__file__).resolve().parent
with open(HERE / "shop.log", "a") as log:
    log.write("imported")
class OldFinder:
    def find_module(self, name, path=None): return None
if "pytest" not in sys.modules:
    sys.meta_path.insert(1, OldFinder())
import colorsys
spec = importlib.util.spec_from_file_location("by_path", HERE.parent / "by_path.py")
spec.loader.exec_module(by_path := importlib.util.module_from_spec(spec))
SEEN = [
    by_path.A,
    pathlib.Path("prices.json").read_text(),
    (pathlib.Path.cwd() / "prices.json").read_text(),
    os.path.exists("discounts.json"),
    (HERE / "flag").exists(),
    pkgutil.get_data("shop", "a.sql"),
    (importlib.resources.files("shop") / "b.sql").read_text(),
    [each.read_text() for each in HERE.glob("tables/*.csv")],
    glob.glob("shop/tables/*"),
    [each.name for each in pkgutil.iter_modules([str(HERE)])],
]
"""
COMMAND = """
seen = [*SEEN, (HERE / "../../above.txt").read_text(), (HERE / "added.json").exists()]
seen += [importlib.import_module(f"shop.rule{amount}").A, importlib.util.find_spec(f"shop.rule{amount + 1}")]
self.total = zlib.crc32(repr(seen).encode())
"""
DATA = ["prices.json", "shop/flag", "shop/a.sql", "shop/b.sql", "shop/tables/1.csv", "shop/tables/2.csv"]


@pytest.mark.full
@pytest.mark.parametrize("is_moved", [False, True])
@in_asyncio
async def test_a_child_sees_the_files_of_its_release(project, tmp_path, monkeypatch, is_moved):
    monkeypatch.chdir(project.directory)
    (tmp_path / "above.txt").write_text("unchanged")
    files = {name: name for name in DATA} | dict.fromkeys(["shop/__init__.py", "shop/rule1.py", "by_path.py"], "A = 1")
    machine = project.load("shop.bank:Bank", files | {"shop/bank.py": bank(COMMAND, READS)})
    async with project.serving(machine) as server:
        await server.call(machine.add, 1)
        added = ["discounts.json", "shop/added.json", "shop/tables/3.csv", "shop/rule2.py"]
        project.write(dict.fromkeys([*files, *added], BROKEN) | {"shop/flag": None, "shop/tables/1.csv": None})
        directory = project.directory.rename(tmp_path / "next") if is_moved else project.directory
        await replay_all(server, machine)
    assert (directory / "shop/shop.log").read_text() == "imported"


@pytest.mark.full
@in_asyncio
async def test_a_child_reads_the_databases_of_its_release(project, monkeypatch):
    monkeypatch.chdir(project.directory)
    top = """
import sqlite3
RATE = 0
for name in ("plain.db", "file:read%20only.db?mode=ro", "wal.db"):
    RATE += (db := sqlite3.connect(name, uri=True)).execute("SELECT a FROM t").fetchone()[0]
    db.close()
"""
    with contextlib.ExitStack() as stack:
        names = ("plain.db", "read only.db", "wal.db")
        databases = [stack.enter_context(contextlib.closing(sqlite3.connect(name))) for name in names]
        databases[-1].execute("PRAGMA journal_mode=WAL")
        for each in databases:
            each.executescript("CREATE TABLE t AS SELECT 1 AS a")
        machine = project.load("bank:Bank", {"bank.py": bank("self.total += RATE", top)})
        async with project.serving(machine) as server:
            assert await server.call(machine.add, 1) == 3
            for each in databases:
                each.executescript("PRAGMA journal_mode=WAL; UPDATE t SET a = 5")
            await replay_all(server, machine)


@pytest.mark.full
@in_asyncio
async def test_a_zipped_package_that_a_command_imports_reads_its_data(project, tmp_path, monkeypatch):
    reads = "int(pkgutil.get_data('rates', 'a')) + int((importlib.resources.files('rates') / 'a').read_text())"
    rates = {"rates/__init__.py": f"import importlib.resources, pkgutil\nRATE = {reads}", "rates/a": "2"}
    project.write(rates | {"bank.py": bank("import rates\nself.total += rates.RATE")})
    monkeypatch.syspath_prepend(shutil.make_archive(tmp_path / "code", "zip", project.directory))
    machine = project.load("bank:Bank")
    async with project.serving(machine) as server:
        assert await server.call(machine.add, 1) == 4
        project.write({"rates/a": "3"})
        shutil.make_archive(tmp_path / "code", "zip", project.directory)
        await replay_all(server, machine)


@pytest.mark.full
@in_asyncio
async def test_an_optional_module_stays_missing_after_a_deployment_adds_it(project):
    body = "if find_spec('extra'): import extra\nif find_spec('shop.extra'): import shop.extra\nself.total += 1"
    files = {"shop/__init__.py": "", "shop/bank.py": bank(body, "from importlib.util import find_spec")}
    machine = project.load("shop.bank:Bank", files)
    async with project.serving(machine) as server:
        project.write({"extra.py": "1 / 0", "shop/extra.py": "1 / 0"})
        assert await server.call(machine.add, 1) == 1
        await replay_all(server, machine)
    assert importlib.util.find_spec("extra")


@pytest.mark.full
@pytest.mark.parametrize("use", ["", "RATE * 2", "money.rates.RATE is None"], ids=repr)
@in_asyncio
async def test_a_child_may_lack_a_library_until_it_is_used(project, tmp_path, monkeypatch, use):
    libraries = Project(tmp_path, monkeypatch, "site-packages")
    libraries.write({"money/__init__.py": "", "money/rates.py": "RATE = 2"})
    libraries.write({"money-1.dist-info/RECORD": "money/__init__.py,,\nmoney/rates.py,,"})
    source = bank(f"{use}\nself.total += 1", "import money.rates\nfrom money.rates import RATE")
    machine = project.load("bank:Bank", {"bank.py": source})
    async with project.serving(machine) as server:
        await server.call(machine.add, 1)
        libraries.forget()
        shutil.rmtree(libraries.directory)
        expected = [*server.node.machine.snapshot()]
        order, runs = order_for(server.node, code_of(machine).fingerprint)
        with pytest.raises(ChildFailed, match="it uses money" if use else "it imports money") as caught:
            await replayed(server.node, attrs.evolve(order, ignores_libraries=bool(use)), runs)
        assert caught.value.raised == "ModuleNotFoundError"
        if not use:
            chunks = await replayed(server.node, attrs.evolve(order, ignores_libraries=True), runs)
            assert chunks == expected


@pytest.mark.full
@in_asyncio
async def test_the_first_start_says_that_the_copy_cannot_run(project):
    files = {"settings.py": "RATE = None", "bank.py": bank(top="import settings\nRATE = settings.RATE * 2")}
    machine = project.load("app:Bank", files | {"app.py": "import settings\nsettings.RATE = 1\nfrom bank import Bank"})
    with capturedLogs() as events:
        async with project.serving(machine) as server:
            await server.call(machine.add, 1)
            [reason] = [each for check in server.node.checks for each in check() if each.code == "copy_cannot_run"]
    assert "it raised TypeError at " in reason.private and reason.grace_s == math.inf
    assert reason.sentence in map(formatEvent, events)


@in_asyncio
async def test_a_start_is_refused_if_the_files_were_replaced_after_the_import(project):
    machine = project.load("bank:Bank", {"bank.py": bank()})
    project.write({"bank.py": bank("pass")})
    with pytest.raises(CannotStart, match=r"bank\.py has changed since this process imported"):
        async with project.serving(machine):
            pass

"""`raftctl copy-code`, whose copy must go on working when the original files change."""

import asyncio
import builtins
import contextlib
import os
import shutil
import sqlite3
import sys

import msgspec
import pytest

from tests.support.projects import Project, bank, in_asyncio, replay_all
from tests.support.typed_log import Log
from txraft import load_backup
from txraft.admin.cli.raftctl import main
from txraft.deploy.source_archive import archives
from txraft.errors import CannotStart, WrongVersion
from txraft.typed.model.stores import fingerprinted
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.migration import require_no_stripped_migration
from txraft.user_code.dependencies import gather, hash_of, source_of
from txraft.user_code.fingerprint import archived_code, code_of
from txraft.user_code.import_trace import DataFile

pytestmark = pytest.mark.gate


@pytest.fixture
def project(tmp_path, monkeypatch):
    made = Project(tmp_path, monkeypatch)
    monkeypatch.chdir(made.directory)
    made.write(dict.fromkeys(["bank_v1.py", "shop_v1.py"], ""))
    made.write(dict.fromkeys(["bank_v1.py", "shop_v1.py"]))
    yield made
    made.forget()


def adding(expression, top):
    return bank(f"self.total += {expression}", top)


def whole_code(machine):
    assert not source_of(machine).failure
    return fingerprinted(machine)


def migrating(source, old):
    return f"{source}    @migration\n    def from_old(self, old: {old}.Bank) -> None:\n        pass\n"


SEVERAL = {
    "bank.py": adding("fees.FEE + t.TAX + RATE", "import os, fees, tax as t\nfrom rates import (  # é\n    RATE,\n)"),
    "fees.py": "é = 'é'; import bank; FEE = 1",
    "tax.py": "TAX = 2",
    "rates.py": "from tax import *\nRATE = 2 * TAX",
}
PACKAGE = {
    "shop/__init__.py": "ONE = 1",
    "shop/bank.py": bank(
        "import shop.rules.tax\nself.total += shop.ONE + shop.rules.tax.TAX + rates.RATE + loose.deep.ZERO",
        "from . import rates\nimport loose.deep\ntry:\n    from .missing import x\nexcept ImportError:\n    pass",
    ),
    "shop/rates.py": "from shop.rules import tax\nRATE = 2 * tax.TAX",
    "shop/rules/__init__.py": "",
    "shop/rules/tax.py": "from .. import ONE\nTAX = 2 * ONE",
    "loose/deep.py": "ZERO = 0",
}


@pytest.mark.full
@pytest.mark.parametrize(
    ("files", "words", "name", "made"),
    [
        ({"bank.py": adding("7", "")}, ["bank:Bank"], "bank_v1", "bank_v1.py"),
        (SEVERAL, ["bank:Bank"], "bank_v1", "bank_v1/rates.py"),
        (PACKAGE, ["shop.bank:Bank"], "shop_v1", "shop_v1/shop/rules/tax.py"),
        (PACKAGE, ["shop.bank:Bank", "shop.v1"], "shop.v1", "shop/v1/loose/deep.py"),
    ],
    ids=["one file", "several modules", "a package", "into a package"],
)
def test_the_copy_has_the_same_fingerprint_and_needs_no_original(project, capsys, files, words, name, made):
    before = whole_code(project.load(words[0], files))
    assert main(["copy-code", *words]) == 0
    assert f"old: {name.rpartition('.')[2]}.Bank) -> None" in capsys.readouterr().out
    assert (project.directory / made).exists()
    copy = project.load(f"{name}:Bank", dict.fromkeys(files, ""))
    after = whole_code(copy)
    assert after.dependencies == before.dependencies
    assert after.fingerprint == before.fingerprint == archived_code(after.recipe, after.files).fingerprint
    assert copy().add(0) == 7


def test_what_only_a_migration_imports_stays_where_it_is(project):
    method = "    @migration\n    def from_1(self, old: first.Bank) -> None:\n        pass\n"
    source = bank("self.total += rates.RATE", "from . import first, rates", version=2) + method
    files = {"shop/__init__.py": "import json", "shop/first.py": bank(), "shop/rates.py": "RATE = 1"}
    project.load("shop.bank:Bank", files | {"shop/bank.py": source})
    assert main(["copy-code", "shop.bank:Bank", "shop_v1", "--keep-migrations"]) == 0
    project.load("shop_v1:Bank")
    assert sys.modules["shop_v1.shop.bank"].first.__name__ == "shop.first"


@pytest.mark.parametrize(
    ("words", "files", "sentence"),
    [
        (["bank:Bank"], {"bank_v1.py": "mine"}, "bank_v1.py exists already"),
        (["bank:Bank"], {"bank_v1/notes.txt": "mine"}, "bank_v1 exists already"),
        (["bank:Bank", "json"], {}, "json exists already"),
        (["bank:Bank", "bank-v1"], {}, "bank-v1 can't be imported"),
        (["bank:Bank", "bank_v1.py"], {}, "there is no package bank_v1"),
        (["bank.py"], {}, "is not MODULE:CLASS"),
        (["bank:Bonk"], {}, "has no attribute 'Bonk'"),
        (["txraft.parts:Locks"], {}, "isn't a subclass of txraft.Machine in your files"),
        (["bank:Bank"], {"bank.py": bank(top="import ns.a\nimport ns"), "ns/a.py": ""}, "bank.py:3: `import ns` would"),
    ],
)
def test_a_refusal_changes_no_file(project, capsys, words, files, sentence):
    def contents():
        return {path: path.read_bytes() for path in project.directory.rglob("*.*") if path.suffix != ".pyc"}

    project.write({"bank.py": bank()} | files)
    before = contents()
    assert main(["copy-code", *words]) == 2
    assert sentence in capsys.readouterr().err
    assert contents() == before


def test_a_copy_in_a_data_directory_is_never_imported(tmp_path, monkeypatch, capsys):
    kept = Project(tmp_path, monkeypatch, "kept-source")
    kept.write({"bank.py": "raise SystemExit"})
    assert main(["copy-code", "bank:Bank"]) == 2
    assert "source archive, which only the server may run" in capsys.readouterr().err


def test_a_copy_with_another_fingerprint_is_deleted(project, capsys):
    project.write({"bank.py": bank() + "Bank.__qualname__ = 'Bank' + __name__[4:]"})
    assert main(["copy-code", "bank:Bank"]) == 1
    assert "fingerprint differs from" in capsys.readouterr().err
    assert not (project.directory / "bank_v1.py").exists()


@pytest.mark.parametrize(("old", "named"), [("shop_v1", "shop_v1"), ("attic.shop.bank", "attic.shop.bank")])
def test_messages_name_the_whole_copy_but_no_other_package(project, old, named):
    project.load("shop.bank:Bank", {"shop/bank.py": bank("pass"), "attic/shop/bank.py": bank("pass")})
    assert main(["copy-code", "shop.bank:Bank"]) == 0
    method = f"    @migration\n    def from_1(self, old: {old}.Bank) -> None:\n        pass\n"
    new = project.load("shop.bank:Bank", {"shop/bank.py": bank("pass", f"import {old}", 2) + method})
    assert Log(new).replica.switching.old_files == named


def test_a_new_client_gets_its_own_exceptions_from_the_copy(project):
    source = bank("raise faults.Overdrawn", "import faults")
    old = project.load("bank:Bank", {"bank.py": source, "faults.py": "class Overdrawn(Exception): pass"})
    assert main(["copy-code", "bank:Bank"]) == 0
    method = "    @migration\n    def from_1(self, old: bank_v1.Bank) -> None:\n        pass\n"
    new = project.load("bank:Bank", {"bank.py": bank("raise faults.Overdrawn", "import bank_v1, faults", 2) + method})
    with pytest.raises(sys.modules["faults"].Overdrawn):
        Log(new, old).call(new.add, 1)


def test_a_class_with_a_database_has_the_fingerprint_that_a_server_shows(project, capsys):
    source = bank(top="from txraft.parts import Database") + '    db: Database = Database("CREATE TABLE a (b)")\n'
    machine = project.load("bank:Bank", {"bank.py": source})
    assert main(["copy-code", "bank:Bank"]) == 0
    assert f"the same fingerprint, {Log(machine).replica.code.fingerprint}." in capsys.readouterr().out


def test_a_second_copy_does_not_need_the_first(project, capsys):
    source = migrating(bank("self.total += math.floor(7.5)", "import math, bank_v1", 2), "bank_v1")
    before = code_of(project.load("bank:Bank", {"bank.py": source, "bank_v1.py": bank(), "bank_v2.py": ""}))
    project.write({"bank_v2.py": None})
    assert main(["copy-code", "bank:Bank"]) == 0
    assert "the copy runs Bank.from_old as long as bank_v1.Bank exists" in capsys.readouterr().out
    copy = project.load("bank_v2:Bank", {"bank_v1.py": None})
    assert (code_of(copy), copy().add(0)) == (before, 7)


def converting(version, top, old, expression):
    method = f"    @migration\n    def from_old(self, old: {old}) -> None:\n        self.total = {expression}\n"
    return bank(top=top, version=version) + method


def total_after_restore(machine, first):
    log, replica = Log(first), TypedStateMachine(machine)
    log.call(first.add, 1)
    replica.restore([*log.replica.snapshot()])
    replica.switching.run_all()
    return replica.machine.total


@pytest.mark.full
@pytest.mark.parametrize(
    ("top", "old"),
    [
        ("import math; import shop.first", "shop.first.Bank"),
        ("from .first import Bank as Old", "Old"),
        ("from shop import first", "'first.Bank'"),
    ],
)
def test_a_second_copy_migrates_while_the_first_exists_and_then_refuses_its_data(project, top, old):
    first = project.load("shop.first:Bank", {"shop/__init__.py": "", "shop/first.py": bank()})
    second = project.load("shop.bank:Bank", {"shop/bank.py": converting(2, top, old, "100 * old.total")})
    assert main(["copy-code", "shop.bank:Bank", "shop.second"]) == 0
    project.write({"shop/bank.py": converting(3, "from shop import second", "second.Bank", "old.total + 5")})
    assert total_after_restore(project.load("shop.bank:Bank"), first) == 105
    # git leaves a directory behind if it has a `__pycache__`, and Python imports that as an empty package.
    for files in ({"shop/first.py": None}, {"shop/first/__pycache__/x": ""}):
        third = project.load("shop.bank:Bank", files)
        assert total_after_restore(third, sys.modules["shop.second"].Bank) == 6
        assert code_of(sys.modules["shop.second"].Bank) == code_of(second)
        with pytest.raises(WrongVersion, match="Put the copy of version 1 back"):
            total_after_restore(third, first)


def test_a_copy_from_which_release_0_6_has_removed_the_migration_refuses_older_data(project):
    source = bank(version=2) + '    "A migration was here."\nclass Later(Bank):\n    version = 3'
    later = project.load("bank:Later", {"bank.py": source})
    for machine in (later, later.__base__):
        require_no_stripped_migration(machine, 2)
        with pytest.raises(WrongVersion, match="copied without its migration"):
            require_no_stripped_migration(machine, 1)


@in_asyncio
async def test_data_that_needs_a_removed_migration_is_not_opened(project):
    first = project.load("bank:Bank", {"bank.py": bank()})
    async with project.serving(first) as server:
        await server.call(first.add, 1)
    project.write({"second.py": bank(version=2) + '    "A migration was here."'})
    third = project.load("bank:Bank", {"bank.py": converting(3, "import second", "second.Bank", "old.total + 5")})
    with pytest.raises(CannotStart, match="copied without its migration"):
        async with project.serving(third):
            pass
    with pytest.raises(WrongVersion, match="copied without its migration"):
        load_backup(third, max(project.data_dir.glob("snapshots/*.snapshot")))


def test_a_wheel_project_gets_nothing_but_the_copy_inside_of_its_package(project, capsys):
    files = {"pyproject.toml": "[tool.ruff]", "shop/__init__.py": "from shop.bank import Bank", "shop/bank.py": bank()}
    project.load("shop.bank:Bank", files)
    before = {*project.directory.iterdir()}
    assert main(["copy-code", "shop.bank:Bank"]) == 0
    assert {*project.directory.iterdir()} == before
    assert "from shop import bank_v1" in capsys.readouterr().out
    project.write({"shop/bank.py": converting(2, "from shop import bank_v1", "bank_v1.Bank", "old.total")})
    assert project.load("shop.bank_v1:Bank") is sys.modules["shop.bank"].bank_v1.Bank


def test_the_copy_of_an_installed_wheel_lands_in_the_package_of_its_project(project, tmp_path, monkeypatch, capsys):
    files = {"shop/__init__.py": "", "shop/bank.py": bank()}
    project.write({f"src/{name}": text for name, text in files.items()})
    project.write({"pyproject.toml": '[tool.setuptools]\npackages = ["shop"]'})
    Project(tmp_path, monkeypatch, "site-packages").write(files)
    assert main(["copy-code", "shop.bank:Bank"]) == 0
    shown = capsys.readouterr().out
    assert "from shop import bank_v1" in shown and "to src/shop/bank.py" in shown and "lists the packages" in shown
    assert [*tmp_path.rglob("*_v1")] == [project.directory / "src/shop/bank_v1"]
    project.write(files)


def test_the_project_is_found_from_one_of_its_subdirectories(project, tmp_path, monkeypatch):
    files = {"shop/__init__.py": "", "shop/bank.py": bank()}
    project.write({f"src/{name}": text for name, text in files.items()} | {"pyproject.toml": ""})
    Project(tmp_path, monkeypatch, "site-packages").write(files)
    monkeypatch.chdir(project.directory / "src/shop")
    assert main(["copy-code", "shop.bank:Bank"]) == 0
    assert [*tmp_path.rglob("*_v1")] == [project.directory / "src/shop/bank_v1"]
    project.write(files)


READING = """
import glob, importlib.metadata, os, pathlib, pkgutil, runpy, threading
from importlib.resources import files
from shop.registry import NAMES
HERE = pathlib.Path(__file__).resolve().parent
READ = [
    (files("shop") / "a.txt").read_text(),
    (files(__package__) / "a.txt").read_text(),
    (files("shop.sql") / "1.sql").read_text(),
    (HERE / "a.txt").read_text(),
    (HERE.parent / "top.txt").read_text(),
    pathlib.Path(os.path.dirname(__file__), "..", "top.txt").read_text(),
    pkgutil.get_data("shop", "a.txt").decode(),
    pathlib.Path("top.txt").read_text(),
    pathlib.Path("gone/b.txt").exists() and pathlib.Path("gone/b.txt").read_text(),
    "new" if (files("shop") / "optional.txt").is_file() else "old",
    *(each.read_text() for each in (files("shop") / "sql").glob("*.sql")),
    *(pathlib.Path(each).read_text() for each in glob.glob(f"{HERE}/sql/*.sql")),
    *(pathlib.Path(each).read_text() for each in glob.glob("*.txt")),
    runpy.run_path("settings.py")["NAME"],
]
with open(file="top.txt") as file:
    READ.append(file.read())
TODAY = [(HERE / ".env").read_text(), *(each.version for each in importlib.metadata.distributions(name="rates"))]
thread = threading.Thread(target=lambda: TODAY.append(pathlib.Path("top.txt").read_text()))
thread.start(), thread.join()
"""


def release(word):
    files = dict.fromkeys(["shop/a.txt", "top.txt", "shop/sql/1.sql", "shop/.env"], word)
    return files | {
        "pyproject.toml": "",
        "settings.py": f"NAME = {word!r}",
        "shop/__init__.py": "import importlib\nimportlib.import_module('shop.plugin')\nfrom shop.bank import Bank",
        "shop/plugin.py": f"from shop.registry import NAMES\nNAMES.append({word!r})",
        "shop/registry.py": "NAMES = []",
        "shop/sql/__init__.py": "",
    }


@pytest.mark.full
@in_asyncio
async def test_the_copy_reads_and_loads_what_the_original_did(project):
    files = release("old") | {"shop/bank.py": adding("[*READ, *NAMES].count('old')", READING), "gone/b.txt": "old"}
    old = project.load("shop.bank:Bank", files)
    before, read, functions = whole_code(old), sys.modules["shop.bank"].READ, (builtins.open, os.stat)
    assert {"shop/a.txt", "shop/plugin.py"} < before.dependencies.keys()
    assert main(["copy-code", "shop.bank:Bank"]) == 0
    # A wheel has only the data files that its project lists.
    project.write({str(path): None for path in (project.directory / "shop/bank_v1").rglob("*.[ts][xq][tl]")})
    shutil.rmtree(project.directory / "gone")
    project.write(release("new") | dict.fromkeys(["shop/optional.txt", "shop/sql/2.sql", "more.txt"], "new"))
    project.write({"rates-1.dist-info/METADATA": "Name: rates\nVersion: new"})
    source = migrating(bank(top="from shop import bank_v1", version=2), "bank_v1")
    new = project.load("shop.bank:Bank", {"shop/bank.py": source})
    copy = sys.modules["shop.bank_v1.shop.bank"]
    assert [read, ["old"], ["new"] * 3] == [copy.READ, copy.NAMES, copy.TODAY]
    assert (builtins.open, os.stat) == functions
    assert not gather([(each, code_of(each)) for each in (new, copy.Bank)]).failure
    assert (code_of(copy.Bank), code_of(copy.Bank).dependencies) == (before, before.dependencies)
    assert not any("bank_v1" in name for name in code_of(new).dependencies)
    async with project.serving(new) as server:
        await server.call(new.add, 1)
        await replay_all(server, new)


@pytest.mark.full
@pytest.mark.process
def test_each_class_in_a_chain_of_copies_reads_its_own_file(project):
    def write(version):
        top = "from importlib.resources import files\nRATE = int((files('shop') / 'rate').read_text())"
        old = f"bank_v{version - 1}"
        source = bank("self.total += RATE", top + f"\nfrom shop import {old}" * (version > 1), version)
        files = {"shop/bank.py": migrating(source, old) if version > 1 else source, "shop/rate": str(version)}
        project.load("shop.bank:Bank", files | {"shop/__init__.py": "", "setup.py": ""})

    for version in (1, 2):
        write(version)
        assert main(["copy-code", "shop.bank:Bank", "--keep-migrations"]) == 0
    write(3)
    assert [sys.modules[f"shop.bank{each}"].Bank().add(0) for each in ("_v1", "_v2", "")] == [1, 2, 3]


@pytest.mark.full
@pytest.mark.process
def test_an_edited_further_module_of_a_copy_counts_as_changed(project):
    before = whole_code(project.load("shop.bank:Bank", {"shop/__init__.py": "A = 1", "shop/bank.py": bank()}))
    assert main(["copy-code", "shop.bank:Bank"]) == 0
    assert whole_code(project.load("shop_v1:Bank")).dependencies == before.dependencies
    assert (
        whole_code(project.load("shop_v1:Bank", {"shop_v1/shop/__init__.py": "A = 2"})).dependencies
        != before.dependencies
    )


@pytest.mark.full
@pytest.mark.process
def test_a_package_that_cannot_be_loaded_twice_is_left_out_with_a_note(project, capsys):
    once = "import sys\nassert vars(sys.stdout).setdefault('app', __name__) == __name__, 'twice'"
    before = whole_code(project.load("shop.bank:Bank", {"shop/__init__.py": once, "shop/bank.py": bank()}))
    assert main(["copy-code", "shop.bank:Bank"]) == 0
    shown = capsys.readouterr().out
    assert "AssertionError: twice" in shown and "note: the copy of shop/__init__.py is empty" in shown
    after = whole_code(project.load("shop_v1:Bank"))
    assert after == before and after.dependencies != before.dependencies


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("is_all_private", [False, True])
def test_a_copy_has_its_old_database_but_no_secret(project, capsys, is_all_private):
    top = """
import pathlib, sqlite3
KEY = pathlib.Path(__file__).with_name("key").read_text()
[[RATE]] = (db := sqlite3.connect("file:rates.db?mode=ro", uri=True)).execute("SELECT * FROM t")
db.close()
"""
    with contextlib.closing(sqlite3.connect("rates.db")) as db:
        db.executescript("CREATE TABLE t AS SELECT 10 AS a")
        files = {"shop/__init__.py": "", "shop/bank.py": adding("RATE + len(KEY)", top), "shop/key": "hunter2"}
        before = whole_code(project.load("shop.bank:Bank", files))
        for name in [*files, "rates.db"] if is_all_private else ["shop/key"]:
            (project.directory / name).chmod(0o600)
        assert main(["copy-code", "shop.bank:Bank"]) == 0
        db.executescript("UPDATE t SET a = 20")
    copy = project.load("shop_v1:Bank")
    assert (copy().add(0), whole_code(copy).dependencies) == (17, before.dependencies)
    assert (
        "can't be recognized by their permissions" if is_all_private else "the copy lacks shop/key"
    ) in capsys.readouterr().out
    written = repr([path.read_bytes() for path in project.directory.glob("shop_v1/**/*") if path.is_file()])
    secrets = "hunter2", before.dependencies["shop/key"], before.dependencies_of_0_6["shop/key"]
    assert is_all_private or not any(each in written for each in secrets)


def served(project, reference, files, config="raft.conf"):
    """Let a server activate this code. Return the code."""

    async def serve():
        async with project.serving(machine) as server:
            await server.call(machine.add, 1)

    machine = project.load(reference, files)
    asyncio.run(serve())
    project.write({config: f"servers=127.0.0.1\ndata_dir={project.data_dir}\nstate_machine={reference}"})
    project.forget()
    return fingerprinted(machine)


@pytest.mark.full
def test_after_an_edit_the_copy_is_the_active_code_and_is_not_run(project, capsys, monkeypatch):
    top = "import os, pathlib\nfrom shop import rates\nassert 'FORBIDDEN' not in os.environ\n"
    top += "FEE, KEY = (pathlib.Path(__file__).with_name(each).read_text() for each in ('fee', 'key'))"
    files = {"shop/__init__.py": "A = 1", "shop/rates.py": "RATE = 3", "shop/fee": "4", "shop/key": "hunter2"}
    files["shop/bank.py"] = adding("rates.RATE + int(FEE)", top)
    before = served(project, "shop.bank:Bank", files, "raft-dev/n1/raft.conf")
    (project.directory / "shop/key").chmod(0o600)
    edited = migrating(bank(top="import shop_v1", version=2), "shop_v1")
    project.write({"shop/__init__.py": "", "shop/rates.py": None, "shop/fee": "9", "shop/bank.py": edited})
    monkeypatch.setenv("FORBIDDEN", "")
    assert main(["copy-code", "shop.bank:Bank", "--config", "raft-dev/n1/raft.conf"]) == 0
    monkeypatch.delenv("FORBIDDEN")
    assert "the copy lacks shop/key" in capsys.readouterr().out
    copy = project.load("shop_v1:Bank")
    assert (copy().add(0), whole_code(copy), code_of(copy).dependencies) == (7, before, before.dependencies)


def test_an_archived_data_file_is_copied_only_with_a_mode_and_the_active_hash(project, capsys):
    served(project, "bank:Bank", {"bank.py": bank(top="with open('key') as file: KEY = file.read()"), "key": "hunter2"})
    project.write({"bank.py": bank(), "key": None})
    assert main(["copy-code", "bank:Bank", "--config", "raft.conf"]) == 0
    assert "the copy lacks key. Without the original files" in capsys.readouterr().out
    written = repr([path.read_bytes() for path in project.directory.rglob("*") if path.is_file()])
    assert "hunter2" not in written and hash_of("key", b"hunter2") not in written

    [path] = project.data_dir.glob("kept-source/*.zip")
    manifest, contents = archives.read(path)
    project.write({".reload/old/key": "hunter2"})
    moved = DataFile("key", os.path.abspath(".reload/old/key"), b"hunter2")
    rolled_back = msgspec.structs.replace(manifest, data={moved.path: "key"})
    path.write_bytes(archives.pack(rolled_back, manifest.modules(contents), [moved]))
    assert main(["copy-code", "bank:Bank", "second", "--config", "raft.conf"]) == 0
    assert "the copy lacks key" in capsys.readouterr().out

    files = [DataFile("key", *manifest.data, b"other")]
    for claimed in b"hunter2", b"other":
        manifest.dependencies[next(iter(manifest.codes))]["key"] = hash_of("key", claimed)
        path.write_bytes(archives.pack(manifest, manifest.modules(contents), files))
        assert main(["copy-code", "bank:Bank", "other", "--config", "raft.conf"]) == 2


def test_a_copy_from_an_archive_names_a_missing_earlier_copy(project, capsys):
    second = migrating(bank(top="import bank_v1", version=2), "bank_v1")
    served(project, "bank:Bank", {"bank.py": second, "bank_v1.py": bank()})
    project.write({"bank.py": bank("pass"), "bank_v1.py": None})
    assert main(["copy-code", "bank:Bank", "--config", "raft.conf"]) == 0
    assert "the copy imports bank_v1, which is missing" in capsys.readouterr().out


@pytest.mark.full
def test_the_code_of_a_reloading_server_is_not_called_active(project, capsys):
    served(project, "bank:Bank", {"bank.py": bank()}, "raft-dev/n1/raft.conf")
    os.mkdir("raft-dev/.reload")
    for words in [], ["other", "--config", "raft-dev/n1/raft.conf"]:
        assert main(["copy-code", "bank:Bank", *words]) == 0
        assert "follows your edits" in capsys.readouterr().out
    # The user obeys, and checks out production's commit.
    project.write({"bank.py": bank("pass")})
    project.forget()
    assert main(["copy-code", "bank:Bank", "deployed"]) == 0
    assert "--reload, so keep the copy if your files match production" in capsys.readouterr().err


@pytest.mark.full
def test_edited_files_are_copied_with_a_warning_unless_a_server_is_named(project, capsys):
    served(project, "bank:Bank", {"bank.py": bank()})
    (project.data_dir / f"kept-source/00000009-{'0' * 16}.zip").write_text("damaged")
    for source, status in ("import bank_v1", 2), (bank("pass", version=2), 0):
        project.write({"bank.py": source})
        assert main(["copy-code", "bank:Bank"]) == status
        assert "run `raftctl copy-code bank:Bank --config raft.conf`" in capsys.readouterr().err
    assert main(["copy-code", "bank:Bank", "--config", "raft.conf"]) == 0
    assert [(project.directory / f"bank_v{at}.py").read_text() for at in (1, 2)] == [bank(), bank("pass", version=2)]
    shutil.rmtree(project.data_dir)
    assert main(["copy-code", "bank:Bank", "other", "--config", "raft.conf"]) == 2
    assert main(["copy-code", "bank:Bank", "other"]) == 0
    assert "so your current files were copied" in capsys.readouterr().out


@pytest.mark.full
@pytest.mark.parametrize("fault", ["link", "source", "name"])
def test_a_changed_archive_is_not_copied(project, tmp_path, fault):
    served(project, "bank:Bank", {"bank.py": bank()})
    project.write({"bank.py": bank("pass")})
    [path] = project.data_dir.glob("kept-source/*.zip")
    manifest, contents = archives.read(path)
    if fault == "name":
        manifest = msgspec.structs.replace(manifest, files=manifest.files | {f"{tmp_path}/x": "x.py"})
    contents |= {"bank": b""} if fault == "source" else {f"{tmp_path}/x": b""}
    path.write_bytes(archives.pack(manifest, manifest.modules(contents)))
    if fault == "link":
        path.symlink_to(path.rename(tmp_path / "elsewhere.zip"))
    assert main(["copy-code", "bank:Bank", "--config", "raft.conf"]) == 2
    assert not [*project.directory.glob("bank_v1*")]

"""`raftctl copy-code`, whose copy must go on working when the original files change."""

import sys

import pytest

from tests.support.projects import Project, bank
from tests.support.typed_log import Log
from txraft.admin.cli.raftctl import main
from txraft.user_code.fingerprint import code_of, fingerprint_of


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
    before = code_of(project.load(words[0], files))
    assert main(["copy-code", *words]) == 0
    assert f"old: {name.rpartition('.')[2]}.Bank) -> None" in capsys.readouterr().out
    assert (project.directory / made).exists()
    copy = project.load(f"{name}:Bank", dict.fromkeys(files, ""))
    after = code_of(copy)
    assert after.fingerprint == before.fingerprint == fingerprint_of(after.recipe, after.files)
    assert copy().add(0) == 7


def test_what_only_a_migration_imports_stays_where_it_is(project, capsys):
    method = "    @migration\n    def from_1(self, old: first.Bank) -> None:\n        pass\n"
    source = bank("self.total += rates.RATE", "from . import first, rates", version=2) + method
    files = {"shop/__init__.py": "import json", "shop/first.py": bank(), "shop/rates.py": "RATE = 1"}
    project.load("shop.bank:Bank", files | {"shop/bank.py": source})
    assert main(["copy-code", "shop.bank:Bank", "shop_v1"]) == 0
    assert "note: the copy of shop/__init__.py is empty" in capsys.readouterr().out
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
        (["txraft.parts:Locks"], {}, "no subclass of txraft.Machine in your files"),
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
    assert "only a server runs the copies" in capsys.readouterr().err


def test_a_copy_with_another_fingerprint_is_deleted(project, capsys):
    project.write({"bank.py": bank() + "Bank.__qualname__ = 'Bank' + __name__[4:]"})
    assert main(["copy-code", "bank:Bank"]) == 1
    assert "another fingerprint" in capsys.readouterr().err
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

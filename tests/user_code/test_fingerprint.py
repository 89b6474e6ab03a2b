"""Which changes of the source the fingerprint notices."""

import ast
import gc
import importlib
import itertools
import sys

import pytest

from txraft.parts import Jobs
from txraft.parts.coordinator import Coordinator
from txraft.user_code.fingerprint import code_of
from txraft.user_code.syntax import parse

BANK = '''
"""A bank."""
import attrs
import rules
from txraft import Machine, command


class Bank(Machine):
    total: int

    @command
    def deposit(self, amount: int) -> str:
        from fees import table

        self.total += min(amount, rules.LIMIT) - table.FEE
        return f"{self.total:>{amount}} {amount=}"
'''
FILES = {
    "bank.py": BANK,
    "rules.py": "import calendar_of_fees\nLIMIT = 1000\n",
    "calendar_of_fees.py": "import rules\nDAY = 1\n",
    "fees/__init__.py": "",
    "fees/table.py": "from .base import BASE\nFEE = BASE + 1\n",
    "fees/base.py": "BASE = 1\n",
    "unrelated.py": "X = 1\n",
}
MIGRATION = """
    @migration(drop=["x"])
    def from_version_1(self, old: bank_v1.Bank) -> None:
        self.total = old.total
"""
BLOCKS = """
async def unused(a, /, *, b, c=0):
    try:
        import m0
    except* KeyError:
        import m1
    else:
        with a:
            import m2
    finally:
        import m3
        for each in b:
            import m4
        else:
            import m5
    match c:
        case None | False | {"": [0, *_]}:
            class Inner:
                "A docstring."
                import m6
    try:
        import m7
    finally:
        from m8 import X
    return {**a, 1: [x async for x in b]}, f"", f"{a!r:>{b}}" "c", a[::]
"""


@pytest.fixture
def code(tmp_path, monkeypatch):
    """Returns the code of `Bank` after these edits, each (file, old, new), with further or other files."""
    numbers = itertools.count()

    def code(*edits, module="bank", **files):
        texts = FILES | {f"{name}.py": text for name, text in files.items()}
        for name, old, new in edits:
            assert old in texts[name]
            texts[name] = texts[name].replace(old, new)
        directory = tmp_path / str(next(numbers))
        for name, text in texts.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text)
        with monkeypatch.context() as patch:
            patch.syspath_prepend(directory)
            for name in {name.removesuffix(".py").partition("/")[0] for name in texts}:
                patch.setitem(sys.modules, name, None)
                del sys.modules[name]
            return code_of(importlib.import_module(module).Bank)

    return code


def test_the_fingerprint_is_the_same_in_each_release_and_on_each_python(code):
    assert code().fingerprint == "bcf5b25b2abd"


def test_imports_in_each_kind_of_block_keep_their_order_and_so_the_fingerprint(code):
    modules = {f"m{number}": f"X = {number}" for number in range(9)}
    found = code(("bank.py", "import attrs", f"import attrs\n{BLOCKS}"), **modules)
    assert modules.keys() <= found.modules.keys()
    # txraft 0.8 has computed these.
    assert (found.fingerprint, found.alias.fingerprint) == ("fc298097a4c8", "1ffc9e625b8e")


def test_its_alias_is_the_fingerprint_of_txraft_0_7_on_python_3_15(code):
    assert code().alias.fingerprint == "c1c6afdeccaa"


@pytest.mark.parametrize(("value", "counts"), [(0, False), (False, False), ("", False), (None, False), (1, True)])
def test_a_field_of_a_later_python_counts_only_if_it_is_set(code, monkeypatch, value, counts):
    before = code()
    monkeypatch.setattr(ast.Assign, "_fields", (*ast.Assign._fields, "is_new"))
    monkeypatch.setattr(ast.Assign, "is_new", value, raising=False)
    assert (code() != before) is counts


@pytest.mark.skipif(sys.version_info < (3, 15), reason="`lazy` needs Python 3.15")
def test_a_lazy_import_counts_and_is_followed(code):
    lazy = code(("bank.py", "import rules", "lazy import rules"))
    assert lazy != code() and lazy.modules.keys() == code().modules.keys()


def test_it_covers_the_users_modules_and_no_library(code):
    assert sorted(code().modules) == ["bank", "calendar_of_fees", "fees.base", "fees.table", "rules"]


@pytest.mark.gate
@pytest.mark.parametrize(
    "edit",
    [
        ("bank.py", "min(", "max("),
        ("bank.py", "{amount=}", "{amount}"),
        ("rules.py", "1000", "1000.0"),
        ("rules.py", "1000", "'1000'"),
        ("calendar_of_fees.py", "DAY = 1", "DAY = True"),
        ("fees/base.py", "1", "2"),
    ],
)
def test_a_change_in_any_of_these_modules_counts(code, edit):
    before, after = code(), code(edit)
    assert before != after
    changed = [name for name in before.modules if before.modules[name] != after.modules[name]]
    assert changed == [edit[0].removesuffix(".py").replace("/", ".")]


@pytest.mark.parametrize(
    "edit",
    [
        ("bank.py", "A bank.", "The accounts."),
        ("bank.py", "    total: int\n", '    # The sum.\n    total: (\n        int\n    )\n    """In cents."""\n'),
        ("bank.py", "\n", "\r\n"),
        ("bank.py", '\n"""A bank', '\ufeff\n"""A bank'),
        ("rules.py", "1000", "1_000"),
        ("rules.py", "1000\n", "1000\nif __name__ == '__main__':\n    import unrelated\n"),
        ("unrelated.py", "1", "2"),
    ],
)
def test_comments_formatting_and_other_modules_do_not_count(code, edit):
    assert code(edit) == code()


def test_a_copy_with_other_module_names_is_the_same_code(code):
    copy = BANK.replace("import rules", "import rules_v1 as rules")
    edit = ("calendar_of_fees.py", "import rules", "import rules_v1 as rules")
    assert code(edit, module="bank_v1", bank_v1=copy, rules_v1=FILES["rules.py"], rules="LIMIT = 5") == code()


def test_two_modules_that_change_places_are_other_code(code):
    one, other = (("bank.py", "import rules", f"import {a} as rules, {b} as more") for a, b in ("ab", "ba"))
    assert code(one, a="LIMIT = 1", b="LIMIT = 2") != code(other, a="LIMIT = 1", b="LIMIT = 2")


def test_a_dotted_import_covers_the_packages_that_it_binds(code):
    dotted = ("bank.py", "import rules", "import rules, fees.table")
    assert code(dotted) != code(dotted, ("fees/__init__.py", "", "LIMIT = 5"))


def test_a_migration_and_its_imports_do_not_count(code):
    imports = ("bank.py", "import attrs\n", "import attrs\nimport bank_v1\nfrom marks import migration\n")
    method = ("bank.py", "    total: int\n", f"    total: int\n{MIGRATION}")
    assert code(imports, method, bank_v1=BANK, marks="migration = lambda drop: lambda method: method") == code()


def test_a_forgotten_import_of_the_decorator_does_not_count(code):
    assert code(("bank.py", "Machine, command", "Machine, command, migration")) == code()


def test_a_deep_expression_and_a_long_number_have_a_fingerprint(code):
    assert code(("rules.py", "1000", f"{' + '.join('1' * 600)} + 0x{'f' * 5000}")) != code()


def test_txrafts_own_classes_and_classes_without_a_file_have_none():
    assert code_of(Coordinator) is code_of(Jobs[str]) is code_of(type("Typed", (), {"__module__": "nowhere"})) is None


def test_a_source_is_parsed_although_a_collection_would_let_another_parse_begin():
    def parse_another(phase, info):
        ast.parse("1")

    gc.callbacks.append(parse_another)
    try:
        assert len(parse("x = [[1], [2]]\n" * 2000).body) == 2000
    finally:
        gc.callbacks.remove(parse_another)
    assert gc.isenabled()

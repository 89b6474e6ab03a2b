"""How much work a start spends on each of the user's modules."""

import ast
import collections
import importlib.util

import pytest

from tests.support.projects import bank
from txraft.user_code import fingerprint, syntax
from txraft.user_code.dependencies import source_of
from txraft.user_code.fingerprint import code_of, hash_of_source, read_module

NAMES = [f"part{number}" for number in range(5)]
UNUSED = f"def unused():\n    from shop import {', '.join(NAMES)}\n"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("importer", "counts"), [("shop/bank.py", True), ("shop/cli.py", True), ("shop/__init__.py", False)]
)
def test_a_module_is_parsed_once_and_its_expressions_are_visited_only_for_its_hash(
    project, monkeypatch, importer, counts
):
    # With the directory, no earlier test has had the same source.
    parts = {f"shop/{name}.py": f"def f():\n    return marked({name}, {str(project.directory)!r})\n" for name in NAMES}
    files = {"shop/__init__.py": "import shop.cli\n", "shop/cli.py": "", "shop/bank.py": bank(top="import os")}
    work = collections.Counter()

    def count(module, name, is_about_a_part):
        real = getattr(module, name)

        def counting(subject):
            work[name] += is_about_a_part(subject)
            return real(subject)

        monkeypatch.setattr(module, name, counting)

    count(syntax, "parse", lambda source: b"marked" in source)
    count(fingerprint, "texts_of", lambda tree: "marked" in ast.dump(tree))
    count(ast, "iter_child_nodes", lambda node: getattr(node, "id", "") == "marked")
    machine = project.load("shop.bank:Bank", files | parts | {importer: f"{files[importer]}\n{UNUSED}"})

    assert {f"shop.{name}" for name in NAMES} <= source_of(machine).modules.keys()
    assert dict(work) == {"parse": len(NAMES), "texts_of": len(NAMES) * counts, "iter_child_nodes": 0}
    hashed = code_of(machine).modules | code_of(machine).dependencies
    assert sum("part" in name for name in hashed) == len(NAMES) * counts


def test_a_dependency_has_the_same_hash_whenever_it_is_computed(tmp_path):
    source = f'"A docstring."\nimport os\nX = {str(tmp_path)!r}\n'.encode()
    (path := tmp_path / "rules.py").write_bytes(source)
    read_module(importlib.util.spec_from_file_location("rules", path), will_hash=True)
    for for_alias in (False, True):
        assert hash_of_source(source, for_alias) == hash_of_source(source + b"# A comment.", for_alias)

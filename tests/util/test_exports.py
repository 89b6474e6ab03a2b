"""A package that imports its names on demand looks like one that has imported them."""

import ast
import importlib
import pathlib
import sys

import pytest

from txraft.util.exports import export_on_demand

PACKAGES = ["txraft", "txraft.client", "txraft.frontend", "txraft.node", "txraft.parts", "txraft.testing"]
FILES = {
    "__init__.py": "",
    "tools/__init__.py": "",
    "tools/saw.py": "class Saw: ...",
    "nails.py": "SIZE = 3",
    "broken.py": "import no_such_library",
}


@pytest.fixture
def shed(tmp_path, monkeypatch):
    for name, text in FILES.items():
        (path := tmp_path / "shed" / name).parent.mkdir(exist_ok=True)
        path.write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("shed")
    for name in [name for name in sys.modules if name.partition(".")[0] == "shed"]:
        del sys.modules[name]


def test_a_name_loads_only_its_module(shed):
    export_on_demand("shed", {"shed.tools.saw": "Saw", "shed.nails": "SIZE"})
    assert not hasattr(shed, "Hammer")
    assert shed.SIZE == 3
    assert "shed.tools" not in sys.modules


def test_a_path_through_submodules_works_without_their_import(shed):
    export_on_demand("shed", {"shed.tools.saw": "Saw"})
    assert shed.tools.saw.Saw is shed.Saw


@pytest.mark.parametrize("as_if_imported", [True, False])
def test_dir_loads_the_names_only_if_the_package_wants_that(shed, as_if_imported):
    export_on_demand("shed", {"shed.tools.saw": "Saw"}, as_if_imported)
    assert {"Saw", "tools"} & {*dir(shed)} == ({"Saw", "tools"} if as_if_imported else set())


def test_a_missing_library_is_not_mistaken_for_a_missing_name(shed):
    export_on_demand("shed", {})
    with pytest.raises(ModuleNotFoundError, match="no_such_library"):
        hasattr(shed, "broken")


@pytest.mark.parametrize("name", PACKAGES)
def test_programs_get_the_same_names_as_type_checkers(name):
    package = importlib.import_module(name)
    tree = ast.parse(pathlib.Path(package.__file__).read_text())
    [block] = [each for each in tree.body if isinstance(each, ast.If)]
    for line in block.body:
        for alias in line.names:
            assert getattr(package, alias.name) is getattr(importlib.import_module(line.module), alias.name)
    assert [each for each in package.__all__ if not hasattr(package, each)] == []

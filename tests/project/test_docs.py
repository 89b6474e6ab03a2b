"""The generated pages are current, and each address of a page that txraft names leads somewhere."""

from __future__ import annotations

import ast
import re
import runpy

import pytest

from tests.support.processes import ROOT
from tests.support.readme import PAGES
from txraft.admin.cli.raftctl import COMMANDS
from txraft.config.reference import render_reference

AT_THE_TOP = ["ARCHITECTURE", "CHANGELOG", "CONTRIBUTING", "SECURITY"]

ADDRESS = re.compile(r'(?:"([^"\n]+)" in )?\bdocs/([\w/-]+\.(?:md|rst))(?:#([\w-]+))?')
"""`docs/deploy.md#migrations`, or `"Two histories" in docs/lost-servers.md`."""


def anchor(heading: str) -> str:
    """Return the anchor that GitHub gives a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def exists(address: str) -> bool:
    name, _, wanted = address.partition("#")
    path = ROOT / "docs" / name
    if not path.is_file():
        return False
    prose = re.sub(r"(?ms)^```.*?^```$", "", path.read_text())
    return not wanted or wanted in map(anchor, re.findall(r"(?m)^#{1,3} (.*)$", prose))


def addresses_in_the_source() -> dict[str, str]:
    """Return each address that the product or an example names, with one file that does."""
    found = {}
    files = [path for top in ("txraft", "twisted", "examples") for path in (ROOT / top).rglob("*")]
    for path in [ROOT / "raft.conf", *files]:
        if not path.is_file() or path.suffix == ".pyc" or "docs/" not in (text := path.read_text(errors="replace")):
            continue
        if path.suffix == ".py":
            # A long message is split over lines, perhaps within its address. The parser joins the pieces.
            texts = [node.value for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant)]
            text = "\n".join([*(each for each in texts if isinstance(each, str)), *re.findall(r"# .*", text)])
        for heading, name, section in ADDRESS.findall(text):
            found[f"{name}#{section or anchor(heading)}".removesuffix("#")] = str(path.relative_to(ROOT))
    return found


@pytest.mark.gate
def test_each_address_in_the_source_leads_to_a_page_and_its_section():
    found = addresses_in_the_source()
    assert {"migrations.md#the-copy", "lost-servers.md#two-histories", "deploy.md"} <= set(found)
    assert {address: file for address, file in found.items() if not exists(address)} == {}
    assert not exists("typed-machine.md#change-")


@pytest.fixture(scope="module")
def generated():
    return runpy.run_path(str(ROOT / "docs" / "generate.py"))["pages"]()


def test_the_generated_pages_are_current(generated):
    stale = [name for name, text in generated.items() if PAGES[name] != text]
    assert not stale, "run `python docs/generate.py`"


def test_the_reference_has_each_command_and_each_key(generated):
    assert re.findall(r"(?m)^## raftctl (.*)$", generated["raftctl.md"]) == list(COMMANDS)
    assert "| `--read-only` |" in generated["raftctl.md"].partition("### raftctl user add\n")[2]
    keys = re.findall(r"(?m)^#?(\w+)=", render_reference())
    assert re.findall(r"(?m)^### `(.*)`$", generated["keys.md"]) == keys


def listed_in(path):
    return [(path.parent / page).resolve() for page in re.findall(r"(?m)^- \[.*?\]\((\S+\.md)\)", path.read_text())]


def test_the_six_parts_of_the_manual_list_each_page_once():
    parts = listed_in(ROOT / "docs" / "README.md")
    assert [part.stem for part in parts] == [
        "start",
        "plugins",
        "typed-classes",
        "operations",
        "reference",
        "internals",
    ]
    pages = [*(ROOT / "docs" / name for name in PAGES), *(ROOT / f"{name}.md" for name in AT_THE_TOP)]
    listed = [page for part in parts for page in listed_in(part)]
    assert sorted(listed) == sorted(page.resolve() for page in pages if page.name != "README.md")

"""The generated pages are current, and each address of a page that txraft names, or has named, leads somewhere."""

from __future__ import annotations

import ast
import re
import runpy

import pytest

from tests.support.processes import ROOT
from tests.support.readme import PAGES
from txraft.admin.cli.raftctl import COMMANDS
from txraft.config.reference import render_reference

RELEASED_PAGES = """
admin.md api.rst backup.md clients.md configure.md coordinator.md embed.md encrypt.md formats.md identity.md jobs.md
locks.md lost-servers.md manhole.md monitoring.md operate.md pitfalls.md promises.md raftcore.md redis.md replicas.md
sessions.md simulation.md snapshots.md speed.md start.md state-machine.md troubleshoot.md typed-machine.md users.md
database.md deploy.md erase.md http.md import.md json.md migrations.md containers.md debugging.md tutorial.md
deploy-reference.md keys.md members.md internals/departures.md metrics.md plugin-deployments.md plugin-digests.md
plugin-keys.md plugin-snapshots.md reasons.md
"""
"""The pages of txraft 0.3, and each page that a message or a docstring of a release names."""

RELEASED_ANCHORS = [
    "backup.md#restore",
    "clients.md#asyncio-and-twisted",
    "clients.md#repeat-a-command-safely",
    "clients.md#spread-queries-over-the-servers",
    "configure.md#change-a-key-of-a-plugin",
    "configure.md#keys-of-the-service",
    "containers.md#run-your-own-class",
    "database.md#change-the-schema",
    "database.md#how-values-are-stored",
    "database.md#migrations",
    "database.md#update-sqlite",
    "debugging.md#get-dropped-data-back",
    "deploy-reference.md#a-release-that-fails",
    "deploy-reference.md#after-a-crash",
    "deploy-reference.md#calls-on-a-standby",
    "deploy-reference.md#if-only-some-servers-refuse",
    "deploy-reference.md#if-the-cluster-refuses-to-serve",
    "deploy-reference.md#if-the-source-archive-cant-run",
    "deploy-reference.md#the-past-may-have-changed",
    "deploy-reference.md#what-a-replay-can-hide",
    "deploy.md#a-rolling-upgrade",
    "deploy.md#add-something",
    "deploy.md#change-an-enum-or-a-named-tuple",
    "deploy.md#migrations",
    "deploy.md#plugins",
    "deploy.md#roll-back",
    "import.md#warnings",
    "lost-servers.md#a-directory-was-replaced-under-a-running-server",
    "lost-servers.md#a-moved-server-has-lost-its-disk",
    "lost-servers.md#a-server-has-lost-its-disk",
    "lost-servers.md#most-servers-have-new-addresses",
    "lost-servers.md#two-histories",
    "migrations.md#if-it-fails",
    "migrations.md#remove-the-old-file",
    "migrations.md#the-copy",
    "migrations.md#two-branches-with-the-same-version",
    "migrations.md#without-a-data-directory",
    "migrations.md#write-a-migration",
    "plugin-deployments.md#a-release-that-fails",
    "plugin-deployments.md#calls-on-a-standby",
    "plugin-keys.md#change-a-key-of-a-plugin",
    "plugin-keys.md#keys-of-the-service",
    "plugin-keys.md#keys-that-differ-between-hosts",
    "plugin-snapshots.md#if-snapshot-or-restore-is-a-stub",
    "replicas.md#a-database",
    "replicas.md#a-machine-of-bytes",
    "replicas.md#plugins",
    "snapshots.md#restart-time",
    "snapshots.md#timed-snapshots",
    "state-machine.md#push-to-subscribers",
    "state-machine.md#threads",
    "troubleshoot.md#the-state-machine-stops-every-server",
    "typed-machine.md#change-the-class",
    "typed-machine.md#constants-and-other-variables",
    "typed-machine.md#decorators",
    "typed-machine.md#linters-and-type-checkers",
]
"""The sections that messages of these releases send their readers to."""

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
    # A section that was renamed or moved keeps its old address as an HTML anchor.
    former = re.findall(r'<a id="([\w-]+)"></a>', prose)
    return not wanted or wanted in [*map(anchor, re.findall(r"(?m)^#{1,3} (.*)$", prose)), *former]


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


def test_each_address_in_the_source_leads_to_a_page_and_its_section():
    found = addresses_in_the_source()
    assert {"migrations.md#the-copy", "lost-servers.md#two-histories", "deploy.md"} <= set(found)
    assert {address: file for address, file in found.items() if not exists(address)} == {}


def test_the_addresses_of_earlier_releases_still_work():
    assert [address for address in [*RELEASED_PAGES.split(), *RELEASED_ANCHORS] if not exists(address)] == []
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

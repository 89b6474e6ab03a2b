"""What the project says about its Pythons, its releases and its tests is the same in each place."""

import configparser
import re

import yaml

import txraft
from tests.support.processes import ROOT
from tests.support.releases import RELEASES, numbers_of
from txraft.core.levels import CURRENT, OLDEST_PEER


def test_each_python_that_the_package_names_is_tested():
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    named = re.findall(r"Python :: (3\.\d+)", setup["metadata"]["classifiers"])
    jobs = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text())["jobs"]
    assert named == setup["tox:tox"]["env_list"].split(", ") == jobs["quick"]["strategy"]["matrix"]["python"]
    assert setup["options"]["python_requires"] == f">={named[0]}"


def test_the_changelog_has_the_steps_for_this_release_and_the_commit_of_each_earlier_one():
    text = (ROOT / "CHANGELOG.md").read_text()
    this = txraft.__version__.rpartition(".")[0]
    earlier = sorted({*RELEASES} - {this}, key=numbers_of)
    assert [*RELEASES][: len(earlier)] == earlier, "the gate upgrades from the last one"
    rows = re.findall(r"(?m)^\| (\d\S+) \| \d{4}-\d\d-\d\d \| `(\w+)` \|", text)
    assert rows == [(each, RELEASES[each]) for each in reversed(earlier)]
    assert re.findall(r"(?m)^## (\d\S+)$", text) == [this]
    assert f"\n### From {earlier[-1]} to {this}\n" in text
    status = rf"Released on \d{{4}}-\d\d-\d\d, as commit `{RELEASES[this]}`" if this in RELEASES else "Not released yet"
    assert re.search(rf"(?m)^## {this}\n\n{status}\.$", text)


def test_this_release_has_its_own_level_and_accepts_peers_from_the_previous_release_on():
    releases = sorted({*RELEASES, txraft.__version__.rpartition(".")[0]}, key=numbers_of)
    assert [OLDEST_PEER.release, CURRENT.release] == releases[-2:]
    assert f"the previous release, which is {OLDEST_PEER.release}." in (ROOT / "docs/upgrade.md").read_text()


def test_each_departure_from_the_paper_names_a_test_that_exists():
    section = (ROOT / "docs/internals/departures.md").read_text()
    _, *rows = re.findall(r"(?m)^\| .* \| (.*) \|$", section)
    assert rows
    for cell in rows:
        file, name = re.fullmatch(r"`(\S+)`(?: `(\w+)`)?", cell).groups()
        text = (ROOT / "tests" / file).read_text()
        assert name is None or f"def {name}(" in text, cell

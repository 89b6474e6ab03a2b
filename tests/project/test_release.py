"""What the project says about its Pythons, its releases and its tests is the same in each place."""

import configparser
import itertools
import re

import yaml

import txraft
from tests.support.processes import ROOT
from tests.support.releases import RELEASES, numbers_of
from txraft.core.levels import CURRENT, OLDEST_PEER

HEADING = r"(?m)^(?:##|# Release) (\d\S+)$"


def test_each_python_that_the_package_names_is_tested():
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    named = re.findall(r"Python :: (3\.\d+)", setup["metadata"]["classifiers"])
    jobs = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text())["jobs"]
    assert named == setup["tox:tox"]["env_list"].split(", ") == jobs["quick"]["strategy"]["matrix"]["python"]
    assert setup["options"]["python_requires"] == f">={named[0]}"


def whole_changelog():
    """Return the changelog, followed by the pages of the earlier releases that it lists."""
    pages = re.findall(r"(?m)^- \[Release .*\]\((.*)\)$", (ROOT / "CHANGELOG.md").read_text())
    return "\n".join((ROOT / each).read_text() for each in ["CHANGELOG.md", *pages])


def test_the_changelog_has_the_date_and_the_commit_of_each_release():
    text = whole_changelog()
    assert dict(re.findall(HEADING + r"\n\nReleased on \d{4}-\d\d-\d\d, as commit `(\w+)`", text)) == RELEASES
    assert txraft.__version__.startswith(re.search(HEADING, text)[1] + ".")


def test_the_changelog_and_the_upgrade_steps_have_each_release_in_the_order_of_its_numbers():
    releases = sorted({*RELEASES, txraft.__version__.rpartition(".")[0]}, key=numbers_of)
    assert [*RELEASES] == releases[: len(RELEASES)], "the gate upgrades from the last one"
    assert re.findall(HEADING, whole_changelog()) == releases[::-1]
    steps = re.findall(r"(?m)^###? From (\S+) to (\S+)$", whole_changelog())
    assert steps[::-1] == [*itertools.pairwise(releases[releases.index("0.6") :])]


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

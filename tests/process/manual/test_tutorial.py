"""docs/tutorial.md works from its first file to its last command, and shows what its reader sees."""

from __future__ import annotations

import configparser
import re

import pytest

from tests.support.processes import ROOT
from tests.support.readme import PAGES
from tests.support.walkthrough import Reader

INSTALLATION, _, STEPS = PAGES["tutorial.md"].partition("## 2. ")


def test_the_tutorial_installs_extras_that_exist():
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    [extras] = re.findall(r"\$ pip install .*txraft\[(.*)\]", INSTALLATION)
    assert set(extras.split(",")) <= set(setup["options.extras_require"])


@pytest.mark.full
@pytest.mark.process
def test_the_tutorial_does_what_it_shows(tmp_path, stack):
    directory = tmp_path / "box-office"
    directory.mkdir()
    reader = Reader(directory, stack)
    reader.follow(STEPS)
    reader.press_ctrl_c()
    assert (directory / "before-v3.backup").exists()

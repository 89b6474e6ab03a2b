"""docs/plugin-tutorial.md works from its first file to its last command, and shows what its reader sees."""

from __future__ import annotations

import pytest

from tests.support.plugin_tutorial import PAGE, Operator
from tests.support.processes import ROOT, wait_until
from tests.support.readme import blocks


def test_the_plugin_of_the_tutorial_is_the_example():
    [block] = blocks("python", PAGE)
    name, code = block.removeprefix("# ").split("\n", 1)
    _docstring, example = (ROOT / "examples" / "tickets" / name).read_text().split("\n\n", 1)
    assert code == example


@pytest.mark.full
def test_the_plugin_tutorial_does_what_it_shows(tmp_path, shell, stack):
    (directory := tmp_path / "tickets").mkdir()
    operator = Operator(directory, shell)
    stack.callback(operator.kill_the_rest)
    operator.follow()
    wait_until(lambda: not [*directory.glob("*.pid")], "all servers have stopped")
    assert [path.name for path in directory.glob("*.log") if "Traceback" in path.read_text()] == []

"""Fixed seeds of the drawn projects. `python -m tests.rig.projects` runs fresh ones."""

from __future__ import annotations

import pytest

from tests.rig.projects import Project, run

SEEDS = {
    5: "unchanged",
    15: "unchanged",
    22: "source",
    1: "source",
    18: "unseen",
    32: "unseen",
    111: "plugin",
    127: "plugin",
}


def kind_of(project):
    if project.is_plugin:
        return "plugin"
    if all(change == "nothing" for change, _ in project.steps):
        return "unchanged"
    return "source" if project.is_all_source else "unseen"


def test_the_fixed_seeds_draw_each_kind_of_project():
    assert {seed: kind_of(Project.draw(seed)) for seed in SEEDS} == SEEDS


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("seed", SEEDS)
def test_each_acknowledged_result_is_kept_or_the_cluster_says_that_it_may_not_be(tmp_path, seed):
    run(seed, tmp_path)

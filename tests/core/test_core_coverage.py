"""The branch coverage of the core in simulated clusters."""

from __future__ import annotations

import json
import pathlib
import subprocess
import sys

import pytest

pytestmark = pytest.mark.background

ROOT = pathlib.Path(__file__).parents[2]
LEAST_PERCENT = 95
SEEDS = {
    "crashes": 2,
    "elections": 4,
    "full-logs": 10,
    "laggards": 16,
    "late": 3,
    "leases": 2,
    "members": 24,
    "newcomers": 8,
    "quick-replays": 3,
    "removals": 22,
    "replays": 2,
    "rollbacks": 12,
    "snapshots": 8,
    "sessions": 1,
    "standard": 3,
    "strangers": 16,
}
"""By profile. The scripted clusters of tests/node run, too. With each line traced, that takes over 20 minutes."""

PROGRAM = """
import json
import pathlib
import sys

import coverage

# invariants.py only judges the rest: each of its failing branches is for a bug.
sources = {"source": ["txraft.core"]}
measured = coverage.Coverage(data_file=None, config_file=False, branch=True, **sources)
# Imports that only a type checker carries out.
measured.exclude("if TYPE_CHECKING:")
with measured.collect():
    from txraft.testing.campaign import be_quiet
    from txraft.testing.simulation import Options, run_options

    be_quiet()
    for profile, count in json.loads(sys.argv[1]).items():
        for seed in range(count):
            run_options(Options.expand(seed, profile))

    import pytest

    scripted = [file for file in pathlib.Path(sys.argv[2]).glob("test_*.py") if "import Cluster" in file.read_text()]
    assert pytest.main(["--all", "-n", "0", "-q", "-p", "no:cacheprovider", *map(str, scripted)]) == 0
measured.json_report(outfile="all.json")
# A run that gets there has found a bug of ours.
measured.exclude("raise (InvariantBroken|TwoHistories|NotLeading)")
measured.exclude("if not 0 < self.heartbeat_ticks < ")
measured.json_report(outfile="reachable.json")
measured.report(show_missing=True, skip_covered=True)
"""


@pytest.mark.full
def test_the_simulation_takes_95_percent_of_the_branches_of_the_core(tmp_path):
    """The checks say nothing about a branch that no run takes. `pytest -rP` lists these branches."""
    run = subprocess.run(
        [sys.executable, "-c", PROGRAM, json.dumps(SEEDS), str(ROOT / "tests/node")],
        cwd=tmp_path,
        env={"PYTHONPATH": str(ROOT), "PATH": ""},
        capture_output=True,
        text=True,
    )
    print(run.stdout, run.stderr)
    assert run.returncode == 0
    all_, reachable = (json.loads((tmp_path / f"{name}.json").read_text())["totals"] for name in ("all", "reachable"))
    print(f"branches: {percent_of_branches(all_):.1f} %; without those to a broken invariant:")
    print(f"branches: {percent_of_branches(reachable):.1f} %, with lines: {reachable['percent_covered']:.1f} %")
    assert reachable["num_branches"] > 200, "the core was measured, not something else"
    assert percent_of_branches(reachable) >= LEAST_PERCENT
    assert min(all_["percent_covered"], reachable["percent_covered"]) >= LEAST_PERCENT


def percent_of_branches(totals: dict[str, float]) -> float:
    return 100 * totals["covered_branches"] / totals["num_branches"]

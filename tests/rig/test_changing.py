"""Membership changes in clusters of cores, under random faults. See tests/rig/changing.py."""

from __future__ import annotations

import os
import pathlib
import subprocess
import sys

import pytest

from tests.rig.changing import main, run_seed
from tests.support.seeds import seeds
from txraft.core.change import NoMajority, Reconfiguration

ROOT = pathlib.Path(__file__).parents[2]
RUNS = 25
"""How many runs a test does. They take 3 s."""


@pytest.mark.full
@pytest.mark.parametrize("block", seeds(1, 6))
def test_changes_succeed_whatever_has_happened_before(block):
    for seed in range(block * RUNS, (block + 1) * RUNS):
        run_seed(seed)


@pytest.mark.gate
def test_a_seed_decides_the_whole_run():
    """Also the order in which a process iterates its sets must not matter."""
    command = [sys.executable, "-c", "from tests.rig.changing import run_seed; print(*run_seed(7).trace, sep='\\n')"]
    traces = [
        subprocess.run(
            command, cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": hash_seed}, capture_output=True, check=True
        )
        for hash_seed in ("1", "2")
    ]
    assert len(traces[0].stdout.splitlines()) > 20
    assert traces[0].stdout == traces[1].stdout


def test_a_failed_run_says_what_happened_and_how_to_repeat_it(monkeypatch, capsys):
    def refuse(*_):
        raise NoMajority("4")

    monkeypatch.setattr(Reconfiguration, "_require_majority", refuse)
    assert main(["--first-seed", "5", "--seeds", "1"]) == 1
    trace = capsys.readouterr().out
    assert "seed 5 failed:" in trace
    assert "must change the voters to" in trace
    assert "==>  NoMajority: 4: not answering" in trace
    assert "python -m tests.rig.changing --first-seed 5 --seeds 1\n" in trace
    assert trace.endswith("1 runs, 1 failed: [5]\n")

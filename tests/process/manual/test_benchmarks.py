"""`benchmarks/overload.py` still runs. Its figures depend on the host, so only its counts are checked."""

import re
import subprocess
import sys

import pytest

from tests.support.processes import ROOT


@pytest.mark.long
def test_the_overload_benchmark_counts_each_command_of_a_batch_whose_leader_is_killed(tmp_path):
    command = [sys.executable, ROOT / "benchmarks" / "overload.py", "kill", "--seconds=1"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    figures = dict(re.findall(r"^ +(\S.*?)  +(\S.*)$", output, re.MULTILINE))
    assert figures["calls"] == figures["commands that ran once"] == "40"
    assert int(figures["elections"]) >= 1
    assert list(tmp_path.iterdir()) == []

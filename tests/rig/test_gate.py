"""The gate runs each test with real processes, unless it is marked `soak`. No file may leave the gate that way."""

from __future__ import annotations

import pathlib
import re
import sys

from tests.support.processes import ROOT, run

FILES = {path: path.read_text() for path in sorted((ROOT / "tests").rglob("test_*.py")) if path.name != "test_gate.py"}


def files_with(expression: str, paths: list[pathlib.Path]) -> set[str]:
    """Return the names of the files that have a test with these marks."""
    options = ("-q", "-n", "0", "-p", "no:cacheprovider", "--collect-only", "--long", "-m", expression)
    collected = run([sys.executable, "-m", "pytest", *options, *map(str, paths)], ROOT)
    assert collected.returncode == 0, collected.stdout
    return {line.partition("::")[0] for line in collected.stdout.splitlines() if "::" in line}


def test_each_file_with_tests_for_the_soak_keeps_real_processes_in_the_gate():
    paths = [path for path, text in FILES.items() if re.search(r"\bmark\.soak\b", text)]
    # Upgrades from the releases before the last one may leave the gate.
    paths = [path for path in paths if path.parent.name != "releases" or path.name == "test_rolling_upgrade.py"]
    assert paths
    assert files_with("process and not soak", paths) == {str(path.relative_to(ROOT)) for path in paths}

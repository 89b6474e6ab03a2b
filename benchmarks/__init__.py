"""txraft's benchmarks. README.md lists the scripts, and explains how to run them."""

import pathlib
import sys

ROOT = pathlib.Path(__file__).parents[1]
MACHINES = ROOT / "benchmarks" / "machines"
BANK = ROOT / "examples" / "bank"

# Servers load these state machines as top-level modules, so their clients import them by the same names.
sys.path += [str(MACHINES), str(BANK)]

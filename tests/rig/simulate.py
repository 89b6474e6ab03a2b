"""
`raftctl simulate` for txraft's own code: it also counts what the runs have reached, and makes the checks of `coverage`.

    python -m tests.rig.simulate --seeds 100
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from tests.rig.coverage import EVERYTHING, missing
from tests.rig.coverage.watch import observe_simulations
from txraft.testing import command
from txraft.testing.campaign import Totals, be_quiet


def coverage_rows(totals: Totals) -> list[tuple[str, str]]:
    never = missing(totals.reached)
    reached = f"{len(EVERYTHING) - len(never):,} of {len(EVERYTHING):,} outcomes and rows of tests/pitfalls.md"
    return [("coverage", f"{reached} were reached"), *(("  never", name) for name in never)]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.rig.simulate")
    command.add_arguments(parser)
    observe_simulations()
    return command.run(parser.parse_args(arguments), more_rows=coverage_rows)


if __name__ == "__main__":
    be_quiet()
    sys.exit(main(sys.argv[1:]))

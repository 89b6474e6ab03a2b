"""
Prints a Markdown table of many operations' CPU time, at a usual size and at ten times that, each beside a baseline.

    python -m benchmarks.width [ROW ...]

An operation and its baseline are measured alternately, and the ratio is the median of the pairs. A CPU time includes
the client, the servers and their children. A ratio that grows with the size shows an operation that scales worse than
its baseline.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile

from benchmarks.support import servers
from benchmarks.support.turns import parse_turns
from benchmarks.width import calls, connections, data, plugin, tools
from benchmarks.width.pairs import Row, Side

ROWS = {row.name: row for module in (calls, connections, plugin, data, tools) for row in module.ROWS}
LIMIT_S = 15
"""A slow operation gets no further turns once its pairs have taken this much CPU time."""
HEADING = (
    "| row | operation | baseline | n | ms | ratio | ms at 10 n | ratio at 10 n |\n|---|---|---|--:|--:|--:|--:|--:|"
)


def rounded(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def compared(operation: Side, baseline: Side, options: argparse.Namespace) -> str:
    """Return the table cells with the operation's CPU time in milliseconds, and its ratio to the baseline's."""
    pairs: list[tuple[float, float]] = []
    while len(pairs) < options.turns and sum(map(sum, pairs)) < LIMIT_S:
        pairs.append((operation.cpu_s(options.seconds), baseline.cpu_s(options.seconds)))
    milliseconds = 1000 * statistics.median(ours for ours, _ in pairs)
    return f"{rounded(milliseconds)} | {rounded(statistics.median(ours / other for ours, other in pairs))}"


def measure(row: Row, options: argparse.Namespace) -> None:
    size = max(1, round(row.size * options.scale))
    cells = " | ".join(compared(*pair, options) for pair in row.pairs([size, 10 * size]))
    print(f"| `{row.name}` | {row.operation} | {row.baseline} | {size:,} | {cells} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1.0, help="multiply each size by this; default: 1")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parse_turns(parser, ROWS, turns=3, seconds=0.2)
    if not 0 < options.scale <= 10:
        parser.error(f"--scale is {options.scale}; use more than 0, and at most 10")
    if options.child:
        measure(ROWS[options.row[0]], options)
        return
    # Each row has its own process, which imports the chosen checkout, and inherits no garbage from the previous row.
    command = [*servers.python_command(__file__), "--child"]
    command += [f"--{name}={getattr(options, name)}" for name in ("turns", "seconds", "scale")]
    print(HEADING, flush=True)
    with tempfile.TemporaryDirectory() as cache:
        # Programs must find their bytecode, as in an installation, even if the checkout is read-only.
        environment = {"PYTHONPYCACHEPREFIX": cache} | servers.environment(options.checkout)
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        failed = [name for name in options.row or ROWS if subprocess.call([*command, name], env=environment)]
    if failed:
        sys.exit(f"These rows failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()

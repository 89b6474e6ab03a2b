"""
Draws the time to recover against the work done before the crash.

    python -m benchmarks.recovery.chart benchmarks/recovery/recovery.json docs/recovery.svg

`measure.py --figures FIGURES` collects the data, over as many runs as you like. Each of its labels becomes a line.
"""

from __future__ import annotations

import argparse
import itertools
import json
import pathlib

COLOURS = "#2f6f9f", "#c8742b", "#5a8f5a", "#8a6aa8", "#777777"
PANELS = {
    "answered_s": "First answer after kill -9 of all servers, in s",
    "cpu_s": "CPU time of a server's recovery, in s",
}


def record(path: pathlib.Path, label: str, calls: int, answered_s: float, cpu_s: float) -> None:
    """Add a point to the file of figures, or replace the point that has this label and these calls."""
    lines = json.loads(path.read_text()) if path.exists() else {}
    lines.setdefault(label, {})[str(calls)] = {"answered_s": round(answered_s, 2), "cpu_s": round(cpu_s, 2)}
    path.write_text(json.dumps(lines, indent=1) + "\n")


def draw(figures: pathlib.Path, path: pathlib.Path) -> None:
    import matplotlib.figure

    lines = json.loads(figures.read_text())
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "txraft", "font.family": "sans-serif"}):
        figure = matplotlib.figure.Figure(figsize=(8, 3), layout="constrained")
        panels = figure.subplots(1, 2)
        for axes, (key, title) in zip(panels, PANELS.items(), strict=True):
            # Sorted, so that txraft has the first colour whichever line was measured first.
            for label, colour in zip(
                sorted(lines, key=lambda each: ("txraft" not in each, each)), itertools.cycle(COLOURS)
            ):
                points = sorted((int(calls) / 1000, point[key]) for calls, point in lines[label].items())
                axes.plot(*zip(*points, strict=True), marker="o", markersize=4, color=colour, label=label)
            axes.set_title(title, loc="left", fontsize="medium", fontweight="bold")
            axes.set_xlabel("calls before the crash, in thousands")
            axes.set_ylim(bottom=0)
            axes.spines[["top", "right"]].set_visible(False)
        panels[0].legend(frameon=False)
        figure.savefig(path, metadata={"Date": None, "Creator": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("figures", type=pathlib.Path)
    parser.add_argument("chart", type=pathlib.Path)
    arguments = parser.parse_args()
    draw(arguments.figures, arguments.chart)


if __name__ == "__main__":
    main()

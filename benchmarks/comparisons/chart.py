"""
Draws the comparison chart from the ratios that `compare --ratios FILE` has collected.

    python -m benchmarks.comparisons.chart benchmarks/comparisons/ratios.json docs/speed.svg
"""

from __future__ import annotations

import argparse
import json
import pathlib
from typing import Any

import matplotlib.figure
import matplotlib.patches

from benchmarks.comparisons.compare import DISTANT, ROWS, TLS_SUFFIX, FrozenRow, title_of


def draw(ratios: dict[str, float], path: pathlib.Path) -> None:
    """Draw a bar for each of these ratios, in one panel for each peer and distance. Encrypted rows are hatched."""
    titles = {
        ("PySyncObj", False): "Plugins and typed calls, as a multiple of PySyncObj",
        ("Postgres", False): "Rows and jobs, as a multiple of Postgres",
        ("Postgres", True): "Rows and jobs, with a round trip of 1 ms",
        ("etcd", False): "Key-value store, as a multiple of etcd",
        ("etcd", True): "Key-value store, with a round trip of 1 ms",
    }
    groups: dict[str, list[str]] = {}
    measured = {key.removesuffix(TLS_SUFFIX) for key in ratios}
    suffixes = sorted({TLS_SUFFIX * key.endswith(TLS_SUFFIX) for key in ratios})
    for panel, title in titles.items():
        for key, row in sorted(ROWS.items(), key=lambda item: [*ROWS].index(item[0].removesuffix("-lease"))):
            if key in measured and (row.peer_name, key in DISTANT) == panel and not isinstance(row, FrozenRow):
                groups.setdefault(title, []).append(key)
    heights = [len(shown) for shown in groups.values()]
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "txraft", "font.family": "sans-serif"}):
        inches = 0.4 + 0.6 * len(groups) + (0.2 + 0.1 * len(suffixes)) * sum(heights)
        figure = matplotlib.figure.Figure(figsize=(7.5, inches), layout="constrained")
        panels = figure.subplots(len(groups), sharex=True, squeeze=False, height_ratios=heights)[:, 0]
        for axes, (title, shown) in zip(panels, groups.items(), strict=True):
            _draw_bars(axes, shown, suffixes, ratios)
            axes.axvline(1, color="black", linewidth=1)
            axes.set_ylim(len(shown) - 0.5, -0.5)
            axes.set_title(title, loc="left", fontsize="medium", fontweight="bold")
            axes.spines[["top", "right"]].set_visible(False)
        panels[-1].set_xlabel("speed of txraft; at the line, both are equally fast")
        if TLS_SUFFIX in suffixes:
            legend = [
                matplotlib.patches.Patch(facecolor="grey", label=label, **_style(suffix))
                for suffix, label in (("", "neither side is encrypted"), (TLS_SUFFIX, "both sides are encrypted"))
                if suffix in suffixes
            ]
            figure.legend(handles=legend, loc="outside upper right", ncols=2, frameon=False)
        figure.savefig(path, metadata={"Date": None, "Creator": None})


def _style(suffix: str) -> dict[str, Any]:
    return {"hatch": "////" if suffix else None, "edgecolor": "white", "linewidth": 0}


def _draw_bars(axes: Any, keys: list[str], suffixes: list[str], ratios: dict[str, float]) -> None:
    """Draw a bar for each of these rows and suffixes that has a ratio."""
    height = 0.8 / len(suffixes)
    for number, suffix in enumerate(suffixes):
        offset = (number + 0.5) * height - 0.4
        own = {place + offset: ratios[key + suffix] for place, key in enumerate(keys) if key + suffix in ratios}
        colours = ["#2f6f9f" if ratio >= 1 else "#c8742b" for ratio in own.values()]
        bars = axes.barh([*own], [*own.values()], height=0.9 * height, color=colours, **_style(suffix))
        background = {"facecolor": "white", "edgecolor": "none", "pad": 0}
        axes.bar_label(bars, fmt="%.1f", padding=4, fontsize="small", bbox=background)
    axes.set_yticks(range(len(keys)), [*map(title_of, keys)])


def main() -> None:
    parser = argparse.ArgumentParser(description="Draw the chart of txraft's speed beside other systems.")
    parser.add_argument("ratios", type=pathlib.Path)
    parser.add_argument("chart", type=pathlib.Path)
    options = parser.parse_args()
    draw(json.loads(options.ratios.read_text()), options.chart)


if __name__ == "__main__":
    main()

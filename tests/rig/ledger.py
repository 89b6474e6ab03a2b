"""
Counts the seeds in a ledger of `raftctl simulate`, by profile.

    python -m tests.rig.ledger [FILE]

The default is docs/ledger.jsonl.
"""

from __future__ import annotations

import json
import pathlib
import sys
from collections import defaultdict
from collections.abc import Iterable

import attrs

LEDGER = pathlib.Path(__file__).parents[2] / "docs" / "ledger.jsonl"


@attrs.define
class Seeds:
    """
    The seeds of one profile.

    :ivar passed: those whose last run passed.
    :ivar failed: those whose last run failed.
    :ivar unnamed: number of passed runs in old lines, which name no seeds. Some of these runs may repeat others.
    """

    passed: set[int] = attrs.field(factory=set)
    failed: set[int] = attrs.field(factory=set)
    unnamed: int = 0


def seeds_by_profile(lines: Iterable[str]) -> dict[str, Seeds]:
    """Return the seeds in a ledger's lines, which are in the order of their runs."""
    profiles: dict[str, Seeds] = defaultdict(Seeds)
    for record in map(json.loads, lines):
        seeds = profiles[record["profile"]]
        if "first_seed" not in record:
            seeds.unnamed += record["seeds"] - record["violations"]
            continue
        run = set(range(record["first_seed"], record["first_seed"] + record["seeds"]))
        failed = set(map(int, record["failed_seeds"]))
        seeds.passed = (seeds.passed | run) - failed
        seeds.failed = (seeds.failed - run) | failed
    return dict(profiles)


def main(path: str | pathlib.Path = LEDGER) -> None:
    """Print a line for each profile."""
    print(f"{'profile':12} {'passed seeds':>12} {'unnamed runs':>13}  failed seeds")
    for profile, seeds in sorted(seeds_by_profile(pathlib.Path(path).read_text().splitlines()).items()):
        print(f"{profile:12} {len(seeds.passed):12} {seeds.unnamed:13} ", *sorted(seeds.failed))


if __name__ == "__main__":
    main(*sys.argv[1:])

"""All disks that a crash can leave. Each unsynced sector and file name is either kept or lost."""

from __future__ import annotations

import random
from collections.abc import Iterator

from txraft.testing.world.disk import FakeDisk


def crashes(disk: FakeDisk, limit: int, rng: random.Random) -> Iterator[FakeDisk]:
    """
    Yield the possible disks after a crash. Some may be equal.

    :param limit: if there are more than this, yield the first `limit`, one that kept everything, and `limit` random
        ones.
    """
    decisions: list[bool] = []
    for _ in range(limit):
        choice = _Choice(decisions)
        yield disk.crashed(choice)
        decisions = choice.decisions
        # Count up in binary: keep the last thing that was lost, and lose everything after it.
        while decisions and decisions[-1]:
            decisions.pop()
        if not decisions:
            return
        decisions[-1] = True
    yield disk.crashed(lambda: True)
    for _ in range(limit):
        yield disk.crashed(lambda: rng.random() < 0.5)


class _Choice:
    """Gives the planned answers, and then False."""

    def __init__(self, decisions: list[bool]) -> None:
        self.decisions: list[bool] = []
        self._told = iter(decisions)

    def __call__(self) -> bool:
        self.decisions.append(next(self._told, False))
        return self.decisions[-1]

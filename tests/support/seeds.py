"""Seeds for tests with random events: a few of them by default, all with `pytest --long`."""

from __future__ import annotations

import pytest


def seeds(few: int, count: int) -> list[object]:
    """Return the numbers below `count`, as parameters of a test. All but the first `few` are marked `long`."""
    return [*range(few), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(few, count))]

"""Seeds for tests with random events."""

from __future__ import annotations

import pytest


def seeds(few: int, count: int) -> list[object]:
    """Return the numbers below `count`, as parameters of a simulation. All but the first `few` are marked `full`."""
    marks = [pytest.mark.full, pytest.mark.background]
    return [*range(few), *(pytest.param(seed, marks=marks) for seed in range(few, count))]

"""
Measures what simulated runs have tested: role × message × outcome, and the situations of tests/pitfalls.md.

A passing check proves nothing about situations that never occurred. The core has no counters for this: all of them are
kept here, by observing it.
"""

from __future__ import annotations

from collections.abc import Mapping

from tests.rig.coverage.catalogue import SITUATIONS
from tests.rig.coverage.cells import CELLS

EVERYTHING = (*map(str, CELLS), *SITUATIONS)
"""The names of all counters: `role Message: outcome`, and the ids of the rows in tests/pitfalls.md."""


def missing(reached: Mapping[str, int]) -> list[str]:
    """Return the names of the counters that are zero."""
    return [name for name in EVERYTHING if not reached.get(name)]

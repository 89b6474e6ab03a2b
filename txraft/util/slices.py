"""Spreads work for many clients over several reactor turns, so that it doesn't delay heartbeats."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

SLICE_S = 0.004
"""The approximate time budget per reactor turn for each kind of bulk work. By default, Raft ticks every 10 ms."""


def in_slices(clock: Any, steps: Iterator[object]) -> None:
    """
    Run the iterator `steps` to its end, in slices of about `SLICE_S`: the first now, and one in each later turn.

    Any other event may be handled between two steps.
    """
    deadline = clock.seconds() + SLICE_S
    for _ in steps:
        if clock.seconds() >= deadline:
            clock.callLater(0, in_slices, clock, steps)
            return

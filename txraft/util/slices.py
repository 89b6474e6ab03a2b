"""Work for many clients, spread over reactor turns so that no heartbeat waits for all of it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

SLICE_S = 0.004
"""About how long one kind of work for many clients takes in one turn. A tick comes every 10 ms by default."""


def in_slices(clock: Any, steps: Iterator[object]) -> None:
    """Exhaust `steps`: for one slice now, and the rest in later turns. Anything may happen between two steps."""
    deadline = clock.seconds() + SLICE_S
    for _ in steps:
        if clock.seconds() >= deadline:
            clock.callLater(0, in_slices, clock, steps)
            return

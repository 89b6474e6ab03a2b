"""For tests of a part that stands alone, without a cluster."""

from __future__ import annotations

import copy
from datetime import timedelta
from typing import Any

from txraft import Machine
from txraft.typed.model.machine import attributes_of


def seconds(number: float) -> timedelta:
    return timedelta(seconds=number)


def spend(part: Machine, number: float) -> None:
    """Let so many seconds pass at once for a part that stands alone, and check it."""
    part.elapsed += seconds(number)
    if (due := part.wake_at()) is not None and due <= part.elapsed:
        part.wake()
    due = part.wake_at()
    assert due is None or due > part.elapsed
    part.check()


def state_of(part: Machine) -> dict[str, Any]:
    """Return a copy of a part's state."""
    return {name: copy.deepcopy(getattr(part, name)) for name in attributes_of(type(part))}

"""Whether a port turns new connections away. The cluster's verdict shows that."""

from __future__ import annotations

import math
from time import monotonic

REMEMBERED_S = 30.0
"""How long a refusal counts. Clients come and go at a limit, and an alert must not begin anew each time."""


class Refusals:
    """The refusals at one limit. A port that is full, but has refused nobody, is in order."""

    def __init__(self) -> None:
        self._until = -math.inf

    def record(self) -> None:
        """A connection was refused."""
        self._until = monotonic() + REMEMBERED_S

    def go_on(self, is_full: bool) -> bool:
        """Return whether there was a refusal lately, or the port has been full since one. Call this often."""
        is_recent = monotonic() < self._until
        if is_recent and is_full:
            self.record()
        return is_recent

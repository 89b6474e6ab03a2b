"""Tracks whether a port has recently refused connections, for the cluster's health verdict."""

from __future__ import annotations

import math
from time import monotonic

REMEMBERED_S = 30.0
"""
How long a refusal counts as recent. A port at its limit refuses clients only intermittently, and the alert must not
flap.
"""


class Refusals:
    """
    Tracks recent refusals at one connection limit. A port that is full, but hasn't refused anyone, counts as healthy.
    """

    def __init__(self) -> None:
        self._until = -math.inf

    def record(self) -> None:
        """Record that a connection was just refused."""
        self._until = monotonic() + REMEMBERED_S

    def has_refused_recently(self, is_full: bool) -> bool:
        """
        Return whether there was a recent refusal, or the port has stayed full since one. The caller must poll this
        often.
        """
        is_recent = monotonic() < self._until
        if is_recent and is_full:
            self.record()
        return is_recent

"""
A cheap histogram of durations for metrics. That of `prometheus_client` takes a lock, and adds one value at a time.
"""

from __future__ import annotations

from bisect import bisect_left

BOUNDS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Histogram:
    """
    Counts durations in buckets. Only one thread may add to it.

    :ivar counts: the non-cumulative count for each bucket, whose inclusive upper bound is in `BOUNDS_S`. The last count
        is for durations above all bounds.
    """

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, seconds: float, count: int = 1) -> None:
        """Record `count` events that took `seconds` each."""
        self.counts[bisect_left(BOUNDS_S, seconds)] += count
        self.sum_s += seconds * count

    @property
    def count(self) -> int:
        """The number of durations."""
        return sum(self.counts)

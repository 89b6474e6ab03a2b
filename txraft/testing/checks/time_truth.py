"""Compares the elapsed time in the log with the time that has really passed."""

from __future__ import annotations

from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.testing.checks.invariants import require

MAX_LOST_MS = 50
"""How much elapsed time may go uncounted between two entries. A new leader doesn't know the last message's latency."""


class TrueTime:
    """
    Records when each entry was appended, and checks the entries' elapsed times against that.

    Use this only while all clocks run at the correct speed.

    :param may_lose: whether servers restart or are paused. Elapsed time may then be lost, but must still never run
        ahead.
    """

    def __init__(self, may_lose: bool = False) -> None:
        self._may_lose = may_lose
        self._appended: dict[tuple[int, int], tuple[int, int]] = {}
        """By index and term: the real time in ms, and the elapsed time of the entry."""

    def check(self, raft: Raft, now_ms: int) -> None:
        """
        Check the entries that a leader has just appended.

        :raises InvariantBroken: the elapsed time between two entries is more than the real time, or much less.
        """
        log, term = raft.log, raft.term
        if not isinstance(raft.role, Leader) or log.last_term != term:
            return
        first_index = log.last_index + 1
        while log.term(first_index - 1) == term and (first_index - 1, term) not in self._appended:
            first_index -= 1
        before = self._appended.get((first_index - 1, log.term(first_index - 1) or 0))
        for index in range(first_index, log.last_index + 1):
            now = now_ms, log.elapsed_ms(index)
            if before is not None and before[1]:
                real_ms, counted_ms = now[0] - before[0], now[1] - before[1]
                facts = raft.server_id, index, real_ms, counted_ms
                require(counted_ms <= real_ms + 2, "elapsed time runs ahead, so leases end early", *facts)
                is_counted = self._may_lose or counted_ms >= real_ms - MAX_LOST_MS
                require(is_counted, "elapsed time was lost, so leases end late", *facts)
            self._appended[index, term] = before = now

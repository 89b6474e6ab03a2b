"""Interrupts slow queries and logs slow commands, since a server does nothing else while a statement runs."""

import os
import time

from twisted.logger import Logger

from txraft.parts.database.tokens import shown
from txraft.util.breakpoints import running_s

QUERY_S = 0.05
"""A query is interrupted after this much processor time in SQL. That is a third of the default election timeout."""
QUERY_WALL_S = 1.0
"""A query is also interrupted after this much real time, as when it waits for the disk or for the processor."""
FORKING_WALL_S = 0.1
"""The limit of real time on a server that can run an interrupted query again in a child process."""
SLOW_S = 0.1
"""A command that takes longer is logged, at most once in `LOG_PAUSE_S`."""
LOG_PAUSE_S = 10.0

_log = Logger("txraft.parts.database.store")  # Users may filter by this name of earlier releases.


class QueryTimer:
    """Times the running query or command from its first `is_late`, so a quick one never reads a clock."""

    def __init__(self) -> None:
        self.is_query = False
        self.began: tuple[float, float] | None = None  # In processor time and in real time. None: not yet.
        self.patient_until: float | None = None  # A deadline that replaces the limits of queries.
        self._may_retry = False
        self._log_at = 0.0

    def begin_query(self, may_retry: bool) -> None:
        """Start timing a query. See `wall_limit_s` for the argument."""
        self.is_query = True
        self.began = None
        self._may_retry = may_retry

    def is_late(self, sql: str) -> bool:
        """Return whether to interrupt the running query, and log a slow command."""
        cpu_s, wall_s = time.thread_time(), running_s()
        self.began = self.began or (cpu_s, wall_s)
        if self.is_query and self.patient_until is not None:
            return wall_s > self.patient_until
        if self.is_query:
            return cpu_s - self.began[0] > QUERY_S or wall_s - self.began[1] > wall_limit_s(self._may_retry)
        if wall_s - self.began[1] > SLOW_S and wall_s >= self._log_at:
            self._log_at = wall_s + LOG_PAUSE_S
            _log.warn(
                "a command has run for {seconds:.1f} s, in which this server does nothing else; it is at `{sql}`. "
                "Add an index, or change fewer rows in one command",
                seconds=wall_s - self.began[1],
                sql=shown(sql),
            )
        return False

    def why_interrupted(self, sql: str, is_repair: bool = False) -> str:
        """Return the message for a statement that was interrupted."""
        when = f"after {QUERY_S * 1000:.0f} ms, since its server does nothing else meanwhile"
        if is_repair:
            return f"the repair was interrupted {when}; use a narrower WHERE on an index for `{shown(sql)}`"
        when = when if self.patient_until is None else "at the end of query_timeout"
        return f"the query was interrupted {when}; add an index or a LIMIT for `{shown(sql)}`"


def wall_limit_s(may_retry: bool) -> float:
    """Return the real time for which a query or a trial may stop a server. `may_retry`: a child may run it again."""
    return FORKING_WALL_S if may_retry and hasattr(os, "fork") else QUERY_WALL_S

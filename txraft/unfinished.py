"""What a state machine and its server exchange about a query that takes too long for the server's only thread."""

from __future__ import annotations

from typing import Protocol


class Finisher(Protocol):
    """A state machine whose queries can be `Unfinished`."""

    def finish_query(self, request: bytes, limit_s: float) -> bytes:
        """Return the answer to a query that may take this long. A server calls this in a forked child."""

    def query_ended(self, request: bytes, answer: bytes | Exception, seconds: float) -> bytes:
        """Count what has become of an unfinished query. Return the answer, or the one that stands for this error."""


class Unfinished(bytes):
    """
    The answer of a query that was interrupted, for a caller that can't wait. Mostly it is an error.

    :ivar statement: the SQL that was running, for messages.
    """

    machine: Finisher
    statement: str

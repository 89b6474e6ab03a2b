"""The interface of a workload: the clients of a simulated run, and the checks of their answers."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txraft.errors import FatalError, Refusal
from txraft.node import RaftNode

PROBES = 10
"""Number of requests that must be answered in the liveness ending."""


class Outcomes:
    """Counts answers and errors by name. `unexpected` collects the failures that a server must never return."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.unexpected: list[Failure] = []

    def answered(self) -> None:
        self.counts["answered"] += 1

    def failed(self, failure: Failure, prefix: str = "") -> None:
        """Count an error under `prefix` and the name of its class."""
        error = failure.value
        if not isinstance(error, Refusal | FatalError):
            self.unexpected.append(failure)
        self.counts[prefix + type(error).__name__] += 1


class Workload(Protocol):
    """
    The clients of one run, and their state machines. A request is a tuple of words, drawn before the run begins.
    """

    outcomes: Outcomes

    def machine(self, server_id: str) -> Any:
        """Return a new state machine. Called at every start of a server."""

    def draw(self, rng: random.Random) -> tuple[str, ...]:
        """Return the words of a random request."""

    def probe(self, number: int) -> tuple[str, ...]:
        """Return the words of a request that can be repeated until it is answered. `number` is below `PROBES`."""

    def request(self, node: RaftNode, *words: str) -> Deferred[bool]:
        """Send a request. The Deferred fires with True if it was answered, and False after any error."""

    def check_agreement(self, machines: Mapping[str, Any]) -> None:
        """
        Check the state machines, by server id, after all servers have applied the whole log.

        :raises InvariantBroken: a command was lost or applied twice, or the machines differ.
        """

    def check_history(self) -> bool:
        """
        Check the clients' history. Return False if the check gave up.

        :raises InvariantBroken: the history is wrong.
        """

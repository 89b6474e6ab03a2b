"""
Decide when a client leaves a silent server early, because the server may be frozen or its host dead.

Silence alone proves little: the server may be distant, busy, or running a slow command. So the client escalates in
three steps, and stops as soon as it receives any byte from its server.

1. When an answer is overdue, the client sends `Hello`, which a running server answers immediately.
2. If the silence lasts equally long again, a `Scout` asks another server, called the witness.
3. The client moves to the witness if the witness's `Welcome` justifies it. Otherwise the scout asks again, with
   backoff.

So a thousand clients that are waiting for a running server don't open any extra connections. This module does no I/O.
"""

from __future__ import annotations

import random
from math import inf

import attrs

from txraft.client.server_choice import pause_s
from txraft.typed.calls.wire import Welcome

MIN_PATIENCE_S, MAX_PATIENCE_S = 0.15, 2.0
"""
The bounds of the time after which an answer is overdue. With default timeouts, an election takes twice the minimum.
"""
MEMORY_S = 10.0
"""How long a client keeps its raised timeout (see `Patience`) after a server has answered late."""
SPREAD_S = 0.1
"""
The maximum random delay before a client asks another server about a silent one, so that clients don't all connect
simultaneously.
"""
WITNESS_S = 0.5
"""
The initial timeout for connecting to a witness (another server that is asked about the silent one), which may be dead
too. It quadruples whenever a witness times out.
"""
FOLLOWER_S = 0.5
"""
The minimum time between an overdue answer and the client leaving a silent follower, since no election confirms a
follower's failure.
"""


@attrs.define
class Patience:
    """
    A client's adaptive timeout for deciding that a server's answer is overdue.

    :ivar seconds: an answer is overdue after this long. Call `reset` at the time `until`.
    :ivar crowded_until: until this time, the client doesn't ask a witness about a server that hasn't sent a `Welcome`
        yet.
    :ivar max_postponements: how often the client may postpone a timeout that it noticed late. 0 for a driver without an
        event loop.
    """

    seconds: float = MIN_PATIENCE_S
    until: float = inf
    crowded_until: float = -inf
    max_postponements: int = 3

    def learn(self, late_s: float, now: float) -> None:
        """
        Record that a server answered `late_s` after its answer was overdue, and raise the timeout temporarily to match.
        """
        if late_s > self.seconds:
            self.seconds, self.until = min(late_s, MAX_PATIENCE_S), now + MEMORY_S

    def reset(self) -> None:
        """Restore the timeout to its minimum."""
        self.seconds, self.until = MIN_PATIENCE_S, inf


@attrs.define
class Silence:
    """
    The state of the escalation while a server is silent. It is created at step 1; see the module docstring.

    :ivar ask_at: when to ask a witness next.
    :ivar questions: how often asking a witness has produced no reason to move.
    :ivar heard: the last answer from a witness that gave no reason to move.
    :ivar witness_s: the connection timeout for the current witness.
    """

    since: float
    ask_at: float
    questions: int = 0
    heard: Welcome | None = None
    witness_s: float = WITNESS_S

    def pause(self, rng: random.Random, now: float) -> float:
        """Schedule the next attempt to ask another server about the silent one, with backoff, and return its time."""
        self.questions += 1
        self.ask_at = now + pause_s(rng, self.questions)
        return self.ask_at

    def brief_s(self, now: float) -> float:
        """
        Return a short timeout for asking another server about the silent one through a gateway, such as a load
        balancer.

        It is short because a retry may reach a different server. It grows as the silence lasts, to allow for clients
        with a long round trip.
        """
        return max(WITNESS_S, (now - self.since) / 3)

    def leave_at(self, own: Welcome | None, witness: Welcome, address: str) -> float:
        """
        Return when to leave the silent server for the one that was asked about it, or infinity if that server's answer,
        `witness`, gives no reason to move.

        :param own: the last `Welcome` from the silent server; None if it hasn't sent one.
        :param address: the silent server's address if the client has connected to it; else empty.
        """
        if address and address == witness.leader:
            return inf
        if own is None:
            return self.since
        if address == witness.address:
            return inf  # A load balancer or an alias has led to the same server.
        if own.term and not own.leader:
            return self.since if (witness.term or 0) > own.term else inf
        return inf if witness.was_busy else self.since + FOLLOWER_S

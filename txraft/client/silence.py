"""
When a client leaves a silent server early, because that server may be frozen or its host dead.

Silence alone proves little: the server may be far away, busy, or in a slow command. So the client takes three steps,
and any byte from its server ends them.

1. When an answer is overdue, it says `Hello`. A server that runs answers that at once.
2. If the silence lasts as long again, a `Scout` asks another server, the witness.
3. It moves to the witness if that one's `Welcome` gives a reason. Otherwise the scout asks again, ever less often.

So a thousand clients that wait for a running server open no further connection. There is no I/O here.
"""

from __future__ import annotations

import random
from math import inf

import attrs

from txraft.client.server_choice import pause_s
from txraft.typed.calls.wire import Welcome

MIN_PATIENCE_S, MAX_PATIENCE_S = 0.15, 2.0
"""When an answer is overdue. With the default timeouts, an election is over after twice the minimum."""
MEMORY_S = 10.0
"""For so long, a client is more patient after a server has answered late."""
SPREAD_S = 0.1
"""Clients begin step 2 at random within this time, so that they don't all connect at once."""
WITNESS_S = 0.5
"""How long the first witness may take to connect. It may be dead, too. Each further one gets four times as long."""
FOLLOWER_S = 0.5
"""No election shows that a follower is gone. So a client waits at least this long after step 1 before it leaves one."""


@attrs.define
class Patience:
    """
    How long one client waits for its servers.

    :ivar seconds: after this time, an answer is overdue. Call `reset` at the time `until`.
    :ivar crowded_until: until then, the client asks no witness about a server that hasn't greeted it yet.
    :ivar max_excuses: how often it postpones a timeout that it has noticed late. 0 for a driver without an event loop.
    """

    seconds: float = MIN_PATIENCE_S
    until: float = inf
    crowded_until: float = -inf
    max_excuses: int = 3

    def learn(self, late_s: float, now: float) -> None:
        """A server has answered so long after its answer was overdue."""
        if late_s > self.seconds:
            self.seconds, self.until = min(late_s, MAX_PATIENCE_S), now + MEMORY_S

    def reset(self) -> None:
        """Forget the late answer."""
        self.seconds, self.until = MIN_PATIENCE_S, inf


@attrs.define
class Silence:
    """
    A server's silence, from step 1 on.

    :ivar ask_at: when to ask a witness next.
    :ivar questions: how often a witness has given no reason to move.
    :ivar heard: the last answer that gave none.
    :ivar witness_s: how long the present witness may take to connect.
    """

    since: float
    ask_at: float
    questions: int = 0
    heard: Welcome | None = None
    witness_s: float = WITNESS_S

    def pause(self, rng: random.Random, now: float) -> float:
        """Postpone the next question, and return its time."""
        self.questions += 1
        self.ask_at = now + pause_s(rng, self.questions)
        return self.ask_at

    def brief_s(self, now: float) -> float:
        """Return how long a witness may take if the next attempt may well succeed. This grows for far clients."""
        return max(WITNESS_S, (now - self.since) / 3)

    def leave_at(self, own: Welcome | None, witness: Welcome, address: str) -> float:
        """
        Return when to move to the witness, or infinity if it gives no reason.

        :param own: the last `Welcome` of the silent server; None if it has sent none.
        :param address: the silent server's, if the client has reached it; else empty.
        """
        if address and address == witness.leader:
            return inf
        if own is None:
            return self.since
        if address == witness.address:
            return inf  # A load balancer or a second name has led to the same server.
        if own.term and not own.leader:
            return self.since if (witness.term or 0) > own.term else inf
        return inf if witness.was_busy else self.since + FOLLOWER_S

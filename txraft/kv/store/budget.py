"""
The budget of one script or transaction: how much it may compute, store and return.

All servers apply the same entry, so all must stop it at the same point. The budget therefore counts steps and bytes,
never time. A *step* takes about as long as a simple instruction of Lua. `txraft.kv.store.costs` has the prices of
commands, and `lua/limits.lua` those within Lua. Limits and prices are part of a version of the machine, and must
never change. Versions 3 and 4 have the same prices. Version 4 allows more steps, and `Op.MAX_STEPS` can lower that.

A single command has no budget, because the size of the request and of the state bound what it costs.
"""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING

import attrs

if TYPE_CHECKING:
    from txraft.kv.store.interpreter import Interpreter

WORK_OF_VERSION_3 = 20_000_000
MAX_WORK = 130_000_000
"""Enough for the 60,000 calls that version 2 allowed, even of ZINCRBY or `ZADD INCR`, at about 2,100 steps."""
MIN_WORK = 1_000_000
"""The lowest value of `kv_max_script_steps`."""
MAX_MEMORY = 64 * 1024 * 1024
"""How many bytes the writes may add to the state. The values of Lua may take as many again."""
MAX_REPLIES = 256 * 1024 * 1024

MEMORY_LIMIT = b"the limit of %d MiB of memory" % (MAX_MEMORY >> 20)
REPLIES_LIMIT = b"the limit of %d MiB of replies" % (MAX_REPLIES >> 20)


class OverBudget(Exception):
    """A script has reached a limit. `limit` names it."""

    def __init__(self, limit: bytes) -> None:
        super().__init__(limit)
        self.limit = limit


@attrs.define
class Budget:
    """
    What is left for one entry of the log, or for one query.

    :ivar is_query: the request isn't in the log, so it must change nothing.
    :ivar max_work: how much `work` there was at first.
    :ivar reached: names the limit that was reached first. Empty: none was.
    :ivar copied_keys: keys whose values the plain writes of the transaction copy, `copies` times in all. These writes
        are paid for in advance. So a script that lets such a value grow pays for the larger copies.
    :ivar has_many_scripts: the transaction has more than one script. Then they share `interpreter`, a state of Lua.
    """

    is_query: bool = False
    max_work: int = MAX_WORK
    work: float = attrs.Factory(lambda self: self.max_work, takes_self=True)
    memory: int = MAX_MEMORY
    replies: int = MAX_REPLIES
    reached: bytes = b""
    copied_keys: Set[bytes] = frozenset()
    copies: int = 0
    has_many_scripts: bool = False
    interpreter: Interpreter | None = None

    @property
    def work_limit(self) -> bytes:
        """Names the limit of work, as `reached` does."""
        return b"the limit of %d steps of work" % self.max_work

    def charge(self, work: float, memory: int = 0, replies: int = 0) -> bool:
        """Subtract these costs. Return False if a limit is reached, now or since an earlier call."""
        self.work -= work
        self.memory -= memory
        self.replies -= replies
        if not self.reached and (self.work < 0 or self.memory < 0 or self.replies < 0):
            self.reached = MEMORY_LIMIT if self.memory < 0 else REPLIES_LIMIT if self.replies < 0 else self.work_limit
        return not self.reached

    def spend(self, work: float, memory: int = 0) -> None:
        """
        Subtract these costs.

        :raises OverBudget: a limit is reached.
        """
        self.work -= work
        self.memory -= memory
        if self.work < 0 or self.memory < 0 or self.reached:
            self.charge(0)
            raise OverBudget(self.reached)

    def __enter__(self) -> Budget:
        return self

    def __exit__(self, *exception: object) -> None:
        # Lua refers to this budget, and Python's garbage collector can't see a cycle that leads through Lua.
        self.interpreter = None

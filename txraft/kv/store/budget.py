"""
The budget of one script or transaction: how much it may compute, store and return.

All servers apply the same entry, so all must stop it at the same point. The budget therefore counts steps and bytes,
never time. A *step* takes about as long as a simple Lua instruction. `txraft.kv.store.costs` defines the costs of
commands, and `lua/limits.lua` the costs within Lua. Limits and costs are part of a machine version, and must never
change. Versions 3 and 4 have the same costs. Version 4 allows more steps, and `Op.MAX_STEPS` can lower that limit.

A single command has no budget, because its cost is bounded by the sizes of the request and the state.

The budget underestimates some Lua instructions, which count as one step but can take milliseconds:

- adding a key to a large, full table after removing another key, which rebuilds the table;
- looking up a table key among thousands that have the same hash;
- arithmetic on a very long string of digits;
- passing thousands of values with `...` or `return`;
- concatenating long strings, if the `..` expression then fails or calls a `__concat` metamethod.
"""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING

import attrs

if TYPE_CHECKING:
    from txraft.kv.store.interpreter import Interpreter

WORK_OF_VERSION_3 = 20_000_000
MAX_WORK = 130_000_000
"""
The default and highest step limit.

It is enough for the 60,000 calls that version 2 allowed, even of ZINCRBY or `ZADD INCR`, at about 2,100 steps each.
"""
MIN_WORK = 1_000_000
"""The lowest value of `kv_max_script_steps`."""
MAX_MEMORY = 64 * 1024 * 1024
"""How many bytes a script or transaction may add to the state. Lua's own values may use the same amount again."""
MAX_REPLIES = 256 * 1024 * 1024

MEMORY_LIMIT = b"the limit of %d MiB of memory" % (MAX_MEMORY >> 20)
REPLIES_LIMIT = b"the limit of %d MiB of replies" % (MAX_REPLIES >> 20)


class OverBudget(Exception):
    """A script has exceeded its budget. `limit` describes the limit that it reached, for the error reply."""

    def __init__(self, limit: bytes) -> None:
        super().__init__(limit)
        self.limit = limit


@attrs.define
class Budget:
    """
    The remaining steps, memory and reply bytes for the script or transaction in one log entry or query.

    :ivar is_query: the request isn't in the log, so it must change nothing.
    :ivar max_work: the initial value of `work`, in steps.
    :ivar reached: describes the first limit that was reached. Empty if no limit has been reached.
    :ivar copied_keys: the keys whose values are copied by the transaction's non-script writes, `copies` times in total.
        These writes are charged in advance, so a script that makes such a value grow is charged for the larger copies.
    :ivar has_many_scripts: the transaction has more than one script. The scripts then share one Lua state,
        `interpreter`.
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
        """The description of the step limit, for error replies and for `reached`."""
        return b"the limit of %d steps of work" % self.max_work

    def charge(self, work: float, memory: int = 0, replies: int = 0) -> bool:
        """Subtract these costs from the budget. Return False if a limit has been reached, now or earlier."""
        self.work -= work
        self.memory -= memory
        self.replies -= replies
        if not self.reached and (self.work < 0 or self.memory < 0 or self.replies < 0):
            self.reached = MEMORY_LIMIT if self.memory < 0 else REPLIES_LIMIT if self.replies < 0 else self.work_limit
        return not self.reached

    def spend(self, work: float, memory: int = 0) -> None:
        """
        Subtract these costs from the budget, like `charge`, but raise instead of returning False.

        :raises OverBudget: a limit has been reached.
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

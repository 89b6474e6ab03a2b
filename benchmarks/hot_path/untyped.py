"""
Measures what the check of values without a type costs, as a ratio to an earlier checkout.

Each case encodes a call, applies it and decodes its result, in one process. The two checkouts take turns.
"""

import functools
import time
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from benchmarks.support.in_process import compare
from txraft import Machine, command
from txraft.parts import Jobs
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine


@dataclass
class Typed:
    name: str
    cents: int


@dataclass
class Base:
    name: str
    cents: int


@dataclass
class Wider(Base):
    note: str


@dataclass
class Open:
    price: Decimal
    extra: Any


@dataclass
class Restoring:
    extra: Any

    def __post_init__(self) -> None:
        self.extra = Decimal(self.extra)


NESTED = {"name": "ann", "count": 1, "tags": ["a", "b"], "inner": {"x": 1.5}}
CASES: dict[str, tuple[Any, Any]] = {
    "int": (int, 5),
    "100 records": (list[Typed], [Typed("a", number) for number in range(100)]),
    "100 with a subclass": (list[Base], [Base("a", number) for number in range(100)]),
    "dict": (dict, NESTED),
    "100 dicts": (list[dict], [NESTED] * 100),
    "100 Any fields": (list[Open], [Open(Decimal(1), {"x": number}) for number in range(100)]),
    "str | int": (str | int, 5),
    "100 of str | int": (list[str | int], ["a", 1] * 50),
    "restoring post-init": (Restoring, Restoring("1")),
    "put a record": (Typed, Typed("a", 1)),
    "put a dict": (dict, NESTED),
}


def timer_of(name: str) -> Callable[[], float]:
    """Return a function that returns the CPU time of some calls."""
    kind, value = CASES[name]

    class Echo(Machine):
        jobs: Jobs[kind]

        @command
        def echo(self, value: kind) -> kind:
            return value

        @command
        def order(self) -> None:
            self.jobs.put(value)

    method, arguments = (Echo.order, ()) if name.startswith("put") else (Echo.echo, (value,))

    def timer() -> float:
        replica = TypedStateMachine(Echo)
        replica.apply(1, [replica.upgrade], 1)
        began = time.process_time()
        for _ in range(20 if "100" in name else 300):
            decode_outcome(method, replica.apply(2, [encode_call(method, arguments, {})], 1)[0])
        return time.process_time() - began

    return timer


if __name__ == "__main__":
    compare(__file__, __doc__, {name: functools.partial(timer_of, name) for name in CASES})

"""
The plugin of `deployments.py`. Its state is small, but its digest and its snapshot take as long as a large state's.

Both sleep, so that three servers fit on a host with two cores. txraft measures their cost in CPU time, and would take
them for free. So `build` monkeypatches `time.thread_time` to include that sleep, for the rest of the server's life.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Mapping, Sequence

from zope.interface import implementer

from txraft.frontend import Host, LineConnection, Plugin
from txraft.interfaces import IComparedMachine, IStateMachine

DIGEST_BEGINS = "the plugin begins a digest"
MANY_VALUES = 1_000_000
STEPS = 20


@implementer(IStateMachine, IComparedMachine)
class SlowOrders:
    """A command is the name of an order, and returns the order's number. It is idempotent."""

    digest_method = "1"

    def __init__(self, digest_s: float) -> None:
        self.numbers: dict[str, int] = {}
        self.digest_s = digest_s
        self.slept_s = 0.0

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[int]:
        return [self.numbers.setdefault(name.decode(), len(self.numbers)) for name in commands]

    def query(self, request: bytes) -> int | list[str]:
        return len(self.numbers) if request == b"count" else [*self.numbers]

    def snapshot(self) -> list[bytes]:
        self._sleep(self.digest_s / 10)
        return [json.dumps(self.numbers).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.numbers = json.loads(b"".join(chunks))

    def digest(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        # This moves the digest to a child process.
        progress(MANY_VALUES)
        print(DIGEST_BEGINS, flush=True)
        for _ in range(STEPS):
            self._sleep(self.digest_s / STEPS)
            progress(MANY_VALUES)
        return {"orders": json.dumps(self.numbers).encode()}

    def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)
        self.slept_s += seconds


class OrdersConnection(LineConnection):
    """Takes `buy NAME`, `count` and `names`, and answers in JSON."""

    async def answer(self, line: bytes) -> bytes:
        verb, _, name = line.partition(b" ")
        return json.dumps(await (self.propose(name) if verb == b"buy" else self.read(verb))).encode()


class SlowOrdersPlugin(Plugin):
    name, description = "slow", "Orders with a slow digest."
    service_keys = frozenset({"slow_port"})

    def build(self, options: Mapping[str, str]) -> SlowOrders:
        machine = SlowOrders(float(options["slow_digest_s"]))
        thread_time = time.thread_time
        time.thread_time = lambda: thread_time() + machine.slept_s
        return machine

    def front_end(self, host: Host, machine: SlowOrders, options: Mapping[str, str]) -> None:
        host.listen(OrdersConnection, "127.0.0.1", int(options["slow_port"]))


plugin = SlowOrdersPlugin()

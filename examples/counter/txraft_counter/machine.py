import random
from collections.abc import Iterable, Sequence

from zope.interface import implementer

from txraft.frontend import Host, Plugin
from txraft.frontend.options import INTERFACE, PORT, Key
from txraft.interfaces import ISimulatedPlugin, IStateMachine
from txraft_counter.server import CounterConnection


@implementer(IStateMachine)
class Counter:
    total = 0

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[int]:
        return [self.add(int(command)) for command in commands]

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    def query(self, request: bytes) -> int:
        return self.total

    def snapshot(self) -> list[bytes]:
        return [b"%d" % self.total]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.total = int(b"".join(chunks))


@implementer(ISimulatedPlugin)
class CounterPlugin(Plugin):
    name = "counter"
    description = "A number that clients add to; an example of a state machine."
    keys = {
        "counter_port": Key(PORT, "8900", "Port for the counter's clients.", section="Counter"),
        "counter_interface": Key(INTERFACE, "127.0.0.1", "Address on which counter_port listens."),
    }

    def build(self, options: dict[str, str]) -> Counter:
        return Counter()

    def front_end(self, host: Host, machine: Counter, options: dict[str, str]) -> None:
        values = self.parse(options)
        host.listen(CounterConnection, values["counter_interface"], values["counter_port"], has_users=True)

    def command(self, rng: random.Random) -> bytes:
        return b"%d" % rng.randrange(-9, 100)

    def query(self, rng: random.Random) -> bytes:
        return b""

    def check(self, machine: Counter) -> None:
        assert type(machine.total) is int, machine.total

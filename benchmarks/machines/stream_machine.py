"""The state machine of `benchmarks.hot_path.streams`."""

from dataclasses import dataclass

from txraft import Machine, command
from txraft.parts import Feed


@dataclass
class Change:
    name: str
    owner: int


class Leases(Machine):
    changes: Feed[Change] = Feed(max_events=100_000)

    @command
    def append(self, count: int, name: str) -> None:
        for number in range(count):
            self.changes.append(Change(name, number))

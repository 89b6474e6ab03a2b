"""The state machine of `benchmarks.hot_path.feeds`."""

from dataclasses import dataclass

from txraft import Machine, command, query
from txraft.parts import Feed, Jobs


@dataclass
class Change:
    name: str
    owner: int


class Leases(Machine):
    changes: Feed[Change] = Feed(max_events=100_000)
    numbers: Feed[int] = Feed(max_events=100_000)
    change_jobs: Jobs[Change]
    number_jobs: Jobs[int]
    count: int

    @command
    def append(self, count: int, is_record: bool = True) -> None:
        for number in range(count):
            self.changes.append(Change("report", number)) if is_record else self.numbers.append(number)

    @command
    def put(self, count: int, is_record: bool = True) -> None:
        for number in range(count):
            self.change_jobs.put(Change("report", number)) if is_record else self.number_jobs.put(number)

    @command
    def increment(self) -> None:
        self.count += 1

    @query
    def unchanged(self) -> int:
        return 0

"""The class that wrote `typed/` with release 0.3. Never change it."""

import datetime as dt
import enum
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple

import msgspec

from txraft import Machine, command, query
from txraft.parts import Jobs, Locks, Schedule


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Point(msgspec.Struct, frozen=True):
    x: int
    y: float


class Row(NamedTuple):
    name: str
    number: int


@dataclass
class Crate:
    id: uuid.UUID
    size: Size
    price: Decimal
    packed_at: dt.datetime | None
    day: dt.date
    keeps: dt.timedelta
    picture: bytes
    serial: int
    tags: set[str]
    places: dict[tuple[int, str], Point]


class Depot(Machine):
    crates: dict[str, Crate]
    newest: list[Crate]
    recent: list[str]
    letters: dict[str, int]
    ordered: dict[str, frozenset[int]]
    rows: dict[str, list[Row]]
    many: list[int]
    draws: list[float]
    total: int
    locks: Locks
    mails: Jobs[str]
    schedule: Schedule

    @command
    def put(self, name: str, crate: Crate) -> None:
        """A snapshot keeps the types that are there, whatever the annotations say."""
        self.crates[name] = crate
        self.newest = [crate]
        self.recent = deque([*self.recent, name], maxlen=5)
        self.letters = Counter(self.letters) + Counter(name)
        self.ordered = OrderedDict(self.ordered)
        self.ordered[name] = frozenset({len(name), 2**70})
        self.ordered.move_to_end(name, last=False)
        self.rows = defaultdict(list, self.rows)
        self.rows[name].append(Row(name, len(self.crates)))
        self.many += range(5000)
        self.draws.append(self.random.random())
        self.mails.put(f"packed {name}")

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @query
    def stored(self) -> tuple[dict[str, Crate], list[int], list[float], int]:
        return self.crates, self.many, self.draws, self.total

    @query
    def containers(self) -> str:
        """Return as text what a result would convert."""
        ordered = [(name, type(numbers).__name__, sorted(numbers)) for name, numbers in self.ordered.items()]
        kinds = [type(each).__name__ for each in (self.letters, self.ordered)]
        return repr((self.recent, sorted(self.letters.items()), ordered, self.rows, kinds))

    @query
    def shared(self) -> list[str]:
        """Return the names of the crates that are the same object as the newest one."""
        return [name for name, crate in self.crates.items() if crate is self.newest[0]]

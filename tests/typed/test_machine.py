"""Typed machines: state, commands, queries and snapshots."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import enum
import math
import re
from collections.abc import Callable
from typing import Annotated, Any, ClassVar

import msgspec
import pytest

from txraft import Machine, command, query
from txraft.core.levels import CURRENT, Level
from txraft.errors import CommandFailed
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.snapshots.image import CHUNK_BYTES
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.values.encoding import Codec, StateCodec

UNFINISHED = NotImplementedError()


class Phase(enum.Enum):
    OPEN = "open"
    CLOSED = "closed"


class Bid(msgspec.Struct):
    bidder: str
    amount: int


class Auction(Machine):
    LIMIT: ClassVar[int] = 100
    bids: list[Bid]
    names: set[str]
    best: Bid | None
    phase: Phase = Phase.OPEN
    steps: list[int] = [1, 10]
    rate: float = 1
    total: int
    title: str
    is_public: bool
    ended: datetime.datetime | None
    picture: bytes
    paused: datetime.timedelta

    @command
    def bid(self, bidder: str, amount: int) -> int:
        self.total += amount
        self.bids.append(Bid(bidder, amount))
        self.names.add(bidder)
        if amount > self.LIMIT:
            raise ValueError(f"{amount} is too much")
        return self.total

    @command
    def bid_twice(self, bidder: str) -> int:
        self.bid(bidder, 1)
        return self.bid(bidder, 1)

    @command
    def end(self, *, phase: Phase = Phase.CLOSED) -> str:
        self.phase, self.ended = phase, self.now
        return self.random.choice(self.bids).bidder

    @command
    def break_state(self) -> None:
        self.title = 5  # type: ignore[assignment]

    @command
    def unfinished(self) -> None:
        raise UNFINISHED

    @command
    def recurse(self) -> None:
        self.recurse()

    @command
    def note(self, anything: Any) -> None:
        self.title = str(anything)

    @query
    def winners(self) -> set[str]:
        return self.names

    @query
    def live_names(self) -> list[str]:
        return (bid.bidder for bid in self.bids)  # type: ignore[return-value]

    @query
    def time(self) -> datetime.datetime:
        return self.now


def founded(machine: type[Machine], level: Level = CURRENT) -> TypedStateMachine:
    """A replica whose version is active, in a cluster whose members all have this level."""
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.next_upgrade(level, True)], 0)
    return replica


def call(machine: TypedStateMachine, index: int, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """The result of a command at `index` in the log, which was appended `index` seconds after 1970."""
    [outcome] = machine.apply(index, [encode_call(method, args, kwargs)], 1000 * index)
    return decode_outcome(method, outcome)


def ask(machine: TypedStateMachine, method: Callable[..., Any], *args: Any) -> Any:
    return decode_outcome(method, machine.query(encode_call(method, args, {})))


def test_a_machine_is_an_ordinary_object() -> None:
    auction = Auction()
    auction.now = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
    assert auction.bid("ann", amount=20) == 20
    assert auction.end() == "ann"
    assert auction.ended == auction.now


def test_attributes_begin_empty_or_with_the_value_of_the_class() -> None:
    auction, other = Auction(), Auction()
    auction.steps.append(100)
    assert vars(other) == {
        "bids": [],
        "names": set(),
        "best": None,
        "phase": Phase.OPEN,
        "steps": [1, 10],
        "rate": 1.0,
        "total": 0,
        "title": "",
        "is_public": False,
        "ended": None,
        "picture": b"",
        "paused": datetime.timedelta(),
    }
    assert type(other.rate) is float


def test_commands_change_the_state_and_queries_see_it() -> None:
    machine = founded(Auction)
    assert call(machine, 1, Auction.bid, "ann", 20) == 20
    assert call(machine, 2, Auction.bid_twice, bidder="bob") == 22
    assert ask(machine, Auction.winners) == {"ann", "bob"}


@pytest.mark.parametrize(("level", "total"), [(Level.V0_15, 102), (CURRENT, 1)])
def test_an_exception_is_the_result_and_earlier_changes_stay_only_under_the_old_rule(level: Level, total: int) -> None:
    machine = founded(Auction, level)
    with pytest.raises(ValueError, match="101 is too much"):
        call(machine, 1, Auction.bid, "ann", 101)
    assert call(machine, 2, Auction.bid, "ann", 1) == total


def test_an_exception_says_where_it_was_raised() -> None:
    machine = founded(Auction)
    for index in (1, 2):
        with pytest.raises(NotImplementedError) as raised:
            call(machine, index, Auction.unfinished)
        assert re.fullmatch(r"raised by the servers at test_machine.py:\d+", *raised.value.__notes__)


def test_a_result_that_cannot_be_encoded_is_an_error_of_the_method() -> None:
    with pytest.raises(
        TypeError, match=r"^the result can't be encoded: .* type generator .*; return a list, for"
    ) as raised:
        ask(founded(Auction), Auction.live_names)
    assert raised.value.__notes__ == []


def test_an_endless_recursion_stops_the_server() -> None:
    """Its depth depends on the server, and with it the state that it leaves behind."""
    machine = founded(Auction)
    with pytest.raises(RecursionError):
        machine.apply(1, [encode_call(Auction.recurse, (), {})], 0)


def test_a_call_that_no_client_makes_is_refused() -> None:
    machine = founded(Auction)
    before = machine.snapshot()
    deep = encode_call(Auction.note, (0,), {})[:-1] + b"\x91" * 5000 + b"\x01"
    for data in (b"", b"\xc1", b"\x91\xa5steal", b"\x93\xa3bid\xa3ann\xa1x", deep):
        [outcome] = machine.apply(1, [data], 0)
        with pytest.raises((CommandFailed, ValueError)):
            decode_outcome(Auction.bid, outcome)
    machine.machine._position = (1, 0, 0)
    assert machine.snapshot() == before


@dataclasses.dataclass
class Size:
    width: int

    def __post_init__(self) -> None:
        assert self.width > 0, "no width"


class Box(Machine):
    @command
    def resize(self, size: Size) -> int:
        return size.width


def test_an_argument_whose_class_refuses_it_stops_no_server() -> None:
    """Such as that of a client with an earlier class, which didn't check it."""
    call = encode_call(Box.resize, (Size(5),), {})
    [outcome] = founded(Box).apply(2, [call.replace(b"\x05", b"\x00")], 0)
    with pytest.raises(AssertionError, match="no width"):
        decode_outcome(Box.resize, outcome)


def test_all_servers_refuse_the_same_deep_arguments() -> None:
    """Python's limit depends on how deep the server's own calls are, and that differs between servers."""

    def outcomes(own_calls: int) -> list[bytes]:
        if own_calls:
            return outcomes(own_calls - 1)
        start = encode_call(Auction.note, (0,), {})[:-1]
        return founded(Auction).apply(2, [start + b"\x91" * depth + b"\x01" for depth in range(0, 1000, 9)], 0)

    assert outcomes(0) == outcomes(50)
    assert {outcome[:1] for outcome in outcomes(0)} == {b"=", b"!"}


def test_a_query_is_not_applied_and_a_command_not_asked() -> None:
    machine = founded(Auction)
    with pytest.raises(TypeError, match=r"Auction.winners is a query"):
        call(machine, 1, Auction.winners)
    with pytest.raises(TypeError, match=r"Auction.bid is a command"):
        ask(machine, Auction.bid, "ann", 20)
    assert machine.machine.total == 0


def test_time_and_random_numbers_come_from_the_log() -> None:
    machine, replica = founded(Auction), founded(Auction)
    for index, name in enumerate("abcdefgh", 1):
        call(machine, index, Auction.bid, name, 1)
    replica.restore(machine.snapshot())
    assert ask(replica, Auction.time) == datetime.datetime(1970, 1, 1, 0, 0, 8, tzinfo=datetime.UTC)
    winners = [[call(each, index, Auction.end) for index in range(9, 19)] for each in (machine, replica)]
    assert winners[0] == winners[1]
    assert len(set(winners[0])) > 1
    assert machine.machine.ended == datetime.datetime(1970, 1, 1, 0, 0, 18, tzinfo=datetime.UTC)


def test_a_snapshot_has_the_whole_state() -> None:
    machine, replica = founded(Auction), founded(Auction)
    call(machine, 1, Auction.bid, "x" * CHUNK_BYTES, 2)
    machine.machine.total = 2**65
    call(machine, 2, Auction.end)
    call(replica, 1, Auction.bid, "old", 1)
    chunks = machine.snapshot()
    assert len(chunks) == 4
    replica.restore(chunks)
    assert replica.snapshot() == chunks
    assert replica.machine.bids == machine.machine.bids
    with pytest.raises(ValueError, match=r"truncated|malformed"):
        machine.restore(chunks[:2])
    assert machine.snapshot() == chunks


class Grid(Machine):
    cells: dict[tuple[int, int], int]
    values: set[int]
    limit: float = math.inf

    @command
    def put(self, x: int, y: int, value: int) -> int:
        self.cells[x, y] = value
        self.values.add(value)
        return value


def test_a_long_integer_may_be_beside_any_other_value() -> None:
    machine, replica = founded(Grid), TypedStateMachine(Grid)
    for value in (2**63, 2**64, -(2**63), -(2**63) - 1, 3**200):
        assert call(machine, 2, Grid.put, 1, value, value) == value
        replica.restore(machine.snapshot())
        assert vars(replica.machine) == vars(machine.machine)


class Count(Machine):
    value: int

    @command
    def set(self, value: int) -> int:
        self.value = value
        return value


def test_long_integers_of_earlier_versions_can_be_read() -> None:
    machine = founded(Count, Level.V0_2)
    call(machine, 2, Count.set, 7)
    head, _ = machine.snapshot()
    machine.restore([head, b'\xc1{"value":123456789012345678901234567890}'])
    assert machine.machine.value == 123456789012345678901234567890


def test_calls_with_long_integers_are_the_same_in_all_versions() -> None:
    """Otherwise, servers would differ while they are upgraded."""
    value = 123456789012345678901234567890
    data = encode_call(Count.set, (value,), {})
    assert data.startswith(b'\xc1["set/1/') and data.endswith(b",%d]" % value)
    with pytest.raises(ValueError, match="malformed"):
        Codec(int).decode(StateCodec(int).encode(value))


class Prices(Machine):
    last: float
    best: float | None
    by_name: dict[str, list[float]]
    pair: tuple[float, ...]

    @query
    def count(self) -> int:
        return len(self.by_name)


def test_an_int_in_a_float_stays_one_after_a_restart() -> None:
    machine, replica = founded(Prices), TypedStateMachine(Prices)
    assert type(machine.machine.last) is float
    vars(machine.machine).update(last=3, best=4, by_name={"a": [5, 5.5]}, pair=(6, 6.0))
    replica.restore(machine.snapshot())
    state = replica.machine
    assert repr((state.last, state.best, state.by_name, state.pair)) == "(3, 4, {'a': [5, 5.5]}, (6, 6.0))"


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    dimensions: ClassVar[int] = 2
    x: float
    y: float = 0.5
    next: Point | None = None


class Circle(msgspec.Struct, frozen=True, tag="circle"):
    center: Point
    radius: float


@dataclasses.dataclass
class Area:
    size: float
    size_text: str = ""

    def __post_init__(self) -> None:
        self.size_text = str(self.size)


class Drawing(Machine):
    points: dict[str, list[Point]]
    circle: Circle | None
    area: Area | None

    @query
    def count(self) -> int:
        return len(self.points)


def test_an_int_in_a_float_of_a_class_stays_one_after_a_restart() -> None:
    machine, replica = founded(Drawing), TypedStateMachine(Drawing)
    state: dict[str, Any] = {
        "points": {"a": [Point(1, 2.0, Point(3))]},
        "circle": Circle(Point(4), 5),
        "area": Area(6),
    }
    vars(machine.machine).update(state)
    replica.restore(machine.snapshot())
    restored = {name: getattr(replica.machine, name) for name in state}
    assert restored == state
    assert repr(restored) == repr(state)
    assert type(replica.machine.points["a"][0]) is Point


@dataclasses.dataclass(slots=True)
class Account:
    owner: str
    balance: int = dataclasses.field(init=False)
    title: str = dataclasses.field(init=False, default="")

    def __post_init__(self) -> None:
        self.balance = 0
        self.title = f"{self.owner}'s"


class Accounts(Machine):
    accounts: dict[str, Account]

    @command
    def deposit(self, owner: str, amount: int) -> None:
        self.accounts.setdefault(owner, Account(owner)).balance += amount

    @query
    def all(self) -> list[Account]:
        return [*self.accounts.values()]


def test_a_field_that_the_class_sets_at_first_keeps_its_value() -> None:
    """Neither a restart nor the way to the client begins with a new account."""
    machine, replica = founded(Accounts), TypedStateMachine(Accounts)
    call(machine, 2, Accounts.deposit, "ann", 20)
    replica.restore(machine.snapshot())
    assert replica.machine.accounts == machine.machine.accounts
    [account] = ask(replica, Accounts.all)
    assert (type(account), account.balance, account.title) == (Account, 20, "ann's")


@dataclasses.dataclass
class Order:
    price: Annotated[float, msgspec.Meta(ge=0)]
    history: list[str] = dataclasses.field(default_factory=list)

    def __post_init__(self) -> None:
        if self.price:
            self.history.append("new")


class Orders(Machine):
    orders: list[Order]

    @query
    def count(self) -> int:
        return len(self.orders)


def test_no_snapshot_for_release_0_2_is_taken_of_an_object_that_a_restart_would_change() -> None:
    machine = founded(Orders, Level.V0_2)
    machine.machine.orders = [Order(0)]
    assert machine.snapshot()
    machine.machine.orders.append(Order(5))
    with pytest.raises(ValueError, match=r"Orders.orders has a Order, which its `__post_init__` would change after a"):
        machine.snapshot()


def test_no_snapshot_is_taken_that_release_0_2_could_not_restore() -> None:
    machine = founded(Auction, Level.V0_2)
    call(machine, 1, Auction.break_state)
    with pytest.raises(ValueError, match=r"Auction.title has the int 5: Expected `str`, got `int`.* Or upgrade txraft"):
        machine.snapshot()


class Shelf(Machine):
    things: list  # type: ignore[type-arg]
    counts: dict[str, int]
    price: float
    since: dict[str, datetime.datetime]

    @command
    def count(self, thing: str) -> int:
        self.counts[thing] += 1
        return self.counts[thing]


@pytest.mark.parametrize(
    ("name", "value", "why"),
    [
        (
            "things",
            [{"a": Bid("ann", 1)}],
            "Shelf.things has the Bid .*, which would be a dict after a restart; declare",
        ),
        ("things", [("ann", 1)], "Shelf.things has the tuple .*, which would be a list"),
        ("counts", collections.Counter("ab"), "Shelf.counts has the Counter .*, which would be a dict"),
        (
            "since",
            {"a": datetime.datetime(2026, 1, 1, tzinfo=datetime.timezone(datetime.timedelta(hours=2)))},
            r"Shelf.since has a datetime in the time zone UTC\+02:00, which would be in UTC after a restart; assign",
        ),
    ],
)
def test_no_snapshot_for_release_0_2_is_taken_that_would_change_the_state(name: str, value: Any, why: str) -> None:
    """Else commands could do something else on the servers that have restarted."""
    machine = founded(Shelf, Level.V0_2)
    setattr(machine.machine, name, value)
    with pytest.raises(ValueError, match=why):
        machine.snapshot()
    setattr(machine.machine, name, type(value)())
    machine.machine.counts = {}
    machine.machine.price = 1
    assert machine.snapshot()


def test_an_attribute_that_is_not_declared_is_refused() -> None:
    with pytest.raises(AttributeError, match=r"Auction.count is not part of the state; declare it .* `count: int`"):
        Auction().count = 5  # type: ignore[attr-defined]


class Clock(Machine):
    minutes: int

    @property
    def hours(self) -> int:
        return self.minutes // 60

    @hours.setter
    def hours(self, hours: int) -> None:
        self.minutes = 60 * hours


def test_a_property_can_be_set() -> None:
    clock = Clock()
    clock.hours = 2
    assert (clock.minutes, clock.hours) == (120, 2)


class Empty(Machine):
    total: int


class NoDefault(Machine):
    since: datetime.datetime


class NoCode(Machine):
    callbacks: dict[str, Callable[[], None]]


class Waits(Machine):
    @command
    async def add(self) -> None: ...


class Reserved(Machine):
    now: int  # type: ignore[assignment]


class Twice(Machine):
    total: int

    @query
    def total(self) -> int: ...  # type: ignore[no-redef]


class WrongValue(Machine):
    total: int = "many"  # type: ignore[assignment]


class NotDeclared(Machine):
    LIMITS = {"day": 10}
    balances = {}


class Unknown(Machine):
    total: Missing  # type: ignore[name-defined]  # noqa: F821


@pytest.mark.parametrize(
    ("machine", "why"),
    [
        (Empty, "Empty has neither a @command nor a @query"),
        (NoDefault, "NoDefault.since: this type has no default; write a value, or make it optional, such as `since: "),
        (NoCode, "NoCode.callbacks: values of the type Callable can't be encoded"),
        (Waits, "Waits.add: write `def` instead of `async def`"),
        (Reserved, "Reserved.now: every Machine has an attribute of this name; choose another one"),
        (Twice, "Twice.total: a method has the same name; rename one of them"),
        (WrongValue, "WrongValue.total: Expected `int`, got `str`"),
        (NotDeclared, "NotDeclared.balances has no type, so it isn't part of the state; write its type, such as `"),
        (Unknown, "Unknown.total: name 'Missing' is not defined"),
    ],
)
def test_a_class_that_cannot_be_served_is_refused(machine: type[Machine], why: str) -> None:
    with pytest.raises(TypeError) as refusal:
        TypedStateMachine(machine)
    assert str(refusal.value).startswith(why)


@dataclasses.dataclass(frozen=True)
class Cell:
    row: int


class Sheet(Machine):
    @command
    def fill(self, cells: dict[Cell, Any]) -> None: ...

    @query
    def look(self, cells: dict[Cell, Any]) -> None: ...


def deep_call(method: Callable[..., Any], depth: int) -> bytes:
    """A call whose nesting follows a dict key that can't be decoded without its type."""
    return encode_call(method, ({Cell(1): 0, Cell(2): 0},), {})[:-1] + b"\x91" * depth + b"\x00"


@pytest.mark.parametrize("depth", [99, 900, 50_000])
def test_a_deep_call_with_a_record_as_a_key_is_refused(depth: int) -> None:
    replica = founded(Sheet)
    for outcome in (*replica.apply(2, [deep_call(Sheet.fill, depth)], 0), replica.query(deep_call(Sheet.look, depth))):
        with pytest.raises(ValueError, match="nested in more than 100 levels"):
            decode_outcome(Sheet.fill, outcome)


def test_a_deep_call_that_the_previous_release_accepted_replays_alike() -> None:
    [outcome] = founded(Sheet, Level.V0_14).apply(2, [deep_call(Sheet.fill, 150)], 0)
    assert decode_outcome(Sheet.fill, outcome) is None

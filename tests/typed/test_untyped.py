"""Values that lose their type, because an annotation leaves it open."""

import datetime as dt
import enum
import math
import re
import warnings
from collections import Counter, OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Generic, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pytest
from twisted.internet.defer import succeed
from twisted.logger import capturedLogs, formatEvent

from tests.support.simulated_api import serving
from tests.support.simulated_clients import Network
from txraft import Machine, command, query
from txraft.client import stale
from txraft.parts import Jobs
from txraft.server.embedded.direct import OwnPort
from txraft.testing import InMemory
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls import round_trip
from txraft.typed.calls.methods import encode_call, signature_of
from txraft.typed.calls.packs import encode_pack
from txraft.typed.state_machine import TypedStateMachine

T = TypeVar("T")
PRICE = Decimal("17.25")
NOON = dt.datetime(2030, 1, 1, 12)
Point = namedtuple("Point", "x y")
Color = enum.Enum("Color", {"RED": "red", "MIXED": (1, 2), "DEAR": PRICE})
Size = enum.IntEnum("Size", "S")
Mode = enum.StrEnum("Mode", "ON")


@dataclass
class Order:
    extra: Any
    total: Decimal = PRICE


@attrs.define
class Seat:
    extra: dict


class Cart(msgspec.Struct, rename="upper", tag=True):
    extra: list


class Bill(msgspec.Struct, tag=True):
    extra: list[Decimal]


class Line(msgspec.Struct, array_like=True):
    extra: Any


class Row(NamedTuple):
    total: Decimal
    extra: Any


class Options(TypedDict):
    total: Decimal
    extra: Any


@dataclass
class Box(Generic[T]):
    extra: T


@dataclass
class Restoring:
    extra: Any

    def __post_init__(self):
        self.extra = Decimal(self.extra)


@pytest.fixture
def shown(monkeypatch):
    """Returns the texts of the warnings so far. As in all tests, a filter turns warnings into errors."""
    texts = []
    monkeypatch.setattr(warnings, "showwarning", lambda warning, *_: texts.append(str(warning)))
    return texts


def shop_class(kind, *results):
    """`get` and `take` return the last of `results`, or the one that `get` is asked for."""

    class Shop(Machine):
        @command
        def put(self, item: kind) -> str:
            return repr(item)

        @query
        def get(self, number: int = -1) -> kind:
            return results[number]

        @command
        def take(self) -> kind:
            return results[-1]

        @query
        def budget(self, number: int = -1) -> int:
            return 0

    return Shop


def client(kind, *results):
    return InMemory(shop_class(kind, *results)).connect()


def changes(texts):
    pattern = r"(\w+\.\w+): a value of the type (\w+) in (the [\w. ]+) arrives as (\w+), .*; annotate \3 in full"
    return [re.search(pattern, each).groups() for each in texts]


@pytest.mark.parametrize(
    "value",
    [
        *(PRICE, NOON, NOON.date(), NOON.time(), NOON.time().replace(tzinfo=dt.UTC), dt.timedelta(1), UUID(int=1)),
        *({1}, frozenset(), Point(1, 2), *Color, Size.S, Mode.ON, Order(1), Seat({}), Cart([]), Line(1)),
    ],
    ids=repr,
)
@pytest.mark.parametrize("beside", [0, 2**70])
def test_a_warning_names_the_type_that_really_arrives(shown, value, beside):
    shop = client(dict, whole := {"a": value, "b": beside})
    arrived = shop.get()
    assert shop.put(whole) == repr(arrived)
    sent, got = type(value).__name__, type(arrived["a"]).__name__
    assert changes(shown) == [("Shop.get", sent, "the result", got), ("Shop.put", sent, "the argument item", got)]


@pytest.mark.parametrize(
    "value",
    [
        *(None, True, 2**70, math.inf, "a", b"a", bytearray(b"a"), memoryview(b"a"), {1: {(1, 2): [None]}}),
        *(NOON.astimezone(dt.timezone(dt.timedelta(hours=1))), Counter("a"), OrderedDict(a=1), defaultdict(int)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_that_arrives_equal_and_a_tuple_get_no_warning(shown, value):
    shop = client(Any, (value,))
    shop.put((value,))
    assert shop.get() == [value]
    assert shown == []


@pytest.mark.parametrize(
    ("kind", "value", "place"),
    [
        (Any, PRICE, ""),
        (T, [({"a": PRICE},)], ""),
        (list, [1, PRICE], ""),
        (tuple, (PRICE,), ""),
        (set, {PRICE}, ""),
        (frozenset, frozenset([PRICE]), ""),
        (dict, {PRICE: 1}, ""),
        (dict[str, Any], OrderedDict(a=PRICE), ""),
        (tuple[UUID, Any], (UUID(int=1), PRICE), ""),
        (list[dict | None], [None, {"a": PRICE}], ""),
        (Annotated[dict, msgspec.Meta(title="a")], {"a": PRICE}, ""),
        (Order, Order(PRICE), "Order"),
        (Order, {"extra": PRICE}, "Order"),
        (Seat, Seat({"a": PRICE}), "Seat"),
        (Cart | Bill, Cart([PRICE]), "Cart"),
        (Cart, {"type": "Cart", "EXTRA": [PRICE]}, "Cart"),
        (Line, Line(PRICE), "Line"),
        (Row, Row(PRICE, PRICE), "Row"),
        (Options, {"total": PRICE, "extra": PRICE}, "Options"),
        (Box, Box(PRICE), "Box"),
        (dict[str, Box[list]], {"a": Box([PRICE])}, "Box"),
    ],
)
def test_each_untyped_place_is_checked(shown, kind, value, place):
    shop, field = client(kind, value), place and f"the field {place}.extra"
    assert shop.put(value) == repr(shop.get())
    assert changes(shown) == [
        ("Shop.put", "Decimal", field or "the argument item", "str"),
        ("Shop.get", "Decimal", field or "the result", "str"),
    ]


@pytest.mark.parametrize(
    ("kind", "value", "arrived"),
    [
        (dict, Order(1), "dict"),
        (tuple, Point(1, 2), "tuple"),
        (list, Point(1, 2), "list"),
        (dict, {Point(1, 2): 1}, "tuple"),
        (set, {frozenset([1])}, "tuple"),
    ],
)
def test_a_bare_container_a_key_and_an_item_of_a_set_lose_their_class(shown, kind, value, arrived):
    client(kind).put(value)
    assert [each[3] for each in changes(shown)] == [arrived]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order, Order(1)),
        (Row, Row(PRICE, 1)),
        (Options, {"total": PRICE, "extra": 1}),
        (dict[UUID, Any], {UUID(int=1): 1}),
        (dict | list[Decimal], [PRICE]),
        (Cart | Bill, Bill([PRICE])),
        (tuple[Box[Decimal], Any], (Box(PRICE), 1)),
        (set, {1}),
        (Restoring, Restoring(PRICE)),
    ],
)
def test_a_value_that_arrives_with_its_type_gets_no_warning(shown, kind, value):
    shop = client(kind, value)
    assert shop.put(value) == repr(shop.get()) == repr(value)
    assert shown == []


def test_a_method_gets_one_warning_at_its_callers_line_without_any_data():
    shop = client(dict, value := {"ann@example.com": PRICE})
    with pytest.warns(RuntimeWarning) as caught:
        for each in (value, {"b": NOON}):
            shop.put(each)
            shop.take()
    assert [each.filename for each in caught] == [__file__] * 2
    assert not any(re.search(r"ann@|17\.25", str(each.message)) for each in caught)


def test_a_result_without_an_annotation_is_checked_and_a_typed_method_is_not(shown):
    class Shop(Machine):
        @query
        def get(self, order: Bill):
            return PRICE

    assert InMemory(Shop).connect().get(Bill([])) == "17.25"
    assert changes(shown) == [("Shop.get", "Decimal", "the result", "str")]
    assert signature_of(Shop.get).untyped is None


def test_later_calls_are_sampled_but_values_of_another_size_are_counted_separately(shown):
    put, counts = shop_class(Any).put, []
    for _ in range(5):
        encode_call(put, ("17.25",), {})
    for value in ["17.25"] * round_trip.FIRST_SAMPLES + [PRICE] * round_trip.SAMPLE_EVERY:
        encode_call(put, ([value],), {})
        counts.append(len(shown))
    assert counts.index(1) + 1 == round_trip.SAMPLE_EVERY
    shop = client(Any, [], [PRICE])
    for number in [0] * 30 + [1]:
        shop.get(number)
    assert len(shown) == 2


def test_the_check_of_a_large_value_is_bounded_and_still_reaches_its_neighbours(shown, monkeypatch):
    visited, arrives_as = [], round_trip._arrives_as
    monkeypatch.setattr(round_trip, "_arrives_as", lambda *both: visited.append(1) or arrives_as(*both))
    client(Any).put([[[]] * 100] * 100)
    assert len(visited) == round_trip.MAX_VALUES
    client(Any).put({"rows": [1] * 10_000, "sums": {"total": PRICE}})
    assert len(shown) == 1


def test_the_check_runs_no_code_of_the_value_and_never_raises(shown):
    ran = []

    class Rows(list):
        __iter__ = lambda self: ran.append("iter")  # noqa: E731

    class Table(dict):
        items = get = lambda *_: ran.append("dict")

    @dataclass(init=False)
    class Lazy:
        extra: Any = property(lambda self: ran.append("property"))  # noqa: RUF009

    for kind, value, count in [
        (Any, Table(a=Rows([PRICE])), 1),
        (Options, Table(extra=PRICE), 1),
        (Lazy, Lazy(), 0),
        (Seat, object.__new__(Seat), 0),
    ]:
        assert bool(signature_of(shop_class(kind).put).untyped.sample([value], b"")) == count
    assert ran == []


def office_class():
    class Office(Machine):
        mails: Jobs[dict]
        bills: Jobs

        @command
        def order(self) -> None:
            self.mails.put({"price": PRICE}, attempts=1)
            self.bills.put([NOON])

    return Office


def test_each_queue_gets_one_warning_about_the_payloads_of_commands(shown):
    office = InMemory(office_class()).connect()
    office.order()
    job = office.mails.claim("ann")
    assert job.payload == office.mails.job_of("ann").payload == {"price": "17.25"}
    office.mails.fail(job.id, job.token, "no")
    office.mails.failed()
    next(iter(office.bills.work()))
    assert changes(shown) == [
        ("Office.mails", "Decimal", "the payload", "str"),
        ("Office.bills", "datetime", "the payload", "str"),
    ]


def test_a_clients_payload_that_stays_equal_but_loses_its_type_gets_a_warning(shown):
    office = InMemory(office_class()).connect()
    office.mails.put({"size": Size.S})
    assert changes(shown) == [("Office.mails", "Size", "the argument payload", "int")]


# -- servers


def logged(events):
    return changes(formatEvent(each) for each in events if "isn't declared" in formatEvent(each))


@pytest.mark.parametrize("how", ["query", "queries", "command", "commands", "watch", "stale", "embedded"])
def test_the_server_that_answers_a_python_client_logs_one_warning(shown, how):
    shop = shop_class(dict, {"a": PRICE})
    cluster = Cluster(1, machine=lambda: TypedStateMachine(shop))
    network = Network(cluster, 1)
    cluster.start()
    node = cluster.elect()
    cluster.run(1)
    address, outcomes = f"{node.settings.server_id}:1", []
    caller = network.client(machine=shop, servers=address)
    if how == "embedded":
        OwnPort(node, network.factories[node.settings.server_id], address, succeed(None)).attach(caller)
    method = shop.take if "command" in how else stale(shop.get, 60) if how in ("stale", "embedded") else shop.get
    count = 3 if how.endswith("s") else 1
    with capturedLogs() as events:
        for _ in range(count):
            caller.call(method, (), {}, outcomes.append, b"" if how == "watch" else None)
        assert cluster.run_until(lambda: len(outcomes) == count, 5)
    assert logged(events) == [("Shop.take" if "command" in how else "Shop.get", "Decimal", "the result", "str")]


def test_a_method_gets_no_warning_until_a_python_client_calls_it(shown):
    ports = serving(shop := shop_class(dict, {"a": PRICE}))
    with capturedLogs() as events:
        assert ports.ask("GET", "/call/get").json == ports.ask("POST", "/call/take", {}).json == {"a": "17.25"}
        assert ports.ask("POST", "/call/put", {"item": {"a": 1.5}}).status == 200
        round_trip.report_results(encode_call(shop.budget, (), {}))
        assert logged(events) == shown == []
        round_trip.report_results(encode_pack([encode_call(shop.put, ({},), {}), encode_call(shop.take, (), {})]))
    assert logged(events) == [("Shop.take", "Decimal", "the result", "str")]

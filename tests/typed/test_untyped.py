"""Values that would lose their type, because an annotation leaves it open."""

import copy
import datetime as dt
import enum
import math
import pickle
import re
import sys
from collections import Counter, OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Generic, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pytest
from twisted.internet.defer import succeed

from tests.support.simulated_api import serving
from tests.support.simulated_clients import Network
from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.client import stale
from txraft.client.driver import result_of
from txraft.client.embedded.direct import OwnPort
from txraft.parts import Database, Jobs
from txraft.testing import InMemory
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call, encode_result, signature_of, unmarked
from txraft.typed.calls.packs import NOT_KEPT, encode_pack
from txraft.typed.calls.untyped import LOSSES, result_check
from txraft.typed.json.json_calls import show_outcome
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


@dataclass
class Validating:
    extra: Any

    def __post_init__(self):
        assert self.extra


@dataclass
class Tree:
    below: list["Tree"]
    extra: Any = None


@dataclass(frozen=True)
class Pet:
    name: str


@dataclass(frozen=True)
class Dog(Pet):
    breed: str


class Cat(Pet):
    pass


class Tip(Bill):
    percent: int


def shop_class(kind, result=None):
    class Shop(Machine):
        calls: int

        @command
        def put(self, item: kind) -> str:
            self.calls += 1
            return repr(item)

        @query
        def get(self) -> kind:
            return result

        @command
        def take(self) -> kind:
            self.calls += 1
            return result

    return Shop


def client(kind, result=None):
    """Return functions that send a value as an argument, a result and a payload. A replica would start too slowly."""
    shop = shop_class(kind, result)

    def put(*args, **kwargs):
        _, codec = signature_of(shop.put).calls[1]
        return repr(codec.decode_exactly(encode_call(shop.put, args, kwargs)).item)

    def get():
        return decode_outcome(shop.get, encode_result(signature_of(shop.get), result))

    return SimpleNamespace(put=put, get=get, order=lambda: Jobs[kind]().put(result))


def refusal(call, *arguments):
    with pytest.raises(TypeError) as caught:
        call(*arguments)
    return str(caught.value)


def assert_refused(kind, value, field="", lost="Decimal"):
    """Check that the value is refused as an argument, as a result and as a payload, and return the first message."""
    shop = client(kind, value)
    place = f"{f'the field {field}.extra of ' * bool(field)}{{}} has a value of the type {lost},".format
    why = refusal(shop.put, value)
    assert f"Shop.put: {place('the argument item')}" in why
    assert refusal(shop.order).startswith(place("the payload"))
    assert "Shop.get has run, but" in refusal(shop.get)
    return why


@pytest.mark.parametrize(
    "value",
    [
        *(PRICE, NOON, NOON.date(), NOON.time(), NOON.time().replace(tzinfo=dt.UTC), dt.timedelta(1), UUID(int=1)),
        *({1}, frozenset(), Point(1, 2), *Color, Size.S, Mode.ON, Order(1), Seat({}), Cart([]), Line(1)),
    ],
    ids=repr,
)
@pytest.mark.parametrize("beside", [0, 2**70])
def test_a_value_that_would_arrive_with_a_different_type_is_refused(value, beside):
    why = assert_refused(dict, whole := {"a": value, "b": beside}, lost=type(value).__name__)
    shop = shop_class(dict, whole)
    outcome = encode_result(signature_of(shop.take), whole)
    assert type(decode_outcome(shop.take, unmarked(outcome))["a"]) is not type(value)
    assert LOSSES[outcome[:1]] in why and LOSSES[outcome[:1]] in refusal(decode_outcome, shop.take, outcome)


@pytest.mark.parametrize(
    "value",
    [
        *(None, True, 2**70, math.inf, "a", b"a", bytearray(b"a"), {1: {(1, 2): [None]}}),
        *(NOON.astimezone(dt.timezone(dt.timedelta(hours=1))), Counter("a"), OrderedDict(a=1), defaultdict(int)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_that_arrives_equal_and_a_tuple_pass(value):
    shop = client(Any, (value,))
    shop.put((value,))
    shop.order()
    assert shop.get() == [value]


@pytest.mark.parametrize(
    ("kind", "value", "field"),
    [
        (Any, PRICE, ""),
        (Any, [({"a": OrderedDict({(PRICE,): 1})},)], ""),
        (list, [1, PRICE], ""),
        (list, [*[[1]] * 5000, [PRICE]], ""),
        (tuple, (PRICE,), ""),
        (set, {PRICE}, ""),
        (frozenset, frozenset([PRICE]), ""),
        (dict, {PRICE: 1}, ""),
        (dict[Any, int], {PRICE: 1}, ""),
        (dict[str, Any], OrderedDict(a=PRICE), ""),
        (tuple[UUID, Any], (UUID(int=1), PRICE), ""),
        (list[dict | None], [None, {"a": PRICE}], ""),
        (dict | list, [PRICE], ""),
        (Annotated[dict, msgspec.Meta(title="a")], {"a": PRICE}, ""),
        (Order, Order(PRICE), "Order"),
        (Order, {"extra": PRICE}, "Order"),
        (Seat, Seat({"a": PRICE}), "Seat"),
        (Cart | Bill, Cart([PRICE]), "Cart"),
        (Cart, {"type": "Cart", "EXTRA": [PRICE]}, "Cart"),
        (Line, Line(PRICE), "Line"),
        (Line, [PRICE], "Line"),
        (Row, Row(PRICE, PRICE), "Row"),
        (Options, {"total": PRICE, "extra": PRICE}, "Options"),
        (Box, Box(PRICE), "Box"),
        (dict[str, Box[list]], {"a": Box([PRICE])}, "Box"),
        (Box[Order], Box(Order(PRICE)), "Order"),
        (Tree, Tree([Tree([Tree([], PRICE)])]), "Tree"),
        (Validating, Validating(PRICE), "Validating"),
    ],
    ids=lambda each: str(each)[:40],
)
def test_each_untyped_place_is_checked(kind, value, field):
    assert_refused(kind, value, field)


@pytest.mark.parametrize(
    ("kind", "value", "lost"),
    [
        (dict, Order(1), "Order"),
        (tuple, Point(1, 2), "Point"),
        (list, Point(1, 2), "Point"),
        (dict, {Point(1, 2): 1}, "Point"),
        (set, {frozenset([1])}, "frozenset"),
    ],
)
def test_a_record_in_place_of_a_bare_container_a_key_or_an_item_of_a_set_is_refused(kind, value, lost):
    assert_refused(kind, value, lost=lost)


def test_a_post_init_must_restore_each_value_of_a_field():
    @dataclass
    class Half:
        extra: list

        def __post_init__(self):
            self.extra[0] = Decimal(self.extra[0])

    assert_refused(Half, Half([PRICE, PRICE]), "Half")


def test_an_enum_member_is_refused_although_it_equals_what_a_post_init_sees():
    assert_refused(Validating, Validating(Size.S), "Validating", "Size")


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order, Order(1)),
        (Row, Row(PRICE, 1)),
        (Options, {"total": PRICE, "extra": 1}),
        (dict[UUID, Any], {UUID(int=1): 1}),
        (dict | list[Decimal], [PRICE]),
        (Cart | Bill, Bill([PRICE])),
        (Bill | Tip, Tip([PRICE], 10)),
        (tuple[Box[Decimal], Any], (Box(PRICE), 1)),
        (set, {1}),
        (Restoring, Restoring(PRICE)),
        (Decimal | int, PRICE),
        (list[str | int], ["a", 1]),
    ],
)
def test_a_value_that_arrives_with_its_type_passes(kind, value):
    shop = client(kind, value)
    shop.order()
    assert shop.put(value) == repr(shop.get()) == repr(value)


class Refund(msgspec.Struct, tag=True):
    extra: Any


@pytest.mark.parametrize(
    ("kind", "value", "arrived"),
    [
        (Refund | Bill, {"type": "Bill", "extra": [PRICE]}, Bill([PRICE])),
        (str | None, UUID(int=1), str(UUID(int=1))),
        (str | int, Mode.ON, "on"),
        (Pet, Cat("tom"), Pet("tom")),
    ],
)
def test_a_value_may_still_be_converted_to_the_only_type_that_it_can_mean(kind, value, arrived):
    shop = client(kind, value)
    shop.order()
    assert shop.put(value) == repr(shop.get()) == repr(arrived)


@pytest.mark.parametrize(
    ("kind", "value"), [(str | int, PRICE), (dict[str, float | str | None], {"a": NOON.date()}), (str | int, NOON)]
)
def test_a_value_that_a_union_would_take_for_a_string_is_refused(kind, value):
    shop = client(kind, value)
    assert "would arrive as a str" in refusal(shop.put, value)
    assert "would arrive as a str" in refusal(lambda: shop.put(item=value))
    assert "would arrive as a str" in refusal(shop.order)
    assert "would arrive as a str" in refusal(shop.get)


class Search(Machine):
    @command
    def tagged(self, first: int = 0, tags: Any = frozenset(), last: int = 0) -> list:
        return [*tags, last]

    @command
    def priced(self, price: Any = PRICE, last: int = 0) -> str:
        return repr(price)


def test_a_skipped_default_that_is_a_set_is_accepted_but_a_passed_set_is_not():
    search = InMemory(Search).connect()
    assert search.tagged(last=1) == search.tagged(0, last=1) == [1]
    assert serving(Search).ask("POST", "/call/tagged", {"last": 1}).json == [1]
    assert "the argument tags" in refusal(lambda: search.tagged(tags={1}, last=1))
    assert "the argument tags" in refusal(lambda: search.tagged(0, {1}, last=1))


def test_the_refusal_of_a_skipped_default_says_that_it_is_the_default():
    search = InMemory(Search).connect()
    assert search.priced() == repr(PRICE)
    assert "the default of price is sent if a call skips it, and a Decimal" in refusal(lambda: search.priced(last=1))


@pytest.mark.parametrize(("kind", "wrap"), [(list[Pet], list), (dict[int, Pet | None], lambda it: dict(enumerate(it)))])
def test_the_check_calls_no_function_for_a_fully_typed_record(kind, wrap):
    check, pets, events = result_check(kind), wrap([Pet("tom")] * 100), []
    before = sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        check(pets)
    finally:
        sys.setprofile(before)
    assert events.count("call") < 10
    assert "further fields" in refusal(client(kind, wrap([*[Pet("tom")] * 99, Dog("rex", "pug")])).get)


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Pet, Dog("rex", "pug")), (dict[str, set[Pet] | None], {"a": {Cat("tom"), Dog("rex", "pug")}})],
)
def test_an_instance_of_a_subclass_with_further_fields_is_refused(kind, value):
    shop = client(kind, value)
    assert "in the argument item, Dog would arrive as Pet, without breed" in refusal(shop.put, value)
    assert "in the payload, Dog would arrive as Pet, without breed" in refusal(shop.order)
    assert "in its result, an instance of a subclass would lose its further fields, because" in refusal(shop.get)


def test_a_refused_argument_is_not_sent_and_a_refused_result_has_had_its_effect():
    cluster = InMemory(shop_class(dict, value := {"ann@example.com": PRICE}))
    shop = cluster.connect()
    whys = [refusal(shop.put, value), refusal((jobs := Jobs[dict]()).put, value)]
    assert (cluster.machine.calls, jobs.totals().put) == (0, 0)
    whys.append(refusal(shop.take))
    assert cluster.machine.calls == 1
    assert not any(re.search(r"ann@|17\.25", each) for each in whys), "the data may be private"


def test_a_result_without_an_annotation_is_checked_and_a_typed_method_is_not():
    class Shop(Machine):
        @query
        def get(self, order: Cart):
            return PRICE

        @query
        def find(self, order: Bill, name: str | None) -> list[Box[Decimal]]: ...

    assert "a Decimal would arrive as a str" in refusal(InMemory(Shop).connect().get, Cart([]))
    assert (signature_of(Shop.find).untyped, signature_of(Shop.find).result_check) == ((), None)


# -- payloads


class Pipeline(Machine, Generic[T]):
    jobs: Jobs[T] = Jobs(max_jobs=5)


class Mails(Jobs[dict]):
    pass


class Office(Machine):
    bare: Jobs
    limited: Jobs[dict] = Jobs(max_jobs=5)
    mails: Mails
    untyped: Pipeline[dict] = Pipeline()
    typed: Pipeline[dict[str, Decimal]] = Pipeline()
    positive: Jobs[Annotated[int, msgspec.Meta(gt=0)]]


@pytest.mark.gate
@pytest.mark.parametrize("make", [Office, lambda: copy.deepcopy(Office()), lambda: InMemory(Office).machine])
def test_a_plain_object_refuses_the_same_payloads_as_a_server(make):
    office = make()
    for jobs in (office.bare, office.limited, office.mails, office.untyped.jobs):
        assert refusal(jobs.put, {"price": PRICE}).startswith("the payload has a value of the type Decimal")
        assert jobs.put({"price": 1725}) == 1
    office.typed.jobs.put({"price": PRICE})


@pytest.mark.gate
def test_a_plain_generic_object_refuses_a_payload_only_if_it_knows_its_type_arguments():
    for jobs in (Jobs[dict](), Mails(), Pipeline[dict]().jobs):
        refusal(jobs.put, {"price": PRICE})
    for jobs in (Jobs(), Jobs[dict[str, Decimal]](), Pipeline().jobs):
        jobs.put({"price": PRICE})
    refusal(InMemory(Pipeline).machine.jobs.put, {"price": PRICE})


def test_a_plain_object_with_any_annotation_can_be_pickled():
    assert pickle.loads(pickle.dumps(Office())).limited.put({}) == 1


def test_a_payload_that_contains_itself_raises_no_error_that_would_stop_the_server():
    (payload := []).extend([payload, payload])
    assert "contains itself" in refusal(client(list, payload).order)


def test_all_servers_name_the_same_item_of_a_set():
    items = [PRICE, UUID(int=1), NOON.date(), Size.S, frozenset()]

    def in_order(order):
        return type("Shuffled", (set,), {"__iter__": lambda self: iter(order)})(order)

    assert len({refusal(Jobs[set]().put, in_order(order)) for order in (items, items[::-1])}) == 1


@pytest.mark.gate
def test_a_clients_payload_that_stays_equal_but_would_lose_its_type_is_refused():
    why = refusal(InMemory(Office).connect().mails.put, {"size": Size.S})
    assert why.startswith("Office.mails.put: the argument payload has a value of the type Size")


# -- servers


@pytest.mark.gate
@pytest.mark.parametrize("how", ["query", "queries", "command", "commands", "watch", "stale", "embedded"])
def test_each_way_to_a_result_carries_its_mark(how):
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
    for _ in range(count):
        caller.call(method, (), {}, outcomes.append, b"" if how == "watch" else None)
    assert cluster.run_until(lambda: len(outcomes) == count, 5)
    for outcome in outcomes:
        assert "has run, but" in refusal(result_of, method, outcome)


def test_no_mark_means_something_else_to_a_client_of_release_0_14():
    assert all(len(mark) == 1 and b"?" < mark < NOT_KEPT for mark in LOSSES)


@pytest.mark.gate
@pytest.mark.parametrize("size", [1, 100_000])
def test_a_json_caller_gets_the_result(size):
    ports = serving(shop_class(dict, {"a": PRICE, "b": "b" * size}))
    assert ports.ask("GET", "/call/get").json == {"a": "17.25", "b": "b" * size}
    assert size > 1 or ports.ask("POST", "/call/take", {}).json == {"a": "17.25", "b": "b"}


def test_the_log_shows_the_result():
    shop = shop_class(dict, {"a": PRICE})
    assert "17.25" in show_outcome(Log(shop).append(encode_call(shop.take, (), {})))


@pytest.mark.gate
@pytest.mark.parametrize("calls", [["take"], ["take", "take"], ["take", "missing"]])
def test_a_mark_changes_no_checksum(calls):
    sums = []
    for price in (PRICE, str(PRICE), "17.26"):
        log = Log(shop := shop_class(dict, {"a": price}))
        encoded = [encode_call(shop.take, (), {}).replace(b"take", name[:4].encode()) for name in calls]
        log.append(encode_pack(encoded) if len(calls) > 1 else encoded[0])
        sums.append(log.replica.outcomes())
    assert sums[0] == sums[1] != sums[2]


def test_a_command_with_a_marked_result_commits_its_transaction_and_counts_as_no_error():
    class Shop(Machine):
        db: Database = Database("CREATE TABLE orders (cents)")

        @command
        def order(self):
            self.db.execute("INSERT INTO orders VALUES (1725)")
            return PRICE

    log = Log(Shop)
    refusal(log.call, Shop.order)
    assert log.replica.machine.db.execute("SELECT * FROM orders") == [(1725,)]
    log.replica.query_ended(call := encode_call(Shop.order, (), {}), log.append(call), 0)
    assert log.replica.counts["order"].errors == 0


def test_a_json_caller_may_send_a_record_whose_post_init_restores_its_set():
    @dataclass
    class Tagged:
        meta: dict

        def __post_init__(self):
            self.meta["tags"] = set(self.meta.get("tags", ()))

    assert (
        "{'tags': {1}}" in serving(shop_class(Tagged)).ask("POST", "/call/put", {"item": {"meta": {"tags": [1]}}}).json
    )

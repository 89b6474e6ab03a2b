"""Collections, addresses, unions and pydantic's classes as arguments, results and payloads."""

import enum
import ipaddress
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, HttpUrl, PrivateAttr, SecretBytes, SecretStr
from sortedcontainers import SortedDict, SortedList
from typing_extensions import TypeAliasType, TypedDict

from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.core.levels import CURRENT
from txraft.parts import Jobs
from txraft.testing import InMemory
from txraft.typed.calls.methods import decode_outcome, encode_call, encode_result, signature_of
from txraft.typed.calls.narrowing import METHODS, described, narrow, readability_test
from txraft.typed.values.encoding import Codec, new_types_in
from txraft.typed.values.stand_ins import Source
from txraft.typed.values.types import describe, reads

T = TypeVar("T")
HOST = IPv4Address("10.0.0.1")


class Colour(enum.Enum):
    RED, BLUE, GREEN = "red", "blue", "green"


class Paid(BaseModel):
    kind: Literal["paid", "settled"] = "paid"
    cents: int = 0


@dataclass(frozen=True)
class Expired:
    day: int
    kind: Literal["expired"] = "expired"


@attrs.frozen
class Red:
    colour: Literal[Colour.RED] = Colour.RED


class Cool(msgspec.Struct):
    colour: Literal[Colour.BLUE, Colour.GREEN]


class Tree(BaseModel):
    kind: Literal["tree"] = "tree"
    children: list["Tree | Paid"] = []


class Box(BaseModel, Generic[T]):
    item: T


@dataclass
class Crate(Generic[T]):
    items: deque[T]


class Key(BaseModel, frozen=True, defer_build=True):
    name: str


class Account(Key, extra="allow", use_enum_values=True, frozen=True):
    id: UUID = Field(default_factory=uuid4)
    owner: str = Field("", alias="name_of_owner")
    colours: list[Colour] = []
    age: int = None
    _cache: dict[str, int] = PrivateAttr(default_factory=dict)

    @pydantic.computed_field
    def title(self) -> str:
        return self.name.title()


class Sizes(pydantic.RootModel[list[pydantic.PositiveInt]]):
    pass


class Contact(BaseModel):
    mail: pydantic.EmailStr
    site: HttpUrl
    database: pydantic.PostgresDsn
    pin: SecretStr
    key: SecretBytes
    host: pydantic.IPvAnyAddress
    since: pydantic.AwareDatetime
    rate: Decimal = Field(gt=0, decimal_places=2)
    more: pydantic.JsonValue = None


@pydantic.dataclasses.dataclass
class Limit:
    names: list[str] = Field(default_factory=list)
    least: int = Field(gt=0)


class Route(NamedTuple):
    hops: deque[IPv4Address]
    via: IPv4Address = HOST


class Rule(TypedDict):
    hits: Counter[IPv4Address]
    owner: NotRequired[Key]


Event = Annotated[Paid | Expired, Field(discriminator="kind")]
Window = TypeAliasType("Window", deque[T], type_params=(T,))
CONTACT = Contact(
    mail="ann@example.com",
    site="https://example.com/a",
    database="postgres://a:1,b:2/db",
    pin="1234",
    key=b"\xff",
    host="::1",
    since=datetime(2030, 1, 1, tzinfo=UTC),
    rate="0.25",
    more={"a": [1]},
)


def moved():
    (ordered := OrderedDict(a=1, b=2)).move_to_end("a")
    return ordered


VALUES = [
    (deque[int], deque([1, 2])),
    (deque[int] | None, deque([1, 2], maxlen=3)),
    (Annotated[deque[int], msgspec.Meta(max_length=2)], deque([1], maxlen=0)),
    (deque[int], deque([2**70], maxlen=1)),
    (deque, deque([1], maxlen=1)),
    (Window[Paid], deque([Paid()], maxlen=2)),
    (Crate[IPv4Address], Crate(deque([HOST], maxlen=1))),
    (defaultdict[str, list[int]], defaultdict(list, a=[1])),
    (Counter[str], Counter("aab")),
    (OrderedDict[str, int], moved()),
    (IPv6Address, IPv6Address("fe80::1%eth0")),
    (ipaddress.IPv6Interface, ipaddress.IPv6Interface("fe80::1%eth0/64")),
    (list[IPv4Network | IPv4Address | int], [HOST, IPv4Network("10.0.0.1/32"), 7]),
    (Mapping[IPv4Address, Sequence[Key]], {HOST: [Key(name="a")]}),
    (dict[Key, frozenset[Expired | Paid]], {Key(name="a"): frozenset({Expired(1)})}),
    (set[NewType("Host", IPv4Address)], {HOST}),
    (tuple[IPv4Address, int, tuple[Key, ...]], (HOST, 1, (Key(name="a"),))),
    (Route, Route(deque([HOST], maxlen=4))),
    (Rule | None, {"hits": Counter({HOST: 2}), "owner": Key(name="a")}),
    (list[Event | Tree | None], [Paid(kind="settled"), Expired(2), None, Tree(children=[Tree(), Paid(cents=1)])]),
    (list[Red | Cool], [Red(), Cool(Colour.GREEN)]),
    (list[Literal[Colour.RED] | int], [Colour.RED, 1]),
    (Box[deque[int]], Box[deque[int]](item=deque([1], maxlen=2))),
    (Account, Account(name="a", name_of_owner="b", colours=[Colour.RED], note={"a": 1})),
    (dict[str, Sizes], {"a": Sizes([1])}),
    (Contact, CONTACT),
    (dict[SecretStr, HttpUrl | None], {SecretStr("a"): HttpUrl("https://example.com")}),
    (Limit, Limit(least=1)),
]


def echo(kind, result=None):
    @command
    def echo(self, value: kind) -> result or kind: ...

    return echo


def sent(kind, value):
    method = echo(kind)
    return signature_of(method).calls[1][1].decode_exactly(encode_call(method, (value,), {})).value


def returned(kind, value):
    method = echo(int, kind)
    return decode_outcome(method, encode_result(signature_of(method), value))


@pytest.mark.parametrize("way", [sent, returned])
@pytest.mark.parametrize(("kind", "value"), VALUES, ids=range(len(VALUES)))
def test_a_value_arrives_unchanged(kind, value, way):
    arrived = way(kind, value)
    assert (arrived, repr(arrived)) == (value, repr(value))
    if isinstance(value, BaseModel):
        assert arrived.model_dump(exclude_unset=True) == value.model_dump(exclude_unset=True)


@pytest.mark.gate
def test_a_payload_reaches_its_worker_unchanged():
    class Office(Machine):
        mails: Jobs[tuple[Event, Contact, deque[int]]]

    office, payload = InMemory(Office).connect(), (Expired(1), CONTACT, deque([1], maxlen=2))
    office.mails.put(payload)
    for job in office.mails.work():
        with job:
            assert (job.payload, repr(job.payload)) == (payload, repr(payload))
            payload = None
    assert payload is None


class Tip(Paid):
    percent: int = 1


def with_cache():
    (account := Account(name="a"))._cache["a"] = 1
    return account


@pytest.mark.parametrize("way", [sent, returned])
@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (Any, Paid(), "record would arrive as a dict|has a Paid where"),
        (Any, [HOST], "an IP address"),
        (dict[str, Any], {"a": SecretStr("1234")}, "a secret|has a SecretStr where|name SecretStr"),
        (tuple[Paid, Any], (Paid(), SecretStr("1234")), "a secret|has a SecretStr where"),
        (Any, deque([1]), "a deque|name deque in the annotation"),
        (Account, Account(name="a", rate=Decimal(1)), "a Decimal"),
        (list[Paid], [Paid(), Tip()], "further fields|without percent"),
        (defaultdict[str, int], defaultdict(lambda: 100), "default_factory"),
        (IPv4Address, IPv4Interface("10.0.0.1/8"), "Invalid IPv4Address"),
        (str, SecretStr("1234"), "Expected `str`|has a SecretStr where"),
        (Annotated[deque[int], msgspec.Meta(max_length=1)], deque([1, 2], maxlen=5), "length <= 1"),
        (Paid, Paid.model_construct(cents="many"), "Expected `int`"),
    ],
)
def test_a_value_that_would_change_is_refused(kind, value, why, way):
    with pytest.raises(TypeError, match=why) as caught:
        way(kind, value)
    assert "1234" not in str(caught.value)


@pytest.mark.parametrize("kind", [Any, dict, tuple[Paid, list], Account])
def test_a_secret_in_an_untyped_place_never_leaves_the_server(kind):
    secret = SecretStr("1234")
    result = {tuple[Paid, list]: (Paid(), [HOST, secret]), Account: Account(name="a", pin=secret)}.get(kind, CONTACT)
    with pytest.raises(TypeError, match=r"annotate it there$"):
        encode_result(signature_of(echo(int, kind)), result)


def test_a_private_attribute_is_refused_in_an_argument_and_omitted_from_a_result():
    with pytest.raises(TypeError, match=r"Account\._cache.*make fields"):
        sent(Account, with_cache())
    assert returned(Account, with_cache())._cache == {}


class Plain:
    pass


@dataclass
class Plus:
    amount: int


@pytest.mark.parametrize(
    ("kind", "advice"),
    [
        (list[Plain] | None, "Plain is a plain class.*a dataclass or a pydantic model"),
        (SortedDict[int, int], r"annotate `dict\[...\]`"),
        (SortedList[int], r"annotate `list\[...\]`"),
        (Plus | Paid, r'Plus \| Paid can be state.*`kind: Literal\["plus"\] = "plus"`'),
        (HttpUrl | str, "use only one of them"),
        (IPv4Network | IPv4Interface, "use only one of them"),
    ],
)
def test_some_types_are_only_state(kind, advice):
    Codec(kind, is_state=True)
    for method in echo(kind, int), echo(int, kind):
        with pytest.raises(TypeError, match=advice):
            signature_of(method)


def test_an_undefined_name_in_a_model_is_reported():
    class Early(BaseModel):
        later: "Missing"  # noqa: F821

    with pytest.raises(TypeError, match=r"Missing.*not defined"):
        signature_of(echo(Early))


@dataclass
class View:
    asks: dict[int, str]
    prices: list[int] = field(default_factory=list)


class Book(Machine):
    asks: SortedDict[int, str] = SortedDict({2: "b", 1: "a"})
    recent: deque[int] = deque([1, 2], maxlen=2)

    @query
    def view(self) -> list[View]:
        return [View(self.asks, self.asks.keys()), View(OrderedDict(reversed(self.asks.items())), self.recent)]

    @command
    def add(self, price: int) -> list[int]:
        self.asks[price] = "c"
        return SortedList(self.recent)


def test_a_special_container_is_returned_as_a_dict_or_a_list_in_its_own_order():
    log = Log.of_level(CURRENT, Book)
    assert log.call(Book.add, 0) == [1, 2]
    assert [([*each.asks], each.prices) for each in log.ask(Book.view)] == [([0, 1, 2], [0, 1, 2]), ([2, 1, 0], [1, 2])]


@pytest.mark.parametrize("kind", [dict[int, int], Mapping[int, int] | None, dict[int, set[int] | int], Any])
def test_a_special_container_is_passed_for_a_dict_in_its_own_order(kind):
    (moved := OrderedDict({2: 0, 1: 0})).move_to_end(2)
    assert [*sent(kind, moved)] == [*sent(kind, SortedDict({2: 0, 1: 0}))] == [1, 2]


def test_a_query_that_returns_a_plain_object_gets_advice():
    class Guest:
        pass

    with pytest.raises(TypeError, match="a dataclass instead of a plain object"):
        encode_result(signature_of(query(lambda self: None)), [Guest()])


class Old(Machine):
    mails: Jobs[Any]

    @command
    def last(self) -> list[int]:
        return deque([1])

    @command
    def send(self) -> None:
        self.mails.put(HOST)


def test_old_entries_keep_their_outcomes():
    old, new = Log.of_level(CURRENT - 1, Old), Log.of_level(CURRENT, Old)
    with pytest.raises(TypeError, match=r"Encoding objects of type collections\.deque is unsupported"):
        old.call(Old.last)
    assert (new.call(Old.last), old.call(Old.send)) == ([1], None)
    with pytest.raises(TypeError, match="an IP address"):
        new.call(Old.send)


def test_the_types_that_release_0_15_refused_are_known():
    assert new_types_in([Limit, list[pydantic.PositiveInt]]) == ["Limit"] and not new_types_in([Limit], is_result=True)
    assert new_types_in([deque[Paid | Expired], pydantic.EmailStr]) == ["Paid", "Paid | Expired", "deque", "EmailStr"]


NEWER = pydantic.create_model("Paid", __base__=Paid, id=(UUID, Field(default_factory=uuid4)), note=(str, ""))


@pytest.mark.parametrize(
    ("old", "new", "fitting", "unfit"),
    [
        (Paid, Paid | Expired, Paid(cents=1), Expired(1)),
        (Paid | Expired, Paid | Expired | Tree, Expired(1), Tree()),
        (Paid | Expired, NEWER | Expired, NEWER(kind="settled"), NEWER(note="a")),
        (deque[int], deque[int | None], deque([1], maxlen=2), deque([None])),
        (Counter[IPv4Address], Counter[IPv4Address | IPv6Address], Counter([HOST]), Counter([IPv6Address(1)])),
        (SecretStr, SecretStr | None, SecretStr("a"), None),
    ],
)
def test_a_newer_client_sends_what_the_older_type_can_hold(old, new, fitting, unfit):
    assert reads(describe(new), describe(old)) and not reads(describe(old), describe(new))
    about, method = signature_of(echo(old)), echo(new)
    active = METHODS.encode({"echo": (True, about.parameters)})
    arrived = about.calls[1][1].decode(narrow(method, encode_call(method, (fitting,), {}), active)).value
    if isinstance(fitting, BaseModel):
        assert arrived.model_dump(exclude_unset=True) == fitting.model_dump(exclude_unset=True)
    else:
        assert (arrived, repr(arrived)) == (fitting, repr(fitting))
    assert narrow(method, encode_call(method, (unfit,), {}), active) == b""
    is_readable = readability_test(new, described(old))
    assert is_readable(fitting) and not is_readable(unfit)
    assert (readability_test(old, described(new)) or bool)(arrived)


@attrs.define
class Recent:
    items: list[int]

    def __attrs_post_init__(self):
        self.items = deque(self.items, maxlen=2)


def test_a_conversion_to_a_new_type_in_a_post_init_is_kept_as_in_release_0_15():
    codec = Codec(Recent, Source.CALL)
    assert codec.decode(codec.encode({"items": [1, 2, 3]})).items == deque([2, 3])

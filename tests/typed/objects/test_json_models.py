"""pydantic's models over JSON. A FastAPI route with the same annotation is the oracle."""

import dataclasses
import datetime as dt
import enum
import functools
import json
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from typing import Annotated, Any, Generic, Literal, TypeVar

import jsonschema
import pydantic
import pytest
from fastapi import Body, FastAPI
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    EmailStr,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    computed_field,
    field_serializer,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel

from tests.support.json_calls import run
from tests.support.typed_log import Log
from txraft import Machine, query
from txraft.core.levels import CURRENT
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import MethodRaised, WrongArguments, WrongResult, arguments_from_texts
from txraft.typed.json.json_schemas import Schemas
from txraft.typed.json.json_values import dumps, loads, pieces

pytestmark = [pytest.mark.gate, pytest.mark.filterwarnings("ignore:Using `httpx` with")]

T = TypeVar("T")


def replica_of(kind, result=None, function=lambda value: value):
    def echo(self, value):
        return function(value)

    echo.__annotations__ = {"value": kind, "return": result or kind}
    return Log.of_level(CURRENT, type("Echo", (Machine,), {"echo": query(echo)})).replica


def echo(replica, text):
    return json.loads(run(replica, "echo", {"value": loads(text)}))


def refusal(replica, text):
    with pytest.raises(WrongArguments) as caught:
        echo(replica, text)
    assert caught.value.argument == "value"
    return str(caught.value)


def validators_of(replica):
    """Return jsonschema's validators for the argument and the result."""
    method, schemas = describe_machine(replica).method("echo"), Schemas()
    found = [schemas.parameter(method.parameters[0]), schemas.result(method)]
    found = [json.loads(dumps(each | {"$defs": schemas.components})) for each in found]
    for each in found:
        jsonschema.Draft202012Validator.check_schema(each)
    return [*map(jsonschema.Draft202012Validator, found)]


class Colour(enum.Enum):
    RED = "red"


class Payment(BaseModel):
    amount: Decimal = Field(gt=0, decimal_places=2)
    count: int = 1


class Contact(BaseModel):
    email: EmailStr
    site: HttpUrl | None = None
    host: IPv4Address | None = None
    token: SecretStr = Field(SecretStr("default"), min_length=4)


class Aliased(BaseModel):
    a: int = Field(0, alias="b")
    b: int = Field(0, validation_alias=AliasChoices("x", AliasPath("y", 0)), serialization_alias="out")


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, extra="forbid")
    first_name: str


class Open(BaseModel):
    model_config = ConfigDict(extra="allow", str_strip_whitespace=True, use_enum_values=True)
    name: str = ""
    colour: Colour | None = None


class Shown(BaseModel):
    cents: int
    risk: int = Field(7, exclude=True)
    day: dt.date = dt.date(2030, 1, 2)
    wait: dt.timedelta = dt.timedelta(seconds=90)
    data: bytes = b"ab"

    @computed_field
    def euros(self) -> float:
        return self.cents / 100

    @field_serializer("day")
    def _short(self, day) -> str:
        return day.strftime("%d.%m.")


class Doubled(BaseModel):
    """None of its validators may run twice."""

    size: int
    tags: list[str] = []

    @model_validator(mode="before")
    @classmethod
    def _from_number(cls, value):
        return {"size": value} if isinstance(value, int) else value

    @field_validator("tags", mode="before")
    @classmethod
    def _split(cls, value):
        return value.split(",") if isinstance(value, str) else [*value, "listed"]

    @model_validator(mode="after")
    def _double(self):
        self.size *= 2
        return self


class Revalidated(Doubled):
    model_config = ConfigDict(revalidate_instances="always")


class Paid(BaseModel):
    kind: Literal["paid"] = Field(alias="type")
    amount: int = Field(gt=0)


class Closed(BaseModel):
    kind: Literal["closed", "ended"] = Field(alias="type")


Event = Annotated[Paid | Closed, Field(discriminator="kind")]


class Tree(BaseModel):
    events: deque[Event] = deque()
    children: list["Tree"] = []
    more: dict[str, Any] = {}


class Page(BaseModel, Generic[T]):
    items: list[T]


class Key(BaseModel, frozen=True):
    size: Annotated[int, AfterValidator(lambda size: size + 1)]


@pydantic.dataclasses.dataclass(frozen=True)
class Line:
    count: Annotated[int, AfterValidator(lambda count: count + 1)] = Field(gt=0, alias="n")
    cost: int = Field(3, exclude=True)


@dataclasses.dataclass
class Sale:
    count: Annotated[int, Field(gt=0), AfterValidator(lambda count: count + 1)]
    inner: Doubled | None = None
    tags: list[Annotated[str, Field(max_length=2)]] = dataclasses.field(default_factory=list)


CASES = {
    Payment: '{"amount":"1.50"} {"amount":1.5,"count":"2","x":1} {"amount":0} {"amount":"1.505"} {} [] 5 null '
    '{"amount":1,"count":2.0} {"amount":1,"count":2.5} {"amount":"NaN"}',
    Contact: '{"email":"a@B.example.org"} {"email":"a"} {"email":"a@b.org","site":"ftp://a"} '
    '{"email":"a@b.org","site":"https://A.org","host":"10.0.0.1","token":"hunter2"} {"email":"a@b.org","token":"abc"}',
    Aliased: '{"b":1} {"a":1} {"x":2} {"y":[3]} {"b":"no"} {"y":["no"]}',
    Camel: '{"firstName":"a"} {"first_name":"a"} {"firstName":"a","z":1} {"firstname":"a"}',
    Open: '{"name":"\\ta","colour":"red","z":[1,2.5,{"a":null}]} {"colour":"RED"}',
    Shown: '{"cents":5} {"cents":5,"risk":1,"day":"2030-03-04","wait":"PT5S","data":"abc"} {"cents":5,"wait":2}',
    Doubled: '{"size":1,"tags":"a,b"} {"size":1,"tags":["a"]} 3 "3"',
    Revalidated: '{"size":1,"tags":["a"]}',
    Doubled | None: "3 null []",
    dict[str, list[Doubled]]: '{"a":[1,{"size":2}]} {"a":[{}]}',
    Event: '{"type":"paid","amount":1} {"type":"paid","amount":0} {"type":"ended"} {"kind":"closed"} {"type":"x"} {}',
    list[Event]: '[{"type":"closed"},{"type":"paid","amount":1}] [5]',
    Tree: '{"children":[{"events":[{"type":"closed"}]}],"more":{"a":0.10000000000000001}} '
    '{"children":[{"events":[{}]}]}',
    Page[Camel]: '{"items":[{"firstName":"a"}]} {"items":[{}]}',
    RootModel[list[Doubled]]: '[1,2] {"root":[1]}',
    frozenset[Key]: '[{"size":1}] [{}]',
    Line: '{"n":1} {"n":0} {"count":1}',
    Sale: '{"count":1} {"count":0} {"count":1,"inner":2} {"count":1,"tags":["ab"]} {"count":1,"tags":["abc"]}',
    Annotated[int, Field(ge=1, multiple_of=2), AfterValidator(lambda it: it + 2)]: "2 0 3",
    Annotated[Decimal, Field(gt=0, decimal_places=1)]: '"1.5" 1.5 "1.55" -1',
    Annotated[list[int], BeforeValidator(lambda it: it.split(",") if isinstance(it, str) else it)]: '"1,2" [1] "a"',
    Annotated[Camel, BeforeValidator(lambda it: {"firstName": it["name"]})]: '{"name":"a"} {"name":5}',
    EmailStr: '"a@B.org" "a" 5',
    HttpUrl | None: '"https://A.org" "ftp://a.org" "a" null',
    SecretStr: '"hunter2" 5',
    list[IPv4Address | IPv6Address]: '["10.0.0.1","0::1"] ["10.0.0"]',
    dict[IPv4Network, int]: '{"10.0.0.0/8":1} {"10.0.0.1/8":1}',
    deque[Camel]: '[{"firstName":"a"}] [1]',
    Counter[str]: '{"a":2} {"a":"x"}',
    OrderedDict[str, int]: '{"b":1,"a":2} []',
    defaultdict[str, list[int]]: '{"a":[1]} {"a":1}',
}


@pytest.mark.parametrize("kind", CASES, ids=range(len(CASES)))
def test_a_body_means_what_it_means_to_fastapi(kind):
    from fastapi.testclient import TestClient

    def route(value):
        return value

    app, replica, returned = FastAPI(), replica_of(kind), []
    route.__annotations__ = {"value": Annotated[kind, Body(embed=True)]}
    # FastAPI would validate a response again, so it only gets the body. Its serializer is then applied directly.
    app.post("/")(functools.wraps(route)(lambda value: returned.append(value)))
    web, (_, of_results) = TestClient(app), validators_of(replica)
    for text in CASES[kind].split():
        response = web.post("/", content=f'{{"value":{text}}}', headers={"Content-Type": "application/json"})
        if response.is_success or (text == "null" and kind in (Doubled | None, HttpUrl | None)):
            value = returned.pop() if response.is_success else None
            expected = pydantic.TypeAdapter(kind).dump_python(value, mode="json", by_alias=True)
            assert json.dumps(echo(replica, text)) == json.dumps(expected), text
            of_results.validate(expected)
        else:
            refusal(replica, text)


@pytest.mark.parametrize(
    ("kind", "text", "where"),
    [
        (list[Camel], '[{"firstName":"a"},{"firstName":5}]', "value[1].firstName: "),
        (dict[str, Event], '{"a":{"type":"paid","amount":0}}', "value.a.amount: "),
        (list[Sale], '[{"count":1,"tags":["a","abc"]}]', "value[0].tags[1]: "),
        (list[IPv4Address], '["10.0.0.1","10"]', "value[1]: "),
        (dict[IPv6Address, int], '{"::1":1,"0::1":2}', 'value["0::1"]: '),
        (Annotated[int, Field(gt=0)], "0", "value: "),
    ],
)
def test_a_refusal_names_the_field(kind, text, where):
    assert refusal(replica_of(kind), text).startswith(where)


class Login(BaseModel):
    password: SecretStr = Field(max_length=12)
    repeated: SecretStr | None = None

    @field_validator("password", mode="before")
    @classmethod
    def _talkative(cls, value):
        if str(value).endswith("!"):
            raise ValueError(f"{value!r} is too loud")
        return {}[value] if str(value).endswith("?") else value


@dataclasses.dataclass
class PlainLogin:
    password: SecretStr


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        *((Login, f'{{"password":"7654321{end}"}}') for end in ("toolongtoo", "!", "?", "\\n!")),
        (Login, '{"password":7654321}'),
        (Login, '{"repeated":"7654321"}'),
        (Login, '{"password":"7654321"'),
        (Login, "{'password':7654321}"),
        (PlainLogin, '{"password":7654321}'),
        (PlainLogin, '"7654321"'),
        (list[SecretStr], "[7654321]"),
        (Annotated[SecretStr, Field(max_length=3)], "7654321"),
    ],
)
def test_a_refusal_never_shows_a_secret(kind, text):
    replica = replica_of(kind)
    with pytest.raises(WrongArguments) as caught:
        run(replica, "echo", arguments_from_texts(describe_machine(replica).method("echo"), [("value", text)]))
    assert "7654321" not in str(caught.value)


def test_a_secret_arrives_in_the_method():
    for kind, text in [
        (SecretStr, '"hunter2"'),
        (Login, '{"password":"hunter2"}'),
        (PlainLogin, '{"password":"hunter2"}'),
    ]:
        replica = replica_of(kind, str, lambda it: getattr(it, "password", it).get_secret_value())
        assert echo(replica, text) == "hunter2"


def test_a_decimal_in_a_model_keeps_all_digits_of_a_number():
    class Exact(BaseModel):
        amount: Decimal

    assert echo(replica_of(Exact), '{"amount":12345678901234567890.25}') == {"amount": "12345678901234567890.25"}


def test_the_method_sees_which_fields_were_sent():
    replica = replica_of(Aliased, list[str], lambda value: [*value.model_dump(exclude_unset=True)])
    assert [echo(replica, text) for text in ("{}", '{"b":0}', '{"x":0}')] == [[], ["a"], ["b"]]


def test_an_argument_that_is_typed_by_hand_is_validated_once():
    seen = []

    class Counted(BaseModel):
        size: Annotated[int, AfterValidator(lambda size: seen.append(size) or size)]

    replica = replica_of(Counted | None)
    arguments = arguments_from_texts(describe_machine(replica).method("echo"), [], ['{"size":4}'], by_hand=True)
    assert (json.loads(run(replica, "echo", arguments)), seen) == ({"size": 4}, [4])


def test_an_excluded_field_is_left_out_of_a_result_of_any_size_or_depth():
    deep = Shown(cents=1)
    for _ in range(1200):
        deep = [deep]
    for value in (Shown(cents=1), [Shown(cents=1)] * 1001, {"a": Line(n=1)}, {Line(n=1): 1}, deep):
        for text in (dumps(value, for_caller=True), b"".join(pieces(value, for_caller=True))):
            assert (b"risk" in text, b"cost" in text, b"euros" in text or b'"n' in text) == (False, False, True)


@pydantic.dataclasses.dataclass
class Rated:
    risk: Annotated[int, Field(exclude=True)]


@pytest.mark.parametrize("hidden", [Shown(cents=1), SecretStr("hunter2"), Rated(7)])
def test_a_result_does_not_reveal_a_model_or_a_secret_under_any(hidden):
    for result, value in [(Any, hidden), (Tree, Tree(more={"a": [hidden]})), (Open, Open(extra=hidden))]:
        with pytest.raises(MethodRaised, match="can't be encoded"):
            echo(replica_of(int, result, lambda _, value=value: value), "1")


def test_a_dataclass_with_an_excluded_field_is_a_result_where_its_class_is_named():
    replica = replica_of(int, tuple[Rated, Any], lambda _: (Rated(7), Decimal(1)))
    assert echo(replica, "1") == [{}, "1"]


def test_a_serializer_that_raises_is_a_wrong_result():
    with pytest.raises(WrongResult):
        echo(replica_of(int, Shown, lambda _: Shown(cents=1, data=b"\xff")), "1")


@pytest.mark.parametrize(
    ("kind", "valid", "invalid"),
    [
        (Payment, '{"amount":1}', '{"amount":0}'),
        (Camel, '{"firstName":"a"}', '{"firstName":5}'),
        (list[Event], '[{"type":"ended"}]', '[{"type":"paid","amount":0}]'),
        (Tree, '{"children":[{"events":[]}]}', '{"children":[{"events":[{}]}]}'),
        (Line, '{"n":1}', '{"count":1}'),
        (Sale, '{"count":1,"tags":["ab"]}', '{"count":1,"tags":["abc"]}'),
        (dict[str, Annotated[int, Field(lt=3)] | None], '{"a":2,"b":null}', '{"a":3}'),
        (tuple[int, Annotated[list[int], Field(min_length=1)] | None], "[0,[1]]", "[0,[]]"),
        (Annotated[Decimal, Field(ge=Decimal("0.5"))], "0.5", "0.25"),
        (Annotated[bytes, Field(max_length=3)], '"YWJj"', '"YWJjZA=="'),
    ],
)
def test_a_schema_has_the_constraints(kind, valid, invalid):
    replica = replica_of(kind)
    schema, _ = validators_of(replica)
    assert (schema.is_valid(json.loads(valid)), schema.is_valid(json.loads(invalid))) == (True, False)
    echo(replica, valid)
    refusal(replica, invalid)


@pytest.mark.parametrize(
    ("kind", "name"),
    [(EmailStr, "email"), (HttpUrl, "uri"), (SecretStr, "password"), (IPv4Address, "ipv4"), (IPv6Address, "ipv6")],
)
def test_a_schema_has_the_format(kind, name):
    assert validators_of(replica_of(list[kind]))[0].schema["items"]["format"] == name


def test_a_union_has_a_discriminator_that_leads_to_its_members():
    for validator in validators_of(replica_of(Event)):
        schema = validator.schema
        assert schema["discriminator"]["propertyName"] == "type"
        mapping = schema["discriminator"]["mapping"]
        titles = {tag: schema["$defs"][place.rpartition("/")[2]]["title"] for tag, place in mapping.items()}
        assert (titles, len(schema["oneOf"])) == ({"paid": "Paid", "closed": "Closed", "ended": "Closed"}, 2)


def test_models_with_the_same_name_get_separate_schemas():
    def outer(kind):
        return pydantic.create_model("Outer", inner=(pydantic.create_model("Inner", id=(kind, ...)), ...))

    schema, _ = validators_of(replica_of(tuple[outer(int), outer(uuid.UUID)]))
    number, text = {"inner": {"id": 1}}, {"inner": {"id": str(uuid.UUID(int=1))}}
    assert (schema.is_valid([number, text]), schema.is_valid([number, number])) == (True, False)

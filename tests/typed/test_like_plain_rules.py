"""The quick code for depth, JSON, secrets and base64 agrees with a plain statement of each rule, on seeded inputs."""

import base64
import datetime as dt
import enum
import itertools
import math
import random
import re
from collections import Counter, deque
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID

import attrs
import msgspec
import pytest
from msgspec import inspect as kinds

from tests.support.counting_calls import assert_within, counted, is_in
from tests.support.json_calls import Cat, Colour, Point, Row, echo_of
from txraft import Machine, command
from txraft.typed.calls.methods import encode_call, signature_of
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import WrongArguments, values_from_json
from txraft.typed.json.json_forms import DICTS, RECORDS, alternatives, is_array, pattern_of
from txraft.typed.json.json_values import children_of, dumps, is_scalar, pieces, readable, scalar_to_json
from txraft.typed.spelling import Spelling
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.values.encoding import JSON, LONG, MAX_DEPTH, has_deep_structure, is_deep

pack = msgspec.msgpack.encode

# -- depth


def was_deep(data, depth):
    """This is the rule of release 0.14. All releases must refuse the same calls."""
    try:
        data = data.removeprefix(LONG)
        level = [msgspec.json.decode(data[1:]) if data[:1] == JSON else msgspec.msgpack.decode(data)]
    except ValueError:
        return False
    for _ in range(depth + 1):
        inner = [each for each in level if isinstance(each, list | tuple | dict)]
        level = [item for each in inner for item in each]
        level += [item for each in inner if isinstance(each, dict) for item in each.values()]
    return bool(level)


def nested(rng, depth, is_json, is_key=False):
    """Return `depth` levels around a scalar or an empty container, with shallow values beside them."""
    if not depth:
        only_msgpack = [
            b"\x91",
            dt.datetime(2030, 1, 1, tzinfo=dt.UTC),
            *[msgspec.msgpack.Ext(1, b"\x91")] * (not is_key),
        ]
        return rng.choice([0, None, "[{", (), *[{}] * (not is_key), *only_msgpack * (not is_json)])
    if not is_key and not is_json and rng.random() < 1 / depth:
        return {nested(rng, depth - 1, False, is_key=True): 0}
    inner, other = nested(rng, depth - 1, is_json, is_key), rng.choice([(), 1, "a"])
    if is_key:
        return rng.choice([(inner,), (other, inner)])
    return rng.choice([[inner], [inner, other], {"a": inner}, {"a": other, "b": inner}, [{"a": other}, inner]])


@pytest.mark.parametrize("depth", [3, MAX_DEPTH])
def test_the_same_values_are_too_deep_as_in_earlier_releases(depth):
    rng, answers = random.Random(depth), Counter()
    for _ in range(4000 // depth):
        for prefix in (b"", JSON, LONG):
            value = nested(rng, depth + rng.randint(-1, 2), prefix == JSON)
            data = prefix + (msgspec.json.encode(value) if prefix == JSON else pack(value))
            expected = was_deep(data, depth)
            assert is_deep(data, depth) == expected, data
            assert depth != MAX_DEPTH or has_deep_structure(data) == expected, data
            answers[expected] += 1
    assert min(answers[True], answers[False]) > answers.total() / 4


def test_a_replaced_key_or_a_record_as_a_key_is_never_too_deep():
    deep = b"\x91" * 150 + b"\x00"
    assert is_deep(b"\x82\xa1a" + deep + b"\xa1b\x00")
    assert not is_deep(b"\x82\xa1a" + deep + b"\xa1a\x00")
    # The answer would change if msgspec decoded such a key, for example to the `frozendict` of Python 3.15.
    assert not is_deep(b"\x81" + pack(Point(1)) + deep)


DEEP = b"\x91" * 150 + b"\x00"
HIDDEN_DEPTHS = {
    "replaced key": b"\x82\xa1a" + DEEP + b"\xa1a\x00",
    "record as a key": LONG + b"\x81" + pack(Point(1)) + DEEP,
    "long map": b"\xde\x00\x01\x80" + DEEP,
    "longer map": b"\xdf\x00\x00\x00\x01\x80" + DEEP,
    "impossible map": b"\xdf\xff\xff\xff\xff" + DEEP,
    "invalid text": b"\x92\xa1\xff" + DEEP,
    "truncated": DEEP[:-1],
    "number out of range": JSON + b'[1e999,"]\\"]\\\\",' + b"[" * 100 + b'""' + b"]" * 101,
}


@pytest.mark.parametrize("name", HIDDEN_DEPTHS)
def test_the_structure_shows_depth_that_decoding_hides(name):
    assert has_deep_structure(HIDDEN_DEPTHS[name]) and not is_deep(HIDDEN_DEPTHS[name])


@pytest.mark.parametrize("leaf", [[1.5] * 20, [b"\x91"] * 20, [1] * 20 + [[1]], [1] * 20 + [[]], ["a"] * 20])
def test_a_long_array_at_the_limit_counts_as_in_earlier_releases(leaf):
    for depth in range(MAX_DEPTH - 3, MAX_DEPTH + 2):
        data = b"\x91" * depth + pack(leaf)
        assert has_deep_structure(data) == was_deep(data, MAX_DEPTH), depth


def test_wide_values_and_brackets_in_strings_are_not_deep():
    assert not has_deep_structure(b"\xde\x01\x00" + (pack(Point(1)) + pack([b"\x91" * 200])) * 256)
    assert not has_deep_structure(JSON + msgspec.json.encode(['"[' * 200, [[1]] * 200]))


class Depths(Machine):
    @command
    def point(self, value: Point) -> None: ...

    @command
    def raw(self, value: msgspec.Raw) -> None: ...


def test_a_client_refuses_depth_that_the_types_do_not_show():
    deep = b"\x91" * 150 + b"\x00"
    for method, value in (
        (Depths.point, {"x": 1, "unknown": msgspec.msgpack.decode(deep)}),
        (Depths.raw, msgspec.Raw(deep)),
    ):
        with pytest.raises(TypeError, match="the arguments are nested in more than 100 levels"):
            encode_call(method, (value,), {})


# -- JSON


class Text(str):
    pass


class Moment(dt.datetime):
    pass


@attrs.define
class Pair:
    first: Any
    _second: Any = attrs.field(init=False)


class Tagged(msgspec.Struct, tag=7, array_like=True, omit_defaults=True):
    first: Any
    second: Any = None


Odd = enum.Enum("Odd", {"SPAN": dt.timedelta(seconds=1), "PAIR": (1, 2), "NAN": math.nan, "BROKEN": "\udc80"})


def scalar(rng):
    offset = rng.choice([0, 60 * rng.randint(-1439, 1439), rng.randint(-86000, 86000)])
    zone = rng.choice([None, dt.UTC, dt.timezone(dt.timedelta(seconds=offset))])
    when = dt.datetime(rng.choice([2, 999, 2030]), 12, 31, 23, 5, 0, rng.choice([0, 1000, 7]), zone)
    times = [when, when.date(), when.timetz(), Moment.combine(when, when.timetz()), dt.timedelta(seconds=offset / 8)]
    numbers = [rng.getrandbits(rng.choice([3, 64, 70])) - 4, rng.uniform(-1, 1) * 10 ** rng.randint(-30, 30), math.inf]
    decimals = [Decimal(rng.randint(-99, 99)).scaleb(rng.randint(-9, 9)), Decimal("NaN"), Decimal("-0.0")]
    texts = [rng.choice(["1", "null", "é", "\\udc80", '"\n\0']), Text("a"), rng.randbytes(rng.randrange(5))]
    refused = [rng.choice(["\udc80", Odd.BROKEN, -(1 << 14400)])] * (rng.random() < 0.2)
    others = [None, True, UUID(int=rng.getrandbits(128)), Colour.RED, rng.choice([*Odd])]
    return rng.choice([*times, *numbers, *decimals, *texts, *refused, *others])


def any_value(rng, depth):
    if not depth or rng.random() < 0.2:
        return scalar(rng)
    one, two = any_value(rng, depth - 1), any_value(rng, depth - 1)
    keys = rng.choice([("a", "b"), ("\udc80", "\\udc80"), (1, "1"), ((1, "é"), Point(1)), (scalar(rng), scalar(rng))])
    containers = [[one, two], (one,), deque([one]), {*keys}, dict(zip(keys, (one, two), strict=True)), {}, []]
    return rng.choice([*containers, Point(one, two), Row(one), Pair(one), Cat(msgspec.UNSET), Cat(one), Tagged(one)])


def converted(value):
    if is_scalar(value):
        return scalar_to_json(value)
    names, items = children_of(value)
    return [*map(converted, items)] if names is None else dict(zip(names, map(converted, items), strict=True))


def test_json_is_the_same_as_if_each_scalar_was_converted_in_python():
    rng = random.Random(1)
    for _ in range(400):
        value = any_value(rng, 3)
        assert dumps(value) == b"".join(pieces(value)) == msgspec.json.encode(converted(value))
    assert dumps({"\udc80": 1, "\\udc80": 2}) == rb'{"\\udc80":1,"\\udc80 (2)":2}'


def test_a_record_of_common_types_takes_one_call():
    rows = [Point(Decimal(number), dt.datetime(2030, 1, 1)) for number in range(100)]
    dumps(rows)
    with counted(lambda frame: is_in(frame, "txraft")) as calls:
        dumps(rows)
    assert_within([calls[True]], [len(rows)])


def test_a_large_container_inside_small_ones_is_split():
    value = {"small": [Point(1, {"large": [*range(10_000)]})], "rows": [Point([*range(900)])] * 9}
    assert max(map(len, pieces(value))) <= len(dumps([*range(9000, 10_000)]))


# -- secrets

SECRET = re.compile(r"(password|passwd|passphrase|secret|token|(api|secret|private)[-_]?key)(_hash)?$", re.IGNORECASE)


def candidates_in(candidates, step):
    yield str(step), None
    for kind in {id(one): one for _, each in candidates for one in alternatives(each)}.values():
        if isinstance(kind, RECORDS):
            for at, field in enumerate(kind.fields, getattr(kind, "tag", None) is not None):
                if step == (at if is_array(kind) else field.encode_name):
                    yield field.name, field.type
        elif isinstance(kind, kinds.TupleType):
            yield from (("", each) for at, each in enumerate(kind.item_types) if at == step)
        elif isinstance(kind, (kinds.CollectionType, *DICTS)):
            yield "", kind.value_type if isinstance(kind, DICTS) else kind.item_type


def redacted(value, candidates, is_secret=False):
    """Redact value by value, and remember nothing."""
    is_secret = is_secret or any(SECRET.search(name) for name, _ in candidates)
    if type(value) is dict:
        return {key: redacted(each, [*candidates_in(candidates, key)], is_secret) for key, each in value.items()}
    if type(value) is list:
        return [redacted(each, [*candidates_in(candidates, at)], is_secret) for at, each in enumerate(value)]
    return "(hidden)" if is_secret and isinstance(value, str | bytes) else value


class Login(NamedTuple):
    name: str
    password: str


class Grant(msgspec.Struct, array_like=True, tag=True):
    logins: tuple[str, Login | None]
    api_key: bytes


class Group(msgspec.Struct, array_like=True, tag=True):
    secret: list[str]
    members: list["Grant | Group"]


class Named(TypedDict):
    a: Login


class Site(msgspec.Struct, rename={"password": "a", "plain": "token", "sites": "b"}):
    password: str
    plain: str
    sites: dict[int, "Site | list[Login]"]


class Vault(Machine):
    @command
    def put(
        self, a: Site, b: Grant | Group, c: list[Annotated[Login, "x"]], d: Named, token: Any, e: Grant
    ) -> None: ...


PUT = signature_of(Vault.put).calls[6][0].__struct_config__.tag
KEYS = [
    "a",
    "b",
    "name",
    "token",
    "PassWord",
    "pa\u017f\u017fwd",
    "to\u212aen",
    "é-secret_hash",
    "token\n",
    "tokens",
    b"token",
]
KEYS += [0, 1, 2, True, 1.0, None, ("token",)]


def any_argument(rng, depth):
    if not depth or rng.random() < 0.15:
        return rng.choice(["text", b"data", 7, None])
    items = [any_argument(rng, depth - 1) for _ in range(rng.randrange(6 if depth < 3 else 4))]
    return items if rng.random() < 0.6 else {rng.choice(rng.choice([KEYS, KEYS[:2]])): each for each in items}


def test_the_same_secrets_are_hidden_as_by_a_search_value_by_value():
    """The arguments needn't fit the types, because a client may send anything. An unknown method hides all text."""
    replica, rng = TypedStateMachine(Vault), random.Random(1)
    spelling, parameters = Spelling(replica), describe_machine(replica).method("put").parameters
    for tag in [PUT, PUT, "gone/6/00000000"] * 25:
        arguments, name = [any_argument(rng, 4) for _ in range(6)], tag.partition("/")[0]
        places = [[(each.name, each.kind)] for each in parameters if name == "put"]
        expected = dumps([*map(redacted, arguments, itertools.chain(places, itertools.repeat([("secret", None)])))])
        assert spelling.spell(pack([tag, *arguments])) == [f"{name}({readable(expected)[1:-1]})"]


def test_the_types_of_a_list_are_searched_for_secrets_only_once():
    spelling = Spelling(TypedStateMachine(Vault))
    call = pack([PUT, None, None, [Login("ann", "pw")] * 100, None, None, None])
    with counted(lambda frame: frame.f_code.co_name) as calls:
        [shown] = spelling.spell(call)
    assert shown.count('["ann", "(hidden)"]') == 100
    assert_within([calls["of"]], [12])


# -- base64


@pytest.mark.parametrize("kind", [bytes, Annotated[bytearray, msgspec.Meta(min_length=2, max_length=3)]], ids=str)
def test_base64_is_accepted_exactly_if_it_matches_the_schema(kind):
    method = describe_machine(echo_of(kind)).method("echo")
    texts = ["".join(each) for count in range(9) for each in itertools.product("/=", repeat=count)]
    for text in [*texts, *(f"YWJ{each}{end}" for each in "j-_ \né\0\udc80" for end in ("", "\n", "j"))]:
        if re.fullmatch(pattern_of(method.parameters[0].kind), text):
            assert values_from_json(method, {"value": text}) == {"value": base64.b64decode(text)}
        else:
            with pytest.raises(WrongArguments, match="bytes in base64"):
                values_from_json(method, {"value": text})

"""The description of a machine's methods, and the mapping to JSON. The library jsonschema judges the schemas."""

import datetime as dt
import json
import math
from collections import Counter, deque
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import jsonschema
import pytest
from msgspec import Meta

from tests.support.json_calls import Cat, Colour, Dog, Options, Point, Row, Square, Tree, echo_of, run, started
from txraft import Machine, before_sending, command, query
from txraft.core.levels import Level
from txraft.errors import UpgradePending
from txraft.parts import Jobs, Schedule
from txraft.typed.calls.methods import encode_call
from txraft.typed.json.description import UnknownMethod, describe_machine
from txraft.typed.json.json_calls import (
    MethodRaised,
    WrongArguments,
    WrongResult,
    arguments_from_texts,
    show_call,
)
from txraft.typed.json.json_schemas import Schemas
from txraft.typed.json.json_values import count_items, dumps, loads, pieces
from txraft.typed.state_machine import TypedStateMachine


class Overdrawn(Exception):
    def __init__(self, missing):
        super().__init__(missing)
        self.missing = missing

    def __str__(self):
        return f"{self.missing} is missing"


def refuse_nobody(account, amount=1, *, note=""):
    if account == "nobody":
        raise ValueError("nobody has no account")


class Bank(Machine):
    """Keeps money."""

    balances: dict[str, int]
    mails: Jobs[str]
    schedule: Schedule

    @command
    @before_sending(refuse_nobody)
    def deposit(self, account: str, amount: int = 1, *, note: str = "") -> int:
        """
        Add money
        to an account.

        Return the balance.
        """
        if amount < 0:
            raise Overdrawn(-amount)
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @query
    def balance(self, account: str) -> int:
        return self.balances.get(account)


def is_valid(value, make):
    schemas = Schemas()
    schema = make(schemas) | {"$defs": schemas.components}
    jsonschema.Draft202012Validator.check_schema(schema)
    return jsonschema.Draft202012Validator(schema).is_valid(value)


TYPES = [
    *(None, bool, int, float, str, bytes, Decimal, UUID, dt.date, dt.time, dt.datetime, dt.timedelta, Any, Colour),
    *(Square, Point, Tree, Row, Options, Cat, Cat | Dog, int | None, int | float, float | str, dt.timedelta | None),
    *(list[int], set[int], set[Any], tuple[int, str], tuple[int, ...], Literal[1, "a"], list[Point] | None),
    *(dict[str, int], dict[int, int], dict[Colour, int], dict[bool, int], dict[dt.date, int], dict[Decimal, int]),
    *(Annotated[int, Meta(ge=1, le=5)], Annotated[str, Meta(min_length=2, pattern="^a")]),
    *(Annotated[bytes, Meta(min_length=2, max_length=3)], Annotated[dt.datetime, Meta(tz=True)]),
    Annotated[list[int], Meta(max_length=1)],
]
VALUES = f"""
    null true 0 1 -1 5.0 0.25 1e30 {2**70} "" "a" "ab" "5" "NaN" "12.50" "red" "RED" "YQ==" "YWI=" "YWJjZA==" "YQ"
    "2024-02-29" "2023-02-29" "0000-01-01" "23:59:59" "23:59:60" "10:00:00+02:00" "2024-02-29T10:00:00" "PT5S"
    "2024-02-29T10:00:00.123456789Z" "9999-12-31T23:59:59.9999999Z" "0001-01-01T00:00:00+10:00" "{UUID(int=5)}"
    [] [1] [1,1] [1,2] [1,"a"] ["a"] ["a",2] ["a",2,3] [null] [{{"x":1}}] {{}} {{"x":1}} {{"x":1,"y":2}} {{"x":1,"z":2}}
    {{"x":"1"}} {{"1":1}} {{"01":1}} {{"-0":1}} {{"true":1}} {{"red":1}} {{"2024-02-29":1}} {{"size":1}} {{"note":"a"}}
    {{"children":[{{}}]}} {{"children":[5]}} {{"type":"Cat"}} {{"type":"Cat","livesLeft":1}} {{"type":"Dog"}}
    {{"type":"Dog","name":"a"}}
""".split()


@pytest.mark.gate
@pytest.mark.parametrize("kind", TYPES, ids=str)
def test_schemas_say_exactly_what_is_accepted_and_what_is_sent(kind):
    replica = echo_of(kind)
    method = describe_machine(replica).method("echo")
    schemas = Schemas()
    wanted, given = schemas.arguments(method), schemas.result(method)
    wanted, given = (jsonschema.Draft202012Validator(each | {"$defs": schemas.components}) for each in (wanted, given))
    accepted = []
    for text in VALUES:
        try:
            result = run(replica, "echo", {"value": loads(text)})
        except WrongArguments as error:
            assert error.argument == "value" and str(error).startswith("value"), text
            continue
        accepted.append(text)
        assert given.is_valid(json.loads(result)), text
        assert run(replica, "echo", {"value": loads(result)}) == result
    valid = [text for text in VALUES if wanted.is_valid({"value": json.loads(text)})]
    # Only a look-ahead could exclude this time, which lies before the year 1 in UTC.
    assert accepted == [text for text in valid if text in accepted or text != '"0001-01-01T00:00:00+10:00"'] != []


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b"\xff", '"/w=="'),
        (-(10**5000), "-1" + "0" * 5000),
        (Decimal("1.50"), '"1.50"'),
        ([dt.timedelta(minutes=1), dt.timedelta(microseconds=-500)], "[60,-0.0005]"),
        (dt.timedelta.max, "86399999999999.999999"),
        ([math.nan, math.inf, -math.inf], '["NaN","Infinity","-Infinity"]'),
        ({1: 0, "1": 1, None: 2, (1, "a"): 3, Colour.RED: 4}, '{"1":0,"1 (2)":1,"null":2,"[1,\\"a\\"]":3,"red":4}'),
        ({3, 1, 2}, "[1,2,3]"),
        ("é\udc80", '"é\\\\udc80"'),
        (dt.datetime(2030, 1, 2, tzinfo=dt.UTC), '"2030-01-02T00:00:00Z"'),
        ([deque([Row("a")]), Counter("aa"), Cat()], '[[["a",1]],{"a":2},{"type":"Cat","livesLeft":9}]'),
    ],
    ids=lambda each: type(each).__name__,
)
def test_values_that_json_lacks(value, text):
    assert dumps(value).decode() == text


def test_value_that_contains_itself_or_is_very_deep_comes_out_whole():
    tree = Tree()
    tree.children += [Tree(), tree]
    assert json.loads(dumps({"a/b": tree})) == {"a/b": {"children": [{"children": []}, {"$ref": "#/a~1b"}]}}
    deep = []
    for _ in range(5000):
        deep = [deep]
    assert dumps(deep) == b"[" * 5001 + b"]" * 5001


def test_pieces_add_up_to_the_whole():
    value = {"a": {number: Point(number) for number in range(2500)}, "b": [*range(1001)], "c": {}, "d": 5}
    counts = []
    assert b"".join(pieces(value, counts.append)) == dumps(value)
    assert sum(counts) == count_items(value) == 3502


def test_keys_that_are_records_go_both_ways():
    assert run(echo_of(dict[Point, int]), "echo", {"value": {'{"x": 1}': 2}}) == b'{"{\\"x\\":1,\\"y\\":0.5}":2}'


@pytest.mark.gate
def test_description_has_the_methods_of_clients_in_the_order_of_the_source():
    about = describe_machine(started(Bank))
    deposit = about.method("deposit")
    assert (about.name, about.doc, about.version) == ("Bank", "Keeps money.", 1)
    assert about.parts == {"mails": "Jobs", "schedule": "Schedule", "schedule.jobs": "Jobs"}
    assert [*about.methods][:3] == ["deposit", "balance", "mails.put"]
    assert not [name for name in about.methods if "leader" in name]
    assert deposit.signature == 'deposit(account: str, amount: int = 1, *, note: str = "") -> int'
    assert deposit.summary == "Add money to an account."
    assert about.method("mails.put").signature.startswith("mails.put(payload: str, ")
    for method in about.methods.values():
        assert not is_valid({"unknown": 1}, lambda schemas, method=method: schemas.arguments(method))
    with pytest.raises(UnknownMethod, match='no command or query "depsit"; did you mean deposit'):
        about.method("depsit")
    with pytest.raises(UnknownMethod, match=r'"mails.put"; there is deposit$'):
        about.method("mails.put", ["deposit"])


def test_server_with_a_later_class_describes_and_calls_the_active_version():
    class Old(Machine):
        @command
        def put(self, value: int) -> None: ...

    class New(Machine):
        version = 2

        @command
        def put(self, value: int | None, twice: bool = False) -> None: ...

        @query
        def added(self) -> None: ...

    replica = TypedStateMachine(New)
    replica.apply(1, [TypedStateMachine(Old).next_upgrade(Level.V0_3, True)], 0)
    assert {name: len(each.parameters) for name, each in describe_machine(replica).methods.items()} == {"put": 1}
    assert run(replica, "put", {"value": 1}) == b"null"
    with pytest.raises(UpgradePending):
        run(replica, "put", {"value": None})
    replica.apply(3, [replica.next_upgrade(Level.V0_3, True)], 0)
    assert run(replica, "put", {"value": None, "twice": True}) == run(replica, "added", {}) == b"null"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "account is missing, for deposit("),
        ([], "the arguments must be a JSON object"),
        ({"account": "a", "amuont": 1}, 'deposit has no parameter "amuont"; did you mean amount'),
        ({"account": "a", "amount": "\x1b"}, 'amount: expected an integer, got "\\u001b"'),
        ({"account": "a", "amount": math.nan}, "amount: expected an integer"),
        ({"account": "\udc80"}, "account: the text isn't valid Unicode"),
        ({"account": "nobody"}, "nobody has no account"),
    ],
)
def test_wrong_arguments_are_named(arguments, message):
    with pytest.raises(WrongArguments) as caught:
        run(started(Bank), "deposit", arguments)
    assert str(caught.value).startswith(message)


def test_error_names_the_place_inside_of_an_argument():
    with pytest.raises(WrongArguments, match=r'^value\["a b"\]\[1\]\.x: expected an integer, got 1.5$'):
        run(echo_of(dict[str, list[Point]]), "echo", loads('{"value": {"a b": [{"x": 1}, {"x": 1.5}]}}'))
    with pytest.raises(WrongArguments, match="nested in more than 100 levels"):
        run(echo_of(Any), "echo", {"value": loads("[" * 100 + "]" * 100)})


@pytest.mark.parametrize(
    "text", ["", "{", "NaN", "[" * 100_000, "1" * 5000, "1e" + "9" * 30, '"\\ud800"', b'"\xff"'], ids=len
)
def test_what_is_not_json_is_a_value_error(text):
    with pytest.raises(ValueError, match=r"."):
        loads(text)


def test_outcomes():
    bank = started(Bank)
    assert run(bank, "deposit", {"account": "ann", "note": "first"}) == b"1"
    with pytest.raises(MethodRaised, match=r"^Overdrawn: 5 is missing$") as caught:
        run(bank, "deposit", {"account": "ann", "amount": -5})
    assert caught.value.attributes == {"missing": 5}
    assert "test_json.py:" in caught.value.notes[0]
    with pytest.raises(WrongResult, match="another type than annotated"):
        run(bank, "balance", {"account": "bob"})


@pytest.mark.parametrize(
    ("kind", "text", "in_query", "by_hand"),
    [
        (str, "007", '"007"', '"007"'),
        (str | None, "null", '"null"', '"null"'),
        (int, "-5", "-5", "-5"),
        (int, "five", None, None),
        (int | None, "None", "null", "null"),
        (int | None, "null", "null", "null"),
        (int, "null", None, None),
        (bytes | None, "null", '"null"', '"null"'),
        (list[int], "\ufeff[1]", "[1]", "[1]"),
        (Any, '{"a": 1, "a": 2}', None, None),
        (str | dict[int, int], '{"1": 1, "1.0": 2}', None, None),
        (int | str, "5", "5", "5"),
        (float, "nan", None, None),
        (Decimal, "0.10", '"0.10"', '"0.10"'),
        (bool, "true", "true", "true"),
        (bool, "False", "false", "false"),
        (Literal["1", "2"], "1", '"1"', '"1"'),
        (Colour, "RED", None, '"red"'),
        (dt.timedelta, "1.5", "1.5", "1.5"),
        (dt.timedelta, "1h30m", None, "5400"),
        (dt.datetime, "2030-01-02 10:00Z", '"2030-01-02T10:00:00Z"', '"2030-01-02T10:00:00Z"'),
        (Any, "5", "5", "5"),
        (Any, "ann", None, '"ann"'),
        (list[int], "[1, 2]", "[1,2]", "[1,2]"),
        (list[int], "1,2", None, None),
        (str | list[str], "5", None, '"5"'),
    ],
)
def test_the_type_decides_what_a_text_means(kind, text, in_query, by_hand):
    replica, results = echo_of(kind), []
    for is_typed in (False, True):
        try:
            arguments = arguments_from_texts(describe_machine(replica).method("echo"), [], [text], is_typed)
            results.append(run(replica, "echo", arguments).decode())
        except WrongArguments as error:
            results.append(None if error.argument == "value" else error)
    assert results == [in_query, by_hand]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("ann", 20), 'deposit("ann", 20)'),
        (("é\n\x1b\x9b\u202e", 2**70), f'deposit("é\\n\\u001b\\u009b\\u202e", {2**70})'),
        (("a" * 10**4, 1), 'deposit("' + "a" * 199 + "...)"),
        (("a" * 10**6, 1), "deposit(... 1,000,026 bytes)"),
        (("a" * 10**6, 2**70), "deposit(... 1,000,049 bytes)"),
    ],
    ids=["plain", "control characters", "long", "huge", "huge JSON"],
)
def test_call_is_shown_as_people_write_it(arguments, text):
    assert show_call(encode_call(Bank.deposit, arguments, {})) == text


@pytest.mark.parametrize(
    "data", [b"", b"set a 1", b"\x90", b"\x91\xa1a", b"\x91" * 5000, b"\xc1\xc1", b"\x81\x80\x01"], ids=len
)
def test_other_bytes_are_no_call(data):
    assert show_call(data) is None

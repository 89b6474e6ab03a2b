"""What common clients and generators need of the API and of its document."""

import datetime as dt
import json
import re
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Literal
from urllib.parse import urljoin

import httpx
import jsonschema
import pytest
from msgspec import Meta

from tests.support.awkward import Colour
from tests.support.simulated_api import serving
from txraft import Machine, query


@dataclass
class Problem:
    why: str


class Shop(Machine):
    @query
    def text(self, value: str) -> str:
        return value

    @query
    def texts(self, value: list[str] = []) -> list[str]:  # noqa: B006
        return value

    @query
    def optional(self, value: list[str] | None = None) -> list[str] | None:
        return value

    @query
    def numbers(self, value: frozenset[int]) -> frozenset[int]:
        return value

    @query
    def prices(self, value: Annotated[tuple[Decimal, ...], Meta(max_length=2)] = ()) -> tuple[Decimal, ...]:
        return value

    @query
    def pair(self, value: tuple[str, bool] = ("a", True)) -> tuple[str, bool]:
        return value

    @query
    def colours(self, value: tuple[Colour, ...] = (Colour.RED,)) -> tuple[Colour, ...]:
        return value

    @query
    def gaps(self, value: list[int | None]) -> list[int | None]:
        return value

    @query
    def nulls(self, number: int | None = None, text: str | None = None, other: int | None = 5) -> None: ...

    @query
    def moment(self, value: dt.datetime) -> dt.datetime:
        return value

    @query
    def rare(
        self, by_time: dict[dt.datetime, int], data: Annotated[bytes, Meta(max_length=3000)], mode: Literal["a", 2]
    ) -> Problem:
        return Problem("")


@pytest.fixture(scope="module")
def shop():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("txraft.testing.world.server.DEATHS", 0)
        yield serving(Shop)


@pytest.fixture(scope="module")
def document(shop):
    return shop.ask("GET", "/openapi.json").json


def test_a_watch_names_its_encoding_and_has_each_result_in_one_line(shop):
    text = "grüß \x85\u2028\u2029\x0c\n😀"
    response = shop.ask("POST", "/call/text", {"value": text}, Accept="text/event-stream")
    read = httpx.Response(200, headers=response.headers, content=response.body, default_encoding="latin-1")
    line, _ = read.iter_lines()
    assert ("grüß" in line, json.loads(line.removeprefix("data: "))) == (True, text)


@pytest.mark.parametrize(
    ("target", "result"),
    [
        ("texts?value=a&value=b", ["a", "b"]),
        ("texts?value=a,b", ["a,b"]),
        ("texts?value=007", ["007"]),
        ("texts?value=", [""]),
        ("texts?value=null", ["null"]),
        ("texts?value=[::1]:80", ["[::1]:80"]),
        ("texts?value=[]&value=[]", ["[]", "[]"]),
        ("texts", []),
        ("optional?value=a", ["a"]),
        ("optional", None),
        ("numbers?value=2&value=1", [1, 2]),
        ("numbers", []),
        ("prices?value=1.50&value=2", ["1.50", "2"]),
        ("pair?value=true&value=true", ["true", True]),
        ("colours?value=blue", ["blue"]),
        ('texts?value=["a","b"]', ["a", "b"]),
        ('texts?value=%0A["a"]+', ["a"]),
        ("optional?value=null", None),
        ("optional?value=[]", []),
        ("colours?value=[]", []),
        ('pair?value=["b",false]', ["b", False]),
    ],
)
def test_an_array_in_a_query_string_is_a_pair_for_each_item_or_json(shop, target, result):
    response = shop.ask("GET", f"/call/{target}")
    assert (response.status, response.json) == (200, result)


@pytest.mark.parametrize(
    ("target", "words"),
    [
        ("texts?value=[a,b]", "as JSON"),
        ("numbers?value=1&value=x", "value[1]: expected an integer"),
        ("numbers?value=1&value=1", "an item twice"),
        ("prices?value=1&value=2&value=3", "length <= 2"),
        ("pair?value=a&value=true&value=b", "expected 2 items, got 3"),
        ("gaps?value=[1]&value=[2]", "given twice"),
    ],
)
def test_a_wrong_array_in_a_query_string_is_refused(shop, target, words):
    response = shop.ask("GET", f"/call/{target}")
    assert (response.problem, response.json["argument"]) == ((400, "wrong_arguments"), "value")
    assert words in response.json["detail"]


def test_only_a_parameter_that_needs_json_has_content(document):
    first = {path[6:]: each["get"]["parameters"][0] for path, each in document["paths"].items()}
    assert {name for name, each in first.items() if "content" in each} == {"colours", "gaps", "rare"}
    assert first["optional"]["schema"] == {"type": "array", "items": {"type": "string"}}


def test_a_parameter_is_nullable_only_if_null_means_the_same_as_leaving_it_out(document):
    parameters = document["paths"]["/call/nulls"]["get"]["parameters"]
    assert [jsonschema.Draft202012Validator(each["schema"]).is_valid(None) for each in parameters] == [
        True,
        False,
        False,
    ]


def test_the_paths_of_the_document_keep_the_prefix_of_a_proxy(document):
    [server] = document["servers"]
    assert urljoin("https://shop.example/api/openapi.json", server["url"]) == "https://shop.example/api/"


def values_of(key, found):
    """Yield the values of a keyword, at any depth."""
    if isinstance(found, dict) and key in found:
        yield found[key]
    for each in found.values() if isinstance(found, dict) else found if isinstance(found, list) else ():
        yield from values_of(key, each)


def test_no_pattern_looks_around_or_counts_further_than_go_can(document):
    patterns = " ".join(values_of("pattern", document))
    assert set(re.findall(r"\(\?(.)", patterns)) == {":"}
    # Go counts up to 1,000, and multiplies nested counts. Base64 has groups of four.
    assert max(map(int, re.findall(r"(\d+)}", patterns))) <= 1000 // 4
    data = document["paths"]["/call/rare"]["get"]["parameters"][1]["schema"]
    assert [jsonschema.Draft202012Validator(data).is_valid("AAAA" * count) for count in (1000, 1001)] == [True, False]


def test_the_values_of_each_enum_have_one_type(document):
    assert {len({*map(type, each)}) for each in values_of("enum", document)} == {1}


def test_a_time_has_a_format_and_a_result_may_lack_the_offset(document):
    operation = document["paths"]["/call/moment"]["get"]
    assert operation["parameters"][0]["schema"]["format"] == "date-time"
    forms = operation["responses"]["200"]["content"]["application/json"]["schema"]["anyOf"]
    for text, name in ("2030-01-01T12:00:00Z", "date-time"), ("2030-01-01T12:00:00", None):
        assert [each.get("format") for each in forms if re.match(each["pattern"], text)] == [name]


def test_errors_have_a_schema_without_a_dot(document):
    assert [*document["components"]["schemas"]] == ["Problem", "txraft-Problem"]
    assert not [each for each in values_of("$ref", document) if "." in each]

"""What `raftctl show`, the admin API and the dashboard display of collections, models and plain objects."""

import json
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from functools import cached_property
from ipaddress import ip_address, ip_network

import pytest
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, SecretBytes, SecretStr, computed_field
from sortedcontainers import SortedDict, SortedList, SortedSet

from txraft.typed.json.json_state import NoSuchPath, find, page_of, preview, weigh
from txraft.typed.json.json_values import dumps, pieces

STARS = "**********"


class User(BaseModel):
    model_config = ConfigDict(extra="allow")

    full_name: str = Field(alias="fullName")
    password: SecretStr
    risk: int = Field(0, exclude=True)

    @computed_field
    def initial(self) -> str:
        raise AssertionError("an operator's look runs no code of the class")


class Slotted:
    __slots__ = ("__hidden", "price", "unset")

    def __init__(self):
        self.price, self.__hidden = 5, 6

    def __getattr__(self, name):
        raise AssertionError(name)


class Order(Slotted):
    def __init__(self):
        super().__init__()
        self._size, self.lock = 2, threading.Lock()
        assert self.total == 10

    @cached_property
    def total(self):
        return self.price * self._size


class Cache(Mapping):
    """Reading it would change the order."""

    def __init__(self):
        self.data = OrderedDict(a=1, b=2)

    __getitem__ = __iter__ = __len__ = None


class Node:
    def __init__(self, before=None):
        self.before, self.after = before, None
        if before:
            before.after = self


def moved():
    value = OrderedDict(a=1, b=2)
    value.move_to_end("a")
    return value


def free(count):
    pass


SHOWN = [
    (deque([1, 2], maxlen=2), [1, 2]),
    (defaultdict(list, a=[1]), {"a": [1]}),
    (Counter("aab"), {"a": 2, "b": 1}),
    (moved(), {"b": 2, "a": 1}),
    ({ip_address("::1"): ip_network("10.0.0.0/8")}, {"::1": "10.0.0.0/8"}),
    ([HttpUrl("https://a.example"), SecretBytes(b"hunter2")], ["https://a.example/", STARS]),
    (User(fullName="Ann", password="hunter2", age=5), {"full_name": "Ann", "password": STARS, "risk": 0, "age": 5}),
    (Order(), {"_Slotted__hidden": 6, "price": 5, "_size": 2, "lock": "<lock>"}),
    (Cache(), {"data": {"a": 1, "b": 2}}),
    (SortedDict({2: "b", 1: "a"}), {"1": "a", "2": "b"}),
    (SortedList([3, 1, 1]), [1, 1, 3]),
    (SortedSet([3, 1]), [1, 3]),
]


@pytest.mark.parametrize(("value", "expected"), SHOWN, ids=[type(value).__name__ for value, _ in SHOWN])
def test_the_file_the_preview_the_page_and_the_paths_agree(value, expected):
    text = json.dumps(expected)
    weigh(value, free)
    assert [json.dumps(json.loads(each)) for each in (dumps(value), b"".join(pieces(value)))] == [text, text]
    assert preview(value, 1000, free) == text
    children = expected if isinstance(expected, dict) else {str(at): each for at, each in enumerate(expected)}
    page = page_of(value, 0, 50, free)
    assert (page["type"], page["size"]) == (type(value).__name__, len(expected))
    assert [(each["key"], json.loads(each["preview"])) for each in page["items"]] == [*children.items()]
    assert {key: json.loads(dumps(find(value, [key], free))) for key in children} == children


@pytest.mark.parametrize("size", [3, 1500])
def test_looking_for_a_missing_key_does_not_create_it(size):
    value = defaultdict(list, {number: [] for number in range(size)})
    for step in ("x", "-1", "10.0.0.1"):
        with pytest.raises(NoSuchPath):
            find(value, [step], free)
    assert len(value) == size


def test_a_path_does_not_lead_into_a_secret():
    with pytest.raises(NoSuchPath, match="single SecretStr"):
        find([SecretStr("hunter2")], ["0", "_secret_value"], free)


@pytest.mark.parametrize(
    ("make", "step"),
    [
        (SortedList, "19000"),
        (SortedSet, "-1000"),
        (lambda numbers: SortedDict(zip(numbers, numbers, strict=True)), "19000"),
        (lambda numbers: {ip_address(each): each for each in numbers}, str(ip_address(19000))),
    ],
)
def test_one_page_or_item_of_a_large_container_is_cheap(make, step):
    value, spent = make(range(20_000)), []
    assert find(value, [step], spent.append) == 19000
    assert [each["preview"] for each in page_of(value, 19_998, 50, spent.append)["items"]] == ["19998", "19999"]
    assert sum(spent) < 1000


def test_a_cycle_of_plain_objects_is_shown_with_references():
    first = Node()
    Node(first)
    assert json.loads(dumps([first])) == [{"before": None, "after": {"before": {"$ref": "#/0"}, "after": None}}]
    assert preview(first, 50, free).endswith("...")


def test_the_json_of_a_doubly_linked_list_has_a_linear_size():
    def size(count):
        first = last = Node()
        for _ in range(count):
            last = Node(last)
        return len(dumps(first))

    assert size(1000) < 2.2 * size(500)

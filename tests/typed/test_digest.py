"""Digests of typed states: equal values give equal ones, and no others do."""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import hashlib
import io
import itertools
import os
import random
import re
import struct
import subprocess
import sys
import types
import uuid
import zoneinfo
from collections import Counter, deque
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
import pytest

from txraft import Machine, command
from txraft.typed.calls.methods import encode_call
from txraft.typed.snapshots import digest as module
from txraft.typed.snapshots import digest_format
from txraft.typed.snapshots.digest import METHOD, digest_of
from txraft.typed.state_machine import TypedStateMachine


@dataclasses.dataclass
class Job:
    name: object
    next: object = None


@dataclasses.dataclass(frozen=True)
class Tag:
    name: str


@dataclasses.dataclass(frozen=True)
class Label:
    name: str


@dataclasses.dataclass(eq=False)
class Knot:
    name: object
    next: object = None


class Box(msgspec.Struct):
    content: object


class Pair(NamedTuple):
    left: int
    right: int


class Level(enum.Enum):
    LOW = "low"


def digest(value):
    return digest_of(value, lambda count: None)


def cached():
    job = Job("a")
    job.total = 5
    return job


def ring(*names):
    jobs = {name: Job(name) for name in names}
    for name, following in itertools.pairwise([*sorted(names), min(names)]):
        jobs[name].next = jobs[following], {Tag("x"), Tag("y")}
    return jobs


def nested(leaf):
    for _ in range(3000):
        leaf = [leaf]
    return leaf


def folders(kind):
    root = Job(kind(), {})
    root.next.update({name: Job(kind(), [root]) for name in "abc"})
    return root


def circle(*names):
    jobs = [Job(name) for name in names]
    for job, following in itertools.pairwise([*jobs, jobs[0]]):
        job.next = following
    return jobs[0]


def friends(*weights):
    """Return records that have each other as keys."""
    knots = [Knot(name, {}) for name in "ab"]
    for knot in knots:
        knot.next.update(zip(knots, weights, strict=True))
    return knots


NOON = dt.datetime(2030, 1, 1, 12, tzinfo=dt.UTC)
SHARED = [1]

GROUPS = [
    [None],
    [0, 0.0, -0.0, Decimal("0.00")],
    [1, 1.0, Decimal(1), 1 + 0j],
    [1 + 2j],
    [msgspec.UNSET],
    [re.compile("a")],
    [re.compile("a", re.IGNORECASE)],
    [1.5],
    [Decimal("0.10"), Decimal("0.1")],
    [Decimal("1E+999999")],
    [float("nan"), -float("nan")],
    [float("inf")],
    [2**70, float(2**70)],
    [10**5000],
    ["1"],
    ["\ud800"],
    ["low", Level.LOW],
    [b"1", bytearray(b"1")],
    [[]],
    [{}],
    [set(), frozenset()],
    [[1, 2], (1, 2), Pair(1, 2), deque([1, 2]), [1.0, 2]],
    [[2, 1]],
    [[[1], 2]],
    [[1, 2**70], [1.0, 2**70]],
    [[SHARED, SHARED], [[1], [1]]],
    [{1: 2, 3: 4}, {3: 4, 1: 2}, Counter({1: 2, 3: 4})],
    [{1: 4, 3: 2}],
    [{(1, 2): "a"}],
    [{*range(0, 17, 8)}, {*range(16, -1, -8)}],
    [{Tag("a"), Tag("b")}],
    [[*range(100)]],
    [[*range(99), 0]],
    [Job("a"), cached()],
    [Job("b")],
    [Job(None, "a")],
    [Box([1])],
    [NOON, NOON.astimezone(dt.timezone(dt.timedelta(hours=2))), NOON.astimezone(zoneinfo.ZoneInfo("UTC"))],
    [NOON + dt.timedelta(microseconds=1)],
    [NOON.replace(tzinfo=None)],
    [NOON.date()],
    [dt.timedelta(1)],
    [uuid.UUID(int=1)],
    [uuid.UUID(int=2)],
    [ring("a", "b", "c"), ring("c", "a", "b")],
    [ring("a", "b", "d")],
    [nested(1), nested(1.0)],
    [nested(2)],
    ["NaN"],
    [Tag("a")],
    [Label("a")],
    [folders(lambda: Tag("x")), folders(itertools.repeat(Tag("x")).__next__)],
    [folders(lambda: [1]), folders(lambda: SHARED), folders(lambda: (1,))],
    [circle(1), circle(1, 1), Job(1, circle(1, 1, 1))],
    [circle(*[1] * 99, 2), circle(*[*[1] * 99, 2] * 2)],
    [circle(*[1] * 98, 2)],
    [friends(1, 2)],
    [friends(2, 1)],
    [[*range(3000)], deque(range(3000))],
    [[*range(2999), 0]],
    [{*range(3000)}, {*map(float, range(2999, -1, -1))}],
    [{*range(1, 3001)}],
    [dict.fromkeys(range(3000)), dict.fromkeys(range(2999, -1, -1))],
    [{**dict.fromkeys(range(3000)), 5: 1}],
    [{**dict.fromkeys(range(3000)), 6: 1}],
    [bytes(5000), bytearray(5000)],
    [bytes(4999) + b"x"],
    [NOON.replace(tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))],
    [NOON.replace(tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"), fold=1)],
    [NOON.replace(tzinfo=zoneinfo.ZoneInfo("Asia/Tokyo"))],
]


def test_values_have_the_same_digest_exactly_if_they_are_equal():
    digests = [{*map(digest, group)} for group in GROUPS]
    assert [number for number, found in enumerate(digests) if len(found) > 1] == []
    assert len(set().union(*digests)) == len(GROUPS)


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_a_digest_is_the_same_in_every_process_and_release(hash_seed):
    """If this digest has to change, change `METHOD`, too."""
    code = (
        "from txraft.typed.snapshots.digest import *; import uuid, datetime as dt; from decimal import Decimal;"
        "words = {*'abcdefgh'};"
        "value = [words, dict.fromkeys(words, 1.5), uuid.UUID(int=1), dt.timedelta(1), Decimal('0.1'), b'', None];"
        "print(METHOD, digest_of(value, int).hex())"
    )
    env = os.environ | {"PYTHONHASHSEED": hash_seed}
    assert (
        subprocess.check_output([sys.executable, "-c", code], env=env, text=True)
        == "typed 2 93c4016cc3c410a9e555f20771e43064d3c8a820cb51f3\n"
    )


def test_the_size_of_a_container_is_told_before_it_is_visited():
    counts = []
    digest_of({"jobs": [0] * 5000}, counts.append)
    assert counts[:2] == [2, 5000]


def test_newer_time_zone_files_change_no_digest():
    def noon(offset_s):
        data = b"TZif" + bytes(16) + struct.pack(">6l", 0, 0, 0, 0, 1, 4) + struct.pack(">lbb", offset_s, 0, 0)
        return NOON.replace(tzinfo=zoneinfo.ZoneInfo.from_file(io.BytesIO(data + b"PYT\0"), "America/Asuncion"))

    old, new = noon(-4 * 3600), noon(-3 * 3600)
    assert old.utcoffset() != new.utcoffset()
    assert digest(old) == digest(new)


# -- cost


def work(value, at_most):
    """Return how many values a digest visits."""
    total = 0

    def progress(count):
        nonlocal total
        total += count
        assert total <= at_most

    digest_of(value, progress)
    return total


def stages(count, kind=list):
    tasks = []
    for stage in range(count):
        tasks += [Job((stage, number), kind(tasks[5 * stage - 5 : 5 * stage])) for number in range(5)]
    return tasks


def stages_with_a_cycle(count):
    tasks = stages(count)
    tasks[0].next.append(tasks)
    return tasks


def chain_of_equal_links(count):
    """Each link differs from the others only by its distance from the ends."""
    links = [Job(None) for _ in range(count)]
    for before, after in itertools.pairwise(links):
        before.next, after.name = after, before
    return [links, [*links]]


@pytest.mark.parametrize(
    "make", [stages, lambda count: stages(count, tuple), stages_with_a_cycle, chain_of_equal_links]
)
def test_the_work_grows_like_the_number_of_objects(make):
    small = work(make(100), at_most=100_000)
    assert work(make(400), at_most=5 * small) > small


@pytest.mark.gate
@pytest.mark.parametrize(
    "make",
    [
        lambda count: {number: Job(number) for number in range(count)},
        lambda count: [*map(str, range(count))],
        lambda count: {*range(count)},
        lambda count: circle(*range(count)),
        lambda count: [bytes(200_000)] * (count // 100),
    ],
)
def test_a_large_value_shows_progress_until_its_end(make, monkeypatch):
    """The steps that take time are encoding, hashing and sorting."""
    silences = [0]

    def counted(function, cost):
        def call(value, **options):
            result = function(value, **options)
            silences[-1] += cost(value, result)
            return result

        return call

    for each in (module, digest_format):
        monkeypatch.setattr(each, "encode", counted(each.encode, lambda _, data: 1 + len(data) // 200))
    monkeypatch.setattr(digest_format, "_hash", counted(digest_format._hash, lambda data, _: 1 + len(data) // 200))
    monkeypatch.setattr(digest_format, "sorted", counted(sorted, lambda _, items: len(items)), raising=False)
    digest_of(make(10_000), lambda count: silences.append(0))
    assert max(silences) < 4000


# -- random states

LEAVES = [0, 1, "a", None, 0.5, Tag("x"), (1, Tag("y")), NOON, Decimal("0.1"), Level.LOW, frozenset({1, "b"})]


def random_plan(rng):
    """Return a graph: for each node its kind, a leaf, and the nodes that it refers to. Many nodes are alike."""
    count, leaves = rng.randrange(1, 9), rng.sample(range(len(LEAVES)), rng.randrange(1, 3))
    kinds = rng.sample(["job", "list", "dict", "set", "keys"], rng.randrange(1, 3))
    has_cycles = rng.random() < 0.7
    plan = []
    for number in range(count):
        targets = range(0 if has_cycles else number + 1, count)
        refers_to = [rng.choice(targets) for _ in range(rng.randrange(1, 3))] if targets else []
        plan.append((rng.choice(kinds), rng.choice(leaves), refers_to))
    return plan


def built(plan, rng, copies):
    """Return the value of node 0. Each node exists several times, and each reference goes to any of these."""
    made = [[Box(None) for _ in range(copies)] for _ in plan]
    for (kind, leaf, targets), boxes in zip(plan, made, strict=True):
        for box in boxes:
            items = [*enumerate(rng.choice(made[target]) for target in targets)]
            listed = [item for _, item in items]
            rng.shuffle(items)
            content = {
                "job": Job(tuple(listed)),
                "list": listed,
                "dict": dict(items),
                "set": {Knot(0, item) for _, item in items},
                "keys": {Knot(0, item): index for index, item in items},
            }
            box.content = LEAVES[leaf], content[kind]
    return made[0][0]


def unfolded(plan, depth):
    """Return what `==` sees of node 0 down to a depth, the slow and obvious way."""
    seen = [""] * len(plan)
    for _ in range(depth):
        inner = [(kind, leaf, [seen[target] for target in targets]) for kind, leaf, targets in plan]
        plain = [("dict" if kind == "keys" and not items else kind, leaf, items) for kind, leaf, items in inner]
        texts = [repr((kind, leaf, sorted(items) if kind == "set" else items)) for kind, leaf, items in plain]
        seen = [hashlib.sha256(text.encode()).hexdigest() for text in texts]
    return seen[0]


class Holder(Machine):
    value: Any = None

    @command
    def clear(self) -> None:
        self.value = None


def started(machine):
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.upgrade], 0)
    return replica


@pytest.mark.gate
@pytest.mark.parametrize("seeds", [100, pytest.param(3000, marks=pytest.mark.full)])
def test_random_states_have_the_same_digest_exactly_if_no_comparison_finds_a_difference(seeds):
    pairs, replica, restored = set(), started(Holder), TypedStateMachine(Holder)
    for seed in range(seeds):
        rng = random.Random(seed)
        plan = random_plan(rng)
        kind, leaf, targets = plan[-1]
        for each in (plan, [*plan[:-1], (kind, leaf, [*targets[1:], 0])]):
            replica.machine.value = built(each, rng, 2)
            restored.restore(replica.snapshot())
            values = [built(each, rng, 1), built(each, rng, 3), replica.machine.value, restored.machine.value]
            [found] = {*map(digest, values)}
            pairs.add((unfolded(each, 20), found))
    assert len(pairs) == len({plan for plan, _ in pairs}) == len({found for _, found in pairs}) > seeds / 2


def test_random_states_have_the_same_digests_on_each_python():
    """If this digest has to change, change `METHOD`, too."""
    values = [built(random_plan(random.Random(seed)), random.Random(), 2) for seed in range(100)]
    everything = b"".join(map(digest, [*values, *(group[0] for group in GROUPS)]))
    assert (METHOD, hashlib.sha256(everything).hexdigest()[:16]) == ("typed 2", "e1e96a497e3ef91b")


# -- versions

SHOP = """
import dataclasses, enum, itertools, typing, msgspec
from txraft import Machine, command

numbers = itertools.count()

class Size(enum.Enum):
    SMALL = 1
    #2 LARGE = 2

@dataclasses.dataclass
class Order:
    name: str
    size: Size = Size.SMALL
    #2 added: int = dataclasses.field(default_factory=numbers.__next__)

@dataclasses.dataclass
class Gift(Order):
    paper: str = "red"
    #2 cards: list[str] = dataclasses.field(default_factory=list)

@dataclasses.dataclass
class Note:
    text: str = ""
    #2 length: int = 0
    #2 def __post_init__(self): self.length = len(self.text)

class Price(msgspec.Struct, tag=True):
    cents: int
    #2 currency: str = "EUR"

@dataclasses.dataclass(frozen=True)
class Coupon:
    code: str
    #2 percent: int = 5

class Shop(Machine):
    #2 version = 2
    orders: dict[str, Order]
    prices: list[Price | None]
    things: list[typing.Any]

    @command
    def order(self, name: str, coupon: Coupon | None = None) -> None:
        self.orders |= {name: Order(name), "gift": Gift(name)}
        self.prices.append(Price(len(name)))
        self.things += [Order(name), Note(name), {coupon}, self.things]
"""


@pytest.fixture
def shops(monkeypatch):
    """Return version 1 and version 2 of a class, in modules with different names."""
    found = []
    for name, source in {"shop": SHOP, "shop_renamed": SHOP.replace("#2 ", "")}.items():
        monkeypatch.setitem(sys.modules, name, each := types.ModuleType(name))
        exec(compile(source, name, "exec", dont_inherit=True), vars(each))
        found.append(each)
    return found


def digests(replica):
    return replica.digest_method, replica.digest(int)


def ordered(shops):
    old, new = (TypedStateMachine(each.Shop) for each in shops)
    log = [old.upgrade, encode_call(shops[0].Shop.order, ("tea", shops[0].Coupon("x")), {})]
    assert old.apply(1, log, 0) == new.apply(1, log, 0)
    return old, new


def test_a_later_class_has_the_digest_of_the_active_version(shops):
    replicas = [*ordered(shops)]
    for source, each in itertools.product(replicas[:2], shops):
        replicas.append(TypedStateMachine(each.Shop))
        replicas[-1].restore(source.snapshot())
    assert len(replicas[0].machine.orders) == 2
    assert [*map(digests, replicas)] == [digests(replicas[0])] * 6


@pytest.mark.gate
@pytest.mark.parametrize(
    ("change", "counts_in_version_1"),
    [
        ("orders['tea'].name = 'x'", True),
        ("orders['gift'].paper = 'x'", True),
        ("prices[0].cents = 0", True),
        ("things[1].text = 'x'", True),
        ("orders['tea'].added = -1", False),
        ("orders['gift'].cards = ['x']", False),
        ("prices[0].currency = 'x'", False),
        ("things[1].length = 0", False),
    ],
)
@pytest.mark.parametrize("active", [1, 2])
def test_a_field_counts_as_soon_as_the_active_version_has_it(shops, change, counts_in_version_1, active):
    _, new = ordered(shops)
    if active == 2:
        new.apply(3, [new.upgrade], 0)
    before = digests(new)
    exec(change, {**vars(new.machine)})
    assert (digests(new) != before) == (counts_in_version_1 or active == 2)


def test_a_later_class_is_not_checked_if_the_active_version_does_not_describe_a_record(shops):
    """Release 0.3 has recorded only the classes that annotations name."""
    old, new = ordered(shops)
    before = digests(old)
    for replica in (old, new):
        replica._version.schemas[""].constants.clear()
    assert digests(old) == before
    with pytest.raises(TypeError, match="the active version doesn't say which fields a Gift has"):
        digests(new)


def test_additions_are_in_no_exact_digest_until_they_are_active(shops):
    old, new = ordered(shops)
    expected = old.exact_digest(lambda count: None)
    assert new.exact_digest(lambda count: None) == expected
    new.restore(old.snapshot())
    assert new.exact_digest(lambda count: None) == expected
    new.apply(3, [new.upgrade], 0)
    assert new.exact_digest(lambda count: None) != expected

"""Hashing by columns gives the digests and errors of the walk, and keeps its bounds."""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import random
import re
import uuid
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from decimal import Decimal
from fractions import Fraction

import attrs
import msgspec
import pytest

from txraft.deploy.replicas.digests import INLINE_VALUES
from txraft.typed.snapshots import digest as module
from txraft.typed.snapshots.digest import Fields, digest_of

Link = dataclasses.make_dataclass("Link", ["name", "next"], eq=False)
Empty = dataclasses.make_dataclass("Empty", [], eq=False)
Grown = dataclasses.make_dataclass("Grown", ["old", ("added", object, 0)], eq=False)
Slotted = attrs.make_class("Slotted", ["b", "a"], slots=True, eq=False)
Renamed = msgspec.defstruct("Renamed", ["a", "b"], rename={"a": "z"}, eq=False)
Pair = namedtuple("Pair", "left right")
Mixed = enum.Enum("Mixed", {"TEXT": "a", "PAIR": (1, 2.0), "LONG": "x" * 1001, "HALF": 0.5})
Rights = enum.IntFlag("Rights", "READ WRITE")
Weight = enum.Enum("Weight", {"ONE": 1.0, "HALF": 0.5}, type=float)
Text, Number, Real = (type("Sub", (base,), {}) for base in (str, int, float))


class Tail(tuple):
    def __iter__(self):
        return iter(self[1:])


class Inverse(dict):
    def items(self):
        return zip(self.values(), self, strict=True)


class Copying(Link):
    """Its property returns a new object each time, so the ids repeat."""

    next = property(lambda self: [[self.kept]], lambda self, value: setattr(self, "kept", value))


NOON = dt.datetime(2030, 1, 1, 12)
ZONES = [None, dt.UTC, dt.timezone(dt.timedelta(hours=2)), *map(zoneinfo.ZoneInfo, ["UTC", "Europe/Berlin"])]
TIMES = [NOON.replace(tzinfo=zone, fold=fold) for zone in ZONES for fold in (0, 1)]
SCALARS = [
    range(-200, 70_000),
    [0, 1, True, False, None, 1.0, Decimal(1), msgspec.UNSET],
    [1, 2**64 - 1, 2**64, -(2**63) - 1, 10**1500],
    [0.0, -0.0, 0.1, 1e300, float("nan"), float("inf")],
    [*map(Decimal, ["1.0", "1.00", "-0", "0.10", "NaN", "1.0E+2000", "1.00E+2000", "0." + "3" * 700])],
    ["x" * length for length in range(70)],
    ["a", "\ud800"],
    ["x" * 997, "x" * 998],
    ["\U0001f600" * 249, "\U0001f600" * 250],
    [b"", b"\x92\xc4\x01l", bytes(997), bytes(998)],
    TIMES,
    [NOON.date(), dt.timedelta(1, 2, 3), *(each.timetz() for each in TIMES)],
    [uuid.UUID(int=1), Fraction(1, 3), 1 + 2j, re.compile("a")],
    [*Mixed, *Weight, Rights(3)],
    [Text("a"), Text("x" * 2000), Number(1), Real(1.0)],
]
UNKNOWN = [object(), range(1), slice(1), ...]


def without(record, name):
    delattr(record, name)
    return record


def random_maker(rng, depth, made, is_key=False):
    """Return a function that makes values of one random type. `made` collects the links, which others may share."""
    if not depth or rng.random() < 0.15:
        scalars = rng.choice(SCALARS)
        return lambda: rng.choice(scalars)
    first, second, key = (random_maker(rng, depth - 1, made, each) for each in (is_key, is_key, True))
    lengths = rng.choice([[0], [1], [2], [3], range(4), range(4), [1] * 20 + [18]])
    rarely = rng.choice([0, 0.02, 0.5])
    sequence = rng.choice([tuple, Tail] if is_key else [list, tuple, deque, Tail])
    mapping = rng.choice([dict, dict, OrderedDict, Counter, Inverse, lambda pairs: defaultdict(list, pairs)])

    def several(make):
        return [make() for _ in range(rng.choice(lengths))]

    def link():
        made.append(Link(first(), rng.choice(made) if rng.random() < rarely else None))
        return made[-1]

    makers = [
        link,
        link,
        Empty,
        lambda: rng.choice(made),
        lambda: second() if rng.random() < rarely else first(),
        lambda: Grown(first(), rng.choice([1, 0.0, False]) if rng.random() < rarely else 0),
        lambda: without(Slotted(first(), 1), "a") if rng.random() < rarely else Slotted(first(), second()),
        lambda: Renamed(first(), second()),
        lambda: Copying(1, first()),
        lambda: Pair(first(), second()),
        lambda: sequence(several(first)),
        lambda: frozenset(several(key)),
    ]
    if not is_key:
        makers += [lambda: {*several(key)}, lambda: bytearray(100 * rng.choice(lengths))]
        makers += [lambda: mapping({each: first() for each in several(key)})] * 3
    return rng.choice(makers)


def random_state(rng, count):
    made = [Link(0, None)]
    make = random_maker(rng, rng.randrange(5), made)
    items = [make() for _ in range(count)]
    state = rng.choice([items, dict(enumerate(items)), [items[::2], *items]])
    for odd in rng.choice([[], [], [], [state], [rng.choice(made)], UNKNOWN, [rng.choice(made), *UNKNOWN]]):
        rng.choice(made).next = odd
    return state


def walk(value, progress, fields):
    return module._Walk(progress, fields).digest(value)


def outcome(digest, value, kind=Fields):
    """Return the digest and `are_filled`, or the error. The active version lacks the field `Grown.added`."""
    fields = kind({}, {})
    fields._known["Grown"].add(("old",))
    try:
        return digest(value, int, fields), fields.are_filled
    except TypeError as error:
        return str(error), None


@pytest.fixture(autouse=True)
def columns_for_small_values(monkeypatch):
    monkeypatch.setattr(module, "_SMALL_VALUE", 0)


@pytest.fixture
def tags(monkeypatch):
    """Count the containers that are hashed by columns, by their tags."""
    counts = Counter()
    of_contents = module.form.of_contents

    def counted(tag, contents):
        counts[tag] += len(contents)
        return of_contents(tag, contents)

    monkeypatch.setattr(module.form, "of_contents", counted)
    return counts


@pytest.mark.parametrize("seeds", [150, pytest.param(3000, marks=pytest.mark.full)])
def test_random_states_have_the_outcome_of_the_walk(seeds, tags, monkeypatch):
    """The limits are lowered, so that small states reach them."""
    for name, limit in {"_MANY_ITEMS": 4, "_MIN_COLUMN": 2, "_MAX_ITEMS": 40, "_MAX_DEPTH": 4}.items():
        monkeypatch.setattr(module, name, limit)
    filled = set()

    def by_columns(value, progress, fields):
        columns = module._ColumnWalk(progress, fields)
        found = columns.digest(value)
        assert not columns._errors, "the walk has covered up a bug"
        return found

    for seed in range(seeds):
        state = random_state(random.Random(seed), 12)
        expected = outcome(walk, state)
        assert outcome(by_columns, state) == expected, seed
        filled.add(expected[1])
    assert filled == {False, True, None}
    assert len(tags) == 9
    assert min(tags.values()) > seeds / 5


@pytest.mark.parametrize("scalars", SCALARS[1:])
def test_a_column_of_scalars_has_the_digest_of_the_walk(scalars):
    state = scalars * (1 + 128 // len(scalars))
    assert outcome(digest_of, state) == outcome(walk, state)


@pytest.mark.parametrize("kind", [list, set, dict.fromkeys])
@pytest.mark.parametrize("length", [1024, 1025])
def test_a_large_container_among_small_ones_has_the_digest_of_the_walk(kind, length, tags):
    state = [kind(range(each)) for each in [2] * 130 + [length]]
    assert outcome(digest_of, state) == outcome(walk, state)
    assert tags.total() > 64


def test_a_cycle_leaves_only_its_batch_to_the_walk(tags):
    state = {number: Link(number, None) for number in range(600)}
    state[599].next = state
    assert outcome(digest_of, state) == outcome(walk, state)
    assert tags.total() == 512


def test_columns_pause_after_a_cycle_and_then_resume(tags):
    state = dict.fromkeys(range(7 * 512)) | {-number: Link(number, None) for number in range(1, 1025)}
    state[0] = state
    digest_of(state, int)
    assert tags.total() == 512


def test_the_error_is_about_the_first_unknown_value():
    state = [Link(number, None) for number in range(130)]
    state[9].name = [range(1)]
    assert "range" in outcome(digest_of, state)[0]
    state[5].next = [slice(1)]
    assert "slice" in outcome(digest_of, state)[0]


# -- cost


def counts_of(digest, value):
    counts = []
    digest(value, counts.append, Fields({}, {}))
    return counts


@pytest.mark.parametrize("make", [lambda: [[1]], lambda: Link(1, Empty()), lambda: [0] * 17, lambda: ["x" * 1000]])
def test_a_shared_container_costs_once(make):
    state = [make() for _ in range(40)] * 30
    assert sum(counts_of(digest_of, state)) == sum(counts_of(walk, state))


def test_records_that_contain_each_other_are_left_to_the_walk(tags):
    state = [None]
    for number in range(200):
        state.append(Link([number], state[-1]))
    assert outcome(digest_of, state) == outcome(walk, state)
    assert tags == {b"l": 200}
    # The one failed attempt has counted each record's two fields, and the item of its list.
    assert sum(counts_of(digest_of, state)) == sum(counts_of(walk, state)) + 200 * 3


def test_a_failed_attempt_does_not_use_up_the_progress_of_a_server_that_cannot_fork(monkeypatch):
    monkeypatch.undo()
    state = {number: Link([*range(9)], None) for number in range(512)}
    state[3].next = state[3]
    assert sum(counts_of(digest_of, state)) == sum(counts_of(walk, state)) <= INLINE_VALUES <= module._SMALL_VALUE


def test_containers_of_long_texts_are_left_to_the_walk(tags):
    state = [["x" * 900] * 8 for _ in range(200)]
    assert outcome(digest_of, state) == outcome(walk, state)
    assert not tags


def test_records_that_one_of_them_contains_are_left_to_the_walk(tags):
    state = [Link([number], None) for number in range(200)]
    state[0].next = state[1:120]
    digest_of(state, int)
    assert [*tags] == [b"l"]


def test_a_step_has_a_limited_number_of_items():
    assert max(counts_of(digest_of, [[0] * 100 for _ in range(200)])) <= 8192


def test_columns_stay_far_from_the_recursion_limit():
    state = None
    for _ in range(300):
        state = [*range(130), state]
    columns = module._ColumnWalk(int, Fields({}, {}))
    columns.digest(state)
    assert not columns._errors

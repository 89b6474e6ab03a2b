"""A snapshot and a restore give the same state, whatever the commands have put into it."""

import collections
import dataclasses
import datetime as dt
import enum
import functools
import hashlib
import random
import re
import threading
import zoneinfo
from decimal import Decimal
from fractions import Fraction
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from txraft import Machine, query
from txraft.core.levels import CURRENT, Level
from txraft.dev.carry_over.state import CarriedState
from txraft.errors import WrongVersion
from txraft.typed.snapshots import image, writer
from txraft.typed.state_machine import TypedStateMachine


def machine_with(version=1, **types):
    @query
    def get(self) -> int:
        return 0

    return type("Store", (Machine,), {"__annotations__": types, "get": get, "version": version})


def founded(machine, level=CURRENT, **state):
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.next_upgrade(level, True)], 0)
    vars(replica.machine).update(state)
    return replica


def restarted(replica, machine=None):
    other = TypedStateMachine(machine or type(replica.machine))
    other.restore(replica.snapshot())
    return other


def carried_over(replica):
    """Return the snapshot that `raftctl dev --reload` makes. It reads the old one in a way of its own."""
    return CarriedState(type(replica.machine), replica.snapshot(), {}, "").replica.snapshot()


def kept(value, kind=Any):
    """Return what a restart makes of a value."""
    replica = founded(machine_with(value=kind | None), value=value)
    other = restarted(replica)
    assert other.snapshot() == carried_over(replica) == replica.snapshot()
    return other.machine.value


def exactly(value):
    """Return something that is equal only for equal values of equal types."""
    if isinstance(value, dict):
        inner = [(exactly(key), exactly(item)) for key, item in value.items()], getattr(value, "default_factory", 0)
    elif isinstance(value, set | frozenset):
        inner = sorted(map(repr, map(exactly, value)))
    elif isinstance(value, list | tuple | collections.deque):
        inner = [*map(exactly, value)], getattr(value, "maxlen", 0)
    elif dataclasses.is_dataclass(value) or isinstance(value, msgspec.Struct):
        names = {*getattr(value, "__dict__", ()), *type(value).__annotations__}
        inner = [(name, exactly(getattr(value, name, "unset"))) for name in sorted(names)]
    else:
        inner = repr(value)
    return type(value), inner


# -- drawn classes and values


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


ZONES = st.sampled_from(
    [None, dt.UTC, dt.timezone(dt.timedelta(hours=2), "ours"), dt.timezone(-dt.timedelta(minutes=1))]
)
KEYS = {
    int: st.integers() | st.integers(-(2**70), 2**70),
    str: st.text(max_size=3) | st.just("\ud800"),
    bytes: st.binary(max_size=3),
    bool: st.booleans(),
    UUID: st.uuids(),
    Size: st.sampled_from(Size),
    dt.date: st.dates(),
    tuple[int, str]: st.tuples(st.integers(0, 3), st.sampled_from("ab")),
    frozenset[int]: st.frozensets(st.integers(0, 20), max_size=3),
}
SCALARS = KEYS | {
    float: st.floats(),
    Decimal: st.decimals(),
    Rights: st.integers(0, 3).map(Rights),
    bytearray: st.binary(max_size=3).map(bytearray),
    dt.datetime: st.datetimes(timezones=ZONES),
    dt.time: st.times(timezones=ZONES),
    dt.timedelta: st.timedeltas(),
}
MISTAKES = st.one_of(*SCALARS.values(), st.none(), st.fractions(), st.just("abb").map(collections.Counter))


def change_first_field(record):
    record.touched = getattr(record, "touched", 0) + 1
    record.f0 = [record.f0]


@st.composite
def records(draw, fields):
    """Draw a class with these types and strategies as fields. Return it, and a strategy for its objects."""
    name, types = f"Record{draw(st.integers(0, 10**9))}", [(f"f{at}", kind) for at, (kind, _) in enumerate(fields)]
    family, frozen, slots = (
        draw(st.sampled_from(["dataclass", "struct", "row"])),
        draw(st.booleans()),
        draw(st.booleans()),
    )
    is_open = family != "row" and not frozen and not slots
    body = {"__post_init__": change_first_field} if is_open and draw(st.booleans()) else {}
    if family == "dataclass":
        kind = dataclasses.make_dataclass(name, types, frozen=frozen, slots=slots, namespace=body)
    elif family == "struct":
        options = {"array_like": draw(st.booleans()), "rename": draw(st.sampled_from([None, "upper"]))}
        kind = msgspec.defstruct(name, types, frozen=frozen, dict=not slots, namespace=body, **options)
    else:
        kind = NamedTuple(name, types)

    def make(values, more):
        record = kind(*values)
        if is_open:
            vars(record).update(more)
        return record

    more = st.dictionaries(st.sampled_from(["done", "note"]), MISTAKES)
    return kind, st.builds(make, st.tuples(*(values for _, values in fields)), more)


@st.composite
def types(draw, depth=3):
    """Draw an annotation, and a strategy for its values. Some of these have another type."""
    shape = draw(st.sampled_from(["record", "list", "dict", "set", "tuple", "scalar"] if depth else ["scalar"]))
    key = draw(st.sampled_from([*KEYS]))
    if shape == "scalar":
        kind = draw(st.sampled_from([*SCALARS]))
        return kind, st.one_of(SCALARS[kind], SCALARS[kind], MISTAKES)
    if shape == "set":
        return set[key], st.sets(KEYS[key], max_size=4)
    if shape == "record":
        return draw(records(draw(st.lists(types(depth - 1), min_size=1, max_size=3))))
    inner, values = draw(types(depth - 1))
    if shape == "dict":
        return dict[key, inner], st.dictionaries(KEYS[key], values, max_size=4)
    items = st.lists(values, max_size=4)
    return (
        (list[inner], items | items.map(collections.deque))
        if shape == "list"
        else (tuple[inner, ...], items.map(tuple))
    )


def check_drawn_state(data):
    drawn = dict(zip("ab", data.draw(st.lists(types(), min_size=1, max_size=2)), strict=False))
    machine = machine_with(**{name: list[kind] for name, (kind, _) in drawn.items()})
    state = {name: data.draw(st.lists(values, min_size=1, max_size=4)) for name, (_, values) in drawn.items()}
    replica = founded(machine, **state)
    with pytest.MonkeyPatch.context() as patch:
        for name in ("FIRST_ITEMS", "PIECE_ITEMS"):
            patch.setattr(writer, name, data.draw(st.sampled_from([1, 3, 100])))
        other = restarted(replica)
        assert other.snapshot() == carried_over(replica) == replica.snapshot()
    assert exactly({name: getattr(other.machine, name) for name in state}) == exactly(state)


SEEDED = {"derandomize": True, "deadline": None, "database": None, "suppress_health_check": [*HealthCheck]}
# To shrink drawn classes takes minutes.
SEEDED["phases"] = [Phase.generate]


@pytest.mark.full
@settings(max_examples=80, **SEEDED)
@given(st.data())
def test_any_state_is_restored_with_equal_values_of_equal_types(data):
    check_drawn_state(data)


@pytest.mark.full
@settings(max_examples=1000, **SEEDED)
@given(st.data())
def test_many_more_states_are_restored(data):
    check_drawn_state(data)


# -- single cases


@dataclasses.dataclass
class Job:
    name: str
    done = False


@dataclasses.dataclass
class Urgent(Job):
    """No annotation names this class."""

    level: int = 0


def test_an_attribute_that_is_no_field_is_kept():
    jobs = [Job("a"), Job("b"), Urgent("c", 2)]
    jobs[0].done = True
    assert [(job, job.done) for job in kept(jobs, list[Job])] == [(jobs[0], True), (jobs[1], False), (jobs[2], False)]


class Team(msgspec.Struct):
    names: set[str]

    def __post_init__(self):
        self.names.add("boss")


@pytest.mark.parametrize("level", [Level.V0_2, CURRENT])
def test_a_struct_may_use_its_set_in_post_init(level):
    replica = founded(machine_with(teams=list[Team]), level, teams=[Team({"ann"})])
    assert restarted(replica).machine.teams == [Team({"ann", "boss"})]


T = TypeVar("T")


@dataclasses.dataclass
class Box(Generic[T]):
    thing: T


class Colour(enum.Enum):
    RED = (255, 0, 0)


@pytest.mark.gate
@pytest.mark.parametrize(
    "value",
    [
        sum([]),
        10**5000,
        Fraction(1, 3),
        1j,
        re.compile("a+", re.IGNORECASE),
        msgspec.UNSET,
        Colour.RED,
        collections.OrderedDict(b=1, a=2),
        collections.defaultdict(list, a=[1]),
        collections.defaultdict(Team),
        collections.deque([1, 2], maxlen=2),
        {1, "1", Decimal("1.5"), "1.5", None, (1, frozenset("abc"))},
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_of_another_type_than_declared_is_kept(value):
    restored = kept(value, Decimal)
    assert (type(restored), restored) == (type(value), value)
    if not isinstance(value, int):
        assert exactly(restored) == exactly(value)


def test_an_object_of_a_generic_class_is_kept():
    assert kept(Box[int](1), Box[int]) == Box(1)


@pytest.mark.parametrize("zone", [None, dt.UTC])
def test_a_time_is_written_as_by_isoformat_with_any_version_of_msgspec(zone):
    times = [dt.datetime(year, 2, 3, 4, 0, 0, micro, zone) for year in (1, 9999) for micro in (0, 1, 1000, 500_000)]
    snapshot = founded(machine_with(times=list[dt.datetime]), times=times).snapshot()
    assert msgspec.msgpack.encode([each.isoformat() for each in times]) in snapshot[-1]


def test_a_time_keeps_its_zone():
    if "Europe/Berlin" not in zoneinfo.available_timezones():
        pytest.skip("this machine has no time zones")
    time = dt.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))
    assert repr(kept(time, dt.datetime)) == repr(time)


@pytest.mark.full
@pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [(lambda it: [it], list.pop), (lambda it: (it,), lambda it: it[0]), (Box, lambda it: it.thing)],
    ids=["list", "tuple", "dataclass"],
)
def test_a_state_may_be_nested_to_any_depth(wrap, unwrap):
    value = kept(functools.reduce(lambda inner, _: wrap(inner), range(3000), "core"))
    assert functools.reduce(lambda outer, _: unwrap(outer), range(3000), value) == "core"


def test_an_object_in_two_places_stays_one():
    job, tags = Job("a"), []
    job.itself = job
    state = {"jobs": {"a": job}, "queue": [Job("a"), job, job], "tags": [(tags,), tags, []]}
    replica = founded(machine_with(jobs=dict[str, Job], queue=list[Job], tags=list[Any]), **state)
    after = restarted(replica).machine
    assert after.jobs["a"] is after.queue[1] is after.queue[2] is after.queue[1].itself
    assert after.queue[0] is not after.queue[1]
    assert after.tags[0][0] is after.tags[1]
    assert after.tags[1] is not after.tags[2]


def test_shared_and_cyclic_objects_have_the_bytes_of_release_0_10():
    rng = random.Random(1)
    boxes = [Box([number]) for number in range(600)]
    for box in boxes:
        box.thing += rng.choices(boxes, k=2)
    chunks = image.image_of(machine_with(boxes=list[Any])).write({"boxes": rng.choices(boxes, k=400)})
    assert hashlib.sha256(b"".join(chunks)).hexdigest()[:16] == "e93167a618444370"


@dataclasses.dataclass
class Route:
    stops: list[str]

    def __hash__(self):
        return hash(tuple(self.stops))


def test_a_key_is_hashed_when_it_is_complete():
    assert kept({Route(["a", "b"]): 1})[Route(["a", "b"])] == 1


def test_the_keys_of_several_dicts_in_one_piece_are_hashed_when_they_are_complete():
    first, second = kept([{Route(["a"]): 1}, {Route(["b"]): 2}])
    assert (first[Route(["a"])], second[Route(["b"])]) == (1, 2)


def test_equal_sets_give_equal_snapshots():
    machine = machine_with(values=set[Any])
    for items in ([0, 8], [(0,), 0, 8]):
        assert founded(machine, values={*items}).snapshot() == founded(machine, values={*items[::-1]}).snapshot()


@dataclasses.dataclass
class Guarded:
    history: list[str]
    count: int = 0

    def __post_init__(self):
        self.history.append("new")
        self.count = 0
        self.lock = threading.Lock()

    @functools.cached_property
    def title(self):
        return object()


def test_post_init_makes_again_what_cannot_be_stored_and_changes_nothing_else():
    guarded = Guarded([])
    guarded.count = 5
    assert guarded.title
    restored = kept(guarded, Guarded)
    assert (restored.history, restored.count, restored.lock.locked()) == (["new"], 5, False)


@pytest.mark.gate
@pytest.mark.parametrize(
    "make",
    [lambda: collections.defaultdict(lambda: 0), lambda: frozenset([range(3)]), lambda: {range(3): "a"}],
)
def test_post_init_makes_a_container_again_that_cannot_be_stored(make):
    kind = dataclasses.make_dataclass("Net", [], namespace={"__post_init__": lambda it: vars(it).update(index=make())})
    assert kept(kind(), kind).index == make()


@dataclasses.dataclass
class Customer:
    orders: int
    notes: dict[str, list[str]]


@dataclasses.dataclass
class Order:
    customer: Customer

    def __post_init__(self):
        self.customer.orders += 1
        self.customer.notes["orders"].append("new")


def test_an_upgrade_does_not_repeat_what_post_init_did_to_other_objects():
    customer = Customer(0, {"orders": []})
    first = founded(machine_with(orders=list[Order]), orders=[Order(customer), Order(customer)])
    upgraded = restarted(first, machine_with(2, orders=list[Order]))
    assert upgraded.machine.orders[0].customer == Customer(2, {"orders": ["new", "new"]})


def local_record():
    return dataclasses.make_dataclass("Hidden", ["x"])(1)


@pytest.mark.parametrize(
    ("value", "why"),
    [
        ({"a": [range(3)]}, r"Store.value has the range range\(0, 3\), which no snapshot can hold; assign a number"),
        (local_record(), r"Store.value has an instance of Hidden, .*; name its class in an annotation"),
        (collections.defaultdict(lambda: 0), "the function .*; give the defaultdict a class"),
        ([route := Route([]), frozenset([route])], "an instance of Route, .*; it is in a frozenset and elsewhere"),
    ],
)
def test_a_value_that_cannot_be_stored_is_named(value, why):
    with pytest.raises(ValueError, match=why):
        kept(value)


def test_a_large_state_is_written_and_read_in_small_steps():
    """Also if one key has all of it."""
    jobs = {"tenant": {number: Job(str(number)) for number in range(20_000)}}
    replica = founded(machine_with(jobs=dict[str, dict[int, Job]]), jobs=jobs)
    chunks, other = replica.snapshot(), TypedStateMachine(type(replica.machine))
    restoring, counts = other.restoring(), [0]
    for chunk in chunks:
        restoring.add(chunk)
        counts.append(len(restoring._reader._numbers))
    assert max(map(int.__sub__, counts[1:], counts)) < 3 * writer.PIECE_ITEMS
    assert other.machine.jobs == {}
    restoring.finish()
    assert other.machine.jobs == jobs
    jobs["tenant"][19_999].name = range(3)
    lazily = replica.chunks()
    assert [next(lazily), next(lazily)] == chunks[:2]


def test_a_damaged_snapshot_changes_nothing():
    replica = founded(machine_with(jobs=list[Job]), jobs=[Job("a")])
    head, data = replica.snapshot()
    for damaged in (data[:-1], data + data, data.replace(b"plain", b"other"), b"Jab".join(data.rsplit(b"Job", 1))):
        with pytest.raises((ValueError, WrongVersion), match="snapshot"):
            replica.restore([head, damaged])
        assert replica.machine.jobs == [Job("a")]


# -- another version of the class


def test_a_new_field_gets_its_default_and_an_old_class_drops_it():
    old = dataclasses.make_dataclass("Point", [("x", int)])
    fields = [("x", int), ("tags", list[str], dataclasses.field(default_factory=list))]
    new = dataclasses.make_dataclass(
        "Point", fields, namespace={"__post_init__": lambda it: vars(it).update(twice=2 * it.x)}
    )
    first = founded(machine_with(points=list[old]), points=[old(1), old(2)])
    upgraded = restarted(first, machine_with(2, points=list[new]))
    assert [*map(vars, upgraded.machine.points)] == [{"x": 1, "tags": [], "twice": 2}, {"x": 2, "tags": [], "twice": 4}]
    assert upgraded.machine.points[0].tags is not upgraded.machine.points[1].tags
    assert not hasattr(restarted(upgraded, type(first.machine)).machine.points[0], "tags")


@pytest.mark.gate
def test_an_old_class_keeps_all_of_its_state_in_a_snapshot_of_a_class_with_more_types():
    old = dataclasses.make_dataclass("Point", [("x", Literal[1])])
    new = dataclasses.make_dataclass("Point", [("x", Literal[1, 2]), ("size", Size, Size.SMALL)])
    point = old(1)
    point.done = True
    first = founded(machine_with(points=list[old]), points=[point, point])
    upgraded = restarted(first, machine_with(2, points=list[new]))
    one, other = restarted(upgraded, type(first.machine)).machine.points
    assert (vars(one), one is other) == ({"x": 1, "done": True}, True)


AsDict = TypedDict("Job", {"name": str})  # noqa: UP013
AsStruct = msgspec.defstruct("Job", [("title", str)], rename={"title": "name"})


@pytest.mark.gate
@pytest.mark.parametrize(
    ("old", "before", "new", "after"),
    [
        (gone := enum.Enum("Before", {"SMALL": 1, "LARGE": 2}), gone.SMALL, Size, Size.SMALL),
        (Literal[1, 2], 1, Size, Size.SMALL),
        (AsDict, {"name": "a"}, Job, Job("a")),
        (Job, Job("a"), AsDict, {"name": "a"}),
        (Job, Job("a"), AsStruct, AsStruct("a")),
    ],
)
def test_a_type_may_become_another_one_with_the_same_data(old, before, new, after):
    replica = founded(machine_with(values=list[old]), values=[before])
    assert exactly(restarted(replica, machine_with(values=list[new])).machine.values) == exactly([after])


def test_the_new_format_begins_at_an_entry_of_the_log():
    replica = founded(machine_with(total=int), Level.V0_2, total=5)
    assert replica.snapshot()[1:] == [msgspec.msgpack.encode({"total": 5})]
    assert replica.next_upgrade(Level.V0_2, True) is None
    other = restarted(replica, machine_with(2, total=int, more=int))
    entry = other.next_upgrade(CURRENT, False)
    for each in (replica, other):
        each.apply(2, [entry], 0)
        each.machine.total = "five"
        assert (each.version_in_force, each.next_upgrade(CURRENT, False)) == (1, None)
    assert replica.snapshot() == other.snapshot()
    assert restarted(replica).machine.total == "five"


@pytest.mark.gate
@pytest.mark.parametrize("make", [dataclasses.make_dataclass, NamedTuple])
@pytest.mark.parametrize("field", ["x", "y"])
def test_a_named_tuple_is_not_taken_for_another_class_of_its_name(make, field):
    other, row = make("Point", [(field, int)]), NamedTuple("Point", [("x", int)])
    assert exactly(kept((other(1), row(2)), tuple[other, row])) == exactly((other(1), row(2)))

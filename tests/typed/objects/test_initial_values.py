"""Each machine starts with its own exact copy of the initial values."""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from random import Random
from typing import Annotated, Any

import pytest
from packaging.specifiers import SpecifierSet
from sortedcontainers import SortedDict, SortedList, SortedSet

from tests.support.typed_log import Log
from tests.typed.objects.stored import (
    VALUES,
    Account,
    Bag,
    Line,
    Node,
    Point,
    Quota,
    Reduced,
    changed,
    described,
    restored,
)
from txraft import Machine, migration, query
from txraft.core.levels import CURRENT, Level
from txraft.errors import WrongVersion
from txraft.testing import InMemory
from txraft.typed.model import machine as model
from txraft.typed.snapshots.initial import whole_attributes
from txraft.typed.state_machine import TypedStateMachine

ABSENT = object()


class Base(Machine):
    @query
    def get(self) -> None: ...


def machine_with(kind, value=ABSENT, **members):
    members |= {"__annotations__": {"value": kind}} | ({} if value is ABSENT else {"value": value})
    return type("Shop", (Base,), members)


def values_in(machine):
    """Return the attribute of a plain object, of a server that has applied the first entry, and of a restored one."""
    replica = Log.of_level(CURRENT, machine).replica
    return [each.value for each in (machine(), replica.machine, restored(replica).machine)]


@dataclass
class Pet:
    name: str = ""


@dataclass
class Dog(Pet):
    breed: str = "pug"


@dataclass
class Meter:
    name: str

    def __post_init__(self):
        self.reading = 0


@pytest.mark.parametrize(
    ("kind", "make"),
    [
        (Quota, lambda: Quota(2)),
        (Meter, lambda: changed(Meter("a"), reading=5)),
        (Pet, Dog),
        (list[Pet], lambda: [Dog()] * 2),
        (list[Any], lambda: (items := [], items.append(items))[0]),
        (deque[int], lambda: deque([1], maxlen=5)),
        (defaultdict[str, Any], lambda: defaultdict(list)),
        (dict[str, int], lambda: Counter("aab")),
        (Line, lambda: changed(Line(colour="red"), _seen=1)),
        (Node | None, lambda: Node(7)),
        (Bag, VALUES["sorted objects"]),
        (Any, VALUES["keys with state"]),
        (Any, VALUES["secrets"]),
    ],
)
@pytest.mark.parametrize("is_in_init", [False, True])
def test_an_initial_value_is_copied_whole(kind, make, is_in_init):
    init = {"__init__": lambda self: setattr(self, "value", make())} if is_in_init else {}
    machine = machine_with(kind, make(), **init)
    copies = values_in(machine)
    assert [exactly(each) for each in copies] == [exactly(make())] * 3
    assert len({*map(id, copies), id(machine.value), id(machine().value)}) == 5


def exactly(value):
    return described(value), vars(value) if isinstance(value, Meter) else None


class Shared(Base):
    first: Pet = Pet("rex")
    pets: dict[str, Pet] = {"rex": first}
    owner: Bag = Bag(pet=first)
    grid: list[list[int]] = [[0] * 2] * 2
    default: Pet = Pet("tom")
    current: Pet = default


@pytest.mark.gate
def test_values_share_objects_only_with_a_value_that_needs_a_snapshot():
    for each in Shared(), InMemory(Shared).machine, restored(Log.of_level(CURRENT, Shared).replica).machine:
        assert each.pets["rex"] is each.first is each.owner.pet is not Shared.first
        assert each.grid[0] is not each.grid[1] and each.current is not each.default


class Indexed(Base):
    pets: list[Pet]
    by_name: dict[str, Pet]

    def __init__(self):
        self.pets = [Pet("rex")]
        self.by_name = {each.name: each for each in self.pets}


def test_records_that_init_has_shared_stay_shared():
    for each in InMemory(Indexed).machine, Log.of_level(CURRENT, Indexed).replica.machine:
        assert each.by_name["rex"] is each.pets[0]
    assert whole_attributes(Indexed) == ["pets", "by_name"]


class Drawn(Base):
    account: Account | None
    accounts: Any

    def __init__(self):
        self.account = Account(self.random.getrandbits(60))
        self.accounts = [self.account]


def test_a_part_that_draws_its_values_keeps_their_shared_objects():
    part = model.make(machine_with(Drawn, Drawn()), Random(1)).value
    assert part.accounts == [part.account] and part.account.total != Drawn().account.total


def test_an_object_that_a_part_shares_with_its_owner_is_refused():
    class Bank(Base):
        ledger: Ledger
        main: Account | None

        def __init__(self):
            self.main = self.ledger.account

    with pytest.raises(TypeError, match=r"ledger.account and main share an object"):
        TypedStateMachine(Bank)


@dataclass
class Report:
    title: str = ""

    def __post_init__(self):
        self.printer = SENTINEL


def test_records_in_different_parts_may_share_a_helper_that_post_init_assigns():
    members = {"__annotations__": {"inner": machine_with(Report, Report())}}
    replica = Log.of_level(CURRENT, type("Shop", (machine_with(Report, Report()),), members)).replica
    assert replica.machine.value.printer is replica.machine.inner.value.printer is SENTINEL


@pytest.mark.gate
def test_a_new_attribute_may_not_share_an_object_with_a_stored_one():
    def later(book):
        members = {"__annotations__": {"index": Bag}, "index": Bag(book=book), "version": 2}
        return log.replayed(type("Shop", (first,), members))

    log = Log.of_level(CURRENT, first := machine_with(Bag, Bag()))
    later(Bag()).require_sound_edit(False, False)
    with pytest.raises(WrongVersion, match=r"Shop.index shares an object with that of value"):
        later(first.value).require_sound_edit(False, False)


class Ledger(Base):
    account: Account | None
    token: int

    def __init__(self, first=0):
        self.account, self.token = Account(first), self.random.getrandbits(60)


@pytest.mark.gate
def test_a_part_with_a_value_gets_copies_of_its_objects():
    machine = machine_with(Ledger, Ledger(5))
    parts = machine().value, machine().value, InMemory(machine).machine.value
    assert [each.account.total for each in parts] == [5] * 3 and parts[0].account is not parts[1].account


def test_an_ordinary_value_is_still_converted_to_its_annotation():
    machine = machine_with(dict[str, set[Point]] | None, {"a": []})
    assert values_in(machine) == [{"a": set()}] * 3 and not whole_attributes(machine)
    assert not whole_attributes(machine_with(Meter, Meter("a")))


def test_a_later_version_logs_its_whole_values():
    log, new = Log.of_level(CURRENT, Base), machine_with(Quota, Quota(2), version=2)
    log.replica = log.replayed(new)
    log.append(log.replica.next_upgrade(CURRENT, True))
    assert log.replayed(machine_with(Quota, Quota(3), version=2)).machine.value.limit == 2


def test_an_entry_for_release_0_15_has_its_format_and_the_loss_is_known_beforehand():
    machine = machine_with(Quota, Quota(2))
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.next_upgrade(Level.V0_15, True)], 0)
    assert replica.machine.value.limit == 100
    assert whole_attributes(machine) == ["value"]


class Before(Base):
    count: int


class After(Base):
    version = 2
    count: int
    quota: Quota = Quota(2)

    @migration
    def convert(self, old: Before) -> None:
        self.count = self.quota.limit


@pytest.mark.gate
@pytest.mark.parametrize(("level", "limit"), [(Level.V0_14, 100), (Level.V0_15, 100), (CURRENT, 2)])
def test_an_old_migration_replays_with_the_initial_values_that_it_had(level, limit):
    log = Log.of_level(level, After, Before)
    assert not log.migrate(level)
    assert log.replayed(After).machine.count == log.replica.machine.quota.limit == limit


@pytest.mark.parametrize(
    ("kind", "empty"),
    [
        (defaultdict[str, list[int]], defaultdict(list)),
        (Annotated[defaultdict[str, int], "counts"], defaultdict(int)),
        (defaultdict[str, Counter[str]], defaultdict(Counter)),
        (defaultdict[str, Bag], defaultdict(Bag)),
        (defaultdict[str, Line], defaultdict(Line)),
        (defaultdict[str, SortedList[int]], defaultdict(SortedList)),
        (Counter[str], Counter()),
        (OrderedDict[str, Node], OrderedDict()),
        (deque[Node], deque()),
        (list[Node], []),
        (tuple[Node, ...], ()),
        (SortedDict[int, str], SortedDict()),
        (SortedSet, SortedSet()),
        (Node | None, None),
    ],
)
def test_an_annotation_without_a_value_starts_empty(kind, empty):
    assert [*map(described, values_in(machine_with(kind)))] == [described(empty)] * 3


SENTINEL = Bag()


@pytest.mark.parametrize(
    ("kind", "value", "advice"),
    [
        (Bag, ABSENT, r"write a value, such as `= Bag\(...\)`"),
        (Bag | Node, ABSENT, "write a value"),
        (Point, ABSENT, "write a value"),
        (defaultdict[str, Point], ABSENT, "a class that needs no arguments"),
        (defaultdict[str, defaultdict[str, int]], ABSENT, r"defaultdict\(Counter\)"),
        (defaultdict[str, int], defaultdict(lambda: 0), "int for `lambda: 0`"),
        (defaultdict[str, Any], defaultdict(lambda: defaultdict(int)), r"defaultdict\(Counter\)"),
        (SortedDict[int, str], {}, r"write `= SortedDict\(...\)`"),
        (deque[Node], [], r"write `= deque\(...\)`"),
        (Line, Point(x=1), r"write `= Line\(...\)`"),
        (SortedList[int], SortedList(key=abs), "sort key"),
        (Bag, Bag(run=len), "store a name"),
        (Bag, Bag(last=object()), "use None or a member of an enum"),
        (list[Reduced], ABSENT, "replace it with `__getstate__`"),
        (list[SpecifierSet], ABSENT, "class of your own"),
    ],
)
def test_a_class_is_refused_if_it_shows_a_value_that_cannot_be_stored(kind, value, advice):
    with pytest.raises(TypeError, match=f"Shop.value.*{advice}"):
        machine_with(kind, value)()


def test_a_constant_that_only_equals_itself_is_refused():
    class Book(Base):
        side: Bag = SENTINEL

    with pytest.raises(TypeError, match="wouldn't equal the constant SENTINEL"):
        Book()


SEEDS = {"ann": [Bag(total=1)]}


def test_an_object_in_a_constant_table_may_be_an_initial_value_but_a_command_may_not_store_it():
    class Book(Base):
        carts: dict[str, list[Bag]] = SEEDS

    replica = Log.of_level(CURRENT, Book).replica
    assert restored(replica).machine.carts["ann"][0].total == 1
    replica.machine.carts["bo"] = [SEEDS["ann"][0]]
    with pytest.raises(ValueError, match="wouldn't equal the constant in SEEDS"):
        replica.snapshot()


def test_a_server_refuses_what_init_assigns_if_no_entry_can_hold_it():
    machine = machine_with(Bag | None, __init__=lambda self: setattr(self, "value", Bag(run=len)))
    with pytest.raises(TypeError, match=r"initial value of Shop.value has .* store a name"):
        TypedStateMachine(machine)


def test_a_value_that_release_0_15_has_converted_is_not_refused():
    assert [*map(type, values_in(machine_with(dict[str, int], defaultdict(lambda: 0))))] == [dict] * 3

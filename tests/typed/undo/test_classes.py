"""Sorted containers, `UserDict`, pydantic's models and plain objects roll back exactly, and without a large copy."""

import bisect
import contextlib
import copy
import random
import tracemalloc
from collections import Counter, OrderedDict, UserDict, UserList, defaultdict, deque
from decimal import Decimal
from typing import Annotated, Any

import pydantic
import pytest
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PrivateAttr
from sortedcontainers import SortedDict, SortedList, SortedSet

from tests.support.typed_log import Log
from tests.typed.undo.libraries import library
from txraft import Machine, command, keep_changes
from txraft.core.levels import CURRENT
from txraft.typed.calls.methods import encode_call


class Prices(UserDict):
    def __setitem__(self, key, value):
        super().__setitem__(key, abs(value))


class Bid:
    __slots__ = "name", "price"

    def __init__(self, price, name=""):
        self.price, self.name = price, name

    def __lt__(self, other):
        return self.price < other.price

    def __repr__(self):
        return f"Bid({self.price!r}, {self.name!r})"


def shake(r, mapping, items, bids):
    """Make one random change."""
    key, at = r.choice([int, float, Decimal])(r.randrange(60)), r.randrange(-50, 50)
    match r.randrange(22):
        case 0 | 1:
            mapping[key] = at
        case 2:
            del mapping[key]
        case 3:
            mapping.popitem(at) if type(mapping) is SortedDict else mapping.popitem()
        case 4:
            mapping.setdefault(key, mapping.pop(key + 1, 0))
        case 5:
            mapping |= dict.fromkeys(range(at, at + r.choice([2, 30])), 1)
        case 6:
            del mapping.keys()[at : at + 2]
        case 7:
            mapping.update(x=1) if r.random() < 0.7 else mapping.clear()
        case 8 | 9:
            items.append(key) if type(items) is UserList else items.add(key)
        case 10:
            items.remove(key)
        case 11:
            items.pop(at)
        case 12:
            del items[at : at + r.choice([2, 40])]
        case 13:
            items.update([key, *range(at)])
        case 14:
            items.add("not a number")
        case 15:
            items += [key]
        case 16:
            items -= {key, at}
        case 17:
            [*map(items.add, [key, at])] and random.Random(at).choice(items)
        case 18:
            bisect.insort(items, key) if at < 0 else random.Random(at).shuffle(items)
        case 19:
            library.call(type(items).pop, items)
        case 20 | 21:
            # The item's order changes while it is outside the list.
            (bid := bids.pop(at % len(bids))).price = r.randrange(9)
            bids.add(bid)


class Sorted(Machine):
    mappings: Any
    sequences: Any
    bids: Any

    @command
    def shake(self, seed: int, fails: bool) -> None:
        shake_all(self, seed)
        1 / (not fails)


def shake_all(state, seed):
    r = random.Random(seed)
    for _ in range(r.randrange(8)):
        with contextlib.suppress(LookupError, ValueError, TypeError, AttributeError, NotImplementedError):
            shake(r, r.choice(state.mappings), r.choice(state.sequences), state.bids)


def fill(state):
    state.mappings = [kind(dict.fromkeys(range(40), 0)) for kind in (SortedDict, UserDict, Prices)]
    state.sequences = [kind([*range(20), *map(float, range(30))]) for kind in (SortedList, SortedSet, UserList)]
    state.bids = SortedList(Bid(number % 9, str(number)) for number in range(30))
    for each in state.mappings[0], *state.sequences[:2], state.bids:
        each._reset(4)  # So that the inner lists split and merge.


def shown(state):
    return repr([[[*each.items()] for each in state.mappings], state.sequences, state.bids])


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(4))
def test_random_changes_end_as_if_the_failed_commands_had_never_come(seed):
    r, log, oracle = random.Random(seed), Log.of_level(CURRENT, Sorted), Prices()
    machine = log.replica.machine
    for _ in range(20):
        fill(machine), fill(oracle)
        for _ in range(25):
            number, fails = r.randrange(10**9), r.random() < 0.7
            assert (b"ZeroDivisionError" in log.append(encode_call(Sorted.shake, (number, fails), {}))) == fails
            fails or shake_all(oracle, number)
            assert shown(machine) == shown(oracle)
            assert [machine.bids[at].name for at in range(30)] == [each.name for each in oracle.bids]


def drained(values):
    values.append(0)
    return values


class Line(BaseModel):
    model_config = ConfigDict(extra="allow")
    count: int = Field(1, ge=0)
    tags: Annotated[list[int], BeforeValidator(lambda values: drained(values))] = []
    _seen: int = PrivateAttr(0)

    def see(self):
        self._seen += 1


class Checked(Line):
    model_config = ConfigDict(validate_assignment=True)


@pydantic.dataclasses.dataclass(config=ConfigDict(validate_assignment=True))
class Limit:
    most: int = Field(5, gt=0)


def assign(line):
    line.count, line.tags = 2, []
    del line.count
    line.count = 3


CHANGES = {
    "assigned": assign,
    "field": lambda line: setattr(line, "count", 2),
    "default": lambda line: setattr(line, "count", 1),
    "invalid": lambda line: setattr(line, "count", -1),
    "extra": lambda line: setattr(line, "colour", "red"),
    "private": lambda line: line.see(),
    "deleted": lambda line: delattr(line, "tags"),
    "list": lambda line: line.tags.append(1),
    "vars": lambda line: (vars(line).update(count=7), setattr(line, "tags", [])),
    "unbound": lambda line: (BaseModel.__setattr__(line, "count", 5), line.__setattr__("tags", [])),
    "by the validator": lambda line: line.__pydantic_validator__.validate_assignment(line, "count", 6),
    "again": lambda line: line.__init__(count=3),
    "validator": lambda line: Line(tags=line.tags),
    "library": lambda line: library.call(setattr, line, "count", 4),
}


class Lines(Machine):
    lines: list[Checked]
    plain: list[Line]
    limits: list[Limit]

    @command
    def fill(self) -> None:
        self.lines, self.plain, self.limits = [Checked(tags=[5])], [Line(tags=[5])], [Limit()]

    @command
    def change(self, how: str, keeps: bool = False) -> None:
        vars(self.limits[0])["note"] = "x"
        self.limits[0].most += 1
        for line in *self.lines, *self.plain:
            with contextlib.suppress(ValueError):
                CHANGES[how](line)
        if keeps:
            keep_changes()
            self.lines[0].count = self.plain[0].count = 9
        raise KeyError


def content(machine):
    models = machine.lines + machine.plain
    return copy.deepcopy([[(each.__getstate__(), [*vars(each)]) for each in models], vars(machine.limits[0])])


@pytest.mark.parametrize("how", CHANGES)
def test_a_change_of_a_model_is_undone(how):
    log, kept = Log.of_level(CURRENT, Lines), Lines()
    log.call(Lines.fill), kept.fill()
    before = content(log.replica.machine)
    with pytest.raises(KeyError):
        log.call(Lines.change, how)
    with pytest.raises(KeyError):
        kept.change(how, True)
    assert content(log.replica.machine) == before
    assert content(kept)[0] != before[0] and 9 not in (kept.lines[0].count, kept.plain[0].count)


class Indexed(Machine):
    @command
    def fail(self) -> None:
        library.index(3)
        raise KeyError


def test_a_librarys_own_sorted_container_is_left_alone():
    log = Log.of_level(CURRENT, Sorted)
    fill(log.replica.machine)
    log.call(Sorted.shake, 1, False)
    with pytest.raises(KeyError):
        Indexed().fail()
    assert 3 in library.INDEX


SIZE = 20_000
LARGE = {
    "SortedDict": (lambda: SortedDict.fromkeys(range(SIZE), 0), lambda it: (it.pop(9), it.update({-1: 1}))),
    "SortedList": (lambda: SortedList([1] * SIZE), lambda it: (it.remove(1), it.add(1), it.__iadd__([2]))),
    "SortedSet": (lambda: SortedSet(range(SIZE)), lambda it: (it.discard(9), it.add(-1), it.pop())),
    "UserDict": (lambda: Prices.fromkeys(range(SIZE), 0), lambda it: (it.update({3: 1}), it.setdefault(-1, 2))),
    "UserList": (lambda: UserList(range(SIZE)), lambda it: (it.append(1), it.pop(9))),
    "to the end": (lambda: OrderedDict.fromkeys(range(SIZE)), lambda it: (it.move_to_end(9), it.popitem(False))),
    "to the start": (lambda: OrderedDict.fromkeys(range(SIZE)), lambda it: it.move_to_end(SIZE - 9, last=False)),
    "deque": (lambda: deque(range(SIZE), SIZE), lambda it: (it.append(1), it.popleft())),
    "Counter": (lambda: Counter(range(SIZE)), lambda it: (it.update([1, -1]), it.subtract({2: 1}))),
    "defaultdict": (lambda: defaultdict(list, dict.fromkeys(range(SIZE))), lambda it: it[-1].append(1)),
    "model": (lambda: Line.model_construct(tags=[0] * SIZE), lambda it: (it.see(), it.model_copy(), it.tags.pop())),
}  # fmt: skip


class Large(Machine):
    value: Any

    @command
    def change(self, name: str) -> None:
        LARGE[name][1](self.value)
        raise KeyError


@pytest.mark.gate
@pytest.mark.parametrize("name", LARGE)
def test_a_command_and_its_rollback_copy_no_large_container(name):
    log = Log.of_level(CURRENT, Large)
    value = log.replica.machine.value = LARGE[name][0]()
    log.append(call := encode_call(Large.change, (name,), {}))
    tracemalloc.start()
    try:
        outcome = log.append(call)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert b"KeyError" in outcome and peak < SIZE and value == LARGE[name][0]()

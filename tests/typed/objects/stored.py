"""Classes of each kind that a snapshot can hold, and helpers that store their objects."""

import functools
import threading
from collections import Counter, OrderedDict, UserDict, UserList, defaultdict, deque
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Network
from typing import Any

import pydantic
from pydantic import BaseModel, ConfigDict, HttpUrl, PostgresDsn, PrivateAttr, SecretBytes, SecretStr
from sortedcontainers import SortedDict, SortedList, SortedSet

from txraft import Machine, query
from txraft.core.levels import CURRENT
from txraft.typed.state_machine import TypedStateMachine


class Bag:
    def __init__(self, **attributes):
        vars(self).update(attributes)


class Node:
    __slots__ = "__secret", "next", "unset"

    def __init__(self, secret):
        self.__secret, self.next = secret, self


class WideNode(Node):
    def __init__(self, secret, label):
        super().__init__(secret)
        self.label = label


class Pair:
    __slots__ = "left", "right"


class Guarded:
    """No hook may run in a snapshot or a restore."""

    __slots__ = "__dict__", "missing"

    def __new__(cls, size):
        return super().__new__(cls)

    def __init__(self, size):
        vars(self)["size"] = size

    def __getattr__(self, name):
        raise AssertionError(name)

    def __setattr__(self, name, value):
        raise AssertionError(name)

    @property
    def size(self):
        return vars(self)["size"] * 2


class Account:
    def __init__(self, *amounts):
        self._amounts, self.lock, self.nested = [*amounts], threading.Lock(), threading.RLock()

    @functools.cached_property
    def total(self):
        return sum(self._amounts)


class Pickled(Account):
    def __getstate__(self):
        return {name: value for name, value in vars(self).items() if name not in ("lock", "_memo")}

    def __setstate__(self, state):
        self.lock = threading.Lock()
        vars(self).update(state)


class Path:
    """Its hash needs a list."""

    def __init__(self, *steps):
        self.steps = [*steps]

    def __hash__(self):
        return hash((*self.steps,))

    def __eq__(self, other):
        return self.steps == other.steps

    def __lt__(self, other):
        return self.steps[:1] < other.steps[:1]


class Key:
    """Its hash needs `__setstate__`."""

    def __init__(self, name, owner=None):
        self.name, self.owner = name, owner

    def __getstate__(self):
        return [self.name, self.owner]

    def __setstate__(self, state):
        self.name, self.owner = state

    def __hash__(self):
        return hash(self.name)

    def __eq__(self, other):
        return self.name == other.name

    def __lt__(self, other):
        return self.name < other.name


class Index:
    """Its `__setstate__` needs a complete container of `Key`, whose items refer back to it."""

    def __init__(self, kind, *names):
        self.keys = kind(Key(name, self) for name in names)
        self.names = sorted(names)

    def __getstate__(self):
        return {"keys": self.keys}

    def __setstate__(self, state):
        self.keys, self.names = state["keys"], sorted(each.name for each in state["keys"])


class Currency:
    def __init__(self, code, pegs=frozenset()):
        self.pegs, self.code = pegs, code

    def __hash__(self):
        return hash(self.code)

    def __eq__(self, other):
        return self.code == other.code


class Reduced:
    def __reduce__(self):
        return Reduced, ()


class Prices(UserDict):
    pass


class History(UserList):
    pass


class Line(BaseModel):
    model_config = ConfigDict(extra="allow")
    count: int = 1
    tags: list[str] = []
    link: Any = None
    _seen: int = PrivateAttr(0)

    @pydantic.field_validator("count")
    @classmethod
    def doubled(cls, count):
        return 2 * count

    def model_post_init(self, _):
        self.tags.append("made")

    @functools.cached_property
    def title(self):
        return f"{self.count} times"


class Point(BaseModel, frozen=True):
    x: int
    y: int = 0


class Names(pydantic.RootModel[list[str]]):
    _seen: int = 0


@pydantic.dataclasses.dataclass
class Limit:
    most: int = pydantic.Field(5, gt=0)

    def __post_init__(self):
        self.most += 1


@dataclass
class Quota:
    limit = 100

    def __init__(self, limit):
        self.limit = limit


def changed(value, **attributes):
    for name, item in attributes.items():
        setattr(value, name, item)
    return value


def ring(count):
    nodes = [Bag(number=number) for number in range(count)]
    for before, after in zip(nodes, nodes[1:] + nodes[:1], strict=True):
        before.next, after.previous = after, before
    return nodes[0]


def book():
    made = Bag(levels=SortedDict(), queue=SortedList(), unique=SortedSet())
    for number in range(40):
        made.levels[changed(Path(-number), book=made)] = number
        # Many of them are neither less nor greater than each other.
        made.queue.add(order := changed(Path(number % 3, number), book=made))
        made.unique.add(order)
    return made


def key_first(kind):
    """Return an `Index` that a snapshot reaches through one of its keys."""
    return min(Index(kind, *"abc").keys)


VALUES = {
    "addresses": lambda: [IPv4Address(1), IPv6Address("fe80::1%3"), IPv6Network("::/64"), IPv4Interface("10.0.0.1/8")],
    "urls": lambda: [HttpUrl("https://ann:pw@example.com/é?a=1"), PostgresDsn("postgres://a:1,b:2/db")],
    "secrets": lambda: [SecretStr("hunter2"), SecretStr("\ud800"), SecretBytes(b"\xff")],
    "attributes in order": lambda: [Bag(a=1, b=2), Bag(b=2, a=1), Bag(), Bag(a=[])],
    "shared": lambda: [bag := Bag(items=(items := [1])), items, {bag: bag}, {bag}],
    "slots": lambda: [Node(1), changed(Node(2), unset=0), WideNode(3, "a")],
    "full slots": lambda: [changed(Pair(), right=number, left=[]) for number in range(3)],
    "hooks": lambda: [Guarded(1), Guarded(2)],
    "locks": lambda: Account(1, 2),
    "own state": lambda: [Pickled(1), Pickled()],
    "ring": lambda: ring(5),
    "keys with lists": lambda: [{Path(1, 2): 1, Path(1, 3): 2}, {Path(number) for number in range(9)}, {(Path(4), 5)}],
    "keys with state": lambda: [Index(set, *"bacd"), Index(SortedList, *"ba"), Index(dict.fromkeys, *"ba")],
    "key before its owner": lambda: [key_first(set), key_first(SortedSet)],
    "frozensets": lambda: [euro := Currency("EUR"), {frozenset({euro, Currency("USD"), Bag(a=[1])}): 1}],
    "wrappers": lambda: [Prices(tea=1), History([1, Prices()])],
    "collections": lambda: [deque([1], 2), OrderedDict(b=1, a=2), Counter("aab"), defaultdict(Bag, a=Bag())],
    "sorted": lambda: [SortedDict(b=1, a=2), SortedList([1, 1.0, 0]), SortedSet("ba"), defaultdict(SortedList)],
    "sorted objects": book,
    "models": lambda: [Line(), Line(count=2, colour="red"), changed(Line(), _seen=3, count="wrong"), Limit()],
    "root models": lambda: [Names(["a"]), changed(Names([]), _seen=2)],
    "model in a cycle": lambda: changed(line := Line(), link=[line, line.tags]),
    "frozen models": lambda: {Point(x=1): {Point(x=2, y=0), Point(x=3)}},
    "undeclared": lambda: changed(Quota(2), owner=Bag(a=1), _memo=3),
}
"""Functions that each build a new value of one kind."""


class Store(Machine):
    value: Any

    @query
    def get(self) -> None: ...


def holding(value, machine=Store, level=CURRENT):
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.next_upgrade(level, True)], 0)
    replica.machine.value = value
    return replica


def restored(replica, machine=None):
    other = TypedStateMachine(machine or type(replica.machine))
    other.restore(replica.snapshot())
    return other


def digests(replica):
    return replica.digest(int), replica.exact_digest(int)


def described(root):
    """Describe a value through Python's and pydantic's public interfaces, with all its types, order and sharing."""
    lines, numbers, waiting = [], {}, deque([root])
    while waiting:
        kind, inner = type(value := waiting.popleft()), []
        if id(value) in numbers:
            lines.append(f"same as {numbers[id(value)][0]}")
            continue
        if issubclass(kind, dict | SortedList | SortedSet | list | deque | tuple):
            inner = [*value, *value.values()] if issubclass(kind, dict) else [*value]
            text = len(value), getattr(value, "maxlen", None), getattr(value, "default_factory", None)
            assert not issubclass(kind, dict | SortedSet) or all(each in value for each in value)
        elif issubclass(kind, set | frozenset):
            inner, text = sorted(value, key=_shallow), len(value)
            assert all(each in value for each in value)
        elif issubclass(kind, BaseModel):
            inner = [*dict(value).values(), getattr(value, "_seen", None)]
            text = [*dict(value)], sorted(value.model_fields_set), value.model_extra is None
        elif kind.__module__ == __name__:
            state = object.__getstate__(value) if kind is not Guarded else vars(value)
            names = {**(state[0] or {}), **state[1]} if type(state) is tuple else state or {}
            names = dict(sorted(names.items())) if hasattr(kind, "__setstate__") or kind is Quota else names
            inner, text = [*names.values()], [*names]
        else:
            text = value.get_secret_value() if issubclass(kind, SecretStr | SecretBytes) else _shallow(value)
        if kind.__hash__ in (None, object.__hash__) or kind in (Path, Key, Currency):
            numbers[id(value)] = len(numbers), value
        lines.append(f"{kind.__name__} {text!r}")
        waiting += inner
    return lines


def _shallow(value):
    if hasattr(value, "acquire"):
        return "lock"
    return repr([getattr(value, name, None) for name in ("steps", "name", "code")] if type(value) in _OWN else value)


_OWN = Bag, Path, Key, Currency

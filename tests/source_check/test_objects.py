"""The rules for plain classes, collections and pydantic's models. `# here` marks the line of the only finding."""

import contextlib
import re
import textwrap

import pytest

from tests.support.typed_log import Log
from txraft.core.levels import CURRENT
from txraft.errors import UnsafeCode
from txraft.source_check.check import require_safe
from txraft.testing import InMemory
from txraft.typed.lint.commands import findings_in_class
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.advice import UnfitClass
from txraft.typed.versions.atomicity import require_fitting_rule
from txraft.typed.versions.schemas import follow, schema_of

pytestmark = pytest.mark.gate

PROGRAM = """
import bisect, functools, heapq, itertools, random, threading, time, uuid
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import MutableMapping
from dataclasses import InitVar, dataclass, field, replace
from datetime import datetime
from typing import Annotated, Any
import attrs, pydantic
from pydantic import AfterValidator, AliasChoices, BaseModel, BeforeValidator, ConfigDict, Field, PrivateAttr
from pydantic import field_validator, model_validator
from sortedcontainers import SortedDict, SortedList, SortedSet
from txraft import Machine, command, query
{top}
class MAIN(Machine):
    names: list[str]
    tags: set[str]
    any: dict[str, Any]
{members}
    @{kind}
    def step(self, name: str, amount: int{more}):
{step}
"""


def indent(text, levels=1):
    return textwrap.indent(text, "    " * levels)


# fmt: on
def case(step, told=None, top="", members="", kind="command", more=""):
    return PROGRAM.format(top=top, members=indent(members), step=indent(step, 2), kind=kind, more=more), told


def plain(init, body, told=None, top="", members="", kind="command", add="pass"):
    """Return a case whose machine only calls a plain object. `add` is the body of a further command's method."""
    methods = {"__init__(self)": init, "run(self, name, amount)": body, "add(self, name)": add}
    box = "\n".join([members, *(f"def {head}:\n{indent(text)}" for head, text in methods.items())])
    wrapper = "box: Box = Box()\n@command\ndef then_add(self, name: str):\n    self.box.add(name)"
    return case("return self.box.run(name, amount)", told, f"{top}\nclass Box:\n{indent(box)}", wrapper, kind)


def model(fields, step="self.items.append(Item(name=name))", told=None, top="", more=""):
    top += f"\nclass Item(BaseModel):\n    name: str\n{indent(fields)}\n"
    top += "class Cart(BaseModel):\n    first: Item | None = None\n    items: list[Item] = []"
    return case(step, told, top, "items: list[Item]\ncarts: list[Cart]", more=more)


def validator(body, decorator="field_validator('name')"):
    return f"@{decorator}\n@classmethod\ndef check(cls, value{', handler' * ('wrap' in decorator)}):\n{indent(body)}"


ID, UUID4, CLOCK = "id: uuid.UUID = Field(default_factory=uuid.uuid4)", "uses uuid.uuid4", "uses time.time"
HERE, STAMP = "  # here", "return value + str(time.time())"
ALIASED = "id: uuid.UUID = Field(default_factory=uuid.uuid4, validation_alias=AliasChoices('key', 'ID'))"
AFTER = "at: float = 0\n@model_validator(mode='after')\ndef stamp(self):\n    self.at = time.time(){}\n    return self"
ASSIGNING = "model_config = ConfigDict(validate_assignment=True)\n"
PRIVATE = "_at: float = PrivateAttr(default_factory=time.time)"
NEW = "class New(BaseModel):\n    name: str\n"
CREATE = "self.items.append(Item(**new.model_dump()))"

MODELS = {
    "a default factory": model(ID + HERE, told="Item.id " + UUID4),
    "a lambda as a factory": model(
        "at: float = Field(default_factory=lambda: time.time())" + HERE,
        told="Item.at .* pass the field",
    ),
    "a clock as a factory": model("at: datetime = Field(default_factory=datetime.now)" + HERE, told="now"),
    "a factory in Annotated": model("at: Annotated[float, Field(default_factory=time.time)]" + HERE, told=CLOCK),
    "a factory that takes the data": model(
        "at: str = Field(default_factory=lambda it: it['name'] + str(time.time()))" + HERE
    ),
    "a default from import time": model("at: float = Field(time.time())" + HERE, told="at import time"),
    "a passed field": model(ID, "self.items.append(Item(name=name, id=uuid.UUID(int=amount)))"),
    "a field passed by its alias": model(ALIASED, "self.items.append(Item(name=name, ID=uuid.UUID(int=amount)))"),
    "an unused field": model(ID, "self.names.append(Item(name=name).name)"),
    "a field that a helper supplies": model(
        ID,
        "one, two = {'name': name}, {'name': name}\nfill(one)\nfill(two)\nself.items += Item(**one), Item(**two)",
        top="def fill(data):\n    data['id'] = uuid.UUID(int=1)",
    ),
    **{
        f"a factory behind {data}": model(ID + HERE, f"self.items.append({data})", UUID4, NEW, ", new: New")
        for data in (
            "Item(**new.model_dump(exclude_unset=True))",
            "Item(**new.model_dump(mode='json'))",
            "Item.model_validate(new, from_attributes=True)",
        )
    },
    "a dump that may have the field": model(
        ID, "self.items.append(Item(**item.model_dump(exclude_none=True)))", more=", item: Item"
    ),
    "the order of the set fields": model("", "self.names += item.model_fields_set" + HERE, more=", item: Item"),
    "a patch of the set fields": model(
        "", "for it in item.model_fields_set:\n    setattr(self.items[0], it, getattr(item, it))", more=", item: Item"
    ),
    "a defaultdict's factory": case(
        "self.by[name].name = name",
        UUID4,
        f"class Item(BaseModel):\n    name: str = ''\n    {ID}{HERE}",
        "by: defaultdict[str, Item]",
    ),
    "unknown keywords": model(ID, "self.items.append(Item(**self.any))"),
    "an argument's factory": model(ID, "self.items.append(item)", more=", item: Item"),
    "an argument's validators": model(
        f"{validator(STAMP)}\n{AFTER.format('')}",
        "self.carts.append(Cart(first=item, items=[item]))",
        more=", item: Item",
    ),
    "an argument's model_post_init": model(
        "at: float = 0\n_n: int = 0\ndef model_post_init(self, _):\n    self.at = time.time()\n    assert self.at",
        "self.items.append(item)",
        more=", item: Item",
    ),
    "the private attribute of an argument's item": model(
        PRIVATE + HERE, "self.items.append(carts[0].items[0])", CLOCK, more=", carts: list[Cart]"
    ),
    "a field beside a private attribute": model(
        PRIVATE, "self.names.append(items[0].name)", more=", items: list[Item]"
    ),
    "a request's dump": model(ID + HERE, CREATE, UUID4, NEW, ", new: New"),
    "a complete dump": model(ID, CREATE, None, NEW + "    id: uuid.UUID", ", new: New"),
    "a dump without the field": model(ID, "self.any[name] = Item(name=name).model_dump(exclude={'id'})"),
    "a dump of the set fields": model(ID, "self.any[name] = Item(name=name).model_dump(exclude_unset=True)"),
    "a dump with the field": model(ID + HERE, "self.any[name] = Item(name=name).model_dump()"),
    **{
        f"a field validator in the mode {mode}": model(
            validator(STAMP + HERE, f"field_validator('name', mode='{mode}')"), told=CLOCK
        )
        for mode in ("before", "after", "plain", "wrap")
    },
    "a validator of all fields": model(validator(STAMP + HERE, "field_validator('*')")),
    "a validator of an omitted field": model("note: str = ''\n" + validator(STAMP, "field_validator('note')")),
    "a validated default": model(
        "note: str = Field('', validate_default=True)\n" + validator(STAMP + HERE, "field_validator('note')")
    ),
    "a validator that decides": model(validator(f"if time.time() > 5:{HERE}\n    raise ValueError\nreturn value")),
    "a validator that logs": model(validator("print(time.time())\nreturn value")),
    "a validator that sorts": model(
        "tags: list[str]\n" + validator("return sorted(value)", "field_validator('tags')"),
        "self.items.append(Item(name=name, tags=list(self.tags)))",
    ),
    "a set for a list": model("tags: list[str]", "self.items.append(Item(name=name, tags=self.tags))" + HERE, "order"),
    "a list for a set": model("tags: set[str]", "self.items.append(Item(name=name, tags=list(self.tags)))"),
    "a model validator before": model(
        "at: float = 0\n"
        + validator(f"value['at'] = time.time(){HERE}\nreturn value", "model_validator(mode='before')")
    ),
    "a model validator that supplies the field": model(
        f"{ID}\n" + validator("return {**value, 'id': uuid.UUID(int=1)}", "model_validator(mode='before')")
    ),
    "a wrapping model validator": model(
        validator(f"assert time.time() > 5{HERE}\nreturn handler(value)", "model_validator(mode='wrap')")
    ),
    "a model validator after": model(AFTER.format(HERE), told=CLOCK),
    "validators in Annotated": model(
        "notes: list[Annotated[str, BeforeValidator(str.strip), AfterValidator(stamp)]] | None",
        "self.items.append(Item(name=name, notes=[name]))",
        top=f"def stamp(value):\n    {STAMP}{HERE}",
    ),
    "a future time": model(
        "at: pydantic.FutureDatetime", "self.items.append(Item(name=name, at=self.now))" + HERE, "FutureDatetime"
    ),
    "a private factory": model(PRIVATE + HERE, told=CLOCK),
    "model_post_init": model(f"_at: float = 0\ndef model_post_init(self, context):\n    self._at = time.time(){HERE}"),
    "a constructor of its own": model(f"{ID}{HERE}\ndef __init__(self, **data):\n    super().__init__(**data)"),
    "a nested dict": model(ID + HERE, "self.carts.append(Cart(first={'name': name}))"),
    "a list of dicts": model(ID + HERE, "self.carts.append(Cart.model_validate({'items': [{'name': name}]}))"),
    "an empty list": model(ID, "self.carts.append(Cart(items=[], first=None))"),
    "model_validate": model(ID + HERE, "self.items.append(Item.model_validate({'name': name}))"),
    "model_validate of an instance": model(validator(STAMP), "self.items.append(Item.model_validate(self.items[0]))"),
    "JSON and a validator": model(validator(STAMP + HERE), "self.items.append(Item.model_validate_json(name))"),
    "JSON and a factory": model(ID, "self.items.append(Item.model_validate_json(name))"),
    "model_construct and a factory": model(ID + HERE, "self.items.append(Item.model_construct(name=name))"),
    "model_construct and a validator": model(validator(STAMP), "self.items.append(Item.model_construct(name=name))"),
    "model_copy": model(
        f"{ID}\n{validator(STAMP)}", "self.items.append(self.items[0].model_copy(update={'name': name}))"
    ),
    "a copy with a clock": model(
        "", "self.items.append(self.items[0].model_copy(update={'name': time.ctime()}))" + HERE
    ),
    "a copy that replaces the field": model(ID, "self.items.append(Item(name=name).model_copy(update={'id': None}))"),
    "an assignment": model(validator(STAMP), "self.items[0].name = name"),
    "a validated assignment": model(ASSIGNING + validator(STAMP + HERE), "self.items[0].name = name"),
    "an assignment and a model validator": model(ASSIGNING + AFTER.format(HERE), "self.items[0].name = name"),
    "a pydantic dataclass": case(
        "self.items.append(Item(name))",
        CLOCK,
        f"@pydantic.dataclasses.dataclass\nclass Item:\n    name: str\n{indent(validator(STAMP + HERE))}",
        "items: list[Item]",
    ),
    "a pydantic dataclass's factory": case(
        "self.items.append(Item(name))",
        CLOCK,
        f"@pydantic.dataclasses.dataclass\nclass Item:\n    name: str\n"
        f"    at: float = field(default_factory=time.time){HERE}",
        "items: list[Item]",
    ),
}

NODE = "class Node:\n    def __init__(self):\n        self.tags, self.hits = set(), 0\n"
DROPPING = "def __getstate__(self):\n    state = dict(vars(self))\n    del state['extra']\n    return state\n"
DROPPING += "def __setstate__(self, state):\n    vars(self).update(state, extra={})"
NO_SNAPSHOT = "which no snapshot can hold"

STORING = {
    "a lambda": case("self.any[name] = lambda: 1" + HERE, "stores a function, .* constant dict"),
    "a local function": case(f"def run():{HERE}\n    pass\nself.any[name] = [(amount, run)]"),
    "a function of the module": case("self.any[name] = TABLE[name]" + HERE, top="def f(): pass\nTABLE = {'f': f}"),
    "a bound method": case("self.any[name] = self.other" + HERE, "bound method", members="def other(self): pass"),
    "a generator": case("self.any[name] = (each for each in self.names)" + HERE, "list of its items"),
    "a generator function": case("self.any[name] = items()" + HERE, top="def items():\n    yield 1"),
    **{
        text: case(f"self.any[name] = {text}{HERE}", NO_SNAPSHOT)
        for text in (
            *("map(str, self.names)", "itertools.count()", "self.any.keys()", "open(name)", "random.Random(1)"),
            *("defaultdict(lambda: 0)", "SortedList(key=len)", "SortedDict(lambda it: -it)", "functools.partial(int)"),
        )
    },
    **{
        text: case(f"self.any[name] = {text}")
        for text in (
            *("list(map(str, self.names))", "sorted(self.names, key=lambda it: it)", "dict(defaultdict(lambda: 0))"),
            *("defaultdict(list)", "SortedList(self.names, key=None)", "SortedDict(self.any)", "open(name).read()"),
            *("SortedList(each for each in self.names)", "next(iter(self.names))", "[*self.any.keys()]"),
        )
    },
    "a subclass of dict": case("self.any[name] = Row()" + HERE, "subclass of dict", "class Row(dict): pass"),
    "a TypedDict": case("self.any[name] = Row(a=1)", top="import typing\nRow = typing.TypedDict('Row', {'a': int})"),
    "__reduce__": case("self.any[name] = Row()" + HERE, "__getstate__", "class Row:\n    def __reduce__(self): pass"),
    "a factory that is removed": case("by = defaultdict(lambda: 0)\nby.default_factory = None\nself.any[name] = by"),
    "a library's dict": case("self.any[name] = SortedDict(errno.errorcode)", top="import errno"),
    "an assigned slice": case("self.names[:] = (each for each in self.names if each)"),
    "an extension": case("self.names.extend(map(str, range(3)))\nself.names += filter(None, [name])"),
    "a value that may have been called": case("it = lambda: 1\nif callable(it):\n    it = it()\nself.any[name] = it"),
    "a value that is removed again": case("self.any[name] = lambda: 1\ndel self.any[name]"),
    "an accepted value": case("self.any[name] = lambda: 1  # deterministic"),
    "a field": case("self.any[name] = Job(lambda: 1)" + HERE, top="@dataclass\nclass Job:\n    run: Any"),
    "what __post_init__ recreates": case(
        "self.any[name] = Job(iter([1]), map(str, name))\nself.any[name].run = lambda: 2",
        top="@dataclass\nclass Job:\n    items: Any\n    more: InitVar[Any]\n    def __post_init__(self, more):\n"
        "        self.items, self.run = list(self.items), lambda: 1",
    ),
    "a converter": case(
        "self.any[name] = Job(iter([1]))", top="@attrs.define\nclass Job:\n    it: Any = attrs.field(converter=list)"
    ),
    "a generator for a model": model("tags: list[str]", "self.items.append(Item(name=name, tags=map(str, name)))"),
    "a constructor's lambda": plain(
        "self.nodes = []",
        "self.nodes.append(Node())",
        "Node.__init__ stores a defaultdict",
        f"class Node:\n    def __init__(self):\n        self.counts = defaultdict(lambda: 0){HERE}",
    ),
    "a method's lambda": plain("self.hooks = []", "self.hooks.append(lambda: name)" + HERE),
    "a local object's lambda": plain(
        "pass", "return Node().f()", top="class Node:\n    def __init__(self):\n        self.f = lambda: 1"
    ),
    "what __getstate__ drops": plain("self.extra = None", "self.extra = lambda: 1", members=DROPPING),
    "what __getstate__ keeps": plain("self.extra = None", "self.other = lambda: 1" + HERE, members=DROPPING),
    "what __getstate__ converts": plain(
        "self.by = {}",
        "self.by = defaultdict(lambda: 0)",
        members="def __getstate__(self):\n    return {'by': dict(self.by)}",
    ),
    "a lock": plain("pass", "self.lock = threading.Lock()"),
    "a setter that converts": plain(
        "pass", "self.items = iter([1])", members="def __setattr__(self, name, it):\n    vars(self)[name] = list(it)"
    ),
}

LRU = "def __getitem__(self, key):\n    self.data.move_to_end(key){}\n    return self.data[key]"
SORTED = "self.all, self.marks, self.by = SortedList(), SortedSet(), SortedDict()\nself.tags, self.log = set(), []"

BUCKET = "class Bucket:\n    def __init__(self):\n        self.n, self.at = 0, time.monotonic(){}"
CACHED = "@functools.cached_property\ndef extra(self):\n    return {}"
FILLING = "class Table(UserDict):\n    def __missing__(self, key):\n        {}\n        return 0"

OBJECTS = {
    "a clock in a defaultdict's class": plain(
        "self.by = defaultdict(Bucket)", "self.by[name].n += 1", "time.monotonic", BUCKET.format(HERE)
    ),
    "a query that reads such a defaultdict": plain(
        "self.by = defaultdict(Bucket)", "return self.by[name].n", top=BUCKET.format(""), kind="query"
    ),
    "a __missing__ that stores": plain(
        "self.by = Table()", "return self.by[name]", top=FILLING.format("self[key] = 0" + HERE), kind="query"
    ),
    "a __missing__ that only returns": plain(
        "self.by = Table()", "return self.by[name]", top=FILLING.format("pass"), kind="query"
    ),
    "a __len__ that changes the state": plain(
        "self.n = 0", "return len(self)", members=f"def __len__(self):\n    self.n = 0{HERE}", kind="query"
    ),
    "a cached list that grows": plain(
        "pass", f"self.extra.append(name){HERE}\nreturn self.extra", "Box.extra", members=CACHED.format("[]")
    ),
    "an assigned cached_property": plain(
        "pass", f"self.extra += 1{HERE}\nreturn self.extra", "Box.extra", members=CACHED.format("0")
    ),
    "a cached index of the state": plain(
        "self.all = [Node()]",
        "self.extra[0].hits += 1\nreturn self.extra[0].hits",
        top=NODE,
        members=CACHED.format("dict(enumerate(self.all))"),
    ),
    **{
        f"a __getstate__ that returns {state}": plain(
            "self.tags = set()", "self.tags.add(name)", members=f"def __getstate__(self):\n    return {state}"
        )
        for state in ("{'tags': list(self.tags)}" + HERE, "sorted(self.tags)", "self.tags, set(self.tags)")
    },
    "a cached memo": plain(
        "pass",
        "if amount not in self.extra:\n    self.extra[amount] = amount**2\nreturn self.extra[amount]",
        members=CACHED.format("{}"),
    ),
    "a clock": plain("pass", "self.at = time.time()" + HERE, CLOCK),
    "a set of an object": plain("self.tags = set()", "return self.tags.pop()" + HERE, "order of the set"),
    "a list of an object": plain("self.tags = []", "return self.tags.pop()"),
    "a set in a slot": plain("self.tags = set()", "return self.tags.pop()" + HERE, members="__slots__ = ['tags']"),
    "a set of a factory": plain("self.tags = defaultdict(set)", "return self.tags[name].pop()" + HERE),
    "a set that another command stores": plain(
        "self.levels = {}",
        "return self.levels[name][0].tags.pop()" + HERE,
        top=NODE,
        add="level = self.levels.get(name)\nif level is None:\n"
        "    level = self.levels[name] = deque()\nlevel.append(Node())",
    ),
    "a set that becomes a list": plain("self.tags = set()", "return self.tags.pop()", add="self.tags = [name]"),
    "a set beside other entries": plain(
        "self.rows = []",
        "return self.rows[0]['list'].pop()",
        add="self.rows.append({'set': set(), 'list': name.split()})",
    ),
    "a set behind __iter__": plain(
        "self.tags = set()",
        "self.log = [each for each in self]",
        members=f"def __iter__(self):\n    return iter(self.tags){HERE}",
    ),
    "a query that changes an object": plain("self.n = 0", "self.n += 1" + HERE, "use @command", kind="query"),
    "a query that changes an inner object": plain(
        "self.heap = []",
        "self.heap[0][1].touch()",
        top=f"{NODE}    def touch(self):\n        self.hits += 1{HERE}",
        kind="query",
        add="heapq.heappush(self.heap, (name, Node()))",
    ),
    "a query that changes a copy": plain(
        "self.items = [1]", "items = list(self.items)\nreturn items.pop()", kind="query"
    ),
    "a query's private cache": plain("self._sum = None", "self._sum = 1" + HERE, "__getstate__", kind="query"),
    "a cache that __getstate__ drops": plain("self.extra = {}", "self.extra[name] = 1", members=DROPPING, kind="query"),
    "a list that __getstate__ reads through a method": plain(
        "self.all = []",
        "self.all.append(1)" + HERE,
        members="def __getstate__(self):\n    return {'all': self.items()}\ndef items(self):\n    return self.all",
        kind="query",
    ),
    "a query that reads an LRU cache": plain(
        "self.data = OrderedDict()", "return self[name]", members=LRU.format(HERE), kind="query"
    ),
    "a command that reads an LRU cache": plain(
        "self.data = OrderedDict()", "return self[name]", members=LRU.format("")
    ),
    "a query that reads a missing key": plain("self.by = defaultdict(list)", "return len(self.by[name])", kind="query"),
    "a query that fills a missing key": plain(
        "self.by = defaultdict(list)", "self.by[name].append(1)" + HERE, kind="query"
    ),
    "a query that reads containers": plain(
        SORTED + "\nself.counts = Counter()",
        "self.by.peekitem(0)\nself.counts.most_common(1)\nself.all.bisect_left(1)\nreturn [*self.by.irange(1, 2)]",
        kind="query",
    ),
    "a query that changes a peeked item": plain(
        SORTED, "self.by.peekitem(0)[1].append(1)" + HERE, kind="query", add="self.by[name] = deque()"
    ),
    "a query that pops a sorted list": plain(SORTED, "return self.all.pop()" + HERE, kind="query"),
    "the order of sorted containers": plain(
        SORTED,
        "self.all += self.tags\nself.all.update(self.tags)\nself.log += SortedList(self.tags)\n"
        "self.log += self.marks | self.tags\nself.log += self.marks.union(self.tags)\n"
        "self.log += self.by.keys() & self.tags\nreturn self.marks.pop()",
    ),
    "a count for each item of a set": case(
        "for each in self.tags:\n    self.counts[name] += len(each)", members="counts: Counter[str]"
    ),
    "an OrderedDict in a set's order": case(
        f"for each in self.tags:{HERE}\n    self.recent[each] = 1", members="recent: OrderedDict[str, int]"
    ),
    "a deque in a set's order": case("self.last.extend(self.tags)" + HERE, members="last: deque[str]"),
    "a class's counter": plain("pass", f"self.n = Box.count\nBox.count += 1{HERE}", "Box.count", members="count = 0"),
    "a class's itertools.count": plain(
        "pass",
        "self.node = Node()",
        top=f"class Node:\n    ids = itertools.count()\n"
        f"    def __init__(self):\n        self.id = next(self.ids){HERE}",
    ),
    "a class's list": plain("pass", f"self.all.append(name){HERE}\nreturn len(self.all)", members="all = []"),
    "a class's default": plain(
        "pass", "self.all.append(name)\nreturn len(self.all)", members="all = None", add="self.all = []"
    ),
    "an id as a key": plain("self.by = {}", "self.by[id(self)] = 1" + HERE, "number the objects"),
    "an id that breaks ties": plain("self.heap = []", "heapq.heappush(self.heap, (amount, id(self)))" + HERE),
    "an id that marks a visit": plain("pass", "seen = {id(self)}\nself.n = len(seen) + (id(name) in seen)"),
    **{
        f"objects sorted by {key}": plain("self.all = [Node()]", f"self.all.sort(key={key}){HERE}", top=NODE)
        for key in ("id", "hash", "repr", "lambda it: (it.hits, id(it))", "lambda it: str(it)")
    },
    "the default repr": plain("pass", "self.text = f'{self}'" + HERE, "default repr of Box"),
    "the default repr in an exception": plain("pass", "raise ValueError(f'{self!r}')"),
    "a repr of its own": plain(
        "pass", "self.text = f'{self}' + str(self)", members="def __repr__(self):\n    return ''"
    ),
    "the default hash": plain("pass", "return hash(self)" + HERE),
    "a hash of its own": plain("self.n = 1", "return hash(self)", members="def __hash__(self):\n    return self.n"),
}


@pytest.mark.parametrize(
    ("program", "told"), [pytest.param(*row, id=name) for name, row in (MODELS | STORING | OBJECTS).items()]
)
def test_the_rule(load, program, told):
    found = findings_in_class(load({"app.py": program}))
    findings = [*found.faults, *found.unstorable]
    lines = [number for number, line in enumerate(program.splitlines(), 1) if line.endswith("# here")]
    assert [each.site.line for each in findings] == lines, findings
    assert told is None or re.search(told, f"{findings[0].site} {findings[0].text}")


@pytest.mark.parametrize("name", [name for name in STORING if not re.search("accepted|open", name)])
def test_a_value_is_refused_exactly_if_no_snapshot_can_hold_it(load, name):
    program = STORING[name][0].replace("    names: list[str]", "    names: list[str] = ['f']\n    wide: deque[int]")
    machine = load({"app.py": program})
    log = Log.of_level(CURRENT, machine)
    log.call(machine.step, "f", 1)
    with pytest.raises(ValueError, match="no snapshot can hold") if "# here" in program else contextlib.nullcontext():
        log.replica.snapshot()


def test_a_query_may_fill_a_cache_that_getstate_leaves_out(load):
    machine = load({"app.py": OBJECTS["a cache that __getstate__ drops"][0]})
    log = Log.of_level(CURRENT, machine)
    before = log.replica.digest(lambda count: None), [*log.replica.snapshot()]
    log.ask(machine.step, "ann", 1)
    assert log.replica.machine.box.extra == {"ann": 1}
    assert (log.replica.digest(lambda count: None), [*log.replica.snapshot()]) == before


def test_an_unstorable_value_is_refused_in_new_and_in_edited_code_but_not_in_the_active_code(load):
    machine = load({"app.py": STORING["a lambda"][0]})
    active = follow(None, schema_of(machine), CURRENT)
    with pytest.raises(UnsafeCode, match=r"MAIN\.step stores a function"):
        InMemory(machine)
    with pytest.raises(UnfitClass, match=r"MAIN\.step stores a function"):
        require_fitting_rule(machine, active, is_restore=False, is_edit=True)
    assert require_safe(TypedStateMachine(machine), is_new=False) == []
    require_fitting_rule(machine, active, is_restore=False, is_edit=False)

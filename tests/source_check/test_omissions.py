"""A plugin's attributes that no snapshot brings back, and the interfaces that it doesn't declare."""

import textwrap

import pytest

from txraft.errors import UnsafeCode
from txraft.source_check.check import require_safe
from txraft.source_check.undeclared import undeclared_interfaces

SHOP = """
import collections, dataclasses, heapq, itertools, json, logging, pickle, random, sqlite3
from zope.interface import implementer
from txraft.interfaces import *
{top}
class Base:
    def __init__(self):
        self.orders = {{}}
{init}
    def apply(self, first_index, commands, time_ms):
        return [self.step(*each.split()) for each in commands]
    def step(self, verb, item):
{step}
    def query(self, request):
        return {query}
    def snapshot(self):
        return [pickle.dumps({saved})]
    def restore(self, chunks):
        data = pickle.loads(chunks[0])
{restore}
class MAIN(Base):
{members}
"""
COUNT = "self.n += 1\nself.orders[self.n] = item\nreturn self.n"
STORE = "self.orders[verb] = item\n"
LOAD = "self.orders = data\n"
BOTH = "(self.orders, self.n)"
BOOK = """
class Book:
    def __init__(self):
        self.rows, self.n = {}, 0
    def put(self, item):
        self.n += 1
        self.rows[self.n] = item
        return self.n
    def load(self, rows):
        self.rows = rows
"""
LOADER = """
class Loader:
    def __init__(self, machine):
        self.machine = machine
    def add(self, chunk):
        self.data = pickle.loads(chunk)
    def finish(self):
        self.machine.orders{} = self.data
"""
DIE = """
class Die:
    def __init__(self, seed):
        self.n = random.Random(seed)
    def __call__(self):
        return self.n.randint(1, 6)
"""
STOP = """
@dataclasses.dataclass
class Stop:
    price: int
    def __post_init__(self):
        self.n = 0
    def row(self):
        return dataclasses.astuple(self)
    def see(self, price):
        self.n = max(self.n, price)
        return self.n
KINDS = {"stop": Stop}
"""
RESTORING = "def restoring(self):\n    return Loader(self)"
TIMER = "def advance(self, index, time_ms, elapsed_ms):\n    self.next_timer_ms = elapsed_ms + 5"


def shop(step=COUNT, init="self.n = 0", restore=LOAD, saved="self.orders", query="self.orders", members="pass", top=""):
    inner = {"step": step, "init": init, "restore": restore}
    parts = {name: textwrap.indent(text, " " * 8) for name, text in inner.items()}
    return {"app.py": SHOP.format(**parts, members=textwrap.indent(members, "    "), saved=saved, query=query, top=top)}


def book(restore, saved="self.book.rows"):
    return shop("return self.book.put(item)", "self.book = Book()", restore, saved, top=BOOK)


def as_json(*arguments, **keywords):
    return {"app.py": shop(*arguments, **keywords)["app.py"].replace("pickle.", "json.").replace(" pickle,", "")}


def dice(restore, step="return self.n.random()", saved="self.seed"):
    return shop(step, "self.seed = 1\nself.n = random.Random(self.seed)", f"self.seed = data\n{restore}", saved)


def stops(restore="[Stop(*each) for each in data]", step="return self.orders[0].see(item)", top=STOP, make=as_json):
    step = f"if verb:\n    self.orders.append(Stop(item))\n{step}"
    return make(step, "self.orders = []", f"self.orders = {restore}", "[it.row() for it in self.orders]", "1", top=top)


OMITTED = {
    "a generator that restore seeds": dice("self.n.seed(self.seed)"),
    "a generator that restore builds from its seed": dice("self.n = random.Random(self.seed)"),
    "a generator in a new helper": shop("return self.die()", "self.die = Die(1)", LOAD + "self.die = Die(1)", top=DIE),
    "of an object in a list": stops(),
    "of an object that selects a list": stops(
        step="out, rest = [], []\n(out if self.orders[0].see(item) else rest).append(1)\nreturn out"
    ),
    "of an object from a table of classes": stops("[KINDS[kind](*each) for kind, each in data]"),
    "by both": shop(),
    "by restore": shop(saved=BOTH, restore="self.orders = data[0]"),
    "by snapshot, with a reset": shop(restore=LOAD + "self.n = 0"),
    "by snapshot, with __init__": shop(restore="self.__init__()\n" + LOAD),
    "by snapshot, with __dict__": shop(saved="{'orders': self.orders}", restore="self.__dict__.update(data)"),
    "by snapshot, with a default": shop(restore=LOAD + "self.n = data.get('n', 0)"),
    "by an image": shop(
        saved="vars(self)", restore="vars(self).update(data)", members="def image(self):\n    yield self.orders"
    ),
    "a flag that starts true": shop("if verb:\n    self.n = False\nreturn self.n", "self.n = True"),
    "by a prepared restore": shop(
        saved=BOTH, restore="self.orders, self.n = data", members=RESTORING, top=LOADER.format(", _")
    ),
    "through super": shop(members="def restore(self, chunks):\n    super().restore(chunks)"),
    "through a function": shop(restore="load(self, data)", top="def load(shop, data):\n    shop.orders = data"),
    "with a default in the class": shop(init="", members="n = 0"),
    "with a command that resets it": shop("if verb == b'reset':\n    self.n = 0\n    return 0\n" + COUNT),
    "behind getattr": shop(
        "return getattr(self, verb)(item)",
        members="def clear(self, item):\n    self.n = 0\ndef order(self, item):\n" + textwrap.indent(COUNT, "    "),
    ),
    "read behind getattr": shop(
        "return getattr(self, verb)(item)",
        "self.n = {}",
        members="def put(self, item):\n    self.n[len(self.n)] = item\ndef get(self, item):\n    return self.n[item]",
    ),
    "a slice that keeps its items": shop("self.n[:] = [*self.n, item]\nreturn list(self.n)", "self.n = []"),
    "behind a table": shop(
        "return self.handlers[verb](item)",
        "self.n = 0\nself.handlers = {b'order': self.order}",
        members="def order(self, item):\n" + textwrap.indent(COUNT, "    "),
    ),
    "an iterator": shop("self.orders[next(self.n)] = item", "self.n = itertools.count()"),
    "a generator": shop("return self.n.random()", "self.n = random.Random(1)"),
    "a pool": shop("self.orders[self.n.pop()] = item", "self.n = [1, 2]"),
    "seen requests": shop("if verb not in self.n:\n    self.n.add(verb)\n    " + STORE, "self.n = set()"),
    "a maximum": shop("if int(item) > self.n:\n    self.n = int(item)\nreturn self.n"),
    "a flag": shop("if self.n:\n    return 'closed'\nif verb == b'close':\n    self.n = True\n" + STORE),
    "an index that only a query reads": shop(STORE + "self.n[item] = verb", "self.n = {}", query="self.n[request]"),
    "a list that one command empties": shop(
        "if verb == b'draw':\n    self.orders[item] = self.n[0]\n    self.n = []\nelse:\n    self.n.append(item)",
        "self.n = []",
    ),
    "a table of answered requests": shop(
        "if verb in self.n:\n    return self.n[verb]\n" + STORE + "self.n[verb] = len(self.orders)", "self.n = {}"
    ),
    "next to a saved flag": shop(
        "if self.closed:\n    return self.n\nself.closed = True\nself.n = max(self.orders)",
        "self.n, self.closed = None, False",
        "self.orders, self.closed = data",
        "(self.orders, self.closed)",
    ),
    "that restore only logs": shop(restore=LOAD + "logging.info('%d', self.n)"),
    "with the method that __init__ calls": shop(
        init="",
        restore="self.reset()\n" + LOAD,
        members="def __init__(self):\n    self.reset()\ndef reset(self):\n    self.orders, self.n = {}, 0",
    ),
    "by a restore that notifies listeners": shop(
        init="self.n, self.listeners = 0, []", restore=LOAD + "for notify in self.listeners:\n    notify(data)"
    ),
    "of a helper object": book("self.book.load(data)"),
    "of a new helper object": book("self.book = Book()\nself.book.rows = data"),
}

KEPT = {
    "a generator's state": dice("self.n = random.Random()\nself.n.setstate(data[1])", saved="self.n.getstate()"),
    "a generator that is wound forward": dice("self.n.seed(1)\nfor _ in range(data):\n    self.n.random()"),
    "a generator that each command seeds last": dice(
        "self.n.seed(self.seed)", "self.seed = self.n.random()\nself.n.seed(self.seed)\nreturn self.seed"
    ),
    "a generator in a restored helper": shop(
        "return self.die()", "self.die = Die(1)", "self.die = Die(1)\nself.die.n.setstate(data)", top=DIE
    ),
    "an object's restored attribute": stops("[Stop(it[0]) for it in data]\nfor it in self.orders:\n    it.n = data[1]"),
    "an object's derived attribute": stops("[Stop(it[0]) for it in data]\nfor it in self.orders:\n    it.see(1)"),
    "an object's __dict__": stops("[Stop(0) for it in data]\nvars(self.orders[0]).update(data[0])"),
    "an object's statistic": stops(step="logging.info(self.orders[0].see(item))"),
    "an object's scratch": stops(step="for it in self.orders:\n    it.n = item\nreturn [it.n for it in self.orders]"),
    "an object's accepted attribute": stops(top=STOP.replace("n = 0", "n = 0  # deterministic")),
    "an object's alias of a saved variable": stops(
        "[Stop(0) for it in data]\nG.update(data[0])",
        "self.orders[0].n[item] = verb\nreturn len(self.orders[0].n)",
        "G = {}\n" + STOP.replace("n = 0", "n = G").replace("dataclasses.astuple(self)", "G"),
    ),
    "pickled objects": stops("data or [Stop(0)]", make=shop),
    "a field with the name of another class's attribute": stops(
        "[Stop(*it) for it in data if Other()]",
        top=STOP.replace("def __post_init__(self):\n        self.n", "n: int")
        + "class Other:\n    def __init__(self):\n        self.n = 0",
    ),
    "both": shop(saved=BOTH, restore="self.orders, self.n = data"),
    "derived": shop(restore=LOAD + "self.n = max(data, default=0)"),
    "rebuilt": shop(
        restore="self.__init__()\nfor item in data.values():\n    self.step(b'', item)",
    ),
    "replayed": shop(restore="self.apply(0, data, 0)"),
    "by a table": shop(restore="for name, value in data:\n    LOADERS[name](self, value)", top="LOADERS = {}"),
    "by a subclass": shop(
        members="def restore(self, chunks):\n    super().restore(chunks)\n    self.n = int(chunks[1])"
    ),
    "by a property": shop(
        restore="self.orders, self.count = data",
        members="@property\ndef count(self):\n    return 0\n@count.setter\ndef count(self, n):\n    self.n = n",
    ),
    "__dict__": shop(saved="self.__dict__", restore="self.__dict__.update(data)"),
    "vars": shop(saved="self", restore="vars(self).update(vars(data))"),
    "setattr": shop(
        saved="{name: getattr(self, name) for name in ('n', 'orders')}",
        restore="for name in data:\n    setattr(self, name, data[name])",
    ),
    "a library": shop(saved="self", restore="import marshal\nmarshal.fill(self, data)"),
    "a private name": shop(COUNT.replace(".n", ".__n"), "self.__n = 0", "self.orders, self.__n = data"),
    "prepared": shop(
        saved=BOTH, restore="self.orders, self.n = data", members=RESTORING, top=LOADER.format(", self.machine.n")
    ),
    "a pickled helper object": book("self.book = data", "self.book"),
    "a helper object's fields": book("self.book.rows, self.book.n = data"),
    "a helper that refers back": shop(
        "return self.desk.put(item)",
        "self.desk = Desk(self)",
        top="class Desk:\n    def __init__(self, shop):\n        self.shop = shop\n"
        "    def put(self, item):\n        self.shop.orders[item] = 1\n        return len(self.shop.orders)",
    ),
    "an alias": shop("self.n[verb] = item\nreturn len(self.n)", "self.n = self.orders", "self.orders.update(data)"),
    "a statistic": shop(STORE + "self.n += 1\nif self.n % 100 == 0:\n    logging.info('%d', self.n)\nreturn item"),
    "a query's count": shop(STORE, query="self.hit()", members="def hit(self):\n    self.n += 1\n    return self.n"),
    "accepted": shop(init="self.n = 0  # deterministic"),
    "a memo": shop("if item not in self.n:\n    self.n[item] = int(item)\nreturn self.n[item]", "self.n = {}"),
    "a cache": shop(
        "if verb:\n    self.n.clear()\n    " + STORE + "if item not in self.n:\n"
        "    self.n[item] = self.orders[item] * 2\nreturn self.n[item]",
        "self.n = {}",
        LOAD + "self.n.clear()",
    ),
    "a cache with a flag": shop(
        "if verb:\n    self.dirty = True\n    " + STORE + "if self.dirty:\n"
        "    self.n = sorted(self.orders)\n    self.dirty = False\nreturn self.n[0]",
        "self.n, self.dirty = [], True",
        LOAD + "self.dirty = True",
    ),
    "scratch": shop(
        "if verb in self.orders:\n    self.begin(item)\n    return self.n\nself.begin(item)\nreturn [self.n]",
        members="def begin(self, item):\n    self.n = item",
    ),
    "a buffer emptied first": shop("self.n = []\nself.n.append(item)\nreturn list(self.n)", "self.n = []"),
    "a buffer emptied last": shop("self.n.append(item)\nout, self.n = self.n, []\nreturn out", "self.n = []"),
    "a buffer emptied by a slice": shop(
        "self.n.append(item)\nout = [*self.n]\nself.n[:] = []\nreturn out", "self.n = []"
    ),
    "a buffer filled by a slice": shop("self.n[:] = item\nreturn bytes(self.n)", "self.n = bytearray()"),
    "a statistic behind getattr": shop(
        "self.n += 1\nreturn getattr(self, verb)(item)",
        members="def put(self, item):\n    self.orders[item] = 1\ndef stats(self, item):\n    return self.n",
    ),
    "a memo with __setitem__": shop(
        "if item not in self.n.data:\n    self.n[item] = int(item)\nreturn self.n.data[item]",
        "self.n = Table()",
        top="class Table:\n    def __init__(self): self.data = {}\n    def __setitem__(self, k, v): self.data[k] = v",
    ),
    "a work list": shop("self.n.append(item)\nwhile self.n:\n    self.orders[self.n.pop()] = 1", "self.n = []"),
    "waiters": shop(
        STORE + "if verb not in self.n:\n    return False\nself.n.pop(verb).callback(item)\nreturn True", "self.n = {}"
    ),
    "an outbox": shop(STORE + "self.n.append(item)\nreturn len(self.orders)", "self.n = collections.deque()"),
    "an audit file": shop(STORE + "return self.n.write(item)", "import io\nself.n = io.BytesIO()"),
    "a database": shop(
        "return self.n.execute('INSERT INTO t VALUES (?)', [item]).lastrowid",
        "self.n = sqlite3.connect(':memory:')\nself.n.close()",
        "self.n.deserialize(data)",
        "self.n.serialize()",
    ),
    "a method's alias": shop(
        restore="self.fill(data)", members="def load(self, data):\n    self.orders, self.n = data\nfill = load"
    ),
    "a helper object passed on": book("pickle.fill(self.book, data)", "self.book"),
    "a module's dict": shop("self.n[verb] = 1\nreturn len(self.n)", "self.n = G", "G.update(data)", "G", top="G = {}"),
    "__getattr__": shop("return self.n.pop()", "", members="def __getattr__(self, key):\n    return self.orders[key]"),
    "marks that a query removes": shop(
        STORE + "self.n.add(verb)",
        "self.n = set()",
        query="self.get(request)",
        members="def get(self, key):\n    if key in self.n:\n        self.n.discard(key)\n        return 1",
    ),
    "a guard": shop("assert not self.n\nself.n = True\n" + STORE + "self.n = False", "self.n = False"),
    "a depth": shop("self.n += 1\ntry:\n    return self.n\nfinally:\n    self.n -= 1"),
    "by the machine's own hooks": shop(
        init="self.n, self.hooks = 0, [self.count]",
        restore=LOAD + "for hook in self.hooks:\n    hook()",
        members="def count(self):\n    self.n = len(self.orders)",
    ),
    "a loud stub": shop(members="def restore(self, chunks):\n    raise NotImplementedError"),
}


@pytest.mark.parametrize("name", OMITTED)
def test_an_omitted_attribute_is_refused_with_its_rescue_first(refusal, name):
    *lines, _ = refusal(OMITTED[name]) or [""]
    assert lines and all(".n, which `snapshot` or `restore` omits" in each for each in lines)
    assert lines[0].index("pause the commands") < lines[0].index("save it in `snapshot`")


@pytest.mark.parametrize("name", KEPT)
def test_an_attribute_that_a_restart_cannot_harm_is_accepted(refusal, name):
    assert refusal(KEPT[name]) == []


def numbered(restore, step="self.orders[int(item)] = verb\nreturn self.orders.get(int(verb))", **others):
    return as_json(step, "pass", restore, **others)


TEXT_KEYS = {
    "all data": numbered(LOAD),
    "an entry": numbered("self.orders = data['orders']\nself.other = {int(it): 1 for it in data['other']}"),
    "converted values": numbered("self.orders = {key: set(it) for key, it in data.get('orders', {}).items()}"),
    "a test": numbered(LOAD, "if len(item) in self.orders:\n    return 0\nself.orders[len(item)] = 1"),
}
KEPT_KEYS = {
    "converted": numbered("self.orders = {int(key): it for key, it in data.items()}"),
    "converted later": numbered(LOAD + "self.orders = {int(key): it for key, it in self.orders.items()}"),
    "converted in the data": numbered("data['a'] = convert(data['a'])\nself.orders = data['a']"),
    "converted in place": numbered("convert(data)\nself.orders = data['a']"),
    "converted by a hook": numbered("self.orders = json.loads(chunks[0], object_hook=convert)"),
    "converted by name": numbered(LOAD + "for name in NAMES:\n    convert(vars(self)[name])"),
    "pairs": numbered("self.orders = dict(data)", saved="[*self.orders.items()]"),
    "a comprehension of pairs": numbered("self.orders = {key: it for key, it in data}"),
    "keys from the values": numbered("self.orders = {it['id']: it for key, it in data.items()}"),
    "strings": numbered(LOAD, "self.orders[str(int(item))] = verb\nreturn self.orders.get(verb)"),
    "unknown keys": numbered(LOAD, "self.orders[json.loads(item)] = verb\nreturn self.orders.get(verb)"),
    "never looked up": numbered(LOAD, "self.orders[len(self.orders)] = verb", query="[*self.orders.values()]"),
    "looked up in both forms": numbered(
        LOAD, "self.orders[len(self.orders)] = verb\nreturn self.orders.get(item) or self.orders.get(str(item))"
    ),
    "accepted": numbered(LOAD, "self.orders[int(item)] = verb  # deterministic\nreturn self.orders.get(verb)"),
    "pickled": shop("self.orders[int(item)] = verb\nreturn self.orders.get(int(verb))"),
}


@pytest.mark.parametrize("name", TEXT_KEYS | KEPT_KEYS)
def test_numbers_as_keys_are_refused_if_json_leaves_them_as_strings(refusal, name):
    lines = refusal((TEXT_KEYS | KEPT_KEYS)[name])[:-1]
    assert ["key of `orders`, but JSON" in each for each in lines] == [True] * (name in TEXT_KEYS)


def timed(members=TIMER, restore=LOAD + "self.next_timer_ms = len(data)", declared=""):
    files = shop(STORE, "self.next_timer_ms = None", restore, members=members)
    return {"app.py": files["app.py"].replace("class MAIN", declared + "class MAIN")}


def test_a_timer_that_restore_does_not_set_is_refused(refusal):
    assert "MAIN.next_timer_ms, which" in refusal(timed(restore=LOAD, declared="@implementer(ITimedStateMachine)\n"))[0]


@pytest.mark.parametrize(
    ("interface", "members"),
    [
        ("ITimedStateMachine", TIMER.replace("index, time_ms", "at, now")),
        ("ITimeOfDayMachine", TIMER + "\nnext_time_ms = None"),
        ("IComparedMachine", "digest_method = '1'\ndef digest(self, progress):\n    return {}"),
        ("ISnapshotImage", "snapshot_way = SnapshotWay.INLINE\ndef image(self):\n    return iter(self.snapshot())"),
        ("IVersionedMachine", "version_in_force, upgrade = 1, None"),
    ],
    ids=lambda each: each.split()[0],
)
@pytest.mark.parametrize("is_declared", [False, True])
def test_a_complete_interface_must_be_declared(refusal, interface, members, is_declared):
    line = f"@implementer({interface})"
    lines = refusal(timed(members, declared=f"{line}\n" * is_declared))
    assert [line in each for each in lines] == ([] if is_declared else [True, False])


def test_the_active_code_gets_the_comment_before_the_interface(load):
    with pytest.raises(UnsafeCode, match=r"log replays: add the comment `# deterministic` .* only then deploy"):
        require_safe(load(timed())(), is_active=lambda: True)


def test_the_comment_accepts_an_undeclared_interface_without_a_warning(load):
    machine = load(timed(TIMER.replace("):", "):  # deterministic")))()
    assert [*require_safe(machine), *undeclared_interfaces(None, machine)] == []

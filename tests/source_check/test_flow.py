"""
How the check follows values and calls through plain classes, in a plugin and in a typed class.

Each case is the module `core`, whose `App` both machines hold. `# here` marks the line of the only finding.
"""

import importlib
import textwrap

import pytest

from txraft.source_check.plugins import findings_in_plugin
from txraft.typed.lint.commands import findings_in_class

PLUGIN = """
import json, pickle
from core import *
class MAIN:
    def __init__(self):
        self.app = App()
    def apply(self, first_index, commands, time_ms):
        return [self.step(time_ms, *json.loads(each)) for each in commands]
    def step(self, now, name, arguments):
{}
    def snapshot(self):
        return [pickle.dumps(self.app)]
    def restore(self, chunks):
        self.app = pickle.loads(chunks[0])
"""
TYPED = """
from core import *
from txraft import Machine, command
class MAIN(Machine):
    app: App = App()
    @command
    def step(self, name: str, arguments: list[str]):
        now = self.now
{}
"""
CORE = """
import collections, enum, heapq, operator, random, time
from dataclasses import dataclass
from datetime import UTC, datetime
{top}
class App:
    def __init__(self):
        self.rows = {{}}
{init}
    def run(self, name, now):
{run}
{members}
"""
RUN = "return self.app.run(name, now)"
BY_NAME = "return getattr(self.app, name)(*arguments)"
STAMP = "def stamp(self, key):\n    self.rows[key] = time.time()"
CLOCK = "time.time()  # here"


def case(run="self.rows[name] = now", top="", init="", members="", step=RUN):
    run, init, step = (textwrap.indent(each, " " * 8) for each in (run, init, step))
    return CORE.format(top=top, init=init, run=run, members=textwrap.indent(members, " " * 4)), step


def helper(name, init, *methods, base=""):
    return f"class {name}({base}):\n" + textwrap.indent("\n".join([f"def __init__{init}", *methods]), "    ") + "\n"


def gate(run, init="self.gate = Gate()"):
    opens = "def open(self):\n    self.gate = OPEN\n    return self.gate"
    return case(run, "OPEN, CLOSED = 'open', 'closed'\n" + helper("Gate", "(self): self.gate = CLOSED", opens), init)


def conversion(text, test="at is None", step=RUN, mark=""):
    members = f"def note(self, at=None):\n{textwrap.indent(text, '    ')}\n    if {test}:\n"
    members += f"        at = datetime.now(UTC){mark}\n    self.rows[0] = at"
    top = "def to_utc(at):\n    return None if at is None else at.astimezone(UTC)"
    return case("self.note()" if mark and "get" not in text else "self.note(name)", top, members=members, step=step)


def backoff(run, init="", top="", test="self.jitter", more="", mark=""):
    delay = f"def delay(self):\n    return random.random() if {test} else 1{mark}"
    return case(run, helper("Backoff", "(self, jitter=True): self.jitter = jitter", delay, more) + top, init)


def special(method, run, body=f"return {CLOCK}", base=""):
    top = helper("Box", "(self): self.at = 0", f"def __{method}__(self, *others):\n    {body}", base=base)
    return case(run, top, "self.box = Box()")


def floors(run, store, take="return self.free.pop()  # here", top="", init=""):
    top = helper("Floor", "(self): self.free, self.rows = {'a', 'b'}, {}", f"def take(self):\n    {take}") + top
    return case(f"if name:\n    return {run}\n{store}", top, init)


WAITS = "class Wait:\n    jitter: bool = True\n    def delay(self): return random.random() if self.jitter else 1\n"
WAIT, WAITS = "@dataclass\n" + WAITS, WAITS + "class Even(Wait):\n    jitter = False"
PAIR = "self.a, self.b = Backoff(False), Backoff(True)"
FALSE_REFUSALS = {
    "a constant replaces a constant": gate("return self.gate.open()"),
    "a constant replaces one in a container": gate("return self.rows.setdefault(name, Gate()).open()"),
    "a list replaces a constant": case(
        "if self.seen is NONE:\n    self.seen = []\nself.seen.append(name)\nreturn len(self.seen)",
        "NONE = []",
        "self.seen = NONE",
    ),
    "a method converts a time": conversion("if at is not None:\n    at = at.astimezone(UTC)"),
    "a function converts a time": conversion("at = datetime.fromtimestamp(at / 1000, UTC) if at else None", "not at"),
    "a helper converts a time": conversion("at = to_utc(at)"),
    "an operator converts a time": conversion("if at:\n    at /= 1000"),
    "an attribute converts a time": conversion("if at is not None:\n    at = at.value"),
    "an omitted time": conversion("at = to_utc(at)", mark="  # here"),
    "a time that a search may not find": conversion("at = at.get('at')", mark="  # here"),
    "the cluster's time isn't None": case("self.rows[name] = time.time() if now is None else now"),
    "a constant of an attribute": backoff("return self.wait.delay()", "self.wait = Backoff(jitter=False)"),
    "a constant of a global": backoff("return WAIT.delay()", top="WAIT = Backoff(False)"),
    "a constant of an item": backoff("return self.rows.setdefault(name, Backoff(J)).delay()", top="J = False"),
    "a constant that is compared": backoff("return self.w.delay()", "self.w = Backoff(0.0)", test="self.jitter > 0"),
    "a constant text": backoff("return self.w.delay()", "self.w = Backoff('no')", test="self.jitter == 'full'"),
    "a constant None": backoff("return self.w.delay()", "self.w = Backoff(None)", test="self.jitter is not None"),
    "a constant of an enum": backoff(
        "return self.w.delay()", "self.w = Backoff(J.NO)", "J = enum.Enum('J', 'NO ALL')", test="self.jitter is J.ALL"
    ),
    "a constant of a record": case("return self.rows.setdefault(name, Wait(False)).delay()", WAIT),
    "a constant of a subclass": case("return self.w.delay()", WAITS, "self.w = Even()"),
    "a constant that is true": backoff("return self.w.delay()", "self.w = Backoff()", mark="  # here"),
    "a constant that a method changes": backoff(
        "return self.w.delay()", "self.w = Backoff(False)", more="def on(self): self.jitter = True", mark="  # here"
    ),
    "constants of two attributes": backoff("return self.a.delay()", PAIR),
    "constants of two containers": backoff(
        "self.rows[name], self.all = Backoff(False), [Backoff()]\nreturn self.rows[name].delay()"
    ),
    "an object that is moved": backoff("self.a = self.b\nreturn self.a.delay()", PAIR, mark="  # here"),
    "an object that is replaced": backoff("self.a = Backoff(name)\nreturn self.a.delay()", PAIR, mark="  # here"),
    "a constant that setattr changes": backoff(
        "setattr(self.a, name, 1)\nreturn self.a.delay()", PAIR, mark="  # here"
    ),
    "constants that differ": backoff(
        "self.rows[1] = Backoff(False)\nself.rows[name] = Backoff(True)\nreturn self.rows[now].delay()", mark="  # here"
    ),
}

UPTIME = "def uptime(self):\n    return time.time()"
SERVICE = "class Sweeper:\n    def tick(self):\n        self.machine.app.stamp(0)"
MARKED = "def handler(method):\n    method.is_handler = True\n    return method"
DISPATCH = {
    "by a name": case(members=STAMP + "  # here", step=BY_NAME),
    "through a variable": case(
        members=STAMP + "  # here", step="method = getattr(self.app, name, None)\nreturn method and method(*arguments)"
    ),
    "by a constant": case("self.call('stamp')", members=STAMP + "  # here\ndef call(self, it): getattr(self, it)(0)"),
    "by a suffix": case("getattr(self, name + 'amp')(0)", members=STAMP + "  # here"),
    "by a prefix in a variable": case("it = 'st{}'.format(name)\ngetattr(self, it)(0)", members=STAMP + "  # here"),
    "by another prefix": case("it = 'do_%s' % name\ngetattr(self, it)(0)", members=STAMP),
    "in a class": case("getattr(App, name)(self, 0)", members=STAMP + "  # here"),
    "in the globals": case("globals()[name](self)", f"def stamp(app):\n    app.rows[0] = {CLOCK}"),
    "with methodcaller": case(members=STAMP + "  # here", step="operator.methodcaller(name, *arguments)(self.app)"),
    "with attrgetter": case(members=STAMP + "  # here", step="operator.attrgetter(name)(self.app)(*arguments)"),
    "by a table of names": case(
        members=STAMP + "  # here", top="NAMES = {'s': 'stamp'}", step="getattr(self.app, NAMES[name])(*arguments)"
    ),
    "by a table without it": case(members=STAMP, top="NAMES = {'r': 'run'}", step="getattr(self.app, NAMES[name])()"),
    "by a table of functions": case("self.TABLE[name](self, 0)", members=STAMP + "  # here\nTABLE = {'s': stamp}"),
    "listed": case(members=STAMP + "  # here", step=f"if name in ('run', 'stamp'):\n    {BY_NAME}"),
    "not listed": case(members=STAMP, top="OK = {'run'}", step=f"if name not in OK:\n    return None\n{BY_NAME}"),
    "excluded": case(members=STAMP, step=f"if name in ['stamp']:\n    raise ValueError(name)\n{BY_NAME}"),
    "not marked": case(
        top=MARKED,
        members=STAMP + "\n@handler\ndef put(self): self.rows[0] = 1",
        step="method = getattr(self.app, name)\nif hasattr(method, 'is_handler'):\n    method()",
    ),
    "private": case(members=STAMP.replace("stamp", "_stamp"), step=BY_NAME),
    "only for the service": case(top=SERVICE, members=STAMP, step=BY_NAME),
    "a name that a service uses elsewhere": case(
        top=SERVICE.replace("self.machine.app.stamp(0)", "self.stamp(self.machine, operator.stamp)"),
        members=STAMP + "  # here",
        step=BY_NAME,
    ),
    "with too few parameters": case(members=STAMP, step="getattr(self.app, name)(name, now, *arguments)"),
    "only reading": case(members=UPTIME, step=BY_NAME),
    "of data": case("self.rows[name] = str(getattr(self, name))", members=STAMP),
}


def deck(run, base=""):
    methods = (
        "def __len__(self): return len(self.data)",
        "def __iter__(self): return iter(self.data)",
        "def __getitem__(self, at): return self.data[at]",
        "def __setitem__(self, at, card): self.data[at] = card",
        "def __delitem__(self, at): del self.data[at]",
        "def __contains__(self, card): return card in self.data",
        "def insert(self, at, card): self.data.insert(at, card)",
        "def add(self, card): self.data.append(card)",
        "def discard(self, card): self.data.remove(card)",
    )
    top = helper("Deck", "(self): self.data, self.name = [1, 2], 'a'", *methods, base=base and f"collections.{base}")
    return case(f"deck = Deck()\n{run}", top)


SPECIAL = {
    "shuffled": deck("random.shuffle(deck)  # here\nreturn deck[:2]"),
    "shuffled by a generator": deck("random.Random().shuffle(deck)  # here\nreturn deck.data.pop()"),
    "shuffled with a seed": deck("random.Random(name).shuffle(deck)\nreturn deck[:2]"),
    "shuffled, but only counted": deck("random.shuffle(deck)\nreturn deck.name, len(deck)"),
    "an inherited append": deck("deck.append(time.time())  # here\nreturn name in deck", "abc.MutableSequence"),
    "an inherited update": deck("deck.update(a=time.time())  # here\nreturn deck['a']", "abc.MutableMapping"),
    "an inherited union": deck("deck |= {time.time()}  # here\nreturn list(deck)", "abc.MutableSet"),
    "extended by a set": deck("deck.extend({name, 'b'})  # here\nreturn deck[0]", "abc.MutableSequence"),
    "extended by a set, and sorted": deck("deck.extend({name, 'b'})\nreturn sorted(deck)[0]", "abc.MutableSequence"),
    "iter of a list's subclass": deck("deck.append(time.time())  # here\nreturn list(deck)", "UserList"),
    "len of a list's subclass": case(
        "times = Times()\ntimes.append(time.time())\nreturn len(times)",
        "class Times(list):\n    def __len__(self): return super().__len__()",
    ),
    "setitem": special("setitem", "self.box[name] = 1", f"self.at = {CLOCK}"),
    "delitem": special("delitem", "del self.box[name]", f"self.at = {CLOCK}"),
    "getitem": special("getitem", "return self.box[name]"),
    "contains": special("contains", "return name not in self.box"),
    "add": special("add", "return self.box + 1"),
    "rmul": special("rmul", "return 2 * self.box"),
    "iadd": special("iadd", "self.box += 1", f"self.at = {CLOCK}"),
    "neg": special("neg", "return -self.box"),
    "lt": special("lt", "return self.box >= self.box"),
    "eq": special("eq", "return self.box != name"),
    "bool": special("bool", "if self.box:\n    self.rows[name] = 1"),
    "len": special("len", "return len(self.box)"),
    "float": special("float", "return float(self.box)"),
    "next": special("next", "return next(self.box)"),
    "iter": special("iter", "return [each for each in self.box]", f"yield {CLOCK}"),
    "enter": special("enter", "with self.box as it:\n    return it"),
    "call": special("call", "return self.box()"),
    "str": special("str", "return f'{self.box}'"),
    "lt in a sort": special("lt", "self.rows[name] = sorted([self.box, Box()])"),
    "unused": special("getitem", "print(self.box[name])", "return time.time()"),
    "a subclass of dict": case(
        f"self.box[name] = {CLOCK}",
        "class Box(collections.UserDict):\n    def __setitem__(self, key, it):\n        super().__setitem__(key, it)",
        "self.box = Box()",
    ),
    "a global memo": case(
        "if name not in MEMO:\n    MEMO[name] = name.upper()\nreturn MEMO[name]",
        helper(
            "Table",
            "(self): self.data = {}",
            "def __setitem__(self, key, value): self.data[key] = value",
            "def __getitem__(self, key): return self.data[key]",
            "def __contains__(self, key): return key in self.data",
        )
        + "MEMO = Table()",
    ),
}

ROOF = f"class Roof(Floor):\n    def take(self):\n        return {CLOCK}\n"
BUCKET = helper("Bucket", "(self, clock=time.monotonic): self.clock = clock", "def take(self): return self.clock(){}")
TAGGED = helper("Tags", "(self, tags=[]): self.tags = {}", "def add(self, tag):\n    self.tags.append(tag){}")
TAG = "if name:\n    self.rows[name].add(name)\n    return len(self.rows[name].tags)\nself.rows[name] = Tags()"
CONTAINERS = {
    "a dict": floors("self.rows[name].take()", "self.rows[name] = Floor()"),
    "a list": floors("self.all[0].take()", "self.all.append(Floor())", init="self.all = []"),
    "a defaultdict": floors("self.all[name].take()", "", init="self.all = collections.defaultdict(Floor)"),
    "the initial value": floors("self.all[name].take()", "", init="self.all = {it: Floor() for it in 'ab'}"),
    "a loop": floors("[it.take() for it in self.rows.values()]", "self.rows[name] = Floor()"),
    "two levels": floors(
        "self.rows[name].rows[name].take()", "self.rows[name].rows[name] = Floor()\nself.rows[name] = Floor()"
    ),
    "a dict of lists": floors("self.rows[name][0].take()", "self.rows.setdefault(name, []).append(Floor())"),
    "a heap": floors("self.all[0][1].take()", "heapq.heappush(self.all, (now, Floor()))", init="self.all = []"),
    "sorted first": floors("self.rows[name].take()", "self.rows[name] = Floor()", "return min(self.free)"),
    "a subclass": floors("self.rows[name].take()", "self.rows[name] = Floor() if now == 1 else Roof()", "pass", ROOF),
    "an unused subclass": floors("self.rows[name].take()", "self.rows[name] = Floor()", "pass", ROOF[:-9]),
    "a subclass for the log": floors(
        "self.rows[name].take()", "self.rows[name] = Floor()\nprint(Roof().take())", "pass", ROOF[:-9]
    ),
    "a new object beside a stored subclass": floors("Floor().take()", "self.rows[name] = Roof()", "pass", ROOF[:-9]),
    "a new object of either class": floors("(Floor() if now == 1 else Roof()).take()", "", "pass", ROOF),
    "an unrelated class for the log": floors(
        "self.rows[name].take()", "self.rows[name] = name\nprint(Floor().take())", "return time.time()"
    ),
    "a shared list beside a private one": case(
        "self.rows[name], self.own = Tags(ALL), Tags([])\nself.own.add(name)\nreturn len(self.own.tags)",
        TAGGED.format("tags", "") + "ALL = []",
    ),
    "a table of classes": floors(
        "self.rows[name].take()", "self.rows[name] = KINDS[name]()", "pass", ROOF + "KINDS = {'f': Floor, 'r': Roof}"
    ),
    "a base that is never built": floors(
        "self.rows[name].take()",
        "self.rows[name] = Roof() if now == 1 else Deck()",
        "return time.time()",
        "".join(f"class {it}(Floor):\n    def take(self): pass\n" for it in ("Roof", "Deck")),
    ),
    "unrelated classes": floors(
        "self.rows[name].take()",
        "self.rows[name] = Floor()\nself.rows[now] = Roof()",
        "pass",
        ROOF.replace("Floor", ""),
    ),
    "a stored default": case(TAG, TAGGED.format("tags", "  # here")),
    "a replaced default": case(TAG, TAGGED.format("tags or []", "")),
    "a default of the class": case(
        TAG,
        TAGGED.format("[]", "").replace("class Tags():", "class Base:\n    tags = []")
        + helper("Tags", "(self): super().__init__()", base="Base"),
    ),
    "a copied default": case(TAG, TAGGED.format("list(tags)", "")),
}

OF_PLUGINS = {
    "a table of bound methods": case(
        "self.table[name](0)", init="self.table = {'s': self.stamp}", members=STAMP + "  # here"
    ),
    "a stored clock": case(
        "if name:\n    return self.rows[name].take()\nself.rows[name] = Bucket()", BUCKET.format("  # here")
    ),
    "a replaced clock": case(
        "if name:\n    return self.rows[name].take()\nself.rows[name] = Bucket(lambda: now)", BUCKET.format("")
    ),
}
SETSTATE = "def __setstate__(self, state):\n    vars(self).update(state)\n    self.at = time.time()"
OF_TYPED_CLASSES = {
    "__setstate__": case(init="self.at = 0", members=SETSTATE + "  # here"),
    "__setstate__ of what isn't saved": case(members=SETSTATE + "\ndef __getstate__(self): return {'rows': self.rows}"),
}
BOTH = FALSE_REFUSALS | DISPATCH | SPECIAL | CONTAINERS


def rows(machine, cases, kind):
    for name, (core, step) in cases.items():
        mark = pytest.mark.gate if kind == "plugin" else pytest.mark.full
        yield pytest.param(machine.format(step), core, id=f"{kind}: {name}", marks=mark)


@pytest.mark.parametrize(
    ("app", "core"), [*rows(PLUGIN, BOTH | OF_PLUGINS, "plugin"), *rows(TYPED, BOTH | OF_TYPED_CLASSES, "typed")]
)
def test_the_check_finds_exactly_the_marked_line(load, app, core):
    main = load({"app.py": app, "core.py": core})
    findings = findings_in_plugin(main()) if hasattr(main, "apply") else findings_in_class(main).faults
    lines = [number for number, line in enumerate(core.splitlines(), 1) if line.endswith("# here")]
    assert [each.site.line for each in findings] == lines, [f"{each.site} {each.text}" for each in findings]


def test_only_a_service_of_this_machine_hides_a_handler(load):
    core, step = case(members=STAMP, step=BY_NAME)
    files = {"core.py": core, "app.py": PLUGIN.format(step), "sweeper.py": SERVICE}
    machine = load(files | {"plug.py": "from app import MAIN\nfrom sweeper import Sweeper"})()
    importlib.import_module("sweeper")
    assert [each.site.title for each in findings_in_plugin(machine)] == ["App.stamp"]

    importlib.import_module("plug")
    assert findings_in_plugin(machine) == []

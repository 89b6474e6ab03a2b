"""When a changed variable outside the state is reported, and what the comparison must not do."""

import importlib
import sys
import warnings
from datetime import timedelta

import pytest
from twisted.logger import formatEvent

from tests.support.counting_calls import assert_within, counted, is_in
from tests.support.projects import bank, in_asyncio
from txraft.testing import InMemory
from txraft.typed.lint import variables
from txraft.typed.lint.variables import Variables, variables_of

COUNTING = bank("self.total = next(ids)  # deterministic", "import itertools\nids = itertools.count(1)")
"""The comment satisfies the source check. It doesn't silence the warning, because its line doesn't bind `ids`."""
FORGETS = "bank.py:3: ids has changed, but isn't part of the state, so a restart forgets the change; declare it as an"


@pytest.fixture
def load(project):
    return lambda source, **files: project.load("bank:Bank", {"bank.py": source, **files})


@pytest.fixture
def recwarn(recwarn):
    """pytest's fixture resets the filters, so it would record the unclosed sockets that earlier tests have left."""
    warnings.simplefilter("ignore", ResourceWarning)
    return recwarn


def module_of(machine):
    return machine.add.__globals__


def unjudged(machine):
    """Return a cluster that watches all variables, as if the source check had seen none of their changes."""
    cluster = InMemory(machine)
    variables_of(machine).judged.clear()
    return cluster


# -- InMemory


def test_a_variable_is_reported_once_even_by_several_clusters(load, recwarn):
    machine = load(COUNTING)
    assert [InMemory(machine).connect().add(0) for _ in range(3)] == [1, 2, 3]
    [warning] = recwarn.list
    assert warning.category is RuntimeWarning
    assert str(warning.message).startswith(FORGETS)


@pytest.mark.parametrize(("action", "count"), [("error", 1), ("ignore", 0)])
def test_the_warning_is_never_an_error_and_can_be_filtered(load, action, count):
    client = InMemory(load(COUNTING)).connect()
    with warnings.catch_warnings(record=True, action=action) as shown:
        assert client.add(0) == 1
    assert len(shown) == count


def test_a_test_may_patch_what_the_commands_read(load, recwarn):
    machine = load(bank("self.total += FEES['a'] + RATE", "FEES = {'a': 1}\nRATE = 10"))
    client = InMemory(machine).connect()
    assert client.add(0) == 11
    module_of(machine)["FEES"]["a"], module_of(machine)["RATE"] = 2, 20
    assert client.add(0) == 33
    assert recwarn.list == []


@pytest.mark.parametrize("make_spy", [lambda calls: calls.append, lambda calls: lambda each: calls.append(each)])
def test_a_test_may_replace_a_function_with_a_spy(load, recwarn, make_spy):
    machine, calls = load(bank("audit(amount)", "def audit(amount): pass")), []
    module_of(machine)["audit"] = make_spy(calls)
    InMemory(machine).connect().add(5)
    assert (calls, recwarn.list) == ([5], [])


def test_a_timer_and_a_part_are_watched_too(load):
    part = """
    from datetime import timedelta
    fired = []
    class Bell(Machine):
        has_rung: bool
        def wake_at(self): return None if self.has_rung else timedelta(seconds=5)
        def wake(self):
            self.has_rung = True
            fired.append(1)
    """
    cluster = unjudged(load(bank(top=part) + "    bell: Bell"))
    with pytest.warns(RuntimeWarning, match="fired has changed"):
        cluster.pass_time(timedelta(seconds=5))


MEMO = "if n not in memo:\n        memo[n] = n * n\n    return memo[n]"
HARMLESS = {
    "a statistic": ("calls['add'] += 1", "import collections\ncalls = collections.Counter()"),
    "a global number": ("global calls; calls += 1", "calls = 0"),
    "a class's number": ("Stats.calls += 1", "class Stats:\n    calls = 0"),
    "an object's number": ("stats.calls += 1", "class Stats:\n    def __init__(self): self.calls = 0\nstats = Stats()"),
    "another module's list": ("calls.append(1)", "from helpers import calls"),
    "warn once": ("global warned\nif not warned:\n    warned = True\n    print('old')", "warned = False"),
    "a memo": ("self.total = square(amount)", f"memo = {{}}\ndef square(n):\n    {MEMO}"),
    "a memo in a default": ("self.total = square(amount)", f"def square(n, memo={{}}):\n    {MEMO}"),
    "a memo in a decorator": (
        "self.total = square(amount)",
        "def cached(f):\n    memo = {}\n    def lookup(n):\n        if n not in memo: memo[n] = f(n)\n"
        "        return memo[n]\n    return lookup\n@cached\ndef square(n): return n * n",
    ),
}


@pytest.mark.parametrize(("body", "top"), HARMLESS.values(), ids=HARMLESS)
@pytest.mark.parametrize(("start", "count"), [(InMemory, 0), (unjudged, 1)])
def test_a_change_that_the_source_check_accepts_is_not_reported(load, recwarn, body, top, start, count):
    start(load(bank(body, top), **{"helpers.py": "calls = []"})).connect().add(3)
    assert len(recwarn) == count


def test_a_change_that_the_source_check_misses_is_reported_beside_a_statistic_of_that_name(load, recwarn):
    body = "calls.append(1)\noperator.iadd(helpers.calls, [1])\nself.total = len(helpers.calls)"
    InMemory(load(bank(body, "import helpers, operator\ncalls = []"), **{"helpers.py": "calls = []"})).connect().add(3)
    assert [str(each.message).partition(" has changed")[0] for each in recwarn] == ["helpers.py:1: calls"]


COUNTER = "def counter():\n    calls = []\n    return lambda: len(operator.iadd(calls, [1]))\nit, calls = counter(), []"
BESIDE_A_STATISTIC = {
    "a key": ("it['calls'] += 1\nself.total = len(operator.iadd(it['ids'], [1]))", "it = {'calls': 0, 'ids': []}"),
    "a closure's variable of that name": ("calls.append(1)\nself.total = it()", COUNTER),
}


@pytest.mark.parametrize(("body", "top"), BESIDE_A_STATISTIC.values(), ids=BESIDE_A_STATISTIC)
def test_a_statistic_does_not_hide_a_change_on_which_the_state_depends(load, recwarn, body, top):
    InMemory(load(bank(body, f"import operator\n{top}"))).connect().add(3)
    assert [str(each.message).split()[1] for each in recwarn] == ["it"]


BOX = "class Box:\n    __slots__ = 'n', '__dict__'\nit = Box()"
LATE_CHANGES = {
    "number": ("it = 1000", "global it; it += 1"),
    "count": ("it = itertools.count(1000)", "next(it)"),
    "Random": ("it = random.Random(1)", "it.random()"),
    "large dict grows": ("it = dict.fromkeys(range(9999))", "it[-1] = 1"),
    "value in a table": ("it = {n: [n] for n in range(9999)}", "it[20][0] = -1"),
    "last compared value": ("it = dict.fromkeys(range(9999))", "it[48] = 1"),
    "key": ("it = {'a': 1}", "it['b'] = it.pop('a')"),
    "item moves": ("it = [1, 2], [3]", "it[1].insert(0, it[0].pop())"),
    "set": ("it = {1}", "it.add(it.pop() + 1)"),
    "Counter": ("it = collections.Counter('a')", "it['a'] += 1"),
    "slot": (f"{BOX}\nit.n = 1", "it.n += 1"),
    "empty slot": (BOX, "it.n = 1"),
    "attribute": (f"{BOX}\nit.m = 1", "it.m += 1"),
    "new attribute": (BOX, "it.m = 1"),
    "replaced attributes": (BOX, "it.__dict__ = {'m': 1}"),
    "new class attribute": (BOX, "Box.it = 1"),
    "classmethod's default": ("class Box:\n    @classmethod\n    def it(cls, all=[]): all.append(1)", "Box.it()"),
    "property's default": ("class Box:\n    @property\n    def it(self, all=[]): all.append(1)", "Box().it"),
}


@pytest.mark.parametrize(("top", "change"), LATE_CHANGES.values(), ids=LATE_CHANGES)
def test_a_single_change_in_a_late_command_is_reported_immediately(load, recwarn, top, change):
    client = unjudged(load(bank(f"if amount: {change}", f"import collections, itertools, random\n{top}"))).connect()
    for _ in range(20):
        client.add(0)
    assert recwarn.list == []
    client.add(1)
    assert ["it has changed" in str(each.message) for each in recwarn] == [True]


def test_a_command_is_not_blamed_for_an_earlier_patch(load, recwarn):
    machine = load(bank("seen.extend(FEES[:amount])", "FEES = [1]\nseen = []"))
    client = unjudged(machine).connect()
    client.add(0)
    module_of(machine)["FEES"][0] = 2
    client.add(1)
    assert ["seen has changed" in str(each.message) for each in recwarn] == [True]


RECORD = """
@dataclasses.dataclass
class Record{0}:
    tags: list[str] = dataclasses.field(default_factory=list)
    price: int = 0
    @property
    def double(self): return self.price * 2
    @classmethod
    def make(cls): return cls()
"""


def test_constants_cost_few_calls_for_each_command_even_in_a_new_cluster(load):
    tables = [f"TABLE{n} = {{n: [n, str(n)] for n in range(500)}}" for n in range(6)]
    top = "\n".join(["import dataclasses", *tables, *map(RECORD.format, range(15)), "calls = 0  # deterministic"])
    names = [*(f"TABLE{n}" for n in range(6)), *(f"Record{n}" for n in range(15))]
    machine = load(bank(f"global calls\ncalls += 1\n{', '.join(names)}", top))
    for _ in range(3):
        client = InMemory(machine).connect()
        with counted(lambda frame: is_in(frame, variables.__name__)) as calls:
            client.add(0)
    assert_within([calls[True]], [21])


# -- which variables count


@pytest.fixture
def reported(load, recwarn):
    """Return a function that runs a command once, and returns the place and the name in each warning."""

    def run(body, top, **files):
        machine = load(bank(body, top), **{f"{name.replace('__', '/')}.py": text for name, text in files.items()})
        unjudged(machine).connect().add(1)
        return [str(each.message).partition(" has changed")[0] for each in recwarn]

    return run


LOG = "import logging\nclass Log(logging.Logger): ...\nlog = Log('a')"
HOOKS = """
import string
class Schema(string.Template):
    {}
# This is how marshmallow gives each subclass a table, which grows when it is read.
Schema.load = eval("lambda: Schema._hooks.setdefault('load', [])", dict(Schema=Schema))
exec("Schema._hooks = dict()")
"""
BAG = "class Bag:\n    def __init__(self): self.{0} = []\n    def add(self): self.{0}.append(1)\nbag = Bag()"
PRIVATE = {
    "library's attribute": ("log.debug('a')", LOG, []),
    "library's attribute and a global namesake": ("log.debug(_cache)", f"{LOG}\n_cache = 1", []),
    "library's class attribute": ("Schema.load()", HOOKS.format("pass"), []),
    "mentioned": ("log._cache[1] = True", LOG, ["bank.py:4: log"]),
    "mentioned in a string": ("getattr(log, '_cache')[1] = True", LOG, ["bank.py:4: log"]),
    "mentioned in the class body": ("Schema.load()", HOOKS.format("_hooks: dict = {}"), ["bank.py:5: Schema._hooks"]),
    "mentioned in a method": ("bag.add()", BAG.format("_all"), ["bank.py:5: bag"]),
    "computed, without a library": ("setattr(bag, '_' + str(self.version), 1)", BAG.format("all"), ["bank.py:5: bag"]),
    "mangled": ("bag.add()", BAG.format("__all"), ["bank.py:5: bag"]),
    "mangled in the class body": (
        "Bag.add()",
        "class Bag:\n    __all = []\n    def add(): Bag.__all.append(1)",
        ["bank.py:3: Bag.__all"],
    ),
    "mangled and silenced": (
        "Bag.add()",
        "class Bag:\n    __all = []  # deterministic\n    def add(): Bag.__all.append(1)",
        [],
    ),
    "added to the class": ("Bank._n = 1", "", ["bank.py:3: Bank._n"]),
    "leads to a function": (
        "bag.run()",
        "seen = []\nclass Bag:\n    def run(self): self._run()\nbag = Bag()\nbag._run = lambda: seen.append(1)",
        ["bank.py:2: seen"],
    ),
}


@pytest.mark.parametrize(("body", "top", "expected"), PRIVATE.values(), ids=PRIVATE)
def test_a_private_attribute_counts_only_if_the_users_code_mentions_it(reported, body, top, expected):
    assert reported(body, top) == expected


USES = {
    "seen.append(1)": True,
    "global seen; seen = [1]": True,
    "(lambda: seen.append(1))()": True,
    "[seen.append(n) for n in [1]]": True,
    "any(seen.append(n) for n in [1])": True,
    "class Inner: seen.append(1)": True,
    "def inner():\n    class Inner: seen.append(1)\ninner()": True,
    "this.seen.append(1)": True,
    "self.seen": False,
    "amount.seen": False,
    "self.bank.seen": False,
    "this.RATE, amount.seen": False,
    "from math import seen": False,
    "helpers.seen += [1]": True,
    "helpers.seen = [1]": True,
    "h.seen.append(1)": True,
    "each = h; each.seen.append(1)": True,
    "for each in [helpers]: each.seen.append(1)": True,
    "import helpers as local; local.seen.append(1)": True,
    "import helpers as local; (lambda: local.seen.append(1))()": True,
    "from helpers import RATE, seen; seen.append(1)": True,
    "shop.parts.seen.append(1)": True,
    "each = shop.parts; each.seen.append(1)": True,
    "import shop; shop.parts.seen.append(1)": True,
    "import shop.parts; shop.parts.seen.append(1)": True,
    "from shop import parts; parts.seen.append(1)": True,
    "from shop.parts import seen; seen.append(1)": True,
    "helpers.RATE, amount.seen": False,
    "shop.parts.RATE, amount.seen": False,
    "from helpers import RATE; amount.seen": False,
    "import helpers; helpers.RATE, self.seen, self.part.seen": False,
}
if sys.version_info >= (3, 12):
    USES["class Inner:\n    type Alias = seen.append(1)"] = True
if sys.version_info >= (3, 15):
    USES["later.seen.append(1)"] = True


@pytest.mark.gate
@pytest.mark.parametrize(("body", "is_used"), USES.items())
def test_a_modules_variable_is_watched_only_if_the_code_uses_it(load, body, is_used):
    variable = "RATE = 1\nseen = []\n"
    lazy = "lazy import later" if "later" in body else ""
    top = f"import helpers, helpers as h, shop.parts, bank as this\n{variable}{lazy}"
    files = dict.fromkeys(["helpers.py", "later.py", "shop/parts.py"], variable) | {"shop/__init__.py": ""}
    machine = load(bank(body, top), **files)
    importlib.import_module("later")
    watched = [owner for owner, names in Variables(machine).summaries().items() if "seen" in names]
    assert len(watched) == is_used


SILENCED = "calls = []  # deterministic"
STARS = {
    "silenced": ("calls.append(1)", "", SILENCED, []),
    "not silenced": ("calls.append(1)", "", "calls = []", ["helpers.py:1: calls"]),
    "used in both modules": ("add(); calls", "", "calls = []\ndef add(): calls.append(1)", ["helpers.py:1: calls"]),
    "rebound, silenced": ("global calls; calls = [1]", "", SILENCED, []),
    "rebound, silenced here": ("global calls; calls = [1]  # deterministic", "", "calls = []", []),
    "rebound, not silenced": ("global calls; calls = [1]", "", "calls = []", ["helpers.py:1: calls"]),
    "declared again": ("calls.append(1)", "if True: calls = []", SILENCED, ["bank.py:3: calls"]),
    "defined again": ("calls.n = 1", "def calls(): ...", SILENCED, ["bank.py:3: calls holds data that"]),
    "in a cycle": ("calls.append(1)", "", "from other import *\nfrom bank import *", ["other.py:1: calls"]),
    "not from there": ("calls.append(1)", "for calls in [[]]: pass", "", ["bank.py:3: calls"]),
    "through two modules": ("calls.append(1)", "", "from shop.parts import *", []),
    "relative": ("calls.append(1)", "", "from shop.all import *", []),
    "renamed on the way": ("more.append(1)", "", "from shop.parts import calls as more", []),
    "library's": ("path_importer_cache[__file__] = None", "", "from sys import *", []),
}


@pytest.mark.parametrize(("body", "top", "helpers", "expected"), STARS.values(), ids=STARS)
def test_a_star_import_leads_to_the_declaration(reported, body, top, helpers, expected):
    files = {"helpers": helpers, "other": "calls = []", "shop__parts": SILENCED, "shop__all": "from .parts import *"}
    assert reported(body, f"from helpers import *\n{top}", **files) == expected


# -- the comparison


def test_no_code_of_the_user_runs_and_no_iterator_advances(load):
    trap = """
    import collections, itertools
    ran = []
    def spy(*_): ran.append(1)
    NAMES = "__repr__ __eq__ __ne__ __hash__ __len__ __iter__ __next__ __bool__ __getattribute__ __getitem__ items"
    SPIES = dict.fromkeys(NAMES.split(), spy) | dict.fromkeys(["__class__", "__dict__", "func", "size"], property(spy))
    bases = object, list, dict, set, str, int, tuple, collections.deque, collections.OrderedDict
    traps = [type("Trap", (base,), SPIES)() for base in bases]
    number = type("Number", (), {"__repr__": spy, "__int__": spy})()
    traps += [iter(type("Items", (), {"__getitem__": spy, "__len__": spy})()), itertools.count(number)]
    traps.append(type("Holder", (), {})())
    traps[-1].__dict__ = type("Space", (dict,), dict.fromkeys(["get", "keys", "__len__"], spy))(a=1)
    ids = [itertools.count(), iter([0]), (n for n in [0]), itertools.cycle([0])]
    """
    machine = load(bank("traps, ids", trap))
    space, watch = module_of(machine), Variables(machine)
    space["ran"].clear()
    before = watch.summaries()
    assert watch.changes(before) == []
    space["traps"][0] = type(space["traps"][0])()
    assert ["traps has changed" in each for each in watch.changes(before)] == [True]
    assert space["ran"] == []
    assert [*map(next, space["ids"])] == [0] * 4


def test_a_variable_that_the_machine_does_not_use_is_left_alone(load):
    machine = load(bank(top="requests = []\ndef handle(): requests.append(1)"))
    before = (watch := Variables(machine)).summaries()
    module_of(machine)["handle"]()
    assert watch.changes(before) == []


def test_a_variable_that_cannot_be_read_does_not_hide_the_others(load):
    top = "class Odd: ...\nodd = Odd()\nvars(odd)[5] = 1\nseen = []"
    with pytest.warns(RuntimeWarning, match="seen has changed"):
        unjudged(load(bank("seen.append(bool(odd))", top))).connect().add(0)


@pytest.mark.parametrize("item", ["n", "[n, {n: str(n)}]"])
def test_the_work_does_not_grow_with_a_constant_table(load, item):
    def work(size):
        watch = Variables(load(bank("TABLE", f"TABLE = {{n: {item} for n in range({size})}}")))
        watch.summaries(1)  # Summaries with the same limit would be reused.
        with counted(lambda frame: "all") as calls:
            summary = watch.summaries()["bank"]["TABLE"]
        assert len(summary) <= variables.MAX_VALUES
        return calls["all"]

    assert work(50_000) == work(5_000)


def test_the_work_does_not_grow_with_an_enum(load):
    def work(size):
        watch = Variables(
            load(bank("Code", f"import enum\nCode = enum.Enum('Code', [f'A{{n}}' for n in range({size})])"))
        )
        with counted(lambda frame: "all") as calls:
            watch.summaries(1)
            calls.clear()
            watch.summaries()
        return calls["all"]

    assert work(500) == work(5)


# -- a server


def warnings_in(logged):
    return [text for text in map(formatEvent, logged) if "has changed, but" in text]


@pytest.mark.gate
@in_asyncio
async def test_a_server_warns_once_and_before_the_snapshot(project, load, logged):
    machine = load(COUNTING)
    async with project.serving(machine, check_percent=0) as server:
        await server.call(machine.add, 0)
        assert warnings_in(logged) == []
        server.node.take_snapshot()
        assert [each[: len(FORGETS)] for each in warnings_in(logged)] == [FORGETS]
        await server.call(machine.add, 0)
    assert len(warnings_in(logged)) == 1


@pytest.mark.gate
@in_asyncio
async def test_a_server_does_not_warn_about_a_statistic(project, load, logged):
    machine = load(bank(*HARMLESS["a global number"]))
    async with project.serving(machine, check_percent=0) as server:
        await server.call(machine.add, 0)
        server.node.take_snapshot()
    assert (module_of(machine)["calls"], warnings_in(logged)) == (1, [])


@pytest.mark.gate
@in_asyncio
async def test_a_server_compares_its_stop_with_its_start(project, load, logged):
    machine = load(COUNTING)
    async with project.serving(machine, check_percent=0) as server:
        await server.call(machine.read)
    # After this restart, there is neither a check nor a snapshot.
    async with project.serving(machine, check_percent=0):
        next(module_of(machine)["ids"])
    assert len(warnings_in(logged)) == 1


@pytest.mark.gate
@in_asyncio
async def test_a_program_may_set_a_variable_before_it_serves(project, load, logged):
    machine = load(bank("self.total += FEES['a']", "FEES = {}"))
    InMemory(machine)
    module_of(machine)["FEES"]["a"] = 1
    async with project.serving(machine) as server:
        assert await server.call(machine.add, 0) == 1
    assert warnings_in(logged) == []


@pytest.mark.gate
@in_asyncio
async def test_a_failing_comparison_does_not_affect_the_server(project, load, monkeypatch):
    monkeypatch.setattr(variables, "declaration_of", lambda *_: 1 / 0)
    machine = load(COUNTING)
    async with project.serving(machine) as server:
        assert await server.call(machine.add, 0) == 1
    assert server.node.failure is None
    assert list((project.data_dir / "snapshots").glob("*.snapshot"))

"""Each rule of the source check, with the idioms that it must accept. `# here` marks the line of the only finding."""

import re
import textwrap

import pytest

HEAD = """
import collections, contextlib, copy, functools, heapq, itertools, json, logging, os, random, secrets, time, uuid
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import ClassVar, NamedTuple
import attrs
import txraft
from txraft import Machine, command, keep_changes, query, migration, on_leader
from txraft.parts import Database, Jobs, Locks, on_failed
log = logging.getLogger(__name__)
"""
TYPED = """
class MAIN(Machine):
    n: int
    names: list[str]
    tags: set[str]
    cents: dict[str, int]
{members}
    @command
    def step(self, name: str, amount: int):
{step}
"""
PLUGIN = """
class MAIN:
    def __init__(self):
        self.cents, self.calls, self.tags = {{}}, 0, set()
    def query(self, request):
        return self.cents.get(request)
    def snapshot(self):
        return [json.dumps([self.cents, sorted(self.tags)]).encode()]
    def restore(self, chunks):
        self.cents, self.tags = json.loads(chunks[0])
    def apply(self, first_index, commands, time_ms):
        return [self.step(*each.split()) for each in commands]
{members}
    def step(self, name, amount):
{step}
"""


def case(step, told=None, top="", members="", helpers="", frame=TYPED):
    parts = {"members": textwrap.indent(members, " " * 4), "step": textwrap.indent(step, " " * 8)}
    return {"app.py": HEAD + top + frame.format(**parts), "helpers.py": HEAD + helpers}, told


def plugin(*arguments, **more):
    return case(*arguments, **more, frame=PLUGIN)


STAMPED = """
@dataclass
class Note:
    at: float | None = None
    def __post_init__(self):
        if self.at is None:
            self.at = time.time(){}"""
ORDER = "@dataclass\nclass Order:\n    id: float = field(default_factory=draw)"
FALLBACK = "def stamp(now=None):\n    return now or datetime.now(){}"
TRACED = """
def traced(method):
    @functools.wraps(method)
    def wrapper(*arguments, **keywords):
        if not os.getenv("TRACE"):
            return method(*arguments, **keywords)
        began = time.monotonic()
        result = method(*arguments, **keywords)
        log.info("%s", time.monotonic() - began)
        return result
    return wrapper
"""
ATOMIC = """
@contextlib.contextmanager
def atomic(self):
    saved = dict(self.cents)
    try:
        yield
    except Exception:
        self.cents = saved
        raise
"""
LRU = """
class Cache:
    def __init__(self):
        self.items = {}
    def get(self, key):
        return self.items.get(key)
    def put(self, key, value):
        self.items[key] = value
CACHE = Cache()
"""
CHECK = "if amount < 0:\n    raise ValueError"
DEBIT = "self.cents[name] -= amount\n"

CASES = {
    # -- clocks, random numbers and the environment
    "a clock": case("self.n = time.time()  # here", "MAIN.step uses time.time, .*; use self.now"),
    "a clock in a result": case("return {'at': datetime.now()}  # here", "uses datetime.datetime.now"),
    "a clock in a decision": case("if time.time() > amount:  # here\n    return\nself.n += 1", "uses time.time"),
    "a clock before a raise": case("if time.time() > amount:  # here\n    raise ValueError", "uses time.time"),
    "a clock as a key": case("self.cents[time.ctime()] = 1  # here", "uses time.ctime"),
    "a clock through an alias": case("self.cents = cents = {}\ncents[name] = time.time()  # here", "uses time.time"),
    "a clock in a job": case("self.mails.put(str(time.time()))  # here", "uses time", members="mails: Jobs[str]"),
    "a clock in a timer": case("pass", "MAIN.wake uses", members="def wake(self):\n    self.n = time.time()  # here"),
    "a clock in a hook": case(
        "pass",
        "MAIN.failed uses",
        members="mails: Jobs[str]\n@on_failed('mails')\ndef failed(self, job):\n    self.n = time.time()  # here",
    ),
    "a clock in a query": case("pass", members="@query\ndef read(self):\n    return time.time() - self.n"),
    "a clock beside a result": case("result, took = (amount, time.time())\nlog.info(took)\nreturn result"),
    "a clock in one entry of a dict": case(
        "event = {'n': amount, 'at': time.time()}\nlog.info(event)\nself.n = event['n']"
    ),
    "a clock in the initial state": case("self.n += 1", members="def __init__(self):\n    self.n = int(time.time())"),
    "a formatted time": case("return time.strftime('%Y', time.gmtime(amount))"),
    "a local import": case(
        "import helpers\nself.n = helpers.draw()",
        "draw uses random.random",
        helpers="def draw():\n    return random.random()  # here",
    ),
    "a local import of Python": case("from uuid import uuid4\nreturn uuid4()  # here", "uses uuid.uuid4"),
    "a base constructor": case(
        "return Order().id",
        "Base.__init__ uses uuid.uuid4",
        "class Base:\n    def __init__(self):\n        self.id = uuid.uuid4()  # here\nclass Order(Base):\n"
        "    def __init__(self):\n        super().__init__()",
    ),
    "a default factory of attrs": case(
        "return Order()",
        "Order.id uses uuid",
        "@attrs.define\nclass Order:\n    id: uuid.UUID = attrs.Factory(uuid.uuid4)  # here",
    ),
    "a factory of the user's": case(
        "return Order()", "draw uses random", "def draw():\n    return random.random()  # here\n" + ORDER
    ),
    "a factory that isn't needed": case(
        "return Order(amount)", top="def draw():\n    return random.random()\n" + ORDER
    ),
    "a post-init": case("return Note()", "Note.__post_init__ uses time.time", STAMPED.format("  # here")),
    "a post-init with its value": case("return Note(at=amount)", top=STAMPED.format("")),
    "an omitted fallback": case("return stamp()", "stamp uses datetime", FALLBACK.format("  # here")),
    "an unused fallback": case("return stamp(self.now)", top=FALLBACK.format("")),
    "a command's fallback": case(
        "pass",
        "uses time.time",
        members="@command\ndef mark(self, at: float | None = None):\n    self.n = at or time.time()  # here",
    ),
    "a shuffle": case("random.shuffle(self.names)  # here", "uses random.shuffle"),
    "a random sort key": case("self.names.sort(key=lambda _: random.random())  # here", "uses random.random"),
    "a generator without a seed": case("return random.Random().random()  # here", r"uses random.Random\(\)"),
    "a generator with a seed": case("return random.Random(0).random() + random.Random(name).random()"),
    "a seeded module": case("random.seed(amount)\nreturn random.random()"),
    "a setter": case(
        "self.stamp = 1",
        "MAIN.stamp uses time.time",
        members="@property\ndef stamp(self): ...\n@stamp.setter\ndef stamp(self, _):\n    self.n = time.time()  # here",
    ),
    "setattr": case("setattr(self, 'n', time.time())  # here", "uses time.time"),
    "a partial clock": case("now = functools.partial(time.time)\nreturn now()  # here", "uses time.time"),
    "a generator's shuffle": case("random.Random().shuffle(self.names)  # here", "uses random.Random"),
    "an assertion": case("assert time.time() < amount  # here", "uses time.time"),
    "a closure": case(
        "at = 0\ndef mark():\n    nonlocal at\n    at = time.time()  # here\nmark()\nreturn at", "uses time"
    ),
    "a secret": case("return secrets.token_hex()  # here", "let the caller make the secret"),
    "a hash": case("return hash(name)  # here", "use zlib.crc32"),
    "a hash of a number": case("return hash((amount, 1))"),
    "the environment": case("return os.environ['FEE']  # here", "uses os.environ"),
    "optional tracing": case(
        "self.add(amount)",
        top=TRACED,
        members="@traced\ndef add(self, amount):\n    self.n += amount\n    return self.n",
    ),
    "a clock under a decorator": case(
        "self.add()", "MAIN.add uses", TRACED, "@traced\ndef add(self):\n    self.n = time.time()  # here"
    ),
    "a slow path that only logs": case(
        "began = time.time()\nself.n += 1\nif time.time() - began < 1:\n    return self.n\nlog.info('slow')\n"
        "return self.n"
    ),
    # -- constants
    "a constant": case(
        "return FEE", "FEE comes from os.getenv at import time, .* add a command", "FEE = os.getenv('FEE')  # here"
    ),
    "a constant in a branch": case(
        "return FEE", "FEE comes from", "FEE = 1\nif os.getenv('FEE'):\n    FEE = 2  # here"
    ),
    "a constant of a function": case(
        "return helpers.FEE",
        "FEE comes from",
        "import helpers",
        helpers="def read(name):\n    return os.getenv(name)\nFEE = read('FEE')  # here",
    ),
    "a constant by a star": case(
        "return FEE", "FEE comes from", "from helpers import *", helpers="FEE = os.getenv('FEE')  # here"
    ),
    "a parameter's default": case(
        "return stamp()", "default for now comes from", "def stamp(now=time.time()):  # here\n    return now"
    ),
    "pydantic's settings": case(
        "return SETTINGS.fee",
        "SETTINGS comes from the environment",
        "class BaseSettings:\n    def __init__(self):\n        self.fee = 1\nSETTINGS = BaseSettings()  # here",
    ),
    "a constant for logs": case("if DEBUG:\n    print(name)\nself.n += 1", top="DEBUG = os.getenv('DEBUG')"),
    "a constant of a script": case("return FEE", top="FEE = 1\nif __name__ == '__main__':\n    FEE = os.getenv('FEE')"),
    "another entry of the settings": case(
        "return CONFIG['fee']", top="CONFIG = {'fee': 1}\nCONFIG['host'] = os.getenv('HOST')"
    ),
    # -- sets
    "pop": case("return self.tags.pop()  # here", "the order of the set `self.tags`, .*; use sorted"),
    "a first item": case("return list(self.tags)[0]  # here", "order of the set"),
    "a stored list": case("self.names = [each.upper() for each in self.tags]  # here", "order of the set"),
    "a stored text": case("self.names.append(','.join(self.tags))  # here", "order of the set"),
    "a loop that appends": case(
        "for each in self.tags:  # here\n    self.add(each)",
        "order of",
        members="def add(self, name):\n    self.names.append(name)",
    ),
    "a loop that stops": case(
        "for each in self.tags:  # here\n    if each not in self.cents:\n        return each", "order of"
    ),
    "a numbering": case("for at, each in enumerate(self.tags):  # here\n    self.cents[each] = at", "order of"),
    "the first items": case("return list(itertools.islice(self.tags, 2))  # here", "order of"),
    "a random choice": case("return self.random.choice(list(self.tags))  # here", "order of"),
    "a returned list": case("return list(self.tags)"),
    "a list for each item": case(
        "for each in self.tags:\n    self.inboxes[each].append(name + each)", members="inboxes: dict[str, list[str]]"
    ),
    "a new list in each round": case(
        "for each in self.tags:\n    row = []\n    row.append(each)\n    self.rows[each] = row",
        members="rows: dict[str, list[str]]",
    ),
    "a sum in a loop": case(
        "total = 0\nfor each in self.tags:\n    total += self.cents[each]\nself.names.append(str(total))"
    ),
    "a search for one item": case("for each in self.tags:\n    if each.lower() == name:\n        return each"),
    "the only item": case("if len(self.tags) == 1:\n    return next(iter(self.tags))"),
    "a state that is sorted next": case("self.names = list(self.tags)\nself.names.sort()"),
    "a list that is sorted next": case(
        "found = []\nfor each in self.tags:\n    found.append(each)\nself.names = sorted(found)"
    ),
    "a new set of numbers": case("self.n = (set(range(9)) - {amount}).pop()"),
    "a set that is converted": case(
        "found = self.tags\nif isinstance(found, set):\n    found = sorted(found)\nself.names = list(found)"
    ),
    # -- variables, caches and queries
    "a global": case(
        "global LAST\nLAST += 1  # here\nreturn LAST", "changes LAST, .* stop no server .* Then declare it", "LAST = 0"
    ),
    "a class's number": case(
        "type(self).count += 1  # here\nreturn self.count", "changes MAIN.count", members="count: ClassVar[int] = 0"
    ),
    "a variable that a query reads": case(
        "SEEN[name] = amount  # here",
        "changes SEEN",
        "SEEN = {}",
        "@query\ndef read(self, name: str):\n    return SEEN.get(name)",
    ),
    "a variable of marks": case(
        "if name in SEEN:\n    return\nSEEN[name] = True  # here\nself.n += 1", "changes SEEN", "SEEN = {}"
    ),
    "a variable of numbers": case(
        "if name not in IDS:\n    IDS[name] = len(IDS)  # here\nreturn IDS[name]", "changes IDS", "IDS = {}"
    ),
    "a variable of first values": case("return FIRST.setdefault(name, amount)  # here", "changes FIRST", "FIRST = {}"),
    "a counter's method": case("return draw()  # here", "changes draw", "draw = itertools.count().__next__"),
    "a pool": case("return POOL.pop()  # here", "changes POOL", "POOL = [1, 2]"),
    "a module's generator": case("return RNG.random()  # here", "changes RNG", "RNG = random.Random(1)"),
    "a mutable default": case(
        "return add(name)",
        "changes add's default for seen",
        "def add(name, seen=[]):\n    seen.append(name)  # here\n    return len(seen)",
    ),
    "a reseeded generator": case("RNG.seed(amount)\nreturn RNG.random()", top="RNG = random.Random()"),
    "a statistic beside a setting": case("INFO['calls'] += 1\nreturn INFO['fee']", top="INFO = {'calls': 0, 'fee': 5}"),
    "a scratch stack": case("STACK.append(name)\nreturn STACK.pop()", top="STACK = []"),
    "a scratch variable": case(
        "global USER\nUSER = name\nreturn greet()", top="USER = None\ndef greet():\n    return USER"
    ),
    "a memo whose miss changes the state": case(
        "if name not in SEEN:\n    SEEN[name] = name  # here\n    self.n += 1", "changes SEEN", "SEEN = {}"
    ),
    "a memo whose hit skips a change": case(
        "if name in SEEN:\n    return SEEN[name]\nSEEN[name] = name.upper()  # here\nself.n += 1\nreturn SEEN[name]",
        "changes SEEN",
        "SEEN = {}",
    ),
    "a memo between two changes, whose value decides": case(
        "self.n += 1\nif name not in MEMO:\n    MEMO[name] = len(name)\nif MEMO[name] > 3:\n    self.n += 1",
        top="MEMO = {}",
    ),
    "a memo with eviction": case(
        "if name not in MEMO:\n    if len(MEMO) > 9:\n        MEMO.clear()\n    MEMO[name] = name.upper()\n"
        "return MEMO[name]",
        top="MEMO = {}",
    ),
    "a memo with get": case(
        "found = MEMO.get(name)\nif found is None:\n    found = MEMO[name] = name.upper()\nreturn found",
        top="MEMO = {}",
    ),
    "a memo in a class": case(
        "found = CACHE.get(name)\nif found is None:\n    found = name.upper()\n    CACHE.put(name, found)\n"
        "return found",
        top=LRU,
    ),
    "a growing table": case(
        "while len(FIB) <= amount:\n    FIB.append(FIB[-1] + FIB[-2])\nreturn FIB[amount]", top="FIB = [0, 1]"
    ),
    "a cache of the state": case(
        DEBIT + "return self.total()",
        "MAIN.total is cached, but depends on cents",
        members="@functools.cache\ndef total(self):  # here\n    return sum(self.cents.values())",
    ),
    "a cache of a fixed field": case(
        "self.users[name].visits += 1\nreturn self.users[name].domain",
        top="@dataclass\nclass User:\n    mail: str\n    visits: int\n    @functools.cached_property\n"
        "    def domain(self):\n        return self.mail.split('@')[1]",
        members="users: dict[str, User]",
    ),
    "a query's helper": case(
        "pass",
        "MAIN.get is called by MAIN.read, which is a @query, but changes self.cents",
        members="def get(self):\n    return self.cents.setdefault('a', 0)  # here\n@query\ndef read(self):\n"
        "    return self.get()",
    ),
    "a query that creates nothing": case(
        "self.get(create=True)",
        members="def get(self, create=False):\n    if create:\n        self.cents['a'] = 0\n@query\n"
        "def read(self):\n    return self.get()",
    ),
    "a query that groups": case(
        "pass",
        members="rows: list[list[str]]\n@query\ndef read(self):\n    groups = {}\n    for row in self.rows:\n"
        "        groups.setdefault(row[0], []).append(row)\n    return groups",
    ),
    # -- comments
    "a comment on another line": case("self.n = max(\n    time.time(),\n    1,\n)  # deterministic"),
    "a comment on a call": case("return stamp()  # deterministic", top=FALLBACK.format("")),
    "a comment in a block": case(
        "if time.time() > 1:  # here\n    self.n = 1\n    log.info('')  # deterministic", "uses time"
    ),
    "a comment on a variable": case("SEEN.append(name)\nreturn len(SEEN)", top="SEEN = []  # deterministic"),
    "a comment on a change": case("SEEN.append(name)  # deterministic\nreturn len(SEEN)", top="SEEN = []"),
    "a comment on a constant": case("return FEE", top="FEE = os.getenv('FEE')  # deterministic"),
    "a comment on a cache": case(
        DEBIT + "return self.total()",
        members="@functools.cache  # deterministic\ndef total(self):\n    return sum(self.cents.values())",
    ),
    # -- declarations
    "a hidden timer": case(
        "pass",
        "the timer of B never fires",
        "class A(Machine):\n    def wake(self): pass\nclass B(Machine):\n    def wake(self): pass",
        frame=TYPED.replace("(Machine):", "(A, B):  # here"),
    ),
    "a hidden hook": case(
        "pass",
        "@on_failed without effect",
        members="mails: Jobs[str]\n@functools.cache\n@on_failed('mails')\ndef failed(self, job):  # here\n    pass",
    ),
    # -- plugins
    "a plugin's clock": plugin("self.cents[name] = time.time()  # here", "uses time.time, .*; use time_ms"),
    "a plugin's constant": plugin("return FEE", "make it a key of the plugin", "FEE = os.getenv('FEE')  # here"),
    "a plugin's set": plugin("return self.tags.pop()  # here", "order of the set"),
    "a plugin's generator": plugin(
        "return self.rng.random()",
        "MAIN.__init__ uses random.Random",
        members="def __init__(self):\n    self.rng = random.Random()  # here",
    ),
    "a plugin's record": plugin(
        "if name not in self.cents:\n    self.cents[name] = Account()\nself.cents[name].touch()",
        "Account.touch uses",
        "class Account:\n    def touch(self):\n        self.at = time.time()  # here",
    ),
    "a plugin's dispatch": plugin(
        "return getattr(self, f'do_{name}')()",
        "MAIN.do_draw uses",
        members="def do_draw(self):\n    return random.random()  # here",
    ),
    "a plugin's caught exception": plugin(
        "try:\n    self.pay(name, amount)\nexcept ValueError:\n    return 'refused'",
        "MAIN.pay can raise",
        members="def pay(self, name, amount):\n" + textwrap.indent(DEBIT + CHECK + "  # here", "    "),
    ),
    "a plugin's loud exception": plugin(DEBIT + CHECK),
    "a plugin's statistic": plugin("self.calls += time.time()\n" + DEBIT),
    "a plugin's saved variable": plugin(
        "DATA[name] = amount\nreturn len(DATA)",
        top="DATA = {}",
        members="def snapshot(self):\n    return [json.dumps(DATA).encode()]",
    ),
    "a stub": plugin(
        DEBIT, "MAIN.snapshot is a stub, .* stop no server", members="def snapshot(self):  # here\n    return []"
    ),
    "a loud stub": plugin(DEBIT, members="def restore(self, chunks):\n    raise NotImplementedError"),
    "an accepted stub": plugin(DEBIT, members="def restore(self, chunks):\n    pass  # deterministic"),
}

WITHOUT_ROLLBACK = {
    "a late check": case(DEBIT + CHECK + "  # here", r"after line \d+ has changed self.cents, .*; validate first"),
    "a late check after a job": case(
        "self.mails.put(name)\n" + CHECK + "  # here", "changed self.mails", members="mails: Jobs[str]"
    ),
    "a late check in a helper": case(
        "self.pay(name, amount)",
        "MAIN.pay can raise",
        members="def pay(self, name, amount):\n" + textwrap.indent(DEBIT + CHECK + "  # here", "    "),
    ),
    "a database": case(
        "self.n -= amount\n" + CHECK,
        frame=re.sub(r"(?s)names.*int]", "db: Database = Database('CREATE TABLE a (b)')", TYPED),
    ),
    "a counted failure": case(
        "if amount < 0:\n    self.n += 1\n    if self.n > 3:\n        raise KeyError\n    raise ValueError"
    ),
    "a missing key": case("if name not in self.cents:\n    self.cents[name] = 0\n" + CHECK),
    "a search with a flag": case(
        "found = False\nfor each in list(self.names):\n    if each == name:\n        self.names.remove(each)\n"
        "        found = True\nif not found:\n    raise KeyError"
    ),
    "a filter that removed nothing": case(
        "before = len(self.names)\nself.names = [it for it in self.names if it != name]\n"
        "if len(self.names) == before:\n    raise KeyError"
    ),
    "a lock that is taken": case(
        "if not self.locks.acquire(name, name, timedelta(1)):\n    raise KeyError", members="locks: Locks"
    ),
    "expired items": case(
        "while self.hits and self.hits[0] < self.elapsed:\n    self.hits.pop(0)\n" + CHECK,
        members="hits: list[timedelta]",
    ),
    "a transaction": case("with self.atomic():\n" + textwrap.indent(DEBIT + CHECK, "    "), members=ATOMIC),
    "kept changes": case("# keeps changes\n" + DEBIT + CHECK),
}


def wrong(*lines):
    """Return a block that runs only for some calls."""
    return "if amount < 0:\n" + textwrap.indent("\n".join(lines), "    ")


COUNT, RAISE, HERE = "self.n += 1", "raise ValueError", "raise ValueError  # here"
COUNTING, DENYING = "def count(self):\n    self.n += 1\n", "def deny(self):\n    raise ValueError\n"
FAILING = "def fail(self):\n    self.n += 1\n    raise ValueError"

WITH_ROLLBACK = {
    "a late check": case(DEBIT + CHECK),
    "a counted failure": case(wrong(COUNT, HERE), r"after line \d+ has changed self.n, .* txraft.keep_changes\(\)"),
    # Only the switch from the old rule asks about this; see tests/typed/test_atomicity.py.
    "a change that may succeed": case(f"{COUNT}\n{wrong('return')}\n{RAISE}"),
    "two ways to fail": case(wrong(COUNT, f"if self.n > 3:\n    {HERE}\nelse:\n    {HERE}"), "changed self.n"),
    "a lock after some failures": case(wrong("if self.n > 3:\n    self.tags.add(name)", HERE), "changed self.tags"),
    "a deadline": case(wrong("self.cents[name] = self.now + timedelta(1)", HERE), "changed self.cents"),
    "an alert": case(wrong("self.mails.put(name)", HERE), "changed self.mails", members="mails: Jobs[str]"),
    "a count in a handler": case(
        "try:\n    int(name)\nexcept ValueError:\n    self.n += 1\n    raise  # here", "undoes"
    ),
    "a bad item in a timer": case("pass", "MAIN.wake", members=f"def wake(self):\n    self.names.pop()\n    {HERE}"),
    "a helper that counts": case(wrong("self.count()", HERE), "MAIN.step raises .* self.n", members=COUNTING),
    "a helper's helper": case(wrong("note(self)", HERE), "self.n", "def note(it):\n    it.count()", COUNTING),
    "a helper that raises": case(wrong(COUNT, "self.deny()  # here"), "MAIN.step raises", members=DENYING),
    "a helper that does both": case(wrong("self.fail()"), "MAIN.fail raises", members=FAILING + "  # here"),
    "a helper that returns the error": case(
        wrong("raise self.count()  # here"), "changed self.n", members=COUNTING + "    return ValueError()"
    ),
    "a helper that may raise": case(
        COUNT + "\nself.verify(amount)", members="def verify(self, amount):\n" + textwrap.indent(CHECK, "    ")
    ),
    "a helper that raises after a test": case(COUNT + "\namount or self.deny()", members=DENYING),
    "a late check that a helper raises": case(f"{COUNT}\n{wrong('self.deny()')}", members=DENYING),
    "one of several handlers": case(COUNT + "\n[self.deny, self.count][amount]()", members=DENYING + COUNTING),
    "a change before a return": case(f"for each in self.names:\n    {COUNT}\n    return\n{RAISE}"),
    "a local change": case(wrong("errors = []", "errors.append(name)", "raise ValueError(errors)")),
    "a bug": case(wrong(COUNT, "raise AssertionError")),
    "a caught exception": case("try:\n    self.fail()\nexcept ValueError:\n    return False", members=FAILING),
    "a translated exception": case(
        "try:\n    self.fail()\nexcept ValueError:\n    raise KeyError", "MAIN.fail", members=FAILING + "  # here"
    ),
    "a database": case(
        wrong(COUNT, RAISE),
        frame=TYPED.replace("    n: int", "    n: int\n    db: Database = Database('CREATE TABLE a (b)')"),
    ),
    "keep_changes": case(wrong(COUNT, "keep_changes()", RAISE)),
    "keep_changes through the package": case(wrong(COUNT, "txraft.keep_changes()", RAISE)),
    "keep_changes with a late import": case(wrong(COUNT, "from txraft import keep_changes as keep", "keep()", RAISE)),
    "keep_changes where it counts": case(wrong("self.count()", RAISE), members=COUNTING + "    keep_changes()"),
    "keep_changes where it raises": case(
        wrong(COUNT, "self.deny()"), members=f"def deny(self):\n    keep_changes()\n    {RAISE}"
    ),
    "keep_changes too early": case(wrong("keep_changes()", COUNT, HERE), "changed self.n"),
    "keep_changes on another path": case(
        wrong(COUNT, "if name:\n    keep_changes()\n    raise KeyError", HERE), "changed self.n"
    ),
    "an accepted rollback": case(wrong(COUNT, RAISE + "  # is undone")),
    "a helper's accepted rollback": case("self.fail()  # is undone", members=FAILING),
    "the old comment": case(
        "self.count()",
        "MAIN.count has the comment `# keeps changes`",
        members="def count(self):  # here\n    self.n += 1  # keeps changes",
    ),
    "the old comment beside keep_changes": case(f"# keeps changes\n{DEBIT}keep_changes()\n{CHECK}"),
    "both comments": case(f"# keeps changes\n# is undone\n{DEBIT}{CHECK}"),
    "a plugin's counted failure": plugin(wrong(COUNT, RAISE, "# keeps changes")),
}


def rows(cases, is_atomic=True, suffix=""):
    return [pytest.param(*row, is_atomic, id=name + suffix) for name, row in cases.items()]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("files", "told", "is_atomic"),
    [*rows(CASES), *rows(WITHOUT_ROLLBACK, False), *rows(WITH_ROLLBACK, suffix=" with a rollback")],
)
def test_the_rule(refusal, files, told, is_atomic):
    places = [
        f"{name}:{number}"
        for name, text in files.items()
        for number, line in enumerate(text.splitlines(), 1)
        if line.endswith("# here")
    ]
    found = refusal(files, is_atomic)[:-1]
    assert [line.partition(": ")[0] for line in found] == places, found
    assert told is None or re.search(told, found[0])

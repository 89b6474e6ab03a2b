"""
What Python's functions do to a hash, a set's order, a time zone and an address.

Each row is the body of a command, in a typed class and in a plugin. `# here` marks the line of the only finding.
"""

import itertools
import os
import re
import subprocess
import sys
import textwrap

import pytest

HEAD = """
import base64, calendar, email.utils, enum, gzip, hashlib, hmac, itertools, json, logging, math, time, timeit
import uuid, zlib
from collections import Counter, OrderedDict
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from hashlib import blake2b, sha256
from typing import Any, NamedTuple
from txraft import Machine, command
log = logging.getLogger(__name__)
Suit, Rank = enum.Enum("Suit", "A B"), enum.IntEnum("Rank", "A B")
EPOCH = datetime(1970, 1, 1)
@dataclass(frozen=True)
class Cell:
    x: int
    y: int
@dataclass(frozen=True)
class Seat:
    row: int
    guest: int | None = None
class Span(NamedTuple):
    first: int
    stop: int
@dataclass
class Team:
    members: list[str]
"""
TYPED = """
class MAIN(Machine):
    out: Any = None
    names: list[str]
    tags: set[str]
    cents: dict[str, int]
    prices: dict[str, float]
    rows: dict[str, list[str]]
    @command
    def step(self, name: str, amount: int):
"""
PLUGIN = """
class MAIN:
    def __init__(self):
        self.out, self.names, self.tags, self.cents, self.rows = None, [], set(), {}, {}
        self.prices = {"tea": 0.1}
    def snapshot(self):
        return [json.dumps(self.__dict__, default=sorted).encode()]
    def restore(self, chunks):
        self.__dict__.update(json.loads(chunks[0]))
    def apply(self, first_index, commands, time_ms):
        return [self.step(each.decode(), int(each)) for each in commands]
    def step(self, name, amount):
"""
FRAMES = {"typed": TYPED, "plugin": PLUGIN}
ORDER, ZONE = "the order of the set `self.tags`, .*; use sorted", "depends on the host's time zone; "

STABLE_HASHES = [
    *("uuid.UUID(int=amount)", "uuid.uuid5(uuid.NAMESPACE_DNS, name)", "Decimal(amount)", "Decimal(amount) * 2"),
    *("Fraction(amount, 3)", "float(amount)", "timedelta(amount)", "Rank.A", "(amount, (Decimal(1), 2.5))"),
    *("frozenset([amount, 1])", "Cell(amount, 2)", "Span(amount, 2)", "datetime(2030, 1, amount, tzinfo=UTC)"),
    "datetime.fromtimestamp(amount, UTC)",
]
UNSTABLE_HASHES = [
    *("name", "None", "Suit.A", "(amount, None)", "(amount, name)", "frozenset([name])", "Seat(amount)"),
    *("date(2030, 1, amount)", "datetime(2030, 1, amount)", "str(Decimal(amount))", "uuid.UUID(int=amount).hex"),
]

ADD = "self.cents[name] += amount\n"
BY_CENTS = "self.tags, key=lambda each: self.cents[each]"
TIES = [
    ADD + f"self.names = sorted({BY_CENTS})  # here",
    ADD + "self.names = sorted(self.tags, key=lambda each: -self.cents[each])[:3]  # here",
    ADD + "return max(self.tags, key=self.cents.get)  # here",
    f"self.out = least = min({BY_CENTS})  # here\nself.cents[least] += 1",
    "self.names = sorted(self.tags, key=self.of)  # here\n"
    "<def win(self, name):\n    self.cents[name] = self.of(name) + 1\n"
    "def of(self, name):\n    return self.cents.get(name, 0)",
    "self.names = sorted(self.tags, key=lambda each: len(self.rows[each]))",
    "self.names = sorted(self.tags, key=self.names.count)",
    "two = [[], []]\nfor at, each in enumerate(self.tags):  # here\n    two[at % 2].append(each)\nreturn two",
    ADD + f"import heapq\nreturn heapq.nsmallest(2, {BY_CENTS})  # here",
]
WITHOUT_TIES = [
    "two = [[], []]\nfor at, each in enumerate(self.tags):\n    two[at % 2].append(1)\nreturn two",
    "self.names = sorted(self.tags, key=lambda each: len(each) * 100 + self.names.index(each))",
    ADD + "import heapq\nreturn heapq.nsmallest(2, self.tags, key=lambda each: (self.cents[each], each))",
    ADD + "self.names = sorted(self.tags, key=lambda each: (self.cents[each], each))",
    ADD + "self.names = sorted(self.tags, key=lambda each: (len(each), each.count(name), each))",
    ADD + "self.names = sorted(sorted(self.tags), key=self.cents.get)",
    ADD + "self.names = sorted(self.cents, key=self.cents.get)",
    ADD + f"return sorted({BY_CENTS})",
    ADD + f"for each in sorted({BY_CENTS}):\n    self.rows[each] = []",
    ADD + f"self.out = self.cents[max({BY_CENTS})]",
    ADD + "top = self.top()\nif self.cents[top] * 2 > amount:\n    self.out = top\n"
    f"<def top(self):\n    return max({BY_CENTS})",
    ADD + f"a, b, *_ = sorted({BY_CENTS})\nself.out = a if self.cents[a] < self.cents[b] else None",
    f"self.cents[name] = max(self.cents.values()) + 1\nself.names = sorted({BY_CENTS})",
    f"self.cents[name] = self.names.index(name) + 1\nself.names = sorted({BY_CENTS})",
    f"for each in self.cents:\n    self.cents[each] += 1\nself.cents[name] = 0\nself.out = min({BY_CENTS})",
    "self.cents[name] = amount\nself.names = sorted(self.tags, key=lambda each: self.cents.get(each, 0))",
    "for each in sorted(self.tags, key=lambda it: -len(it)):\n    if name.startswith(each):\n        return each",
    "self.out = sorted(self.tags, key=lambda each: each != name)[0]",
]

REFUSED = {
    "zlib.crc32": [f"self.out = hash({each})" for each in UNSTABLE_HASHES],
    ORDER: [
        *TIES,
        "self.names = list(self.tags)  # here\nself.rows[name].sort()",
        "self.names = list(self.tags)  # here\nself.out = sorted(self.names)",
        "self.names = list(self.tags)  # here\ntop = list(self.names)\ntop.sort()",
        "self.out = sha256(','.join(self.tags).encode()).hexdigest()",
        "return blake2b(','.join(self.tags).encode()).hexdigest()[:8]",
        "return hashlib.md5(json.dumps(list(self.tags)).encode()).digest().hex()",
        "return hmac.new(b'key', msg=repr(self.tags).encode(), digestmod='md5').hexdigest()",
        "return zlib.crc32(str(self.tags).encode()) % 8",
        "return uuid.uuid5(uuid.NAMESPACE_DNS, ','.join(self.tags))",
        "hasher = sha256()\nfor each in self.tags:  # here\n    hasher.update(each.encode())\nreturn hasher.digest()",
        "self.out = base64.b64encode(','.join(self.tags).encode()).decode()",
        "self.out = ','.join(self.tags).upper().strip()",
        "self.out = '|'.join([name, ','.join(self.tags)])",
        "self.names.append(f'{name}: {self.tags}')",
        "self.out = '{}: {}'.format(name, self.tags)",
        "self.out = list(itertools.combinations(self.tags, 2))",
        "for a, b in itertools.product(self.names, self.tags):  # here\n    self.rows[name].append(a + b)",
        "self.names = list(dict.fromkeys(self.tags))",
        "self.out = OrderedDict.fromkeys(self.tags)",
        "self.out = next(iter(self.cents), None)\nself.cents = dict.fromkeys(self.tags, 0)  # here",
        "self.cents = {each: 0 for each in self.tags}  # here\nself.names = list(self.cents.keys())",
        "return Counter(each[0] for each in self.tags).most_common(1)[0][0]",
        "self.out = Counter(self.tags).most_common()",
    ],
    "order of the set": ["self.names = list(itertools.chain.from_iterable([self.tags, {name}]))"],
    "use math.fsum": [
        "self.out = sum(self.prices[each] for each in self.tags)",
        "return sum([self.prices.get(each, 0) * amount for each in self.tags]) / 2",
        "return sum(len(each) / 3 for each in self.tags)",
        "total = 0\nfor each in self.tags:  # here\n    total += self.prices[each]\nreturn total",
    ],
    ZONE + ".*tz=UTC": [
        "self.out = datetime.fromtimestamp(amount)",
        "self.out = datetime.fromtimestamp(amount, tz=None).isoformat()",
        "return datetime.fromtimestamp(amount).replace(hour=0).timestamp()",
        "if date.fromtimestamp(amount).weekday() > 4:  # here\n    raise ValueError",
        "return time.strftime('%H', time.localtime(amount))",
        "return time.ctime(amount)",
    ],
    ZONE + r".*timestamp\(\)": ["return datetime.fromtimestamp(amount, UTC).strftime('%s')"],
    ZONE + "use calendar.timegm": ["return time.mktime(time.strptime(name, '%Y'))"],
    ZONE + r".*astimezone\(UTC\)": ["return datetime.fromtimestamp(amount, UTC).astimezone().hour"],
    ZONE + r".*replace\(tzinfo=UTC\)": [
        "return datetime(2030, 1, amount).timestamp()",
        "return datetime.strptime(name, '%Y-%m-%d').replace(hour=9).astimezone(UTC)",
        "return datetime.utcfromtimestamp(amount).timestamp()",
        "return datetime.fromisoformat(name).replace(tzinfo=None).timestamp()",
        "return EPOCH.timestamp()",
    ],
    "use (self.now|time_ms)": [
        "return timeit.default_timer()",
        "return time.localtime()",
        "return time.gmtime(None)",
        "return datetime.now().astimezone()",
        "return email.utils.formatdate(usegmt=True)",
    ],
    "uses uuid.getnode": ["return uuid.getnode()"],
    "uses email.utils.make_msgid": ["return email.utils.make_msgid(domain=name)"],
    "uses id, .* number the objects": [
        "self.cents[name] = id(name)",
        "self.cents[id(name)] = 1",
        "return id(name) % 1000",
        "return f'order-{id(name):x}'",
        "return hex(id(name))",
        "self.names.sort(key=id)",
        "self.names = sorted(self.names, key=lambda each: (len(each), id(each)))",
    ],
}
if sys.version_info < (3, 14):
    REFUSED["pass mtime=0"] = ["self.out = gzip.compress(name.encode(), 9)"]

ACCEPTED = [
    *WITHOUT_TIES,
    *(f"self.out = hash({each})" for each in STABLE_HASHES),
    # -- sorted later
    "self.names = list(self.tags)\nself.names = sorted(self.names)",
    "self.names = list(self.tags)\nself.names[:] = sorted(self.names)",
    "self.names = found = list(self.tags)\nfound.sort()",
    "for each in self.tags:\n    self.rows.setdefault(name, []).append(each)\n"
    "for row in self.rows.values():\n    row.sort()",
    "self.names.extend(self.tags)\nself.tidy()\n<def tidy(self):\n    self.names.sort()",
    "self.fill()\nif len(self.names) > 1:\n    self.names.sort()\n<def fill(self):\n    self.names += self.tags",
    "team = Team(list(self.tags))\nself.out = team\nteam.members.sort()",
    # -- the order doesn't matter
    "self.out = sha256(','.join(sorted(self.tags)).encode()).hexdigest()",
    "self.out = sha256(json.dumps(dict.fromkeys(self.tags, 1), sort_keys=True).encode()).hexdigest()",
    "hasher = sha256()\nfor each in sorted(self.tags):\n    hasher.update(each.encode())\nreturn hasher.digest()",
    "for each in self.tags:\n    hasher = sha256()\n    hasher.update(each.encode())\n"
    "    self.cents[each] = hasher.digest()",
    "self.out = sorted(sha256(each.encode()).hexdigest() for each in self.tags)",
    "log.info(f'{self.tags}')\nif amount:\n    raise ValueError(f'not in {self.tags}: ' + ','.join(self.tags).upper())",
    "self.out = f'{len(self.tags)} {sorted(self.tags)}', len(','.join(self.tags)), name in ','.join(self.tags)",
    "self.out = ','.join(self.tags).count('a'), set(','.join(self.tags).lower().split(','))",
    "self.out = self.show(self.tags)\n"
    "<def show(self, it):\n    return str(sorted(it)) if isinstance(it, set) else str(it)",
    "lines = []\nfor each in self.tags:\n    line = '-'\n    line += each\n    lines.append(line)\n"
    "self.out = ','.join(sorted(lines))",
    "self.out = Counter(each[0] for each in self.tags)[name]",
    "self.out = Counter(self.tags)",
    "self.out = sorted(Counter(self.tags).items()), max(Counter(self.tags).values())",
    "self.out = Counter(each[0] for each in self.tags).most_common(1)[0][1], sorted(Counter(self.tags).most_common())",
    "self.cents = dict.fromkeys(self.tags, 0)\nfor each in self.cents:\n    self.cents[each] += 1\n"
    "self.out = sum(self.cents.values()), sorted(self.cents)",
    "self.out = Team(dict.fromkeys(self.tags))",
    "self.names = list(dict.fromkeys(self.names + sorted(self.tags)))",
    "self.out = {frozenset(each) for each in itertools.combinations(self.tags, 2)}",
    "self.out = any(a[0] == b[0] for a, b in itertools.combinations(self.tags, 2))",
    "for a, b in itertools.permutations(self.tags, 2):\n    self.cents[a + b] = 1",
    "self.out = sorted(itertools.chain.from_iterable([self.tags])), list(itertools.repeat(self.tags, 2))",
    "self.out = math.prod(len(each) for each in self.tags), len(list(itertools.product(self.tags, repeat=2)))",
    "best, n = Counter(each[0] for each in self.tags).most_common(1)[0]\nself.out = best if n * 2 > amount else None",
    "for each, n in Counter(each[0] for each in self.tags).items():\n    if n > amount // 2:\n        return each",
    "top = Counter(each[0] for each in self.tags).most_common(2)\nreturn top[0][0] if top[0][1] > top[1][1] else None",
    "top = [each for each, n in Counter(self.tags).items() if n == amount]\nreturn top[0] if len(top) == 1 else None",
    "counts = Counter(each[0] for each in self.tags)\nself.out = [n for _, n in counts.most_common()]",
    "self.cents = dict.fromkeys(self.tags, 0)\nself.cents = dict(sorted(self.cents.items()))\n"
    "self.names = list(self.cents)",
    # -- sums
    "return f'{sum(self.prices[each] for each in self.tags):.2f}'",
    "self.out = sum(self.cents[each] for each in self.tags) / 3, sum(Fraction(len(each), 3) for each in self.tags)",
    "self.out = sum(json.loads(each) for each in self.tags), sum(0.5 for each in self.tags)",
    "self.out = sum(amount * Decimal(each) / 3 for each in self.tags)",
    "self.out = sum((timedelta(len(each)) * 0.5 for each in self.tags), timedelta())",
    "self.out = sum(self.prices[each] // 1 for each in self.tags), hash(sum(len(each) for each in self.tags))",
    "self.out = math.fsum(self.prices[each] for each in self.tags), sum(self.prices.values())",
    "self.out = sum(self.prices[each] for each in sorted(self.tags))",
    "self.out = round(sum(self.prices[each] for each in self.tags), 2)",
    "for each in self.tags:\n    self.prices[each] += len(each) / 3",
    "for each in self.tags:\n    fee = 1.0\n    fee += self.prices[each]\n    self.prices[each] = fee",
    "for each in self.tags:\n    self.prices[each] = self.fee(each)\n"
    "<def fee(self, name):\n    fee = 0.0\n    for _ in range(3):\n        fee += self.prices[name]\n    return fee",
    # -- time zones
    "self.out = datetime.fromtimestamp(amount, UTC), datetime.fromtimestamp(amount, tz=UTC).astimezone(UTC)",
    "self.out = datetime.fromtimestamp(*json.loads(name)), datetime.fromtimestamp(1, **json.loads(name))",
    "self.out = datetime.fromtimestamp(amount).astimezone(UTC), datetime.fromtimestamp(amount).timestamp()",
    "self.out = datetime.fromisoformat(name).timestamp(), datetime.strptime(name, '%Y%z').timestamp()",
    "self.out = datetime.strptime(name, '%Y').replace(tzinfo=UTC).timestamp()",
    "self.out = datetime(2030, 1, 1, tzinfo=UTC).timestamp()",
    "self.out = (datetime(2030, 1, amount) - EPOCH).days, datetime.utcfromtimestamp(amount).strftime('%H:%M:%S')",
    "self.out = datetime.combine(date(2030, 1, amount), datetime.min.time(), UTC).timestamp()",
    "self.out = self.utc(EPOCH)\n"
    "<def utc(self, at):\n    return at.astimezone(UTC) if at.tzinfo else at.replace(tzinfo=UTC)",
    "self.out = calendar.timegm(time.gmtime(amount)), email.utils.formatdate(amount)",
    "log.info(time.ctime(amount))\nif amount:\n    raise ValueError(f'locked until {datetime.fromtimestamp(amount)}')",
    "self.out = time.localtime(amount)\n<def pin(self):\n    time.tzset()",
    "self.out = gzip.compress(name.encode(), mtime=0), zlib.compress(name.encode())",
    # -- addresses
    "seen = set()\nfor each in self.names:\n    if id(each) not in seen:\n        seen.add(id(each))\n"
    "        self.rows[name].append(each)\nreturn len(seen), len(seen & {id(name)}), seen.isdisjoint([id(name)])",
    "self.names = list({id(each): each for each in self.names}.values())",
    "at = {id(each): n for n, each in enumerate(self.names)}\nreturn at[id(name)], at.get(id(name)), at.pop(id(name))",
    "self.names = [each for each in self.names if id(each) != id(name)]\nlog.info(id(name))",
    "return max(Counter(id(each) for each in self.names).values())",
]


def program(frame, body):
    """Return a module with this command. After a `<`, further methods follow."""
    step, _, methods = body.partition("\n<")
    return f"{HEAD}{FRAMES[frame]}{textwrap.indent(step, ' ' * 8)}\n{textwrap.indent(methods, ' ' * 4)}\n"


def rows(cases):
    """Return each case with both frames. To keep the gate short, it runs only every eleventh."""
    pairs = enumerate(itertools.product(cases, FRAMES))
    return [pytest.param(name, *case, marks=pytest.mark.full if at % 11 else ()) for at, (case, name) in pairs]


@pytest.mark.parametrize(("frame", "told", "body"), rows((told, it) for told in REFUSED for it in REFUSED[told]))
def test_a_faulty_command_is_refused_with_advice_for_its_cause(refusal, frame, told, body):
    text = program(frame, body if "# here" in body else f"{body}  # here")
    [number] = [number for number, line in enumerate(text.splitlines(), 1) if line.endswith("# here")]
    [found] = refusal({"app.py": text})[:-1]
    assert re.match(f"app.py:{number}: MAIN.step .*{told}", found), found


@pytest.mark.parametrize(("frame", "body"), rows(zip(ACCEPTED)))
def test_a_similar_correct_command_is_accepted(refusal, frame, body):
    assert refusal({"app.py": program(frame, body)}) == []


def test_the_hash_of_the_clusters_time_is_stable(refusal):
    assert refusal({"app.py": program("typed", "return hash((self.now, self.elapsed))")}) == []


@pytest.mark.full
def test_the_hashes_that_count_as_stable_are_the_same_in_other_processes():
    script = f"{HEAD}name, amount = 'a', 3\nprint([*map(hash, [{', '.join(STABLE_HASHES)}])])"
    seeds = ({**os.environ, "PYTHONHASHSEED": seed} for seed in "12")
    assert len({subprocess.check_output([sys.executable, "-c", script], env=each) for each in seeds}) == 1


@pytest.mark.parametrize("path", ["shop/__init__.py", "shop/orders/__init__.py", "shop/orders/ids.py"])
def test_a_finding_shows_the_path_from_the_root_of_its_package(refusal, path):
    module = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    app = program("typed", f"from {module} import draw\nreturn draw()") + f"import {module}"
    files = {"app.py": app, "shop/__init__.py": "", path: "import time\ndef draw():\n    return time.time()"}
    assert refusal(files)[0].startswith(f"{path}:3: draw uses time.time")

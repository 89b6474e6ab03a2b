"""Whole classes: variables outside the state, constants, and the advice of linters and type checkers."""

import sys
import textwrap
import typing


class Row(typing.NamedTuple):
    """
    A class whose command `step` runs twice before the restart, and twice after it.

    :ivar told: a pattern for the only warning or refusal. None if the class must work silently.
    :ivar helpers: the source of the module `helpers`.
    """

    step: str
    body: str = ""
    setup: str = ""
    told: str | None = None
    helpers: str = ""
    head: str = "class M(Machine):"
    since: tuple[int, int] = (3, 11)


def forgets(name, step, body="", setup="", **more):
    """Return a row whose warning must point at the line that ends with `# here`."""
    return Row(
        step,
        body,
        setup,
        rf"^{{here}}: {name} (holds data that )?has changed, .* a restart forgets .* as an attribute",
        **more,
    )


ADD = "{0}['a'] = {0}.get('a', 0) + 1\nreturn {0}['a']"
NEXT_ID = "def next_id():\n    return next(_ids)"
COUNTER = """
class Counter:
    def __init__(self): self.n = 0
    def next(self):
        self.n += 1
        return self.n"""
ORDER = "@{0}\nclass Order:\n    id: int = {1}"
DECORATOR = """
def counted(method):
    calls = 0
    @functools.wraps(method)
    def wrapper(*arguments):
        nonlocal calls
        calls += 1
        return calls
    return wrapper
"""

OUTSIDE = {
    "ClassVar dict": forgets(
        "M.balances", ADD.format("self.balances"), "balances: ClassVar[dict[str, int]] = {}  # here"
    ),
    "ClassVar list": forgets(
        "M.seen", "self.seen.append(1)\nreturn len(self.seen)", "seen: ClassVar[list[int]] = []  # here"
    ),
    "ClassVar set": forgets(
        "M.seen", "self.seen.add(len(self.seen))\nreturn len(self.seen)", "seen: ClassVar = set()  # here"
    ),
    "ClassVar number": forgets("M.n", "M.n += 1\nreturn self.n", "n: ClassVar[int] = 0  # here"),
    "untyped number": forgets("M.n", "type(self).n += 1\nreturn self.n", "n = 0  # here"),
    "untyped capitals": forgets("M.SEEN", ADD.format("self.SEEN"), "SEEN = {}  # here"),
    "untyped deque": forgets(
        "M.last", "self.last.append(1)\nreturn len(self.last)", "last = collections.deque()  # here"
    ),
    "untyped record": forgets(
        "M.p", "self.p.x += 1\nreturn self.p.x", "p = P()  # here", "@dataclass\nclass P:\n    x: int = 0"
    ),
    "untyped count": forgets("M.ids", "return next(self.ids)", "ids = itertools.count()  # here"),
    "new class attribute": forgets("M.n", "M.n = getattr(M, 'n', 0) + 1\nreturn M.n", head="class M(Machine):  # here"),
    "classmethod": forgets(
        "M.n", "return self.bump()", "n = 0  # here\n@classmethod\ndef bump(cls):\n    cls.n += 1\n    return cls.n"
    ),
    "base class": forgets(
        "Base.seen",
        ADD.format("self.seen"),
        setup="class Base:\n    seen: ClassVar = {}  # here",
        head="class M(Base, Machine):",
    ),
    "module dict": forgets("totals", ADD.format("totals"), setup="totals = {}  # here"),
    "nested dict": forgets("totals", ADD.format("totals['x'][0]"), setup="totals = {'x': ({},)}  # here"),
    "defaultdict": forgets(
        "totals", "totals['a'] += 1\nreturn totals['a']", setup="totals = collections.defaultdict(int)  # here"
    ),
    "ChainMap": forgets("totals", ADD.format("totals"), setup="totals = collections.ChainMap({})  # here"),
    "bytearray": forgets("data", "data[0] += 1\nreturn data[0]", setup="data = bytearray(1)  # here"),
    "Decimal in a list": forgets(
        "total", "total[0] += 1\nreturn total[0]", setup="total = [decimal.Decimal(0)]  # here"
    ),
    "Queue": forgets("work", "work.put(1)\nreturn work.qsize()", setup="work = queue.Queue()  # here"),
    "SimpleNamespace": forgets(
        "stats", "stats.n += 1\nreturn stats.n", setup="stats = types.SimpleNamespace(n=0)  # here"
    ),
    "large table grows": forgets(
        "table", "table[len(table)] = 0\nreturn len(table)", setup="table = dict.fromkeys(range(99999))  # here"
    ),
    "shared default": forgets(
        "DEFAULTS",
        f"self.settings = self.settings or DEFAULTS\n{ADD.format('self.settings')}, DEFAULTS.get('a')",
        "settings: dict",
        "DEFAULTS = {'b': 1}  # here",
    ),
    "count": forgets("_ids", "return next(_ids)", setup="_ids = itertools.count(1)  # here"),
    "count in a helper": forgets("_ids", "return next_id()", setup=f"_ids = itertools.count(1)  # here\n{NEXT_ID}"),
    "count's method": forgets("next_id", "return next_id()", setup="next_id = itertools.count(1).__next__  # here"),
    "partial": forgets(
        "next_id", "return next_id()", setup="next_id = functools.partial(next, itertools.count())  # here"
    ),
    "cycle": forgets("turns", "return next(turns)", setup="turns = itertools.cycle('abc')  # here"),
    "iter": forgets("ids", "return next(ids)", setup="ids = iter(range(99))  # here"),
    "map": forgets("ids", "return next(ids)", setup="ids = map(str, itertools.count())  # here"),
    "generator expression": forgets("ids", "return next(ids)", setup="ids = (f'A{n}' for n in range(99))  # here"),
    "generator": forgets(
        "ids", "return next(ids)", setup="def numbers():\n    yield from range(99)\nids = numbers()  # here"
    ),
    "own object": forgets("ids", "return ids.next()", setup=f"{COUNTER}\nids = Counter()  # here"),
    "own object with slots": forgets(
        "ids", "return ids.next()", setup=f"{COUNTER}\n    __slots__ = 'n',\nids = Counter()  # here"
    ),
    "Struct": forgets("p", "p.x += 1\nreturn p.x", setup="class P(msgspec.Struct):\n    x: int = 0\np = P()  # here"),
    "closure": forgets("next_id", "return next_id()", setup=f"{DECORATOR}next_id = counted(abs)  # here"),
    "decorated helper": forgets(
        "next_id", "return next_id()", setup=f"{DECORATOR}@counted\ndef next_id(): ...  # here"
    ),
    "function attribute": forgets(
        "next_id",
        "return next_id()",
        setup="def next_id():  # here\n    next_id.n += 1\n    return next_id.n\nnext_id.n = 0",
    ),
    "behind a library's decorator": forgets(
        "_ids",
        "with numbered() as n:\n    return n",
        setup="_ids = itertools.count()  # here\n@contextlib.contextmanager\ndef numbered():\n    yield next(_ids)",
    ),
    "table of handlers": forgets(
        "_ids",
        "return HANDLERS['id']()",
        setup=f"_ids = itertools.count()  # here\n{NEXT_ID}\nHANDLERS = {{'id': next_id}}",
    ),
    "enum's method": forgets(
        "_ids",
        "return P.A.next()",
        setup="_ids = itertools.count()  # here\nclass P(enum.Enum):\n    A = 1\n    def next(self): return next(_ids)",
    ),
    "silenced namesake": forgets(
        "seen", ADD.format("seen"), setup="class Other:\n    seen = {}  # deterministic\nseen = {}  # here"
    ),
    "name like those of attrs": forgets("M._attrs", ADD.format("self._attrs"), "_attrs: ClassVar = {}  # here"),
    "factory's lambda": forgets(
        "_ids",
        "return Order().id",
        setup="_ids = itertools.count()  # here\n"
        + ORDER.format("dataclass", "field(default_factory=lambda: next(_ids))"),
    ),
    "factory": forgets(
        "Order.id",
        "return Order().id",
        setup=ORDER.format("dataclass", "field(default_factory=itertools.count().__next__)  # here"),
    ),
    "attrs factory": forgets(
        "Order.id",
        "return Order().id",
        setup=ORDER.format("attrs.define", "attrs.Factory(itertools.count().__next__)  # here"),
    ),
    "record's ClassVar": forgets(
        "Order.made",
        "return Order().id",
        setup=ORDER.format(
            "dataclass",
            "0\n    made: ClassVar = 0  # here\n    def __post_init__(self): Order.made = self.id = Order.made + 1",
        ),
    ),
    "stored record's method": forgets(
        "_ids",
        "return self.orders[0].renumber()",
        "orders: list[Order] = [Order()]",
        "_ids = itertools.count()  # here\n"
        + ORDER.format("dataclass", "0\n    def renumber(self): return next(_ids)"),
    ),
    "other module": forgets(
        "_ids",
        "return next_id()",
        setup="from helpers import next_id",
        helpers=f"import itertools\n_ids = itertools.count()  # here\n{NEXT_ID}",
    ),
    "other module's variable": forgets(
        "n", "h.n += 1\nreturn h.n", setup="import helpers as h", helpers="n = 0  # here"
    ),
    "imported variable": forgets(
        "totals", ADD.format("sums"), setup="from helpers import totals as sums", helpers="totals = {}  # here"
    ),
    "variable under two names": forgets(
        "totals",
        "add()\nreturn totals['a']",
        setup="from helpers import add, totals",
        helpers="totals = {'a': 0}  # here\ndef add(): totals['a'] += 1",
    ),
    "other module's global": forgets(
        "n",
        "return helpers.bump()",
        setup="import helpers",
        helpers="n = 0  # here\ndef bump():\n    global n\n    n += 1\n    return n",
    ),
    "other module's default": forgets(
        "seen",
        "return seen()",
        setup="from helpers import seen",
        helpers="def seen(all=[]):  # here\n    all.append(1)\n    return len(all)",
    ),
    "other module's Random": forgets(
        "rng",
        "return helpers.roll()",
        setup="import helpers",
        helpers="import random\nrng = random.Random(1)  # here\ndef roll(): return rng.random()",
    ),
    "import in the command": forgets(
        "totals", f"from helpers import totals\n{ADD.format('totals')}", helpers="totals = {}  # here"
    ),
}

COUNT = "self.n += 1\nreturn self.n"

HARMLESS = {
    "constant table": Row("return RATES['a'], self.LIMITS", "LIMITS = (1, 2)", "RATES = {'a': [1.5, float('nan')]}"),
    "large constant table": Row("return len(TABLE)", setup="TABLE = {n: [str(n)] for n in range(99999)}"),
    "cyclic constant": Row("return len(ring)", setup="ring = []\nring += [ring, ring]"),
    "logger": Row("log.info('step')\nlog.getChild('a')", setup="log = logging.getLogger(__name__)"),
    "lock": Row("with lock:\n    return 1", setup="lock = threading.Lock()"),
    "library's table": Row("modules[str(len(modules))] = typing", setup="from sys import modules"),
    "pure cache": Row("return half(4)", setup="@functools.cache\ndef half(n): return n / 2"),
    "pattern": Row("return WORD.findall('a b')", setup="WORD = re.compile('[a-z]')"),
    "combined flags": Row("return (~(P.A | P.B)).value", setup="P = enum.Flag('P', 'A B C')\nALL = [*P]"),
    "cached hash": Row(
        "return {ORIGIN: 1}[ORIGIN]", setup="@attrs.frozen(cache_hash=True)\nclass P:\n    x: int\nORIGIN = P(0)"
    ),
    "copied constant": Row(
        "return __import__('copy').deepcopy(ORIGIN).x", setup="@dataclass\nclass P:\n    x: int\nORIGIN = P(0)"
    ),
    "constant exception": Row("try:\n    raise EMPTY\nexcept KeyError:\n    return 1", setup="EMPTY = KeyError('a')"),
    "singledispatch": Row("return size(True)", setup="@functools.singledispatch\ndef size(value): return 1"),
    "scratch list": Row("stack.append(1)\nreturn stack.pop()", setup="stack = []"),
    "unused generator": Row("return bool(ids)", setup="ids = (n for n in range(9))"),
    "silenced statistic": Row("calls['step'] += 1", setup="calls = collections.Counter()  # deterministic"),
    "silenced on its last line": Row(
        "self.calls['step'] += 1", "calls: ClassVar = {\n    'step': 0,\n}  # deterministic"
    ),
    "silenced global": Row("global calls  # deterministic\ncalls += 1", setup="calls = 0"),
    "silenced in its own module": Row(
        "calls.append(1)", setup="from helpers import calls", helpers="calls = []  # deterministic"
    ),
    "lazy import": Row(
        "return half(4), RATES",
        setup="lazy from helpers import RATES, half",
        helpers="RATES = [1]\ndef half(n): return n / 2",
        since=(3, 15),
    ),
}

NOT_FINAL = r"M.thing is Final, .* ClassVar .* state"
ATTRS = "@attrs.define\nclass P:\n    x: int"

CONSTANTS = {
    "capitals": Row("return self.FEE", "FEE: int = 5"),
    "changed capitals": Row("self.FEE += 1\nreturn self.FEE", "FEE: int = 5"),
    "capitals without a value": Row("self.FEE += 1\nreturn self.FEE", "FEE: int"),
    "untyped capitals": Row("return self.FEE", "FEE = 5"),
    "ClassVar": Row("return self.FEE", "FEE: ClassVar[int] = 5"),
    "ClassVar of a type that can't be stored": Row(
        "return str(self.ROOT)", "ROOT: ClassVar[pathlib.Path] = pathlib.Path('a')"
    ),
    "ClassVar Final": Row("return self.FEE", "FEE: ClassVar[Final[int]] = 5", since=(3, 13)),
    **{
        f"Final{kind}": Row("return show(self.THING)", f"THING: Final{kind} = {value}", setup)
        for kind, value, setup in (
            ("", "5", ""),
            ("[int]", "5", ""),
            ("[str | None]", "None", ""),
            ("[decimal.Decimal]", "decimal.Decimal(5)", ""),
            ("[datetime.timedelta]", "datetime.timedelta(1)", ""),
            ("[tuple[str, ...]]", "('a',)", ""),
            ("[frozenset[str]]", "frozenset('ab')", ""),
            ("[pathlib.Path]", "pathlib.Path('a')", ""),
            ("[re.Pattern[str]]", "re.compile('a')", ""),
            ("[datetime.tzinfo]", "__import__('zoneinfo').ZoneInfo('UTC')", ""),
            ("[Mapping[str, int]]", "types.MappingProxyType({'a': 1})", ""),
            ("[E]", "E.A", "E = enum.Enum('E', 'A')"),
            ("[P]", "P(1)", "@dataclass(frozen=True)\nclass P:\n    x: int"),
        )
    },
    **{
        f"mutable Final{kind}": Row("pass", f"thing: Final{kind}{value}", setup, NOT_FINAL)
        for kind, value, setup in (
            ("", " = []", ""),
            ("[dict[str, int]]", " = {}", ""),
            ("[list[int]]", "", ""),
            ("[int]", "", ""),
            ("[tuple[list[int]]]", " = ([],)", ""),
            ("[P]", " = P(1)", "@dataclass(unsafe_hash=True)\nclass P:\n    x: int"),
            ("[Iterator[int]]", " = itertools.count()", ""),
        )
    },
    "Final of attrs records": Row(
        "self.ps[str(len(self.ps))] = P(1)\nreturn show(self.ps)", "ps: Final[dict[str, P]] = {}", ATTRS
    ),
    "Final of an empty tuple of them": Row(
        "self.ps += (P(1),)\nreturn show(self.ps)", "ps: Final[tuple[P, ...]] = ()", ATTRS
    ),
    "Final part": Row("pass", "part: Final[Part]", "class Part(Machine): ...", "M.part: Part is a machine"),
    "Annotated Final": Row(COUNT, "n: Annotated[Final[int], 'a'] = 0"),
}

CHECKING = "from __future__ import annotations\nif TYPE_CHECKING:\n    from collections.abc import Mapping as Table"
AT_RUN_TIME = r"{}: name 'Table' is not defined; .* at run time.* TYPE_CHECKING"
NO_SLOTS = "M.n: .* can't have slots"
INIT = "def __init__(self) -> None:\n    {}"
BASE = "class Base(Machine{}):\n    n: int\n    @command\n    {}def step(self) -> Any: ..."

ADVICE = {
    "RUF012: no value": Row(ADD.format("self.balances"), "balances: dict[str, int]"),
    "RUF012: noqa": Row(ADD.format("self.balances"), "balances: dict[str, int] = {}  # noqa: RUF012"),
    "RUF012: immutable type": Row("self.seen = [*self.seen, 1]\nreturn self.seen", "seen: Sequence[int] = []"),
    "RUF012: in __init__": Row(
        ADD.format("self.balances"), f"balances: dict[str, int]\n{INIT.format('self.balances = {}')}"
    ),
    "RUF012: only in __init__": Row(
        "pass", INIT.format("self.balances: dict[str, int] = {}"), told="M.balances is not part of the state; declare"
    ),
    "RUF008: field": Row(
        "pass", "thing: list[int] = field(default_factory=list)", head="@dataclass\nclass M(Machine):"
    ),
    "field without dataclass": Row(
        "pass", "thing: list[int] = field(default_factory=list)", told="M.thing: .*; write the value itself"
    ),
    "dataclass machine": Row(COUNT, "n: int = 0", head="@dataclass\nclass M(Machine):"),
    "dataclass machine with slots": Row(
        COUNT, "n: int = 0", head="@dataclass(slots=True)\nclass M(Machine):", told=NO_SLOTS
    ),
    "frozen dataclass machine": Row(
        "return self.n", "n: int = 0", head="@dataclass(frozen=True)\nclass M(Machine):", told="M is frozen"
    ),
    "frozen base class": Row(
        COUNT, "n: int", "@dataclass(frozen=True)\nclass Base:\n    fee: int = 5", head="class M(Base, Machine):"
    ),
    "attrs machine": Row(COUNT, "n: int = 0", head="@attrs.define\nclass M(Machine):", told=NO_SLOTS),
    "attrs machine without slots": Row(COUNT, "n: int = 0", head="@attrs.define(slots=False)\nclass M(Machine):"),
    "__slots__": Row(COUNT, f"__slots__ = ('n',)\nn: int\n{INIT.format('self.n = 0')}", told=NO_SLOTS),
    "empty __slots__": Row(COUNT, "__slots__ = ()\nn: int"),
    "pyright: super().__init__": Row(COUNT, f"n: int\n{INIT.format('super().__init__(); self.n = 5')}"),
    "pyright: final": Row(COUNT, "n: int", head="@final\nclass M(Machine):"),
    "pyright: annotated version": Row(COUNT, "version: int = 2\nn: int"),
    "ClassVar version": Row(COUNT, "version: ClassVar[int] = 2\nn: int"),
    "Final version": Row(COUNT, "version: Final = 2\nn: int"),
    "pyright: override": Row(COUNT, "@override", BASE.format("", ""), head="class M(Base):", since=(3, 12)),
    "abstract command": Row(COUNT, setup=BASE.format(", abc.ABC", "@abc.abstractmethod\n    "), head="class M(Base):"),
    "implements a Protocol": Row(
        COUNT, "n: int", "class Steps(Protocol):\n    def step(self) -> Any: ...", head="class M(Machine, Steps):"
    ),
    "overload": Row(COUNT, "n: int\n@overload\ndef step(self) -> int: ..."),
    "private attribute": Row("self._n += 1\nreturn self._n", "_n: int"),
    "mangled attribute": Row("self.__n += 1\nreturn self.__n", "__n: int = 0"),
    "property": Row(
        "self.n += 1\nreturn self._n",
        "_n: int\n@property\ndef n(self): return self._n\n@n.setter\ndef n(self, n): self._n = n",
    ),
    "PLR6301: static helper": Row("return self.half(4)", "@staticmethod\ndef half(n): return n / 2"),
    "PLR6301: static query": Row(
        "pass", "@staticmethod\n@query\ndef half(n: int) -> float: return n / 2", told="M.half"
    ),
    "PLR6301: static query, inside": Row(
        "pass", "@query\n@staticmethod\ndef half(n: int) -> float: return n / 2", told="M.half"
    ),
    "class method as a query": Row(
        "pass", "@classmethod\n@query\ndef half(cls, n: int) -> float: return n / 2", told="M.half"
    ),
    "property as a query": Row("pass", "@property\n@query\ndef half(self) -> float: return 0.5", told="M.half"),
    "query as a property": Row("pass", "@query\n@property\ndef half(self) -> float: return 0.5", told="M.half"),
    "FBT001: keyword only": Row(
        COUNT, "n: int\n@command\ndef put(self, a: int, /, *, urgent: bool = False) -> None: ..."
    ),
    "PYI019: annotated self": Row(COUNT, "n: int\n@command\ndef put(self: Self, a: int) -> None: ..."),
    "ANN002: *args": Row(
        "pass", "@command\ndef put(self, *a: int) -> None: ...", told=r"M.put: \*a: '?int'? can't be sent; use"
    ),
    "NoReturn": Row("pass", "@command\ndef put(self) -> NoReturn: raise KeyError", told="M.put: .*; write None"),
    "UP046: type parameters": Row(
        "self.items.append(1)\nreturn self.items", "items: list[X]", head="class M[X](Machine):", since=(3, 12)
    ),
    "UP047: type parameters": Row(
        "pass", "@query\ndef first[X](self, items: list[X]) -> X: return items[0]", since=(3, 12)
    ),
    "UP040: alias in the class": Row(COUNT, "type Count = int\nn: Count = 0", since=(3, 12)),
    "TypeAlias in the class": Row(COUNT, "Count: TypeAlias = int\nn: Count = 0", told="M.Count"),
    "nested record": Row(
        "self.ps.append(self.P(1))\nreturn show(self.ps)", "@dataclass\nclass P:\n    x: int\nps: list[P]"
    ),
    "nested record as an argument": Row(
        "pass",
        "@dataclass\nclass P:\n    x: int\n@command\ndef put(self, p: 'P') -> None: ...",
        told="M.put: name 'P' .* top level of the module",
    ),
    "attribute named like its type": Row(
        "return show(self.date)", "date: Optional[date] = None", "from datetime import date"
    ),
    "TC003: attribute": Row("pass", "rates: Table[str, int] = {}", CHECKING, AT_RUN_TIME.format("M.rates")),
    "TC003: ClassVar": Row("pass", "RATES: ClassVar[Table[str, int]] = {}", CHECKING, AT_RUN_TIME.format("M.RATES")),
    "TC003: base class": Row(
        "pass",
        "",
        f"{CHECKING}\nclass Base:\n    rates: Table = {{}}",
        AT_RUN_TIME.format("Base.rates"),
        head="class M(Base, Machine):",
    ),
    "TC003: method": Row("pass", "@query\ndef rates(self) -> Table: ...", CHECKING, AT_RUN_TIME.format("M.rates")),
    "TC003: method beside a part": Row(
        "pass",
        "part: Part\n@query\ndef rates(self) -> Table: ...",
        f"{CHECKING}\nclass Part(Machine): ...",
        AT_RUN_TIME.format("M.rates"),
    ),
    "TC003: private method": Row("return self._rates()", "def _rates(self) -> Table: return {}", CHECKING),
}

ROWS = {"outside": OUTSIDE, "harmless": HARMLESS, "constant": CONSTANTS, "advice": ADVICE}


def programs():
    """Yield the title, the source and the expected message of each program, like `types.programs`."""
    for group, rows in ROWS.items():
        for name, row in rows.items():
            method = f"{row.body}\n@command\ndef step(self) -> str:\n    return show(self._step())\ndef _step(self):\n"
            body = textwrap.indent(method + textwrap.indent(row.step, "    "), "    ")
            source = f"{row.setup}\n{row.head}\n{body}\nSTEPS = [lambda m: m.step()] * 2\n"
            is_postponed = source.startswith("from __future__")
            for future in (
                ("", "from __future__ import annotations\n")[: 2 - is_postponed]
                if sys.version_info >= row.since
                else ()
            ):
                told = row.told and row.told.replace("{here}", _here(future + source, row.helpers))
                yield f"{group}: {name}{future and ', postponed'}", f"{future}{source}# helpers.py\n{row.helpers}", told


def _here(source, helpers):
    """Return a pattern for the file and the line that end with `# here`."""
    for file, text in ((r"idiom_\d+", source), (r"idiom_\d+_helpers", helpers)):
        if "# here" in text:
            return rf"{file}\.py:{len(text[: text.index('# here')].splitlines())}"
    return ""

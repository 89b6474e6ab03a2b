"""The constructs of `typing`, `collections`, `enum`, `dataclasses` and `attrs`, each tried in five places."""

import sys
import typing

_BOX = """
class M(Machine):
    boxes: list[Box]

    @command
    def put(self, box: Box) -> str:
        self.boxes += [box, Box(2, {value})]
        return show(self.boxes)

    @query
    def get(self) -> list[Box]:
        return self.boxes

STEPS = [lambda m: m.get(), lambda m: m.put(Box(0.5, {value})), lambda m: m.put(Box(0.5, {value}))]
""".replace("Box(2,", "Box(2.0,")

PLACES = {
    "attribute": """
class M(Machine):
    thing: {type} = {value}

    @command
    def put(self) -> None:
        self.thing = {value}

    @query
    def get(self) -> str:
        return show(self.thing)

STEPS = [lambda m: m.get(), lambda m: m.put(), lambda m: m.get()]
""",
    "field": "@dataclass\nclass Box:\n    price: float\n    thing: {type}\n" + _BOX,
    "attrs": "@attrs.define\nclass Box:\n    price: float\n    thing: {type}\n" + _BOX,
    "argument": """
class M(Machine):
    kept: list[Any]

    @command
    def put(self, thing: {type}) -> str:
        self.kept.append(thing)
        return show(self.kept)

STEPS = [lambda m: m.put({value})]
""",
    "result": """
class M(Machine):
    @command
    def thing(self) -> {type}:
        return {value}

STEPS = [lambda m: m.thing()]
""",
}
NAMED = {
    "attribute": r"M\.thing",
    "field": r"Box\.thing",
    "attrs": r"Box\.thing",
    "argument": r"M\.put",
    "result": r"M\.thing",
}
"""The name that a warning or a refusal must mention, for each place."""


class Row(typing.NamedTuple):
    """
    :ivar told: the places where txraft refuses the construct or warns of it. It must work silently in the others.
    :ivar says: a pattern for that message, if it names something more specific than the place.
    :ivar since: the Python that has introduced it.
    :ivar only: the places where Python allows it.
    """

    type: str
    value: str
    setup: str = ""
    told: str = ""
    says: str = ""
    since: tuple[int, int] = (3, 11)
    only: str = " ".join(PLACES)


ALL = " ".join(PLACES)
SENT = "field attrs argument result"
"""The places whose values are in a call."""
FIELDS = "field attrs"
POINT = "@dataclass\nclass P:\n    x: int\n    y: float"
FROZEN = POINT.replace("dataclass", "dataclass(frozen=True)")


def record(decorator, body="x: int\ny: float = 0.5", value="P(1)", base="", **more):
    lines = "".join(f"\n    {line}" for line in body.splitlines())
    return Row(
        more.pop("type", "P"),
        value,
        f"{more.pop('before', '')}\n{decorator}\nclass P{base and f'({base})'}:{lines}",
        **more,
    )


def member(base, body, value="P.A", decorator="", **more):
    return record(decorator, body, value, base, **more)


TYPING = {
    "int": Row("int", "5"),
    "long int": Row("int", "2**70"),
    "float": Row("float", "1.5"),
    "bool": Row("bool", "True"),
    "bytes": Row("bytes", "b'a'"),
    "bytearray": Row("bytearray", "bytearray(b'a')"),
    "None": Row("None", "None"),
    "complex": Row("complex", "1j", told=ALL),
    "range": Row("range", "range(3)", told=ALL),
    "object": Row("object", "5", told=ALL),
    "Decimal": Row("decimal.Decimal", "decimal.Decimal('1.50')"),
    "Fraction": Row("fractions.Fraction", "fractions.Fraction(1, 3)", told=ALL),
    "UUID": Row("uuid.UUID", "uuid.UUID(int=5)"),
    "date": Row("datetime.date", "datetime.date(2030, 1, 2)"),
    "time": Row("datetime.time", "datetime.time(1, 2)"),
    "naive datetime": Row("datetime.datetime", "datetime.datetime(2030, 1, 2)"),
    "datetime": Row("datetime.datetime", "datetime.datetime(2030, 1, 2, tzinfo=datetime.UTC)"),
    "timedelta": Row("datetime.timedelta", "datetime.timedelta(-1, 2, 3)"),
    "Path": Row("pathlib.Path", "pathlib.Path('a')", told=ALL),
    "Pattern": Row("re.Pattern[str]", "re.compile('a')", told=ALL),
    "Any": Row("Any", "{'a': [1, 2.5, None]}"),
    "Optional": Row("Optional[int]", "None"),
    "Union": Row("Union[int, str]", "'a'"),
    "int or float": Row("int | float", "1"),
    "bool or int": Row("bool | int", "True"),
    "str or bytes": Row("str | bytes", "b'a'", told=ALL),
    "list or str": Row("list[str] | str", "['a']"),
    "list or tuple": Row("list[int] | tuple[int, ...]", "(1,)", told=ALL),
    "date or datetime": Row("datetime.date | datetime.datetime", "datetime.date(2030, 1, 2)", told=ALL),
    "Decimal or str": Row("decimal.Decimal | str", "'a'", told=ALL),
    "two dicts": Row("dict[str, int] | dict[str, str]", "{'a': 1}", told=ALL),
    "record or dict": Row("P | dict[str, int]", "P(1, 2.5)", POINT, told=ALL),
    "two records": Row("P | Q", "P(1, 2.5)", f"{POINT}\n{POINT.replace('P', 'Q')}", told=SENT),
    "optional record": Row("P | None", "P(1, 2.5)", POINT),
    "Literal": Row("Literal['a', 1, None]", "'a'"),
    "Literal bool": Row("Literal[True]", "True"),
    "Literal bytes": Row("Literal[b'a']", "b'a'", told=ALL),
    "Literal member": member("enum.Enum", "A = 1", type="Literal[P.A]"),
    "LiteralString": Row("LiteralString", "'a'", told=ALL),
    "AnyStr": Row("AnyStr", "'a'", told=ALL),
    "Text": Row("Text", "'a'"),
    "Annotated": Row("Annotated[float, 'in euros']", "1.5"),
    "Annotated unhashable": Row("Annotated[int, {'unit': 's'}]", "5"),
    "Annotated Meta": Row("Annotated[int, msgspec.Meta(gt=0)]", "5"),
    "Final": Row("Final[int]", "5", only=FIELDS),
    "Final float": Row("Final[float]", "1.5", only=FIELDS),
    "Final list": Row("Final[list[P]]", "[P(1, 2.5)]", POINT, only=FIELDS),
    "bare Final": Row("Final", "5", only=FIELDS, told=FIELDS),
    "Annotated Final": Row("Annotated[Final[int], 'id']", "5", only=f"attribute {FIELDS}"),
    "Final Annotated": Row("Final[Annotated[int, 'id']]", "5", only=FIELDS),
    "NewType": Row("Id", "Id(5)", "Id = NewType('Id', int)"),
    "NewType key": Row("dict[Id, float]", "{Id('a'): 1.5}", "Id = NewType('Id', str)"),
    "NewType record": Row("Id", "P(1, 2.5)", f"{POINT}\nId = NewType('Id', P)"),
    "TypeAlias": Row("Prices", "{'a': 1.5}", "Prices: TypeAlias = dict[str, float]"),
    "generic alias": Row("Pair[float]", "(1.5, 2.5)", "Pair = tuple[T, T]"),
    "recursive alias": Row("Tree", "[[1]]", "Tree = Union[int, list['Tree']]", told=ALL),
    "quoted": Row("'list[P]'", "[P(1, 2.5)]", POINT),
    "quoted inside": Row("list['P']", "[P(1, 2.5)]", POINT),
    "TypeVar": Row("T", "5"),
    "bound TypeVar": Row("B", "P(1, 2.5)", f"{POINT}\nB = TypeVar('B', bound=P)"),
    "List": Row("List[float]", "[1.5]"),
    "Dict": Row("Dict[int, List[str]]", "{1: ['a']}"),
    "Set": Row("Set[str]", "{'a', 'b'}"),
    "FrozenSet": Row("FrozenSet[str]", "frozenset('ab')"),
    "Tuple": Row("Tuple[int, float]", "(1, 2.5)"),
    "tuple of any length": Row("tuple[float, ...]", "(1.5, 2.5)"),
    "empty tuple": Row("tuple[()]", "()"),
    "Unpack": Row("tuple[int, Unpack[tuple[str, ...]]]", "(1, 'a', 'b')", told=ALL),
    # On Python 3.15, msgspec overlooks the star, and then refuses each value for its length, without advice.
    "unpacked tuple": Row(
        "tuple[int, *tuple[str, ...]]", "(1, 'a', 'b')", told=ALL, only=ALL if sys.version_info < (3, 15) else ""
    ),
    "bare list": Row("list", "[1, 'a']"),
    "bare dict": Row("dict", "{'a': 1}"),
    "bare tuple": Row("tuple", "(1, 'a')"),
    "bare set": Row("set", "{1, 2}"),
    "tuple key": Row("dict[tuple[int, int], str]", "{(1, 2): 'a'}"),
    "record key": Row("dict[P, int]", "{P(1, 2.5): 1}", FROZEN),
    "set of records": Row("set[P]", "{P(1, 2.5), P(2, 2.5)}", FROZEN),
    "type": Row("type[int]", "int", told=ALL),
    "Callable": Row("Callable[[int], int]", "abs", told=ALL),
    "Protocol": Row("Named", "'a'", "class Named(Protocol):\n    def upper(self) -> str: ...", told=SENT),
    "SupportsInt": Row("SupportsInt", "5", told=ALL),
    "Hashable": Row("Hashable", "5", told=ALL),
    "TypeGuard": Row("TypeGuard[int]", "True", only="result", told=ALL),
    "Self": Row("Self", "None", only="result", told=ALL),
    "Self in a record": record(
        "@dataclass", "x: int\nnext: Self | None = None", "P(1, P(2))", told=ALL, says=r"P\.next"
    ),
    "plain class": record("", "x: int = 0", "P()", told=SENT),
    "Exception": Row("ValueError", "ValueError('a')", told=ALL),
    "subclass of str": record("", "pass", "P('a')", "str", told=ALL),
    "subclass of dict": record("", "pass", "P(a=1)", "dict[str, int]", told=ALL),
    "TypedDict": record("", "x: int\ny: float", "P(x=1, y=2.5)", "TypedDict"),
    "TypedDict total": record("", "x: Required[int]\ny: float", "P(x=1)", "TypedDict, total=False"),
    "NotRequired": record("", "x: int\ny: NotRequired[float]", "P(x=1)", "TypedDict"),
    "TypedDict call": Row("P", "{'a-b': 1}", "P = TypedDict('P', {'a-b': int})"),
    "generic TypedDict": record("", "x: T", "P(x=uuid.UUID(int=1))", "TypedDict, Generic[T]", type="P[uuid.UUID]"),
    "NamedTuple": record("", base="NamedTuple"),
    "generic NamedTuple": record("", "x: T", "P(uuid.UUID(int=1))", "NamedTuple, Generic[T]", type="P[uuid.UUID]"),
    "NamedTuple subclass": record("", "pass", "P(1)", "Q", before="class Q(NamedTuple):\n    x: int"),
    "type statement": Row("Prices", "{'a': 1.5}", "type Prices = dict[str, float]", since=(3, 12)),
    "type of records": Row("Ps | None", "[P(1, 2.5)]", f"{POINT}\ntype Ps = list[P]", since=(3, 12)),
    "generic type": Row("Pair[float]", "(1.5, 2.5)", "type Pair[X] = tuple[X, X]", since=(3, 12)),
    "recursive type": Row("Tree", "[[1]]", "type Tree = int | list[Tree]", told=ALL, since=(3, 12)),
    "class P[X]": Row("P[float]", "P(1.5)", "@dataclass\nclass P[X]:\n    x: X", since=(3, 12)),
    "attrs P[X]": Row("P[float]", "P(1.5)", "@attrs.define\nclass P[X]:\n    x: X", since=(3, 12)),
    "class P[X: int]": Row("P", "P(1, 2.5)", "@dataclass\nclass P[X: int]:\n    x: X\n    y: float", since=(3, 12)),
    "class P[X = int]": Row("P", "P(1)", "@dataclass\nclass P[X = int]:\n    x: X", since=(3, 13)),
    "ReadOnly": record("", "x: ReadOnly[float]", "P(x=1.5)", "TypedDict", told=ALL, says=r"P\.x", since=(3, 13)),
    "TypeIs": Row("TypeIs[int]", "True", only="result", told=ALL, since=(3, 13)),
    "unquoted later class": record("@dataclass", "x: float\nnext: P | None = None", "P(1.5, P(2.5))", since=(3, 14)),
    "TYPE_CHECKING": Row("'Decimal | None'", "None", "if TYPE_CHECKING:\n    from decimal import Decimal", told=ALL),
    "unquoted TYPE_CHECKING": Row(
        "Decimal | None", "None", "if TYPE_CHECKING:\n    from decimal import Decimal", told=ALL, since=(3, 14)
    ),
}

COLLECTIONS = {
    "deque": Row("collections.deque[int]", "collections.deque([1])"),
    "Counter": Row("collections.Counter[str]", "collections.Counter('aab')"),
    "defaultdict": Row("collections.defaultdict[str, int]", "collections.defaultdict(int, a=1)"),
    "OrderedDict": Row("collections.OrderedDict[str, int]", "collections.OrderedDict(a=1)"),
    "ChainMap": Row("collections.ChainMap[str, int]", "collections.ChainMap({'a': 1})", told=ALL),
    "UserDict": Row("collections.UserDict[str, int]", "collections.UserDict(a=1)", told=ALL),
    "UserList": Row("collections.UserList[int]", "collections.UserList([1])", told=ALL),
    "UserString": Row("collections.UserString", "collections.UserString('a')", told=ALL),
    "namedtuple": Row("P", "P(1, 'a')", "P = collections.namedtuple('P', 'x y')"),
    "namedtuple defaults": Row("P", "P(1)", "P = collections.namedtuple('P', 'x y', defaults=[2])"),
    "array": Row("array.array", "array.array('i', [1])", told=ALL),
    "SimpleNamespace": Row("types.SimpleNamespace", "types.SimpleNamespace(a=1)", told=ALL),
    "MappingProxyType": Row("types.MappingProxyType[str, int]", "types.MappingProxyType({'a': 1})", told=ALL),
    "count": Row("'itertools.count'", "itertools.count()", told=ALL),
    **{
        name: Row(f"collections.abc.{name}[{arguments}]", value)
        for name, arguments, value in (
            ("Sequence", "float", "[1.5]"),
            ("MutableSequence", "float", "[1.5]"),
            ("Collection", "float", "[1.5]"),
            ("Mapping", "str, float", "{'a': 1.5}"),
            ("MutableMapping", "str, float", "{'a': 1.5}"),
            ("MutableSet", "str", "{'a', 'b'}"),
        )
    },
    "AbstractSet": Row("AbstractSet[str]", "{'a', 'b'}"),
    **{name: Row(f"{name}[int]", "[1]", told=ALL) for name in ("Iterable", "Container", "Reversible")},
    "Iterator": Row("Iterator[int]", "iter([1])", only="result", told=ALL),
    "KeysView": Row("KeysView[str]", "{'a': 1}.keys()", only="result", told=ALL),
    "range as Sequence": Row(
        "Sequence[int]", "range(3)", only="attribute argument result", told=ALL, says="range.* list"
    ),
    "proxy as Mapping": Row(
        "Mapping[str, int]",
        "types.MappingProxyType({'a': 1})",
        only="attribute argument result",
        told=ALL,
        says="mappingproxy",
    ),
}

ENUMS = {
    "Enum": member("enum.Enum", "A = 1\nB = 2"),
    "Enum of texts": member("enum.Enum", "A = 'a'"),
    "auto": member("enum.Enum", "A = enum.auto()"),
    "str and Enum": member("str, enum.Enum", "A = 'a'"),
    "IntEnum": member("enum.IntEnum", "A = 1"),
    "StrEnum": member("enum.StrEnum", "A = enum.auto()"),
    "Flag": member("enum.Flag", "A = 1\nB = 2", "P.A | P.B"),
    "empty Flag": member("enum.Flag", "A = 1\nB = 2", "P(0)"),
    "inverted Flag": member("enum.Flag", "A = 1\nB = 2\nC = 4", "~P.A"),
    "IntFlag": member("enum.IntFlag", "A = 1\nB = 2", "P.A | 8"),
    "alias": member("enum.Enum", "A = 1\nB = 1", "P.B"),
    "unique": member("enum.Enum", "A = 1", decorator="@enum.unique"),
    "nonmember": member("enum.Enum", "A = 1\nlimit = enum.nonmember(5)"),
    "_missing_": member("enum.Enum", "A = 1\n@classmethod\ndef _missing_(cls, value): return cls.A", "P(7)"),
    "Enum call": Row("P", "P.A", "P = enum.Enum('P', 'A B')"),
    "Enum key": member("enum.Enum", "A = 1", "{P.A: 1.5}", type="dict[P, float]"),
    "set of members": member("enum.Enum", "A = 'a'\nB = 'b'", "{P.A, P.B}", type="set[P]"),
    "Enum with __new__": member(
        "enum.Enum",
        "A = 1, 'a'\ndef __new__(cls, n, label):\n    it = object.__new__(cls)\n"
        "    it._value_, it.label = n, label\n    return it",
    ),
    "Enum of floats": member("enum.Enum", "A = 0.5", told=ALL),
    "Enum of tuples": member("enum.Enum", "A = 1, 'a'", told=ALL),
    "mixed Enum": member("enum.Enum", "A = 1\nB = 'b'", told=ALL),
    "Enum with None": member("enum.Enum", "A = 1\nB = None", told=ALL),
    "Enum of bools": member("enum.Enum", "A = True\nB = False", told=ALL),
    "Enum or str": member("enum.StrEnum", "A = 'a'", type="P | str", told=ALL),
    "two Enums": member("enum.Enum", "A = 1", type="P | Q", before="Q = enum.Enum('Q', 'B')", told=ALL),
}

_COMPUTED = "x: int\ny: float = {field}(init=False)\ndef {hook}(self): self.y = self.x / 2"

DATACLASSES = {
    **{
        f"dataclass({option})": record(f"@dataclass({option})", value="P(x=1)")
        for option in (
            *("", "frozen=True", "slots=True", "kw_only=True", "order=True", "eq=False", "repr=False"),
            *("unsafe_hash=True", "match_args=False", "frozen=True, slots=True", "slots=True, weakref_slot=True"),
        )
    },
    "own __init__": record(
        "@dataclass(init=False)", "x: int\ny: float\ndef __init__(self, n): self.x, self.y = n, n / 2"
    ),
    **{
        f"field({option})": record("@dataclass", f"x: int\ny: float = field({option})")
        for option in (
            *("default=0.5", "default_factory=float", "default=0.5, init=False", "default=0.5, repr=False"),
            *("default=0.5, compare=False", "default=0.5, kw_only=True", "default=0.5, metadata={'a': 1}"),
        )
    },
    "default_factory=list": record("@dataclass", "x: int\ny: list[float] = field(default_factory=list)"),
    "default_factory=list[float]": record("@dataclass", "x: int\ny: list[float] = field(default_factory=list[float])"),
    "computed field": record("@dataclass", _COMPUTED.format(field="field", hook="__post_init__")),
    "computed and Final": record(
        "@dataclass", _COMPUTED.format(field="field", hook="__post_init__").replace("x: int", "x: Final[int]")
    ),
    "KW_ONLY": record("@dataclass", "x: int\n_: KW_ONLY\ny: float = 0.5"),
    "InitVar": record(
        "@dataclass", "n: InitVar[int]\ny: float = 0.5\ndef __post_init__(self, n): self.y = n / 2", told=ALL
    ),
    "ClassVar field": record("@dataclass", "x: int\ny: float = 0.5\nlimit: ClassVar[int] = 5"),
    "bare ClassVar field": record("@dataclass", "x: int\ny: float = 0.5\nlimit: ClassVar = 5"),
    "Final with default": record("@dataclass", "x: int\ny: Final[float] = 0.5"),
    "private field": record("@dataclass", "_x: int\n_y: float = 0.5"),
    "property": record("@dataclass", "x: int\n@property\ndef y(self): return self.x / 2"),
    "frozen cached_property": record(
        "@dataclass(frozen=True)", "x: int\n@functools.cached_property\ndef y(self): return self.x / 2"
    ),
    "attribute of __post_init__": record("@dataclass", "x: int\ndef __post_init__(self): self.y = [self.x]"),
    "inherited": record("@dataclass", "z: int = 0", "P(1, 2.5, 3)", "Q", before=POINT.replace("P", "Q")),
    "undecorated subclass": record("", "def twice(self): ...", "P(1, 2.5)", "Q", before=POINT.replace("P", "Q")),
    "abstract base": record("@dataclass", base="abc.ABC"),
    "implements a Protocol": record("@dataclass", base="Q", before="class Q(Protocol):\n    x: int"),
    "final": record("@final\n@dataclass"),
    "__init_subclass__": record(
        "@dataclass",
        base="Q, kind='p'",
        before="class Q:\n    def __init_subclass__(cls, kind): cls.KIND = kind",
        told="attribute field",
        says="decodes P through a subclass",
    ),
    "registered subclass": record(
        "@dataclass",
        base="Q",
        type="P",
        value="Q.KINDS['P'](1)",
        before="class Q:\n    KINDS = {}\n    def __init_subclass__(cls): Q.KINDS[cls.__name__] = cls",
        told="attribute field",
        says=r"Q\.KINDS has a subclass of P",
    ),
    "generic dataclass": record(
        "@dataclass", "x: T\ny: float = 0.5", "P(uuid.UUID(int=1))", "Generic[T]", type="P[uuid.UUID]"
    ),
    "generic base": record(
        "@dataclass",
        "y: float = 0.5",
        "P(uuid.UUID(int=1))",
        "Q[uuid.UUID]",
        before="@dataclass\nclass Q(Generic[T]):\n    x: T",
        told="attribute",
    ),
    "generic base, computed": record(
        "@dataclass",
        "y: float = field(init=False)\ndef __post_init__(self): self.y = 0.5",
        "P(uuid.UUID(int=1))",
        "Q[uuid.UUID]",
        before="@dataclass\nclass Q(Generic[T]):\n    x: T",
        told="attribute",
    ),
    "recursive": record("@dataclass", "x: float\nmore: list['P']", "P(1.5, [P(2.5, [])])"),
    "nested class": Row("Q.P", "Q.P(1.5)", "class Q:\n    @dataclass\n    class P:\n        x: float"),
    "make_dataclass": Row("P", "P(1.5)", "P = dataclasses.make_dataclass('P', [('x', float)])"),
    "dataclass exception": record("@dataclass", base="Exception", told=ALL, says="P is (also )?an exception"),
    "field(doc)": record("@dataclass", "x: int\ny: float = field(default=0.5, doc='a')", since=(3, 14)),
    **{
        f"Struct({option})": record("", value="P(x=1)", base=f"msgspec.Struct, {option}")
        for option in (
            "frozen=True",
            "kw_only=True",
            "array_like=True",
            "omit_defaults=True",
            "rename='upper'",
            "tag=True",
        )
    },
    "Struct with Final": record("", "x: Final[int]\ny: float = 0.5", base="msgspec.Struct"),
}

ATTRS = {
    **{
        decorator: record(f"@{decorator}", value="P(x=1)")
        for decorator in (
            *("attrs.define", "attrs.frozen", "attrs.define(slots=False)", "attrs.define(kw_only=True)"),
            *("attrs.define(order=True)", "attrs.define(eq=False)", "attrs.frozen(cache_hash=True)"),
            *("attrs.define(unsafe_hash=True)", "attrs.define(weakref_slot=False)", "attr.s(auto_attribs=True)"),
            *("attrs.define(on_setattr=attrs.setters.frozen)", "attr.dataclass"),
        )
    },
    **{
        f"attrs.field({option})": record("@attrs.define", f"x: int\ny: float = attrs.field({option})")
        for option in (
            *("default=0.5", "factory=float", "default=0.5, init=False", "default=0.5, alias='why'"),
            *("default=0.5, eq=False", "default=0.5, kw_only=True", "default='0.5', converter=float"),
            *("default=0.5, converter=lambda y: y * 2", "default=0.5, validator=attrs.validators.gt(0)"),
            "default=attrs.Factory(lambda self: self.x / 2, takes_self=True)",
        )
    },
    "attr.ib": record("@attr.s", "x = attr.ib()\ny = attr.ib(default=0.5, type=float)"),
    "attrs private": record("@attrs.define", "_x: int"),
    "attrs computed": record("@attrs.define", _COMPUTED.format(field="attrs.field", hook="__attrs_post_init__")),
    "attrs Final": record("@attrs.define", "x: Final[int]\ny: float = 0.5"),
    "attrs ClassVar": record("@attrs.define", "x: int\nlimit: ClassVar[int] = 5"),
    "attrs own __init__": record("@attrs.define", "x: int\ndef __init__(self, n): self.__attrs_init__(n + 1)"),
    "attrs cached_property": record(
        "@attrs.frozen", "x: int\n@functools.cached_property\ndef y(self): return self.x / 2"
    ),
    "attrs inherited": record(
        "@attrs.define", "y: float = 0.5", base="Q", before="@attrs.define\nclass Q:\n    x: int"
    ),
    "attrs generic": record("@attrs.define", "x: T", "P(uuid.UUID(int=1))", "Generic[T]", type="P[uuid.UUID]"),
    "attrs recursive": record("@attrs.define", "x: float\nmore: list['P']", "P(1.5, [P(2.5, [])])"),
    "make_class": Row("P", "P(1)", "P = attrs.make_class('P', ['x'])"),
    "attrs exception": record("@attrs.define", base="Exception", told=ALL, says="P is (also )?an exception"),
}

ROWS = TYPING | COLLECTIONS | ENUMS | DATACLASSES | ATTRS


def programs():
    """Yield the title, the source and the expected message of each program. None means that it must work silently."""
    for name, row in ROWS.items():
        for place in row.only.split() if sys.version_info >= row.since else ():
            source = f"{row.setup}\n{PLACES[place].format(type=row.type, value=row.value)}"
            told = (row.says or NAMED[place]) if place in row.told.split() else None
            yield f"{name}, {place}", source, told
            yield f"{name}, {place}, postponed", f"from __future__ import annotations\n{source}", told

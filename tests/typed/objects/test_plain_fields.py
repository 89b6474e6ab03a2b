"""The fields of a plain class are what its methods assign, however they are written."""

import pytest

from txraft.typed.values.plain_fields import defaults_of, plain_fields_of

TOP = """
import collections, contextlib, dataclasses, enum, functools
from collections import defaultdict, deque
from decimal import Decimal

class Color(enum.Enum):
    RED = 1

class Base:
    def __init__(self):
        self.__own = 1

def reset(size, cart):
    cart.items = [None] * size

def bare(method):
    def wrapper(self, *arguments):
        self.calls = getattr(self, "calls", 0) + 1
        return method(self, *arguments)
    return wrapper

class Cart{}:
"""

BODIES = {
    "targets": """
    def __init__(self):
        self.a, (self.b, *self.c) = 1, (2, 3)
        self.d: int = 4
        self.e = self.f = 5
        for self.g in [1]: pass
        with contextlib.nullcontext() as self.h: pass
    def run(this):
        this.i = 0
        this.a += 1
        setattr(this, "j", 1)
        object.__setattr__(this, "k", 1)
    """,
    "other objects": """
    def __init__(self, other=None):
        self.inner = Base()
        self.inner.size = 1
    @staticmethod
    def build(other=None):
        Base().size = 1
        if other: other.size = 1
    @classmethod
    def count(cls):
        cls.made = 1
    def run(self):
        def visit(self):
            self.seen = True
        def note():
            self.noted = True
        note()
        visit(Base())
    """,
    "(Base) mangling": """
    def __init__(self):
        super().__init__()
        self.__own = 2
    """,
    "slots": """
    __slots__ = ("a", "__b", "__weakref__")
    def __init__(self):
        self.a = self.__b = 1
    """,
    "setters": """
    def __init__(self):
        self.price = 1
    @property
    def price(self): return self._price
    @price.setter
    def price(self, value): self._price = value
    """,
    "decorators": """
    @bare
    def run(self):
        self.a = 1
        with self.opened(): self.remembered(), self.chosen(1)
    @contextlib.contextmanager
    def opened(self):
        self.b = 1
        yield
    @functools.cache
    def remembered(self):
        self.c = 1
    @functools.singledispatchmethod
    def chosen(self, value):
        self.d = 1
    """,
    "helpers": """
    def __init__(self):
        reset(3, cart=self)
    """,
}


def cart_of(project, body, bases=""):
    return project.load("cart:Cart", {"cart.py": TOP.format(bases) + body})


@pytest.mark.parametrize("name", BODIES)
def test_the_fields_are_the_attributes_that_an_object_gets(project, name):
    kind = cart_of(project, BODIES[name], "(Base)" * name.startswith("(Base)"))
    cart = kind()
    getattr(cart, "run", lambda: None)()
    state = cart.__getstate__()
    assert [*plain_fields_of(kind).assigned] == sorted(state[1] if type(state) is tuple else state)


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("[]", "list(range(3))", True),
        ("[0] * 3", "[each for each in 'ab']", True),
        ("items or []", "[]", True),
        ("{}", "dict()", True),
        ("0", "1.5", True),
        ("''", "f'{items}'", True),
        ("deque()", "collections.deque(maxlen=3)", True),
        ("[]", "{}", False),
        ("[]", "deque[int]()", False),
        ("{}", "{1}", False),
        ("{}", "defaultdict(list)", False),
        ("defaultdict(set)", "defaultdict(list)", False),
        ("0", "Decimal(0)", False),
        ("{}", "Base()", False),
        ("[] if items is None else items", "{} if items is None else items", False),
    ],
)
def test_the_constructor_shows_the_type_of_a_field(project, one, other, is_same):
    body = f"    def __init__(self, items):\n        self.a, self.b = {one}, 0\n        self.fill(items)\n"
    initial = plain_fields_of(cart_of(project, f"{body}    def fill(self, items): self.c = {other}")).initial
    assert initial["a"] and initial["c"] and (initial["a"] == initial["c"]) is is_same


def test_only_an_immutable_class_attribute_is_a_default(project):
    values = "None", "0", "''", "(1, 2)", "Color.RED", "Decimal(1)", "[]", "([],)", "Base()", "lambda self: 0", "len"
    kind = cart_of(project, "".join(f"    a{number} = {each}\n" for number, each in enumerate(values)))
    assert [*defaults_of(kind)] == [f"a{number}" for number in range(6)]

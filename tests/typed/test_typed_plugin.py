"""Typed machines as plugins, and in the simulation."""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import os
import random
import re
import secrets
import subprocess
import sys
import time
import uuid
from datetime import datetime as clock
from os import environ
from random import choice
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pytest

from tests.support.loaded_shops import loader
from tests.support.source_findings import findings
from txraft import Machine, command, query
from txraft.config.plugins import find_state_machine, id_of
from txraft.errors import ConfigError, UnsafeCode
from txraft.testing import MachineBroken, StateDiverged, simulate
from txraft.testing.campaign import run_seeds
from txraft.testing.simulation import Options
from txraft.testing.workloads.machines import find_simulated
from txraft.typed.calls.methods import signature_of
from txraft.typed.plugin import TypedPlugin


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclasses.dataclass
class Tree:
    name: str
    children: list[Tree]
    parent: Tree | None = None


class Pair(NamedTuple):
    left: int
    right: bytes


class Circle(msgspec.Struct, tag=True):
    radius: Annotated[int, msgspec.Meta(gt=3, le=5)]


class Square(msgspec.Struct, tag=True):
    side: float


# Earlier versions of msgspec can't inspect a literal of mixed types.
MSGSPEC = tuple(map(int, msgspec.__version__.split(".")[:2]))
Choice = Literal["a", 5] if MSGSPEC >= (0, 23) else Literal["a", "b"]


class Everything(Machine):
    """Takes values of all types."""

    version = 3
    total: int

    @command
    def take(
        self,
        tree: Tree,
        pair: Pair,
        shape: Circle | Square,
        words: dict[Annotated[str, msgspec.Meta(min_length=2, max_length=3)], set[Level]],
        when: tuple[datetime.datetime, datetime.date, datetime.time, datetime.timedelta],
        what: Choice,
        *,
        price: decimal.Decimal,
        key: uuid.UUID,
        flags: frozenset[bool],
        anything: Any,
    ) -> int:
        self.total += 1
        return self.total


class Bad(Machine):
    """Its comment gets the bug past the source check, so that the simulation has to find it."""

    totals: dict[str, int]

    @command
    def add(self, name: str) -> None:
        self.totals[name] = 1

    @query
    def count(self, name: str) -> int:
        return self.totals.setdefault(name, 0)  # deterministic


class Ordered(Machine):
    names: set[str]

    @command
    def add(self, name: str) -> list[str]:
        self.names.add(name)
        return list(self.names)  # deterministic


class Diary(Machine):
    days: list[str]

    @command
    def write(self) -> int:
        self.days.append(str(self.now.astimezone().date()))  # deterministic
        return len(self.days)


class Limited(Machine):
    total: int

    @command
    def add(self) -> None:
        self.total += 1

    def check(self) -> None:
        assert self.total < 3


class Typo(Machine):
    total: int

    @command
    def add(self) -> int:
        return self.totl  # type: ignore[attr-defined,no-any-return]


class Queue(Machine):
    """Its jobs are done when time has passed, in an order that differs between processes."""

    waiting: dict[str, datetime.timedelta]
    done: list[str]

    @command
    def add(self, job: str) -> None:
        self.waiting[f"job {job}"] = self.elapsed + datetime.timedelta(milliseconds=300)

    def wake_at(self) -> datetime.timedelta | None:
        return min(self.waiting.values(), default=None)

    def wake(self) -> None:
        self.done += set(self.waiting)  # deterministic
        self.waiting = {}


class Interrupted(Machine):
    total: int

    @command
    def add(self) -> None:
        raise KeyboardInterrupt


class Worldly(Machine):
    seen: list[str]

    @command
    def module(self) -> float:
        return time.time()

    @command
    def function(self) -> str:
        return choice(self.seen)

    @command
    def method(self) -> str:
        return str(clock.now(datetime.UTC))

    @command
    def environment(self) -> str:
        return environ["HOME"]

    @command
    def shard(self, user: str) -> int:
        return hash(user) % 16

    @command
    def token(self) -> str:
        return secrets.token_hex()

    def helper(self) -> uuid.UUID:
        return uuid.uuid4()

    @command
    def helped(self) -> uuid.UUID:
        return self.helper()

    @command
    def default(self, texts: list[str] = []) -> int:  # noqa: B006
        texts.append("")
        return len(texts)


class Meddling(Machine):
    total: int
    jobs: list[str]
    sums: dict[str, list[int]]

    @query
    def attribute(self) -> int:
        self.total += 1
        return self.total

    @query
    def item(self, name: str) -> None:
        self.sums[name][0] = 1

    @query
    def result(self) -> str:
        return self.jobs.pop()

    @query
    def default(self, name: str) -> list[int]:
        return self.sums.setdefault(name, [])

    @query
    def statement(self, name: str) -> None:
        self.sums[name].sort()


class Careful(Machine):
    seen: dict[str, str]
    cache: int

    @command
    def see(self, time: datetime.datetime, key: uuid.UUID) -> str:
        rng = random.Random(5)
        self.seen[str(time.time())] = str(rng.random())
        return os.environ["HOME"]  # deterministic

    @query
    def age(self) -> float:
        return time.time()

    @query
    def first(self, wanted: set[str]) -> str:
        wanted.add("")
        found = sorted(self.seen)
        found.append("")
        self.cache = 1  # deterministic
        return [*self.seen][:].pop() + found.pop()


class Long(Machine):
    """Its first entry has the initial state, and is longer than the simulation's lowest limits."""

    text: str = 900 * "x"

    @command
    def set(self, text: str) -> None:
        self.text = text


@pytest.mark.gate
def test_a_machine_is_found_by_module_and_class() -> None:
    plugin = find_state_machine(f"{__name__}:Everything")
    assert (plugin.description, id_of(plugin)) == ("Takes values of all types.", "everything/3")
    with pytest.raises(ConfigError, match="everything_port is unknown: the state machine everything has no settings"):
        plugin.build({"everything_port": "80"})


def test_txraft_imports_no_machine_until_it_is_asked_for() -> None:
    """Every twistd command imports txraft."""
    code = "import sys, txraft; print('msgspec' in sys.modules); txraft.Machine; print('msgspec' in sys.modules)"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout.split() == ["False", "True"]


def test_the_name_is_that_of_the_class_in_lower_case() -> None:
    assert TypedPlugin(type("HTTPCacheV2", (Limited,), {})).name == "httpcache_v2"
    with pytest.raises(ConfigError, match="KV has the name of txraft's key-value store; rename the class"):
        TypedPlugin(type("KV", (Limited,), {}))


def test_a_class_that_cannot_be_served_is_an_error_of_the_configuration() -> None:
    with pytest.raises(ConfigError, match="Machine can't be served: Machine has neither a @command nor a @query"):
        find_state_machine("txraft:Machine")


def test_invented_calls_fit_the_types() -> None:
    plugin, (_, codec) = TypedPlugin(Everything), *signature_of(Everything.take).calls.values()
    calls = [codec.decode(plugin.command(random.Random(seed))) for seed in range(300)]
    assert {type(call.shape) for call in calls} == {Circle, Square}
    assert {len(call.words) for call in calls} == {0, 1, 2, 3}
    assert plugin.command(random.Random(5)) == plugin.command(random.Random(5))


@pytest.mark.full
@pytest.mark.parametrize(
    ("machine", "error", "why"),
    [
        (Bad, MachineBroken, "a query changed the state"),
        (Ordered, StateDiverged, "two replicas differ in a result"),
        (Diary, StateDiverged, r"PYTHONHASHSEED=. TZ=UTC"),
        (Typo, MachineBroken, r"AttributeError: 'Typo' object has no attribute 'totl', raised .*plugin.py:\d+"),
        (Limited, MachineBroken, r"check\(\) raised: AssertionError"),
        (Queue, StateDiverged, r"after advance\(\) to .* ms at index"),
    ],
)
def test_the_simulation_finds_wrong_machines(machine: type[Machine], error: type[Exception], why: str) -> None:
    with pytest.raises(error, match=why):
        simulate(f"{__name__}:{machine.__name__}", seeds=3)


def test_ctrl_c_ends_the_simulation_and_is_no_violation() -> None:
    with pytest.raises(KeyboardInterrupt):
        run_seeds([Options.expand(0, machine=f"{__name__}:Interrupted")], jobs=1)


@pytest.mark.gate
def test_the_simulation_passes_a_machine_with_long_entries() -> None:
    simulate(f"{__name__}:Long", seeds=1)


@pytest.mark.parametrize(
    ("method", "why"),
    [
        ("module", "time.time, which differs between servers; use self.now"),
        ("function", "random.choice, which differs between servers; use self.random"),
        ("method", "datetime.datetime.now, which differs between servers; use self.now"),
        ("environment", "os.environ, which differs between servers; let the caller pass the value"),
        ("shard", "hash, which differs between servers; use zlib.crc32, for example"),
        (
            "token",
            "secrets.token_hex, which differs between servers; use self.random, or let the caller make the secret",
        ),
        ("helper", "uuid.uuid4, which differs between servers; use self.random"),
    ],
)
def test_a_command_that_reads_the_outside_world_is_refused(method: str, why: str) -> None:
    line = getattr(Worldly, method).__code__.co_firstlineno + (1 if method == "helper" else 2)
    assert f"tests/typed/test_typed_plugin.py:{line}: Worldly.{method} uses {why}" in findings(Worldly)


def test_a_command_that_changes_its_default_is_refused() -> None:
    [finding] = [each for each in findings(Worldly) if "Worldly.default" in each]
    assert "texts, which isn't part of the state" in finding


@pytest.mark.parametrize(
    ("method", "changed"),
    [
        ("attribute", "self.total"),
        ("item", "self.sums[name]"),
        ("result", "self.jobs"),
        ("default", "self.sums"),
        ("statement", "self.sums[name]"),
    ],
)
def test_a_query_that_changes_the_state_is_refused(method: str, changed: str) -> None:
    """Only one server would change."""
    function = getattr(Meddling, method)
    place = f"tests/typed/test_typed_plugin.py:{function.__code__.co_firstlineno + 2}: Meddling.{method}"
    [finding] = [each for each in findings(Meddling) if each.startswith(place)]
    assert finding.startswith(f"{place} is a @query, but changes {changed} only on the server")


TALLY = """
from txraft import Machine, command, query

class Tally(Machine):
    total: int = 0

    @command
    def add(self) -> None:
        self.total += 1

    @query
    def read(self) -> int:
        return self.total
"""


def test_a_replaced_file_causes_no_finding_about_the_imported_class(tmp_path, monkeypatch) -> None:
    """A web worker may take over the server long after its import."""
    module = loader(tmp_path, monkeypatch)(TALLY)
    [path] = tmp_path.glob("*.py")
    path.write_text("\n" * 4 + TALLY)
    assert findings(module.Tally) == TypedPlugin(module.Tally).doubts() == []


def test_local_names_and_marked_lines_are_allowed() -> None:
    assert findings(Careful) == findings(Everything) == []


def test_the_simulation_refuses_it_too() -> None:
    with pytest.raises(UnsafeCode, match="which differs between servers"):
        find_simulated(f"{__name__}:Worldly", {})


COUNT = 0


def stamp() -> float:
    return time.time()


@dataclasses.dataclass
class Ticket:
    key: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)
    made: datetime.datetime = dataclasses.field(default_factory=clock.now)
    notes: list[str] = dataclasses.field(default_factory=list)
    done = False
    tags = []
    LIMIT = 5

    def __post_init__(self) -> None:
        self.home = os.environ.get("HOME")


class Desk(Machine):
    tickets: list[Ticket]
    names: set[str]

    @command
    def open(self) -> float:
        global COUNT
        COUNT += 1
        self.tickets.append(Ticket())
        for name in self.names:
            self.tickets[-1].notes.append(name)
        for name in sorted(self.names):
            self.names.discard(name)
        return stamp() + time.monotonic() + COUNT


def subjects(messages: list[str]) -> list[str]:
    return [re.sub(r"^tests/typed/test_typed_plugin.py:\d+: |,? which.*|: .*", "", each) for each in messages]


def test_one_refusal_lists_each_finding() -> None:
    assert subjects(findings(Desk)) == [
        "Desk.open changes COUNT",
        "stamp uses time.time",
        "Ticket.key uses uuid.uuid4",
        "Ticket.made uses datetime.datetime.now",
        "Ticket.__post_init__ uses os.environ",
        "Desk.open depends on the order of the set `self.names`",
        "Desk.open uses time.monotonic",
    ]


class Inbox(Machine):
    @command
    def hand_in(self, ticket: Ticket) -> None: ...


def test_a_field_without_a_type_gets_a_warning_unless_the_client_checks_it() -> None:
    done, tags = (f"Ticket.{name} has no type, so it is not a field" for name in ("done", "tags"))
    assert subjects(TypedPlugin(Desk).doubts()) == [done, tags]
    assert done not in subjects(TypedPlugin(Inbox).doubts())
    assert TypedPlugin(Careful).doubts() == TypedPlugin(Everything).doubts() == []

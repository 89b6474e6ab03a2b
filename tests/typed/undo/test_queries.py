"""A method that only reads gets the default for a missing key of a `defaultdict`, and leaves no key behind."""

import collections
import functools
import operator
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import msgspec
import pydantic
import pytest

from tests.support.typed_log import Log
from tests.typed.undo.libraries import library
from txraft import Machine, command, keep_changes, on_leader, query
from txraft.core.levels import CURRENT
from txraft.parts import Database
from txraft.testing import InMemory, pass_time
from txraft.typed.undo.queries import may_store_defaultdict

ASKED = defaultdict(int)  # deterministic


@functools.cache
def doubled(number):
    return 2 * number


class Limiter:
    def __init__(self):
        self.hits = collections.defaultdict(int)

    def __getitem__(self, name):
        return self.hits[name]

    @property
    def of_root(self):
        return self.hits["root"]


READS = {
    "item": lambda self: self.counts["x"],
    "nested": lambda self: len(self.groups["a"]["x"]),
    "object": lambda self: self.limiter["x"] + self.limiter.of_root,
    "key": lambda self: len(max("xy", key=self.counts.__getitem__)) - 1,
    "getter": lambda self: operator.itemgetter("x")(self.counts),
    "format": lambda self: int("{x}".format_map(self.counts)),
    "library": lambda self: library.call(operator.getitem, self.counts, "x"),
}


class Site(Machine):
    counts: defaultdict[str, int]
    groups: dict[str, defaultdict[str, list[int]]]
    limiter: Limiter = Limiter()

    @command
    def fill(self) -> int:
        self.groups["a"] = defaultdict(list)
        return self.count_of("filled")

    @query
    def read(self, how: str) -> int:
        return READS[how](self)

    @query
    def count_of(self, name: str) -> int:
        return self.counts[name]

    @query
    def table(self) -> dict[str, int]:
        found = dict()  # noqa: C408 - a rollback would empty this one
        found["x"] = self.counts["x"]
        return found

    @query
    def fail(self) -> None:
        raise KeyError(self.counts["x"])

    @query
    def cached(self, number: int) -> int:
        ASKED[number] += 1
        (local := defaultdict(list))[number].append(doubled(number))
        return local[number][0]


def keys_in(site):
    return [*site.counts, *site.groups["a"], *site.limiter.hits]


@pytest.mark.parametrize("run", ["replica", "in memory", "plain"], indirect=True)
def test_a_query_leaves_no_key_but_a_command_does(run):
    site, call = run(Site)
    call("fill")
    assert [call("read", how) for how in READS] == [0] * len(READS)
    assert call("table") == {"x": 0}
    with pytest.raises(KeyError):
        call("fail")
    assert keys_in(site) == ["filled"]


def test_a_query_that_adds_no_key_keeps_its_caches():
    log = Log.of_level(CURRENT, Site)
    assert [log.ask(Site.cached, 4) for _ in range(3)] == [8] * 3
    assert (ASKED[4], doubled.cache_info().hits) == (3, 2)


class Timed(Machine):
    counts: defaultdict[str, int]

    def wake_at(self):
        return self.elapsed + timedelta(hours=1) if self.counts["wake"] else None

    def wake(self):
        pass

    @command
    def sweep(self) -> None:
        pass

    @on_leader(sweep)
    def tidy(self):
        return () if self.counts["leader"] else None

    @command
    def add(self) -> None:
        self.counts["added"] += 1


def test_timers_leave_no_key():
    memory, plain = InMemory(Timed), Timed()
    with memory.connect() as client:
        client.add(), plain.add()
    memory.pass_time(timedelta(seconds=5)), pass_time(plain, timedelta(seconds=5))
    assert [*memory.machine.counts] == [*plain.counts] == ["added"]


class Watched(Machine):
    counts: defaultdict[str, int]

    def metrics(self):
        yield "errors", self.counts["errors"]

    def check(self):
        assert self.counts["debts"] == 0

    @query
    def keeping(self) -> None:
        self.counts["kept"], keep_changes()


def test_metrics_checks_and_keep_changes_leave_no_key():
    log = Log.of_level(CURRENT, Watched)
    assert log.replica.metrics() == {"errors": 0}
    log.replica.check_parts(), log.ask(Watched.keeping)
    assert log.replica.machine.counts == {}


@pytest.mark.gate
def test_a_query_of_a_plain_object_with_a_database_leaves_no_key():
    class WithTables(Watched):
        db: Database = Database("CREATE TABLE t (n INTEGER) STRICT")

        @query
        def total(self) -> int:
            return self.counts["x"] + len(self.db.execute("SELECT * FROM t"))

    assert ((machine := WithTables()).total(), machine.counts) == (0, {})


@dataclass
class Shelf:
    rows: dict[str, list[int]] = field(default_factory=functools.partial(defaultdict, list))


class Rack(msgspec.Struct):
    rows: dict[str, int] = msgspec.field(default_factory=lambda: defaultdict(int))


class Drawer(pydantic.BaseModel):
    _rows: Any = pydantic.PrivateAttr(default_factory=lambda: defaultdict(int))


class Box:
    def __init__(self, rows):
        self.rows = rows


@pytest.mark.parametrize("record", [Shelf, Rack, Drawer])
def test_a_default_factory_may_store_a_defaultdict(record):
    class Store(Machine):
        records: list[record]

    assert may_store_defaultdict(Store)


def test_a_defaultdict_that_only_a_snapshot_has_brought_is_guarded():
    class Store(Machine):
        boxes: collections.deque[Box] = collections.deque([Box(defaultdict(int))])

        @query
        def read(self) -> int:
            return self.boxes[0].rows["x"]

    log = Log.of_level(CURRENT, Store)
    assert (log.ask(Store.read), log.replica.machine.boxes[0].rows) == (0, {})


Table = defaultdict


def assigned(self):
    self.rows = collections.defaultdict(int)


def renamed(self):
    self.rows = Table(int)


def stored_later(self):
    rows = defaultdict(int)
    self.rows = rows


def inner_stored(self):
    rows = defaultdict(lambda: defaultdict(int))
    self.rows = rows["x"]


def imported(self):
    from tests.typed.undo.libraries import new_table

    self.rows = new_table()


def only_local(self):
    rows: defaultdict[str, int] = defaultdict(int)
    for name in rows:
        rows[name] += name in rows
    self.rows = dict(rows) | {name: len(rows) for name, _ in rows.items()}


@pytest.mark.parametrize("helper", [assigned, renamed, stored_later, inner_stored, imported, only_local])
def test_only_a_machine_that_may_store_a_defaultdict_pays_for_it(helper):
    class Store(Machine):
        rows: dict[str, int]

        @command
        def fill(self) -> None:
            helper(self)

        @query
        def grouped(self) -> dict[str, int]:
            return defaultdict(int, self.rows)

    assert may_store_defaultdict(Store) is (helper is not only_local)

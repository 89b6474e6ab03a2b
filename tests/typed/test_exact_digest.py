"""The digest for rollouts tells apart all that a command can see."""

from __future__ import annotations

import dataclasses
import datetime as dt
import functools
from collections import Counter, defaultdict, deque
from decimal import Decimal
from typing import Any

import pytest

from tests.support.typed_log import Log
from txraft import Machine, command
from txraft.parts import Database
from txraft.typed.state_machine import TypedStateMachine


@dataclasses.dataclass
class Item:
    value: Any = None

    @functools.cached_property
    def shown(self):
        return str(self.value)


class Box(Machine):
    one: Any = None
    other: Any = None

    @command
    def clear(self) -> None:
        self.one = None


def holding(one, other=None):
    replica = Log(Box).replica
    replica.machine.one, replica.machine.other = one, other
    return replica


def exact(replica):
    return replica.exact_digest(lambda count: None)


def marked():
    item = Item()
    item.mark = 1
    return item


def ring(length):
    items = [Item() for _ in range(length)]
    for number, item in enumerate(items):
        item.value = items[number - 1]
    return items[0]


NOON = dt.datetime(2020, 1, 1, 12, tzinfo=dt.UTC)
LOOK_ALIKES = {
    "order": [{"ann": 1, "bob": 1}, {"bob": 1, "ann": 1}],
    "late order": [dict.fromkeys([*range(9000), *end]) for end in ("ab", "ba")],
    "numbers": [1, 1.0, True, Decimal(1), Decimal("1.0"), 0.0, -0.0],
    "keys": [{1: 0}, {1.0: 0}, {1}, {1.0}],
    "zones": [NOON, NOON.astimezone(dt.timezone(dt.timedelta(hours=1))), NOON.replace(fold=1)],
    "sequences": [[], (), deque(), deque(maxlen=3), set(), frozenset(), b"", bytearray()],
    "mappings": [{}, Counter(), defaultdict(int), defaultdict(list)],
    "sharing": [[[], []], [[]] * 2, [Item(), Item()], [Item()] * 2, ring(1), ring(2)],
    "attributes": [Item(), marked()],
    "sets": [{"ann", "bob", "eve"}, {("ann", 1), ("bob", 2), frozenset("abc")}],
}


@pytest.mark.parametrize("values", LOOK_ALIKES.values(), ids=LOOK_ALIKES)
def test_look_alikes_differ_and_each_equals_its_snapshot(values):
    replicas = [holding(Item(value)) for value in values]
    assert len({*map(exact, replicas)}) == len(values)
    for replica in replicas:
        restored = TypedStateMachine(Box)
        restored.restore(replica.snapshot())
        assert exact(restored) == exact(replica)


def test_an_object_that_two_attributes_share_counts():
    assert exact(holding(shared := [], shared)) != exact(holding([], []))


def test_caches_and_the_sharing_of_immutable_values_do_not_count():
    item, pair = Item(1), (1, 2)
    assert item.shown
    assert exact(holding(item, [pair, pair])) == exact(holding(Item(1), [pair, (*[1, 2],)]))


def test_a_value_that_no_snapshot_holds_hides_no_other_attribute():
    found = [exact(holding([[1], defaultdict(lambda: 1)], other)) for other in (1, 1, 1.0)]
    assert found[0] == found[1] != found[2]


def test_a_large_state_shows_progress():
    counts = []
    holding([*range(50_000)]).exact_digest(counts.append)
    assert len(counts) > 10


def test_each_process_and_release_has_the_same_digest():
    assert exact(holding(LOOK_ALIKES)).hex() == "05b3aee88144d2751d99a510f07f23aa"


def test_the_regular_digest_of_a_database_is_exact():
    class Rows(Machine):
        db: Database = Database("CREATE TABLE t (x); CREATE TABLE n (id INTEGER PRIMARY KEY AUTOINCREMENT)")

        @command
        def run(self, script: str) -> None:
            for sql in script.split(";"):
                self.db.execute(sql)

    rows = ["1, 1", "2, 1", "1, 1.0", "1, '1'", "1, x'31'", "1, 0.0", "1, -0.0"]
    scripts = [f"INSERT INTO t (rowid, x) VALUES ({row})" for row in rows]
    scripts += [f"INSERT INTO n VALUES ({number}); DELETE FROM n" for number in (1, 2)]
    found = set()
    for script in scripts:
        log = Log(Rows)
        log.call(Rows.run, script)
        found.add(str(log.replica.digest(lambda count: None)))
    assert len(found) == len(scripts)

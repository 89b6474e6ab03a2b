"""The checksums of outcomes: what changes them, and what must not."""

from __future__ import annotations

import datetime as dt
import itertools
import math
from typing import Any

import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.parts import Database
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.packs import encode_pack
from txraft.typed.calls.prefixes import FLOOR
from txraft.typed.state_machine import TypedStateMachine

SCRIPT = []  # deterministic


def act():
    if isinstance(outcome := SCRIPT.pop(0), Exception):
        raise outcome
    return outcome


class Actor(Machine):
    @command
    def act(self) -> Any:
        return act()

    @query
    def look(self) -> Any:
        return act()

    def wake_at(self):
        return dt.timedelta(seconds=1)

    def wake(self):
        act()


class Other(Machine):
    db: Database = Database(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, up INTEGER REFERENCES t DEFERRABLE INITIALLY DEFERRED)"
    )

    @command
    def orphan(self) -> int:
        self.db.execute("INSERT INTO t VALUES (1, 2)")
        return 1


ACT, UNKNOWN = encode_call(Actor.act, (), {}), encode_call(Other.orphan, (), {})


def sums(entries, script=(), machine=Actor):
    replica, SCRIPT[:] = Log(machine).replica, script
    replica.apply(2, entries, 1000)
    return replica.outcomes()


def alone(*script):
    return sums([ACT] * len(script), script)


def packed(*script):
    return sums([encode_pack([ACT] * len(script))], script)


def woken(*script):
    replica, SCRIPT[:] = Log(Actor).replica, script
    for index in range(2, 2 + len(script)):
        replica.advance(index, 1000, 1000 + index)
    return replica.outcomes()


@pytest.mark.parametrize("run", [alone, packed])
def test_other_results_change_only_the_second_sum(run):
    scripts = [(3,), (5,), (None,), (3, 5), (5, 3), (4, 4), ([1, 4],), ([2, 3],), (300,), (555,), (1.0,), (1 - 1e-16,)]
    scripts += itertools.product([False, True], repeat=6)
    errors, results = zip(*(run(*script) for script in scripts), strict=True)
    assert {*errors} == {0}
    assert len({*results}) == len(scripts)


@pytest.mark.parametrize("run", [alone, packed])
def test_the_order_within_a_result_does_not_count(run):
    names = [f"name {number}" for number in range(1000)]
    assert run(names, 1, "ab") == run(names[::-1], 1, "ba")


@pytest.mark.parametrize("run", [alone, packed, woken])
def test_the_first_sum_says_which_call_raised_which_class(run):
    scripts = [*itertools.product([None, KeyError(), ValueError()], repeat=3)]
    assert len({run(*script)[0] for script in scripts}) == len(scripts)


@pytest.mark.parametrize("run", [alone, packed, woken])
@pytest.mark.parametrize("arguments", [("text",), (2**70,), (2**70, math.inf), (10**5000,), ("\ud800",)], ids=range(5))
def test_the_module_and_the_content_of_an_exception_do_not_count(run, arguments):
    one, other = (type("Closed", (Exception,), {"__module__": name}) for name in ("__main__", "shop.errors"))
    assert run(one(), 1) == run(other(*arguments), 1)


@pytest.mark.parametrize("entry", [bytes, lambda call: encode_pack([call])])
def test_refusals_and_failed_commits_count_as_errors(entry):
    found = [sums([entry(UNKNOWN)]), sums([entry(b"\x01")]), sums([entry(UNKNOWN)], machine=Other)]
    assert len({errors for errors, _ in found} - {0}) == 3
    assert {results for _, results in found} == {0}


def test_queries_and_entries_without_a_call_add_nothing():
    log, SCRIPT[:] = Log(Actor), [1, KeyError()]
    for _ in range(2):
        log.replica.query(encode_call(Actor.look, (), {}))
    log.append(FLOOR + b"cluster")
    log.replica.advance(3, 1000, 999)
    assert log.replica.outcomes() == (0, 0)


ENTRIES = [ACT, encode_pack([ACT, UNKNOWN, ACT, ACT]), ACT, b"\x01", encode_pack([ACT, ACT]), ACT]
OUTCOMES = [3, "ann", KeyError("bob"), None, ValueError(), 0.5, {"a": [2**70]}, True]


@pytest.mark.parametrize("cut", range(len(ENTRIES)))
def test_the_sums_of_a_range_do_not_depend_on_runs_or_snapshots(cut):
    first, second, SCRIPT[:] = Log(Actor).replica, TypedStateMachine(Actor), OUTCOMES
    first.apply(2, ENTRIES[:cut], 1000)
    second.restore(first.snapshot())
    second.apply(2 + cut, ENTRIES[cut:], 1000)
    both = zip(first.outcomes(), second.outcomes(), strict=True)
    assert tuple(sum(each) % 2**64 for each in both) == sums(ENTRIES, OUTCOMES)


def test_the_sums_are_those_that_servers_have_stored():
    assert sums(ENTRIES, OUTCOMES) == (8348095233795140067, 43658772760)
    assert woken(None, KeyError()) == (17570146067226155627, 18240296443733660046)

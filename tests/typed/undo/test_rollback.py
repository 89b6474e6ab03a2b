"""A command that raises an exception changes nothing: on a replica, under `InMemory` and in a plain object."""

import contextlib
import copy
import functools
import heapq
import json
import operator
import pickle
import sys
import threading
import tracemalloc
import types
import weakref
from collections import defaultdict
from collections.abc import MutableMapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
from unittest import mock

import attrs
import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.support.typed_log import Log
from tests.typed.undo.libraries import library
from txraft import Machine, command, keep_changes, query
from txraft.core.levels import CURRENT, Feature
from txraft.parts import Database, Jobs, on_failed
from txraft.testing import pass_time
from txraft.typed.calls.methods import encode_call
from txraft.typed.undo import saving


class Wallet(Machine):
    cents: dict[str, int] = {"ann": 50, "bob": 0}
    history: list[str]

    @command
    def deposit(self, name: str, cents: int) -> None:
        self.cents[name] += cents

    @command
    def withdraw(self, name: str, cents: int) -> None:
        if self.cents[name] < cents:
            raise ValueError("not enough")
        self.cents[name] -= cents

    @command
    def pay(self, source: str, target: str, cents: int = 1, *, note: str = "") -> None:
        self.deposit(target, cents)
        self.withdraw(source, cents)

    @command
    def try_to_pay(self) -> None:
        try:
            self.pay("ann", "bob", 500)
        except ValueError:
            self.history.append("failed")

    @command
    def report(self) -> None:
        problems = sorted(self.cents)
        problems.append("end")
        self.history.append("x")
        raise ValueError(problems, self.history)  # is undone

    @command
    def unencodable(self) -> Any:
        self.history.append("x")
        return object()

    @query
    def what_if(self) -> int:
        other = copy.deepcopy(self)
        with pytest.raises(ValueError):
            other.pay("ann", "bob", 500)
        return other.cents["bob"]


def test_a_command_that_calls_others_is_one_transaction(run):
    wallet, call = run(Wallet)
    with pytest.raises(ValueError, match="not enough"):
        call("pay", "ann", "bob", 500)
    call("pay", "ann", "bob")
    assert wallet.cents == {"ann": 49, "bob": 1}


def test_an_exception_that_the_command_catches_undoes_nothing(run):
    wallet, call = run(Wallet)
    call("try_to_pay")
    assert (wallet.cents, wallet.history) == ({"ann": 50, "bob": 500}, ["failed"])


def test_an_exception_keeps_the_values_that_it_was_raised_with(run):
    wallet, call = run(Wallet)
    with pytest.raises(ValueError) as raised:
        call("report")
    assert "'end'" in str(raised.value) and "'x'" in str(raised.value) and wallet.history == []


def test_a_copy_in_a_query_rolls_back_like_a_plain_object():
    assert Log.of_level(CURRENT, Wallet).ask(Wallet.what_if) == Wallet().what_if() == 0


def test_a_result_that_cannot_be_encoded_changes_nothing():
    log = Log.of_level(CURRENT, Wallet)
    with pytest.raises(TypeError, match="can't be encoded"):
        log.call(Wallet.unencodable)
    assert log.replica.machine.history == []


def test_entries_of_the_old_rule_keep_their_changes_although_the_code_is_rewritten():
    Log.of_level(CURRENT, Wallet), Wallet()
    log = Log.of_level(Feature.ATOMIC_COMMANDS - 1, Wallet)
    with pytest.raises(ValueError):
        log.call(Wallet.pay, "ann", "bob", 500)
    assert log.replica.machine.cents == {"ann": 50, "bob": 500}


# -- keep_changes, hooks and timers


class Login(Machine):
    failures: list[int] = [0]
    db: Database = Database("CREATE TABLE tries (name TEXT)")

    def _count(self) -> int:
        self.db.execute("INSERT INTO tries VALUES ('kept')")
        self.failures[0] += 1
        keep_changes()
        return 7

    @command
    def fail(self) -> None:
        filler = library.Filler()
        filler.target = self.failures
        # Both the library and `append` have the list from before `keep_changes`.
        self.failures.append(self._count())
        filler.run()
        self.db.execute("INSERT INTO tries VALUES ('undone')")
        raise PermissionError


def test_keep_changes_keeps_only_the_earlier_changes_and_rows(run):
    login, call = run(Login)
    for _ in range(2):
        with pytest.raises(PermissionError):
            call("fail")
    assert (login.failures, login.db.execute("SELECT * FROM tries")) == ([2], [("kept",)] * 2)


class Office(Machine):
    jobs: Jobs[str]
    notes: list[str]
    is_due: bool

    @on_failed("jobs")
    def bury(self, job) -> None:
        self.notes.append(job.payload)
        if job.payload == "keeps":
            keep_changes()
        self.notes.append("more")
        raise KeyError  # is undone

    @command
    def fail(self, payload: str, raises: bool) -> None:
        self.jobs.put(payload, attempts=1)
        job = self.jobs.claim("me")
        self.jobs.fail(job.id, job.token, "no")
        1 / (not raises)

    def wake_at(self):
        return timedelta() if self.is_due else None

    def wake(self) -> None:
        self.is_due = False
        self.notes.append("woken")
        raise KeyError  # is undone


@pytest.mark.parametrize(
    ("payload", "raises", "notes"), [("x", False, []), ("keeps", False, ["keeps"]), ("keeps", True, [])]
)
def test_a_hook_is_a_transaction_inside_its_command(run, payload, raises, notes):
    office, call = run(Office)
    with capturedLogs(), pytest.raises(ZeroDivisionError) if raises else contextlib.nullcontext():
        call("fail", payload, raises)
    assert (office.notes, len(office.jobs._jobs)) == (notes, 1 - raises)


def test_a_hook_of_a_plain_object_is_undone_if_a_test_calls_the_part():
    office = Office()
    office.jobs.put("x", attempts=1)
    job = office.jobs.claim("me")
    with capturedLogs():
        office.jobs.fail(job.id, job.token, "no")
    assert office.notes == []


def test_a_wake_that_raises_changes_nothing():
    replica, plain = Log.of_level(CURRENT, Office).replica, Office()
    replica.machine.is_due = plain.is_due = True
    with capturedLogs():
        replica.advance(2, 1000, 1000)
    with pytest.raises(KeyError):
        pass_time(plain)
    assert [(each.is_due, each.notes) for each in (replica.machine, plain)] == [(True, [])] * 2


# -- libraries, variables and caches

errors = 0
SEEN = {"old": 1}
METRIC = library.Metric()


@functools.cache
def cached(key):
    found = sorted(key)
    found.append("end")
    return found


@library.memoized
def memoized(key):
    found = []
    found.append(key)
    return found


@dataclass
class Row:
    tags: list[str] = field(default_factory=lambda: ["old"])
    text: str = ""

    @functools.cached_property
    def count(self):
        return len(self.tags)


class Sheet(Machine):
    row: Row = Row()
    rows: dict[int, Row]
    heap: list[int]
    groups: Any

    @command
    def by_library(self, how: str) -> None:
        filler, tags = library.Filler(), self.row.tags
        match how:
            case "call":
                library.fill(items=tags)
            case "callback":
                [*map(library.fill, [tags])]
            case "lambda":
                library.fill_each(lambda: [self.row.tags])
            case "generator":
                library.fill_each(self.row.tags for _ in range(1))
            case "attribute":
                filler.target = tags
                filler.run()
            case "setattr":
                setattr(filler, "target", tags)  # noqa: B010
                filler.run()
            case "item":
                filler[0] = tags
                filler.run()
            case "operator":
                filler << tags
            case "reflected":
                tags >> filler
            case "in place":
                filler <<= tags
            case "comprehension":
                [filler << row.tags for row in [self.row]]
            case "class":

                class Local:
                    tags.append("filled")
                    self.row.text += "x"

        raise KeyError(len(tags))

    @functools.cached_property
    def tag_count(self) -> int:
        return len(self.row.tags)

    @command
    def use_variables(self) -> None:
        global errors
        errors += 1
        SEEN["new"] = 1
        METRIC.count("calls")
        self.row.tags.append("new")
        raise KeyError(self.tag_count, self.row.count, len(cached("ab")), len(memoized("a")))

    @command
    def fill(self, count: int) -> None:
        self.rows, self.heap = {number: Row() for number in range(count)}, [*range(count)]

    @command
    def change(self) -> None:
        self.rows[len(self.rows)] = Row()
        self.rows[1].tags.append(self.rows.pop(len(self.rows) - 2).text)
        self.rows[2].text += "x"
        heapq.heappush(self.heap, heapq.heappop(self.heap))
        self._decorated()
        library.fill_each(lambda: [self.rows[3].tags])
        library.fill_each(self.rows[each].tags for each in [4])
        raise KeyError

    @library.generated
    @library.retrying
    def _decorated(self) -> None:
        self.heap.append(10**9)

    @command
    def show_all(self) -> None:
        library.fill([self.rows])

    @command
    def delete(self, number: int) -> None:
        del self.rows[number]

    @command
    def grow(self) -> int:
        for _ in range(1000):
            self.row.text += "x" * 100
        return sum(map(sys.getsizeof, self._txraft_undo.steps))


@pytest.mark.parametrize(
    "how",
    [
        *("call", "callback", "lambda", "generator", "attribute", "setattr", "item"),
        *("operator", "reflected", "in place", "comprehension", "class"),
    ],
)
def test_what_a_library_writes_is_undone(how):
    sheet = Sheet()
    with pytest.raises(KeyError, match="2"):
        sheet.by_library(how)
    assert sheet.row == Row()


def test_the_users_variables_and_caches_are_undone_but_a_librarys_objects_are_not():
    sheet, before = Sheet(), METRIC.values.get("calls", 0)
    with pytest.raises(KeyError, match="2, 2, 3, 1"):
        sheet.use_variables()
    assert (errors, SEEN, METRIC.values["calls"]) == (0, {"old": 1}, before + 1)
    assert (sheet.tag_count, sheet.row.count, cached("ab"), memoized("a")) == (1, 1, ["a", "b", "end"], ["a"])


class Retrying(Machine):
    tags: list[str]

    @command
    @library.retrying
    def retried(self, fails: bool) -> None:
        self.tags.append("try")
        if fails or len(self.tags) < 2:
            raise KeyError


@pytest.mark.parametrize("run", ["replica", "in memory", "plain"], indirect=True)
def test_a_librarys_decorator_runs_inside_the_transaction(run):
    machine, call = run(Retrying)
    with pytest.raises(KeyError):
        call("retried", True)
    call("retried", False)
    assert machine.tags == ["try", "try"]


@pytest.mark.parametrize("copier", [copy.copy, copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))])
def test_a_copy_of_a_plain_object_has_its_own_transactions(copier):
    other = copier(machine := Retrying())
    other.tags = []
    with pytest.raises(KeyError):
        other.retried(True)
    other.retried(False)
    assert (machine.tags, other.tags) == ([], ["try", "try"])


class Rule:
    def __init__(self, text):
        self.text = text


@functools.singledispatch
def add_to(target, number):
    raise NotImplementedError


@add_to.register
def _(target: list, number):
    target.append(number)


@functools.cache
def adder(number):
    return lambda items: items.append(number)


CACHE, LOCAL, RULE_OF = library.Cache(), threading.local(), functools.cache(Rule)


@attrs.define
class Refusal(Exception):
    names: list[str]


class Idioms(Machine):
    items: list[int] = [0]
    rows: dict[int, Row] = {1: Row()}

    @query
    def warm_up(self) -> None:
        adder(5)

    @command
    def change(self, how: str) -> None:
        match how:
            case "dispatch":
                add_to(self.items, 1)
            case "closure":
                adder(5)(self.items)
            case "partial":
                defaultdict(functools.partial(heapq.heappop, self.items))["missing"]
            case "callback":
                json.loads("{}", object_hook=getattr(self.items, "append"))  # noqa: B009
            case "reduce":
                functools.reduce(operator.iadd, [[1]], self.items)
            case "mixin":
                MutableMapping.update(self.rows, {2: Row()})
            case "moved":
                row = self.rows.pop(1)
                library.ignore(self)
                self.rows[2] = row
                library.fill_row(self)
        raise KeyError(self.items != [0] or self.rows != {1: Row()})

    @command
    def fill_caches(self) -> None:
        groups = defaultdict(list)
        groups["a"].append(1)
        CACHE["groups"] = LOCAL.groups = groups
        raise KeyError(RULE_OF("a").text)

    @command
    def refuse(self) -> None:
        names = sorted("ab")
        names.append("c")
        raise ExceptionGroup("", [Refusal(names), ValueError(Rule("d"))]) from KeyError(names)


@pytest.mark.parametrize("how", ["dispatch", "closure", "partial", "callback", "reduce", "mixin", "moved"])
def test_an_indirect_change_is_undone(how):
    log = Log.of_level(CURRENT, Idioms)
    log.ask(Idioms.warm_up)
    with pytest.raises(KeyError, match="True"):
        log.call(Idioms.change, how)
    assert log.replica.state() == {"items": [0], "rows": {1: Row()}}


def test_a_key_that_is_read_through_a_view_of_a_defaultdict_is_undone():
    class Viewing(Machine):
        groups: Any

        @command
        def fail(self) -> None:
            raise KeyError(types.MappingProxyType(self.groups)["new"])

    machine = Viewing()
    machine.groups = defaultdict(list)
    with pytest.raises(KeyError, match=r"\[\]"):
        machine.fail()
    assert machine.groups == {}


def test_a_cache_keeps_no_value_that_the_rollback_has_taken_apart():
    with pytest.raises(KeyError):
        Idioms().fill_caches()
    assert (CACHE.values, vars(LOCAL), RULE_OF("a").text) == ({}, {}, "a")


def test_the_members_and_the_cause_of_an_exception_keep_their_values():
    with pytest.raises(ExceptionGroup) as raised:
        Idioms().refuse()
    refusal, other = raised.value.exceptions
    assert (refusal.names, other.args[0].text, raised.value.__cause__.args) == ([*"abc"], "d", ([*"abc"],))


def test_a_command_that_was_a_mock_for_the_first_object_has_a_rollback_afterwards():
    class Late(Machine):
        items: list[int]

        @command
        def fail(self) -> None:
            self.items.append(1)
            raise KeyError

    with mock.patch.object(Late, "fail"):
        Late()
    with pytest.raises(KeyError):
        (late := Late()).fail()
    assert late.items == []


# -- costs


@pytest.mark.gate
def test_a_command_and_its_rollback_copy_nothing_large():
    log = Log.of_level(CURRENT, Sheet)
    log.call(Sheet.fill, 20_000)
    log.append(call := encode_call(Sheet.change, (), {}))
    tracemalloc.start()
    try:
        outcome = log.append(call)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert b"KeyError" in outcome and peak < 20_000


def test_a_library_call_that_copies_much_logs_its_line_once(monkeypatch):
    monkeypatch.setattr(saving, "LARGE_COPY", 100)
    monkeypatch.setattr(saving, "_warned", set())
    log = Log.of_level(CURRENT, Sheet)
    log.call(Sheet.fill, 100)
    with capturedLogs() as events:
        log.call(Sheet.show_all), log.call(Sheet.show_all)
    [text] = map(formatEvent, events)
    assert text.startswith(f"{__file__}:{Sheet.show_all.__code__.co_firstlineno + 2} passes ")


def test_a_value_that_grows_in_a_loop_is_retained_only_once():
    assert Log.of_level(CURRENT, Sheet).call(Sheet.grow) < 1000


def test_a_dict_that_has_left_the_state_is_freed():
    log = Log.of_level(CURRENT, Sheet)
    log.call(Sheet.fill, 300), log.call(Sheet.delete, 0)
    row = weakref.ref(log.replica.machine.rows[1])
    log.call(Sheet.fill, 0)
    assert row() is None


# -- code without source

WITHOUT_SOURCE = """
from txraft import Machine, command

class Bag:
    def __init__(self, items):
        self.items = items

    def __neg__(self):
        self.items.append(2)

class Hidden(Machine):
    items: list[int]

    @command
    def fail(self) -> None:
        self.items.append(1)
        -Bag(self.items)
        raise KeyError
"""


@pytest.mark.parametrize("run", ["replica", "in memory", "plain"], indirect=True)
@pytest.mark.filterwarnings("ignore:.*source")
def test_code_without_source_is_rolled_back_from_a_copy(run, monkeypatch):
    monkeypatch.setitem(sys.modules, "hidden", module := types.ModuleType("hidden"))
    exec(WITHOUT_SOURCE, vars(module))
    hidden, call = run(module.Hidden)
    with pytest.raises(KeyError):
        call("fail")
    assert hidden.items == []


def test_a_method_without_source_that_python_calls_by_itself_is_rolled_back_from_a_copy():
    space = {"__name__": __name__}
    exec(compile("def __neg__(self): self.tags.append('new')", "lost.py", "exec"), space)

    @dataclass
    class Tagged(Row):
        __neg__ = space["__neg__"]

    class Holder(Machine):
        row: Tagged = Tagged()

        @command
        def fail(self) -> None:
            raise KeyError(-self.row)

    with pytest.raises(KeyError):
        (holder := Holder()).fail()
    assert holder.row.tags == ["old"]


def test_code_that_cannot_be_rewritten_is_rolled_back_from_a_copy_and_the_server_says_so(monkeypatch):
    class Future(Machine):
        groups: Any

        @command
        def fail(self) -> None:
            self.groups["new"].append(1)
            raise KeyError

    monkeypatch.setattr("txraft.typed.undo.twins.module_with_twin", None)
    with capturedLogs() as events:
        log = Log.of_level(CURRENT, Future)
    log.replica.machine.groups = defaultdict(list)
    with pytest.raises(KeyError):
        log.call(Future.fail)
    assert log.replica.machine.groups == {}
    assert any("can't rewrite some methods of Future" in formatEvent(each) for each in events)


# -- other threads


def note(notes, text):
    notes.append(text)


def test_a_helper_that_another_thread_calls_during_a_command_is_not_undone():
    class Waiting(Machine):
        notes: list[str]

        @command
        def fail(self) -> None:
            note(self.notes, "command"), note(shared, "command")
            began.set()
            assert done.wait(10)
            raise KeyError

    began, done, shared, machine = threading.Event(), threading.Event(), [], Waiting()
    thread = threading.Thread(target=lambda: (began.wait(10), note(shared, "thread"), done.set()))
    thread.start()
    with pytest.raises(KeyError):
        machine.fail()
    thread.join()
    assert (machine.notes, shared) == ([], ["thread"])

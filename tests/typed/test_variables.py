"""When a changed variable outside the state is reported, and what the comparison must not do."""

import warnings
from datetime import timedelta

import pytest
from twisted.logger import formatEvent

from tests.support.counting_calls import counted
from tests.support.projects import bank, in_asyncio
from txraft.testing import InMemory
from txraft.typed.lint import variables
from txraft.typed.lint.variables import Variables

COUNTING = bank("self.total = next(ids)", "import itertools\nids = itertools.count(1)")
FORGETS = "bank.py:3: ids has changed, but isn't part of the state, so a restart forgets the change; declare it as an"


@pytest.fixture
def load(project):
    return lambda source, **files: project.load("bank:Bank", {"bank.py": source, **files})


def module_of(machine):
    return machine.add.__globals__


# -- InMemory


def test_a_variable_is_reported_once_even_by_several_clusters(load, recwarn):
    machine = load(COUNTING)
    assert [InMemory(machine).connect().add(0) for _ in range(3)] == [1, 2, 3]
    [warning] = recwarn.list
    assert warning.category is RuntimeWarning
    assert str(warning.message).startswith(FORGETS)


@pytest.mark.parametrize(("action", "count"), [("error", 1), ("ignore", 0)])
def test_the_warning_is_never_an_error_and_can_be_filtered(load, action, count):
    client = InMemory(load(COUNTING)).connect()
    with warnings.catch_warnings(record=True, action=action) as shown:
        assert client.add(0) == 1
    assert len(shown) == count


def test_a_test_may_patch_what_the_commands_read(load, recwarn):
    machine = load(bank("self.total += FEES['a'] + RATE", "FEES = {'a': 1}\nRATE = 10"))
    client = InMemory(machine).connect()
    assert client.add(0) == 11
    module_of(machine)["FEES"]["a"], module_of(machine)["RATE"] = 2, 20
    assert client.add(0) == 33
    assert recwarn.list == []


@pytest.mark.parametrize("make_spy", [lambda calls: calls.append, lambda calls: lambda each: calls.append(each)])
def test_a_test_may_replace_a_function_with_a_spy(load, recwarn, make_spy):
    machine, calls = load(bank("audit(amount)", "def audit(amount): pass")), []
    module_of(machine)["audit"] = make_spy(calls)
    InMemory(machine).connect().add(5)
    assert (calls, recwarn.list) == ([5], [])


def test_a_timer_and_a_part_are_watched_too(load):
    part = """
    from datetime import timedelta
    fired = []
    class Bell(Machine):
        has_rung: bool
        def wake_at(self): return None if self.has_rung else timedelta(seconds=5)
        def wake(self):
            self.has_rung = True
            fired.append(1)
    """
    cluster = InMemory(load(bank(top=part) + "    bell: Bell"))
    with pytest.warns(RuntimeWarning, match="fired has changed"):
        cluster.pass_time(timedelta(seconds=5))


# -- the comparison


def test_no_code_of_the_user_runs_and_no_iterator_advances(load):
    trap = """
    import collections, itertools
    ran = []
    def spy(*_): ran.append(1)
    NAMES = "__repr__ __eq__ __ne__ __hash__ __len__ __iter__ __next__ __bool__ __getattribute__ __getitem__ items"
    SPIES = dict.fromkeys(NAMES.split(), spy) | dict.fromkeys(["__class__", "__dict__", "func", "size"], property(spy))
    bases = object, list, dict, set, str, int, tuple, collections.deque, collections.OrderedDict
    traps = [type("Trap", (base,), SPIES)() for base in bases]
    number = type("Number", (), {"__repr__": spy, "__int__": spy})()
    traps += [iter(type("Items", (), {"__getitem__": spy, "__len__": spy})()), itertools.count(number)]
    ids = [itertools.count(), iter([0]), (n for n in [0]), itertools.cycle([0])]
    """
    machine = load(bank("traps, ids", trap))
    space, watch = module_of(machine), Variables(machine)
    space["ran"].clear()
    before = watch.summaries()
    assert watch.changes(before) == []
    space["traps"][0] = type(space["traps"][0])()
    assert ["traps has changed" in each for each in watch.changes(before)] == [True]
    assert space["ran"] == []
    assert [*map(next, space["ids"])] == [0] * 4


def test_a_variable_that_the_machine_does_not_use_is_left_alone(load):
    machine = load(bank(top="requests = []\ndef handle(): requests.append(1)"))
    before = (watch := Variables(machine)).summaries()
    module_of(machine)["handle"]()
    assert watch.changes(before) == []


def test_a_variable_that_cannot_be_read_does_not_hide_the_others(load):
    top = "class Odd: ...\nodd = Odd()\nvars(odd)[5] = 1\nseen = []"
    with pytest.warns(RuntimeWarning, match="seen has changed"):
        InMemory(load(bank("seen.append(bool(odd))", top))).connect().add(0)


@pytest.mark.parametrize("item", ["n", "[n, {n: str(n)}]"])
def test_the_work_does_not_grow_with_a_constant_table(load, item):
    def work(size):
        watch = Variables(load(bank("TABLE", f"TABLE = {{n: {item} for n in range({size})}}")))
        watch.summaries()
        with counted(lambda frame: "all") as calls:
            summary = watch.summaries()["bank"]["TABLE"]
        assert len(summary) <= variables.MAX_VALUES
        return calls["all"]

    assert work(50_000) == work(5_000)


def test_the_work_does_not_grow_with_an_enum(load):
    def work(size):
        watch = Variables(
            load(bank("Code", f"import enum\nCode = enum.Enum('Code', [f'A{{n}}' for n in range({size})])"))
        )
        with counted(lambda frame: "all") as calls:
            watch.summaries()
            calls.clear()
            watch.summaries()
        return calls["all"]

    assert work(500) == work(5)


# -- a server


def warnings_in(logged):
    return [text for text in map(formatEvent, logged) if "has changed, but" in text]


@in_asyncio
async def test_a_server_warns_once_and_before_the_snapshot(project, load, logged):
    machine = load(COUNTING)
    async with project.serving(machine, check_percent=0) as server:
        await server.call(machine.add, 0)
        assert warnings_in(logged) == []
        server.node.take_snapshot()
        assert [each[: len(FORGETS)] for each in warnings_in(logged)] == [FORGETS]
        await server.call(machine.add, 0)
    assert len(warnings_in(logged)) == 1


@in_asyncio
async def test_a_server_compares_its_stop_with_its_start(project, load, logged):
    machine = load(COUNTING)
    async with project.serving(machine, check_percent=0) as server:
        await server.call(machine.read)
    # After this restart, there is neither a check nor a snapshot.
    async with project.serving(machine, check_percent=0):
        next(module_of(machine)["ids"])
    assert len(warnings_in(logged)) == 1


@in_asyncio
async def test_a_program_may_set_a_variable_before_it_serves(project, load, logged):
    machine = load(bank("self.total += FEES['a']", "FEES = {}"))
    InMemory(machine)
    module_of(machine)["FEES"]["a"] = 1
    async with project.serving(machine) as server:
        assert await server.call(machine.add, 0) == 1
    assert warnings_in(logged) == []


@in_asyncio
async def test_a_failing_comparison_does_not_affect_the_server(project, load, monkeypatch):
    monkeypatch.setattr(variables, "declaration_of", lambda *_: 1 / 0)
    machine = load(COUNTING)
    async with project.serving(machine) as server:
        assert await server.call(machine.add, 0) == 1
    assert server.node.failure is None
    assert list((project.data_dir / "snapshots").glob("*.snapshot"))

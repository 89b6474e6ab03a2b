"""A machine whose `restore` has failed becomes a newly built one again, and keeps what its service has set up."""

import itertools
import sys
from types import ModuleType

import attrs
import pytest

from txraft.deploy.replicas.timed_start import _Ignored, _restore_watched
from txraft.deploy.replicas.untouched import InitialState
from txraft.node.machine.state import State


@attrs.define
class Shelf:
    count: int = 0
    index: set = attrs.Factory(set)


class Store:
    def __init__(self):
        self.total, self.shelf, self.by_name = 0, Shelf(), {}
        self.title, self.on_change, self.listeners = "", None, []
        self.commands = {"add": self.add}

    def add(self, amount):
        self.total += amount

    def snapshot(self):
        return [b"%d %d" % (self.total, self.shelf.count)]


class Stamped(Store):
    clock = itertools.count()

    def snapshot(self):
        return [*super().snapshot(), b"%d" % next(self.clock)]


@attrs.define
class Slotted:
    total: int = 0
    shelf: Shelf = attrs.Factory(Shelf)
    by_name: dict = attrs.Factory(dict)
    snapshot = Store.snapshot


def reset_machine(untouched, build, raised):
    untouched.record_changes()
    return untouched.reset_machine(build, raised)


DAMAGE = {
    "a number": lambda machine: setattr(machine, "total", 5),
    "an inner object": lambda machine: setattr(machine.shelf, "count", 5),
    "an index that no snapshot has": lambda machine: machine.by_name.update(tea=5),
    "a deleted attribute": lambda machine: delattr(machine, "total"),
}


@pytest.mark.parametrize("kind", [Store, Stamped, Slotted])
@pytest.mark.parametrize("damage", DAMAGE.values(), ids=DAMAGE)
@pytest.mark.parametrize("raised", [KeyError, NotImplementedError])
def test_what_a_restore_has_changed_is_undone(kind, damage, raised):
    machine = kind()
    untouched = InitialState(machine, [__name__])
    damage(machine)
    assert reset_machine(untouched, kind, raised())
    assert (machine.total, machine.shelf.count, machine.by_name) == (0, 0, {})


def test_an_inner_index_that_no_snapshot_shows_is_emptied():
    machine = Store()
    untouched = InitialState(machine, [__name__])
    machine.shelf.index.add("tea")
    assert reset_machine(untouched, Store, KeyError()) and not machine.shelf.index


def test_the_setup_of_the_service_stays_and_a_table_of_methods_still_reaches_the_machine():
    machine = Store()
    machine.title, machine.on_change, machine.node = "shop", print, "node"
    machine.listeners.append(print)
    untouched = InitialState(machine, [__name__])
    machine.shelf.count, machine.left_over = 5, True
    assert reset_machine(untouched, Store, KeyError())
    machine.commands["add"](2)
    assert (machine.title, machine.on_change, machine.node, machine.listeners) == ("shop", print, "node", [print])
    assert (machine.snapshot(), hasattr(machine, "left_over")) == ([b"2 0"], False)


def test_after_a_stub_the_service_can_go_on_using_the_inner_objects():
    machine = Store()
    shelf = machine.shelf
    assert InitialState(machine, [__name__]).reset_machine(Store, NotImplementedError()) and machine.shelf is shelf


def test_a_change_to_what_the_service_has_set_up_cannot_be_undone():
    machine = Store()
    machine.by_name["tea"] = 1
    untouched = InitialState(machine, [__name__])
    machine.by_name["rum"] = 5
    assert not reset_machine(untouched, Store, KeyError())


def test_a_change_outside_of_the_attributes_cannot_be_undone():
    class Listed(list):
        def snapshot(self):
            return [*self]

    machine = Listed()
    untouched = InitialState(machine, [__name__])
    machine.append(b"tea")
    assert not reset_machine(untouched, Listed, KeyError())


PLUGIN = """
import ctypes, functools, json, logging, marshal, msgspec, queue, sqlite3, time
TOTAL, SEEN, TABLE = 0, [], dict.fromkeys(range(5000), ())
cached = functools.cache(str)

class Base:
    inherited = dict()

class Machine(Base):
    count, nested, bits, jobs = 0, dict(tea=[0]), bytearray(8), queue.Queue()
    emptied, built, log = [], [], logging.Logger('shop', 'INFO')
    numbers = (ctypes.c_int * 4)()
    db = sqlite3.connect(":memory:")
    db.execute("CREATE TABLE sales (amount)")

    def __init__(self, default=[]):
        self.default, self.data = default, dict()
        self.emptied.clear()

    def snapshot(self):
        return {snapshot}

    def restore(self, chunks):
        global TOTAL
        {restore}

def build():
    Machine.built.append(time.time())
    return Machine()
"""


@pytest.fixture
def plugin(monkeypatch):
    module = ModuleType("unfinished")
    monkeypatch.setitem(sys.modules, module.__name__, module)

    def plugin(restore, snapshot="[json.dumps(self.data).encode()]"):
        exec(PLUGIN.format(restore=restore, snapshot=snapshot), vars(module))
        machine = module.build()
        return machine, InitialState(machine, [module.__name__]), module.build

    yield plugin
    module.Machine.db.close()


@pytest.mark.parametrize("raised", [KeyError, NotImplementedError])
@pytest.mark.parametrize(
    "restore",
    [
        "Machine.count = 5",
        "Machine.nested = dict(tea=[5])",
        "self.nested['tea'][0] = 5",
        "self.inherited['tea'] = 5",
        "self.bits[3] = 5",
        "self.numbers[3] = 5",
        "self.jobs.put(5)",
        "self.db.execute('INSERT INTO sales VALUES (5)')",
        "self.default.append(5)",
        "TOTAL = 5",
        "SEEN.append(5)",
        "TABLE[4999] = 5",
    ],
)
def test_a_change_to_what_a_new_machine_shares_cannot_be_undone(plugin, restore, raised):
    machine, untouched, build = plugin(restore)
    machine.restore([])
    assert not reset_machine(untouched, build, raised())


@pytest.mark.parametrize(
    "restore",
    ["self.count = 5", "self.emptied.append(5)", "SEEN.clear()", "cached(TABLE[5])", "self.log.debug('')"],
)
def test_constants_caches_and_what_the_constructor_resets_are_no_obstacle(plugin, restore):
    machine, untouched, build = plugin(f"self.data['tea'] = 5; {restore}")
    machine.restore([])
    assert reset_machine(untouched, build, KeyError())
    assert (machine.data, machine.count, machine.emptied) == ({}, 0, [])


@pytest.mark.parametrize(
    ("restore", "may_replay"),
    [
        ("pass", True),
        ("print('to do: read the', 'chunks')", True),
        ("self.__init__()", True),
        ("self.data = dict(from_a_file=5)", False),
        ("SEEN.append('from a file')", False),
    ],
)
def test_a_restore_that_reads_no_chunk_is_noticed(plugin, restore, may_replay):
    machine, untouched, _ = plugin(restore)
    with pytest.raises(_Ignored) as caught:
        _restore_watched(State(machine), untouched, [b'{"tea": 5}'])
    assert caught.value.is_untouched == may_replay


@pytest.mark.parametrize(
    "restore",
    [
        "b''.join(chunks)",
        "self.for_later = chunks",
        "self.for_later = lambda: chunks",
        "[*reversed(chunks)]",
        "msgspec.msgpack.encode(chunks)",
        "marshal.dumps(chunks)",
    ],
)
def test_a_restore_that_takes_its_chunks_causes_no_call_of_snapshot(plugin, restore):
    machine, untouched, _ = plugin(restore, snapshot="self.default.append('called')")
    _restore_watched(State(machine), untouched, [b"5"])
    assert not machine.default


def test_a_machine_that_has_the_state_already_need_not_read_it(plugin):
    machine, untouched, _ = plugin("pass", snapshot="[b'as in my file']")
    _restore_watched(State(machine), untouched, [b"as in my file"])

"""A machine whose `restore` has failed becomes a newly built one again, and keeps what its service has set up."""

import itertools

import attrs
import pytest

from txraft.deploy.replicas.timed_start import _Untouched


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
    untouched = _Untouched(machine)
    damage(machine)
    assert untouched.bring_back(kind, raised())
    assert (machine.total, machine.shelf.count, machine.by_name) == (0, 0, {})


def test_an_inner_index_that_no_snapshot_shows_is_emptied():
    machine = Store()
    untouched = _Untouched(machine)
    machine.shelf.index.add("tea")
    assert untouched.bring_back(Store, KeyError()) and not machine.shelf.index


def test_the_setup_of_the_service_stays_and_a_table_of_methods_still_reaches_the_machine():
    machine = Store()
    machine.title, machine.on_change, machine.node = "shop", print, "node"
    machine.listeners.append(print)
    untouched = _Untouched(machine)
    machine.shelf.count, machine.left_over = 5, True
    assert untouched.bring_back(Store, KeyError())
    machine.commands["add"](2)
    assert (machine.title, machine.on_change, machine.node, machine.listeners) == ("shop", print, "node", [print])
    assert (machine.snapshot(), hasattr(machine, "left_over")) == ([b"2 0"], False)


def test_after_a_stub_the_service_can_go_on_using_the_inner_objects():
    machine = Store()
    shelf = machine.shelf
    assert _Untouched(machine).bring_back(Store, NotImplementedError()) and machine.shelf is shelf


def test_a_change_to_what_the_service_has_set_up_cannot_be_undone():
    machine = Store()
    machine.by_name["tea"] = 1
    untouched = _Untouched(machine)
    machine.by_name["rum"] = 5
    assert not untouched.bring_back(Store, KeyError())


def test_a_change_outside_of_the_attributes_cannot_be_undone():
    class Listed(list):
        def snapshot(self):
            return [*self]

    machine = Listed()
    untouched = _Untouched(machine)
    machine.append(b"tea")
    assert not untouched.bring_back(Listed, KeyError())

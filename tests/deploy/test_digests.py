"""A small state is digested at once, and a large one by a child."""

from __future__ import annotations

import pytest
from twisted.internet.defer import succeed
from zope.interface import implementer

from txraft.deploy.replicas.digests import INLINE_BYTES, INLINE_VALUES, MAX_PARTS, Digester
from txraft.interfaces import IComparedMachine
from txraft.node.machine.state import State


@implementer(IComparedMachine)
class Machine:
    digest_method = "1"

    def __init__(self, values=0):
        self.values, self.parts, self.visits = values, {"state": b"x"}, 0

    def digest(self, progress):
        progress(self.values)
        self.visits += 1
        return self.parts


class Forker:
    forks = 0

    def run(self, job):
        self.forks += 1
        return succeed(job(lambda: None))


def result(deferred):
    found = []
    deferred.addBoth(found.append)
    return found[0]


@pytest.mark.parametrize(
    ("values", "new_bytes", "cost_s", "forks"),
    [(INLINE_VALUES, INLINE_BYTES, 0, 0), (INLINE_VALUES + 1, 0, 0, 2), (0, INLINE_BYTES + 1, 0, 2), (0, 0, 1, 1)],
)
def test_a_state_is_left_to_a_child_if_it_is_large_or_was_slow(values, new_bytes, cost_s, forks):
    machine, forker, readings = Machine(values), Forker(), iter(range(100))
    digester = Digester(State(machine), forker)
    digester.cpu_s = lambda: next(readings) * cost_s
    first, second = (result(digester.digest(new_bytes)) for _ in range(2))
    assert (forker.forks, machine.visits, first.parts) == (forks, 2, second.parts)


def test_a_server_that_cannot_fork_leaves_a_large_state_unchecked():
    machine = Machine(INLINE_VALUES + 1)
    assert "can't fork" in result(Digester(State(machine), None).digest(0)).getErrorMessage()
    assert machine.visits == 0


def test_many_parts_are_all_compared_in_a_report_of_bounded_size():
    machine = Machine()
    machine.parts = {f"{number:04}" * 100: b"" for number in range(1000)}
    digester = Digester(State(machine), None)
    before = result(digester.digest(0)).parts
    machine.parts["0999" * 100] = b"changed"
    after = result(digester.digest(0)).parts
    assert len(after) == MAX_PARTS + 1
    assert [name for name in after if after[name] != before[name]] == ["other parts"]

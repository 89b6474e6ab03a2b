"""A child process skips breakpoints, and other debuggers stay as they are."""

import io
import pdb
import sys
import types

import pytest
from twisted.internet.selectreactor import SelectReactor

from tests.support.processes import run
from txraft.util import breakpoints
from txraft.util.clock import use_monotonic_clock


@pytest.mark.parametrize("before", ["pass", "from pdb import set_trace"])
def test_a_child_skips_each_kind_of_breakpoint_and_says_so_once(tmp_path, before):
    skip = "from txraft.util.breakpoints import skip_in_child; skip_in_child()"
    program = f"{before}; {skip}; breakpoint(); import pdb; pdb.set_trace(); print('done')"
    done = run([sys.executable, "-c", program], tmp_path)
    assert done.stdout == "done\n" and done.stderr.count(breakpoints.ADVICE) == 1


def test_a_debugger_with_its_own_streams_is_not_diverted(monkeypatch):
    calls = []
    monkeypatch.setattr(pdb.Pdb, "set_trace", lambda _, frame: calls.append(("own", frame)))
    breakpoints.divert(lambda frame: calls.append(("diverted", frame)))
    pdb.Pdb(stdin=io.StringIO(), stdout=io.StringIO()).set_trace()
    pdb.Pdb().set_trace()
    assert calls == [("own", sys._getframe()), ("diverted", sys._getframe())]


def test_the_clocks_leave_a_pause_out(monkeypatch):
    now, reactor = [100.0], SelectReactor.__new__(SelectReactor)
    reactor.getDelayedCalls = list
    monkeypatch.setattr(breakpoints, "paused_s", 0.0)
    monkeypatch.setattr(breakpoints, "time", types.SimpleNamespace(monotonic=lambda: now[0]))
    use_monotonic_clock(reactor, lambda: now[0])
    before = reactor.seconds()
    with breakpoints.paused():
        now[0] += 600
    now[0] += 2
    assert (round(reactor.seconds() - before), breakpoints.running_s()) == (2, 102)

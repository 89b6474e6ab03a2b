"""When a server has reached a target. The tests of stale reads, health and leadership show what follows from that."""

from txraft.node.lag import Lag, Target


def test_a_new_leaders_target_needs_an_entry_of_its_term():
    old, new = Target(5, since=1, term=1), Target(5, since=2, term=2)
    lag = Lag([old, new])
    assert [lag.advance(*applied) for applied in [(4, 1), (5, 1), (6, 1), (7, 2)]] == [None, old, None, new]

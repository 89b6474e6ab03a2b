"""The simulation finds what would harm a plugin in a deployment."""

import json
import random

import pytest

from tests.support.broken_machines import Guests, Plugin
from txraft.admin.cli.raftctl import main
from txraft.testing import MachineBroken, simulate
from txraft.testing.checks.replays import check_restore
from txraft.testing.checks.replicas import Chronicle, Replica


class Lazy(Guests):
    def query(self, request):
        return iter(self.names)


lazy, unprotected = Plugin(Lazy), Plugin(Lazy)
unprotected.protected = False


@pytest.mark.full
def test_a_result_that_cannot_travel_gets_one_warning_and_fails_no_run(capsys):
    with pytest.warns(UserWarning, match="result of a query can't be sent.*list_iterator") as warned:
        simulate(f"{__name__}:lazy", first_seed=2, seeds=1)
    assert len(warned) == 1
    for name, count in ("lazy", 1), ("unprotected", 0):
        assert main(["simulate", "--machine", f"{__name__}:{name}", "--seed", "2", "--jobs", "1"]) == 0
        assert capsys.readouterr().out.count("warning: the result of a query can't be sent") == count


class Merging(dict):
    def apply(self, first_index, commands, time_ms):
        return [self.update(dict.fromkeys(command.decode(), first_index)) for command in commands]

    def snapshot(self):
        return [json.dumps(self).encode()]

    def restore(self, chunks):
        self.update(json.loads(chunks[0]))


class Unordered(Merging):
    """It replaces its state. When it shrinks, its order changes, as that of a set may."""

    def restore(self, chunks):
        items = [*json.loads(chunks[0]).items()]
        step = -1 if len(items) < len(self) else 1
        self.clear()
        self.update(items[::step])


def restore_late(make):
    chronicle = Chronicle(splits=False)
    Replica(make, lambda machine: None, chronicle, "s1", 0).apply(1, [b"ab", b"c"] * 20, 0)
    check_restore(make, chronicle, random.Random(0))


def test_a_restore_that_merges_is_caught_although_the_keys_soon_stay_the_same():
    with pytest.raises(MachineBroken, match="must replace the state, and not merge"):
        restore_late(Merging)


def test_another_order_after_a_restore_is_no_merge():
    restore_late(Unordered)

"""A standby reports an exception that looks like a bug, if the active code didn't raise it."""

import importlib
import itertools
import sys

import attrs
import pytest

from tests.support.machine_kinds import SELL
from tests.support.simulated_deployments import World, verdict, visible_code  # noqa: F401
from txraft.core.levels import OLDEST_PEER
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.packs import encode_pack
from txraft.util import failure_log

pytestmark = pytest.mark.full

TILL = """\
from datetime import timedelta
from txraft import Machine, command
from txraft.parts import Database, Jobs, on_failed

FEES = {fees}

class Till(Machine):
    version = {version}
    receipts: dict[int, int]
    closes: timedelta | None
    mails: Jobs[int]
    {attribute}

    @command
    def sell(self, number: int, amount: int) -> int:
        {rule}
        if amount == 13:
            raise ValueError(amount)
        if amount == 7:
            self.closes = self.elapsed + timedelta(seconds=0.1)
        if amount == 8:
            self.mails.put(amount, attempts=1)
            job = self.mails.claim("worker")
            self.mails.fail(job.id, job.token, "bounced")
        self.receipts[number] = -self.receipts[-amount] if amount < 0 else amount
        return self.receipts[number]

    def wake_at(self) -> timedelta | None:
        {wake_at}
        return self.closes

    def wake(self) -> None:
        self.closes = None
        {wake}

    @on_failed("mails")
    def bounced(self, job) -> None:
        {hook}
"""
USUAL = dict.fromkeys(["attribute", "rule", "wake_at", "wake", "hook"], "pass") | {"fees": {5: 1, 6: 1}, "version": 1}
FEE = "amount += FEES[amount] if amount > 0 else 0"
LIMIT = "if amount == 5000: raise ValueError('too much')"
_numbers = itertools.count()


@pytest.fixture
def till(tmp_path, monkeypatch):
    """Returns a module with these edits. A negative amount refunds the sale with that number."""
    monkeypatch.syspath_prepend(tmp_path)
    names = []

    def till(**edits):
        names.append(name := f"canary_till_{next(_numbers)}")
        (tmp_path / f"{name}.py").write_text(TILL.format(**USUAL | edits))
        importlib.invalidate_caches()
        return importlib.import_module(name)

    yield till
    for name in names:
        del sys.modules[name]


def rollout(old, new):
    world = World(code=old, first_number=1)
    world.deploy("s1", new)
    return world


def restart(world, name, code):
    """Like `World.deploy`, for a server that may not become ready."""
    world.stop(name)
    world.start(name, code)
    world.wait(lambda: world.node(name).rollout.can_take_over)


def sell(world, *amounts):
    """Make these sales, numbered from 1 on, in one entry. Then give the standby time to ask about them."""
    calls = [encode_call(SELL, (number, amount), {}) for number, amount in enumerate(amounts, 1)]
    proposed = world.cluster.elect().propose(calls[0] if len(calls) == 1 else encode_pack(calls))
    world.wait(lambda: proposed.called)
    world.run(0.6)


def bug(world, name="s1"):
    return getattr(world.reasons(name).get("standby_bug"), "sentence", "")


@pytest.mark.gate
def test_a_new_bug_degrades_the_verdict_and_changes_the_advice(till):
    world = rollout(till(), new := till(rule=FEE))
    sell(world, 5)
    assert verdict(world, "s2").state == "healthy"
    assert "Finish the deployment" in "".join(each.sentence for each in world.reasons("s1").values())
    sell(world, 987654)
    found = verdict(world, world.leader())
    assert (found.state, [(each.code, each.server_ids) for each in found.problems]) == (
        "degraded",
        [("standby_bug", ("s1",))],
    )
    assert f"Till.sell raised KeyError at {new.__name__}.py:16" in found.summary and "987654" not in found.summary
    assert "Finish the deployment" not in "".join(each.sentence for each in world.reasons("s1").values())
    assert not world.is_ready("s1") and world.node("s1").rollout.can_take_over


BUGS = {
    "among equal refusals and old bugs": (
        {},
        {"rule": "FEES[amount] if amount == 9 else 0"},
        [13, -99, 9, -98],
        "sell",
    ),
    "instead of a refusal": ({}, {"rule": FEE}, [13], "sell"),
    "in a line that has an old bug too": ({"rule": FEE}, {"rule": FEE, "fees": {5: 1}}, [9, 6], "sell"),
    "in an old line after changed results": ({"rule": FEE}, {"rule": FEE, "fees": {5: 2}}, [5, 6], "sell"),
    "in a new line after a new refusal": ({}, {"rule": f"{LIMIT}\n        {FEE}"}, [5000, 9], "sell"),
    "with a higher version": ({}, {"version": 2, "attribute": "fees: dict", "rule": "self.fees[1]"}, [5], "sell"),
    "in wake": ({}, {"wake": "FEES[0]"}, [7], "wake"),
    "in wake_at": ({}, {"wake_at": "self.closes and FEES[0]"}, [7], "wake_at"),
    "in a hook": ({}, {"hook": "FEES[0]"}, [8], "bounced"),
}


@pytest.mark.parametrize("case", BUGS)
def test_a_new_bug_is_found(till, case):
    old, new, amounts, method = BUGS[case]
    world = rollout(till(**old), till(**new))
    sell(world, *amounts)
    assert f"Till.{method} raised KeyError" in bug(world)


TABLE = 'db: Database = Database("CREATE TABLE sales (number{})")'
INSERT = 'self.db.execute("INSERT INTO sales (number) VALUES (1)"); '
HARMLESS = {
    "a deliberate raise": ({}, {"rule": "raise KeyError(amount)"}, [5]),
    "a changed result": ({}, {"rule": "amount += 1"}, [5]),
    "an old bug in a moved and edited line": ({"rule": FEE}, {"rule": "pass\n        FEES[amount]"}, [5, 9]),
    "an old deliberate KeyError": ({"rule": "raise KeyError(amount)"}, {"rule": FEE}, [9]),
    "an old bug in a timer": ({"wake": "FEES[0]"}, {"wake": "FEES[1]"}, [7]),
    "an old bug in a hook": ({"hook": "FEES[0]"}, {"hook": "FEES[1]"}, [8]),
    "a consequence of a new refusal": ({}, {"rule": LIMIT}, [5000, -1]),
    "a consequence of a dropped refusal": (
        {"rule": LIMIT},
        {"rule": "if amount == 5000: return self.receipts.pop(1)"},
        [5, 5000, -1],
    ),
    "a pending database": ({}, {"version": 2, "attribute": TABLE.format(""), "rule": INSERT}, [5]),
    "a pending column": (
        {"attribute": TABLE.format("")},
        {
            "version": 2,
            "attribute": TABLE.format(", fee"),
            "rule": f"{INSERT}[(_, fee)] = self.db.execute('SELECT * FROM sales')",
        },
        [5],
    ),
}


@pytest.mark.parametrize("case", HARMLESS)
def test_the_rollout_stays_healthy_with(till, case):
    old, new, amounts = HARMLESS[case]
    world = rollout(till(**old), till(**new))
    sell(world, *amounts)
    assert verdict(world, "s2").state == "healthy"
    assert not world.node("s1")._state.extras.txraft_failures.suspects


def test_a_bug_in_the_replay_at_the_start_is_found(till):
    world = World(code=till())
    world.stop("s1")
    sell(world, 9)
    world.start("s1", till(rule=FEE))
    world.wait(lambda: bug(world))


def test_an_entry_from_before_the_active_codes_deployment_does_not_count(till):
    world = World(code=till())
    sell(world, 9)
    world.kill("s1")
    active = till(hook="return None")
    for name in ("s2", "s3"):
        world.kill(name)
        world.start(name, active)
        world.wait(lambda: all(map(world.is_ready, world.up())))
    world.wait(lambda: world.all_serve(active))
    assert world.cluster.elect()._state.origin == 0
    world.start("s1", till(rule=FEE))
    world.catch_up()
    world.run(1)
    assert world.node("s1")._state.extras.txraft_failures.failures and not bug(world)


def test_an_old_bug_that_the_leader_has_forgotten_does_not_count(till, monkeypatch):
    monkeypatch.setattr(failure_log, "MAX_FAILURES", 2)
    world = rollout(till(rule=FEE), till(rule="FEES[amount]"))
    sell(world, 9, 9, 9, 9)
    assert not bug(world)


def test_a_long_answer_keeps_the_newest_failures(till):
    world = World(code=till(), max_append_bytes=1024)
    world.stop("s1")
    for amounts in [[13] * 50] * 4 + [[9]]:
        sell(world, *amounts)
    sizes, transport = [], world.cluster.elect()._server.transport
    send = transport.send
    transport.send = lambda to, message: (sizes.append(len(getattr(message, "payload", b""))), send(to, message))[1]
    world.start("s1", till(rule="FEES[amount] if amount == 9 else 0"))
    world.wait(lambda: bug(world))
    assert max(sizes) < 1100


def test_a_leader_of_the_last_release_is_not_asked(till, monkeypatch):
    world = rollout(till(), till(rule=FEE))
    transport = world.node("s1")._server.transport
    old = {name: attrs.evolve(each, level=OLDEST_PEER) for name, each in transport.identities().items()}
    monkeypatch.setattr(transport, "identities", lambda: old)
    sell(world, 9)
    assert not bug(world)
    monkeypatch.setattr(transport, "identities", type(transport).identities.__get__(transport))
    world.wait(lambda: bug(world))


def test_the_reason_survives_a_snapshot_and_a_restart_but_not_other_code(till):
    world = rollout(old := till(), new := till(rule=FEE))
    sell(world, 9)
    sentence, index = bug(world), world.node("s1").raft.applied_index
    world.node("s1").deployments.ask_for_snapshot(index)
    world.wait(lambda: world.node("s1")._state.origin >= index)
    restart(world, "s1", new)
    assert bug(world) == sentence != ""
    # The cause may have been the data, so the same release gets a new trial after a rollback.
    for code in (till(rule="amount += 1"), old, new):
        world.deploy("s1", code)
        assert not bug(world)


def test_the_rollout_can_continue_and_the_switch_ends_the_reason(till):
    world = rollout(till(), new := till(rule=FEE))
    sell(world, 9)
    restart(world, "s2", new)
    sell(world, 9)
    assert bug(world) and bug(world, "s2") and verdict(world, "s3").state == "degraded"
    world.deploy("s3", new)
    world.wait(lambda: world.all_serve(new))
    assert not bug(world)
    world.wait(lambda: verdict(world, "s1").state == "healthy", 5)

"""`Verification` keeps its rules in all short sequences of events, and nothing else writes its records."""

import ast
import functools
import inspect
import pathlib

import attrs
import pytest

from tests.rig.verification import Server, search
from tests.support.checked_verification import EVENTS
from txraft.deploy import verification
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.verification import Comparison, OwnReplay, Provenance, SnapshotDelay, Verification

WAYS = {
    "an equal digest",
    "an accepted equal digest",
    "a child's equal digest",
    "a snapshot",
    "an activation",
    "an override",
    "no protection",
}


@pytest.mark.full
@pytest.mark.parametrize("depth", [4, 5])
def test_each_short_sequence_keeps_the_rules_and_no_way_to_confirm_a_state_is_lost(depth):
    count, ways, sent = search(depth)
    assert (ways, sent) == (WAYS, {*EVENTS}) and count > 1000


@pytest.mark.parametrize("is_child_first", [False, True])
def test_an_equal_digest_outweighs_a_childs_replay_in_either_order(is_child_first):
    server = Server(has_inactive_code=True, own_report=None)
    server.command(Unconfirmed.SOURCE)
    steps = [lambda: server.check("in another order", False, False), lambda: server.child("raises")]
    for step in reversed(steps) if is_child_first else steps:
        step()
    replay = server.verification.replay
    assert replay.wrong_replay is None and replay.unsettled.mismatch.is_of_exceptions


@functools.cache
def other_modules():
    own = pathlib.Path(verification.__file__)
    return [(path.name, ast.parse(path.read_text("utf-8"))) for path in own.parent.rglob("*.py") if path != own]


@pytest.mark.gate
def test_no_other_module_writes_the_records():
    records = Provenance, OwnReplay, SnapshotDelay, Comparison
    fields = {"is_confirmed", "is_trusted", *(each.name for record in records for each in attrs.fields(record))}
    written = [
        f"{name}: {ast.unparse(node)}"
        for name, tree in other_modules()
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr in fields
        if ast.unparse(node.value) != "self"
    ]
    assert written == []


def test_each_caller_executes_the_effects_of_an_event():
    with_effects = {name for name in EVENTS if "list[" in str(inspect.signature(getattr(Verification, name)))}
    sent, executed = set(), set()
    for _, tree in other_modules():
        for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
            owner, _, name = ast.unparse(call.func).rpartition(".")
            if owner.endswith("verification") and name in with_effects:
                sent.add(call)
            elif name.endswith("execute"):
                executed.update(call.args)
    assert {call.func.attr for call in sent} == with_effects
    assert [ast.unparse(call) for call in sent - executed] == []

"""The transitions of the hand-over, as a table. test_switch_copies.py has them in simulated clusters."""

import math
from types import SimpleNamespace

import pytest

from txraft.deploy.replicas.rebuilding import Reached
from txraft.deploy.switch import hand_over
from txraft.deploy.switch.hand_over import FINAL, Observed, State, next_state

SIGNAL = {"WAITING_FOR_PEERS": 0}
COMPARED = SIGNAL | {"COMPARING": 1}
CHOSEN = SIGNAL | {"PREPARING_COPY": 1}
APPLYING = CHOSEN | {"APPLYING": 1}
SAVING = APPLYING | {"SAVING": 2}
SENDING = SAVING | {"SENDING": 10}
SENDING_AFTER_CHECK = COMPARED | {"APPLYING": 15, "SAVING": 15, "SENDING": 20}
BOTH = SENDING | {"SENDING_AND_COMPARING": 15}
INSTEAD = SAVING | {"COMPARING_INSTEAD": 10}
HOLDING = [COMPARED, CHOSEN, APPLYING, SAVING, SENDING, BOTH, INSTEAD]
STAYS = None


def after(path, now, **seen):
    """Return the name of the state that follows the last one in `path`, which has the time at which each began."""
    entered_at = {State[name]: at for name, at in path.items()}
    state = [*entered_at][-1]
    following = next_state(state, entered_at, Observed(**seen), now)
    return STAYS if following is state else following.name


@pytest.mark.parametrize(
    ("path", "now", "seen", "following"),
    [
        (SIGNAL, 14.9, {}, STAYS),
        (SIGNAL, 15, {}, "ORDINARY_STOP"),
        (SIGNAL, 0, {"may_leave": True}, "ORDINARY_STOP"),
        (SIGNAL, 0, {"must_hand_over": True}, "COMPARING"),
        (SIGNAL, 0, {"must_hand_over": True, "prefers_copy": True}, "PREPARING_COPY"),
        (COMPARED, 14.9, {}, STAYS),
        (COMPARED, 15, {}, "APPLYING"),
        (COMPARED, 15, {"may_snapshot": False}, "LEAVING"),
        (CHOSEN, 1, {}, "APPLYING"),
        (CHOSEN, 1, {"may_snapshot": False}, "COMPARING_INSTEAD"),
        (APPLYING, 15.9, {}, STAYS),
        (APPLYING, 16, {}, "COMPARING_INSTEAD"),
        (APPLYING, 1, {"is_idle": True}, "SAVING"),
        (SAVING, 74.9, {}, STAYS),
        (SAVING, 3, {"is_saved": True}, "SENDING"),
        (SAVING, 3, {"is_saved": False}, "COMPARING_INSTEAD"),
        (SENDING, 10.9, {}, STAYS),
        (SENDING, 11, {}, "COMPARING_INSTEAD"),
        (SENDING, 26.9, {"progress_at": 12}, STAYS),
        (SENDING, 27, {"progress_at": 12}, "LEAVING"),
        (SENDING, 14.9, {"progress_at": 14, "may_outrun_copy": True}, STAYS),
        (SENDING, 15, {"progress_at": 14, "may_outrun_copy": True}, "SENDING_AND_COMPARING"),
        (SENDING_AFTER_CHECK, 21, {}, "LEAVING"),
        (SENDING_AFTER_CHECK, 26, {"progress_at": 25, "may_outrun_copy": True}, STAYS),
        (BOTH, 29.9, {"progress_at": 10}, STAYS),
        (BOTH, 30, {"progress_at": 10}, "LEAVING"),
        (BOTH, 30, {"progress_at": 20}, STAYS),
        (INSTEAD, 24.9, {}, STAYS),
        (INSTEAD, 25, {}, "LEAVING"),
    ],
)
def test_a_transition(path, now, seen, following):
    assert after(path, now, **seen) == following


@pytest.mark.parametrize("path", HOLDING)
def test_a_successor_ends_each_state_that_holds_commands(path):
    assert after(path, max(path.values()), may_leave=True) == "LEAVING"


@pytest.mark.parametrize("path", [SIGNAL, *HOLDING])
@pytest.mark.parametrize("progress_at", [-math.inf, 75])
def test_at_75_seconds_the_server_passes_to_a_final_state_without_waiting_or_repeating_one(path, progress_at):
    path = dict(path)
    while State[[*path][-1]] not in FINAL:
        following = after(path, 75, progress_at=progress_at)
        assert following not in (STAYS, *path)
        path[following] = 75


def test_the_modules_table_has_each_state():
    rows = {line.split("|")[1].strip() for line in hand_over.__doc__.splitlines() if line.startswith("| ")}
    assert rows - {"", "state"} == {*State.__members__}


@pytest.mark.parametrize(
    ("began_at", "offset", "progress_at"),
    [(1005, 200, 1020), (1005, 100, 1005), (10, 300, 1020), (10, 200, 1000)],
    ids=["on time", "too slow", "resumed", "resumed too slowly"],
)
def test_a_transfer_advances_only_at_a_rate_that_meets_the_deadline(began_at, offset, progress_at):
    reached = Reached(SimpleNamespace(size=900), offset, 1020, began_at)
    assert reached.progress_at(since=1000, deadline=1075) == progress_at

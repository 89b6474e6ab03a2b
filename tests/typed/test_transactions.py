"""The record of a transaction undoes exactly what was done."""

import copy
import random
from dataclasses import dataclass

import pytest

from txraft.typed.model.transactions import Undo


@dataclass(slots=True)
class Point:
    x: int


def change(undo, state, rng):
    number = rng.randrange(20)
    match rng.randrange(7):
        case 0 | 1:
            undo.heappush(state["heap"], number)
        case 2 if state["heap"]:
            assert min(state["heap"]) == undo.heappop(state["heap"])
        case 3:
            undo.item(state["dict"], number)
            if state["dict"].pop(number, None) is None or number % 2:
                state["dict"][number] = rng.random()
        case 4:
            undo.fields(state["point"], "x")
            state["point"].x = number
        case 5:
            undo.content(state["list"])
            state["list"].insert(0, number)
        case 6:
            state["count"] += 1


@pytest.mark.parametrize("seed", range(5))
def test_a_rollback_restores_the_state_of_its_savepoint(seed):
    rng, state = random.Random(seed), {"heap": [], "dict": {}, "point": Point(0), "list": [], "count": 0}
    undo, opened = Undo([state]), []
    for _ in range(1500):
        choice = rng.randrange(10)
        if choice == 0:
            opened.append((copy.deepcopy(state), undo.begin()))
        elif choice == 1 and opened:
            before, savepoint = opened.pop()
            undo.rollback(savepoint)
            assert state == before
        elif choice == 2 and opened:
            opened.pop()
            undo.commit()
        else:
            change(undo, state, rng)


@pytest.mark.parametrize(("is_open", "count"), [(True, 1), (False, 2)])
def test_a_savepoint_undoes_its_body_only_in_a_transaction(is_open, count):
    state = {"count": 0}
    undo = Undo([state])
    if is_open:
        undo.begin()
    state["count"] = 1
    with pytest.raises(KeyError), undo.savepoint():
        state["count"] = 2
        raise KeyError
    assert (state["count"], undo.depth) == (count, is_open)

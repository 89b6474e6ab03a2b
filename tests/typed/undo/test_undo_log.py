"""The record of a transaction undoes exactly what was done."""

import heapq
import random
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from txraft.typed.model import transactions
from txraft.typed.model.transactions import Undo


@dataclass(slots=True)
class Point:
    x: int


def change(undo, state, rng):
    number = rng.randrange(20)
    match rng.randrange(7):
        case 0 | 1:
            undo.heappush(state["heap"], number)
            heapq.heappush(state["heap"], number)
        case 2 if state["heap"]:
            undo.heappop(state["heap"])
            assert min(state["heap"]) == heapq.heappop(state["heap"])
        case 3:
            undo.deletion(state["dict"], number)
            if state["dict"].pop(number, None) is None or number % 2:
                undo.item(state["dict"], number)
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
def test_a_rollback_restores_the_state_of_its_savepoint(seed, monkeypatch):
    monkeypatch.setattr(transactions, "SMALL_DICT", 3 * seed)
    rng, machine = random.Random(seed), SimpleNamespace(heap=[], dict={}, point=Point(0), list=[], count=0)
    undo, opened = Undo([machine]), []
    for _ in range(1500):
        choice = rng.randrange(10)
        if choice == 0:
            opened.append(repr(machine))
            undo.begin()
        elif choice == 1 and opened:
            undo.rollback()
            assert repr(machine) == opened.pop()
        elif choice == 2 and opened:
            opened.pop()
            undo.commit()
        elif opened:
            change(undo, vars(machine), rng)


@pytest.mark.gate
def test_a_dict_keeps_its_order_through_savepoints_copies_and_deletions(monkeypatch):
    monkeypatch.setattr(transactions, "SMALL_DICT", 2)
    for seed in range(600):
        rng, keys, opened = random.Random(seed), dict.fromkeys(range(12)), []
        undo = Undo()
        for _ in range(80):
            choice, key = rng.randrange(12), rng.randrange(16)
            if not opened or (choice < 2 and len(opened) < 3):
                opened.append([*keys])
                undo.begin()
            elif choice < 4:
                undo.rollback()
                assert [*keys] == opened.pop(), seed
            elif choice < 6:
                opened.pop()
                undo.commit()
            elif choice == 6:
                undo.content(keys)
            elif choice < 9:
                undo.deletion(keys, key)
                keys.pop(key, None)
            else:
                undo.item(keys, key)
                keys[key] = None


def test_a_savepoint_builds_no_key_order_for_a_dict_that_its_transaction_has_copied():
    keys, undo = dict.fromkeys(range(200)), Undo()

    def delete(key):
        undo.deletion(keys, key)
        del keys[key]

    undo.run(lambda: (undo.content(keys), undo.run(delete, 0), delete(1)))
    keys[200] = None
    with pytest.raises(ZeroDivisionError):
        undo.run(lambda: (delete(198), 1 / 0))
    assert [*keys] == [*range(2, 201)]

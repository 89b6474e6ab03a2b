"""The part `writes` of `database.py`: the CPU time of SQL commands, without a cluster."""

from __future__ import annotations

import json
import pathlib
import statistics
import subprocess
import time
from collections.abc import Sequence
from typing import Any

from database_shop import Shop

from benchmarks.support.servers import environment, python_command, scratch_directory
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine

ROWS = 100_000
LOAD_ROWS = 500
"""Statements of this size keep a table's running sum known, so that each case pays for its upkeep."""
UPDATE = "UPDATE orders SET note = 'paid in cash'"
WHERE_RANGE = "WHERE id >= ? AND id < ?"
RANGES = [[first, first + 2000] for first in range(0, 20_000, 2000)]
CASES: dict[str, tuple[int, Any, list[tuple[Any, ...]]]] = {
    "small insert": (5000, Shop.buy, [()] * 5000),
    "small update": (5000, Shop.run, [(f"{UPDATE} WHERE id = ?", [number]) for number in range(5000)]),
    "UPDATE, 2,000 rows": (20_000, Shop.run, [(f"{UPDATE} {WHERE_RANGE}", each) for each in RANGES]),
    "DELETE, 2,000 rows": (20_000, Shop.run, [(f"DELETE FROM orders {WHERE_RANGE}", each) for each in RANGES]),
    "INSERT SELECT, 2,000 rows": (0, Shop.load, [(2000,)] * 10),
    "UPDATE, 100,000 rows": (ROWS, Shop.run, [(UPDATE, [])]),
    "INSERT SELECT, 100,000 rows": (0, Shop.load, [(ROWS,)]),
    "executemany, 100,000 rows": (0, Shop.run_many, [("INSERT INTO orders VALUES (?1, 'many', ?1, 'open')", ROWS)]),
    "insert of 1 MB": (0, Shop.attach, [(1_000_000,)] * 30),
    "bare DELETE, 100,000 rows": (ROWS, Shop.run, [("DELETE FROM orders", [])]),
}
"""For each case: the rows before it, its command, and the arguments of each call."""


def apply(machine: Any, method: Any, arguments: list[tuple[Any, ...]]) -> float:
    """Return the CPU time of these calls, with the end of SQLite's transaction."""
    calls = [encode_call(method, each, {}) for each in arguments]
    began = time.process_time()
    outcomes = [machine.apply(machine.position[0] + 1, [call], 1000)[0] for call in calls]
    machine.transactions.store.freeze()
    seconds = time.process_time() - began
    for outcome in outcomes:
        decode_outcome(method, outcome)
    return seconds


def cost_s(rows: int, method: Any, arguments: list[tuple[Any, ...]]) -> float:
    """Return the CPU time of one call in a new database, whose rows are in a file as a server's are."""
    with scratch_directory() as directory:
        machine: Any = TypedStateMachine(Shop)
        machine.txraft_files.keep_in(directory)
        machine.apply(1, [machine.upgrade], 1000)
        apply(machine, Shop.load, [(LOAD_ROWS,)] * (rows // LOAD_ROWS))
        machine.digest(int)
        return apply(machine, method, arguments) / len(arguments)


def measure_writes(checkouts: Sequence[pathlib.Path], rounds: int) -> None:
    """Print the medians. With two checkouts, they take turns, and the last column is the median ratio of a pair."""
    print(f"writes: CPU time of a command with {' and '.join(map(str, checkouts))}")
    runs = [
        [json.loads(subprocess.check_output(python_command(__file__), env=environment(each))) for each in checkouts]
        for _ in range(rounds)
    ]
    for name in CASES:
        medians = [statistics.median(run[name] for run in side) for side in zip(*runs, strict=True)]
        columns = [f"{seconds * 1000:10.3f} ms" for seconds in medians]
        if len(checkouts) == 2:
            columns.append(f"{statistics.median(ours[name] / theirs[name] for ours, theirs in runs):6.2f} times")
        print(f"  {name:28}", *columns)


if __name__ == "__main__":
    print(json.dumps({name: cost_s(*case) for name, case in CASES.items()}))

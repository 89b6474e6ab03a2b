"""The entries and the snapshot of a machine with parts, as release 0.3 wrote them. Never change the data."""

from __future__ import annotations

import json
import pathlib
import re
from typing import Any, Generic, TypeVar

from txraft import Machine, command, on_leader
from txraft.config.plugins import id_of
from txraft.typed.calls.methods import encode_call
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine

T = TypeVar("T")
FROZEN = pathlib.Path(__file__).parent / "data" / "0.3" / "parts.json"


class Pile(Machine, Generic[T]):
    version = 3
    items: list[T]

    @command
    def put(self, item: T) -> None:
        self.items.append(item)


class Counter(Machine):
    counts: Pile[int]

    @command
    def count(self, number: int) -> None:
        self.counts.put(number)

    @on_leader(count)
    def _first_count(self) -> tuple[int] | None:
        return None if self.counts.items else (7,)


class Desk(Machine):
    version = 2
    owner: str = str.lower("Ann")  # Unlike a literal, this adds no record that 0.3 did not have.
    papers: Pile[str]
    counter: Counter


def written() -> dict[str, Any]:
    replica: Any = TypedStateMachine(Desk)
    entries = [replica.upgrade, encode_call(Desk.papers.put, ("a",), {})]
    replica.apply(1, entries, 5)
    entries.append(replica.next_command(1))
    replica.apply(3, entries[2:], 5)
    return {
        "id": id_of(TypedPlugin(Desk)),
        "entries": [entry.hex() for entry in entries],
        "snapshot": [chunk.hex() for chunk in replica.snapshot()],
    }


def test_the_same_bytes_are_written() -> None:
    # Release 0.3 put a digest of the source into each schema, and accepts an empty one.
    frozen = re.sub(f"(?<=a6{b'digest'.hex()})b0[0-9a-f]{{32}}", "a0", FROZEN.read_text())
    assert written() == json.loads(frozen)


def test_the_entries_and_the_snapshot_give_the_same_state() -> None:
    frozen = json.loads(FROZEN.read_text())
    replayed, restored = TypedStateMachine(Desk), TypedStateMachine(Desk)
    replayed.apply(1, [*map(bytes.fromhex, frozen["entries"])], 5)
    restored.restore([*map(bytes.fromhex, frozen["snapshot"])])
    replica: Any
    for replica in (replayed, restored):
        assert (replica.machine.papers.items, replica.machine.counter.counts.items) == (["a"], [7])
        assert (replica.version_in_force, replica.parts_in_force) == (
            2,
            {"papers": 3, "counter": 1, "counter.counts": 3},
        )

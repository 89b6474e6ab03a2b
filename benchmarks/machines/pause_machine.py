"""The state machine of `pauses.py`, and the code that records each server's pauses."""

from __future__ import annotations

import gc
import json
import os
import time
from dataclasses import dataclass
from typing import Any

from txraft import Machine, command, query

NOTABLE_MS = 10


@dataclass
class Record:
    name: str
    tries: int
    tags: list[Any]


class Records(Machine):
    records: dict[int, dict[int, Record]]

    @command
    def put(self, first: int, count: int, per_dict: int, with_cycles: bool) -> None:
        for number in range(first, first + count):
            record = Record(f"record {number}", number, ["mail"])
            self.records.setdefault(number // per_dict, {})[number] = record
            if with_cycles:
                record.tags.append(record)

    @query
    def size(self) -> int:
        return sum(map(len, self.records.values()))


def watch() -> None:
    """Write each long collection, fork and turn of the reactor to the file `pauses`, in processor and wall time."""
    from twisted.internet import reactor

    pid, file = os.getpid(), os.open("pauses", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    began: dict[str, tuple[float, float]] = {}

    def begin(kind: str) -> None:
        began[kind] = time.thread_time(), time.time()

    def end(kind: str) -> None:
        cpu_ms, wall_ms = 1000 * (time.thread_time() - began[kind][0]), 1000 * (time.time() - began[kind][1])
        if os.getpid() == pid and (cpu_ms >= NOTABLE_MS or wall_ms >= 10 * NOTABLE_MS):
            os.write(file, json.dumps([kind, began[kind][1], cpu_ms, wall_ms]).encode() + b"\n")

    def turn(run: Any = reactor.runUntilCurrent) -> None:  # type: ignore[attr-defined]
        if "turn" in began:
            end("turn")
        begin("turn")
        run()

    reactor.runUntilCurrent = turn  # type: ignore[attr-defined]
    gc.callbacks.append(lambda phase, _: (begin if phase == "start" else end)("collection"))
    os.register_at_fork(before=lambda: begin("fork"), after_in_parent=lambda: end("fork"))

"""Runs inside a server of `standby.py`, and writes the figures of each restore to the file `restore.json`."""

from __future__ import annotations

import gc
import json
import os
import pathlib
import time
from collections import defaultdict
from typing import Any

from twisted.logger import globalLogPublisher

from txraft.node.snapshots.transfer import SnapshotReceiver


def watch() -> None:
    from twisted.internet import reactor

    figures: dict[str, float] = defaultdict(float)
    began = {"turn": time.thread_time()}

    def logged(event: dict[str, Any]) -> None:
        text = event.get("log_format") or ""
        if "sends the snapshot" in text:
            figures.update(gc_s=0, turn_s=0, forks=0)
            began.update(wall=time.monotonic(), cpu=time.process_time())
        elif "the state was rebuilt" in text:
            reactor.callLater(0, report)  # type: ignore[attr-defined]

    def report() -> None:
        end_turn()
        figures.update(wall_s=time.monotonic() - began["wall"], cpu_s=time.process_time() - began["cpu"])
        pathlib.Path("restore.json").write_text(json.dumps(figures))

    def completed(receiver: SnapshotReceiver, snapshot: Any, run: Any = SnapshotReceiver.completed) -> Any:
        figures["transfer_s"] = time.monotonic() - began["wall"]
        return run(receiver, snapshot)

    def collecting(phase: str, _: object) -> None:
        figures["gc_s"] += time.thread_time() if phase == "stop" else -time.thread_time()

    def end_turn() -> None:
        figures["turn_s"] = max(figures["turn_s"], time.thread_time() - began["turn"])
        began["turn"] = time.thread_time()

    def turn(run: Any = reactor.runUntilCurrent) -> None:  # type: ignore[attr-defined]
        end_turn()
        run()

    reactor.runUntilCurrent = turn  # type: ignore[attr-defined]
    SnapshotReceiver.completed = completed  # type: ignore[assignment, method-assign]
    globalLogPublisher.addObserver(logged)  # type: ignore[arg-type]
    gc.callbacks.append(collecting)
    os.register_at_fork(after_in_parent=lambda: figures.update(forks=figures["forks"] + 1))

"""The states in which a crash can leave a disk."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import attrs

from tests.rig.crashes import crashes
from tests.support.storage_steps import STATES_PER_CALL, Step
from txraft.testing.world.disk import FakeDisk


@attrs.frozen
class State:
    """A disk after a crash in call number `point`, and the server that had it."""

    point: int
    server: Any
    disk: FakeDisk

    def started(self) -> Any:
        """Return a server with the same acknowledged state and a copy of this disk. Not yet open."""
        server = type(self.server)(disk=self.disk.copy())
        server.acknowledged, server.attempted = self.server.acknowledged, self.server.attempted
        return server


def states_of(step: Step) -> Iterator[State]:
    """Yield each possible disk once. The last `point` is after the last call."""
    server, rng = step.prepared(), random.Random(1)
    before = server.disk.calls.total()
    step.work(server)
    seen = set()
    for point in range(1, server.disk.calls.total() - before + 2):
        server = step.prepared()
        server.disk.halt_at(point)
        step.cut_short(server)
        promised = repr((server.acknowledged, server.attempted))
        for disk in crashes(server.disk, STATES_PER_CALL, rng):
            key = hash((promised, *((path, disk.read_file(path)) for path in disk.file_names())))
            if key not in seen:
                seen.add(key)
                yield State(point, server, disk)

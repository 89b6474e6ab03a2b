"""A real server frees frozen cycles, and takes no pause for a state that only grows."""

from __future__ import annotations

import pytest

from tests.support.processes import TWISTD, free_ports, started, wait_until
from txraft.client import connect

pytestmark = [pytest.mark.process, pytest.mark.cold]

HEAP = """
import gc
from txraft import Machine, command, query

class Heap(Machine):
    rings: list[list]

    @command
    def grow(self, count: int) -> None:
        for _ in range(count):
            self.rings.append(ring := [])
            ring.append(ring)

    @command
    def drop(self) -> None:
        self.rings.clear()

    @query
    def is_frozen(self) -> bool:
        return id(self.rings[-1]) not in map(id, gc.get_objects())
"""


@pytest.mark.full
@pytest.mark.parametrize("gc_freeze", ["", "no"])
def test_a_server_of_its_own_freezes_its_state_and_frees_it_later(tmp_path, gc_freeze):
    (tmp_path / "heap.py").write_text(HEAP)
    exec(HEAP, names := {"__name__": __name__})
    rpc_port, client_port = free_ports(2)
    keys = f"servers=127.0.0.1:{rpc_port} rpc_port={rpc_port} client_port={client_port} http_server_port=off"
    settings = [f"--set={each}" for each in (*keys.split(), "state_machine=heap:Heap", f"gc_freeze={gc_freeze}")]
    command = [*TWISTD, "-n", "--pidfile=", "raftcore", *settings]
    with started(command, tmp_path, tmp_path), connect(names["Heap"], f"127.0.0.1:{client_port}", timeout=60) as heap:
        heap.grow(300_000)
        if gc_freeze == "no":
            assert not heap.is_frozen()
            return
        assert "a full garbage collection" not in (tmp_path / "output").read_text()
        for _ in range(2):
            wait_until(heap.is_frozen, "the state is frozen")
            heap.drop()
            heap.grow(300_000)
        wait_until(lambda: "a full garbage collection" in (tmp_path / "output").read_text(), "the cycles are freed")
        assert "freed 0 %" not in (tmp_path / "output").read_text()

"""Real servers: a leader whose syncs are slow transfers its leadership. Pitfalls D14."""

from __future__ import annotations

import contextlib

import pytest

from tests.support.processes import ask, wait_until
from tests.support.real_servers import start_all, three_servers

pytestmark = pytest.mark.process

SLOW_SYNCS = """
import os, time

def fdatasync(descriptor, sync=os.fdatasync):
    if os.path.exists("slow"):
        time.sleep(0.4)
    sync(descriptor)

os.fdatasync = fdatasync
"""


@pytest.mark.full
def test_a_leader_whose_syncs_are_slow_is_replaced_and_no_write_fails(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SLOW_SYNCS)
    # On a busy machine, shorter timeouts would cause elections of their own.
    servers = three_servers(tmp_path, "min_election_timeout=1000", "max_election_timeout=2000")
    for server in servers:
        server.paths = (tmp_path,)
    with contextlib.ExitStack() as stack:
        slow, others = start_all(servers, stack)
        (slow.directory / "slow").touch()

        def has_moved() -> bool:
            assert ask(slow.client_port, "set key value").startswith("OK")
            return any(server.is_leader for server in others)

        wait_until(has_moved, "another server leads")
        assert "because its disk needs" in (slow.directory / "output").read_text()

"""The replicated side of the parts works without the clients' side."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from txraft.parts import Coordinator
from txraft.typed.state_machine import TypedStateMachine

TypedStateMachine(Coordinator)
print(*sys.modules)
"""


@pytest.mark.gate
def test_a_replica_loads_no_client():
    loaded = subprocess.run([sys.executable, "-c", PROGRAM], check=True, capture_output=True, text=True).stdout.split()
    assert "txraft.parts.jobs.state" in loaded
    assert [name for name in loaded if name.startswith(("txraft.client", "txraft.parts.leases"))] == []

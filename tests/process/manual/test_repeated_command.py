"""The example of "Repeat a command safely" in docs/clients.md, with a real server."""

import runpy
import signal

import pytest

from tests.support.deployed import deploy
from tests.support.processes import RAFTCTL, run
from tests.support.readme import blocks
from txraft.client import connect
from txraft.errors import OutcomeUnknown


@pytest.mark.full
def test_an_order_that_is_repeated_after_an_unknown_outcome_counts_once(tmp_path, stack):
    source, loop = (block for block in blocks("python", "clients.md") if "order_id" in block)
    [server] = deploy(tmp_path, stack, 1, source, ("state_machine=bank:Shop",))
    machine = runpy.run_path(str(server.directory / "bank.py"))["Shop"]
    shop = stack.enter_context(connect(machine, f"127.0.0.1:{server.client_port}", timeout=2))
    errors = []

    def thaw(_, error):
        errors.append(error)
        server.process.send_signal(signal.SIGCONT)

    exec(loop, {"shop": shop})
    server.process.send_signal(signal.SIGSTOP)
    exec(loop, {"shop": shop, "print": thaw})
    assert isinstance(errors[0], OutcomeUnknown)
    assert run([*RAFTCTL, "show", "sold"], server.directory).stdout == "6\n"

"""A real server with too much work, and each kind of client. `tests/frontend/test_overload.py` has the rules."""

import json
import pathlib
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import sleepy_mill
from tests.support.deployed import deploy
from tests.support.processes import DEADLINE_S, run
from tests.support.releases import PREVIOUS, check_out
from tests.support.sleepy_mill import Mill
from txraft.client import Remote, connect
from txraft.errors import OutcomeUnknown, Unavailable

pytestmark = [pytest.mark.process, pytest.mark.full]

SOURCE = pathlib.Path(sleepy_mill.__file__).read_text()

GATHER = """
import asyncio, json, sys
from bank import Mill
from txraft.client import AsyncClient

async def main():
    async with AsyncClient(Mill, sys.argv[1], timeout=1) as client:
        calls = [client.call(Mill.grind, number) for number in range(100)]
        print(json.dumps([type(each).__name__ for each in await asyncio.gather(*calls, return_exceptions=True)]))

asyncio.run(main())
"""


def test_threads_and_helpers_learn_that_their_late_commands_did_nothing(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, SOURCE, ("state_machine=bank:Mill",))
    address = f"127.0.0.1:{server.client_port}"
    hasty = stack.enter_context(connect(Mill, address, timeout=2))
    patient = stack.enter_context(connect(Mill, address, timeout=DEADLINE_S))
    remote = Remote.of(patient).within(2)

    def grind(number):
        try:
            hasty.grind(number) if number % 4 else remote.run(remote.call(patient.grind, number))
        except (Unavailable, OutcomeUnknown) as error:
            return error

    hasty.grind(-1)
    with ThreadPoolExecutor(400) as pool:
        errors = [*pool.map(grind, range(400))]
    withdrawn = {number for number, error in enumerate(errors) if "Unavailable('the server has too much" in repr(error)}
    assert {number % 4 for number in withdrawn} == {0, 1, 2, 3}
    done = {*patient.ground()}
    assert done >= {number for number, error in enumerate(errors) if error is None}
    assert done.isdisjoint(number for number, error in enumerate(errors) if isinstance(error, Unavailable))


@pytest.mark.parametrize("old_side", ["client", "server"])
def test_with_the_previous_release_on_either_side_a_withdrawn_command_does_nothing(tmp_path, stack, old_side):
    def prepare(server):
        # Python finds a package in the current directory first.
        check_out(PREVIOUS, server.directory if old_side == "server" else tmp_path)
        (tmp_path / "bank.py").write_text(SOURCE)

    [server] = deploy(tmp_path, stack, 1, SOURCE, ("state_machine=bank:Mill",), prepare)
    address = f"127.0.0.1:{server.client_port}"
    outcomes = json.loads(run([sys.executable, "-c", GATHER, address], tmp_path).stdout)
    assert outcomes[-1] == "Unavailable"
    with connect(Mill, address, timeout=DEADLINE_S) as client:
        assert "Unavailable" not in {outcomes[number] for number in client.ground()}

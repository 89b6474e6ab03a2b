"""Nothing of the port runs in `apply`, so an edit of the port can't make replicas differ."""

import sys

import pytest

from tests.support.processes import run
from txraft.kv.server.dispatch import LOCAL
from txraft.kv.store.commands import TABLE, Kind

CALLS_EVERY_COMMAND = """
import sys
from txraft.kv.store.commands import TABLE
from txraft.kv.store.entries import Op, pack_fields
from txraft.kv.store.machine import KeyValueMachine

script = b"redis.pcall(unpack(ARGV)) return 1"
for version in (2, 3):
    machine = KeyValueMachine()
    machine.apply(1, [bytes([Op.UPGRADE, version])], 0)
    entries = [
        pack_fields(Op.CALL, [b"eval", context, script, b"0", row.name.encode(), *[b"1"] * (abs(row.arity) - 1)])
        for row in TABLE
        for context in (b"100 100 00", b"100 100 00 w31")
    ]
    assert set(machine.apply(2, entries, 0)) == {1}
    machine.restore(machine.snapshot())
print([name for name in sys.modules if name.startswith("txraft.kv.server")])
"""


@pytest.mark.gate
def test_scripts_that_call_every_command_load_no_module_of_the_port(tmp_path):
    done = run([sys.executable, "-c", CALLS_EVERY_COMMAND], tmp_path)
    assert (done.stdout, done.stderr) == ("[]\n", "")


def test_the_port_has_a_function_for_each_local_command():
    assert set(LOCAL) == {command.name for command in TABLE if command.kind is Kind.LOCAL}

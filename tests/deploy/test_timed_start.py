"""A `restore` that ignores its snapshot is noticed, and a correct one is left alone."""

import sys
from types import ModuleType

import pytest

from txraft.deploy.replicas.timed_start import _Ignored, _restore_watched
from txraft.node.machine.state import State

PLUGIN = """
import json, marshal, msgspec

class Machine:
    def __init__(self):
        self.default, self.data = [], dict()

    def snapshot(self):
        return {snapshot}

    def restore(self, chunks):
        {restore}
"""


@pytest.fixture
def plugin(monkeypatch):
    module = ModuleType("unfinished")
    monkeypatch.setitem(sys.modules, module.__name__, module)

    def plugin(restore, snapshot="[json.dumps(self.data).encode()]"):
        exec(PLUGIN.format(restore=restore, snapshot=snapshot), vars(module))
        return module.Machine()

    return plugin


@pytest.mark.parametrize(
    ("restore", "may_replay"),
    [
        ("pass", True),
        ("print('to do: read the', 'chunks')", True),
        ("self.__init__()", True),
        ("self.data = dict(from_a_file=5)", False),
    ],
)
def test_a_restore_that_reads_no_chunk_is_noticed(plugin, restore, may_replay):
    machine = plugin(restore)
    with pytest.raises(_Ignored) as caught:
        _restore_watched(State(machine), [b'{"tea": 5}'])
    assert caught.value.is_untouched == may_replay


@pytest.mark.parametrize(
    "restore",
    [
        "b''.join(chunks)",
        "self.for_later = chunks",
        "self.for_later = lambda: chunks",
        "[*reversed(chunks)]",
        "msgspec.msgpack.encode(chunks)",
        "marshal.dumps(chunks)",
    ],
)
def test_a_restore_that_takes_its_chunks_causes_no_call_of_snapshot(plugin, restore):
    machine = plugin(restore, snapshot="self.default.append('called')")
    _restore_watched(State(machine), [b"5"])
    assert not machine.default


def test_a_machine_that_has_the_state_already_need_not_read_it(plugin):
    machine = plugin("pass", snapshot="[b'as in my file']")
    _restore_watched(State(machine), [b"as in my file"])

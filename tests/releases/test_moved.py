"""Old import paths give today's modules and names."""

import importlib
import pathlib
import sys

import pytest

from tests.support.processes import run
from txraft.compat.moved import MOVED


def test_every_old_path_can_be_imported():
    for path in pathlib.Path(__file__).with_name("modules.txt").read_text().split():
        assert importlib.import_module(path).__name__ == MOVED.get(path, path)


@pytest.mark.parametrize(
    "program",
    [
        "import txraft.tap, txraft.server.tap as new; assert txraft.tap is new",
        "from txraft import codec, embedding; assert codec.__spec__.name == 'txraft.formats.codec'",
        "from txraft.server import ServerService; from txraft.sessions import SessionTable",
        "from txraft.kv.server import KeyValueProtocol; from txraft.kv.machine import KeyValueMachine",
        "from txraft.kv.resp import RequestSplitter, LINES, RESP2; from txraft.kv.machine import pack_scan",
        "from txraft.kv.connection import check_key; from txraft.kv.commands import queue_command",
        "from txraft.testing.faults import Faults; from txraft.core.invariants import require",
    ],
)
def test_an_old_import_works_as_the_first_one_of_a_program(program, tmp_path):
    assert run([sys.executable, "-c", program], tmp_path).stderr == ""


def test_a_name_that_never_existed_is_still_an_error():
    with pytest.raises(ImportError, match="cannot import name 'Nothing'"):
        from txraft.server import Nothing  # noqa: F401

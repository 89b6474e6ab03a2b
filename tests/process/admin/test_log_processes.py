"""`raftctl log` on real servers, whose children read the history."""

import json

import pytest

from tests.support.deployed import client_of, deploy
from tests.support.processes import RAFTCTL, run, wait_until

pytestmark = pytest.mark.process


@pytest.mark.full
def test_calls_are_found_in_the_history_and_at_another_member_if_that_is_damaged(tmp_path, stack):
    settings = ("state_machine=bank:Bank", "log_segment_bytes=16KiB", "snapshot_log_bytes=64KiB")
    server, *_ = deploy(tmp_path, stack, settings=settings)
    with client_of(server) as bank:
        for amount in range(150):
            bank.deposit("a" * 4000, amount)
    wait_until(lambda: len([*server.directory.glob("**/history/*raft.log*")]) > 3, "old segments")

    def calls():
        ended = run([*RAFTCTL, "log", "--since", "1h", "--grep", "DEPOSIT|activate code", "--json"], server.directory)
        assert (ended.returncode, len(ended.stderr.splitlines())) == (0, 1), ended.stderr
        # The client may have sent a call twice.
        return [*dict.fromkeys(json.loads(line)["call"] for line in ended.stdout.splitlines())]

    found = calls()
    assert any(each.startswith("activate code ") for each in found)
    assert [each for each in found if "(" in each] == [f'deposit("{"a" * 4000}", {amount})' for amount in range(150)]
    sorted(server.directory.glob("**/history/*raft.log*"))[2].write_bytes(b"damaged")
    assert calls() == found

"""Whether the pending calls of a failed embedded server wait for the other servers. See also `test_embedding.py`."""

from types import SimpleNamespace

import pytest

from tests.support.core_text import membership
from txraft.server.embedded.embedding import _others_are_a_quorum


@pytest.mark.parametrize(
    ("members", "expected"),
    [("1,2,3", True), ("1,2", False), ("1,2,3<1,2,4", True), ("1,2,3<1,2", False), ("1,2<1,2,3", False)],
)
def test_the_other_servers_must_be_a_majority_of_the_old_and_of_the_new_voters(members, expected):
    node = SimpleNamespace(raft=SimpleNamespace(server_id="1", membership=membership(members)))
    assert _others_are_a_quorum(node) is expected

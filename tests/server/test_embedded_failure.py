"""An embedded server that isn't running: its `node`, and its pending calls. See also `test_embedding.py`."""

from types import SimpleNamespace

import pytest

from tests.support.core_text import membership
from txraft import RaftService, serve
from txraft.kv.plugin import KeyValuePlugin
from txraft.server.embedded.embedding import _others_are_a_quorum


@pytest.mark.parametrize(
    ("members", "expected"),
    [("1,2,3", True), ("1,2", False), ("1,2,3<1,2,4", True), ("1,2,3<1,2", False), ("1,2<1,2,3", False)],
)
def test_the_other_servers_must_be_a_majority_of_the_old_and_of_the_new_voters(members, expected):
    node = SimpleNamespace(raft=SimpleNamespace(server_id="1", membership=membership(members)))
    assert _others_are_a_quorum(node) is expected


def test_the_node_of_a_server_that_has_not_started_says_when_it_exists():
    service = RaftService(KeyValuePlugin())
    for server in service, serve(KeyValuePlugin()):
        with pytest.raises(AttributeError, match="once this server has started"):
            _ = server.node
    assert not hasattr(service, "node")
    service.node = node = object()
    assert service.node is node

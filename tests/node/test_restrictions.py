"""A new reason to stop serving, added as CONTRIBUTING.md describes, needs no change anywhere else."""

import pytest

from tests.support.nodes import Outcome
from tests.support.watched import Watched
from txraft.errors import OutcomeUnknown, Stopped
from txraft.node.local_server import Restriction
from txraft.node.reason import Reason

WHY = "the room is flooded"
REASON = Reason("flooded", "This server's room is flooded.", is_out=True)
FLOOD = Restriction(lambda raft: Stopped(WHY), WHY, REASON)


@pytest.fixture(params=["leader", "follower"])
def site(request):
    cluster = Watched()
    return cluster, cluster.node(cluster.leader_id if request.param == "leader" else cluster.followers[0])


def errors_of(cluster, *requests):
    errors = []
    for request in requests:
        request.addErrback(lambda failure: errors.append(failure.value))
    cluster.run(0.5)
    assert all(WHY in str(error) for error in errors), errors
    return [type(error) for error in errors]


def test_pending_requests_end_without_a_result(site):
    cluster, node = site
    pending = node.read(b""), node.watches.wait(b"", lambda answer: False), node.propose(b"a")
    node._server.restrict(node.raft, FLOOD)
    assert errors_of(cluster, *pending) == [Stopped, Stopped, OutcomeUnknown]


@pytest.mark.gate
def test_new_requests_and_health_name_the_reason_until_it_is_lifted(site):
    cluster, node = site
    server_id = node.settings.server_id
    node._server.restrict(node.raft, FLOOD)
    assert errors_of(cluster, node.read(b""), node.propose(b"a")) == [Stopped, Stopped]
    assert WHY in str(node.stale_reads.answer(b"", 10_000))
    assert not node.may_read_machine
    cluster.run(2)
    assert cluster.leader() not in (None, node)
    assert [(each.code, each.server_ids) for each in cluster.agreed().problems] == [("flooded", (server_id,))]
    assert "flooded" in cluster.why_not_ready(server_id)

    node._server.lift(FLOOD)
    written = Outcome(node.propose(b"b"))
    cluster.run(2)
    assert not isinstance(written.value, Exception)
    assert cluster.agreed().state == "healthy"


def test_a_server_serves_again_only_after_its_last_restriction(site):
    _, node = site
    other = Restriction(lambda raft: Stopped("the roof leaks"), "the roof leaks", None)
    for restriction in (FLOOD, FLOOD, other):
        node._server.restrict(node.raft, restriction)
    node._server.lift(FLOOD)
    assert "the roof leaks" in str(node.why_not_serving())

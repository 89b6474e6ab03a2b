"""`Node` is a whole Raft server without `txraft.deploy`."""

import re
import sys
from types import SimpleNamespace

import pytest

import txraft
from tests.support.nodes import Outcome, started
from tests.support.processes import run
from tests.support.seed_runs import run_seed
from txraft.node import ComparisonStatus
from txraft.node.node import Node


class PlainNode(Node):
    # The simulator asks whether a server is being rebuilt, since only then may its state go back.
    replicas = SimpleNamespace(
        digester=SimpleNamespace(),
        timed=SimpleNamespace(is_found=False),
        quarantine=SimpleNamespace(rebuild_index=0),
        is_unconfirmed=False,
        status=ComparisonStatus,
    )


@pytest.fixture(autouse=True)
def plain_nodes(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.cluster.RaftNode", PlainNode)
    # A plain node compares no replicas. The simulator still compares their states by itself.
    monkeypatch.setattr("txraft.testing.checks.endings.Endings._require_equal_replicas", lambda self: None)


@pytest.mark.gate
def test_importing_the_node_loads_no_other_layer(tmp_path):
    program = "import sys, txraft; old = {*sys.modules}; import txraft.node.node; print(*sys.modules.keys() - old)"
    loaded = {*re.findall(r"txraft\.(\w+)", run([sys.executable, "-c", program], tmp_path).stdout)}
    higher = {*re.findall(r"`(\w+)`", "".join(re.findall(r"(?m)^[2-9]\. .*", txraft.__doc__)))}
    assert "node" in loaded and "user_code" in higher
    assert loaded & higher == set()


def test_a_plain_leader_commits_takes_a_snapshot_and_leaves():
    cluster, leader = started(size=3)
    assert type(leader) is PlainNode
    for request in (lambda: leader.propose(b"a"), leader.take_snapshot, leader.leave, leader.stopService):
        outcome = Outcome(request())
        cluster.run(0.5)
        assert not isinstance(outcome.value, Exception)
    assert cluster.leader() not in (None, leader)


@pytest.mark.full
@pytest.mark.parametrize("profile", ["standard", "partitions", "members", "snapshots"])
def test_plain_nodes_are_safe_and_linearizable_under_faults(profile):
    report = run_seed(1, profile)
    assert report.leaders > 1 and not report.is_undecided

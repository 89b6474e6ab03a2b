"""Which snapshots a server accepts from a peer."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.core_text import append_entries, flush, make_server
from tests.support.snapshot_cases import Server, meta
from txraft.core.membership import Membership
from txraft.errors import ProtocolError
from txraft.interfaces import Snapshot
from txraft.node.machine.state import State
from txraft.node.snapshots.transfer import SnapshotReceiver
from txraft.testing.workloads.recording import RecordingMachine


def offer(**changes: Any) -> Snapshot:
    fields = {"cluster_id": "test", "membership": Membership("test", ("1", "2", "3")).encode(), **changes}
    return Snapshot(meta(**{"last_index": 9, "last_term": 1, **fields}), 100, b"digest")


@pytest.fixture
def server() -> Server:
    return Server()


@pytest.fixture
def receiving(server: Server) -> SnapshotReceiver:
    """The receiver of a follower in cluster `test`, whose leader is server 2."""
    follower = make_server(term=1)
    follower.step("2", append_entries(term=1))
    flush(follower)
    return SnapshotReceiver(
        server.store, State(RecordingMachine()), server.clock, lambda: follower, lambda snapshot, restore: None
    )


def test_a_snapshot_from_the_leader_is_received(server: Server, receiving: SnapshotReceiver) -> None:
    partial = server.wait(receiving.accept("2", offer()))
    assert partial.offset == 0


def test_a_snapshot_from_another_cluster_is_refused(receiving: SnapshotReceiver) -> None:
    """M16."""
    with pytest.raises(ProtocolError, match="a snapshot of another cluster, 'other'"):
        receiving.accept("2", offer(cluster_id="other"))


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"membership": b"{}"}, "not a membership"),
        ({"last_index": 2**64 - 1}, "no cluster has an entry 18446744073709551615"),
        ({"time_ms": 2**64 - 1}, "no cluster has an entry 9 of term 1 at 18446744073709551615 ms"),
        ({"membership_index": 10}, "the snapshot ends at 9, before its membership at 10"),
    ],
)
def test_a_snapshot_with_which_no_server_could_go_on_is_refused(
    receiving: SnapshotReceiver, changes: dict[str, Any], why: str
) -> None:
    """N02: the server would stop, or have no index left for the next entry."""
    with pytest.raises(ProtocolError, match=f"an impossible snapshot: {why}"):
        receiving.accept("2", offer(**changes))


def test_a_snapshot_from_a_server_that_does_not_lead_is_refused(receiving: SnapshotReceiver) -> None:
    """S06: a deposed leader may still be sending."""
    with pytest.raises(ProtocolError, match="3 does not lead this server"):
        receiving.accept("3", offer())

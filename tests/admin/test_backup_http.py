"""`POST /v1/backup`: a new snapshot with all acknowledged writes, sent in pieces, and kept until it is sent."""

from __future__ import annotations

import json

import pytest
from twisted.internet.error import ConnectionDone
from twisted.logger import capturedLogs
from twisted.python.failure import Failure

from tests.support.changes import outcome
from tests.support.http import Admin, Exchange, follower_of, started
from txraft.admin.http.service import PIECE_BYTES, STALL_S
from txraft.node.snapshots.keeper import APPLY_TIMEOUT_S
from txraft.storage.snapshot_file import Decoder

TOKEN = b"0123456789abcdef-secret"


def written(size=3, commands=3, command_bytes=20, **options):
    """Return a cluster with some state, and the leader's admin HTTP."""
    cluster, leader = started(size=size, **options)
    for number in range(commands):
        outcome(leader.operations.node.propose(b"%d" % number + bytes(command_bytes)))
    cluster.run(1)
    return cluster, leader


def large(**options):
    """Return one server whose snapshot is sent in many pieces."""
    return written(size=1, commands=40, command_bytes=PIECE_BYTES // 8, **options)


def begin(admin: Admin, body: object = {}, **headers: str) -> Exchange:
    return admin.begin("POST", "/v1/backup", json.dumps(body).encode(), content_type="application/json", **headers)


def decoded(data: bytes) -> Decoder:
    """Decode a snapshot file. Fails if it is damaged or incomplete."""
    decoder = Decoder()
    decoder.feed(data)
    decoder.finish(len(data))
    return decoder


def begun(cluster, admin):
    """Return an answer whose client has paused after some pieces."""
    exchange = begin(admin)
    assert cluster.run_until(lambda: b"\r\n\r\n" in exchange.transport.value())
    exchange.transport.producer.pauseProducing()
    cluster.run(1)
    assert not exchange.is_answered
    return exchange


# -- the content


def test_the_leader_sends_all_acknowledged_writes():
    _, leader = written()
    answer = leader.post("/v1/backup", {})
    assert (answer.code, answer.headers["Content-Type"]) == (200, "application/octet-stream")
    meta = decoded(answer.body).meta
    assert meta.last_index == leader.operations.node.raft.applied_index
    assert f'filename="{meta.last_index}-{meta.last_term}.snapshot"' in answer.headers["Content-Disposition"]


def test_a_snapshot_that_began_before_the_request_is_not_enough(monkeypatch):
    """S08. A snapshot lacks the writes that are acknowledged while it is being written."""
    # If the child died, the next attempt would begin later, and would have the write.
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    cluster, leader = written()
    node = leader.operations.node
    early, acknowledged = [], []
    cluster.servers[node.settings.server_id].disk_seconds = lambda: 0.1
    node.take_snapshot().addCallback(early.append)
    node.propose(b"acknowledged").addCallback(acknowledged.append)
    assert cluster.run_until(lambda: acknowledged)
    assert not early
    needed = node.raft.applied_index
    meta = decoded(leader.post("/v1/backup", {}).body).meta
    assert early[0].meta.last_index < needed <= meta.last_index


def test_a_follower_sends_a_backup_only_with_at_least():
    cluster, leader = written()
    other = follower_of(cluster, leader)
    assert other.post("/v1/backup", {}).json["error"]["code"] == "not_leader"
    assert other.post("/v1/read_index", {}).json["error"]["code"] == "not_leader"
    index = leader.post("/v1/read_index", {}).json["index"]
    assert decoded(other.post("/v1/backup", {"at_least": index}).body).meta.last_index >= index


def test_a_deposed_leader_sends_no_backup():
    """C01. It doesn't know what a newer leader has acknowledged."""
    cluster, leader = written()
    leader_id = leader.operations.node.settings.server_id
    cluster.network.partition([leader_id], [each for each in cluster.ids if each != leader_id])
    assert leader.post("/v1/backup", {}).json["error"]["code"] == "not_leader"


@pytest.mark.gate
def test_a_backup_waits_for_the_requested_entry_until_a_timeout():
    cluster, leader = written()
    node = leader.operations.node
    index = node.raft.log.last_index + 1
    exchange = begin(leader, {"at_least": index})
    cluster.run(APPLY_TIMEOUT_S / 2)
    assert not exchange.is_answered
    outcome(node.propose(b"at last"))
    assert cluster.run_until(lambda: exchange.is_answered)
    assert decoded(exchange.answer.body).meta.last_index == index
    refused = leader.post("/v1/backup", {"at_least": 10**12}).json["error"]
    assert refused["code"] == "snapshot_refused"
    assert f"entry {10**12} was not applied within 30 s; this server has applied {index}" in refused["message"]


def test_an_invalid_body_is_refused():
    _, leader = started(size=1)
    for body, why in (({"at_least": -1}, "at least 0"), ({"at_least": "1"}, "an integer"), ({"x": 1}, "unknown field")):
        answer = leader.post("/v1/backup", body)
        assert (answer.code, why in answer.json["error"]["message"]) == (400, True), body


def test_the_server_survives_a_backup_on_a_full_disk():
    cluster, leader = written(size=1)
    cluster.servers["s1"].disk.fill()
    assert leader.post("/v1/backup", {}).json["error"]["code"] == "snapshot_refused"
    cluster.servers["s1"].disk.fill(False)
    assert leader.operations.node.failure is None
    assert leader.post("/v1/backup", {}).code == 200


def test_a_backup_needs_the_token_and_the_right_origin():
    _, admin = written(size=1, token=TOKEN)
    assert admin.post("/v1/backup", {}).code == 401
    bearer = f"Bearer {TOKEN.decode()}"
    assert admin.post("/v1/backup", {}, authorization=bearer, origin="http://evil.example").code == 403
    assert admin.post("/v1/backup", {}, authorization=bearer).code == 200
    assert admin.operations.node.status().snapshots.taking.taken == 1


# -- the transfer


def test_a_paused_client_gets_no_more_data():
    """N01. At most a few pieces of a large file are in memory."""
    cluster, admin = large()
    exchange = begun(cluster, admin)
    size = len(exchange.transport.value())
    assert size < 4 * PIECE_BYTES
    cluster.run(5)
    assert len(exchange.transport.value()) == size
    exchange.transport.producer.resumeProducing()
    assert cluster.run_until(lambda: exchange.is_answered)
    assert len(exchange.answer.body) > 4 * PIECE_BYTES
    decoded(exchange.answer.body)
    assert not admin.resource.pending


def test_a_snapshot_is_kept_while_it_is_sent():
    """S06. Newer snapshots don't disturb the download."""
    cluster, admin = large()
    node = admin.operations.node
    exchange = begun(cluster, admin)
    index = node.status().snapshots.index
    for _ in range(3):
        outcome(node.propose(b"more"))
        cluster.run(1)
        admin.post("/v1/snapshot", {})
    kept = [snapshot.meta.last_index for snapshot in node.snapshots._store.kept()]
    assert index not in kept, "the snapshot is no longer in the directory"
    exchange.transport.producer.resumeProducing()
    assert cluster.run_until(lambda: exchange.is_answered)
    assert decoded(exchange.answer.body).meta.last_index == index


def test_a_backup_respects_the_bandwidth_limit():
    bandwidth = PIECE_BYTES // 3
    cluster, admin = large(bandwidth=bandwidth)
    exchange = begin(admin)
    assert cluster.run_until(lambda: exchange.transport.value())
    for seconds in range(1, 10):
        cluster.run(1)
        sent = len(exchange.transport.value())
        assert (seconds - 1) * bandwidth < sent < (seconds + 2) * bandwidth, seconds
    assert cluster.run_until(lambda: exchange.is_answered, 60)
    decoded(exchange.answer.body)


def test_a_client_that_disconnects_during_a_bandwidth_pause_frees_the_file():
    cluster, admin = large(bandwidth=PIECE_BYTES // 100)
    exchange = begin(admin)
    assert cluster.run_until(lambda: exchange.transport.value())
    exchange.channel.connectionLost(Failure(ConnectionDone()))
    size = len(exchange.transport.value())
    cluster.run(10)
    assert (open_files(cluster), len(admin.resource.pending), len(exchange.transport.value())) == ([], 0, size)


def test_a_damaged_snapshot_is_replaced_by_a_new_one():
    """S11. Without the damage, the old snapshot would be recent enough."""
    cluster, admin = written(size=1)
    assert admin.post("/v1/snapshot", {}).code == 200
    node, disk = admin.operations.node, cluster.servers["s1"].disk
    [snapshot] = node.snapshots._store.kept()
    [path] = [name for name in disk.file_names() if name.endswith(".snapshot")]
    damaged = bytearray(disk.read_file(path))
    damaged[snapshot.size // 2] ^= 1
    disk.write_file(path, bytes(damaged))
    decoded(admin.post("/v1/backup", {}).body)
    assert (node.status().snapshots.taking.taken, node.status().snapshots.index) == (2, snapshot.meta.last_index)
    decoded(admin.post("/v1/backup", {}).body)
    assert node.status().snapshots.taking.taken == 2


def open_files(cluster):
    return [handle.path for handle in cluster.servers["s1"].disk._handles if "snapshots/" in handle.path]


def test_a_client_that_disconnects_frees_the_file():
    cluster, admin = large()
    exchange = begun(cluster, admin)
    assert len(open_files(cluster)) == 1
    exchange.channel.connectionLost(Failure(ConnectionDone()))
    cluster.run(1)
    assert (open_files(cluster), len(admin.resource.pending)) == ([], 0)


def test_a_client_that_disconnects_before_the_start_frees_the_file():
    cluster, admin = large()
    exchange = begin(admin)
    exchange.channel.connectionLost(Failure(ConnectionDone()))
    with capturedLogs() as events:
        cluster.run(5)
    assert not [event for event in events if "log_failure" in event]
    assert (open_files(cluster), len(admin.resource.pending)) == ([], 0)


def test_a_stalled_client_is_disconnected():
    """N03. A file that is kept takes disk space."""
    cluster, admin = large()
    exchange = begun(cluster, admin)
    cluster.run(STALL_S + 1)
    assert exchange.transport.disconnecting


@pytest.mark.gate
def test_a_slow_client_is_not_disconnected():
    cluster, admin = large()
    exchange = begun(cluster, admin)
    for _ in range(4):
        cluster.run(STALL_S * 0.8)
        exchange.transport.producer.resumeProducing()
        exchange.transport.producer.pauseProducing()
    assert not exchange.transport.disconnecting


def test_a_slow_disk_does_not_disconnect_the_client():
    cluster, admin = large()
    exchange = begun(cluster, admin)
    cluster.run(STALL_S / 2)
    cluster.servers["s1"].disk_seconds = lambda: STALL_S * 0.8
    exchange.transport.producer.resumeProducing()
    cluster.run(STALL_S)
    assert not exchange.transport.disconnecting


def test_a_read_error_closes_the_connection(monkeypatch):
    cluster, admin = large()
    exchange = begun(cluster, admin)
    cluster.servers["s1"].disk.fail("pread", 1)
    exchange.transport.producer.resumeProducing()
    with capturedLogs() as events:
        assert cluster.run_until(lambda: exchange.transport.disconnecting)
        cluster.run(1)
    assert any("was cut at byte" in str(event.get("log_format")) for event in events)
    assert (open_files(cluster), len(admin.resource.pending)) == ([], 0)
    assert admin.operations.node.failure is None


def test_a_stopping_server_ends_downloads_and_begins_none():
    """T13. A slow client must not delay the stop."""
    cluster, admin = large()
    exchange = begun(cluster, admin)
    late = begin(admin)
    admin.resource.cut_files()
    assert exchange.transport.disconnecting
    idle = admin.resource.when_idle()
    cluster.run(5)
    assert idle.called
    assert open_files(cluster) == []
    assert b"200 OK" not in late.transport.value()


def test_a_stopping_server_does_not_wait_for_an_entry():
    cluster, admin = written(size=1)
    exchange = begin(admin, {"at_least": 10**9})
    admin.operations.node.stopService()
    cluster.run(3)
    assert exchange.answer.json["error"]["message"] == "this server is stopping"


@pytest.mark.parametrize("body", [{}, {"at_least": 0}])
def test_a_stopped_server_refuses_a_backup(body):
    cluster, admin = written(size=1)
    admin.operations.node.stopService()
    cluster.run(10)
    assert admin.post("/v1/backup", body).json["error"]["code"] in ("stopped", "snapshot_refused")

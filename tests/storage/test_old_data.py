"""
A new version starts with the data directories that an old one wrote.

`data/` has those of a stopped cluster of three servers, written by version 0.1.0 (commit acbcfc3) with
`log_segment_bytes=4096`, `snapshot_keep=1` and `log_keep_entries=0`. Each has two segments, a snapshot that the log
needs, and a vote. The clients had set 100 keys, and had added 1 to `counter` twice in a session.

These files are never made again. If a test fails, servers in production won't start after an upgrade.
"""

from __future__ import annotations

import pathlib
import random
import shutil
from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from txraft.kv.store.entries import GET_PREFIX, pack_increment, pack_set
from txraft.kv.store.machine import KeyValueMachine
from txraft.node import RaftNode
from txraft.node.settings import NodeSettings
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_store import SnapshotStore
from txraft.storage.stopped import Paths, ReadOnlyFiles, StoppedServer
from txraft.storage.store import LogStore
from txraft.testing.world.clock import SimulatedClock
from txraft.testing.world.network import Network
from txraft.testing.world.writer import FakeWriter

DATA = pathlib.Path(__file__).parent / "data"
SERVERS = {"s1": "127.0.0.1:21131", "s2": "127.0.0.1:21132", "s3": "127.0.0.1:21133"}
SESSION = "4-26de5b64"
KEYS = {
    **{b"before-%d" % number: b"value %d" % number for number in range(60)},
    **{b"after-%d" % number: b"value %d" % number for number in range(40)},
    b"counter": b"2",
}


@pytest.fixture
def data(tmp_path: pathlib.Path) -> pathlib.Path:
    return pathlib.Path(shutil.copytree(DATA, tmp_path / "data"))


def store(directory: pathlib.Path, server_id: str, clock: SimulatedClock) -> LogStore:
    files = FileSystem()
    return LogStore(
        data_dir=str(directory),
        log_file=str(directory / "raft.log"),
        core_map_file=str(directory / "raft.state"),
        server_id=server_id,
        cluster_id="",
        segment_bytes=4096,
        fsync=True,
        files=files,
        writer=FakeWriter(clock),
        new_incarnation=lambda: 1,
        monotonic=clock.seconds,
        snapshots=SnapshotStore(files, str(directory / "snapshots"), keep=1, fsync=True, writer=FakeWriter(clock)),
    )


class OldCluster:
    """The three servers with today's code on real files. Clock and network are simulated."""

    def __init__(self, data: pathlib.Path) -> None:
        self.clock = SimulatedClock()
        network = Network(self.clock, random.Random(1))
        self.nodes = [
            RaftNode(
                NodeSettings(server_id=server_id),
                store(data / name, server_id, self.clock),
                network.transport(server_id, lambda call: call()),
                KeyValueMachine(),
                self.clock,
                random.Random(server_id),
                lambda: 0,
            )
            for name, server_id in SERVERS.items()
        ]
        for node in self.nodes:
            node.startService()

    def run_until(self, holds: Callable[[], object]) -> None:
        while not holds():
            assert self.clock.run_next(end=30), "not within 30 simulated seconds"

    def ask_leader(self, ask: Callable[[RaftNode], Deferred[Any]]) -> Any:
        """Return what the leader answers. Waits for an election."""
        self.run_until(lambda: any(node.raft.role.name == "leader" for node in self.nodes))
        [leader] = [node for node in self.nodes if node.raft.role.name == "leader"]
        answers: list[Any] = []
        ask(leader).addBoth(answers.append)
        self.run_until(lambda: answers)
        return answers[0]

    def stop(self) -> None:
        stopped: list[None] = []
        for node in self.nodes:
            node.stopService().addCallback(stopped.append)
        self.run_until(lambda: len(stopped) == len(self.nodes))


@pytest.mark.parametrize("name", SERVERS)
def test_the_old_files_are_intact_and_have_what_they_should(data: pathlib.Path, name: str) -> None:
    directory = data / name
    paths = Paths(*map(str, (directory, directory / "raft.log", directory / "raft.state", directory / "snapshots")))
    server = StoppedServer(ReadOnlyFiles(), paths)
    findings = list(server.verify(lambda count: None))
    assert [finding.problem for finding in findings] == ["", "", ""]
    found = server.log()
    assert found.snapshot is not None
    assert 0 < found.log.base_index < found.snapshot.meta.last_index == 65
    assert (len(found.log.segments), found.last_index) == (2, 106)
    identity, hard_state = server.state()
    assert (identity.server_id, hard_state.term) == (SERVERS[name], 2)
    assert hard_state.voted_for in SERVERS.values()
    server.close()


def test_an_old_cluster_has_all_keys_and_goes_on(data: pathlib.Path) -> None:
    cluster = OldCluster(data)
    keys = [GET_PREFIX + key for key in KEYS]
    assert cluster.ask_leader(lambda leader: leader.read_many(keys)) == [*KEYS.values()]
    assert {node.raft.membership.voters for node in cluster.nodes} == {tuple(SERVERS.values())}
    cluster.ask_leader(lambda leader: leader.propose(pack_set(b"new", b"value")))
    cluster.stop()

    again = OldCluster(data)
    assert again.ask_leader(lambda leader: leader.read_many([*keys, GET_PREFIX + b"new"])) == [*KEYS.values(), b"value"]
    again.stop()


def test_a_repeated_command_of_an_old_session_has_its_old_answer(data: pathlib.Path) -> None:
    cluster = OldCluster(data)
    add = pack_increment(b"counter", 1)
    assert cluster.ask_leader(lambda leader: leader.propose_in_session(SESSION, 2, add, 2)) == 2
    assert cluster.ask_leader(lambda leader: leader.propose_in_session(SESSION, 3, add, 3)) == 3
    cluster.stop()

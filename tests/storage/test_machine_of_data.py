"""A data directory and its snapshots know their state machine. Another machine is refused, another version isn't."""

from __future__ import annotations

import pytest

from tests.support.snapshot_cases import encoded, meta
from tests.support.storage_cases import DATA_DIR, LOG, SNAPSHOTS, STATE, run
from tests.support.storage_steps import SnapshotServer
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.core.messages import HardState
from txraft.errors import StorageError
from txraft.storage.snapshot_file import Decoder
from txraft.storage.stopped import Paths, StoppedServer

MEMBERSHIP = Membership("c", ("s1",)).encode()


@pytest.fixture
def server():
    """A server of the counter with one entry."""
    server = SnapshotServer()
    server.open(machine="counter/1")
    server.write(HardState(1, "s1"), run(1, "a"))
    server.close()
    return server


def add_snapshot(server, machine):
    data, _ = encoded(meta(1, 1, membership=MEMBERSHIP, machine=machine))
    server.disk.write_file(f"{SNAPSHOTS}/{1:020d}-{1:020d}.snapshot", data)


def content(disk):
    """Return all files by path, except the spare segment, which each start creates again."""
    return {path: disk.read_file(path) for path in disk.file_names() if not path.endswith(".next.tmp")}


def test_another_state_machine_is_refused_with_both_names_and_changes_nothing(server):
    before = content(server.disk)
    with pytest.raises(StorageError) as refused:
        server.open(machine="kv/1")
    assert str(refused.value) == (
        f"{STATE}: this is data of the state machine 'counter', but the configuration says 'kv'. "
        "Correct state_machine, or give this server another data_dir"
    )
    assert content(server.disk) == before
    assert server.open(machine="counter/1").runs


def test_another_version_is_accepted_and_noted(server):
    for version in ("counter/2", "counter/1", "counter"):
        assert server.open(machine=version).identity.machine == version
        server.close()
        assert server.open().identity.machine == version
        server.close()


def test_a_directory_without_commands_takes_the_corrected_machine():
    """The first start had a wrong `state_machine`, and no client has written anything."""
    server = SnapshotServer()
    server.open(machine="counter")
    server.write(HardState(1, "s1"), run(1, [b""], kind=EntryKind.NOOP))
    server.close()
    assert server.open(machine="kv").identity.machine == "kv"
    server.write(HardState(1, "s1"), run(2, "a"))
    server.close()
    with pytest.raises(StorageError, match="state machine 'kv', but the configuration says 'counter'"):
        server.open(machine="counter")


def test_a_directory_of_an_earlier_release_takes_the_configured_machine():
    server = SnapshotServer()
    server.open()
    server.write(HardState(3, "s2"), run(1, "a"))
    server.close()
    recovered = server.open(machine="counter")
    assert (recovered.identity.machine, recovered.hard_state) == ("counter", HardState(3, "s2"))
    server.crash("none")
    with pytest.raises(StorageError, match="state machine 'counter', but the configuration says 'kv'"):
        server.open(machine="kv")


def test_a_command_that_must_find_data_notes_no_machine():
    """`raftctl recover` with the wrong raft.conf mustn't keep the right machine from its data."""
    server = SnapshotServer()
    server.open()
    server.close()
    server.make_store(machine="kv").open(must_exist=True)
    server.crash("all")
    assert server.open(machine="counter").identity.machine == "counter"


def test_a_snapshot_of_another_state_machine_is_refused(server):
    add_snapshot(server, "kv/1")
    with pytest.raises(StorageError, match=f"^{SNAPSHOTS}: this is data of the state machine 'kv', but .* 'counter'"):
        server.open(machine="counter/1")


def test_verify_shows_the_state_machine_and_reports_a_snapshot_of_another_one(server):
    def findings():
        data = StoppedServer(server.disk, Paths(DATA_DIR, LOG, STATE, SNAPSHOTS))
        found = [(finding.what, finding.problem) for finding in data.verify(lambda size: None)]
        data.close()
        return found

    add_snapshot(server, "counter/1")
    (state, _), (snapshot, problem), _ = findings()
    assert state.endswith("server s1 of cluster c, state machine counter/1")
    assert (snapshot.endswith("bytes, state machine counter/1"), problem) == (True, "")
    add_snapshot(server, "kv")
    assert findings()[1][1].endswith(".snapshot: its state machine is kv, but the log's is counter/1")


def test_a_snapshot_file_gives_its_machine_back():
    decoder = Decoder()
    of = meta(membership=MEMBERSHIP, machine="counter/1")
    decoder.feed(encoded(of)[0])
    assert decoder.meta == of

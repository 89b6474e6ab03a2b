"""`raftctl restore`: a new cluster from a backup. After any failure, no server starts with half of the state."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import tracemalloc

import attrs
import pytest

from tests.support.changes import decided, outcome
from tests.support.snapshot_cases import CHUNKS, encoded, payloads_of
from tests.support.storage_cases import DATA_DIR, LOG, SNAPSHOTS, STATE, count_calls, with_each_call_failing
from tests.support.storage_steps import BACKUP, ME, PATHS, SAVED, WHOLE, NewServer, is_as_before, judge
from tests.support.stored import Shop
from tests.support.typed_log import Log
from txraft.admin.cli.backup import _check_state, new_server
from txraft.admin.cli.raftctl import main
from txraft.core.change import Change
from txraft.core.levels import Level
from txraft.core.membership import Membership
from txraft.errors import DamagedSnapshot, StorageError
from txraft.interfaces import Identity
from txraft.kv.store.machine import KeyValueMachine
from txraft.parts.database import pages
from txraft.storage import snapshot_file as layout
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.storage.stopped import Paths, Restoration
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import Halted

# -- the new data directory


def test_the_new_server_has_the_state_and_is_the_only_member():
    """M17, S05. The time of the last entry is kept, too."""
    server = NewServer()
    before = server.disk.read_file(BACKUP)
    made = server.restore()
    server.crash("none")
    assert judge(server) == WHOLE
    assert Membership.decode(made.meta.membership) == Membership(ME.cluster_id, ("s1",), incarnations=(("s1", 77),))
    kept = ("last_index", "last_term", "time_ms", "membership_index")
    assert [getattr(made.meta, name) for name in kept] == [getattr(SAVED, name) for name in kept]
    assert made.meta.cluster_id == ME.cluster_id
    assert server.disk.read_file(BACKUP) == before


def test_restore_changes_only_the_header_of_the_snapshot():
    server = NewServer()
    server.disk.write_file(BACKUP, encoded(SAVED, [bytes(layout.RECORD_BYTES * 2 + 5), b"", b"x"])[0])
    made = server.restore()
    path = f"{SNAPSHOTS}/{70:020d}-{3:020d}.snapshot"
    old, new = (payloads_of(server.disk.read_file(each)) for each in (BACKUP, path))
    assert new[1:-1] == old[1:-1]
    assert len(old) == 7
    assert made.meta.last_index == 70


# -- refusals


@pytest.mark.parametrize("what", [STATE, f"{LOG}.{1:016d}", f"{LOG}.{9:016d}", f"{SNAPSHOTS}/x.part"])
def test_restore_refuses_existing_data_and_names_the_file(what):
    server = NewServer()
    for path in (DATA_DIR, SNAPSHOTS):
        server.disk.mkdir(path)
    server.disk.write_file(what, b"precious")
    before = {path: server.disk.read_file(path) for path in server.disk.file_names()}
    with pytest.raises(StorageError, match=f"^{what}: already exists; a restore creates a new server"):
        server.restore()
    assert {path: server.disk.read_file(path) for path in server.disk.file_names()} == before


def test_restore_refuses_the_directory_of_a_server_without_entries():
    server = NewServer()
    server.open()
    server.close()
    with pytest.raises(StorageError, match=f"^{STATE}: already exists"):
        server.restore()


def test_restore_accepts_a_directory_with_other_files():
    server = NewServer()
    server.disk.mkdir(DATA_DIR)
    server.disk.write_file(f"{DATA_DIR}/raft.conf", b"")
    server.disk.write_file(f"{STATE}.tmp", b"what a crash left")
    server.restore()
    assert judge(server) == WHOLE


def test_restore_accepts_a_disk_of_its_own_for_snapshots():
    """mkfs creates the directory lost+found."""
    server = NewServer()
    for path in (DATA_DIR, SNAPSHOTS):
        server.disk.mkdir(path)
    server.disk.write_file(f"{SNAPSHOTS}/lost+found", b"")
    server.restore()
    assert judge(server) == WHOLE


def test_restore_accepts_snapshots_in_the_data_directory():
    """Then the lock file is in the directory of the snapshots."""
    server = NewServer()
    paths = attrs.evolve(PATHS, snapshot_dir=DATA_DIR)
    with contextlib.closing(SnapshotFileReader(server.disk, BACKUP)) as saved:
        made = Restoration(server.disk, paths, 2048).make(saved, new_server(SAVED, ME), lambda done, size: None)
    assert made.meta.last_index == 70


def test_restore_refuses_a_locked_directory():
    server = NewServer()
    server.disk.mkdir(DATA_DIR)
    server.disk.lock(f"{DATA_DIR}/lock")
    with pytest.raises(StorageError, match="in use by another process"):
        server.restore()
    assert is_as_before(server)


@pytest.mark.gate
def test_a_backup_damaged_after_its_check_leaves_nothing():
    """The backup may be on a bad medium, so it is checked again while it is copied."""
    data, _ = encoded(SAVED, CHUNKS)
    for at in range(0, len(data), 7):
        server = NewServer()
        server.disk.write_file(BACKUP, data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
        with pytest.raises(DamagedSnapshot):
            server.restore()
        server.crash("all")
        assert is_as_before(server), at


# -- on a disk that crashes and fails


@pytest.mark.gate
@pytest.mark.parametrize("keep", ["none", "some", "all"])
def test_after_a_crash_a_server_starts_only_with_the_whole_state(keep):
    """D02, S07."""
    outcomes = []
    count = count_calls(NewServer, NewServer.restore)
    assert count > 40
    for seed in range(8 if keep == "some" else 1):
        for point in range(1, count + 1):
            server = NewServer(seed)
            server.disk.halt_at(point)
            # A late crash hits only the release of the lock.
            with contextlib.suppress(Halted):
                server.restore()
            server.crash(keep)
            outcomes.append(judge(server))
    assert {*outcomes} == {"as before", "does not start", WHOLE}


@pytest.mark.parametrize("keep", ["none", "all"])
def test_a_partly_restored_directory_never_starts_as_an_empty_server(keep):
    """Otherwise a server could start empty, where its operator expects the state of the backup."""
    outcomes = []
    for point in range(1, count_calls(NewServer, NewServer.restore) + 1):
        server = NewServer()
        server.disk.halt_at(point)
        with contextlib.suppress(Halted):
            server.restore()
        server.crash(keep)
        outcomes.append(judge(server))
    order = ["as before", "does not start", WHOLE]
    assert outcomes == sorted(outcomes, key=order.index)


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_after_a_disk_failure_a_server_starts_only_with_the_whole_state(error):
    """D01, D08. The rest is removed, so that the command can be repeated."""
    failed = 0
    for server, call, is_told in with_each_call_failing(NewServer, NewServer.restore, error):
        failed += is_told
        if is_told and call != "close":
            assert is_as_before(server), call
        server.crash()
        judge(server)
    assert failed > 20


def test_files_that_cannot_be_removed_after_a_failure_are_reported():
    server = NewServer()
    server.disk.fill()
    # The state file tries to remove its temporary file, and then the restore does.
    server.disk.fail("unlink")
    server.disk.fail("unlink", 2)
    server.disk.fail("pwrite")
    server.disk.fill(False)
    with pytest.raises(StorageError) as caught:
        server.restore()
    assert "Some new files could not be removed: " in caught.value.__notes__[0]


# -- in clusters


def test_a_restored_server_leads_with_all_data_and_accepts_new_members():
    """M16, M17. Members of the old cluster are refused."""
    old = Cluster(seed=5, size=3)
    old.start()
    leader = old.elect()
    for number in range(5):
        outcome(leader.propose(b"%d" % number))
        old.run(0.2)
    saved = outcome(leader.take_snapshot())
    old.run(1)
    [saved] = saved
    source = old.servers[leader.settings.server_id].disk
    path = f"/data/snapshots/{saved.meta.last_index:020d}-{saved.meta.last_term:020d}.snapshot"
    data = source.read_file(path)
    old.stop()
    new = Cluster(seed=6, size=1, passive=3)
    disk = new.servers["s1"].disk
    disk.write_file(BACKUP, data)
    identity = Identity("simulated.0.0000beef", "s1", 99)
    reader = SnapshotFileReader(disk, BACKUP)
    paths = Paths("/data", "/data/raft.log", "/data/raft.state", "/data/snapshots")
    server = new_server(saved.meta, identity)
    Restoration(disk, paths, 4096).make(reader, server, lambda done, size: None)
    # The invariants of the old cluster still hold up to the backup, except for the membership.
    new.record = old.record
    new._invariants._committed = old._invariants._committed[: saved.meta.last_index + 1]
    new._invariants._configurations.append((server.meta.membership_index, Membership.decode(server.meta.membership)))
    members = ("s1", "s3", "s4")
    new.start(*members)
    leader = new.elect()
    assert leader.identity.cluster_id == "simulated.0.0000beef"
    assert decided(new, leader, Change(voters=members[1:])).voters == members
    outcome(leader.propose(b"5"))
    new.run(2)
    assert [new.servers[each].machine.commands for each in members] == [[b"%d" % number for number in range(6)]] * 3
    for server_id in members:
        new.crash(server_id, "none")
    new.start(*members)
    assert new.elect().raft.membership.voters == members
    # The old and the new cluster refuse each other.
    one, two = new.servers["s1"].transport, old.servers["s2"].transport
    assert (one._accepts(two), two._accepts(one)) == (False, False)


# -- the command

CONFIG = "interface=127.0.0.1\nrpc_port=29922\ncluster_name=blue\n"


@pytest.fixture
def conf(tmp_path):
    path = tmp_path / "raft.conf"
    path.write_text(CONFIG)
    return path


@pytest.fixture
def backup(tmp_path):
    path = tmp_path / "saved"
    path.write_bytes(encoded(SAVED, KeyValueMachine().snapshot())[0])
    path.chmod(0o400)
    return path


def store_of(conf):
    from txraft.config.disk import make_store
    from txraft.config.reading import load_config
    from txraft.storage.writer import InlineWriter

    return make_store(load_config(str(conf), (), str), InlineWriter(), InlineWriter())


@pytest.mark.gate
@pytest.mark.parametrize("founder", ["", "servers=127.0.0.1:29922\n"])
def test_restore_creates_a_directory_from_which_the_server_starts(conf, backup, capsys, founder):
    conf.write_text(CONFIG + founder)
    assert main(["restore", str(backup), "--config", str(conf)]) == 0
    shown = capsys.readouterr()
    assert "has the state at entry 70 of cluster old.2.0000000a" in shown.out
    assert "127.0.0.1:29922 is a new cluster of one server" in shown.out
    assert shown.err == "", "no bar in a pipe"
    store = store_of(conf)
    recovered = store.open()
    store.close()
    assert recovered.identity.server_id == "127.0.0.1:29922"
    assert recovered.identity.cluster_id in shown.out
    assert Membership.decode(recovered.snapshot.meta.membership).voters == ("127.0.0.1:29922",)
    assert main(["verify", str(conf.parent / "raft-data")]) == 0


def test_restore_works_with_options_instead_of_raft_conf(tmp_path, backup, capsys):
    options = ["--data-dir", str(tmp_path / "d"), "--server-id", "10.0.0.9", "--cluster-name", "green"]
    assert main(["restore", str(backup), *options]) == 0
    assert "10.0.0.9:29922 is a new cluster of one server" in capsys.readouterr().out
    conf = tmp_path / "raft.conf"
    conf.write_text("interface=10.0.0.9\nservers=10.0.0.9\ncluster_name=green\ndata_dir=d\n")
    store = store_of(conf)
    assert store.open().snapshot.meta.last_index == 70
    store.close()


def test_restore_takes_the_server_from_the_variables_of_a_container(tmp_path, backup, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for key, value in (("DATA_DIR", tmp_path / "volume"), ("INTERFACE", "10.0.0.9"), ("CLUSTER_NAME", "green")):
        monkeypatch.setenv(f"TXRAFT_{key}", str(value))
    assert main(["restore", str(backup)]) == 0
    with contextlib.closing(store_of_directory(tmp_path / "volume")) as store:
        recovered = store.open()
    assert (recovered.identity.server_id, recovered.snapshot.meta.last_index) == ("10.0.0.9:29922", 70)


@pytest.mark.gate
def test_restoring_twice_gives_two_different_clusters(tmp_path, backup):
    ids = set()
    for name in ("a", "b"):
        assert main(["restore", str(backup), "--data-dir", str(tmp_path / name)]) == 0
        store = store_of_directory(tmp_path / name)
        identity = store.open().identity
        store.close()
        ids |= {identity.cluster_id, identity.incarnation}
    assert len(ids) == 4


def store_of_directory(directory):
    conf = directory.parent / f"{directory.name}.conf"
    conf.write_text(f"data_dir={directory.name}\n")
    return store_of(conf)


def refused(capsys, status, *arguments):
    assert main(["restore", *map(str, arguments)]) == status
    shown = capsys.readouterr()
    assert shown.out == ""
    return shown.err


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"last_index": 2**64 - 1}, "no cluster has an entry 18446744073709551615 of term 3"),
        ({"last_term": 2**64 - 1}, "no cluster has an entry 70 of term 18446744073709551615"),
        ({"last_term": 0}, "no cluster has an entry 70 of term 0"),
        ({"time_ms": 2**63}, "at 9223372036854775808 ms"),
        ({"membership_index": 71}, "the snapshot ends at 70, before its membership at 71"),
    ],
)
def test_a_backup_that_no_cluster_can_have_is_refused(conf, tmp_path, capsys, changes, why):
    """N02: nothing is created, neither a half directory nor one from which no server starts."""
    (tmp_path / "odd").write_bytes(encoded(dataclasses.replace(SAVED, **changes), KeyValueMachine().snapshot())[0])
    said = refused(capsys, 1, tmp_path / "odd", "--config", conf)
    assert f"{tmp_path}/odd: no server could start from this backup: " in said and why in said
    assert not (tmp_path / "raft-data").exists()


@pytest.mark.gate
def test_the_check_of_a_backup_keeps_no_database_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(pages, "MAX_MEMORY_BYTES", 0)
    log, blank = Log(Shop), Log(Shop).replica
    log.replica.transactions.run(log.replica.machine.db.execute, "INSERT INTO orders VALUES (1, '', 1, zeroblob(2e7))")
    (tmp_path / "large").write_bytes(encoded(SAVED, log.replica.snapshot())[0])
    tracemalloc.start()
    try:
        _check_state(str(tmp_path / "large"), blank)
        assert tracemalloc.get_traced_memory()[1] < 10e6
    finally:
        tracemalloc.stop()
    assert blank.machine.totals() == (0, 1)


def test_a_backup_that_the_state_machine_cannot_read_is_refused(conf, tmp_path, capsys):
    """Also one whose sessions can't be read, which needs no raft.conf."""
    (tmp_path / "other").write_bytes(encoded(SAVED, CHUNKS)[0])
    said = refused(capsys, 1, tmp_path / "other", "--config", conf)
    assert "the state machine in raft.conf can't read it: ValueError: not a snapshot of the kv machine" in said
    encoder = layout.Encoder(SAVED)
    parts = [encoder.header(), encoder.sessions(b"?"), *encoder.chunk(b""), encoder.trailer()[0]]
    (tmp_path / "other").write_bytes(b"".join(parts))
    assert "no server could start from" in refused(capsys, 1, tmp_path / "other", "--data-dir", tmp_path / "raft-data")
    assert not (tmp_path / "raft-data").exists()


def test_an_interrupted_restore_leaves_no_data():
    """Ctrl-C."""
    server = NewServer()

    def interrupt(done: int, size: int) -> None:
        raise KeyboardInterrupt

    reader = SnapshotFileReader(server.disk, BACKUP)
    with pytest.raises(KeyboardInterrupt):
        Restoration(server.disk, PATHS, 2048).make(reader, new_server(SAVED, ME), interrupt)
    assert is_as_before(server)


def test_restore_does_not_change_existing_data(conf, backup, capsys):
    assert main(["restore", str(backup), "--config", str(conf)]) == 0
    capsys.readouterr()
    directory = conf.parent / "raft-data"
    before = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    assert f"{directory}/raft.state: already exists" in refused(capsys, 1, backup, "--config", conf)
    assert {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()} == before


def backup_of(path, machine):
    of = dataclasses.replace(SAVED, membership=Membership("old", ("s1",)).encode(), machine=machine)
    path.write_bytes(encoded(of, CHUNKS)[0])
    return path


def test_a_backup_of_another_state_machine_is_refused(conf, tmp_path, capsys):
    saved = backup_of(tmp_path / "saved", "counter/3")
    assert refused(capsys, 1, saved, "--config", conf) == (
        f"raftctl: {saved}: this is a backup of the state machine 'counter', but raft.conf says 'kv'. "
        "Correct state_machine, or choose another backup\n"
    )
    assert not (tmp_path / "raft-data").exists()


def test_without_raft_conf_the_new_server_has_the_state_machine_of_the_backup(tmp_path):
    saved = backup_of(tmp_path / "saved", "counter/3")
    assert main(["restore", str(saved), "--data-dir", str(tmp_path / "d")]) == 0
    store = store_of_directory(tmp_path / "d")
    assert store.open().identity.machine == "counter/3"
    store.close()


@pytest.mark.full
def test_every_damaged_or_truncated_backup_is_refused_with_the_offset(conf, tmp_path, capsys):
    """S11."""
    data, _ = encoded(SAVED, CHUNKS)
    bad = tmp_path / "bad"
    samples = [data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :] for at in range(0, len(data), 41)]
    samples += [data[:stop] for stop in (1, *range(401, len(data), 401))] + [data + b"\0", data + data, b"junk" * 100]
    for sample in samples:
        bad.write_bytes(sample)
        said = refused(capsys, 1, bad, "--config", conf)
        assert f"{bad}: damaged: " in said and "offset" in said, said
    for sample, what in ((b"", "is empty"), (b"PK\3\4" * 100, "is a zip archive")):
        bad.write_bytes(sample)
        assert f"{bad} {what}" in refused(capsys, 1, bad, "--config", conf)
    assert not (tmp_path / "raft-data").exists()


def test_a_backup_in_a_newer_format_is_refused(conf, tmp_path, capsys, monkeypatch):
    """D20."""
    monkeypatch.setattr(layout, "FORMAT_VERSION", 5)
    data, _ = encoded(dataclasses.replace(SAVED, level=Level.V0_4))
    monkeypatch.undo()
    (tmp_path / "newer").write_bytes(data)
    said = refused(capsys, 1, tmp_path / "newer", "--config", conf)
    assert "format 5, but this version of txraft reads format 4" in said
    assert not (tmp_path / "raft-data").exists()


def test_a_missing_backup_or_a_directory_is_named(conf, tmp_path, capsys):
    assert f"{tmp_path}/none: no such file" in refused(capsys, 1, tmp_path / "none", "--config", conf)
    assert f"{tmp_path} is a directory; name a backup" in refused(capsys, 1, tmp_path, "--config", conf)


def test_restore_accepts_the_list_that_all_servers_have(conf, backup):
    """The others wait for this server, which has data, so they bootstrap no cluster."""
    conf.write_text(CONFIG + "servers=127.0.0.1,127.0.0.2\n")
    assert main(["restore", str(backup), "--config", str(conf)]) == 0
    assert (conf.parent / "raft-data").exists()


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ((), "use --config or --data-dir"),
        (("--data-dir", "d", "--server-id", "a b:1"), "'a b:1'"),
        (("--data-dir", "d", "--cluster-name", "\n"), "cluster_name"),
        (("--config", "none.conf"), "none.conf"),
    ],
)
def test_a_wrong_command_line_is_exit_status_2(backup, capsys, arguments, why):
    assert why in refused(capsys, 2, backup, *arguments)

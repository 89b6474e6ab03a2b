"""The data of a stopped server: check it, show it, change it by hand."""

from __future__ import annotations

import base64
import contextlib
import io
import json
import os
import re
import time
import types

import pytest

from tests.support.snapshot_cases import encoded, meta
from tests.support.storage_cases import DATA_DIR, LOG, SNAPSHOTS, STATE, Server, entries, run
from tests.support.storage_steps import SnapshotServer, big
from txraft.admin.cli import log_reader
from txraft.admin.cli.log_reader import Reader
from txraft.admin.cli.raftctl import main
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.core.messages import HardState
from txraft.errors import StorageError
from txraft.kv.store.entries import Op, pack_fields
from txraft.storage.files import FileSystem, closing_handle, has_readers
from txraft.storage.stopped import Paths, ReadOnlyFiles, StoppedServer, is_in_use
from txraft.testing.world.disk import Halted

PATHS = Paths(DATA_DIR, LOG, STATE, SNAPSHOTS)


def membership(*voters):
    return Membership("c", voters).encode()


@pytest.fixture
def server():
    """Two snapshots, at entries 5 and 9, and a log with the entries 4 to 12."""
    server = SnapshotServer()
    server.open()
    server.write(HardState(1, "s1"), run(1, [membership("s1")], kind=EntryKind.CONFIGURATION))
    for one in big(2, 11):
        server.write(None, one)
    for index in (5, 9):
        server.take(index)
    server.compact(12)
    server.close()
    return server


@contextlib.contextmanager
def stopped(server):
    data = StoppedServer(server.disk, PATHS)
    try:
        yield data
    finally:
        data.close()


def findings(server):
    with stopped(server) as data:
        return list(data.verify(lambda size: None))


def content(disk):
    return {path: disk.read_file(path) for path in disk.file_names() if not path.endswith("lock")}


def kept_files(server):
    """Return all files that `verify` reads completely."""
    return [path for path in content(server.disk) if path != STATE and not path.endswith((".tmp", ".reserve"))]


# -- reading


def test_verify_reports_each_file_and_changes_nothing(server):
    before = content(server.disk)
    assert [(finding.path, finding.what, finding.problem) for finding in findings(server)] == [
        (STATE, "term 1, vote for s1, server s1 of cluster c", ""),
        (f"{SNAPSHOTS}/{5:020d}-{1:020d}.snapshot", "state at entry 5 of term 1, 150 bytes", ""),
        (f"{SNAPSHOTS}/{9:020d}-{1:020d}.snapshot", "state at entry 9 of term 1, 150 bytes", ""),
        (LOG, "entries 4 to 12 in 3 segments", ""),
    ]
    assert content(server.disk) == before


def test_every_file_is_read_to_its_end(server):
    with stopped(server) as data:
        done = []
        list(data.verify(done.append))
        assert sum(done) == data.size()
        assert data.size() == sum(len(server.disk.read_file(path)) for path in kept_files(server))


@pytest.mark.gate
def test_verify_notices_a_flipped_byte(server):
    """S11, D03, D18."""
    for path in [STATE, *kept_files(server)]:
        data = server.disk.read_file(path)
        # Changes in two places are harmless: in a seal, since the next segment says the same, and after the log's end.
        end = len(data.rstrip(b"\0")) + 15 & ~15
        harmless = range(end - 16, end) if path in server.segments()[:-1] else range(end, len(data))
        for at in range(0, len(data), 3):
            server.disk.write_file(path, data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :])
            found = [finding for finding in findings(server) if finding.problem]
            assert found or at in harmless, (path, at)
        server.disk.write_file(path, data)


def test_verify_leaves_an_incomplete_record_in_place(server):
    path = server.segments()[-1]
    data = server.disk.read_file(path)
    stop = len(data.rstrip(b"\0"))
    server.disk.write_file(path, data[: stop - 8] + bytes(len(data) - stop + 8))
    before = content(server.disk)
    (log,) = [finding for finding in findings(server) if finding.path == LOG]
    assert log.problem == ""
    assert "entries 4 to 11" in log.what
    assert "incomplete record, which the next start removes" in log.what
    assert content(server.disk) == before


def test_a_log_replaced_by_a_snapshot_is_no_damage_but_cannot_be_edited(server):
    """A crash after a snapshot was received, and before the log was reset."""
    data, offer = encoded(meta(50, 1))
    server.disk.write_file(f"{SNAPSHOTS}/{50:020d}-{1:020d}.snapshot", data)
    (log,) = [finding for finding in findings(server) if finding.path == LOG]
    assert log.problem == ""
    assert "a newer snapshot replaces them" in log.what
    with stopped(server) as data, pytest.raises(StorageError, match="Start and stop the server first"):
        data.append([run(13, "x")])
    assert server.open().snapshot == offer


def test_a_log_that_lacks_the_entries_of_a_damaged_snapshot_is_a_problem_and_cannot_be_edited(server):
    """S11: a start refuses this directory, too."""
    server.disk.write_file(f"{SNAPSHOTS}/{50:020d}-{1:020d}.snapshot", b"garbage" * 9)
    assert "the log lacks its entry 50 of term 1" in findings(server)[-1].problem
    with stopped(server) as data, pytest.raises(StorageError, match="the log lacks its entry 50"):
        data.append([run(13, "x")])


def test_entries_of_a_damaged_snapshot_cannot_be_chopped(server):
    """They are committed, and the server wouldn't start without them."""
    server.disk.write_file(f"{SNAPSHOTS}/{9:020d}-{1:020d}.snapshot", b"garbage" * 9)
    with stopped(server) as data:
        with pytest.raises(StorageError, match="it is in the snapshot at entry 9"):
            data.chop(9)
        data.chop(10)
    assert server.open().runs[-1].last_index == 9


def test_a_log_of_a_later_term_than_the_vote_is_a_problem():
    server = Server()
    server.open()
    server.write(HardState(1, "s1"), [run(1, "a")])
    server.write(None, [run(2, "b", term=2)])
    server.close()
    assert "an entry of term 2, but the term in /raft-data/core_map is 1" in findings(server)[-1].problem


def test_a_lost_vote_is_a_problem(server):
    server.disk.remove_file(STATE)
    (finding,) = findings(server)
    assert "core_map: missing" in finding.problem


def test_a_running_server_is_refused(server):
    server.open()
    with pytest.raises(StorageError, match="in use"):
        StoppedServer(server.disk, PATHS)


def test_a_directory_without_data_is_refused_and_not_changed(server):
    before = server.disk.file_names()
    for path in ("/nowhere", "/"):
        with pytest.raises(StorageError, match="there is no server's data in this directory"):
            StoppedServer(server.disk, Paths(path + "x", LOG, STATE, SNAPSHOTS))
    assert server.disk.file_names() == before


@pytest.mark.parametrize("is_there", [STATE, SNAPSHOTS])
def test_a_missing_log_directory_is_named_in_the_error(server, is_there):
    """Its disk isn't mounted."""
    places = {STATE: "/elsewhere/state", SNAPSHOTS: "/elsewhere/snapshots"} | {is_there: is_there}
    paths = Paths(DATA_DIR, "/volume/log", places[STATE], places[SNAPSHOTS])
    before = server.disk.file_names()
    with pytest.raises(
        StorageError, match=f"^/volume: no such directory, but the log .* in {DATA_DIR} should be there"
    ):
        StoppedServer(server.disk, paths)
    assert server.disk.file_names() == before


# -- changing


def test_chopped_entries_are_removed_durably(server):
    with stopped(server) as data:
        data.chop(11)
    server.crash(keep="none")
    recovered = server.open()
    assert recovered.runs[-1].last_index == 10
    assert recovered.snapshot.meta.last_index == 9
    server.acknowledged = (HardState(1, "s1"), 9, [entry for entry in entries(recovered.runs) if entry[0] > 9])
    server.write(None, run(11, "x"))
    server.crash()
    assert server.look() == server.acknowledged


def test_chop_refuses_entries_in_a_snapshot_and_missing_ones(server):
    with stopped(server) as data:
        for index, why in (
            (9, "in the snapshot at entry 9"),
            (13, "there is no entry 13; the log has entries 4 to 12"),
        ):
            with pytest.raises(StorageError, match=why):
                data.chop(index)


@pytest.mark.gate
def test_a_crash_during_chop_leaves_the_old_log_or_the_new(server):
    for point in range(1, 250):
        for keep in ("none", "some", "all"):
            crashed = server.disk.copy()
            crashed.halt_at(point)
            with contextlib.suppress(Halted), contextlib.closing(StoppedServer(crashed, PATHS)) as data:
                data.chop(10)
            crashed.crash(keep)
            with contextlib.closing(StoppedServer(crashed, PATHS)) as data:
                assert data.log().last_index in (9, 12), (point, keep)
                assert not [finding for finding in data.verify(lambda size: None) if finding.problem]


def session(server, *lines):
    """Run `log_reader` with these input lines. Return (exit status, output lines)."""
    said, rest = [], [line + "\n" for line in lines]
    with stopped(server) as data:
        status = Reader(data, lambda: rest.pop(0) if rest else "", said.append).run()
    return status, said


def test_a_log_is_shown(server, capsys):
    status, said = session(server, "show")
    assert "can't be hidden" in capsys.readouterr().err
    assert status == 0
    assert said[0] == "snapshot: has everything up to entry 9 of term 1"
    assert said[1] == f"4 term 1 command '{'E' * 100}'"
    assert len(said) == 10


def test_an_appended_entry_is_there_at_the_next_start(server):
    server.open(machine="kv/1")
    server.write(None, run(13, [membership("s1")], kind=EntryKind.CONFIGURATION))
    server.close()
    status, said = session(server, "append del  fruit", "append del fruit", "yes")
    assert (status, said) == (
        1,
        [
            "not a command for the state machine kv: expected set KEY VALUE or del KEY",
            "append 'del fruit' as entry 14 of term 1? yes or no",
            "done",
        ],
    )
    assert entries(server.open().runs)[-1] == (14, 1, pack_fields(Op.DELETE, [b"fruit"]))


@pytest.mark.parametrize(
    ("machine", "why"), [("", "doesn't record which state machine it is for"), ("unknown", "is not installed; use")]
)
def test_nothing_is_appended_for_a_state_machine_that_cannot_check_it(server, machine, why):
    server.open(machine=machine)
    server.write(None, run(13, [membership("s1")], kind=EntryKind.CONFIGURATION))
    server.close()
    before = content(server.disk)
    [said] = session(server, "append hello", "yes")[1][:1]
    assert why in said
    assert content(server.disk) == before


def test_append_is_refused_if_there_are_other_voters(server):
    server.open()
    server.write(None, run(13, [membership("s1", "s2")], kind=EntryKind.CONFIGURATION))
    server.close()
    status, said = session(server, "append hello", "yes")
    assert status == 1
    assert "the voters are s1, s2" in said[0]


def test_the_log_changes_only_after_a_yes(server):
    before = content(server.disk)
    for answer in (["no"], ["y"], []):
        status, said = session(server, "chop 11", *answer)
        assert (status, said[-1]) == (0, "nothing was changed")
    assert content(server.disk) == before
    assert session(server, "chop 11", "yes")[1] == [
        log_reader.CHOP_WARNING,
        "remove 2 entries, from 11 on? yes or no",
        "done",
    ]


def test_log_reader_shows_the_commit_index(server):
    server.open()
    server.finish(server.store.write(None, [run(13, "m")], 11))
    server.close()
    said = session(server, "show", "chop 11", "no")[1]
    assert said[1] == "commit index: at least 11"
    assert said[-3] == "Everything up to entry 11 is committed."
    assert "knows" not in str(session(server, "chop 12", "no")[1])


def test_log_reader_continues_after_a_wrong_command(server):
    for line in ("chop", "chop x", "chop 99", "chop 11 12", "append", "show 1", "quit now", "sing", "sing a b"):
        status, said = session(server, line, "quit")
        assert status == 1
        assert len(said) == 1


# -- from the command line


@pytest.fixture
def data_dir(server, tmp_path):
    for path, data in content(server.disk).items():
        target = tmp_path / os.path.relpath(path, DATA_DIR)
        target.parent.mkdir(exist_ok=True)
        target.write_bytes(data)
    return tmp_path


WHERE = ["--log-file=log", "--core-map-file=core_map"]


def test_verify_says_ok_and_ends_with_0_or_bad_and_1(data_dir, capsys):
    assert main(["verify", str(data_dir), *WHERE]) == 0
    assert capsys.readouterr().out.count("ok   ") == 4
    newest = sorted((data_dir / "snapshots").iterdir())[-1]
    newest.write_bytes(newest.read_bytes()[:-1])
    before = sorted(path.name for path in data_dir.rglob("*"))
    assert main(["verify", str(data_dir), *WHERE]) == 1
    assert f"BAD  {newest}: damaged: the file ends at offset" in capsys.readouterr().out
    assert sorted(path.name for path in data_dir.rglob("*")) == before


def test_verify_works_on_read_only_files(data_dir, capsys):
    """For example in a backup. Not even a lock file is created."""
    assert main(["verify", str(data_dir), *WHERE]) == 0
    assert not (data_dir / "lock").exists()


def while_lock_waits(monkeypatch, *steps):
    """Take one of these steps in each pause of `FileSystem.lock`. A further pause fails."""
    left = list(steps)
    fake = types.SimpleNamespace(monotonic=time.monotonic, sleep=lambda seconds: left.pop(0)())
    monkeypatch.setattr("txraft.storage.files.time", fake)


def test_a_server_that_starts_waits_for_the_commands_that_read_its_data(tmp_path, monkeypatch):
    files, reading = FileSystem(), ReadOnlyFiles()
    path = str(tmp_path / "lock")
    files.close(files.lock(path))
    first, second = reading.lock(path), reading.lock(path)
    while_lock_waits(monkeypatch, lambda: files.close(first), lambda: files.close(second))
    server = files.lock(path)
    assert is_in_use(str(tmp_path))
    files.close(server)


def test_only_a_command_that_reads_counts_as_a_reader_and_the_look_changes_nothing(tmp_path):
    files, path = FileSystem(), str(tmp_path / "lock")
    assert (has_readers(str(tmp_path)), os.listdir(tmp_path)) == (False, [])
    with closing_handle(files, files.lock(path)):
        assert not has_readers(str(tmp_path))
    assert not has_readers(str(tmp_path))
    with closing_handle(files, ReadOnlyFiles().lock(path)):
        assert has_readers(str(tmp_path))


def test_of_two_servers_that_wait_for_a_reader_one_starts_and_the_other_names_it(tmp_path, monkeypatch):
    files, servers = FileSystem(), []
    path = str(tmp_path / "lock")
    files.close(files.lock(path))
    reader = ReadOnlyFiles().lock(path)
    while_lock_waits(monkeypatch, lambda: (files.close(reader), servers.append(files.lock(path))))
    with pytest.raises(StorageError, match=f"in use by another process, pid {os.getpid()}; stop that process"):
        files.lock(path)
    [server] = servers
    files.close(server)


def test_a_server_that_starts_during_a_long_verify_names_no_pid(tmp_path, monkeypatch):
    """The lock file still has the pid of the server before. Another program may have it now."""
    monkeypatch.setattr("txraft.storage.files.READERS_WAIT_S", 0.05)
    files, reading = FileSystem(), ReadOnlyFiles()
    path = str(tmp_path / "lock")
    files.close(files.lock(path))
    readers = [reading.lock(path), reading.lock(path)]
    with pytest.raises(
        StorageError, match=r"a command such as `raftctl verify` is reading this data; wait for it to finish$"
    ):
        files.lock(path)
    for handle in readers:
        files.close(handle)
    server = files.lock(path)
    with pytest.raises(StorageError, match=f"in use by another process, pid {os.getpid()}; stop that server first"):
        reading.lock(path)
    files.close(server)


def test_log_shows_a_part_of_it_as_json(data_dir, capsys):
    assert main(["log", str(data_dir), *WHERE, "--from=10", "--to=11", "--json"]) == 0
    ten, eleven = map(json.loads, capsys.readouterr().out.splitlines())
    assert ten == {"index": 10, "term": 1, "kind": "command", "time_ms": 1000, "data": ten["data"]}
    assert base64.b64decode(eleven["data"]) == b"L" * 100


@pytest.mark.parametrize("form", [[], ["--json"]])
def test_log_warns_that_it_hides_no_secrets(data_dir, capsys, form):
    assert main(["log", str(data_dir), *WHERE, *form]) == 0
    out, err = capsys.readouterr()
    assert ("passwords" in out, "passwords and other secrets in commands can't be hidden" in err) == (False, True)


def test_log_says_which_entries_it_has_if_none_match(data_dir, capsys):
    assert main(["log", str(data_dir), *WHERE, "--from=1000000", "--json"]) == 1
    out, err = capsys.readouterr()
    assert out == "" and re.fullmatch(r"no entries from 1000000 to \d+; the log has \d+ to \d+\n", err), err
    assert main(["log", str(data_dir), *WHERE, "--from=11", "--to=10"]) == 1


@pytest.mark.parametrize("wrong", ["0", "-3", "x", ""])
def test_log_refuses_an_invalid_index(data_dir, capsys, wrong):
    with pytest.raises(SystemExit) as ended:
        main(["log", str(data_dir), f"--from={wrong}"])
    assert ended.value.code == 2
    assert f"{wrong!r} is not the index of an entry" in capsys.readouterr().err


def test_log_of_a_directory_without_a_server_is_one_line(tmp_path, capsys):
    assert main(["log", str(tmp_path)]) == 1
    assert capsys.readouterr().err == f"{tmp_path}: there is no server's data in this directory\n"


def test_verify_says_how_to_check_a_backup(tmp_path, capsys):
    (tmp_path / "backup").write_text("")
    assert main(["verify", str(tmp_path / "backup")]) == 1
    assert "To check a backup, restore it to a new directory" in capsys.readouterr().err


def test_log_reader_does_not_change_a_directory_without_data(tmp_path, capsys):
    (tmp_path / "letter").write_text("dear")
    assert log_reader.main([str(tmp_path / "letter")]) == 1
    assert capsys.readouterr().err == f"{tmp_path}: there is no server's data in this directory\n"
    assert [path.name for path in tmp_path.iterdir()] == ["letter"]


def test_log_reader_reads_its_commands_from_standard_input(data_dir, capsys, monkeypatch):
    for where in ([str(data_dir / "log")], [str(data_dir), "--log-file=log"][:1]):
        if where == [str(data_dir)]:
            for path in data_dir.glob("log.*"):
                path.rename(path.with_name("raft." + path.name))
        monkeypatch.setattr("sys.stdin", io.StringIO("show\nquit\n"))
        assert log_reader.main([*where, "--core-map-file=core_map"]) == 0
        assert len(capsys.readouterr().out.splitlines()) == 10


def mark_as_timed(server, *indexes):
    for index in indexes:
        server.disk.write_file(f"{SNAPSHOTS}/.{index}-0-100.timed", b"")


def test_chop_deletes_a_timed_snapshot_only_after_a_yes(server):
    mark_as_timed(server, 9)
    before = content(server.disk)
    assert "deletes the timed snapshot" in session(server, "chop 7", "no")[1][1]
    assert content(server.disk) == before
    assert session(server, "chop 7", "yes")[0] == 0
    recovered = server.open()
    assert (recovered.snapshot.meta.last_index, recovered.runs[-1].last_index) == (5, 6)


@pytest.mark.parametrize(
    ("index", "timed", "damaged", "why"),
    [
        (5, [9], [], "in the snapshot at entry 5"),
        (5, [5, 9], [], "can't be recreated from the log"),
        (7, [9], [5], "can't be recreated from the log"),
        (11, [50], [50], "the log lacks its entry 50"),
    ],
)
def test_chop_keeps_a_timed_snapshot_that_the_log_cannot_replace(server, index, timed, damaged, why):
    mark_as_timed(server, *timed)
    for each in damaged:
        server.disk.write_file(f"{SNAPSHOTS}/{each:020d}-{1:020d}.snapshot", b"garbage" * 9)
    before = content(server.disk)
    with stopped(server) as data, pytest.raises(StorageError, match=why):
        data.chop(index)
    assert content(server.disk) == before


@pytest.mark.gate
@pytest.mark.parametrize("keep", ["none", "some", "all"])
def test_a_crash_during_the_chop_of_a_timed_snapshot_loses_nothing(server, keep):
    mark_as_timed(server, 9)
    seen = set()
    point, is_done = 0, False
    while not is_done:
        crashed = server.disk.copy()
        crashed.halt_at(point := point + 1)
        with contextlib.suppress(Halted), contextlib.closing(StoppedServer(crashed, PATHS)) as data:
            data.chop(7)
            is_done = True
        crashed.crash(keep)
        with contextlib.closing(StoppedServer(crashed, PATHS)) as data:
            found = data.log()
        seen.add((found.snapshot.meta.last_index, found.last_index))
    assert seen == {(9, 12), (5, 12), (5, 6)}

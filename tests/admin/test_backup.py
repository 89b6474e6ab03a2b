"""`raftctl backup`: afterwards, FILE is a complete, checked and durable backup, or unchanged."""

from __future__ import annotations

import contextlib
import errno
import io
import json
import os
import random
import socket
import stat
import sys
import tempfile
from typing import Any

import attrs
import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionLost
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.web.client import ResponseDone, ResponseFailed
from twisted.web.http_headers import Headers

from tests.support.changes import outcome
from tests.support.raftctl import SimulatedTestCase, Terminal
from tests.support.snapshot_cases import CHUNKS, encoded, meta
from txraft.admin.cli import backup, raftctl
from txraft.admin.cli.backup_stream import open_stream, run_with_separate_output
from txraft.admin.cli.connection import Target, carry_out
from txraft.admin.cli.screen import Screen
from txraft.errors import DamagedSnapshot, TxraftError
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import SnapshotFileReader, verify
from txraft.testing.world.disk import FakeDisk, Halted

FILE = "/backups/monday"
SAVED = meta(70, 3)
DATA, SNAPSHOT = encoded(SAVED, CHUNKS)


@attrs.define
class Response:
    """A download in pieces, which may end too early."""

    data: bytes
    stop: int
    length: Any
    reason: Failure
    code: int = 200
    headers: Headers = attrs.field(factory=lambda: Headers({"content-type": ["application/octet-stream"]}))
    is_ended: bool = False

    def stopProducing(self) -> None:
        self.is_ended = True

    def deliverBody(self, body: Any) -> None:
        body.makeConnection(self)
        for at in range(0, self.stop, 1000):
            body.dataReceived(self.data[at : min(at + 1000, self.stop)])
        if self.stop < len(self.data) or self.reason.check(ResponseDone):
            body.connectionLost(self.reason)


class OneServer:
    """Answers every request with a file. The connection breaks after `stop` bytes."""

    def __init__(self, data: bytes = DATA, stop: int | None = None, **facts: Any) -> None:
        self.asked: list[str] = []
        is_whole = stop is None or stop >= len(data)
        lost = ResponseDone() if is_whole else ResponseFailed([Failure(ConnectionLost())])
        facts = {"length": len(data), "reason": Failure(lost), **facts}
        self.response = Response(data, len(data) if stop is None else stop, **facts)

    def request(self, method: str, url: str, **_: Any) -> Deferred[Any]:
        self.asked.append(f"{method} {url}")
        return succeed(self.response) if url.endswith("/backup") else Deferred()


def saved(server, files, path=FILE, is_forced=False, is_json=False, err=None, seconds=0.0, stream=None):
    """Save a backup. Return the exit status, stdout and stderr."""
    out, err, clock = io.StringIO(), err or io.StringIO(), Clock()
    screen = Screen(out, err, is_json)

    async def work(client: Any, screen: Screen) -> int:
        return await backup.save(client, screen, path, None, is_forced, files, stream)

    ended: list[Any] = []
    done = carry_out(work, Target(("a:29998",)), screen, server, clock, 10.0)
    done.addCallbacks(ended.append, lambda failure: ended.append(failure.value))
    clock.pump([0.1] * round(seconds * 10))
    assert ended, "still pending"
    if isinstance(ended[0], Exception):
        raise ended[0]
    return ended[0], out.getvalue(), err.getvalue()


def disk(seed=0):
    found = FakeDisk(random.Random(seed))
    found.mkdir("/backups")
    found.fsync_directory("/")
    return found


# -- success


def test_a_backup_is_durable_and_equal_to_what_the_server_sent():
    files = disk()
    status, out, err = saved(OneServer(), files)
    assert (status, err) == (0, "")
    assert out == f"{FILE} has everything up to entry 70 of cluster c: {len(DATA):,} bytes, verified.\n"
    files.crash("none")
    assert (files.file_names(), files.read_file(FILE)) == ([FILE], DATA)


def test_json_output_describes_the_backup():
    _, out, _ = saved(OneServer(), disk(), is_json=True)
    told = {"file": FILE, "bytes": len(DATA), "last_index": 70, "last_term": 3, "cluster_id": "c", "state_machine": ""}
    assert json.loads(out) == told | {"digest": SNAPSHOT.digest.hex()}


def test_a_terminal_shows_a_progress_bar_that_is_erased_at_the_end():
    err = Terminal()
    saved(OneServer(), disk(), err=err)
    *_, bar, blanks, rest = err.getvalue().split("\r")
    assert ("%|" in bar, "B/s" in bar, blanks, rest) == (True, True, " " * len(bar), "")


def test_an_existing_file_is_replaced_only_with_force():
    files, server = disk(), OneServer()
    files.write_file(FILE, b"last monday")
    status, _, err = saved(server, files)
    assert (status, err) == (
        1,
        f"{FILE}: already exists; choose another name, or replace it with --force. Nothing was saved.\n",
    )
    assert server.asked == [], "no needless snapshot"
    assert files.read_file(FILE) == b"last monday"
    assert saved(OneServer(), files, is_forced=True)[0] == 0
    assert files.read_file(FILE) == DATA


def test_a_leftover_temporary_file_is_replaced():
    files = disk()
    files.write_file(f"{FILE}.tmp", b"a longer file than this one is" * 1000)
    assert saved(OneServer(), files)[0] == 0
    assert (files.file_names(), files.read_file(FILE)) == ([FILE], DATA)


# -- failures


@pytest.mark.parametrize("stop", [0, 1, 2500, len(DATA) - 1])
def test_a_broken_connection_leaves_no_file_and_names_the_byte(stop):
    files = disk()
    status, out, err = saved(OneServer(stop=stop), files)
    assert (status, out, files.file_names()) == (1, "", [])
    said = f"The download from a:29998 ended after {stop} of {len(DATA)} bytes: the connection was closed."
    assert err == f"{said} Nothing was saved. Try again.\n"


def test_a_broken_connection_keeps_the_old_backup():
    files = disk()
    files.write_file(FILE, b"last monday")
    assert saved(OneServer(stop=2000), files, is_forced=True)[0] == 1
    assert (files.file_names(), files.read_file(FILE)) == ([FILE], b"last monday")


def test_a_server_that_goes_silent_during_the_download_is_a_timeout():
    files = disk()
    server = OneServer(DATA[:1500], length=2 * len(DATA), reason=Failure(ConnectionLost()))
    status, _, err = saved(server, files, seconds=15)
    assert (status, files.file_names()) == (1, [])
    assert f"ended after 1500 of {2 * len(DATA)} bytes: timeout" in err
    assert server.response.is_ended, "the connection is closed"


def test_every_flipped_byte_is_detected():
    """S11. Tries every 29th byte."""
    for at in range(0, len(DATA), 29):
        files = disk()
        status, out, err = saved(OneServer(DATA[:at] + bytes([DATA[at] ^ 4]) + DATA[at + 1 :]), files)
        assert (status, out, files.file_names()) == (1, "", []), at
        assert "damaged" in err and "offset" in err and err.endswith("Nothing was saved.\n"), err


def test_a_wrong_file_length_is_detected():
    for data in (DATA[:-1], DATA + b"x", b""):
        files = disk()
        assert saved(OneServer(data), files)[0] == 1
        assert files.file_names() == []


@pytest.mark.parametrize(
    "facts", [{"length": "unknown"}, {"headers": Headers({"content-type": ["text/html"]})}, {"headers": Headers()}]
)
def test_an_answer_without_a_file_is_a_bad_answer(facts):
    files = disk()
    status, _, err = saved(OneServer(**facts), files)
    assert (status, files.file_names()) == (1, [])
    assert "a:29998 does not answer like an admin port of txraft" in err


def test_a_wrong_path_is_refused_without_a_request(tmp_path):
    server = OneServer()
    for path, why in ((f"{tmp_path}/no/where", "the directory does not exist"), (str(tmp_path), "already exists")):
        status, _, err = saved(server, FileSystem(), path)
        assert (status, err.startswith(f"{path}: {why}"), server.asked) == (1, True, [])


def test_on_windows_and_macos_a_name_in_other_case_is_the_same_file(monkeypatch):
    files = disk()
    files.write_file(FILE, b"last monday")
    with monkeypatch.context() as patch:
        patch.setattr(os.path, "lexists", lambda path: path.lower() == FILE)
        status, _, err = saved(OneServer(), files, "/backups/Monday")
    assert (status, "already exists" in err) == (1, True)


def test_a_disk_failure_leaves_no_file_or_the_whole_backup():
    """D08."""
    sample = disk()
    before = sample.calls.copy()
    saved(OneServer(), sample)
    failed = 0
    for call, count in sorted((sample.calls - before).items()):
        for number in range(1, count + 1):
            files = disk()
            files.fail(call, number, errno.ENOSPC)
            status, _, err = saved(OneServer(), files)
            files.crash("all")
            content = [files.read_file(path) for path in files.file_names() if path == FILE]
            assert content in ([], [DATA])
            assert (status == 0) <= (content == [DATA])
            if status:
                failed += 1
                assert "No space left on device" in err
    assert failed > 10


@pytest.mark.parametrize("keep", ["none", "some", "all"])
def test_a_crash_leaves_the_old_or_the_new_backup(keep):
    """D02."""
    sample = disk()
    before = sample.calls.total()
    saved(OneServer(), sample)
    outcomes = set()
    for seed in range(6 if keep == "some" else 1):
        for point in range(1, sample.calls.total() - before + 1):
            files = disk(seed)
            files.write_file(FILE, b"last monday")
            files.halt_at(point)
            with contextlib.suppress(Halted):
                saved(OneServer(), files, is_forced=True)
            files.crash(keep)
            outcomes.add(files.read_file(FILE))
    assert outcomes == {b"last monday", DATA}


# -- streams


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_named_pipe_gets_the_backup_and_stays_a_pipe(tmp_path, is_forced):
    os.mkfifo(pipe := tmp_path / "pipe")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        with open_stream(str(pipe), is_forced) as stream:
            status, out, _ = saved(OneServer(), FileSystem(), str(pipe), is_forced, stream=stream)
        assert (status, reader.read(), out.endswith("verified.\n")) == (0, DATA, True)
    assert pipe.is_fifo() and os.listdir(tmp_path) == ["pipe"]


def test_a_stream_that_is_damaged_or_cut_fails_and_is_no_backup(tmp_path):
    flipped = [DATA[:at] + bytes([DATA[at] ^ 4]) + DATA[at + 1 :] for at in range(0, len(DATA), 290)]
    for server in (*map(OneServer, (*flipped, DATA[:-1], DATA + b"x", b"")), OneServer(stop=2500)):
        with open(tmp_path / "out", "wb") as file, open_stream(f"/dev/fd/{file.fileno()}", False) as stream:
            assert saved(server, FileSystem(), "-", stream=stream)[:2] == (1, "")
        with pytest.raises(DamagedSnapshot):
            verify(FileSystem(), file.name)


def test_a_reader_that_has_ended_fails_the_backup():
    reading, writing = os.pipe()
    os.close(reading)
    with io.FileIO(writing, "w") as stream:
        status, _, err = saved(OneServer(), FileSystem(), "-", stream=stream)
    assert (status, "its reader has exited" in err) == (1, True)


def test_on_windows_einval_means_that_the_reader_has_ended_but_only_for_a_pipe(tmp_path, monkeypatch):
    def write(*_):
        raise OSError(errno.EINVAL, "Invalid argument")

    reading, writing = os.pipe()
    os.close(reading)
    for file, why in ((writing, "its reader has exited"), (tmp_path / "file", "Invalid argument")):
        with io.FileIO(file, "w") as stream, monkeypatch.context() as patch:
            patch.setattr(os, "write", write)
            status, _, err = saved(OneServer(), FileSystem(), "-", stream=stream)
        assert (status, why in err) == (1, True)


def as_on_windows(real, console):
    """Wrap `os.stat`, so that pipes and devices have no numbers. The pipe `console` looks like a device."""

    def imitation(file):
        is_console = console is not None and os.path.samestat(real(file), real(console))
        return os.stat_result((stat.S_IFCHR if is_console else stat.S_IFMT(real(file).st_mode), *[0] * 9))

    return imitation


def talk_beside_a_backup(stderr: str, status: int, is_windows: bool = True) -> tuple[bytes, bytes]:
    """Run a talkative command whose stdout is a pipe. Return what that pipe got, and what a second pipe got."""

    def run() -> int:
        print("answer", flush=True)
        os.write(2, b"note\n")
        os.write(stream.fileno(), b"backup")
        return status

    (out, to_out), (err, to_err) = os.pipe(), os.pipe()
    with contextlib.ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for descriptor in (to_out, to_err):
            stack.callback(os.close, descriptor)
        for name, descriptor, target in (
            ("stdout", 1, to_out),
            ("stderr", 2, to_out if stderr == "same pipe" else to_err),
        ):
            stack.callback(os.close, original := os.dup(descriptor))
            stack.callback(os.dup2, original, descriptor)
            os.dup2(target, descriptor)
            patch.setattr(sys, name, stack.enter_context(open(descriptor, "w", closefd=False)))
        if is_windows:
            patch.setattr(os, "stat", as_on_windows(os.stat, to_err if stderr == "console" else None))
            patch.setattr(os, "fstat", os.stat)
        stream = stack.enter_context(open_stream("-", False))
        assert run_with_separate_output(stream, run) == status
    with io.FileIO(out) as first, io.FileIO(err) as second:
        return first.read(), second.read()


@pytest.mark.parametrize("stderr", ["same pipe", "other pipe"])
def test_on_windows_no_message_gets_into_a_piped_backup(stderr):
    """D24."""
    assert talk_beside_a_backup(stderr, 0) == (b"backup", b"")


@pytest.mark.parametrize(("stderr", "status"), [("other pipe", 1), ("console", 0)])
def test_on_windows_a_piped_backup_reports_a_failure_and_always_reports_to_a_console(stderr, status):
    assert talk_beside_a_backup(stderr, status) == (b"backup", b"answer\nnote\n")


def test_what_is_printed_beside_a_piped_backup_goes_to_stderr():
    """D24. A state machine may print something when `--config` imports it."""
    assert talk_beside_a_backup("other pipe", 0, is_windows=False) == (b"backup", b"answer\nnote\n")


def test_a_download_that_advances_outlasts_an_unanswered_request_for_progress():
    server, clock, bodies = OneServer(), Clock(), []
    server.response = type("Slow", (Response,), {"deliverBody": bodies.append})(DATA, 0, len(DATA), None)
    screen = Screen(io.StringIO(), io.StringIO())
    done = carry_out(
        lambda *both: backup.save(*both, FILE, None, False, disk()), Target(("a:1",)), screen, server, clock, 10
    )
    bodies[0].makeConnection(server.response)
    for at in range(0, len(DATA), 1000):
        clock.advance(1)
        bodies[0].dataReceived(DATA[at : at + 1000])
        clock.advance(15)
    bodies[0].connectionLost(Failure(ResponseDone()))
    assert done.result == 0


def test_force_replaces_no_terminal_socket_or_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ours, theirs = os.openpty()
    with socket.socket(socket.AF_UNIX) as listener, io.FileIO(ours), io.FileIO(theirs):
        listener.bind("socket")
        for path, why in (
            (os.ttyname(theirs), "can't write a backup to a terminal"),
            ("socket", "neither"),
            (".", "neither"),
        ):
            with pytest.raises(TxraftError, match=why):
                open_stream(path, True)


# -- simulated servers


class SimulatedBackupTests(SimulatedTestCase):
    def save(self, member: str | None = None) -> tuple[int, str, str]:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = os.path.join(directory.name, "backup")
        return self.end(lambda client, screen: backup.save(client, screen, self.path, member, False, FileSystem()))

    def content(self) -> list[bytes]:
        """Return the commands in the state of the backup."""
        reader = SnapshotFileReader(FileSystem(), self.path)
        chunks = []
        while (chunk := reader.next_chunk()) is not None:
            chunks.append(chunk)
        reader.close()
        return chunks[2:]

    def test_the_backup_comes_from_the_leader_through_a_follower(self) -> None:
        status, out, err = self.save()
        self.assertEqual(status, 0, err)
        found = verify(FileSystem(), self.path)
        self.assertEqual(self.content(), [b"one", b"two"])
        self.assertIn(f"everything up to entry {found.meta.last_index} of cluster {found.meta.cluster_id}", out)
        self.assertEqual(self.leader.status().snapshots.index, found.meta.last_index)
        self.assertEqual(os.stat(self.path).st_mode & 0o777, 0o600)
        self.assertEqual(os.listdir(os.path.dirname(self.path)), ["backup"])

    def test_a_backup_from_a_follower_has_all_acknowledged_writes(self) -> None:
        """C01. The follower is behind, and can't know this by itself."""
        slow = self.others[1]
        self.cluster.servers[slow].disk_seconds = lambda: 0.5
        self.cluster.run(1)
        outcome(self.leader.propose(b"three"))
        acknowledged = self.leader.propose(b"four")
        self.assertTrue(self.cluster.run_until(lambda: acknowledged.called))
        self.assertNotIn(b"four", self.cluster.servers[slow].machine.commands)
        status, _, err = self.save(slow)
        self.assertEqual(status, 0, err)
        self.assertEqual(self.content(), [b"one", b"two", b"three", b"four"])
        self.assertIn(f"{slow}:29998 makes the backup", err)
        self.assertEqual(self.leader.status().snapshots.index, 0)


def test_the_options_of_backup_are_parsed():
    options = raftctl.parse(["backup", "file", "b:1", "--force", "--json"])
    assert (options.file, options.member, options.force, options.json) == ("file", "b:1", True, True)
    assert raftctl.parse(["backup", "file"]).member is None

"""Streams a backup to standard output, a named pipe or a device, as in `raftctl backup - | gzip`."""

from __future__ import annotations

import contextlib
import io
import os
import re
import signal
import stat
import sys
import tempfile
from collections.abc import Callable, Iterator

from txraft.admin.cli.mistakes import WrongUsage
from txraft.admin.cli.output import is_broken_pipe
from txraft.admin.cli.screen import Screen
from txraft.admin.problems import NotSaved
from txraft.seams import Snapshot
from txraft.storage.files import sync
from txraft.storage.snapshot_file import Decoder, as_damaged_snapshot
from txraft.util.system import IS_WINDOWS

_DESCRIPTORS = {"-": 1, "/dev/stdin": 0, "/dev/stdout": 1, "/dev/stderr": 2}


def open_stream(path: str, is_forced: bool) -> io.FileIO | None:
    """
    Open `path` for writing if it is `-`, a descriptor, a pipe or a device. Return None for a regular or missing file.

    Opening a named pipe blocks until it has a reader.

    :raises WrongUsage: `path` is a terminal.
    :raises NotSaved: `path` can't be written, is of an unsuitable type, or is another user's pipe and `is_forced` is
        false.
    """
    # These paths are symlinks, possibly to regular files. They must never be replaced by a new file.
    numbered = re.fullmatch(r"/(?:dev|proc/self)/fd/([0-9]{1,9})", path)
    descriptor = int(numbered[1]) if numbered else _DESCRIPTORS.get(path)
    if descriptor is None and not _is_stream(path, is_forced):
        return None
    if descriptor == 1 and sys.__stdout__ is None:
        raise NotSaved("stdout is closed, so the backup would be lost; name a file")
    try:
        stream = io.FileIO(os.open(path, os.O_WRONLY | os.O_NOCTTY) if descriptor is None else os.dup(descriptor), "w")
    except OSError as error:
        raise NotSaved(f"can't write {path}: {error.strerror}") from None
    if stream.isatty():
        stream.close()
        raise WrongUsage(
            "can't write a backup to a terminal; name a file, or add a pipe: raftctl backup - | gzip > FILE"
        )
    if not IS_WINDOWS:
        os.set_blocking(stream.fileno(), True)
    return stream


def _is_stream(path: str, is_forced: bool) -> bool:
    if not os.path.exists(path) or os.path.isfile(path):
        return False
    found = os.stat(path)
    if IS_WINDOWS or not (stat.S_ISFIFO(found.st_mode) or stat.S_ISCHR(found.st_mode)):
        raise NotSaved(f"{path}: already exists, and is neither a file nor a pipe; name the file to create")
    if found.st_uid not in (0, os.geteuid()) and not is_forced:
        raise NotSaved(f"{path}: this pipe belongs to another user; to send the backup there anyway, add --force")
    return True


def run_with_separate_output(stream: io.FileIO, run: Callable[[], int]) -> int:
    """
    Call `run` with its printed output kept out of the backup `stream`. Return its exit status.

    :raises WrongUsage: stderr is also directed to the stream.
    """
    is_shared = _may_be_same_file(stream, 2) and not _may_be_same_file(stream, os.devnull)
    if is_shared and os.fstat(2).st_ino:
        raise WrongUsage("stderr goes to the same place as the backup, and messages would damage it; leave out 2>&1")
    with contextlib.redirect_stdout(sys.stderr if _may_be_same_file(stream, 1) else sys.stdout):
        if not is_shared:
            return run()
        # On Windows all pipes have inode 0, so we can't tell whether stderr is the same pipe as the backup. Buffer
        # stderr, and print it only after a failure.
        with tempfile.TemporaryFile() as held, open(os.dup(2), "wb") as stderr:
            os.dup2(held.fileno(), 2)
            try:
                status = run()
            finally:
                sys.stderr.flush()
                os.dup2(stderr.fileno(), 2)
            held.seek(0)
            stderr.write(held.read() if status else b"")
    return status


def _may_be_same_file(stream: io.FileIO, file: int | str) -> bool:
    found = os.fstat(stream.fileno())
    other = os.stat(file)
    return os.path.samestat(found, other) and stat.S_IFMT(found.st_mode) == stat.S_IFMT(other.st_mode)


class BackupStream:
    """
    A `Download` like `BackupFile`, but for a stream, where a write can't be undone. The data is verified as it arrives.

    After a failure, the stream's reader is left with an incomplete backup, which `raftctl restore` rejects.
    """

    def __init__(self, screen: Screen, name: str, stream: io.FileIO) -> None:
        self.received = 0
        self.size: int | None = None
        self._screen = screen
        self._name = name
        self._stream = stream
        self._decoder = Decoder()

    def begin(self, size: int) -> None:
        self.size = size

    def write(self, data: bytes) -> None:
        with as_damaged_snapshot("the download"):
            self._decoder.feed(data)
        self._decoder.sessions.clear()  # saves memory
        # This blocks the reactor, so a slow reader applies backpressure to the server.
        with self._writing():
            rest = memoryview(data)
            while rest:
                rest = rest[os.write(self._stream.fileno(), rest) :]
        self.received += len(data)
        self._screen.progress.show_bar(self.received, self.size or 0)

    def commit(self) -> Snapshot:
        """
        Finish verifying the backup, sync it if the stream is a regular file, and return its description.

        :raises DamagedSnapshot: the download is incomplete.
        """
        with as_damaged_snapshot("the download"):
            digest = self._decoder.finish(self.received).digest
        with self._writing():
            if stat.S_ISREG(os.fstat(self._stream.fileno()).st_mode):
                sync(self._stream.fileno())
        assert self._decoder.meta is not None, "a trailer without a header"
        return Snapshot(self._decoder.meta, self.received, digest)

    def close(self) -> None:
        self._screen.progress.end()

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        # Use the default signal handlers: the reactor's would wait for the write to end, and no cleanup is needed.
        handled = [each for each in (signal.SIGINT, signal.SIGTERM) if callable(signal.getsignal(each))]
        handlers = {each: signal.signal(each, signal.SIG_DFL) for each in handled}
        try:
            yield
        except OSError as error:
            why = "its reader has exited" if is_broken_pipe(error, self._stream.fileno()) else error.strerror
            raise NotSaved(f"can't write to {self._name} after {self.received} of {self.size} bytes: {why}") from None
        finally:
            for each, handler in handlers.items():
                signal.signal(each, handler)

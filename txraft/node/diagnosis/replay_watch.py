"""
Identifies the log entry at which a server crashes repeatedly.

A process that is killed, or crashes in C code, can't log why. But after a restart it applies the same entries again.
During that replay, a small file records which entries the state machine is applying. If the process dies again, the
next start reads the file and logs those entries' indexes. The file is removed after the replay, so it costs a running
server nothing. A process that hangs can still log: see `txraft.server.process.hangs`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from struct import Struct

from twisted.logger import Logger

from txraft.util.directory_guards import require_original

FILE_NAME = "replaying"

SKIP_ADVICE = (
    "If every server stops there, correct the state machine, or leave the entry out with "
    "`raftctl recover --skip-failing`"
)
"""Advice for the operator about an entry that stops the server. docs/troubleshoot.md has the details."""

LAST_ENTRIES = 1000
"""This many entries at the end of the log are replayed one by one. An entry that killed all servers is among them."""

_MARK = Struct(">QQQ")  # First index, last index, and the number of starts that died there if this one does.


class ReplayWatch:
    """
    Records in a file which entries are being replayed, so that the start after a crash can report the fatal entry.

    This record is called the *mark*. It is maintained for entries up to `last_index`. Disk errors are ignored. The file
    isn't synced, because it only has to outlive the process.

    :param directory: the data directory, which this process has locked.
    :param last_index: the last log index at startup.
    :param last_term: the term of that entry.
    :ivar marked_index: the last index in the mark that `end` will clear; 0 if there is no such mark.
    """

    _log = Logger()

    def __init__(self, directory: str, last_index: int, last_term: int = 0) -> None:
        self.last_index = last_index
        self.last_term = last_term
        self.marked_index = 0
        self._path = os.path.join(directory, FILE_NAME)
        self._descriptor: int | None = None
        first, last, self._deaths = self._read()
        self._suspects = range(first, min(last, last_index) + 1) if first else range(0)
        if self._suspects:
            self._log_previous_crash(first, last)

    def _read(self) -> tuple[int, ...]:
        with suppress(OSError), open(self._path, "rb") as file:
            if len(data := file.read(_MARK.size)) == _MARK.size:
                return _MARK.unpack(data)
        return 0, 0, 0

    def _log_previous_crash(self, first: int, last: int) -> None:
        if first < last:
            self._log.warn(
                "the last start of this server ended while the state machine applied entries {first} to {last}; "
                "applying them one by one now, so that the next start can identify the failing entry",
                first=first,
                last=last,
            )
            return
        self._log.error(
            "{starts} of this server ended while the state machine applied entry {index}: it failed, crashed, ran out "
            "of memory or was killed there. {advice}",
            starts="the last start" if self._deaths < 2 else f"the last {self._deaths} starts",
            index=first,
            advice=SKIP_ADVICE,
        )

    def stop_index(self, first_index: int, stop_index: int) -> int:
        """
        Return where the next batch must end, so that an entry which may crash the server is applied alone.

        The result is `stop_index`, unless `[first_index, stop_index)` has such an entry.
        """
        for alone in (self._suspects, range(self.last_index - LAST_ENTRIES + 1, self.last_index + 1)):
            if alone and first_index < alone.stop:
                stop_index = min(stop_index, max(alone.start, first_index + 1))
        return stop_index

    def begin(self, first_index: int, last_index: int) -> None:
        """
        Record on disk which entries are about to be applied, in case one of them kills the process.

        Pass many entries at once, since each mark costs a system call.
        """
        self.marked_index = last_index
        self._write(first_index, last_index, self._deaths + 1 if first_index in self._suspects else 1)

    def end(self) -> None:
        """Clear the record of the entries being applied, since the process has survived them."""
        if self.marked_index:
            self.marked_index = 0
            self._write(0, 0, 0)

    def blame(self, first_index: int, last_index: int) -> None:
        """
        Record the entries at which the state machine raised an exception, so that the next start reports them.

        Unlike the record of `begin`, this one isn't cleared by `end`.
        """
        self.begin(first_index, last_index)
        self.marked_index = 0

    def _write(self, *mark: int) -> None:
        with suppress(OSError):
            if self._descriptor is None:
                require_original(self._path)
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.pwrite(self._descriptor, _MARK.pack(*mark), 0)

    def close(self) -> None:
        """Remove the file. Call this when the replay is over."""
        self.stop()
        with suppress(OSError):
            require_original(self._path)
            os.unlink(self._path)

    def stop(self) -> None:
        """Close the file, and keep it for the next start. Call this if the server stops during the replay."""
        with suppress(OSError):
            if self._descriptor is not None:
                os.close(self._descriptor)
        self._descriptor = None
        self.marked_index = 0

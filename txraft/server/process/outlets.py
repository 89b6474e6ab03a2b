"""
Keeps a process from blocking when nobody reads its output: a full pipe, a stopped terminal, or a hung journal.

A line is written immediately if the system can do that without blocking. Otherwise a background thread writes it, and
the caller waits briefly for that thread. So a healthy reader has each line when `print` returns, and a crash loses
none.

The descriptors stay in blocking mode, since other processes share that flag.
"""

from __future__ import annotations

import _thread
import atexit
import io
import os
import select
import stat
import sys
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import IO, Any

from twisted.logger import Logger

from txraft.util.green import original

PAUSE_S = 0.05
"""How long a write waits for a reader that is making no progress. This is too short to cause an election."""
STALL_S = 1.0
"""How long a write waits for a stalled reader when the backlog is full, before the oldest lines are dropped."""
DRAIN_S = 4.0
"""The maximum wait for the whole backlog to be written, even if a slow reader keeps making progress."""
LAST_LINES, LAST_S = 50, 5.0
"""
At exit, the last `LAST_LINES` lines get up to `LAST_S` of extra time, since they say why the process is ending.

A slow reader may consume a block only every few seconds.
"""
MAX_BACKLOG = 10_000
"""The maximum number of lines buffered in memory. A long line counts once for each `PIPE_BUF` bytes."""
_LOOK_S = 0.005

_Write = Callable[[], object]

# Under gevent, a greenlet that blocks in a write would block all others.
_start_thread, _get_ident = original(_thread, "start_new_thread"), original(_thread, "get_ident")
_new_lock, _select = original(_thread, "allocate_lock"), original(select, "select")

_log = Logger()
_outlets: dict[Hashable, Outlet] = {}


class Outlet:
    """
    A queue of pending writes to one output, such as a pipe, and the thread that performs them in order.

    :param say: called with the message that reports how many lines were dropped.
    """

    def __init__(self, name: str, say: Callable[[str], object]) -> None:
        self._name, self._say, self._patience_s = name, say, PAUSE_S
        self.reset()

    def reset(self) -> None:
        """
        Empty the backlog. A forked child calls this, since it has no writer thread and its parent writes the backlog.
        """
        # Each pending write, and the number of lines that it completes.
        self._backlog: deque[tuple[_Write, int]] = deque()
        self._dropped, self._moved_at = 0, 0.0
        self._thread_id: int | None = None
        # Reentrant, since a signal handler or a finalizer may print. Nothing waits while holding it.
        self._lock = _thread.RLock()
        self._has_work, self._has_moved = _new_lock(), _new_lock()

    def write(self, file: IO[bytes], data: bytes) -> int:
        """A replacement for `file.write` that waits only briefly for a stalled reader, and never raises `OSError`."""
        descriptor, data = file.fileno(), bytes(data)
        if sys.is_finalizing():
            # Other threads no longer run, and one of them may still hold the lock.
            with suppress(OSError):
                _write_all(descriptor, b"" if self._backlog else data)
        else:
            self._make_space()
            with self._lock:
                written = 0 if self._backlog or self._dropped else _write_nonblocking(descriptor, data)
                if written == len(data):
                    return written
                pieces = _pieces(data, written)
                goal = self._add([(partial(_write_all, descriptor, each), each.count(b"\n")) for each in pieces])
            self._wait(goal, self._patience_s)
        return len(data)

    def call(self, write: _Write) -> None:
        """Run `write`, which writes one line and may block, on the writer thread. Wait only briefly for it."""
        self._make_space()
        with self._lock:
            goal = self._add([(write, 1)])
        self._wait(goal, self._patience_s)

    def drain(self) -> None:
        """Wait until the backlog is written, unless the reader stalls."""
        self._moved_at = monotonic()
        self._wait(0, STALL_S, self._moved_at + DRAIN_S)

    def finish(self) -> None:
        """Drain the backlog at process exit; only the first call does so. Later writes wait longer for the reader."""
        if self._patience_s != LAST_S:
            self._patience_s = LAST_S
            self.drain()
            self._keep_newest(LAST_LINES)
            if self._wait(0, LAST_S, monotonic() + LAST_S):
                # The last line may have no newline, in which case the thread hasn't reported the dropped lines.
                self._report_dropped_lines()

    def _make_space(self) -> None:
        if len(self._backlog) >= MAX_BACKLOG and not self._wait(MAX_BACKLOG - 1, STALL_S):
            with self._lock:
                # In the middle of a line, nothing new can be dropped, and searching for the line's end is slow.
                if len(self._backlog) >= 3 * MAX_BACKLOG or (self._backlog and self._backlog[-1][1]):
                    self._keep_newest(MAX_BACKLOG - 2)

    def _keep_newest(self, count: int) -> None:
        """Drop the oldest whole lines, keeping about the last `count` writes and the line that is being written."""
        with self._lock:
            first = self._end_of_line(0)
            while len(self._backlog) - (stop := self._end_of_line(first)) >= count:
                for _ in range(first, stop):
                    self._dropped += self._backlog[first][1]
                    del self._backlog[first]

    def _end_of_line(self, first: int) -> int:
        """
        Return the backlog index after the end of the line that starts at index `first`.

        A line that would fill the whole backlog is split, to limit memory usage.
        """
        stop = min(len(self._backlog), first + MAX_BACKLOG)
        return next((at + 1 for at in range(first, stop) if self._backlog[at][1]), stop)

    def _add(self, writes: Sequence[tuple[_Write, int]]) -> int:
        """
        Queue writes for the thread, and return the backlog length that the caller should wait for.

        That length is less than the backlog before this call (but at least 0), so that the backlog shrinks over time.
        """
        try:
            self._thread_id = self._thread_id or _start_thread(self._work, ())
        except RuntimeError:
            # Python 3.12 starts no thread in `atexit`, for example.
            with suppress(OSError):
                for write, _ in writes:
                    write()
            return 0
        goal = max(0, len(self._backlog) - 1)
        if not self._backlog:
            self._moved_at = monotonic()
        self._backlog += writes
        _wake(self._has_work)
        return goal

    def _wait(self, goal: int, patience_s: float, end: float = float("inf")) -> bool:
        """
        Wait until at most `goal` writes are pending. Return False after a stall of `patience_s`, or at the time `end`.
        """
        while len(self._backlog) > goal and self._thread_id != _get_ident():
            if monotonic() >= min(self._moved_at + patience_s, end):
                return False
            # Poll, because releasing this lock wakes only one of several waiting threads.
            self._has_moved.acquire(timeout=_LOOK_S)
        return True

    def _work(self) -> None:
        while self._has_work.acquire():
            while self._backlog:
                write, lines = self._backlog[0]
                try:
                    write()
                    self._moved_at = monotonic()
                    # Report drops only at the end of the backlog, since an earlier notice might itself be dropped.
                    if lines and len(self._backlog) == 1:
                        self._report_dropped_lines()
                except Exception:
                    # The reader has gone. A named pipe may get a new one.
                    self._dropped += lines
                with self._lock:
                    self._backlog.popleft()
                _wake(self._has_moved)

    def _report_dropped_lines(self) -> None:
        if dropped := self._dropped:
            self._dropped = 0
            self._say(f"{dropped} lines were dropped, because nobody read {self._name}")


def _warn(sentence: str) -> None:
    _log.warn("{sentence}", sentence=sentence)


def outlet_for(reader: Hashable, name: str, say: Callable[[str], object] = _warn) -> Outlet:
    """
    Return the outlet for the destination `reader`, creating it on first use.

    With `2>&1`, stdout and stderr share one outlet, which preserves their order.
    """
    if reader not in _outlets:
        outlet = _outlets[reader] = Outlet(name, say)
        os.register_at_fork(after_in_child=outlet.reset)
        atexit.register(outlet.finish)
    return _outlets[reader]


def protect(*files: IO[Any], say: Callable[[str], object] = _warn) -> None:
    """
    Route the writes to these files through an `Outlet`, so that a stalled reader can't block the process.

    Regular files are left alone, since they have no reader to wait for. Each file object is patched in place, since log
    handlers may already hold it. This can't be undone.
    """
    for file in files:
        # A program may have replaced `sys.stdout` by any object.
        with suppress(AttributeError, OSError, ValueError):
            binary: Any = getattr(file, "buffer", file)
            status = os.fstat(binary.fileno())
            if isinstance(binary, io.BufferedWriter | io.FileIO) and not stat.S_ISREG(status.st_mode):
                outlet = outlet_for((status.st_dev, status.st_ino), str(binary.name).strip("<>"), say)
                binary.flush()
                binary.write = partial(outlet.write, binary)  # type: ignore[method-assign]


def drain() -> None:
    """Wait until every outlet has written its backlog, or its reader stalls."""
    for outlet in [*_outlets.values()]:
        outlet.drain()


def finish() -> None:
    """Flush all outlets. Call this before the process exits by a signal or `os._exit`, which skip `atexit`."""
    for outlet in [*_outlets.values()]:
        outlet.finish()


def _pieces(data: bytes, at: int) -> Iterator[bytes]:
    """
    Split `data[at:]` into pieces of at most `PIPE_BUF` bytes, so that each completed write shows the reader's progress.

    A piece that contains a newline also ends with one, so that the backlog can drop whole lines.
    """
    while at < len(data):
        stop = data.rfind(b"\n", at, at + select.PIPE_BUF) + 1 or at + select.PIPE_BUF
        yield data[at:stop]
        at = stop


def _write_nonblocking(descriptor: int, data: bytes) -> int:
    """
    Write as much as possible without blocking, and return the byte count. This works only for Linux pipes and sockets.
    """
    try:
        return os.pwritev(descriptor, [data], -1, os.RWF_NOWAIT)
    except (AttributeError, NotImplementedError, OSError):
        return 0


def _write_all(descriptor: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:
            # Another process has made the descriptor non-blocking.
            _select([], [descriptor], [])


def _wake(bell: _thread.LockType) -> None:
    with suppress(RuntimeError):
        bell.release()

"""
The process between `raftctl lock` and its command. It ends the command in time, also if raftctl is killed or stopped.

raftctl sends a line after each renewal of the lock: `until TERM_AT KILL_AT`, with times of `now`. It also sends
`signal NUMBER`. The watchdog answers once, when the command and all its descendants have ended. See `Outcome`.

The command stays in the process group of raftctl, so a terminal treats it like any other command. The watchdog leaves
that group, so that a signal to the group can't stop it.

This file runs as a script, and imports nothing of txraft: it starts quickly, and isn't named raftctl for `killall`.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import psutil

POLL_S = 0.05

LINGER_S = 1.0
"""How long descendants may outlive the command. A `tee` in the background is still writing its last lines."""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


class Outcome(NamedTuple):
    """
    How a command has ended.

    :ivar status: its exit status as a shell reports it. None if the watchdog has ended it, or hasn't started it.
    :ivar left_behind: how many of its descendants outlived it, and were ended.
    :ivar errno: why it couldn't be started, or 0.
    """

    status: int | None
    left_behind: int = 0
    errno: int = 0


def now() -> float:
    """Return seconds on a clock that all processes share, that nobody can set, and that runs during a suspend."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Watchdog:
    """The side of raftctl: starts a command under a watchdog. Signals that the caller blocks can't end the watchdog."""

    def __init__(self, command: Sequence[str], variables: dict[str, str], term_at: float, kill_at: float) -> None:
        _adopt_orphans()
        self._socket, other = socket.socketpair()
        with other:
            other.set_inheritable(True)
            arguments = [sys.executable, "-P", __file__, *map(str, (other.fileno(), term_at, kill_at)), *command]
            # The command gets all files that raftctl has got, as in `3> file`.
            self._process = subprocess.Popen(arguments, env=_environment() | variables, close_fds=False)
        self._socket.setblocking(False)

    def allow(self, term_at: float, kill_at: float) -> None:
        """Let the command run until SIGTERM at `term_at`, and SIGKILL at `kill_at`."""
        self._send(f"until {term_at} {kill_at}")

    def pass_on(self, number: int) -> None:
        """Send a signal to the command."""
        self._send(f"signal {number}")

    def _send(self, line: str) -> None:
        # The watchdog may have ended. `wait` reports that.
        with contextlib.suppress(OSError):
            self._socket.send(f"{line}\n".encode())

    def wait(self) -> Outcome:
        """Block until the command and all its descendants have ended."""
        self._process.wait()
        try:
            return Outcome(*json.loads(self._socket.recv(1024)))
        except (OSError, ValueError):
            # Somebody has killed the watchdog. Its descendants are now ours.
            _end_descendants(now())
            return Outcome(128 + signal.SIGKILL)


class _Watch:
    """The side of the watchdog."""

    def __init__(self, raftctl: socket.socket, term_at: float, kill_at: float) -> None:
        self._raftctl = raftctl
        self._term_at = term_at
        self._kill_at = kill_at
        self._grace_s = kill_at - term_at
        self._unread = b""
        self._pid = 0
        self._status: int | None = None

    def run(self, command: Sequence[str]) -> Outcome:
        """Run the command until it ends, or its time is over. Then end all descendants."""
        if now() >= self._term_at:
            return Outcome(None)
        _adopt_orphans()
        try:
            process = subprocess.Popen(command, env=_environment(), close_fds=False, preexec_fn=_prepare_command)
        except OSError as error:
            return Outcome(None, errno=error.errno or 0)
        os.setsid()
        self._pid = process.pid
        while _has_children(self._note_end) and self._status is None and now() < self._term_at:
            self._listen()
        status, linger_until = self._status, now() + LINGER_S
        while _has_children() and now() < min(linger_until, self._term_at):
            self._listen()
        count = _end_descendants(min(now() + self._grace_s, self._kill_at))
        # Otherwise `Popen` would warn that nobody has waited.
        process.wait()
        return Outcome(status, 0 if status is None else count)

    def _note_end(self, pid: int, status: int) -> None:
        if pid == self._pid and self._status is None:
            code = os.waitstatus_to_exitcode(status)
            self._status = code if code >= 0 else 128 - code

    def _listen(self) -> None:
        """Wait a moment for lines from raftctl, and obey them."""
        if not select.select([self._raftctl], [], [], POLL_S)[0]:
            return
        data = self._raftctl.recv(1 << 16)
        if not data:
            # raftctl is dead, so nobody renews the lock.
            self._term_at = 0.0
        *lines, self._unread = (self._unread + data).split(b"\n")
        for word, *values in map(bytes.split, lines):
            if word == b"until":
                self._term_at, self._kill_at = map(float, values)
            elif self._status is None:
                with contextlib.suppress(PermissionError):
                    os.kill(self._pid, int(values[0]))


def _environment() -> dict[str, str]:
    """Return the environment without the LC_CTYPE that Python sets in the C locale, as under cron (PEP 538)."""
    try:
        given = psutil.Process().environ()
    except psutil.AccessDenied:
        return {**os.environ}
    # psutil changes line ends in values.
    return {name: given[name] if name == "LC_CTYPE" else value for name, value in os.environ.items() if name in given}


def _end_descendants(kill_at: float) -> int:
    """Send SIGTERM to all descendants, and SIGKILL from `kill_at` on. Return their number when all have ended."""
    left = _descendants()
    count = sum(map(_is_alive, left))
    # A stopped process handles SIGTERM only when it continues.
    _signal(left, signal.SIGTERM, signal.SIGCONT)
    # A list of processes may miss one that is just forking. The kernel's word on our children doesn't.
    while _has_children() or any(map(_is_alive, left)):
        if now() >= kill_at:
            _signal(left, signal.SIGKILL)
        time.sleep(POLL_S / 5)
        # Outside of Linux, an orphan is no longer a descendant. Parents stay first: a shell that outlived its child
        # would begin its next command.
        left = [*dict.fromkeys([*filter(_is_alive, left), *_descendants()])]
    return count


def _has_children(on_end: Callable[[int, int], None] = lambda pid, status: None) -> bool:
    """Collect the children that have ended, and return whether others are left."""
    try:
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            on_end(*ended)
    except ChildProcessError:
        return False
    return True


def _descendants() -> list[psutil.Process]:
    return psutil.Process().children(recursive=True)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _signal(processes: Sequence[psutil.Process], *numbers: int) -> None:
    for process in processes:
        # A process under `sudo` can't be signalled. We can only wait for it.
        with contextlib.suppress(psutil.Error):
            for number in numbers:
                process.send_signal(number)


def _adopt_orphans() -> None:
    """Become the parent of each descendant whose parent ends. Otherwise a daemon would escape."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prepare_command() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    # In case raftctl and the watchdog are killed together.
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value))


def _main(descriptor: str, term_at: str, kill_at: str, *command: str) -> None:
    with socket.socket(fileno=int(descriptor)) as raftctl:
        raftctl.set_inheritable(False)
        outcome = _Watch(raftctl, float(term_at), float(kill_at)).run(command)
        with contextlib.suppress(OSError):
            raftctl.sendall(json.dumps(outcome).encode())


if __name__ == "__main__":
    _main(*sys.argv[1:])

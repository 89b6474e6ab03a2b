"""
The process between `raftctl lock` and its command. It terminates the command before the lease expires, even if raftctl
is killed or stopped.

After each lock renewal, raftctl sends the line `until TERM_AT KILL_AT`, with times on the clock of `now`. To forward a
signal, it sends `signal NUMBER`. The watchdog replies once, when the command and all its descendants have exited. See
`Outcome`.

The command stays in raftctl's process group, so a terminal treats it like any other command. The watchdog leaves that
group, so that a signal to the group can't stop it. `_Relay` ensures that the command receives each signal exactly once.

This file runs as a script and imports nothing from txraft, so that it starts quickly and `killall raftctl` doesn't
match it.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Sequence
from math import inf
from typing import NamedTuple

import psutil

POLL_S = 0.05

LINGER_S = 1.0
"""How long descendants may outlive the command, so that a background `tee`, for example, can write its last lines."""

ENDING = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)
PASSED_ON = (*ENDING, signal.SIGTSTP, signal.SIGCONT, signal.SIGWINCH)

SETTLE_S = 0.05
"""How long to wait for a signal to reach all its recipients, if the sender signals them one by one, as systemd does."""

SAME_S = 0.5
"""If two processes receive the same signal number within this interval, it counts as a single signal sent to both."""

LOOK_S = 0.2
"""
The interval between checks for a process that is waiting for the terminal. Each check reads the whole process table.
"""

WITNESS_S = 1.0
"""
How long to wait for `_Witness`, the helper process that reports whether a signal went to the whole process group. After
this timeout, the signal is forwarded anyway, because delivering it twice is better than losing it.
"""

_WITNESS = 'for n; do trap "echo $n; got=1" $n; done; while got=; read line && echo 0 || [ "$got" ]; do :; done'
"""
The program of `_Witness`, the helper process that detects signals sent to the whole process group. It prints the number
of each signal that it receives, and 0 for each line that it reads.

It is a shell script, so that `pkill python` and `pkill -f txraft` don't match it.
"""

_PR_SET_PDEATHSIG = 1
_PR_SET_DUMPABLE = 4
_PR_SET_CHILD_SUBREAPER = 36


class Outcome(NamedTuple):
    """
    How the supervised command ended.

    :ivar status: the exit status, or -N if signal N killed the command. None if the watchdog terminated it or didn't
        start it.
    :ivar left_behind: the number of descendants that outlived the command and were terminated.
    :ivar errno: the error with which starting the command failed, or 0.
    """

    status: int | None
    left_behind: int = 0
    errno: int = 0


def now() -> float:
    """Return the time in seconds on a system-wide monotonic clock that keeps running while the host is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def raise_signal(number: int) -> None:
    """
    Raise a signal in this process with its default action, but without a core dump. Returns only if the process
    survives.
    """
    if number != signal.SIGTSTP:
        # The command's core dump is the interesting one, and ours could replace it.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        _prctl(_PR_SET_DUMPABLE, 0)
    # Setting a handler fails for SIGKILL, which always has its default action.
    with contextlib.suppress(OSError):
        signal.signal(number, signal.SIG_DFL)
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    signal.raise_signal(number)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


class Watchdog:
    """
    raftctl's handle on the watchdog process. Creating it starts the watchdog, which starts the command.

    The caller must block the signals in `PASSED_ON`.

    :param blocked: the signal mask with which the command starts.
    """

    def __init__(
        self,
        command: Sequence[str],
        variables: dict[str, str],
        blocked: Collection[int],
        term_at: float,
        kill_at: float,
    ) -> None:
        _adopt_orphans()
        self._socket, other = socket.socketpair()
        with other:
            other.set_inheritable(True)
            settings = json.dumps([other.fileno(), [*blocked], term_at, kill_at])
            arguments = [sys.executable, "-P", __file__, settings, *command]
            # The command inherits all of raftctl's file descriptors, such as one from `3> file`.
            self._process = subprocess.Popen(arguments, env=_environment() | variables, close_fds=False)
        self._socket.setblocking(False)

    def allow(self, term_at: float, kill_at: float) -> None:
        """Set new deadlines: the command receives SIGTERM at `term_at`, and SIGKILL at `kill_at`."""
        self._send(f"until {term_at} {kill_at}")

    def pass_on(self, number: int) -> None:
        """Forward a signal that raftctl has received to the command, unless the command has received it directly."""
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
            # The watchdog was killed, so its descendants have been reparented to this process.
            _end_descendants(now())
            return Outcome(128 + signal.SIGKILL)


class _Witness:
    """
    A helper process in raftctl's process group that reports the signals it receives.

    A process can't tell whether a signal was sent to it alone or to its whole group. If the witness received the signal
    too, it went to the group.
    """

    def __init__(self) -> None:
        self._socket, other = socket.socketpair()
        self._process: subprocess.Popen[bytes] | None = None
        self._unread = b""
        self._asked_at = -inf
        self._answers_due = 0
        self._numbers: list[int] = []
        line = ["/bin/sh", "-c", _WITNESS, "witness", *(f"{each:d}" for each in PASSED_ON)]
        with other, contextlib.suppress(OSError):
            files = other.fileno(), other.fileno(), subprocess.DEVNULL
            self._process = subprocess.Popen(line, -1, None, *files, env={}, preexec_fn=_prepare_witness)
        self._socket.setblocking(False)

    def catch_up(self, limit_s: float) -> None:
        """Wait up to `limit_s` for the witness to be ready, and discard the signals that it has received so far."""
        self.ask()
        while self._answers_due and select.select([self._socket], [], [], max(0, limit_s))[0]:
            self._read()
        self._numbers.clear()

    def ask(self) -> None:
        """
        Send the witness a ping, without blocking. Once it has replied, it has reported all signals received before the
        ping.
        """
        with contextlib.suppress(OSError):
            self._socket.send(b"\n")
            self._answers_due, self._asked_at = self._answers_due + 1, now()

    @property
    def is_awaited(self) -> bool:
        """Whether the witness process's reply to the last ping (see `ask`) is still pending."""
        return self._answers_due > 0 and now() < self._asked_at + WITNESS_S

    def signals(self) -> list[int]:
        """Return the signals that were reported since the last call."""
        self._read()
        numbers, self._numbers = self._numbers, []
        return numbers

    def _read(self) -> None:
        try:
            data = self._socket.recv(1 << 16)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        *lines, self._unread = (self._unread + data).split(b"\n")
        self._numbers += filter(None, map(int, lines))
        self._answers_due = max(0, self._answers_due - lines.count(b"0")) if data else 0

    def end(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._socket.close()


class _Relay:
    """
    Delivers each signal to the user's command exactly once, and gives the command access to the terminal, as if it had
    been started directly instead of through raftctl.

    | a signal is sent to | the command is in raftctl's group | it has created its own group, as `timeout` does |
    |---|---|---|
    | raftctl | forward to the command | forward to the command |
    | raftctl's group | nothing to do | forward to the command's group |
    | every process, including the watchdog | nothing to do | nothing to do |

    No method blocks. The constructor moves the watchdog out of raftctl's process group.
    """

    def __init__(self, pid: int, witness: _Witness) -> None:
        self._pid = pid
        self._witness = witness
        self._raftctl, self._home = os.getppid(), os.getpgrp()
        self._terminal = _terminal_of_job()
        # With a terminal, stay in its session: the kernel stops the command's own group only if a parent in the same
        # session could continue it.
        os.setsid() if self._terminal is None else os.setpgid(0, 0)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
        _take_own_signals()
        # The time at which the witness and the watchdog, respectively, last received each signal.
        self._at_group: dict[int, float] = {}
        self._at_watchdog: dict[int, float] = {}
        # The signals waiting to be delivered, as (signal, whether the witness rather than raftctl reported it, time).
        self._pending_signals: list[tuple[int, bool, float]] = []
        self._asked_at = -inf
        self._is_stopped = False
        self._stopped_at = self._continued_at = self._looked_at = -inf
        self._lent_to = 0

    def raftctl_got(self, number: int) -> None:
        self._pending_signals.append((number, False, now()))

    def step(self) -> None:
        """
        Forward each pending signal if necessary, once it is known whether the command has received it directly. Call
        this frequently.
        """
        for number in self._witness.signals():
            self._at_group[number] = now()
            self._pending_signals.append((number, True, now()))
        self._at_watchdog |= dict.fromkeys(_take_own_signals(), now())
        while (
            self._pending_signals
            and not self._witness.is_awaited
            and self._pending_signals[0][2] + SETTLE_S <= self._asked_at
        ):
            self._deliver(*self._pending_signals.pop(0))
        if self._pending_signals and not self._witness.is_awaited and self._pending_signals[0][2] + SETTLE_S <= now():
            self._asked_at = now()
            self._witness.ask()
        if not (self._pending_signals or self._is_stopped) and self._may_lend() and now() >= self._looked_at + LOOK_S:
            self._looked_at = now()
            if _has_stopped_child(self._pid):
                self._lend_terminal()

    @property
    def is_busy(self) -> bool:
        return bool(self._pending_signals)

    def _deliver(self, number: int, is_for_group: bool, time: float) -> None:
        if (self._is_stopped or time < self._continued_at + SAME_S) and number != signal.SIGCONT and not is_for_group:
            # raftctl was stopped, so its report is delayed.
            time = min(time, self._stopped_at)
        # The command may have ended, or may run under `sudo`.
        with contextlib.suppress(OSError):
            if not is_for_group:
                if self._at_group.get(number, -inf) < time - SAME_S:
                    os.kill(self._pid, number)
            elif (group := os.getpgid(self._pid)) != self._home and self._at_watchdog.get(number, -inf) < time - SAME_S:
                os.killpg(group, number)

    def command_stopped(self, number: int) -> None:
        if number in (signal.SIGTTIN, signal.SIGTTOU) and self._may_lend():
            # `waitpid` reports only the latest state change, so we may have missed that `fg` continued the command.
            self.set_stopped(False)
            self._lend_terminal()
        else:
            self.set_stopped(True)

    def set_stopped(self, is_stopped: bool) -> None:
        """Stop or continue raftctl along with the command, since the shell's job control sees only raftctl."""
        if self._terminal is None or not (is_stopped or self._is_stopped) or os.getppid() != self._raftctl:
            return
        self._is_stopped = is_stopped
        if is_stopped:
            self._stopped_at = now()
        else:
            self._continued_at = now()
        with contextlib.suppress(OSError):
            if is_stopped and self._lent_to == os.tcgetpgrp(self._terminal):
                # Ctrl-Z went only to the command's group, so stop the rest of the pipeline, too.
                self._at_watchdog[signal.SIGTSTP] = now()
                os.killpg(self._home, signal.SIGTSTP)
        os.kill(self._raftctl, signal.SIGSTOP if is_stopped else signal.SIGCONT)

    def _may_lend(self) -> bool:
        """
        Return whether raftctl leads the terminal's foreground process group, and the command has moved to a different
        group.
        """
        if self._terminal is None or self._home != self._raftctl:
            return False
        try:
            return os.getpgid(self._pid) != self._home == os.tcgetpgrp(self._terminal)
        except OSError:
            return False

    def _lend_terminal(self) -> None:
        """
        Make the command's own process group the foreground group, after the kernel has stopped it for using the
        terminal.

        Without raftctl, the command would be the job's group leader, and so would have stayed in the foreground.
        Handing over the terminal any earlier would take it away from a pager at the end of a pipeline.
        """
        assert self._terminal is not None
        with contextlib.suppress(OSError):
            self._lent_to = os.getpgid(self._pid)
            os.tcsetpgrp(self._terminal, self._lent_to)
            os.killpg(self._lent_to, signal.SIGCONT)

    def end(self) -> None:
        """Return the terminal to raftctl's process group, and continue raftctl if it was stopped."""
        with contextlib.suppress(OSError):
            if self._terminal is not None and self._lent_to == os.tcgetpgrp(self._terminal):
                os.tcsetpgrp(self._terminal, self._home)
        self.set_stopped(False)


def _terminal_of_job() -> int | None:
    """
    Open the controlling terminal if a job-control shell may have started raftctl; otherwise return None.

    Only such a shell could continue raftctl after it has been stopped.
    """
    try:
        return None if os.getpgrp() == os.getsid(0) else os.open("/dev/tty", os.O_RDWR | os.O_NONBLOCK)
    except OSError:
        return None


def _has_stopped_child(pid: int) -> bool:
    """
    Return whether process `pid` is running while one of its descendants is stopped.

    This happens with `timeout`, which keeps running when its child is stopped for using the terminal. After Ctrl-Z, in
    contrast, both are stopped.
    """
    try:
        command = psutil.Process(pid)
        states = [each.status() for each in command.children(recursive=True)]
        return psutil.STATUS_STOPPED in states and command.status() != psutil.STATUS_STOPPED
    except psutil.Error:
        return False


def _take_own_signals() -> list[int]:
    return [signal.sigwait([number]) for number in signal.sigpending() & {*PASSED_ON}]


class _Watch:
    """The main loop of the watchdog process: runs the command, and enforces the deadlines that raftctl sends."""

    def __init__(self, raftctl: socket.socket, term_at: float, kill_at: float) -> None:
        self._raftctl = raftctl
        self._term_at = term_at
        self._kill_at = kill_at
        self._grace_s = kill_at - term_at
        self._unread = b""
        self._pid = 0
        self._status: int | None = None
        self._relay: _Relay

    def run(self, command: Sequence[str], blocked: Collection[int]) -> Outcome:
        """Run the command until it exits or its deadline passes, and then terminate all remaining descendants."""
        if now() >= self._term_at:
            return Outcome(None)
        _adopt_orphans()
        witness = _Witness()

        def prepare() -> None:
            # Discard the signals witnessed so far: only from now on does a signal to the group reach the command
            # directly.
            witness.catch_up(min(WITNESS_S, self._term_at - now()))
            _prepare_command(blocked)

        try:
            process = subprocess.Popen(command, env=_environment(), close_fds=False, preexec_fn=prepare)
        except OSError as error:
            witness.end()
            return Outcome(None, errno=error.errno or 0)
        self._pid, self._relay = process.pid, _Relay(process.pid, witness)
        while _has_children(self._on_status) and self._status is None and now() < self._term_at:
            self._listen()
            self._relay.step()
        witness.end()
        status, linger_until = self._status, now() + LINGER_S
        while _has_children() and now() < min(linger_until, self._term_at):
            self._listen()
        count = _end_descendants(min(now() + self._grace_s, self._kill_at))
        # Otherwise `Popen` would warn that the process was never waited for.
        process.wait()
        self._relay.end()
        return Outcome(status, 0 if status is None else count)

    def _on_status(self, pid: int, status: int) -> None:
        if pid != self._pid or self._status is not None:
            return
        if os.WIFSTOPPED(status):
            self._relay.command_stopped(os.WSTOPSIG(status))
        elif os.WIFCONTINUED(status):
            self._relay.set_stopped(False)
        else:
            self._status = os.waitstatus_to_exitcode(status)

    def _listen(self) -> None:
        """Wait briefly for messages from raftctl, and handle them: new deadlines, or signals to forward."""
        if not select.select([self._raftctl], [], [], POLL_S / 5 if self._relay.is_busy else POLL_S)[0]:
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
                self._relay.raftctl_got(int(values[0]))


def _environment() -> dict[str, str]:
    """
    Return the original environment, without the LC_CTYPE that Python adds in the C locale, e.g. under cron (PEP 538).
    """
    try:
        given = psutil.Process().environ()
    except psutil.AccessDenied:
        return {**os.environ}
    # Take the other values from `os.environ`, because psutil changes line endings in them.
    return {name: given[name] if name == "LC_CTYPE" else value for name, value in os.environ.items() if name in given}


def _end_descendants(kill_at: float) -> int:
    """
    Send SIGTERM to all descendants, and SIGKILL from `kill_at` onwards. Wait until all have exited, and return their
    count.
    """
    left = _descendants()
    count = sum(map(_is_alive, left))
    # A stopped process handles SIGTERM only when it continues.
    _signal(left, signal.SIGTERM, signal.SIGCONT)
    # A process listing can miss a process that is just being forked, but `waitpid` can't miss our children.
    while _has_children() or any(map(_is_alive, left)):
        if now() >= kill_at:
            _signal(left, signal.SIGKILL)
        time.sleep(POLL_S / 5)
        # Keep the known processes, because outside Linux an orphan is no longer our descendant. Keep parents before
        # children, because a shell that outlived its child would start its next command.
        left = [*dict.fromkeys([*filter(_is_alive, left), *_descendants()])]
    return count


def _has_children(on_change: Callable[[int, int], None] = lambda pid, status: None) -> bool:
    """
    Reap the children that have exited, and return whether any remain.

    `on_change` is called with the pid and wait status of each child that has exited, stopped or continued.
    """
    try:
        while (changed := os.waitpid(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED))[0]:
            on_change(*changed)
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
    """Become the subreaper for orphaned descendants (Linux only), so that a daemonizing process can't escape."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prepare_witness() -> None:
    # A shell can't trap a signal that was ignored when it started.
    for number in PASSED_ON:
        signal.signal(number, signal.SIG_DFL)
    _take_own_signals()
    _prepare_command(())


def _prepare_command(blocked: Collection[int]) -> None:
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    # In case raftctl and the watchdog are killed together.
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value))


def _main(settings: str, *command: str) -> None:
    descriptor, blocked, term_at, kill_at = json.loads(settings)
    with socket.socket(fileno=descriptor) as raftctl:
        raftctl.set_inheritable(False)
        outcome = _Watch(raftctl, term_at, kill_at).run(command, blocked)
        with contextlib.suppress(OSError):
            raftctl.sendall(json.dumps(outcome).encode())


if __name__ == "__main__":
    _main(*sys.argv[1:])

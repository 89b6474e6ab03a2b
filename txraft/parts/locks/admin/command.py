"""
`raftctl lock`: run a command while holding a cluster lock. `watchdog.py` stops the command before the lease expires.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import os
import secrets
import shlex
import shutil
import signal
import socket
import sys
import threading
from collections.abc import Callable, Sequence, Set
from typing import Any, NamedTuple

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread

from txraft.admin.cli import connection
from txraft.admin.cli.connection import duration
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_ports import PAUSE_S
from txraft.admin.client.asking import Answer
from txraft.admin.problems import NoAnswer, has_timed_out
from txraft.config.sources import TOKEN_VARIABLE
from txraft.errors import TxraftError
from txraft.parts.admin import client_port
from txraft.parts.admin.client_port import Client
from txraft.parts.locks.admin.watchdog import ENDING, PASSED_ON, Outcome, Watchdog, now, raise_signal

BUSY, LOST, FAILED, NOT_EXECUTABLE, NOT_FOUND = range(123, 128)
"""Exit statuses. The last three mean the same as for `env` and `timeout`."""

RENEW, TERM, KILL = 1 / 6, 0.7, 0.9
"""
When to renew the lease, send SIGTERM and send SIGKILL, as fractions of the lease duration.

They are measured from when the lease was requested. The remaining tenth is a margin for clock drift.
"""

ATTEMPT_S = 3.0
"""
The timeout for one server's response, and the longest that one request waits for the lock. The cluster keeps a waiter
in the lock's queue for 10 s.
"""

LOOK_S = 1.0
"""With --give-back: the polling interval for checking whether another host's run has ended."""

_SILENT = "raftctl was paused, or no server answered"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s NAME [options] -- COMMAND [ARGUMENT ...]"
    parser.description = (
        f"Wait for a lock, run a command, and release the lock. The fencing token is in ${TOKEN_VARIABLE}. If the lock "
        "can't be renewed, the command and its children get SIGTERM, and SIGKILL before another host can get the "
        "lock. The servers need state_machine=coordinator, or a machine with a Locks part."
    )
    parser.epilog = (
        f"If a signal ends the command, it ends raftctl, too. Exit status: that of the command; 0 if --once-per "
        f"has skipped it; {BUSY} the lock was not free in time; "
        f"{LOST} the lock was lost, and the command was ended; {FAILED} the cluster is unreachable or refuses; "
        f"{NOT_EXECUTABLE} the command can't be run; {NOT_FOUND} it wasn't found; 2 wrong command line."
    )
    parser.add_argument("name", metavar="NAME", help="name of the lock")
    _add_times(parser)
    parser.add_argument("--part", help="the attribute path of the Locks part, if the state machine has several")
    client_port.add_arguments(parser)
    connection.add_arguments(parser, has_json=False)
    parser.set_defaults(refuse=parser.error)


def _add_times(parser: argparse.ArgumentParser) -> None:
    waiting = parser.add_mutually_exclusive_group()
    waiting.add_argument(
        "--wait",
        type=duration(0),
        default=float("inf"),
        metavar="TIME",
        help="give up if the lock isn't free after this time, such as 90s or 5m (default: wait forever)",
    )
    waiting.add_argument(
        "--no-wait", dest="wait", action="store_const", const=0, help="give up immediately and silently"
    )
    parser.add_argument(
        "--once-per",
        type=duration(1),
        metavar="TIME",
        help="do nothing if any host has already run the command in this period, such as 1h or 1d. A run may start up "
        "to a tenth of the period early. `raftctl jobs` shows the last run",
    )
    parser.add_argument(
        "--give-back",
        action="store_true",
        help="with --once-per: a failed run doesn't count. The other hosts wait for the run, and one of them tries "
        "again if it fails",
    )
    parser.add_argument(
        "--lease",
        type=duration(1),
        default=30.0,
        metavar="TIME",
        help="how long the lock stays taken if this host dies. The command survives a cluster outage of half this time "
        "(default: 30s)",
    )


def parse_words(parser: argparse.ArgumentParser, words: Sequence[str]) -> argparse.Namespace:
    """
    Parse raftctl's command line. `command` gets all words after the first `--`, since argparse would drop a later `--`.
    """
    end = words.index("--") if "--" in words else len(words)
    options, unknown = parser.parse_known_args(words[:end])
    options.command = words[end + 1 :]
    if not options.command:
        options.refuse(f"the command must follow `--`, as in: raftctl lock NAME -- {shlex.join(unknown) or 'COMMAND'}")
    if unknown:
        options.refuse(f"unrecognized arguments before `--`: {shlex.join(unknown)}")
    if not options.name:
        options.refuse("the NAME of the lock is empty")
    if options.give_back and options.once_per is None:
        options.refuse("--give-back needs --once-per")
    return options


class _LockScreen(Screen):
    """A `Screen` that prefixes its messages with "raftctl:", because they are mixed with the command's output."""

    def say(self, sentence: str) -> None:
        super().say(f"raftctl: {sentence}")

    def failed(self, error: TxraftError) -> None:
        # Omit the standard advice for `NoAnswer`, which is about membership changes.
        self.say(f"{_reason(error)}.") if isinstance(error, NoAnswer) else super().failed(error)


def _reason(error: TxraftError) -> str:
    hint = "; the cluster may have no majority, see `raftctl health`"
    return f"{error}{hint if has_timed_out(error) else ''}"


def run(options: argparse.Namespace) -> int:
    screen = _LockScreen(sys.stdout, sys.stderr)
    program = options.command[0]
    # Check this first, so that a host without the program doesn't use up the --once-per period.
    if shutil.which(program) is None:
        exists = "/" in program and os.path.exists(program)
        return _not_started(screen, program, errno.EACCES if exists else errno.ENOENT)
    ignored = {number for number in PASSED_ON if signal.getsignal(number) == signal.SIG_IGN}
    # Threads started later inherit this signal mask, and so does the watchdog.
    inherited = _Signals(ignored, signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON))
    statuses: list[int] = []

    async def work(client: Client, screen: Screen) -> int:
        from twisted.internet import reactor

        locked = _LockedRun(options, client, screen, reactor, inherited)
        threading.Thread(target=_receive_signals, args=(reactor, locked.on_signal), daemon=True).start()
        statuses.append(await locked.run())
        return 0

    try:
        is_misconfigured = client_port.run(options, work, screen) == 2
    finally:
        if not statuses:
            signal.pthread_sigmask(signal.SIG_SETMASK, inherited.blocked)
    status = statuses[0] if statuses else 2 if is_misconfigured else FAILED
    if status < 0:
        # Die of the same signal, because a shell aborts its script after Ctrl-C only if the command died of the signal.
        raise_signal(-status)
    # PID 1 in a container survives the raised signal, so fall back to the shell's convention.
    return _as_shell(status)


def _as_shell(status: int) -> int:
    return status if status >= 0 else 128 - status


def _not_started(screen: Screen, program: str, number: int) -> int:
    if number == errno.ENOENT and shutil.which(program) is None:
        advice = "; to run a shell command line, write -- sh -c 'LINE'" if " " in program else ""
        screen.say(f"{program}: command not found{advice}")
        return NOT_FOUND
    is_script = number in (errno.ENOENT, errno.ENOEXEC)
    screen.say(f"{program}: {os.strerror(number)}{'; check its first line, such as #!/bin/sh' if is_script else ''}")
    return NOT_EXECUTABLE


def _receive_signals(reactor: Any, handle: Callable[[int], None]) -> None:
    while True:
        reactor.callFromThread(handle, signal.sigwait(PASSED_ON))


class _Signals(NamedTuple):
    """
    The signals that were ignored or blocked when raftctl started, e.g. by `nohup`. The command inherits both sets.
    """

    ignored: Set[int]
    blocked: Set[int]


class _LockedRun:
    """One run of the user's command, from waiting for the lock to releasing it."""

    def __init__(
        self, options: argparse.Namespace, client: Client, screen: Screen, reactor: Any, inherited: _Signals
    ) -> None:
        self._inherited = inherited
        self._options = options
        self._client = client
        self._screen = screen
        self._reactor = reactor
        self._name: str = options.name
        self._lease_s: float = options.lease
        self._claim = secrets.token_hex(16)
        self._owner = f"{socket.gethostname()}:{os.getpid()}"
        self._taking: Deferred[int | tuple[int, float]] = Deferred()
        # The response that granted this process the --once-per period. Empty if it hasn't been granted.
        self._turn: Answer = {}
        self._watchdog: Watchdog | None = None
        self._signal = 0
        self._why_lost = _SILENT

    async def run(self) -> int:
        """Acquire the lock, run the command and release the lock. Return the exit status, or -N to die of signal N."""
        self._taking = Deferred.fromCoroutine(self._take())
        try:
            taken = await self._taking
        except CancelledError:
            await self._end(-self._signal)
            return -self._signal
        except TxraftError:
            with contextlib.suppress(TxraftError):
                await self._record(FAILED, 0)
            raise
        if isinstance(taken, int):
            return taken
        outcome = await self._run_command(*taken)
        if outcome.status is None and not outcome.errno:
            self._screen.say(f"lost the lock {self._name!r}, and ended the command: {self._why_lost}")
            # A renewal may have succeeded too late to save the command, so the lock may still need releasing.
            with contextlib.suppress(TxraftError):
                await self._record(LOST, 0)
                await self._ask("release", 0, claim=self._claim)
            return LOST
        status = outcome.status
        if status is None:
            status = _not_started(self._screen, self._options.command[0], outcome.errno)
        await self._end(status)
        if outcome.left_behind:
            self._screen.say(f"ended the processes that the command has left behind: {outcome.left_behind}")
        return status

    def on_signal(self, number: int) -> None:
        """Forward a signal to the command. If the command hasn't started yet, emulate the signal's default action."""
        if self._watchdog is not None:
            self._watchdog.pass_on(number)
        elif number in self._inherited.ignored | self._inherited.blocked:
            return
        elif number == signal.SIGTSTP:
            raise_signal(number)
        elif number in ENDING:
            self._signal = number
            self._taking.cancel()

    async def _take(self) -> int | tuple[int, float]:
        """
        Acquire the lock, and return its fencing token and the time of the request.

        Return an exit status instead if the lock stays busy, or if the command has already run in this --once-per
        period.
        """
        options, patience_s = self._options, self._options.timeout
        # Claim the period first, so that waiting for a long previous run doesn't delay the start of the period.
        if options.once_per is not None and not await self._take_turn():
            self._say_if_terminal(f"{self._name!r} has already run in this period")
            return 0
        # The first request barely waits, because we need its response to learn the other members' addresses.
        give_up_at, told, longest_s = now() + options.wait, None, 0.001
        fields = {"claim": self._claim, "lease_ms": _ms(self._lease_s), "owner": self._owner}
        while True:
            asked_at = now()
            wait_ms = _ms(max(0, min(give_up_at - asked_at, longest_s)))
            answer = await self._ask("acquire", patience_s, **fields, wait_ms=wait_ms)
            patience_s, longest_s = max(options.timeout, self._lease_s), min(self._lease_s * RENEW, ATTEMPT_S)
            if answer["token"] is not None:
                # If the response came late, there may be no time left to renew the lease, so ask again.
                if now() < asked_at + self._lease_s * TERM / 2:
                    return answer["token"], asked_at
            elif not wait_ms:
                return await self._give_up(answer["owner"])
            elif answer["owner"] not in (told, None, fields["owner"]):
                told = answer["owner"]
                self._say_if_terminal(f"waiting for the lock {self._name!r}, which {told} holds")
            await deferLater(self._reactor, answer["pause_ms"] / 1000)

    async def _take_turn(self) -> bool:
        """Try to claim the current --once-per period. Return whether this process gets to run the command."""
        fields = {"claim": self._claim, "period_ms": _ms(self._options.once_per)}
        answer = await self._ask("once", self._options.timeout, **fields, owner=self._owner)
        if not answer["is_turn"] and self._options.give_back and answer["is_recorded"]:
            answer = await self._wait_for_failure(fields)
        self._turn = answer if answer["is_turn"] else {}
        return bool(self._turn)

    async def _wait_for_failure(self, fields: Answer) -> Answer:
        """
        For --give-back: keep trying to claim the period while another host's run may still fail. Return the last
        response.

        Cron starts all hosts at the same time, so without waiting, no host would be left to retry a failed run. Only
        the host that runs the command can release its claim on the period. If that host hasn't held the lock for
        `--timeout`, it is presumed dead.
        """
        options, held_at, is_told = self._options, now(), False
        give_up_at, patience_s = now() + min(options.wait, options.once_per), max(options.timeout, self._lease_s)
        while True:
            answer = await self._ask("once", patience_s, **fields, owner=self._owner, after_failure=True)
            if answer["is_turn"] or not answer["is_pending"]:
                return answer
            held_at = now() if answer["is_held"] else held_at
            if now() >= min(give_up_at, held_at + options.timeout):
                return answer
            if not is_told:
                is_told = True
                self._say_if_terminal(f"another host runs {self._name!r}; waiting in case it fails")
            await deferLater(self._reactor, LOOK_S)

    async def _give_up(self, owner: str | None) -> int:
        sentence = f"{owner or 'another program'} holds the lock {self._name!r}"
        if self._options.wait:
            await self._end(BUSY)
            self._screen.say(f"gave up after {self._options.wait:g} s: {sentence}")
        else:
            if self._turn:
                await self._end(BUSY)
            self._say_if_terminal(sentence)
        return BUSY

    async def _run_command(self, token: int, asked_at: float) -> Outcome:
        variables = {TOKEN_VARIABLE: str(token)}
        # Ignore these signals again, because the reactor has installed a handler for SIGTERM.
        for number in self._inherited.ignored:
            signal.signal(number, signal.SIG_IGN)
        command, blocked = self._options.command, self._inherited.blocked
        watchdog = self._watchdog = Watchdog(command, variables, blocked, *self._deadlines(asked_at))
        renewing = Deferred.fromCoroutine(self._renew(watchdog, token, asked_at))
        renewing.addErrback(lambda failure: failure.trap(CancelledError))
        try:
            return await deferToThread(watchdog.wait)
        finally:
            renewing.cancel()

    async def _renew(self, watchdog: Watchdog, token: int, asked_at: float) -> None:
        """Renew the lease periodically, and extend the watchdog's deadlines after each successful renewal."""
        while True:
            await deferLater(self._reactor, max(0, asked_at + self._lease_s * RENEW - now()))
            sent_at = now()
            try:
                answer = await self._ask("renew", 0, token=token, lease_ms=_ms(self._lease_s))
            except TxraftError as error:
                self._why_lost = _reason(error)
                await deferLater(self._reactor, PAUSE_S)
                continue
            if not answer["is_held"]:
                self._why_lost = "its lease has ended"
                # Another host may have the lock already.
                watchdog.allow(now(), min(now() + 1, self._deadlines(asked_at)[1]))
                return
            asked_at, self._why_lost = sent_at, _SILENT
            watchdog.allow(*self._deadlines(asked_at))

    def _deadlines(self, asked_at: float) -> tuple[float, float]:
        return asked_at + self._lease_s * TERM, asked_at + self._lease_s * KILL

    async def _end(self, status: int) -> None:
        """Record the run's exit status, and release the lock or leave its wait queue."""
        patience_s = min(self._options.timeout, self._lease_s)
        try:
            await self._record(status, patience_s)
        except TxraftError as error:
            self._screen.say(f"the end of this run may not be recorded: {_reason(error)}")
            patience_s = 0
        try:
            await self._ask("release", patience_s, claim=self._claim)
        except TxraftError as error:
            self._screen.say(f"the lock {self._name!r} may stay taken for {self._lease_s:g} s: {_reason(error)}")

    async def _record(self, status: int, patience_s: float) -> None:
        give_back = self._options.give_back and status != 0
        if self._turn.get("is_recorded"):
            await self._ask("finish", patience_s, claim=self._claim, status=_as_shell(status), give_back=give_back)
        elif self._turn and give_back:
            self._screen.say(
                "the failed run counts for this period, because your subclass of Locks replaces `once` or "
                "`finish_once`; for --give-back, give these methods the parameters that they have in Locks"
            )

    def _ask(self, what: str, patience_s: float, **fields: Any) -> Deferred[Answer]:
        options = self._options
        body = {"name": self._name, **fields} | ({} if options.part is None else {"part": options.part})
        # Keep each attempt short, so that an unresponsive server leaves time to try the others.
        attempt_s = min(max(0.5, self._lease_s * RENEW), ATTEMPT_S) if self._watchdog else ATTEMPT_S
        return self._client.lock(what, body, attempt_s + fields.get("wait_ms", 0) / 1000, patience_s)

    def _say_if_terminal(self, sentence: str) -> None:
        """Print a note only on a terminal, because cron mails all output."""
        if os.isatty(2):
            self._screen.say(sentence)


def _ms(seconds: float) -> int:
    return round(seconds * 1000)

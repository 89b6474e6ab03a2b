"""
A command behaves under `raftctl lock` as it does alone: with signals, with a terminal, and in a shell's job control.

Most tests also run without raftctl, which shows that they expect what shells and terminals really do.
"""

from __future__ import annotations

import contextlib
import os
import pty
import re
import select
import shlex
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.observed import CALM, make_servers, start_healthy
from tests.support.processes import DEADLINE_S, RAFTCTL, environment, wait_until
from txraft.client import connect
from txraft.parts import Coordinator

pytestmark = [pytest.mark.process, pytest.mark.full, pytest.mark.cold]

COUNTER = """
import os, signal, sys
if sys.argv[1:]:
    os.setpgid(0, 0)
wanted = signal.valid_signals() - {signal.SIGCONT}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print("ready", flush=True)
got = [signal.sigwaitinfo(wanted)]
while got[-1]:
    got.append(signal.sigtimedwait(wanted, 0.5))
print("got", *(signal.Signals(each.si_signo).name for each in got[:-1]), "and no more")
"""
"""Prints the signals that it gets. With an argument, it makes a process group of its own, as `timeout` does."""

SLEEP = "sh -c 'echo ready; exec sleep 600'"
READ = "sh -c 'echo ready; while read line; do echo got $line; done'"
OWN_GROUP = f"{sys.executable} -Sc 'import os, sys; os.setpgid(0, 0); os.execvp(sys.argv[1], sys.argv[1:])'"
CTRL_C, CTRL_D, CTRL_Z, CTRL_BACKSLASH = "\x03", "\x04", "\x1a", "\x1c"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    directory = tmp_path_factory.mktemp("coordinator")
    servers = make_servers(directory, "state_machine=coordinator", *CALM, count=1, port_key="client_port")
    with contextlib.ExitStack() as stack:
        yield start_healthy(servers, stack)[0]


@pytest.fixture
def locked(server, tmp_path):
    """The words before a command. The lock must be free after the test, long before its lease ends."""
    yield [*RAFTCTL, "lock", tmp_path.name, "--lease", "1h", "--server", f"127.0.0.1:{server.http_port}", "--"]
    with connect(Coordinator, f"127.0.0.1:{server.client_port}") as cluster:
        assert cluster.locks.owner(tmp_path.name) is None


@pytest.fixture(params=["locked", "alone"])
def before(request, locked):
    return locked if request.param == "locked" else []


class Terminal:
    """A pseudo-terminal, and the program that leads its session."""

    def __init__(self, line, directory, stack):
        self.descriptor, theirs = pty.openpty()
        self.file = stack.enter_context(open(self.descriptor, "r+b", buffering=0))  # noqa: SIM115
        variables = environment() | {"PS1": "prompt> ", "TERM": "dumb", "HISTFILE": "", "LC_ALL": "C"}
        self.process = subprocess.Popen(line, cwd=directory, env=variables, preexec_fn=lambda: log_in(theirs))
        stack.callback(end_all, self.process)
        os.close(theirs)
        self.unread = ""

    def type(self, text):
        self.file.write(text.encode())

    def shows(self, pattern):
        """Wait for this text, and return all that came since the last one."""
        while not (found := re.search(pattern, self.unread)):
            assert select.select([self.file], [], [], DEADLINE_S)[0], f"no {pattern!r} in {self.unread!r}"
            self.unread += self.file.read(4096).decode()
        text, self.unread = self.unread[: found.end()], self.unread[found.end() :]
        return text

    def start(self, line):
        self.type(f"{line}\n")
        self.shows("ready\r\n")

    def process_of(self, line):
        processes = psutil.Process(self.process.pid).children(recursive=True)
        return next(each for each in processes if each.cmdline() == shlex.split(line))

    def job_runs(self):
        """Whether the shell has given the terminal to a job, and has continued that."""
        children = psutil.Process(self.process.pid).children()
        is_stopped = any(each.status() == psutil.STATUS_STOPPED for each in children)
        return os.tcgetpgrp(self.descriptor) != self.process.pid and not is_stopped

    def status(self):
        """Wait for the prompt. Return the last exit status, and what was printed before."""
        text = self.shows("prompt> ")
        self.type("echo status=$?\n")
        return int(re.findall(r"status=(\d+)", self.shows(r"status=\d+\s+prompt> "))[0]), text


def log_in(descriptor):
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU):
        signal.signal(number, signal.SIG_DFL)
    os.login_tty(descriptor)


def end_all(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        for each in psutil.Process(process.pid).children(recursive=True) if process.poll() is None else ():
            each.kill()
    process.kill()
    process.wait()


@pytest.fixture
def shell(tmp_path, stack):
    terminal = Terminal(["bash", "--norc", "--noediting", "-i"], tmp_path, stack)
    terminal.shows("prompt> ")
    terminal.type("ulimit -c 0\n")
    terminal.shows("prompt> ")
    return terminal


def start(line, stack):
    """Start a command in a process group of its own, and wait until it is ready."""
    options = {"env": environment(), "stdout": subprocess.PIPE, "stdin": subprocess.DEVNULL, "text": True}
    process = stack.enter_context(subprocess.Popen(line, start_new_session=True, **options))
    stack.callback(end_all, process)
    assert process.stdout.readline() == "ready\n"
    return process


def counter(*arguments):
    return [sys.executable, "-Sc", COUNTER, *arguments]


def test_ctrl_c_ends_a_script_and_not_only_its_command(shell, before):
    shell.start(shlex.join(["bash", "-c", f"{shlex.join(before)} {SLEEP}; echo next"]))
    shell.type(CTRL_C)
    status, text = shell.status()
    assert (status, "next" in text) == (130, False)


def test_a_signal_to_the_process_group_arrives_once(locked, stack):
    process = start([*locked, *counter()], stack)
    os.killpg(process.pid, signal.SIGTERM)
    assert (process.stdout.read(), process.wait(DEADLINE_S)) == ("got SIGTERM and no more\n", 0)


@pytest.mark.parametrize("own_group", [[], ["own"]])
@pytest.mark.parametrize("receiver", ["raftctl", "group", "each process", "raftctl and watchdog"])
@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP", "SIGALRM"])
def test_each_signal_arrives_once(locked, stack, name, receiver, own_group):
    process, number = start([*locked, *counter(*own_group)], stack), signal.Signals[name]
    # systemd signals each process, and `pkill -f txraft` finds raftctl and the watchdog.
    others = psutil.Process(process.pid).children(recursive=receiver == "each process")
    (os.killpg if receiver == "group" else os.kill)(process.pid, number)
    for each in others if " " in receiver else ():
        each.send_signal(number)
    assert (process.stdout.read(), process.wait(DEADLINE_S)) == (f"got {name} and no more\n", 0)


@pytest.mark.parametrize("own_group", [[], ["own"]])
@pytest.mark.parametrize(("key", "name"), [(CTRL_C, "SIGINT"), (CTRL_BACKSLASH, "SIGQUIT"), (CTRL_Z, "SIGTSTP")])
def test_a_key_sends_its_signal_once_and_the_command_decides(shell, before, tmp_path, key, name, own_group):
    (tmp_path / "counter.py").write_text(COUNTER)
    shell.start(shlex.join([*before, sys.executable, "counter.py", *own_group]))
    shell.type(key)
    status, text = shell.status()
    assert (status, f"got {name} and no more" in text) == (0, True), text


@pytest.mark.parametrize("wrapper", ["", "timeout 600"])
@pytest.mark.parametrize(("key", "status"), [(CTRL_C, 130), (CTRL_BACKSLASH, 131)])
def test_a_key_ends_the_command(shell, before, wrapper, key, status):
    shell.start(f"{shlex.join(before)} {wrapper} {SLEEP}")
    shell.type(key)
    assert shell.status()[0] == status


@pytest.mark.parametrize("wrapper", ["", "timeout 600", OWN_GROUP], ids=["plain", "timeout", "own group"])
@pytest.mark.parametrize("pipe", ["", "| cat"])
def test_the_command_reads_the_terminal_and_follows_ctrl_z_and_fg(shell, before, wrapper, pipe):
    shell.start(f"{shlex.join(before)} {wrapper} {READ} {pipe}")
    reader = shell.process_of(READ)
    for word in ("one", "two"):
        shell.type(f"{word}\n")
        shell.shows(f"got {word}")
        shell.type(CTRL_Z)
        # bash waits only for its own children. A reader that has yet to stop would take a byte of the next line.
        wait_until(lambda: reader.status() == psutil.STATUS_STOPPED, "the command is stopped")
        assert "Stopped" in shell.status()[1]
        shell.type("fg\n")
        shell.shows("done'")
        wait_until(shell.job_runs, "the job is in the foreground")
    shell.type(f"three\n{CTRL_D}")
    status, text = shell.status()
    assert (status, "got three" in text) == (0, True)


def test_fg_works_if_the_command_asks_for_the_terminal_before_the_watchdog_has_seen_it_continue(shell, locked):
    shell.start(f"{shlex.join(locked)} {OWN_GROUP} {READ}")
    reader = shell.process_of(READ)
    watchdog = reader.parent()
    shell.type("one\n")
    shell.shows("got one")
    shell.type(CTRL_Z)
    assert "Stopped" in shell.status()[1]
    watchdog.suspend()
    wait_until(lambda: watchdog.status() == psutil.STATUS_STOPPED, "the watchdog is stopped")
    shell.type("fg\n")
    wait_until(shell.job_runs, "the job is in the foreground")
    reader.resume()
    wait_until(lambda: reader.status() == psutil.STATUS_STOPPED, "the command waits for the terminal")
    watchdog.resume()
    shell.type(f"two\n{CTRL_D}")
    assert "got two" in shell.shows("prompt> ")


@pytest.mark.parametrize("wrapper", ["", "timeout 600"])
def test_ctrl_z_stops_the_command_and_bg_continues_it(shell, before, wrapper):
    shell.start(f"{shlex.join(before)} {wrapper} {SLEEP}")

    def sleepers():
        return [each for each in psutil.Process(shell.process.pid).children(recursive=True) if each.name() == "sleep"]

    wait_until(sleepers, "sleep runs")
    shell.type(CTRL_Z)
    shell.shows("Stopped")
    wait_until(lambda: sleepers()[0].status() == psutil.STATUS_STOPPED, "sleep is stopped")
    shell.type("bg\n")
    wait_until(lambda: sleepers()[0].status() == psutil.STATUS_SLEEPING, "sleep goes on")
    shell.type("kill %1; wait %1; echo end=$?\n")
    shell.shows("end=143")


def test_a_command_that_stops_itself_gives_the_shell_back(shell, before):
    shell.start(f"{shlex.join(before)} sh -c 'echo ready; kill -STOP $$; exit 5'")
    assert "Stopped" in shell.status()[1]
    shell.type("fg\n")
    assert shell.status()[0] == 5


def test_a_stopped_command_is_ended_before_its_lease(shell, locked):
    shell.start(f"{shlex.join(locked).replace('--lease 1h', '--lease 4s')} {SLEEP}")
    shell.type(CTRL_Z)
    shell.shows("Stopped")
    shell.shows("lost the lock")
    shell.type("wait %1; echo end=$?\n")
    shell.shows("end=124|Exit 124")


def test_ctrl_z_and_ctrl_c_work_while_raftctl_waits(shell, locked, server, tmp_path):
    with connect(Coordinator, f"127.0.0.1:{server.client_port}") as cluster, cluster.locks.hold(tmp_path.name):
        shell.type(shlex.join(["bash", "-c", f"{shlex.join(locked)} true; echo next"]) + "\n")
        shell.shows("waiting for the lock")
        [raftctl] = psutil.Process(shell.process.pid).children()[0].children()
        shell.type(CTRL_Z)
        wait_until(lambda: raftctl.status() == psutil.STATUS_STOPPED, "raftctl is stopped")
        shell.status()
        shell.type("fg\n")
        shell.shows("echo next'")
        wait_until(lambda: raftctl.status() != psutil.STATUS_STOPPED, "raftctl goes on")
        shell.type(CTRL_C)
        status, text = shell.status()
    assert (status, "next" in text) == (130, False)


def test_as_the_leader_of_a_session_the_command_ignores_ctrl_z_and_ends_at_a_hangup(before, tmp_path, stack):
    """As with `ssh -t`. No shell could continue the command."""
    terminal = Terminal([*before, *shlex.split(READ)], tmp_path, stack)
    terminal.shows("ready")
    terminal.type(CTRL_Z)
    terminal.shows(r"\^Z")
    terminal.type("word\n")
    terminal.shows("got word")
    terminal.process.send_signal(signal.SIGHUP)
    assert terminal.process.wait(DEADLINE_S) == -signal.SIGHUP


def test_a_closed_terminal_ends_the_command(before, tmp_path, stack):
    terminal = Terminal([*before, *shlex.split(SLEEP)], tmp_path, stack)
    terminal.shows("ready")
    terminal.file.close()
    assert terminal.process.wait(DEADLINE_S) == -signal.SIGHUP


@pytest.mark.parametrize("name", ["INT", "QUIT", "TERM", "KILL", "SEGV", "PIPE", "RTMIN"])
def test_raftctl_dies_of_the_signal_of_its_command_and_dumps_no_core(locked, tmp_path, name):
    script = f"ulimit -c unlimited; exec {shlex.join(locked)} sh -c 'ulimit -c 0; kill -{name} $$'"
    done = subprocess.run(["env", "--default-signal", "sh", "-c", script], cwd=tmp_path, env=environment(), check=False)
    assert (done.returncode, [*tmp_path.iterdir()]) == (-signal.Signals[f"SIG{name}"], [])


def test_a_status_that_looks_like_a_signal_stays_a_status(locked):
    assert subprocess.run([*locked, "sh", "-c", "exit 130"], env=environment(), check=False).returncode == 130


def test_the_command_inherits_the_ignored_and_the_blocked_signals(locked):
    def masks(before):
        line = ["env", "--ignore-signal=HUP,INT,TERM,USR1", "--block-signal=USR2", *before, "grep", "^Sig[BI]"]
        rows = subprocess.check_output([*line, "/proc/self/status"], env=environment()).splitlines()
        # glibc keeps the signals 32 and 33 for itself.
        return [int(row.split()[1], 16) % 2**31 for row in rows]

    assert masks(locked) == masks([])

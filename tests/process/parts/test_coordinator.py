"""`state_machine=coordinator` and `raftctl lock` with real processes, some of which are killed or paused."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import os
import pathlib
import pty
import random
import shlex
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.observed import CALM, make_servers, start_healthy
from tests.support.processes import DEADLINE_S, RAFTCTL, environment, free_ports, run, started, wait_until
from txraft.client import AsyncClient, connect
from txraft.parts import Coordinator

pytestmark = [pytest.mark.process, pytest.mark.full]

STUBBORN = """
trap 'echo TERM >> signals' TERM
setsid sh -c 'trap "" TERM; echo $$ > daemon; while :; do sleep 0.1; done' &
echo $$ > command
while :; do sleep 0.1; done
"""
"""A command that survives SIGTERM, with a child in another session that does so, too."""

WORKER = """
import contextlib, logging, os, sys, time
from datetime import timedelta
from txraft.client import AsyncClient, connect
from txraft.parts import Coordinator

warnings = []
logging.getLogger("txraft").addHandler(handler := logging.Handler())
handler.emit = lambda record: "may run again" in record.msg and warnings.append(record)
with connect(Coordinator, sys.argv[1]) as cluster:
    for job in cluster.jobs.work(lease=timedelta(seconds=1)):
        warnings.clear()
        with job:
            os.write(1, f"began {job.payload}\\n".encode())
            with contextlib.suppress(FileNotFoundError):
                # The test leaves this file for the first worker that begins the job.
                os.rename(f"fault{job.payload}", f"used{job.payload}")
                os.kill(os.getpid(), int(open(f"used{job.payload}").read()))
            time.sleep(0.03)
        os.write(1, f"{'refused' if warnings else 'finished'} {job.payload}\\n".encode())
"""


def coordinators(directory, count=3):
    return make_servers(directory, "state_machine=coordinator", *CALM, count=count, port_key="client_port")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A cluster of one, for all tests that don't harm it."""
    with contextlib.ExitStack() as stack:
        yield start_healthy(coordinators(tmp_path_factory.mktemp("coordinator"), 1), stack)[0]


def lock(server, name, *words):
    return [*RAFTCTL, "lock", name, "--server", f"127.0.0.1:{server.http_port}", *words]


def pid_in(path: pathlib.Path) -> psutil.Process:
    wait_until(lambda: path.exists() and path.read_text().endswith("\n"), f"{path.name} has started")
    return psutil.Process(int(path.read_text()))


def is_gone(process: psutil.Process) -> bool:
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def start_stubborn(server, directory, stack, lease="3s"):
    """Return raftctl, and the processes of its command."""
    line = lock(server, directory.name, "--lease", lease, "--", "sh", "-c", STUBBORN)
    raftctl = stack.enter_context(started(line, directory))
    processes = [pid_in(directory / name) for name in ("command", "daemon")]
    stack.callback(lambda: [each.kill() for each in processes if not is_gone(each)])
    return raftctl, processes


def test_the_command_gets_input_files_and_token_and_raftctl_adds_nothing(server, tmp_path):
    line = shlex.join(lock(server, "plain", "--", "sh", "-c", 'cat; echo "$TXRAFT_TOKEN" >&3; yes | head -0; exit 7'))
    done = run(["sh", "-c", f"echo input | {line} 3> token"], tmp_path)
    assert (done.returncode, done.stdout, done.stderr) == (7, "input\n", "")
    assert int((tmp_path / "token").read_text()) > 0
    with connect(Coordinator, f"127.0.0.1:{server.client_port}") as cluster:
        assert cluster.locks.owner("plain") is None


@pytest.mark.parametrize("given", [[], ["LC_CTYPE=C", "LINES=a\r\nb"]])
def test_under_cron_the_command_gets_no_locale_from_python(server, tmp_path, given):
    given = [*given, f"PYTHONPATH={environment()['PYTHONPATH']}"]
    line = ["env", "-i", *given, *lock(server, "cron", "--", "/usr/bin/env", "-0", "-u", "TXRAFT_TOKEN")]
    assert sorted(subprocess.check_output(line, timeout=DEADLINE_S).decode().split("\0")[:-1]) == sorted(given)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_command_and_daemon_end_before_the_lease_of_a_killed_or_stopped_raftctl(server, tmp_path, stack, number):
    raftctl, processes = start_stubborn(server, tmp_path, stack)
    raftctl.send_signal(number)
    with connect(Coordinator, f"127.0.0.1:{server.client_port}") as cluster, cluster.locks.hold(tmp_path.name):
        assert [*map(is_gone, processes)] == [True, True]
    assert (tmp_path / "signals").read_text() == "TERM\n"
    if number == signal.SIGSTOP:
        raftctl.send_signal(signal.SIGCONT)
        assert raftctl.wait(DEADLINE_S) == 124


def test_raftctl_ends_the_command_of_a_killed_watchdog(server, tmp_path, stack):
    raftctl, processes = start_stubborn(server, tmp_path, stack, "30s")
    processes[0].parent().kill()
    assert raftctl.wait(DEADLINE_S) == 137
    assert [*map(is_gone, processes)] == [True, True]


def test_the_command_ends_when_no_server_answers(tmp_path, stack):
    [server] = start_healthy(coordinators(tmp_path, 1), stack)
    raftctl, processes = start_stubborn(server, tmp_path, stack)
    server.kill()
    assert raftctl.wait(DEADLINE_S) == 124
    assert [*map(is_gone, processes)] == [True, True]
    assert "and ended the command: cannot connect to" in (tmp_path / "output").read_text()


def test_a_signal_reaches_the_command_and_nothing_of_it_outlives_the_lock(server, tmp_path, stack):
    script = "sleep 600 & echo $! > child; wait"
    raftctl = stack.enter_context(started(lock(server, "signal", "--", "sh", "-c", script), tmp_path))
    child = pid_in(tmp_path / "child")
    for words, said in ((["--no-wait"], ""), (["--wait", "0.2s"], "gave up after 0.2 s")):
        done = run(lock(server, "signal", *words, "--", "touch", "ran"), tmp_path)
        assert (done.returncode, said in done.stderr, bool(done.stderr)) == (123, True, bool(said))
    waiter = stack.enter_context(started(lock(server, "signal", "--", "touch", "ran"), tmp_path))
    with connect(Coordinator, f"127.0.0.1:{server.client_port}") as cluster:

        def waiting():
            return [each.waiting for each in cluster.locks.overview() if each.name == "signal"]

        wait_until(lambda: waiting() == [1], "the second raftctl waits")
        waiter.send_signal(signal.SIGINT)
        assert (waiter.wait(DEADLINE_S), waiting()) == (-signal.SIGINT, [0])
        raftctl.terminate()
        assert (raftctl.wait(DEADLINE_S), is_gone(child), waiting()) == (-signal.SIGTERM, True, [])
    assert not (tmp_path / "ran").exists()


def test_the_command_reads_the_terminal_and_gets_ctrl_c_once(server, tmp_path):
    program = (
        "import signal, sys; signal.pthread_sigmask(signal.SIG_BLOCK, [2]); print('got', input(), flush=True); "
        "signal.sigwait([2]); sys.exit(9 if signal.sigtimedwait([2], 1) else 5)"
    )
    ours, theirs = pty.openpty()
    line = lock(server, "terminal", "--", sys.executable, "-c", program)
    with subprocess.Popen(line, env=environment(), preexec_fn=lambda: on_terminal(theirs)) as raftctl:
        os.close(theirs)
        with open(ours, "r+b", buffering=0) as terminal:
            terminal.write(b"word\n")
            assert [terminal.readline(), terminal.readline()] == [b"word\r\n", b"got word\r\n"]
            terminal.write(b"\x03")
            assert raftctl.wait(DEADLINE_S) == 5


def on_terminal(descriptor: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.login_tty(descriptor)


def test_one_of_three_runs_in_a_period_and_a_missing_program_uses_no_turn(server, tmp_path, stack):
    done = run(lock(server, "hourly", "--once-per", "1h", "--", "no-such-program"), tmp_path)
    assert (done.returncode, done.stderr) == (127, "raftctl: no-such-program: command not found\n")
    line = lock(server, "hourly", "--once-per", "1h", "--", "sh", "-c", "echo ran; exit 1")
    three = [stack.enter_context(started(line, tmp_path)) for _ in range(3)]
    assert sorted(each.wait(DEADLINE_S) for each in three) == [0, 0, 1]
    assert (tmp_path / "output").read_text() == "ran\n"


def test_a_wrong_port_or_script_is_explained(server, tmp_path):
    for port, said in ((server.client_port, "admin port"), (*free_ports(1), "Cannot connect")):
        done = run([*RAFTCTL, "lock", "a", "--server", f"127.0.0.1:{port}", "--", "true"], tmp_path)
        assert (done.returncode, said in done.stderr) == (125, True), done.stderr
    (tmp_path / "script").write_text("true\n")
    for mode, said in ((0o644, "Permission denied"), (0o755, "check its first line")):
        (tmp_path / "script").chmod(mode)
        done = run(lock(server, "script", "--no-wait", "--", "./script"), tmp_path)
        assert (done.returncode, said in done.stderr) == (126, True), done.stderr


# -- three servers under faults


def harm_leader(servers, stack, pauses: bool) -> None:
    """Kill or pause the leader until the others have a new one. The next call starts it again."""
    leader, other, _ = start_healthy(servers, stack)
    leader.process.send_signal(signal.SIGSTOP) if pauses else leader.kill()
    wait_until(lambda: other.health()["leader_id"] not in (None, leader.id), "a new leader")
    if pauses:
        leader.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize(("count", "rounds"), [(100, 1), (2000, 8)])
def test_no_job_is_lost_or_finished_twice_while_leaders_and_workers_fail(tmp_path, stack, count, rounds):
    servers = start_healthy(coordinators(tmp_path), stack)
    addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers)
    cluster = stack.enter_context(connect(Coordinator, addresses, timeout=DEADLINE_S))

    def start_worker():
        return stack.enter_context(started([sys.executable, "-c", WORKER, addresses], tmp_path))

    def lines(word):
        found = map(str.split, (tmp_path / "output").read_text().splitlines())
        return [int(line[1]) for line in found if line[0] == word]

    async def put(payloads):
        async with AsyncClient(Coordinator, addresses, timeout=DEADLINE_S) as client:
            await asyncio.gather(*(client.call(Coordinator.jobs.put, each) for each in payloads))

    workers, size = [start_worker() for _ in range(4)], count // rounds
    for first in range(0, count, size):
        start_healthy(servers, stack)
        workers = [each if each.poll() is None else start_worker() for each in workers]
        (tmp_path / f"fault{first + 5}").write_text(f"{signal.SIGSTOP:d}")
        (tmp_path / f"fault{first + 10}").write_text(f"{signal.SIGKILL:d}")
        asyncio.run(put(range(first, first + size)))
        wait_until(lambda: first + 10 in lines("began"), "the workers are busy")  # noqa: B023
        harm_leader(servers, stack, pauses=first // size % 2 == 1)
        wait_until(lambda: cluster.jobs.totals().finished >= first + size, "two workers do all jobs")  # noqa: B023
        for worker in workers:
            worker.send_signal(signal.SIGCONT)
        wait_until(lambda: first + 5 in lines("refused"), "the paused worker comes too late")  # noqa: B023
    totals = cluster.jobs.totals()
    assert (totals.put, totals.finished, totals.failed) == (count, count, 0)
    assert {*lines("began")} == {*range(count)}
    assert max(collections.Counter(lines("finished")).values()) == 1
    assert "Traceback" not in (tmp_path / "output").read_text()
    if rounds > 1:
        assert start_healthy(servers, stack)[0].raftctl("check").returncode == 0


@pytest.mark.parametrize("rounds", [1, 12])
def test_three_raftctl_never_overlap_while_servers_and_holders_fail(tmp_path, stack, rounds):
    """Each command writes its token for as long as it runs. So the tokens in the file must never decrease."""
    servers, rng = coordinators(tmp_path), random.Random(1)
    script = (
        "trap '' TERM; echo $PPID > $TXRAFT_TOKEN; until [ -e end$TXRAFT_TOKEN ]; do echo $TXRAFT_TOKEN >> tokens; "
    )
    script += "sleep 0.02; done"
    (tmp_path / "tokens").touch()
    running: dict[int, subprocess.Popen[bytes]] = {}

    def tokens():
        return [*map(int, (tmp_path / "tokens").read_text().split())]

    def holder_after(token):
        wait_until(lambda: max(tokens(), default=0) > token, "the next holder")
        return max(tokens()), running.pop(pid_in(tmp_path / str(max(tokens()))).ppid())

    token = 0
    for number in range(rounds):
        # Each knows only the leader, and must go on without it.
        line = lock(start_healthy(servers, stack)[0], "a", "--lease", "8s", "--", "sh", "-c", script)
        while len(running) < 3:
            process = stack.enter_context(started(line, tmp_path))
            running[process.pid] = process
        token, holder = holder_after(token)
        with connect(Coordinator, f"127.0.0.1:{servers[0].client_port}") as cluster:
            wait_until(lambda: cluster.locks.overview()[0].waiting >= 2, "the others wait")
        harm_leader(servers, stack, pauses=rng.random() < 0.5 and number > 0)
        if fault := (None, signal.SIGKILL, signal.SIGSTOP)[number % 3]:
            holder.send_signal(fault)
        else:
            (tmp_path / f"end{token}").touch()
            assert holder.wait(DEADLINE_S) == 0
    holder_after(token)
    # Read only once, since the last holder still writes.
    written = tokens()
    assert written == sorted(written)
    assert (tmp_path / "output").read_text() == ""

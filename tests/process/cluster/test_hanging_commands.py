"""Real servers with a command that is slow, or never ends."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys

import attrs
import pytest

from tests.support.processes import DEADLINE_S, RAFTCTL, TWISTD, environment, free_ports, started, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

STUCK = """
import itertools, multiprocessing, os, pathlib, re, sqlite3, time
from datetime import timedelta
import txraft
from txraft.admin.cli import failing
from txraft.server.process import hangs
from txraft.server.process import signals

hangs.LOOK_S, hangs.SLOW_S, hangs.WARN_S, hangs.STOP_S = 0.05, 0.2, 0.5, 0.5
signals.YIELD_S, signals.DUMP_S, failing.NAMED_PATIENCE_S = 0.1, 1.0, 0.5
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"

def wait_for(name):
    while not os.path.exists(name): time.sleep(0.01)  # file

def sleep():
    pathlib.Path("sleeping").touch()
    time.sleep(3)

class Stuck(txraft.Machine):
    total: int = 0
    due: timedelta | None = None

    @txraft.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @txraft.command
    def run(self, how: str) -> None:
        self.total += 1000
        try:
            if how == "loop":
                while True: pass  # loop
            if how == "sql":
                sqlite3.connect(":memory:").execute(ENDLESS).fetchall()  # sql
            if how == "regex":
                re.match("(a+)+$", "a" * 99 + "b")  # regex
            if how == "deaf":
                sum(itertools.repeat(0))  # deaf
            if how == "fork":
                (child := multiprocessing.get_context("fork").Process(target=sleep)).start()
                wait_for("sleeping")
                child.terminate()
            if how == "timer":
                self.due = self.elapsed
            else:
                wait_for("go")
        except BaseException:
            pathlib.Path("raised").touch()

    @txraft.query
    def look(self) -> None:
        while True: pass  # query

    def wake_at(self) -> timedelta | None:
        return self.due

    def wake(self) -> None:
        while True: pass  # timer
"""

EMBEDDED = """
import asyncio, logging, signal, txraft, stuck

async def main():
    logging.basicConfig(level=logging.INFO)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with txraft.serve("raft.conf", stuck.Stuck) as server:
        stuck.hangs.REPEAT_S = 0.5
        await server.call(stuck.Stuck.run, "loop")

asyncio.run(main())
"""

CLIENT = """
import sys, stuck, txraft.client
with txraft.client.connect(stuck.Stuck, sys.argv[1]) as cluster:
    print(eval(sys.argv[2], {"c": cluster}))
"""


def line(mark):
    [number] = [number for number, text in enumerate(STUCK.split("\n"), 1) if text.endswith(f"# {mark}")]
    return number


@attrs.define
class Server:
    directory: object
    stack: contextlib.ExitStack
    port: int
    process: object = None

    def start(self, command=(*TWISTD, "-n", "--pidfile=", "raftcore")):
        (self.directory / "output").write_text("")
        self.process = self.stack.enter_context(started(command, self.directory, self.directory))

    def send(self, call):
        """Return the client's process, which prints the result."""
        (self.directory / "client").mkdir(exist_ok=True)
        command = [sys.executable, "-c", CLIENT, f"127.0.0.1:{self.port}", call]
        return self.stack.enter_context(started(command, self.directory / "client", self.directory))

    @property
    def output(self):
        return (self.directory / "output").read_text()

    def says(self, pattern):
        try:
            wait_until(lambda: re.search(pattern, self.output), pattern)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.output[-2000:]}") from None
        return re.search(pattern, self.output)

    def ends_like_a_crash(self, number=signal.SIGTERM):
        self.process.send_signal(number)
        assert self.process.wait(DEADLINE_S) == 1
        assert "is exiting without a snapshot" in self.output
        assert not (self.directory / "raised").exists()

    def recover(self, *entries):
        options = {"cwd": self.directory, "env": environment(self.directory), "timeout": DEADLINE_S, "text": True}
        command = [*RAFTCTL, "recover", "--skip-failing", *entries]
        return subprocess.run(command, input="txraft\n", capture_output=True, check=False, **options)


@pytest.fixture
def server(tmp_path, stack):
    rpc, port = free_ports(2)
    (tmp_path / "stuck.py").write_text(STUCK)
    keys = f"servers=127.0.0.1:{rpc} rpc_port={rpc} client_port={port} http_server_port=off state_machine=stuck:Stuck"
    (tmp_path / "raft.conf").write_text(keys.replace(" ", "\n"))
    return Server(tmp_path, stack, port)


def test_an_endless_command_is_named_at_each_start_and_can_be_stopped_and_skipped(server):
    server.start()
    client = server.send("c.add(20), c.run('loop')")
    warning = rf"Stuck.run at entry (\d+) has run for \d+ s, now at stuck.py:{line('loop')} in run.*--skip-failing \1`"
    entry = server.says(warning)[1]
    client.kill()
    server.ends_like_a_crash()
    server.start()
    assert server.says(warning)[1] == entry
    server.ends_like_a_crash(signal.SIGINT)
    shown = server.recover(entry).stdout
    assert 0 < shown.index(f"entry {entry} becomes a no-op") < shown.index('run("loop")') < shown.index("Type the")
    server.start()
    assert server.send("c.add(1) == 21 or exit(3)").wait(DEADLINE_S) == 0


@pytest.mark.parametrize("how", ["regex", "sql"])
def test_a_command_that_hangs_in_c_is_named_and_can_be_stopped(server, how):
    server.start()
    server.send(f"c.run({how!r})")
    server.says(rf"Stuck.run at entry \d+ has run for \d+ s, now at stuck.py:{line(how)} in run")
    server.ends_like_a_crash()


def test_c_code_that_never_lets_python_run_has_its_line_on_stderr(server):
    server.start()
    server.send("c.run('deaf')")
    server.says(rf'stuck.py", line {line("deaf")} in run')


@pytest.mark.parametrize(
    ("call", "title", "mark"), [("run('timer')", r"wake at entry \d+", "timer"), ("look()", "look", "query")]
)
def test_a_timer_or_a_query_is_named_without_the_advice_to_skip_an_entry(server, call, title, mark):
    server.start()
    server.send(f"c.{call}")
    server.says(rf"Stuck.{title} has run for \d+ s, now at stuck.py:{line(mark)} in")
    server.ends_like_a_crash()
    assert "--skip-failing" not in server.output


def test_a_stop_waits_for_a_slow_command_and_a_suspension_does_not_count(server):
    (server.directory / "stuck.py").write_text(f"{STUCK}\nhangs.STOP_S = 3.0\n")
    server.start()
    server.send("c.run('file')")
    server.says("has run for")
    server.process.terminate()
    server.says(r"the shutdown is waiting up to \S+ s for Stuck.run")
    server.process.send_signal(signal.SIGSTOP)
    with pytest.raises(subprocess.TimeoutExpired):
        server.process.wait(3.0)
    server.process.send_signal(signal.SIGCONT)
    with pytest.raises(subprocess.TimeoutExpired):
        server.process.wait(0.3)
    (server.directory / "go").touch()
    server.process.wait(DEADLINE_S)
    server.says(r"Stuck.run at entry \d+ took about [1-3] s")
    assert "without a snapshot" not in server.output
    assert os.listdir(server.directory / "raft-data" / "snapshots")


def test_further_signals_during_a_stop_are_quiet(server):
    (server.directory / "stuck.py").write_text(f"{STUCK}\nhangs.STOP_S = 600.0\n")
    server.start()
    server.send("c.run('file')")
    server.says("has run for")
    for count in (1, 2):
        server.process.terminate()
        server.says(rf"(?s)(Received SIGTERM.*){{{count}}}")
    (server.directory / "go").touch()
    assert server.process.wait(DEADLINE_S) == -signal.SIGTERM
    assert "Traceback" not in server.output
    assert os.listdir(server.directory / "raft-data" / "snapshots")


def test_a_signal_for_a_forked_child_is_no_stop(server):
    (server.directory / "stuck.py").write_text(f"{STUCK}\nhangs.REPEAT_S = 1.0\n")
    server.start()
    server.send("c.run('fork')")
    server.says(r"(?s)(has run for.*){3}")
    assert "shutdown is waiting" not in server.output


def test_an_embedded_server_names_the_call_and_never_ends_its_program(server):
    server.start([sys.executable, "-c", EMBEDDED])
    server.says(rf"Stuck.run at entry \d+ has run .*stuck.py:{line('loop')} in run.*kill -9")
    server.process.terminate()
    server.says(rf"(?s)(has run for.*){{{server.output.count('has run for') + 3}}}")
    assert server.process.poll() is None

"""
A cluster as the manual sets it up: made by `raftctl init`, encrypted, and behind HAProxy with the manual's sections.

It serves an installed package with a slow command and locks. `mill_programs.py` has the programs that use it.
"""

from __future__ import annotations

import contextlib
import json
import pathlib
import subprocess
import sys

from tests.support.balancer import ADDRESS, BALANCER, CLIENT, SERVERS, manual_configuration
from tests.support.hosts import Hosts
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, environment, wait_until
from tests.support.real_servers import Server, last_term_as_leader
from tests.support.releases import server_command
from tests.support.rollouts import installed

PROGRAMS = pathlib.Path(__file__).with_name("mill_programs.py")

_MACHINE = """\
import json
import pathlib
import time

from txraft import Machine, command
from txraft.parts import Locks

GRIND_S = json.loads(pathlib.Path(__file__).with_name("stones.json").read_text())["seconds"]


class Mill(Machine):
    ground: list[str]
    locks: Locks

    @command
    def grind(self, sack: str) -> int:
        time.sleep(GRIND_S)
        self.ground.append(sack)
        return len(self.ground) - 1

    @command
    def grind_with_lock(self, sack: str, token: int) -> int:
        self.locks.require("wheel", token)
        return self.grind(sack)
"""
_PACKAGE = {"mill/__init__.py": "", "mill/machine.py": _MACHINE, "mill/stones.json": '{"seconds": 0.005}'}
_PRINT_BACKUP = """\
import sys

from mill.machine import Mill
from txraft import load_backup

for sack in load_backup(Mill, sys.argv[1]).ground:
    print(sack)
"""


class Program:
    """A running program of `mill_programs.py`."""

    def __init__(self, process: subprocess.Popen[bytes], output: pathlib.Path):
        self._process = process
        self._output = output

    def _lines(self) -> list[str]:
        assert self._process.poll() in (None, 0), self._errors()
        return self._output.read_text().split("\n")[:-1]

    def has_gone_on(self, count: int = 3) -> None:
        """Wait for so many more calls to end."""
        goal = len(self._lines()) + count
        wait_until(lambda: len(self._lines()) >= goal, f"{count} more calls of {self._output.stem} end")

    def has_begun_a_batch(self) -> int:
        """Wait for the first answers of a further batch, and return the number of that batch."""

        def newest() -> int:
            return max((json.loads(line)["batch"] for line in self._lines()[-1:]), default=-1)

        before = newest()
        wait_until(lambda: newest() > before, "a batch begins")
        return newest()

    def stop(self) -> list[dict]:
        """Let it finish, and return all its calls."""
        self._process.stdin.close()
        assert self._process.wait(DEADLINE_S) == 0, self._errors()
        return [*map(json.loads, self._lines())]

    def _errors(self) -> str:
        return self._output.with_suffix(".errors").read_text()


class Site:
    """
    The servers run `release`, whose `raftctl init` has set them up. The client's host reaches only HAProxy.

    :param settings: more lines for each raft.conf.
    :ivar processes: the last process of each server, by the number of its host.
    """

    def __init__(self, directory: pathlib.Path, stack: contextlib.ExitStack, release: pathlib.Path, *settings: str):
        self.hosts = stack.enter_context(Hosts(CLIENT, round_trip_ms=0.2))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.directory = directory
        self._packages = directory / "site-packages"
        for name, text in installed("mill", "1.0", _PACKAGE).items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text)
        init = [*RAFTCTL, "init", "--operator", "olga", "--machine", "mill.machine:Mill", "--metrics-port", "29923"]
        self._run([*init, *map(Hosts.address, SERVERS)], release)
        for number in SERVERS:
            with open(self._home(number) / "raft.conf", "a") as file:
                file.writelines(f"{line}\n" for line in settings)
            assert not self.hosts.run(number, ["ip", "route", "add", "blackhole", Hosts.address(CLIENT)])
            self.start(number, release)
        (directory / "haproxy.cfg").write_text(manual_configuration() + manual_configuration("txraft_admin"))
        with open(directory / "haproxy.log", "wb") as log:
            self.hosts.start(BALANCER, ["haproxy", "-f", "haproxy.cfg"], cwd=directory, stdout=log, stderr=log)

    def _environment(self, release: pathlib.Path) -> dict[str, str]:
        return environment() | {"PYTHONPATH": f"{release}:{self._packages}"}

    def _home(self, number: int) -> pathlib.Path:
        return self.directory / Hosts.address(number)

    def start(self, number: int, release: pathlib.Path = ROOT) -> None:
        command = server_command(release, self._packages)
        with open(self._home(number) / "output", "ab") as log:
            self.processes[number] = self.hosts.start(number, command, cwd=self._home(number), stdout=log, stderr=log)

    def log(self, number: int) -> str:
        return (self._home(number) / "output").read_text()

    def leader(self) -> int:
        """Return the number of the server that was elected last."""
        return max(SERVERS, key=lambda number: last_term_as_leader(Server(self._home(number), 0, 0)))

    def _run(self, command: list[str], release: pathlib.Path = ROOT) -> str:
        return self.hosts.run(CLIENT, command, DEADLINE_S, cwd=self.directory, env=self._environment(release))

    def raftctl(self, line: str) -> str:
        """Return all that a command prints."""
        return self._run([*RAFTCTL, *line.split(), "--server", ADDRESS, "--tls-dir", "certs/olga"])

    def wait_for_health(self, beginning: str) -> None:
        """Run `raftctl health` until its report begins so."""
        reports = []
        try:
            wait_until(lambda: reports.append(self.raftctl("health")) or reports[-1].startswith(beginning), beginning)
        except AssertionError as error:
            error.add_note(reports[-1])
            raise

    def backup(self, name: str) -> list[str]:
        """Take a backup, and return the sacks in it, in the order of their commands."""
        assert "verified" in (said := self.raftctl(f"backup {name}")), said
        return self._run([sys.executable, "-c", _PRINT_BACKUP, name]).splitlines()

    def program(self, kind: str, name: str, release: pathlib.Path = ROOT) -> Program:
        """Start a program with the client of a release."""
        command = [sys.executable, "-P", PROGRAMS, kind, name, ADDRESS]
        path = self.directory / f"{name}.calls"
        with open(path, "wb") as output, open(path.with_suffix(".errors"), "wb") as errors:
            streams = {"stdin": subprocess.PIPE, "stdout": output, "stderr": errors}
            process = self.hosts.start(CLIENT, command, cwd=self.directory, env=self._environment(release), **streams)
        return Program(process, path)

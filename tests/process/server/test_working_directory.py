"""A state machine's module calls `os.chdir` when it is imported. The user's relative paths keep their meaning."""

from __future__ import annotations

import contextlib
import os
import signal
import sqlite3

import pytest

from tests.support.developer import Developer
from tests.support.processes import RAFTCTL, TWISTD, free_ports, run, started, terminate, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

TALLY = """\
import os
import pathlib

from txraft import Machine, command
from txraft.parts import Database

os.chdir(pathlib.Path(__file__).with_name("app"))
STEP = int(pathlib.Path("step.txt").read_text())


class Tally(Machine):
    total: int
    db: Database = Database("CREATE TABLE notes (text TEXT)")

    @command
    def add(self) -> int:
        self.total += STEP
        return self.total
"""

LATE_DNS = """\
import os, socket
def getaddrinfo(host, *more, real=socket.getaddrinfo, **options):
    if host == "late.test" and not os.path.exists({flag!r}):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return real("127.0.0.1" if host == "late.test" else host, *more, **options)
socket.getaddrinfo = getaddrinfo
"""


class Project:
    """A directory with the module, which moves into `app`, and with a server's settings."""

    def __init__(self, directory, stack):
        self.directory, self._stack = directory, stack
        (directory / "app").mkdir()
        (directory / "app" / "step.txt").write_text("1")
        (directory / "tally.py").write_text(TALLY)
        (directory / "token").touch(0o600)
        (directory / "token").write_text("a" * 32)
        ports = zip(["rpc_port", "http_server_port", "client_port"], free_ports(3), strict=True)
        self.settings = ["state_machine=tally:Tally", "data_dir=data", "admin_token_file=token"]
        self.settings += [f"{key}={port}" for key, port in ports]
        self.settings += ["interface=late.test", "servers=late.test", "accept_no_tls=yes"]
        (directory / "tally.conf").write_text("\n".join(self.settings))
        self.resolves = directory / "resolves"
        self.resolves.touch()
        self._dns = LATE_DNS.format(flag=str(self.resolves))

    def start(self, has_file=True):
        (self.directory / "output").write_text("")
        settings = ["--config=tally.conf"] if has_file else [f"--set={each}" for each in self.settings]
        command = [*TWISTD[:-1], self._dns + TWISTD[-1], "-n", "--pidfile=", "raftcore", *settings]
        self.server = self._stack.enter_context(started(command, self.directory))

    def sees(self, text):
        output = self.directory / "output"
        wait_until(lambda: text in output.read_text() or self.server.poll() is not None, text)
        assert text in output.read_text()
        return output.read_text()

    def raftctl(self, line):
        program = f"{self._dns}from txraft.admin.cli.raftctl import main; raise SystemExit(main())"
        done = run([RAFTCTL[0], "-c", program, *line.split()], self.directory)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@pytest.fixture
def project(tmp_path, stack):
    made = Project(tmp_path, stack)
    yield made
    assert os.listdir(tmp_path / "app") == ["step.txt"]


@pytest.mark.parametrize("has_file", [True, False], ids=["--config", "--set"])
def test_a_server_finds_its_data_after_it_has_waited_for_dns(project, has_file):
    project.start(has_file)
    project.sees("Healthy")
    assert project.raftctl("call add --config tally.conf") == "1\n"
    terminate(project.server)
    project.resolves.unlink()
    project.start(has_file)
    project.sees("trying again")
    project.resolves.touch()
    project.sees(f"data in {project.directory}/data")
    project.sees("Healthy")
    assert project.raftctl("call add --config tally.conf") == "2\n"


def test_a_server_without_a_file_reloads_its_token(project):
    project.start(has_file=False)
    project.sees("Healthy")
    (project.directory / "token").write_text("b" * 32)
    project.server.send_signal(signal.SIGHUP)
    assert "not reloaded" not in project.sees("reloaded from")
    project.raftctl("status --config tally.conf")
    assert "restart this server" not in project.sees("")


def test_a_backup_is_saved_where_the_operator_is(project):
    project.start()
    project.sees("Healthy")
    project.raftctl("backup monday.backup --config tally.conf --token-file token")
    assert (project.directory / "monday.backup").exists()


def test_a_backup_is_restored_from_where_the_operator_is(project):
    sqlite3.connect(project.directory / "notes.sqlite").execute("CREATE TABLE notes (text)").connection.close()
    project.raftctl(f"import {project.directory}/notes.sqlite {project.directory}/first --machine tally:Tally")
    project.raftctl("restore first --config tally.conf")
    assert (project.directory / "data" / "raft.state").exists()


def test_an_import_uses_the_files_where_the_operator_is(project):
    with contextlib.closing(sqlite3.connect(project.directory / "notes.sqlite")) as connection:
        connection.execute("CREATE TABLE notes (text)")
    project.raftctl("import notes.sqlite first --machine tally:Tally")
    project.raftctl("import notes.sqlite second --base first --machine tally:Tally")
    assert (project.directory / "second").exists()


def test_a_simulation_writes_its_ledger_where_the_developer_is(project):
    project.raftctl("simulate --machine tally:Tally --seed 1 --ledger ledger")
    assert (project.directory / "ledger").exists()


def test_copy_code_finds_the_server_where_the_developer_is(project):
    (project.directory / "raft.conf").write_text("\n".join(project.settings))
    project.start()
    project.sees("Healthy")
    wait_until(lambda: [*project.directory.glob("data/kept-source/*.zip")], "the source archive")
    assert "That is the active code of data" in project.raftctl("copy-code tally:Tally")


@pytest.mark.parametrize("options", [[], ["--reload"]], ids=["plain", "--reload"])
def test_dev_keeps_its_cluster_where_the_developer_is(project, stack, options):
    developer = Developer(project.directory, stack)
    developer.start(*options)
    assert developer.call("add") == 1
    assert project.raftctl("call add") == "2\n"
    if options:
        developer.save("tally.py", TALLY.replace("+= STEP", "+= 10 * STEP"))
        developer.sees("reloaded in")
        assert developer.call("add") == 12

"""What `twist` and `twistd` add to a server: their logs, and the directories in which they find its code."""

import json
import re
import signal
import socket
import sys

import pytest

from tests.support.processes import DEADLINE_S, RAFTCTL, TWISTD, ask, free_ports, run, started, terminate, wait_until
from txraft.deploy.source_archive import archives
from txraft.storage.files import closing_handle
from txraft.storage.stopped import ReadOnlyFiles

pytestmark = [pytest.mark.process, pytest.mark.full]

TWIST = (sys.executable, "-c", "from twisted.application.twist._twist import Twist; import sys; Twist.main(sys.argv)")
UNSAFE = "fsync=no\naccept_data_loss=yes\n"
"""These lines cause a warning."""


def configure(directory, more="", port_key="kv_port"):
    """Write the raft.conf of a cluster of one. Return the port for clients."""
    rpc_port, port = free_ports(2)
    ports = f"rpc_port={rpc_port}\n{port_key}={port}\nhttp_server_port=off\n"
    write(directory / "raft.conf", f"servers=127.0.0.1\n{ports}{more}")
    return port


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def test_twist_serves_and_reopens_its_log_at_a_signal(tmp_path):
    port, log = configure(tmp_path), tmp_path / "log"
    with started([*TWIST, "--log-file=log", "--log-format=text", "raftcore"], tmp_path) as process:
        wait_until(lambda: ask(port, "get nothing") == "OK null", "a leader")
        old = log.rename(tmp_path / "old")
        process.send_signal(signal.SIGHUP)
        wait_until(lambda: log.exists() and "#info] reloaded from" in log.read_text(), "the new log")
        assert terminate(process) == -signal.SIGTERM
    assert "state machine kv" in old.read_text()
    assert "Starting" not in old.read_text()
    assert (tmp_path / "output").read_text() == ""


@pytest.mark.parametrize(("setting", "field"), [("", "log_level"), ("log_format=json", "level")])
def test_twist_keeps_its_level_and_also_its_json_unless_the_file_names_a_format(tmp_path, setting, field):
    configure(tmp_path, UNSAFE + setting)
    with started([*TWIST, "--log-level=warn", "raftcore"], tmp_path):
        wait_until(lambda: "UNSAFE" in (tmp_path / "output").read_text(), "the warning")
    for line in filter(None, (tmp_path / "output").read_text().splitlines()):
        assert "warn" in str(json.loads(line)[field])


def test_twist_finds_a_port_in_use_before_it_creates_data(tmp_path):
    with socket.create_server(("127.0.0.1", configure(tmp_path))):
        done = run([*TWIST, "raftcore"], tmp_path)
    [line] = done.stderr.splitlines()
    assert (done.returncode, "cannot start: raft.conf:3" in line) == (1, True)
    assert not (tmp_path / "raft-data").exists()


SERVER = (*TWISTD, "-n", "--pidfile=", "raftcore")


def reading(directory):
    """Lock the data directory as `raftctl log` does."""
    write(lock := directory / "raft-data" / "lock", "")
    return closing_handle(files := ReadOnlyFiles(), files.lock(str(lock)))


def wait_for_the_first_attempt(process, directory):
    output = directory / "output"
    wait_until(lambda: "reading this data" in output.read_text() or process.poll() is not None, "the first attempt")
    assert "; trying again" in output.read_text()


def test_a_server_waits_for_a_command_that_reads_its_data_but_not_for_another_server(tmp_path, stack):
    port = configure(tmp_path)
    with reading(tmp_path):
        process = stack.enter_context(started(SERVER, tmp_path))
        wait_for_the_first_attempt(process, tmp_path)
    wait_until(lambda: ask(port, "get nothing") == "OK null", "a leader")
    configure(tmp_path)
    second = run(SERVER, tmp_path)
    assert (second.returncode, second.stderr.count("trying again")) == (1, 0)
    assert f"in use by another process, pid {process.pid}" in second.stdout + second.stderr


@pytest.mark.cold
@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 1), (signal.SIGTERM, -signal.SIGTERM)])
def test_under_systemd_only_a_signal_ends_the_wait_for_a_reader(tmp_path, monkeypatch, number, status):
    configure(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "systemd"))
    with reading(tmp_path), started(SERVER, tmp_path) as process:
        wait_for_the_first_attempt(process, tmp_path)
        process.send_signal(number)
        assert process.wait(DEADLINE_S) == status
    first, *others = (tmp_path / "output").read_text().splitlines()
    assert (first.endswith("; trying again"), others) == (True, ["interrupted"] * (number == signal.SIGINT))


FAILING = """
import logging
from twisted.logger import Logger
from txraft.errors import StorageError
from txraft.kv.plugin import KeyValuePlugin

class Failing(KeyValuePlugin):
    def front_end(self, host, machine, options):
        Logger("shop").debug("level 7")
        logging.getLogger("shop").info("level 6")
        logging.getLogger("shop").warning("level 4\\nand \\0")
        logging.getLogger("shop").error("level 3")
        host.reactor.callLater(0, host._node.fail_with, StorageError("level 2"))

plugin = Failing()
"""
FAKE_SYSLOG = """
import os
from twisted.python.syslog import SyslogObserver
SyslogObserver.openlog = lambda self, prefix, *_: os.write(1, f"{prefix}\\n".encode())
SyslogObserver.syslog = lambda self, priority, line: os.write(1, f"<{priority}>{line}\\n".encode())
"""


def test_twist_ends_with_status_1_if_the_server_fails(tmp_path):
    configure(tmp_path, "state_machine=failing:plugin")
    write(tmp_path / "failing.py", FAILING)
    done = run([*TWIST, "raftcore"], tmp_path)
    assert (done.returncode, "has failed and stops" in done.stdout, done.stderr) == (1, True, "")


def test_each_line_in_syslog_has_its_severity(tmp_path):
    configure(tmp_path, "state_machine=failing:plugin")
    write(tmp_path / "failing.py", FAILING)
    done = run([sys.executable, "-c", FAKE_SYSLOG + TWISTD[-1], "-n", "--syslog", "--prefix=p", "raftcore"], tmp_path)
    prefix, *lines = done.stdout.splitlines()
    assert prefix == "p"
    assert [(line[1], line[-1]) for line in lines if " level " in line] == [(each, each) for each in "76432"]
    assert "<4>[shop] \tand \\x00" in lines
    assert any(line.startswith("<6>[txraft.") for line in lines)


# -- which file is read

WITH_DATA = {"raft-data/raft.state": ""}


@pytest.mark.parametrize(
    ("files", "words", "name"),
    [
        ({}, "--rundir run raftcore", "run"),
        ({}, "-d run raftcore", "run"),
        ({}, "--rund=run raftcore --set data_dir=data", "run"),
        ({"raft-data/lock": ""}, "-d run raftcore", "run"),
        ({"raft.conf": "cluster_name=shell"}, "-d run raftcore", "shell"),
        (WITH_DATA, "-d run raftcore", None),
        ({"data/raft.state": ""}, "-d run raftcore --set data_dir=data", None),
        (WITH_DATA | {"run/raft.conf": "cluster_name=same\ndata_dir=../raft-data"}, "-d run raftcore", "same"),
        (WITH_DATA, "-d run raftcore -c raft.conf", "run"),
        ({"my.conf": "cluster_name=shell", "run/my.conf": "cluster_name=run"}, "-d run raftcore -c my.conf", "shell"),
        ({}, "-d elsewhere raftcore", None),
        ({}, "--chroot jail -d run raftcore", None),
    ],
)
def test_the_file_in_the_rundir_is_read_unless_the_shell_has_a_file_or_data(tmp_path, files, words, name):
    for path, text in ({"run/raft.conf": "cluster_name=run"} | files).items():
        write(tmp_path / path, text)
    done = run([*TWISTD, *words.split(), "--check-config"], tmp_path)
    assert done.returncode == 0, done.stderr
    assert re.findall(r"cluster_name=(\w+)", done.stdout) == ([name] if name else [])
    assert ("raft.conf is ignored" in done.stderr) == bool(files and not name)


def test_a_server_keeps_its_data_in_the_rundir_and_reloads_the_file_there(tmp_path):
    port = configure(tmp_path / "run")
    with started([*TWISTD, "-n", "-d", "run", "raftcore"], tmp_path) as process:
        wait_until(lambda: ask(port, "get nothing") == "OK null", "a leader")
        process.send_signal(signal.SIGHUP)
        wait_until(lambda: f"reloaded from {tmp_path}/run/raft.conf" in (tmp_path / "output").read_text(), "the signal")
    assert [*tmp_path.glob("**/raft.state")] == [tmp_path / "run/raft-data/raft.state"]


# -- where the code lies

BANK = """
import os, txraft
print("imported", __file__)
try:
    import optional
except ImportError:
    pass
with open(os.path.join(os.path.dirname(__file__), "factor.txt")) as file:
    FACTOR = int(file.read())

class Bank(txraft.Machine):
    total: int = 0

    @txraft.command
    def add(self, amount: int) -> int:
        self.total += amount * FACTOR
        return self.total
"""
PLUGIN = "from bank import Bank\nfrom txraft.typed.plugin import TypedPlugin\nplugin = TypedPlugin(Bank)"


def install(directory):
    write(directory / "bank.py", BANK)
    write(directory / "factor.txt", "1")
    write(directory / "twisted/plugins/bank_plugin.py", PLUGIN)


@pytest.mark.parametrize("machine", ["bank:Bank", "bank"])
@pytest.mark.parametrize("places", [["bank"], ["run", "bank"], [".", "run", "bank"]], ids=lambda places: places[0])
def test_the_current_directory_comes_before_the_rundir_and_that_before_the_files(tmp_path, machine, places):
    configure(tmp_path / "bank", f"state_machine={machine}", "client_port")
    for place in places:
        install(tmp_path / place)
    for place in places[1:]:
        write(tmp_path / place / "optional.py", "print('imported', __file__)")
    done = run([*TWISTD, "--rundir=run", "raftcore", "--config=bank/raft.conf", "--list-keys"], tmp_path)
    assert done.returncode == 0, done.stderr
    imported = [line for line in done.stdout.splitlines() if line.startswith("imported")]
    assert imported == [f"imported {tmp_path / places[0] / 'bank.py'}"]


@pytest.mark.parametrize(
    "command",
    [
        [*RAFTCTL, "recover", "--members=127.0.0.1", "--config=etc/raft.conf"],
        [*RAFTCTL, "restore", "backup", "--config=etc/raft.conf"],
        [*TWISTD, "raftcore", "--check-config", "--config=etc/embedded.conf"],
    ],
    ids=["recover", "restore", "data directory"],
)
def test_the_tools_of_root_import_nothing_from_beside_the_file(tmp_path, command):
    install(tmp_path / "etc")
    for name in ("raft.conf", "embedded.conf"):
        write(tmp_path / "etc" / name, "state_machine=bank:Bank")
    done = run(command, tmp_path)
    assert (done.stdout, "run this command in its directory" in done.stderr) == ("", True)


def test_a_server_keeps_its_data_and_its_old_code_wherever_it_starts(tmp_path):
    home = tmp_path / "etc"
    port = configure(home, "state_machine=bank:Bank", "client_port")
    install(home)
    add = f"import bank, txraft.client as c; print(c.connect(bank.Bank, '127.0.0.1:{port}').add(5))"

    def add_and_crash(directory, *options):
        with started([*TWISTD, "-n", "--pidfile=", *options, "raftcore", "-c", str(home / "raft.conf")], directory):
            total = run([sys.executable, "-c", add], home).stdout.split()[-1]
        manifest, _ = archives.read(str(max(home.glob("raft-data/**/*.zip"))))
        return total, manifest.dependencies

    _, hashes = add_and_crash(home)
    assert add_and_crash(tmp_path) == ("10", hashes)
    write(home / "factor.txt", "100")
    assert add_and_crash(tmp_path, "--rundir=/")[0] == "510"

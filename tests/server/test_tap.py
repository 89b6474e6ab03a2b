"""`twistd raftcore`: its options, and the start and end of the process."""

from __future__ import annotations

import contextlib
import io
import os
import pathlib
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator

import google_crc32c
import pytest
from twisted.application.service import IService
from twisted.internet import reactor
from twisted.python import usage
from twisted.trial.unittest import SynchronousTestCase

from tests.support.processes import RAFTCTL, ROOT, TWISTD, ask, free_ports, run, started, terminate, wait_until
from txraft.kv.plugin import KeyValuePlugin
from txraft.server import assembly, late_addresses
from txraft.server.embedded.embedding import RaftService
from txraft.server.tap import Options, makeService
from txraft.storage.files import closing_handle
from txraft.storage.stopped import ReadOnlyFiles
from txraft.storage.writer import MAX_WAIT_S


class OptionsTests(SynchronousTestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = pathlib.Path(directory.name)
        self.config = self.directory / "raft.conf"
        self.config.write_text("servers=127.0.0.1\n")

    def ended(self, *arguments: str) -> tuple[object, str]:
        """Return the exit status or message, and the output."""
        printed = io.StringIO()
        with pytest.raises(SystemExit) as caught, contextlib.redirect_stdout(printed):
            Options().parseOptions(arguments)
        return caught.value.code, printed.getvalue()

    def test_check_config_describes_a_valid_configuration(self) -> None:
        code, printed = self.ended("--config", str(self.config), "--check-config")
        self.assertEqual(code, 0)
        self.assertEqual(
            printed,
            f"ok: {self.config}: server 127.0.0.1:29922, initial members 127.0.0.1:29922, state machine kv, "
            f"data in {self.directory}/raft-data\nservers=127.0.0.1:29922  # {self.config}:1\n",
        )

    def test_a_file_in_the_rundir_never_makes_a_server_leave_its_data_behind(self) -> None:
        def found() -> str | None:
            options = Options()
            options.parent = {"rundir": str(self.directory)}
            with contextlib.chdir(shell), contextlib.redirect_stderr(io.StringIO()), pytest.raises(SystemExit):
                options.parseOptions(["--list-state-machines"])
            return options["config"]

        shell = self.directory / "shell"
        (shell / "raft-data").mkdir(parents=True)
        self.assertEqual(found(), str(self.config))
        (shell / "raft-data" / "raft.state").touch()
        self.assertIsNone(found())

    def test_check_config_of_a_server_with_data_names_no_first_members(self) -> None:
        """A member ignores `servers`. Without that line, it doesn't wait to be added either."""
        (self.directory / "raft-data").mkdir()
        (self.directory / "raft-data" / "raft.state").touch()
        for servers in ("servers=127.0.0.1\n", ""):
            self.config.write_text(servers)
            _, printed = self.ended("--config", str(self.config), "--check-config")
            self.assertIn("server 127.0.0.1:29922, members as in its data, state machine kv", printed)

    def test_a_forgotten_option_is_named(self) -> None:
        with pytest.raises(usage.UsageError, match="is unexpected; use --config"):
            Options().parseOptions(["raft.conf"])

    def test_a_start_gives_up_on_a_reader_of_its_data_when_the_time_to_wait_is_over(self) -> None:
        self.patch(late_addresses, "WAIT_S", 0)
        self.patch(os, "environ", {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"})
        (lock := self.directory / "raft-data" / "lock").parent.mkdir()
        lock.touch()
        (options := Options()).parseOptions(["--config", str(self.config)])
        giving_up = pytest.raises(SystemExit, match="is reading this data; quit that command")
        with closing_handle(files := ReadOnlyFiles(), files.lock(str(lock))), giving_up:
            makeService(options)

    def test_check_config_warns_about_checksums_in_python(self) -> None:
        self.patch(google_crc32c, "implementation", "python")
        code, printed = self.ended("--config", str(self.config), "--check-config")
        self.assertEqual(code, 0)
        self.assertRegex(printed, "warning: google-crc32c lacks its C extension.*pip install")

    def test_check_config_warns_about_fsync_no(self) -> None:
        unsafe = ["--set", "fsync=no", "--set", "accept_data_loss=yes"]
        _, printed = self.ended("--config", str(self.config), "--check-config", *unsafe)
        self.assertIn("UNSAFE: fsync=no", printed)

    def test_each_error_is_one_line(self) -> None:
        self.config.write_text("servers=127.0.0.1\nrpc_prt=1\nfsync=maybe\n")
        code, _ = self.ended("--config", str(self.config))
        self.assertEqual(
            code,
            f"{self.config}:2: unknown key rpc_prt; did you mean rpc_port?\n"
            f"{self.config}:3: fsync=maybe is not valid; use yes or no",
        )

    def test_an_error_for_an_unknown_state_machine_shows_line_and_installed_ones(self) -> None:
        self.config.write_text("\nstate_machine=kw\n")
        code, _ = self.ended("--config", str(self.config))
        self.assertEqual(
            code,
            f"{self.config}:2: state_machine=kw is not installed; use coordinator, kv, or module:Class "
            "for your own class",
        )

    def test_an_error_for_a_key_of_the_state_machine_shows_its_line(self) -> None:
        self.config.write_text("servers=127.0.0.1\nkv_prt=1\n")
        code, _ = self.ended("--config", str(self.config), "--check-config")
        self.assertIn(f"{self.config}:2: ", str(code))
        self.assertIn("kv_port", str(code))

    def test_an_error_for_a_limit_of_the_state_machine_shows_its_line(self) -> None:
        self.config.write_text("servers=127.0.0.1\n\nkv_max_value_bytes=1 MiB\n")
        code, _ = self.ended("--config", str(self.config), "--check-config")
        self.assertIn(f"{self.config}:3: kv_max_value_bytes=1048576 and ", str(code))
        self.config.write_text("servers=127.0.0.1\nmax_command_bytes=100 KiB\n")
        code, _ = self.ended("--config", str(self.config), "--check-config")
        self.assertIn(f"{self.config}:2: kv_max_value_bytes=524288 and ", str(code))

    def test_check_config_refuses_two_equal_ports_also_for_clients(self) -> None:
        self.config.write_text("servers=127.0.0.1\nkv_port=29922\n")
        code, _ = self.ended("--config", str(self.config), "--check-config")
        self.assertEqual(
            code,
            f"{self.config}:2: kv_port=29922 and rpc_port=29922 are the same port on the same address; change one of "
            "them",
        )
        code, _ = self.ended("--config", str(self.config), "--check-config", "--set", "kv_interface=127.0.0.2")
        self.assertEqual(code, 0)

    def test_timeouts_that_are_too_close_together_are_named(self) -> None:
        for line, step in (("min_election_timeout=299", 20), ("heartbeat_rate=149", 38)):
            self.config.write_text(f"servers=127.0.0.1\n{line}\n")
            code, _ = self.ended("--config", str(self.config), "--check-config")
            self.assertRegex(str(code), rf"^{self.config}:2: min_election_timeout=\d+ must be at least {step} ms more ")
            self.assertIn(line, str(code))
            self.assertNotIn("ticks", str(code))

    def test_check_config_refuses_a_file_as_data_directory(self) -> None:
        (self.directory / "file").touch()
        for path in ("file", "file/below"):
            self.config.write_text(f"servers=127.0.0.1\ndata_dir={path}\n")
            code, _ = self.ended("--config", str(self.config), "--check-config")
            self.assertIn(f"{self.config}:2: data_dir={self.directory}/{path} can't be a directory", str(code))

    def test_state_machines_are_listed_without_a_configuration(self) -> None:
        code, printed = self.ended("--list-state-machines")
        self.assertEqual(code, 0)
        self.assertRegex(printed, r"(?m)^kv +\w")

    def test_version_shows_the_version_of_txraft(self) -> None:
        code, printed = self.ended("--version")
        self.assertEqual(code, 0)
        self.assertTrue(printed.startswith("txraft 0."))

    def test_an_admin_port_for_other_machines_needs_a_token(self) -> None:
        arguments = ["--config", str(self.config), "--check-config", "--set", "http_bind_ip=0.0.0.0"]
        arguments += ["--set", "accept_no_tls=yes"]
        code, _ = self.ended(*arguments)
        self.assertEqual(
            code,
            "--set http_bind_ip: http_bind_ip=0.0.0.0 lets other hosts connect, so it needs admin_token_file, or "
            "tls_dir without accept_no_tls",
        )
        token = self.directory / "token"
        self.config.write_text("servers=127.0.0.1\nadmin_token_file=token\n")
        code, _ = self.ended(*arguments)
        self.assertIn(f"{self.config}:2: admin_token_file: {token} cannot be read: No such file", str(code))
        token.write_text("0123456789abcdef")
        token.chmod(0o644)
        self.assertIn("chmod 640", str(self.ended(*arguments)[0]))
        token.chmod(0o600)
        self.assertEqual(self.ended(*arguments)[0], 0)

    def test_ports_for_other_machines_need_encryption(self) -> None:
        token = self.directory / "token"
        token.write_text("0123456789abcdef")
        token.chmod(0o600)
        for line, key, address in (
            ("rpc_bind_ip=0.0.0.0", "rpc_bind_ip", "0.0.0.0:29922"),
            ("interface=10.9.8.7\nserver_id=127.0.0.1:29922", "interface", "10.9.8.7:29922"),
            ("http_bind_ip=::\nadmin_token_file=token", "http_bind_ip", "[::]:29998"),
            ("kv_interface=10.9.8.7", "kv_interface", "10.9.8.7:8877"),
        ):
            self.config.write_text(f"servers=127.0.0.1\n{line}\n")
            code, _ = self.ended("--config", str(self.config), "--check-config")
            expected = f"{self.config}:2: {key}: other hosts can connect to {address} without encryption. Make"
            self.assertIn(expected, str(code))
            self.assertIn("`raftctl certs`", str(code))
            code, _ = self.ended("--config", str(self.config), "--check-config", "--set", "accept_no_tls=yes")
            self.assertEqual(code, 0)

    def test_a_server_with_data_refuses_ports_without_encryption_too(self) -> None:
        (self.directory / "raft.state").touch()
        self.config.write_text("data_dir=.\nrpc_bind_ip=0.0.0.0\n")
        code, _ = self.ended("--config", str(self.config), "--check-config")
        self.assertIn("rpc_bind_ip: other hosts can connect to 0.0.0.0:29922 without encryption.", str(code))

    def test_an_empty_file_is_refused(self) -> None:
        self.config.write_text("# nothing\n")
        self.assertIn("this file has no settings", str(self.ended("--config", str(self.config))[0]))

    def test_without_an_option_the_file_in_the_current_directory_or_none_is_read(self) -> None:
        with contextlib.chdir(self.directory):
            self.assertIn("ok: raft.conf: ", self.ended("--check-config")[1])
            self.config.unlink()
            _, printed = self.ended("--check-config")
        self.assertIn("no configuration file: server 127.0.0.1:29922, initial members 127.0.0.1:29922,", printed)

    def test_making_the_service_has_no_side_effects(self) -> None:
        """`twistd` may fork afterwards. Threads would be lost, and open files shared."""
        options = Options()
        options.parseOptions(["--config", str(self.config)])
        before = (threading.active_count(), len(reactor.getDelayedCalls()), len(reactor.getReaders()), open_files())
        service = makeService(options)
        after = (threading.active_count(), len(reactor.getDelayedCalls()), len(reactor.getReaders()), open_files())
        self.assertTrue(IService.providedBy(service))
        self.assertEqual(before, after)
        self.assertEqual(sorted(os.listdir(self.directory)), ["raft.conf"])

    def test_twistd_waits_for_a_quick_disk_but_a_server_in_another_program_does_not(self) -> None:
        class MadeWriter(Exception):
            """Ends the start, and tells how long the log's writer may block the reactor."""

        def make_writer(reactor: object, max_wait_s: float = 0.0) -> None:
            raise MadeWriter(max_wait_s)

        self.patch(assembly, "WriterThread", make_writer)
        options = Options()
        options.parseOptions(["--config", str(self.config)])
        self.assertEqual(self.assertRaises(MadeWriter, makeService, options).args, (MAX_WAIT_S,))
        embedded = RaftService(self.config, KeyValuePlugin())
        self.assertEqual(self.assertRaises(MadeWriter, embedded.startService).args, (0.0,))


def open_files() -> int:
    return len(os.listdir("/dev/fd"))


class Server:
    """A server in its own directory, with the shipped raft.conf."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.directory = directory
        self.rpc_port, self.kv_port, self.http_port = free_ports(3)
        self.data = directory / "raft-data"
        (directory / "raft.conf").write_bytes((ROOT / "raft.conf").read_bytes())

    def command(self, *settings: str, daemon: bool = False) -> list[str]:
        ports = (f"rpc_port={self.rpc_port}", f"kv_port={self.kv_port}", f"http_server_port={self.http_port}")
        overrides = [word for setting in (*ports, *settings) for word in ("--set", setting)]
        mode = ["--pidfile=pid", "--logfile=log"] if daemon else ["-n", "--pidfile="]
        return [*TWISTD, *mode, "raftcore", "--config", "raft.conf", *overrides]

    def started(self, *settings: str) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
        return started(self.command(*settings), self.directory)

    def problem(self, *settings: str) -> str:
        """Start a server that can't start. Return the line of its log that says why."""
        result = run(self.command(*settings), self.directory)
        said = [line for line in result.stdout.splitlines() if "cannot start" in line]
        assert (result.returncode, len(said)) == (1, 1), result.stdout
        assert "Traceback" not in result.stdout + result.stderr
        return said[0]

    def wait_for_leader(self) -> None:
        wait_until(lambda: ask(self.kv_port, "get nothing") == "OK null", "a leader")


@pytest.fixture
def server(tmp_path: pathlib.Path) -> Server:
    return Server(tmp_path)


@contextlib.contextmanager
def occupied(port: int) -> Iterator[None]:
    with socket.create_server(("127.0.0.1", port)):
        yield


@pytest.mark.full
@pytest.mark.process
def test_sigterm_loses_no_acknowledged_write(server: Server) -> None:
    """T13"""
    with server.started() as process:
        server.wait_for_leader()
        assert ask(server.kv_port, "set fruit apple") == "OK null"
        assert terminate(process) == -15
    with server.started():
        server.wait_for_leader()
        assert ask(server.kv_port, "get fruit") == "OK apple"


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("port", ["rpc_port", "kv_port", "http_server_port"])
def test_a_port_in_use_is_one_line_and_creates_nothing(server: Server, port: str) -> None:
    number = server.http_port if port == "http_server_port" else getattr(server, port)
    with occupied(number):
        error = server.problem()
    assert error.endswith(
        f"cannot start: --set {port}: Couldn't listen on 127.0.0.1:{number}: [Errno 98] Address already in use."
    )
    assert not server.data.exists()


OPEN_PLUGIN = """
from twisted.application.strports import service
from twisted.internet.protocol import Factory, Protocol
from zope.interface import implementer

from txraft.interfaces import IStateMachinePlugin
from txraft.kv.store.machine import KeyValueMachine

@implementer(IStateMachinePlugin)
class Plugin:
    name = description = "open"

    def build(self, options):
        return KeyValueMachine()

    def service(self, node, machine, options):
        return service(f"tcp:{options['open_port']}:interface=0.0.0.0", Factory.forProtocol(Protocol))

plugin = Plugin()
"""


@pytest.mark.full
@pytest.mark.process
def test_check_config_finds_a_plugins_tcp_server_for_other_machines(server: Server) -> None:
    source = OPEN_PLUGIN.replace("strports import service", "internet import TCPServer")
    source = source.replace("""service(f"tcp:{options['open_port']}:interface=0.0.0.0",""", "TCPServer(8901,")
    (server.directory / "open_plugin.py").write_text(source)
    (server.directory / "raft.conf").write_text("servers=127.0.0.1\nstate_machine=open_plugin:plugin\n")
    done = run([*TWISTD, "raftcore", "--config", "raft.conf", "--check-config"], server.directory)
    assert done.returncode == 1 and "state_machine: other hosts can connect to 0.0.0.0:8901" in done.stderr


@pytest.mark.full
@pytest.mark.process
def test_a_port_that_a_plugin_opens_for_other_machines_needs_encryption(server: Server) -> None:
    """The plugin has declared no address, so nothing can be said before the port is open."""
    (server.directory / "open_plugin.py").write_text(OPEN_PLUGIN)
    path, port = server.directory / "raft.conf", server.kv_port
    lines = [f"servers=127.0.0.1:{server.rpc_port}", f"rpc_port={server.rpc_port}", "http_server_port=off"]
    path.write_text("\n".join([*lines, "state_machine=open_plugin:plugin", f"open_port={port}", ""]))
    command = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"]
    refused = run(command, server.directory)
    expected = f"state_machine: other hosts can connect to 0.0.0.0:{port} without encryption. Make certificates"
    assert (refused.returncode, expected in refused.stdout) == (1, True), refused.stdout
    with started([*command, "--set", "accept_no_tls=yes"], server.directory):
        wait_until(lambda: is_open(port), "the port is open")


@pytest.mark.full
@pytest.mark.process
def test_a_value_that_a_plugin_cannot_parse_is_reported_with_the_line_of_the_plugin(tmp_path: pathlib.Path) -> None:
    source = "from txraft.frontend import Plugin\nclass Till(Plugin):\n    name, description = 'till', 'Sells.'\n"
    source += "    def build(self, options):\n        int(options['till_limit'])\nplugin = Till()\n"
    (tmp_path / "till.py").write_text(source)
    (tmp_path / "raft.conf").write_text("state_machine=till:plugin\ntill_limit=5k\n")
    refused = run([*TWISTD, "raftcore", "--config", "raft.conf", "--check-config"], tmp_path)
    assert refused.returncode == 1
    assert refused.stderr.endswith(f"'5k' (ValueError at {tmp_path / 'till.py'}:5)\n")


def is_open(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=10).close()
    except OSError:
        return False
    return True


@pytest.mark.full
@pytest.mark.process
def test_an_impossible_data_directory_is_one_line(server: Server) -> None:
    with (server.directory / "raft.conf").open("a") as file:
        file.write("data_dir=/proc/nothing")
    line = len((server.directory / "raft.conf").read_text().splitlines())
    error = server.problem()
    assert f"cannot start: raft.conf:{line}: " in error
    assert "/proc/nothing" in error


@pytest.mark.full
@pytest.mark.process
def test_a_second_server_with_the_same_data_directory_does_not_start(server: Server) -> None:
    """T13"""
    with server.started():
        server.wait_for_leader()
        first_kv_port = server.kv_port
        server.rpc_port, server.kv_port, server.http_port = free_ports(3)
        error = server.problem()
        assert str(server.data) in error
        assert ask(first_kv_port, "get nothing") == "OK null"


@pytest.mark.full
@pytest.mark.process
def test_a_damaged_state_file_is_one_line_with_its_path(server: Server) -> None:
    with server.started() as process:
        server.wait_for_leader()
        terminate(process)
    path = server.data / "raft.state"
    path.write_bytes(path.read_bytes()[:-1] + b"\xff")
    error = server.problem()
    assert str(path) in error


@pytest.mark.full
@pytest.mark.process
def test_an_invalid_configuration_is_one_line_and_creates_nothing(server: Server) -> None:
    result = run(server.command("heartbeat_rate=1000"), server.directory)
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr == (
        "--set heartbeat_rate: heartbeat_rate=1000 must be less than min_election_timeout=150, "
        "or followers campaign against a healthy leader\n"
    )
    assert sorted(os.listdir(server.directory)) == ["raft.conf"]


@pytest.mark.full
@pytest.mark.process
def test_a_server_that_fails_logs_why_and_ends_with_status_1(server: Server, tmp_path: pathlib.Path) -> None:
    """T03"""
    (tmp_path / "poisoned.py").write_text(
        "from txraft_counter.machine import Counter, CounterPlugin\n"
        "class Poisoned(Counter):\n"
        "    def add(self, amount):\n"
        "        raise RuntimeError('no more')\n"
        "CounterPlugin.build = lambda self, options: Poisoned()\n"
        "plugin = CounterPlugin()\n"
    )
    port = server.kv_port
    command = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf", "--set", f"rpc_port={server.rpc_port}"]
    command += ["--set", "state_machine=poisoned:plugin", "--set", f"counter_port={port}"]
    command += ["--set", "http_server_port=off"]
    with started(command, tmp_path, ROOT / "examples" / "counter", tmp_path) as process:
        wait_until(lambda: ask(port, "?") == "0", "a leader")
        assert not ask(port, "1").isdigit()
        assert process.wait(30) == 1
    said = [line for line in (tmp_path / "output").read_text().splitlines() if "this server has failed" in line]
    assert len(said) == 1
    assert "raised RuntimeError at entry " in said[0]


@pytest.mark.full
@pytest.mark.process
def test_the_first_command_works_as_soon_as_the_port_is_open(server: Server) -> None:
    with server.started("min_election_timeout=900", "max_election_timeout=1000"):
        answers: list[str] = []
        wait_until(lambda: answers.append(ask(server.kv_port, "set fruit apple")) or answers[-1], "the port")
        assert answers[-1] == "OK null"


@pytest.mark.full
@pytest.mark.process
def test_a_running_server_is_named_when_its_log_is_to_be_read(server: Server) -> None:
    with server.started() as process:
        server.wait_for_leader()
        result = run([*RAFTCTL, "log", "raft-data"], server.directory)
    assert result.returncode == 1
    assert f"in use by another process, pid {process.pid}; stop that server first, or ask it" in result.stderr


@pytest.mark.full
@pytest.mark.process
def test_a_daemon_serves_clients(server: Server) -> None:
    result = run(server.command(daemon=True), server.directory)
    assert result.returncode == 0, result.stderr
    pid = int((server.directory / "pid").read_text())
    try:
        server.wait_for_leader()
        assert ask(server.kv_port, "set fruit apple") == "OK null"
    finally:
        os.kill(pid, 15)
    wait_until(lambda: not (server.directory / "pid").exists(), "the end of the daemon")


@pytest.mark.full
@pytest.mark.process
def test_a_daemon_that_cannot_start_prints_why_and_leaves_no_pid_file(server: Server) -> None:
    with occupied(server.rpc_port):
        result = run(server.command(daemon=True), server.directory)
    assert result.returncode == 1
    [line] = result.stderr.splitlines()
    assert line.startswith("cannot start: ") and line.endswith("Address already in use.")
    # The daemon first tells its parent, then removes the file.
    wait_until(lambda: not (server.directory / "pid").exists(), "the end of the pid file")

"""The manhole of real servers, by telnet and with real ssh clients."""

from __future__ import annotations

import contextlib
import pathlib
import re
import shutil
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from tests.support.manhole import seen
from tests.support.processes import (
    DEADLINE_S,
    TWISTD,
    ask,
    environment,
    free_ports,
    run,
    started,
    terminate,
    wait_until,
)
from tests.support.telnet import TelnetClient
from txraft.admin.manhole.passwords import write_password
from txraft.admin.manhole.ssh import make_host_key, read_host_key

pytestmark = [pytest.mark.process, pytest.mark.full]

USER, PASSWORD = "alice", "correct horse battery"


class Server:
    """A server in its own directory. It starts a cluster if `is_first`, and otherwise waits to be added."""

    def __init__(self, directory: pathlib.Path, is_first: bool, *settings: str) -> None:
        self.directory = directory
        directory.mkdir()
        self.rpc_port, self.kv_port, self.telnet_port, self.ssh_port = free_ports(4)
        self.server_id = f"127.0.0.1:{self.rpc_port}"
        lines = [f"rpc_port={self.rpc_port}", f"kv_port={self.kv_port}", "http_server_port=off", *settings]
        lines += ["servers=127.0.0.1"] * is_first
        (directory / "raft.conf").write_text("\n".join(lines))

    @contextlib.contextmanager
    def running(self) -> Iterator[subprocess.Popen[bytes]]:
        command = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"]
        with started(command, self.directory) as process:
            wait_until(lambda: ask(self.kv_port, "get nothing"), "the client port")
            yield process

    @property
    def output(self) -> str:
        return (self.directory / "output").read_text()

    def wait_for_leader(self) -> None:
        wait_until(lambda: ask(self.kv_port, "get nothing") == "OK null", "a leader")


def test_a_telnet_session_changes_the_cluster(tmp_path: pathlib.Path) -> None:
    first, second = Server(tmp_path / "first", True), Server(tmp_path / "second", False)
    with (first.directory / "raft.conf").open("a") as file:
        file.write(f"\nmanhole_port={first.telnet_port}\nmanhole_password_file=passwords")
    write_password(str(first.directory / "passwords"), USER, PASSWORD.encode())
    with first.running() as process, second.running():
        first.wait_for_leader()
        client = TelnetClient(first.telnet_port)
        client.expect("user: ")
        client.send(USER)
        client.expect("password: ")
        client.send("not the password")
        client.expect("Wrong user or password.")
        client.expect("user: ")
        client.send(USER)
        assert client.expect("password: ").startswith(USER), "the server echoes the user"
        client.send(PASSWORD)
        assert PASSWORD not in client.expect("txraft> ")
        client.send("members()")
        assert f"{first.server_id}  leader" in client.expect("txraft> ")
        client.send(f'add_server("{second.server_id}")')
        client.expect("#1 started. The result will appear here.")
        client.expect("#1 is done:")
        assert re.search(rf"{second.server_id} +voter", client.expect("txraft> "))
        client.send("why")
        assert client.expect("txraft> ").startswith("why\n")
        client.send("__import__('os').system('true')")
        assert "Nothing was done." in client.expect("txraft> ")
        client.send(f"transfer {second.server_id}")
        client.expect("#2 is done:")
        client.expect("txraft> ")
        client.send(f"transfer {first.server_id}")
        client.expect("#3 is done:")
        assert f"through {first.server_id} asks for /v1/transfer" in second.output
        client.send("quit")
        client.expect_end()
        client.close()
        assert ask(second.kv_port, "set fruit apple") == "OK null"

        open_client = TelnetClient(first.telnet_port)
        open_client.expect("user: ")
        assert terminate(process) == -15, "an open connection doesn't delay the stop"
        open_client.close()
    said = first.output
    assert "manhole: alice has logged in by telnet from 127.0.0.1:" in said
    assert f"add_server('{second.server_id}') by alice ended: ok" in said
    assert "not the password" not in said and PASSWORD not in said
    assert "Traceback" not in said and "Unhandled" not in said


@pytest.mark.skipif(shutil.which("ssh") is None, reason="ssh is not installed")
class TestSsh:
    @pytest.fixture
    def server(self, tmp_path: pathlib.Path) -> Server:
        server = Server(tmp_path / "first", True)
        for name in ("alice", "mallory"):
            made = run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", name, "-f", name], server.directory)
            assert made.returncode == 0, made
        shutil.copy(server.directory / "alice.pub", server.directory / "keys")
        (server.directory / "keys").chmod(0o600)
        return server

    @contextlib.contextmanager
    def running(self, server: Server, *settings: str) -> Iterator[None]:
        lines = [f"manhole_ssh_port={server.ssh_port}", "manhole_authorized_keys=keys", *settings]
        with (server.directory / "raft.conf").open("a") as file:
            file.write("\n" + "\n".join(lines))
        with server.running():
            server.wait_for_leader()
            yield

    def ssh(
        self, server: Server, *words: str, key: str = "alice", text: str = "", options: tuple[str, ...] = ()
    ) -> subprocess.CompletedProcess[str]:
        settings = (
            "BatchMode=yes",
            "IdentitiesOnly=yes",
            "StrictHostKeyChecking=accept-new",
            "UserKnownHostsFile=known",
        )
        command = ["ssh", "-F", "none", "-p", str(server.ssh_port), "-i", key]
        command += [word for setting in settings for word in ("-o", setting)]
        result = subprocess.run(
            [*command, *options, "operator@127.0.0.1", *words],
            cwd=server.directory,
            env=environment(),
            input=text.encode(),
            capture_output=True,
            timeout=DEADLINE_S,
            check=False,
        )
        # text=True would translate newlines.
        shown, said = result.stdout.decode(), result.stderr.decode()
        return subprocess.CompletedProcess(result.args, result.returncode, shown, said)

    def test_commands_by_ssh_return_an_exit_status(self, server: Server, tmp_path: pathlib.Path) -> None:
        second = Server(tmp_path / "second", False)
        with self.running(server), second.running():
            members = self.ssh(server, "members")
            assert members.returncode == 0, members
            assert f"{server.server_id}  leader" in members.stdout
            added = self.ssh(server, "add_server", second.server_id)
            assert (added.returncode, added.stderr) == (0, ""), added
            assert re.search(rf"{second.server_id} +voter", added.stdout)
            refused = self.ssh(server, "remove_server", "no/server")
            assert refused.returncode == 1 and "Nothing was done." in refused.stdout
            script = self.ssh(server, options=("-T",), text="why\nlog 1 2\n")
            assert script.returncode == 0 and "Entries 1 to" in script.stdout, script
            key = server.directory / "raft-data" / "manhole.key"
            assert stat.S_IMODE(key.stat().st_mode) == 0o600
        said = server.output
        assert "manhole: alice has logged in by ssh from 127.0.0.1:" in said
        assert f"manhole: add_server('{second.server_id}') by alice ended: ok" in said
        assert "Traceback" not in said and "Unhandled" not in said
        with server.running():
            again = self.ssh(server, "status", options=("-o", "StrictHostKeyChecking=yes"))
            assert again.returncode == 0, f"a restart must keep the host key: {again}"

    def test_users_may_have_other_types_of_keys_than_the_server(self, server: Server) -> None:
        for kind in ("rsa", "ecdsa"):
            run(["ssh-keygen", "-q", "-t", kind, "-N", "", "-C", kind, "-f", kind], server.directory)
            with (server.directory / "keys").open("a") as keys:
                keys.write((server.directory / f"{kind}.pub").read_text())
        with self.running(server):
            for kind in ("rsa", "ecdsa"):
                result = self.ssh(server, "why", key=kind)
                assert result.returncode == 0, result

    def test_a_terminal_by_ssh(self, server: Server) -> None:
        with self.running(server):
            result = self.ssh(server, options=("-tt",), text="members\rquit\r")
            assert result.returncode == 0, result
            shown = seen(result.stdout.encode())
            assert "txraft> members\n" in shown and f"{server.server_id}  leader" in shown
            without_quit = self.ssh(server, options=("-tt",), text="members\r")
            assert without_quit.returncode == 0 and f"{server.server_id}  leader" in without_quit.stdout, without_quit
            one = self.ssh(server, "why", options=("-tt",))
            assert one.stdout.startswith("Healthy: nothing is pending.\r\n"), one

    def test_python_by_ssh_needs_a_terminal(self, server: Server) -> None:
        with self.running(server, "manhole_mode=python"):
            result = self.ssh(server, options=("-tt",), text="node.raft.role.name * 2\rmembers()\rquit()\r")
            shown = seen(result.stdout.encode())
            assert "'leaderleader'" in shown and f"{server.server_id}  leader" in shown, result
            assert self.ssh(server, "node.raft").returncode == 1, "without a terminal, only commands run"

    @pytest.mark.parametrize("client", ["ssh", "telnet"])
    def test_tmux_shows_the_line_that_runs(self, server: Server, client: str) -> None:
        if not (shutil.which("tmux") and shutil.which(client)):
            pytest.skip(f"tmux or {client} is not installed")
        write_password(str(server.directory / "passwords"), USER, PASSWORD.encode())
        ssh_options = "-F none -i alice -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile=known"
        commands = {
            "ssh": f"ssh {ssh_options} -p {server.ssh_port} 127.0.0.1",
            "telnet": f"telnet 127.0.0.1 {server.telnet_port}",
        }

        def tmux(*words: str) -> str:
            return run(["tmux", "-u", "-f", "/dev/null", "-S", "tmux", *words], server.directory).stdout

        def expect(end: str) -> None:
            wait_until(lambda: tmux("capture-pane", "-pJ", "-S-").rstrip().endswith(end), repr(end))

        settings = f"manhole_port={server.telnet_port}", "manhole_password_file=passwords", "manhole_mode=python"
        with self.running(server, *settings), contextlib.ExitStack() as stack:
            tmux("new-session", "-d", "-x", "30", "-y", "20", commands[client])
            stack.callback(tmux, "kill-server")
            if client == "telnet":
                expect("user:")
                tmux("send-keys", USER, "Enter", PASSWORD, "Enter")
            expect("quit.\n>>>")
            tmux("send-keys", "a" * 70, *["Left"] * 45, "BSpace", "DC", "b", "Home", "'", "End", "'")
            line = f"'{'a' * 24}b{'a' * 44}'"
            expect(f"quit.\n>>> {line}")
            tmux("send-keys", "Enter", "Up", "Up", "Down", "Up", "Left", "c")
            expect(f"quit.\n>>> {line}\n{line}\n>>> {line[:-1]}c'")
            tmux("send-keys", "C-u", "if False:", "Enter", "Tab", "print(1)", "Enter", "Enter", "2")
            expect("print(1)\n... \n>>> 2")

    def test_unknown_keys_forwarding_and_subsystems_are_refused(self, server: Server) -> None:
        with self.running(server):
            stranger = self.ssh(server, "members", key="mallory")
            assert (stranger.returncode, stranger.stdout) == (255, "")
            assert "Permission denied (publickey)" in stranger.stderr
            forwarded = self.ssh(server, options=("-N", "-W", f"127.0.0.1:{server.kv_port}"))
            assert forwarded.returncode != 0 and "unknown channel" in forwarded.stderr, forwarded
            assert self.ssh(server, "sftp", options=("-s",)).returncode != 0
        assert "manhole: a key from 127.0.0.1:" in server.output


def test_the_client_of_conch_works(tmp_path: pathlib.Path) -> None:
    server = Server(tmp_path / "first", True)
    identity = make_host_key(str(server.directory / "identity"))
    for name in ("keys", "identity.pub"):
        (server.directory / name).write_bytes(identity.public().toString("openssh", comment=b"carol"))
    with (server.directory / "raft.conf").open("a") as file:
        file.write(f"\nmanhole_ssh_port={server.ssh_port}\nmanhole_authorized_keys=keys")
    run_conch = "import sys; from twisted.conch.scripts.conch import run; run()"
    command = [
        sys.executable,
        "-c",
        run_conch,
        "--noagent",
        "-l",
        "operator",
        "-p",
        str(server.ssh_port),
        "-i",
        "identity",
    ]
    with server.running():
        server.wait_for_leader()
        host_key = read_host_key(str(server.directory / "raft-data" / "manhole.key"))
        assert host_key is not None
        (server.directory / "known").write_bytes(b"127.0.0.1 " + host_key.public().toString("openssh"))
        command += ["--known-hosts", "known", "127.0.0.1", "members"]
        with (
            subprocess.Popen(
                command,
                cwd=server.directory,
                env=environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            ) as client,
            contextlib.ExitStack() as stack,
        ):
            limit = threading.Timer(DEADLINE_S, client.kill)
            limit.start()
            stack.callback(limit.cancel)
            assert client.stdin is not None and client.stdout is not None
            shown = [client.stdout.readline() for _ in range(2)]
            # This client shows nothing if standard input ends too early, and never exits if it stays open.
            client.stdin.close()
            assert client.wait(DEADLINE_S) == 0
    assert shown[1].startswith(f"{server.server_id}  leader"), shown
    assert "manhole: carol has logged in by ssh" in server.output


@pytest.mark.parametrize("key", ["manhole_port", "manhole_ssh_port"])
def test_a_port_in_use_is_reported_in_one_line(tmp_path: pathlib.Path, key: str) -> None:
    server = Server(tmp_path / "first", True)
    write_password(str(server.directory / "passwords"), USER, PASSWORD.encode())
    public = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f alice"
    (server.directory / "keys").write_text(public)
    settings = ["manhole_password_file=passwords", "manhole_authorized_keys=keys", f"{key}={server.telnet_port}"]
    words = [word for setting in settings for word in ("--set", setting)]
    with socket.create_server(("127.0.0.1", server.telnet_port)):
        result = run([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf", *words], server.directory)
    said = [line for line in result.stdout.splitlines() if "cannot start" in line]
    assert (result.returncode, len(said)) == (1, 1), result
    assert f"cannot start: --set {key}: Couldn't listen on 127.0.0.1:{server.telnet_port}" in said[0]
    assert not (server.directory / "raft-data").exists()

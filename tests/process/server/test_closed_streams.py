"""Programs that start without stdin, stdout or stderr, as with `>&-`, or whose stdout fails."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.processes import ask, free_ports, run, started, terminate, wait_until
from tests.support.systems import needs_linux
from txraft.admin.cli.offline import NOT_HIDDEN
from txraft.config.reading import load_config

pytestmark = [pytest.mark.process, pytest.mark.full, pytest.mark.cold]

ALL = "<&- >&- 2>&-"


@pytest.fixture
def port(tmp_path, shell):
    rpc_port, port, http_port = free_ports(3)
    (tmp_path / "raft.conf").write_text(
        f"servers=127.0.0.1\nrpc_port={rpc_port}\nkv_port={port}\nhttp_server_port={http_port}"
    )
    return port


@needs_linux("/proc")
def test_the_server_and_each_script_work_as_with_dev_null(tmp_path, shell, port):
    def status(line):
        done = run(shell(line), tmp_path)
        assert "Traceback" not in done.stderr
        return done.returncode

    with started(shell(f"twistd -n --pidfile= raftcore {ALL}"), tmp_path) as server:
        wait_until(lambda: ask(port, "set fruit apple").startswith("OK"), "the server leads")
        assert [os.readlink(f"/proc/{server.pid}/fd/{number}") for number in range(3)] == [os.devnull] * 3
        assert status("raftctl backup today >&- 2>&-") == 0
        http_port = load_config(str(tmp_path / "raft.conf")).http_server_port
        assert status(f"reconfigure -s -l 127.0.0.1:{http_port} {ALL}") == 0
        assert terminate(server) == -signal.SIGTERM
    assert status(f"raftctl restore today --data-dir restored {ALL}") == 0
    assert status("log_reader restored <&-") == 0
    assert status("raftctl manhole-password passwords olga <&-") == 2, "the password is empty"
    assert status("raftctl health >&- 2>&-") == 3, "no server answers"


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_a_stdout_that_fails_ends_a_script_with_a_sentence(tmp_path, shell, port):
    def ending(line, unbuffered=""):
        done = run(shell(f"env PYTHONUNBUFFERED={unbuffered} {line} >/dev/full"), tmp_path)
        error = done.stderr.removeprefix(f"{NOT_HIDDEN}\n" if line == "raftctl log" else "")
        assert error.startswith(f"{line.split()[0]}: can't write the output: No space left on device.")
        assert error.count("\n") == 1
        return done.returncode

    with started(shell("twistd -n --pidfile= raftcore"), tmp_path) as server:
        wait_until(lambda: ask(port, "set fruit apple").startswith("OK"), "the server leads")
        assert ending("raftctl members") == 1
        terminate(server)
    assert ending("raftctl health", unbuffered="1") == 3, "no server answers"
    assert ending("raftctl log") == ending("raftctl --help") == 1


def test_a_daemon_keeps_its_reactor(tmp_path, shell, port, stack):
    """twistd puts /dev/null on the numbers 0 to 2, whatever has them."""
    assert run(shell(f"twistd raftcore {ALL}"), tmp_path).returncode == 0
    stack.callback(os.kill, int((tmp_path / "twistd.pid").read_text()), signal.SIGKILL)
    wait_until(lambda: ask(port, "set fruit apple").startswith("OK"), "the server leads")


def test_the_command_of_a_lock_runs_and_can_write(tmp_path, shell, port):
    text = (tmp_path / "raft.conf").read_text()
    (tmp_path / "raft.conf").write_text(text.replace("kv_port", "state_machine=coordinator\nclient_port"))
    with started(shell("twistd -n --pidfile= raftcore"), tmp_path):
        wait_until(lambda: run(shell("raftctl health"), tmp_path).returncode == 0, "the server leads")
        line = f"raftctl lock nightly -- sh -ec 'cat; echo out; echo err >&2; touch done' {ALL}"
        assert run(shell(line), tmp_path).returncode == 0
    assert (tmp_path / "done").exists()

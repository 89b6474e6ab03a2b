"""Signals of operators: SIGHUP, SIGUSR1 and logrotate. See docs/operate.md, "Without systemd"."""

from __future__ import annotations

import os
import pathlib
import shutil
import signal

import pytest

from tests.support.processes import (
    DEADLINE_S,
    RAFTCTL,
    TWISTD,
    ask,
    free_base_port,
    free_ports,
    run,
    started,
    terminate,
    wait_until,
)
from tests.support.readme import Shell, blocks, command
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.process, pytest.mark.full, pytest.mark.cold]

ROTATED = ("/run/txraft.pid", "/var/log/txraft.log", "/etc/txraft/raft.conf")
"""The files in docs/operate.md. The test has them in a directory of its own."""


def write_config(directory: pathlib.Path) -> int:
    """Write the raft.conf of a cluster of one. Return the port for clients."""
    rpc_port, client_port = free_ports(2)
    lines = ["servers=127.0.0.1", f"rpc_port={rpc_port}", f"kv_port={client_port}", "http_server_port=off", ""]
    (directory / "raft.conf").write_text("\n".join(lines))
    return client_port


def test_no_signal_for_logs_ends_a_server_that_logs_to_stdout(tmp_path: pathlib.Path) -> None:
    port, output = write_config(tmp_path), tmp_path / "output"
    with started([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"], tmp_path) as process:
        wait_until(lambda: ask(port, "get nothing") == "OK null", "a leader")
        process.send_signal(signal.SIGUSR1)
        process.send_signal(signal.SIGHUP)
        wait_until(lambda: "reloaded from" in output.read_text(), "the signals")
        assert ask(port, "get nothing") == "OK null"
        assert terminate(process) == -signal.SIGTERM


@needs_linux("/proc")
def test_no_signal_for_logs_ends_a_server_while_it_starts(tmp_path: pathlib.Path) -> None:
    port = write_config(tmp_path)
    with started([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"], tmp_path) as process:
        both = 1 << (signal.SIGHUP - 1) | 1 << (signal.SIGUSR1 - 1)
        wait_until(lambda: signals_of(process.pid, "SigIgn") & both == both, "it imports the server")
        while signals_of(process.pid, "SigCgt") & both != both:
            process.send_signal(signal.SIGHUP)
            process.send_signal(signal.SIGUSR1)
            assert process.poll() is None
        wait_until(lambda: ask(port, "get nothing") == "OK null", "a leader")


@needs_linux("/proc")
def test_the_start_script_keeps_the_server_from_the_first_moment(tmp_path: pathlib.Path, shell: Shell) -> None:
    port = write_config(tmp_path)
    [script] = [each for each in blocks("sh", "operate.md") if "exec twistd" in each]
    for path in ROTATED:
        script = script.replace(path, str(tmp_path / path.rpartition("/")[2]))
    (tmp_path / "start").write_text(script.replace("exec ", "touch ready\nexec "))
    log, hang_up = tmp_path / "txraft.log", 1 << (signal.SIGHUP - 1)
    with started(shell("sh start"), tmp_path) as process:
        wait_until((tmp_path / "ready").exists, "the script")
        while not signals_of(process.pid, "SigCgt") & hang_up:
            process.send_signal(signal.SIGHUP)
            process.send_signal(signal.SIGUSR1)
            assert process.poll() is None
        wait_until(lambda: ask(port, "get nothing") == "OK null", "a leader")
        log.rename(tmp_path / "txraft.log.1")
        process.send_signal(signal.SIGHUP)
        wait_until(lambda: log.exists() and "reopened" in log.read_text(), "the new log")


def signals_of(pid: int, field: str) -> int:
    """Return the set of signals that a process ignores (SigIgn) or handles (SigCgt), as bits."""
    status = pathlib.Path(f"/proc/{pid}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0], 16)


def test_no_signal_for_logs_ends_raftctl_dev(tmp_path: pathlib.Path) -> None:
    port, output = free_base_port(1), tmp_path / "output"
    with started([*RAFTCTL, "dev", "--nodes", "1", "--base-port", str(port)], tmp_path) as process:
        wait_until(lambda: "The cluster is ready" in output.read_text(), "a leader")
        for number in (signal.SIGHUP, signal.SIGUSR1):
            process.send_signal(number)
        assert ask(port, "get nothing") == "OK null"
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 0


@pytest.mark.skipif(shutil.which("logrotate") is None, reason="logrotate is not installed")
def test_the_recipe_for_logrotate_keeps_the_server_and_its_log(tmp_path: pathlib.Path, shell: Shell) -> None:
    port = write_config(tmp_path)
    [recipe] = blocks("logrotate", "operate.md")
    start = command("twistd --pidfile /run/txraft.pid")
    for path in ROTATED:
        own = str(tmp_path / path.rpartition("/")[2])
        assert path in start
        recipe, start = recipe.replace(path, own), start.replace(path, own)
    (tmp_path / "recipe").write_text(recipe)
    log = tmp_path / "txraft.log"
    assert run(shell(start), tmp_path).returncode == 0
    pid = int((tmp_path / "txraft.pid").read_text())
    try:
        wait_until(lambda: ask(port, "get nothing") == "OK null", "a leader")
        for _ in range(2):
            rotated = run(["logrotate", "--force", "--state", "state", "recipe"], tmp_path)
            assert rotated.returncode == 0, rotated.stderr
            wait_until(lambda: "reopened" in log.read_text(), "the new log")
            assert ask(port, "get nothing") == "OK null"
        assert sorted(path.name for path in tmp_path.glob("txraft.log.*")) == ["txraft.log.1", "txraft.log.2.gz"]
    finally:
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: not (tmp_path / "txraft.pid").exists(), "the end of the daemon")
    rotated = run(["logrotate", "--force", "--state", "state", "recipe"], tmp_path)
    assert rotated.returncode == 0, "the server may be stopped"

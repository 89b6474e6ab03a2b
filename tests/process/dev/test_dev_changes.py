"""The class changes between two runs of `raftctl dev`."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import sys
import types

import pytest

from tests.support.deployed import LIMITED, OLD, Load, balance, client_of, deposit_5020
from tests.support.processes import DEADLINE_S, free_base_port, started, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

AFRESH = "raftctl: to start afresh, and lose this cluster's data: rm -r raft-dev\n"
RAFTCTL_IN_A_TERMINAL = """
import os, sys
os.setpgrp()
from txraft.admin.cli import raftctl
from txraft.dev import cluster as dev
dev.SLOW_STOP_S = float(os.environ.get("SLOW_STOP_S", dev.SLOW_STOP_S))
sys.exit(raftctl.main())
"""


class Dev:
    """Runs in a process group of its own, as a shell's job does."""

    def __init__(self, directory, stack, nodes):
        self.directory, self._stack, self._nodes, self._port = directory, stack, nodes, free_base_port()
        self.servers = [types.SimpleNamespace(client_port=self._port + number) for number in range(nodes)]

    @property
    def output(self):
        return (self.directory / "output").read_text()

    @property
    def pids(self):
        return [*map(int, re.findall(r"(?m)^n\d  +(?:leader|follower) .* (\d+)$", self.output))]

    def start(self, source, *more):
        (self.directory / "bank.py").write_text(source)
        (self.directory / "output").write_text("")
        options = ["--machine", "bank:Bank", "--nodes", str(self._nodes), "--base-port", str(self._port), *more]
        command = [sys.executable, "-c", RAFTCTL_IN_A_TERMINAL, "dev", *options]
        self.process = self._stack.enter_context(started(command, self.directory))
        wait_until(lambda: "The cluster is ready" in self.output or self.process.poll() is not None, "the table")

    def ctrl_c(self):
        os.killpg(self.process.pid, signal.SIGINT)

    def wait(self):
        return self.process.wait(DEADLINE_S)


@pytest.mark.parametrize("nodes", [1, 3])
def test_ctrl_c_under_load_and_an_edit_keep_the_balance(tmp_path, stack, nodes):
    dev = Dev(tmp_path, stack, nodes)
    dev.start(OLD)
    deposit_5020(*dev.servers)
    load = Load(stack, dev.servers, threads=4)
    load.goes_on()
    dev.ctrl_c()
    wait_until(lambda: "stopping the servers" in dev.output, "the servers stop")
    dev.ctrl_c()
    assert dev.wait() == 0 and "Traceback" not in dev.output, dev.output
    dev.start(LIMITED)
    assert "The cluster is ready" in dev.output
    assert balance(*dev.servers) == 5020
    load.end()

    dev.ctrl_c()
    assert dev.wait() == 0
    dev.start(LIMITED.replace("balances", "cents"))
    assert dev.wait() == 1
    assert "balances" in dev.output and dev.output.endswith(AFRESH)
    assert "--skip-failing" not in dev.output and "The cluster is ready" not in dev.output


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_refusal_after_a_kill_without_the_old_code_says_how_to_go_on(tmp_path, stack, nodes, monkeypatch):
    monkeypatch.setenv("SLOW_STOP_S", "0.1")
    dev = Dev(tmp_path, stack, nodes)
    dev.start(OLD)
    deposit_5020(*dev.servers)
    # Stopped processes stand in for snapshots that take long.
    for pid in dev.pids:
        os.kill(pid, signal.SIGSTOP)
    dev.ctrl_c()
    try:
        wait_until(lambda: "waiting for the servers' snapshots" in dev.output, "raftctl says why it waits")
    finally:
        with contextlib.suppress(ProcessLookupError):
            dev.ctrl_c()
    assert dev.wait() == 1

    for folder in [*tmp_path.rglob("kept-source")]:
        shutil.rmtree(folder)
    dev.start(LIMITED)
    assert dev.wait() == 1
    assert "Start the old code once" in dev.output and dev.output.endswith(AFRESH)
    assert "The cluster is ready" not in dev.output
    dev.start(LIMITED, *re.findall(r"`(--set) (accept_changed_code=\w+)`", dev.output)[-1])
    assert balance(*dev.servers) == 20


def test_raftctl_dev_shows_a_line_and_a_traceback_once(tmp_path, stack):
    dev = Dev(tmp_path, stack, 3)
    dev.start(OLD.replace("if amount < 0:", "logging.info('paying')\n        if {}[amount]:") + "\nimport logging\n")
    with client_of(*dev.servers) as bank, pytest.raises(KeyError):
        bank.deposit("ann", 7)
    wait_until(lambda: sum("paying" in each.read_text() for each in tmp_path.rglob("server.log")) == 3, "all apply it")
    dev.ctrl_c()
    assert dev.wait() == 0
    assert [*map(dev.output.count, ("paying", "like a bug", "Traceback", "if {}[amount]:"))] == [1] * 4, dev.output


@pytest.mark.parametrize("more", [(), ("--reload",)], ids=["plain", "reload"])
def test_a_wrong_path_in_set_is_no_reason_to_delete_the_data(tmp_path, stack, more):
    dev = Dev(tmp_path, stack, 1)
    # The second run finds the directory of the first.
    for _ in range(2):
        dev.start(OLD, "--set", "admin_token_file=missing", *more)
        assert dev.wait() == 1
    assert "check the values of --set" in dev.output and "rm -r" not in dev.output

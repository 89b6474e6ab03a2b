"""`raftctl health` and `--version`, with stub servers. test_monitoring_processes.py has real ones."""

from __future__ import annotations

import pytest
from admin_stub import StubServers, refusal

import txraft
from txraft.admin.cli import connection, raftctl
from txraft.admin.problems import NotFound


def verdict(state):
    problems = [{"sentence": "First.", "advice": "Do this."}, {"sentence": "Second\x1b.", "advice": ""}]
    return 200, {"verdict": {"state": state, "summary": "The summary.", "problems": problems}}


@pytest.fixture
def health(monkeypatch, capsys):
    """Runs the command against a server with this reply, or against none. Returns the exit status and stdout."""
    servers = StubServers()

    def run_reactor(work, screen):
        ended = []
        work(servers.clock).addCallback(ended.append)
        servers.pass_time(1)
        return ended[0]

    def run(reply):
        servers.handlers = {"a:29998": lambda path, body: reply} if reply else {}
        return raftctl.main(["health", "--server", "a"]), capsys.readouterr().out

    monkeypatch.setattr(connection, "run_reactor", run_reactor)
    monkeypatch.setattr(connection, "http_maker", lambda *_: lambda reactor: servers)
    return run


@pytest.mark.parametrize(("state", "status"), [("healthy", 0), ("degraded", 1), ("unavailable", 2), ("later", 3)])
def test_the_exit_status_is_that_of_a_monitoring_plugin(health, state, status):
    assert health(verdict(state)) == (status, "The summary.\n  What to do: Do this.\nAlso: Second\\x1b.\n")


def test_without_a_verdict_the_state_is_unknown(health):
    assert health(None) == (3, "Unknown: cannot connect to a:29998: Connection refused\n")
    assert health(refusal(NotFound("x"))) == (3, "Unknown: a:29998 runs a release before 0.3; use `raftctl why`\n")
    assert raftctl.main(["health", "--config", "/no/such/raft.conf"]) == 3


@pytest.mark.parametrize(("arguments", "status"), [(["health", "--typo"], 3), (["status", "--typo"], 2)])
def test_a_wrong_command_line_does_not_look_like_an_outage(arguments, status):
    with pytest.raises(SystemExit) as end:
        raftctl.main(arguments)
    assert end.value.code == status


def test_the_version_is_shown(capsys):
    with pytest.raises(SystemExit) as end:
        raftctl.main(["--version"])
    assert (end.value.code, capsys.readouterr().out) == (0, f"raftctl (txraft) {txraft.__version__}\n")

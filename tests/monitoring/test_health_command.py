"""`raftctl health` and `--version`, with stub servers. test_monitoring_processes.py has real ones."""

from __future__ import annotations

import pytest

import txraft
from tests.support.admin_stub import StubServers, refusal
from txraft.admin.cli import connection, raftctl
from txraft.admin.problems import NotFound

WAIT = ["--wait", "8s"]
HEALTHY = 200, {"verdict": {"state": "healthy", "summary": "Healthy.", "problems": [], "migration": ""}}
MIGRATING = 200, {"verdict": {"state": "healthy", "summary": "Migrating.", "problems": [], "migration": "It runs."}}


def silent(now_s):
    return None


def verdict(state):
    problems = [{"sentence": "First.", "advice": "Do this."}, {"sentence": "Second\x1b.", "advice": ""}]
    problems = [each | {"code": "link_down"} for each in problems]
    return 200, {"verdict": {"state": state, "summary": "The summary.", "problems": problems}}


@pytest.fixture
def health(monkeypatch, capsys):
    """Runs the command against servers with these replies; None is down. Returns the exit status and stdout."""
    servers = StubServers()

    def run_reactor(work, screen):
        ended = []
        work(servers.clock).addCallback(ended.append)
        servers.pass_time(11)
        return ended[0]

    def run(*replies, wait=()):
        named = dict(zip("abc", replies, strict=False))
        servers.handlers = {
            f"{name}:29998": lambda *_, reply=reply: reply(servers.clock.seconds()) if callable(reply) else reply
            for name, reply in named.items()
            if reply
        }
        status = raftctl.main(["health", *wait, *(f"--server={name}" for name in named)])
        shown = capsys.readouterr()
        return (status, *shown) if wait else (status, shown.out)

    monkeypatch.setattr(connection, "run_reactor", run_reactor)
    monkeypatch.setattr(connection, "http_maker", lambda *_: lambda reactor: servers)
    return run


@pytest.mark.parametrize(("state", "status"), [("healthy", 0), ("degraded", 1), ("unavailable", 2), ("later", 3)])
def test_the_exit_status_is_that_of_a_monitoring_plugin(health, state, status):
    assert health(verdict(state)) == (status, "The summary.\n  What to do: Do this.\nAlso: Second\\x1b.\n")


def test_a_migration_fails_only_a_script_that_has_waited_for_it(health):
    assert health(MIGRATING) == (0, "Migrating.\n")
    assert health(MIGRATING, wait=WAIT) == (1, "Migrating.\n", "Migrating.\n")


def test_the_wait_outlasts_a_restart_and_a_moment_of_health_before_the_migration(health):
    def reply(now_s):
        return verdict("degraded") if now_s < 2 else MIGRATING if 2.5 < now_s < 5 else HEALTHY

    assert health(reply, wait=WAIT) == (0, "Healthy.\n", "The summary.\nMigrating.\n")


def test_the_wait_for_a_server_that_stays_down_ends_as_unknown(health):
    status, out, err = health(None, wait=WAIT)
    assert (status, out, err.lower().count("cannot connect to a:29998")) == (3, "", 2)


def test_a_server_that_is_silent_may_be_in_a_long_command(health):
    status, said = health(silent)
    assert status == 3 and said.startswith("Unknown: no answer from a:29998: timeout\n") and "long command" in said


def test_without_a_verdict_the_state_is_unknown(health):
    status, said = health(None, None)
    assert status == 3
    assert said.startswith("Unknown: cannot connect to a:29998: Connection refused\n  Nothing was done. Check that")


@pytest.mark.parametrize(
    ("replies", "status"),
    [
        ((verdict("unavailable"), None, verdict("degraded")), 1),
        ((refusal(NotFound("x")), verdict("healthy")), 0),
        ((None, verdict("unavailable"), refusal(NotFound("x"))), 2),
    ],
)
def test_one_server_that_is_cut_off_or_old_does_not_speak_for_the_cluster(health, replies, status):
    assert health(*replies)[0] == status


@pytest.mark.parametrize(
    ("option", "why"),
    [("--config", "can't read this file"), ("--tls-dir", "has only the authority's certificate; use an operator's")],
)
def test_a_monitor_learns_on_stdout_what_is_wrong_with_its_options(tmp_path, capsys, option, why):
    (tmp_path / "ca.pem").touch()
    assert raftctl.main(["health", "--server", "a", option, str(tmp_path)]) == 3
    shown = capsys.readouterr()
    assert shown.out.startswith("Unknown: ") and why in shown.out
    assert shown.err == ""


@pytest.mark.parametrize(("arguments", "status"), [(["health", "--typo"], 3), (["status", "--typo"], 2)])
def test_a_wrong_command_line_does_not_look_like_an_outage(arguments, status):
    with pytest.raises(SystemExit) as end:
        raftctl.main(arguments)
    assert end.value.code == status


def test_the_version_is_shown(capsys):
    with pytest.raises(SystemExit) as end:
        raftctl.main(["--version"])
    assert (end.value.code, capsys.readouterr().out) == (0, f"raftctl (txraft) {txraft.__version__}\n")

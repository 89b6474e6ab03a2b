"""What `raftctl dev` shows of its servers' logs."""

import pytest

from txraft.dev import server_logs
from txraft.dev.server_logs import ServerLogs

NODE, VERDICT = "txraft.node.node.RaftNode", "txraft.monitoring.monitor.Monitor"


def event(source, level, text):
    return f"2026-12-26T16:07:00+0000 [{source}#{level}] {text}"


@pytest.fixture
def shown():
    return []


@pytest.fixture
def logs(tmp_path, shown):
    return ServerLogs({name: str(tmp_path / name) for name in ("n1", "n2")}, shown.append)


def test_the_start_shows_nothing_and_then_its_warnings(logs, shown, tmp_path):
    lines = [
        event(NODE, "info", "leader in term 2, leader 127.0.0.1:8977"),
        event("txraft.net.connections", "warn", "link to 127.0.0.1:8978: Connection was closed cleanly."),
        event(VERDICT, "warn", "Down: no leader."),
        event("txraft.typed.plugin", "warn", "Bank.total begins as a float"),
    ]
    for line in lines:
        logs.add("n1", line)
    assert shown == []
    logs.release(is_serving=True)
    assert shown == ["n1| 16:07:00 warning: Bank.total begins as a float"]
    assert (tmp_path / "n1").read_text().splitlines() == lines


def test_a_logger_in_twisted_plugins_belongs_to_the_program(logs, shown):
    logs.release(is_serving=True)
    logs.add("n1", event("twisted.web.server", "info", "routine"))
    logs.add("n1", event("twisted.plugins.tickets_plugin.Tickets", "info", "sold"))
    assert shown == ["n1| 16:07:00 sold"]


def test_what_all_servers_print_is_shown_once_each_time_with_its_traceback(logs, shown):
    logs.release(is_serving=True)
    for name in ("n1", "n2", "n2", "n1"):
        logs.add(name, event("stdout", "info", "hello"))
    for name in ("n2", "n1"):
        logs.add(name, event(NODE, "critical", "Bank.wake raised an exception"))
        logs.add(name, "\tKeyError: 7")
    assert shown == [
        "n1| 16:07:00 hello",
        "n2| 16:07:00 hello",
        "n2| 16:07:00 error: Bank.wake raised an exception",
        "n2| \tKeyError: 7",
    ]


def test_leaders_and_changes_of_health_are_news_until_the_stop(logs, shown):
    logs.release(is_serving=True)
    story = [(VERDICT, "info", "Healthy"), (NODE, "info", "leader in term 3"), (VERDICT, "warn", "Degraded")]
    for each in [*story, (VERDICT, "warn", "Healthy")]:
        logs.add("n1", event(*each))
    logs.release(is_serving=False)
    for each in [*story, ("txraft.node.leadership.Succession", "warn", "stopping as the leader")]:
        logs.add("n1", event(*each))
    assert [line[13:] for line in shown] == ["leader in term 3", "warning: Degraded", "Healthy"]


def test_a_line_that_is_no_event_is_shown_also_without_a_file(shown, tmp_path):
    logs = ServerLogs({"n1": str(tmp_path / "removed" / "n1")}, shown.append)
    logs.add("n1", event(NODE, "info", "follower"))
    logs.add("n1", "can't start: the disk is full")
    logs.release(is_serving=False)
    assert shown == ["n1| can't start: the disk is full"]


def test_verbose_shows_each_line_at_once(shown, tmp_path):
    ServerLogs({"n1": str(tmp_path / "n1")}, shown.append, is_verbose=True).add("n1", event(NODE, "info", "follower"))
    assert shown == ["n1| " + event(NODE, "info", "follower")]


def test_the_programs_own_format_is_shown_once_and_a_replay_never(logs, shown):
    logs.release(is_serving=True)
    logs.add("n1", "2026-12-26 16:07:00,998 INFO paid")
    logs.add("n2", "2026-12-26 16:07:01,003 INFO paid")
    logs.add("n1", event("my bank", "warn", "(replay) overdrawn"))
    logs.add("n1", "\tby 5")
    assert shown == ["n1| 2026-12-26 16:07:00,998 INFO paid"]


@pytest.mark.parametrize(("source", "count"), [("bank", 2), ("txraft.typed.bugs.BugLog", 2), (NODE, 1)])
def test_a_later_query_at_another_server_is_no_copy(logs, shown, monkeypatch, source, count):
    monkeypatch.setattr(server_logs, "monotonic", iter([0, server_logs.COPIES_S + 1]).__next__)
    logs.release(is_serving=True)
    for name in ("n1", "n2"):
        logs.add(name, event(source, "warn", "no such account"))
    assert len(shown) == count


def test_other_accounts_cant_read_a_log_file(tmp_path):
    ServerLogs({"n1": str(tmp_path / "n1")}, print).add("n1", "a traceback with data")
    assert (tmp_path / "n1").stat().st_mode & 0o777 == 0o600

"""The commands of `raftctl` that talk to a running cluster, with stub servers. See also test_grow.py."""

from __future__ import annotations

import io
import json
import os
import re
import sys
import tempfile
from typing import Any

import pytest
from twisted.internet.defer import fail
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.support.admin_stub import Reply, refusal
from tests.support.processes import free_ports, run
from tests.support.raftctl import A, B, OperatingTestCase, Terminal, member
from txraft.admin.cli import membership, raftctl, reconfigure, user
from txraft.admin.cli.connection import Target, find_target
from txraft.admin.cli.screen import ProgressLine, Screen
from txraft.admin.problems import NoAnswer, Silence
from txraft.errors import ChangeRefused, ConfigError, NotLeader


class EndTests(OperatingTestCase):
    def test_a_failure_is_one_sentence_and_exit_status_1(self) -> None:
        self.servers.handlers = {A: lambda path, body: refusal(ChangeRefused("no voter would be left"))}
        self.assertEqual(self.end(lambda client, screen: client.remove(["a"])), 1)
        self.assertEqual(
            (self.out.getvalue(), self.err.getvalue()), ("", "No voter would be left. Nothing was done.\n")
        )

    def test_a_failure_is_json_if_the_user_asked_for_json(self) -> None:
        self.servers.handlers = {A: lambda path, body: refusal(ChangeRefused("no voter would be left"))}
        self.assertEqual(self.end(lambda client, screen: client.remove(["a"]), is_json=True), 1)
        self.assertEqual(json.loads(self.out.getvalue())["error"]["code"], "change_refused")

    def test_a_failed_connection_says_what_to_check(self) -> None:
        self.assertEqual(self.end(lambda client, screen: client.status()), 1)
        said = "Cannot connect to a:29998: Connection refused. Nothing was done. Check that the server runs"
        self.assertIn(said, self.err.getvalue())

    def test_a_closed_connection_hints_at_the_wrong_port(self) -> None:
        for port, is_told in (("29922", True), ("29998", False)):
            closed = NoAnswer(f"a:{port}", Silence.CLOSED)
            self.end(lambda client, screen, closed=closed: fail(closed))
            self.assertEqual(f"Check that a:{port} is an admin port" in self.err.getvalue(), is_told)

    def test_a_redirect_to_the_leader_is_noted_on_stderr(self) -> None:
        answers = {A: refusal(NotLeader("b:29922", admin_address=B)), B: (200, {"members": []})}
        self.servers.handlers = {name: lambda path, body, name=name: answers[name] for name in answers}
        self.assertEqual(self.end(lambda client, screen: membership.change(client, screen, client.add(["c"]))), 0)
        self.assertEqual(self.err.getvalue(), f"{A}: not the leader; the leader is b:29922. Asking {B}.\n")
        self.assertIn("Done.", self.out.getvalue())

    def test_removing_a_server_that_is_not_a_member_is_not_called_done(self) -> None:
        answer = {"leader_id": "a", "members": [], "notes": ["c is not a member of this cluster."]}
        self.servers.handlers = {A: lambda path, body: (200, answer)}
        self.assertEqual(self.end(lambda client, screen: membership.change(client, screen, client.remove(["c"]))), 0)
        said = "c is not a member of this cluster.\nThese are the members now:\n"
        self.assertTrue(self.out.getvalue().startswith(said), self.out.getvalue())

    def test_a_change_with_a_warning_is_called_done(self) -> None:
        answer = {"leader_id": "a", "members": [], "notes": [], "warnings": ["it may return."]}
        self.servers.handlers = {A: lambda path, body: (200, answer)}
        self.assertEqual(self.end(lambda client, screen: membership.change(client, screen, client.remove(["c"]))), 0)
        self.assertTrue(self.out.getvalue().startswith("Warning: it may return.\nDone."), self.out.getvalue())

    def test_the_advice_for_the_first_user_fits_the_user_default(self) -> None:
        for name, command in (("alice", "add default --no-password"), ("default", "change default --no-password")):
            users = [{"name": name, "may_write": True, "prefix": "", "has_password": True}]
            self.servers.handlers = {A: lambda path, body, users=users: (200, {"users": users})}
            body = {"name": name, "password": "a hash"}
            self.end(lambda client, screen, body=body: user.change(client, screen, "add", body))
            self.assertIn(f"run `raftctl user {command}`", self.out.getvalue())


class UsageTests(OperatingTestCase):
    def test_a_wrong_server_address_is_quoted(self) -> None:
        cases = [("add", "a b"), ("remove", "a:0"), ("transfer", ""), ("status", "--server", "a:port")]
        for arguments in cases:
            self.assertIn(repr(arguments[-1]), self.usage(raftctl.main, *arguments), arguments)

    def test_replace_needs_pairs_of_servers(self) -> None:
        self.assertIn("'b' has no partner", self.usage(raftctl.main, "replace", "b"))
        self.assertIn("twice", self.usage(raftctl.main, "replace", "a", "b", "a", "c"))
        self.assertEqual(raftctl.parse(["replace", "a", "b", "c", "d"]).servers, {"a": "b", "c": "d"})

    def test_reconfigure_without_an_action_is_refused(self) -> None:
        self.assertIn("nothing to do", self.usage(reconfigure.main))
        self.assertIn("'b:x'", self.usage(reconfigure.main, "-a", "a,b:x"))
        self.assertIn("''", self.usage(reconfigure.main, "-a", "a,"))

    def test_a_timeout_is_a_number_of_seconds(self) -> None:
        for text in ("0", "-1", "nan", "inf", "soon"):
            self.assertIn("is not a number of seconds", self.usage(raftctl.main, "status", f"--timeout={text}"))

    def test_reconfigure_has_all_options_of_raftcore(self) -> None:
        short = reconfigure.parse(["-l", "a", "-a", "b,c:1", "-d", "d", "-t", "e", "-s"])
        long = ["--leader_address=a", "--add_servers=b,c:1", "--del_servers=d", "--target_server=e", "--show_servers"]
        self.assertEqual(short, reconfigure.parse(long))
        self.assertEqual((short.server, short.add_servers), (["a:29998"], ["b", "c:1"]))
        self.assertEqual(reconfigure.parse(["-s"]).server, ["localhost:29998"])


@pytest.mark.gate
def test_status_imports_nothing_that_only_servers_or_other_commands_need(tmp_path):
    program = "import sys; from txraft.admin.cli.raftctl import main; main(sys.argv[1:]); print(*sys.modules)"
    done = run([sys.executable, "-c", program, "status", "--server", f"127.0.0.1:{free_ports(1)[0]}"], tmp_path)
    assert "Cannot connect" in done.stderr
    ours = "testing node storage kv typed server monitoring formats.codec formats.framing admin.http.api admin.manhole"
    needless = (*(f"txraft.{name}" for name in ours.split()), "lupa", "prometheus_client", "shtab", "msgspec", "tqdm")
    assert [module for module in done.stdout.split() if module.startswith(needless)] == []


def test_help_lists_each_command_once_under_its_heading_and_fits_a_terminal(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("NO_COLOR", "1")
    with pytest.raises(SystemExit, match="0"):
        raftctl.main(["--help"])
    shown = capsys.readouterr().out
    sections = re.findall(r"(?m)^(\w.*):\n((?:  \w.*\n)+)", shown)
    listed = [(heading, *line.split(maxsplit=1)) for heading, lines in sections for line in lines.splitlines()]
    assert sorted(listed) == sorted((group.value, name, text) for name, (_, text, group) in raftctl.COMMANDS.items())
    assert [heading for heading, _ in sections] == [group.value for group in raftctl.Group]
    assert shown.startswith(raftctl.make_parser(()).format_usage())
    assert max(map(len, shown.splitlines())) < 80


def test_help_and_completion_know_every_command_and_its_flags(capsys):
    assert raftctl.main(["completion", "bash"]) == 0
    script = capsys.readouterr().out
    assert all(word in script for word in [*raftctl.COMMANDS, "--plan", "--seeds"])
    for arguments, words in ((["--help"], raftctl.COMMANDS), (["status", "--help"], ["--token-file"])):
        with pytest.raises(SystemExit, match="0"):
            raftctl.main(arguments)
        shown = capsys.readouterr().out
        assert all(word in shown for word in words)


class TargetTests(SynchronousTestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = directory.name

    def write(self, name: str, text: str) -> str:
        path = os.path.join(self.directory, name)
        with open(path, "w") as file:
            file.write(text)
        os.chmod(path, 0o600)
        return path

    def test_server_option_comes_before_raft_conf_before_localhost(self) -> None:
        config = self.write("raft.conf", "http_server_port=1234\n")
        self.assertEqual(find_target([A, B], config, None).servers, (A, B))
        self.assertEqual(find_target([], config, None).servers, ("127.0.0.1:1234",))
        self.assertEqual(find_target([], None, None).servers, ("localhost:29998",))
        everywhere = self.write("raft.conf", "http_bind_ip=::\nadmin_token_file=token\n")
        self.write("token", "a-secret-of-ours\n")
        self.assertEqual(find_target([], everywhere, None), Target(("[::1]:29998",), "a-secret-of-ours"))

    def test_a_state_machine_is_found_where_twistd_finds_it(self) -> None:
        self.write("machine_found_here.py", "from txraft.kv.plugin import KeyValuePlugin\nplugin = KeyValuePlugin()\n")
        config = self.write("raft.conf", "state_machine=machine_found_here:plugin\nkv_port=1\n")
        self.patch(sys, "path", [*sys.path])
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(self.directory)
        self.assertEqual(find_target([], config, None).servers, ("127.0.0.1:29998",))

    def test_the_state_machine_is_imported_only_to_judge_an_unknown_key(self) -> None:
        self.write("machine_for_keys.py", "from txraft.kv.plugin import KeyValuePlugin\nplugin = KeyValuePlugin()\n")
        self.patch(sys, "path", [*sys.path, self.directory])
        lines = "state_machine=machine_for_keys:plugin\n"
        find_target([], self.write("raft.conf", f"{lines}http_server_port=1234\n"), None)
        self.assertNotIn("machine_for_keys", sys.modules)
        misspelled = self.write("raft.conf", f"{lines}http_sever_port=1234\n")
        [problem] = self.assertRaises(ExceptionGroup, find_target, [], misspelled, None).exceptions
        self.assertIn("did you mean http_server_port?", str(problem))

    def test_a_misspelled_key_is_reported_instead_of_its_consequence(self) -> None:
        config = self.write("raft.conf", "min_election_timeout=1s\nmax_election_timout=2s\n")
        [problem] = self.assertRaises(ExceptionGroup, find_target, [], config, None).exceptions
        self.assertIn("did you mean max_election_timeout?", str(problem))

    def test_raftctl_works_in_another_directory_than_the_state_machine(self) -> None:
        config = self.write("raft.conf", "state_machine=machine_elsewhere:Bank\nhttp_server_port=1234\n")
        self.assertEqual(find_target([], config, None).servers, ("127.0.0.1:1234",))

    def test_a_server_without_admin_port_needs_another_server(self) -> None:
        config = self.write("raft.conf", "http_server_port=off\n")
        self.assertRaises(ConfigError, find_target, [], config, None)
        self.assertEqual(find_target([A], config, None).servers, (A,))

    def test_an_error_in_raft_conf_names_its_line(self) -> None:
        config = self.write("raft.conf", "http_server_port=nowhere\n")
        [problem] = self.assertRaises(ExceptionGroup, find_target, [], config, None).exceptions
        self.assertIn(f"{config}:1: http_server_port", str(problem))

    def test_a_token_file_holds_one_private_word(self) -> None:
        target = find_target([], None, self.write("token", "a-secret-of-ours\n"))
        self.assertEqual(target.token, "a-secret-of-ours")
        self.assertNotIn("secret", repr(target))
        for text in ("", "two words", "a\r\nHost: b"):
            self.assertRaises(ConfigError, find_target, [], None, self.write("token", text))
        self.assertRaises(ConfigError, find_target, [], None, os.path.join(self.directory, "absent"))
        os.chmod(self.write("token", "a-secret-of-ours\n"), 0o644)
        error = self.assertRaises(ConfigError, find_target, [], None, os.path.join(self.directory, "token"))
        self.assertIn("--token-file: ", str(error), "the error names the option")


class ScreenTests(OperatingTestCase):
    def test_an_answer_follows_below_the_progress_line(self) -> None:
        self.out = self.err = Terminal()
        screen = Screen(self.out, self.err)
        screen.progress.show({"catching_up": [], "snapshots": [], "hand_over_to": "b"})
        screen.answer({}, ["Done."])
        self.assertEqual(self.out.getvalue(), "\rtransferring the leadership to b\nDone.\n")


class ProgressTests(SynchronousTestCase):
    def progress(self, round: int, match_index: int) -> dict[str, Any]:
        server = {"server_id": "b", "round": round, "rounds": 10, "goal_index": 1000, "match_index": match_index}
        return {"catching_up": [server], "snapshots": [], "hand_over_to": None}

    def test_progress_redraws_one_line_on_a_terminal(self) -> None:
        stream = Terminal()
        line = ProgressLine(stream, True, Clock().seconds)
        line.show(self.progress(1, 999))
        line.show(self.progress(1, 999))
        line.show(self.progress(2, 0))
        line.show({"catching_up": [], "snapshots": [], "hand_over_to": None})
        line.end()
        long = "b is catching up: round 1 of at most 10, entry 999 of 1,000 (99 %)"
        short = "b is catching up: round 2 of at most 10, entry 0 of 1,000 (0 %)"
        self.assertEqual(stream.getvalue(), f"\r{long}\r{short:{len(long)}}\n")

    def test_progress_without_a_terminal_is_a_line_every_5_seconds(self) -> None:
        stream, clock = io.StringIO(), Clock()
        line = ProgressLine(stream, False, clock.seconds)
        for match_index in range(100):
            line.show(self.progress(1, match_index))
            clock.advance(0.5)
        line.end()
        lines = stream.getvalue().splitlines()
        self.assertEqual(lines[0], "b is catching up: round 1 of at most 10, entry 0 of 1,000 (0 %)")
        self.assertEqual(len(lines), 10)


class PlanTests(OperatingTestCase):
    def plan(self, **facts: Any) -> int:
        half = {"voters": ["a"], "learners": [], "quorum": 1, "failures_survived": 0}
        answer = {"before": half, "after": half, "servers": [], "refusal": None, "notes": []}
        answer |= {"is_quorum_left": True, **facts}
        self.servers.handlers = {A: lambda path, body: (200, answer)}
        return self.end(lambda client, screen: membership.plan_change(screen, client.plan(add=["b"])))

    def test_a_dry_run_succeeds_only_if_the_change_would_work_now(self) -> None:
        server = {"server_id": "b", "is_reachable": True, "detail": "reachable"}
        self.assertEqual(self.plan(servers=[server]), 0)
        self.assertEqual(self.plan(servers=[{**server, "is_reachable": False, "detail": "refused"}]), 1)
        self.assertEqual(self.plan(refusal="another change is under way"), 1)
        self.assertEqual(self.plan(is_quorum_left=False), 1)
        self.assertEqual({line.split(" ", 1)[1] for line in self.servers.seen}, {"POST /v1/members/plan"})

    def transfer(self, target: str, *members: dict[str, Any]) -> int:
        answer = {"leader_id": None, "members": members, "comparison": {"quarantined": ["q:1"]}}
        self.servers.handlers = {A: lambda path, body: (200, answer)}
        return self.end(lambda client, screen: membership.plan_transfer(client, screen, target))

    def test_a_dry_run_of_a_transfer_names_every_obstacle(self) -> None:
        leader = member("a:1", link="this server", is_leader=True, has_active_code=True)
        cases = [
            ("b", member("b:1"), 0, "from a:1 to b:1"),
            ("b:1", member("b:1", lag=12), 0, "b:1 lacks 12 entries"),
            ("c", member("b:1"), 1, "REFUSED: c:1 is not a member of this cluster."),
            ("b", member("b:1", role="learner"), 1, "REFUSED: b:1 is not a voter; its role is learner."),
            ("b", member("b:1", link="refused"), 1, "REFUSED: the leader cannot reach b:1: refused."),
            ("b", member("b:1", silent_s=3.04, is_silent=True), 1, "b:1 has not answered the leader for 3.0 s"),
            ("b", member("b:1", lag=None), 1, "REFUSED: the leader does not answer."),
            ("b", member("b:1", has_active_code=False), 1, "REFUSED: b:1 is on standby"),
            ("q", member("q:1"), 1, "REFUSED: q:1 is quarantined"),
        ]
        for target, other, status, said in cases:
            self.assertEqual(self.transfer(target, leader, other), status, said)
            self.assertIn(said, self.out.getvalue())
        self.assertEqual({line.split(" ", 1)[1] for line in self.servers.seen}, {"GET /v1/members", "GET /v1/status"})

    def test_a_dry_run_of_a_transfer_accepts_a_standby_if_no_voter_has_the_active_code(self) -> None:
        leader = member("a:1", link="this server", is_leader=True, has_active_code=False)
        self.assertEqual(self.transfer("b", leader, member("b:1", has_active_code=False)), 0)

    def test_a_dry_run_of_a_transfer_fails_without_a_leader(self) -> None:
        self.assertEqual(self.transfer("b", member("a:1"), member("b:1")), 1)
        self.assertIn("REFUSED: no leader is known.", self.out.getvalue())


class ReconfigureTests(OperatingTestCase):
    def reconfigure(self, *arguments: str) -> int:
        options = reconfigure.parse(arguments)
        return self.end(lambda client, screen: reconfigure.reconfigure(client, screen, options))

    def test_reconfigure_works_in_the_order_of_raftcore(self) -> None:
        done: Reply = (200, {"members": [member("a:1"), member("b:1")]})
        bodies = []

        def note(path: str, body: Any) -> Reply:
            if path != "/v1/progress":
                bodies.append((path.removeprefix("/v1/"), body))
            return done

        self.servers.handlers = {A: note}
        self.assertEqual(self.reconfigure("-d", "e,f", "-a", "b,c", "-t", "d", "-s"), 0)
        wanted = [
            ("members", None),
            ("transfer", {"server": "d"}),
            ("members/add", {"servers": ["b"], "learner": False}),
            ("members/add", {"servers": ["c"], "learner": False}),
            ("members/remove", {"servers": ["e"]}),
            ("members/remove", {"servers": ["f"]}),
        ]
        self.assertEqual(bodies, wanted)
        said = self.out.getvalue().splitlines()
        self.assertEqual(said[0], "server address list: a:1,b:1")
        self.assertEqual(said[3:5], [f"request the leader[{A}] to add server b", "succeed"])

    def test_a_dry_run_of_reconfigure_shows_all_changes_and_makes_none(self) -> None:
        bodies = []

        def note(path: str, body: Any) -> Reply:
            if path in ("/v1/members", "/v1/status"):
                members = [member("a:1", is_leader=True, link="this server"), member("d:1")]
                return 200, {"members": members, "comparison": {"quarantined": []}}
            bodies.append((path, body))
            constitution = {"voters": ["a:1"], "learners": [], "quorum": 1, "failures_survived": 0}
            plan = {"before": constitution, "after": constitution, "servers": [], "notes": []}
            plan["is_quorum_left"] = True
            return 200, {**plan, "refusal": "no" if body["remove"] == ["x"] else None}

        self.servers.handlers = {A: note}
        self.assertEqual(self.reconfigure("--plan", "-d", "e", "-a", "b,c", "-t", "d", "-s"), 0)
        said = self.out.getvalue()
        self.assertIn("server address list: a:1,d:1", said)
        self.assertIn("The leadership would go from a:1 to d:1.", said)
        self.assertIn("survives", said)
        [(path, body)] = bodies
        self.assertEqual((path, body["add"], body["remove"]), ("/v1/members/plan", ["b", "c"], ["e"]))
        self.assertEqual(self.reconfigure("--plan", "-d", "x", "-t", "d"), 1, "one of the two changes would fail")
        self.assertEqual(self.reconfigure("--plan", "-t", "b"), 1)

    def test_reconfigure_stops_at_the_first_failure(self) -> None:
        """Raftcore's script goes on, and removes servers although adding the new ones has failed."""
        self.servers.handlers = {A: lambda path, body: refusal(ChangeRefused("no"))}
        self.assertEqual(self.reconfigure("-a", "b", "-d", "c"), 1)
        self.assertEqual(self.out.getvalue().splitlines()[1], "failed to add server b: INVALID_SERVER")
        self.assertEqual(self.err.getvalue(), "No. Nothing was done.\n")
        self.assertEqual(self.servers.seen, [f"{A} POST /v1/members/add"])

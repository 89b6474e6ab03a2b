"""The manhole by telnet, on simulated servers: login, commands, refusals, the log, and Python mode."""

from __future__ import annotations

import functools
import random
import re

import pytest
from twisted.conch.telnet import DO, DONT, ECHO, IAC, NAWS, SB, SE, SGA, WILL, WONT
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from tests.support.manhole import PASSWORD, USER, Telnet, leading, log_texts, password_file, same_text, seen
from txraft.admin.http.api import run_relayed
from txraft.admin.manhole.commands import MAX_LINE_CHARACTERS, MAX_RUNNING, ChangeQueue, QueuedChange, parse
from txraft.admin.manhole.passwords import Gatekeeper
from txraft.admin.manhole.python_mode import PythonTerminal, without_strings
from txraft.admin.manhole.telnet import FAILURE_DELAY_S, LOGIN_S, MAX_AHEAD_BYTES, MAX_FAILURES
from txraft.admin.manhole.terminal import MAX_HISTORY_LINES, AdminTerminal
from txraft.admin.operations.operations import Operations
from txraft.admin.problems import Reported, problem_of
from txraft.errors import NotLeader, OutcomeUnknown


@pytest.fixture
def cluster():
    return leading(size=1, passive=2, absent=("s3",))


@pytest.fixture
def telnet(tmp_path, cluster):
    """A connection that asks for the user."""
    return Telnet(tmp_path, cluster)


@pytest.fixture
def prompt(telnet):
    """A connection at the leader's prompt."""
    telnet.log_in()
    return telnet


class TestLogin:
    def test_user_and_password_lead_to_the_prompt(self, telnet):
        assert seen(telnet.transport.value()) == "user: "
        assert telnet.type(b"alice\r\n") == "password: "
        assert telnet.type(PASSWORD + b"\r\n") == "\nServer s1. Type help, or quit.\ntxraft> "

    def test_after_a_wrong_password_the_server_waits_and_asks_again(self, telnet, cluster):
        assert telnet.type(b"alice\r\nwrong\r\n") == "password: \n"
        cluster.run(FAILURE_DELAY_S / 2)
        assert telnet.type(b"") == ""
        assert telnet.wait("user: ") == "Wrong user or password.\nuser: "
        assert telnet.log_in().endswith("txraft> ")

    def test_after_three_wrong_passwords_the_connection_is_closed(self, telnet):
        for _ in range(MAX_FAILURES):
            assert telnet.is_open
            telnet.type(b"alice\r\nwrong\r\n")
            telnet.wait("Wrong user or password.")
        assert not telnet.is_open

    def test_a_locked_out_user_is_told_how_long_to_wait(self, tmp_path, telnet, cluster):
        for _ in range(MAX_FAILURES):
            telnet.type(b"alice\r\nwrong\r\n")
            telnet.wait("Wrong user or password.")
        other = Telnet(tmp_path, cluster, gatekeeper=telnet.gatekeeper)
        other.log_in()
        assert "Too many wrong passwords. Try again in 1 s." in other.wait("Too many")

    @pytest.mark.gate
    def test_a_client_that_does_not_log_in_is_disconnected(self, telnet, cluster):
        cluster.run(LOGIN_S - 1)
        assert telnet.is_open
        telnet.wait("The login took too long. Connect again.", 2)
        assert not telnet.is_open

    @pytest.mark.gate
    def test_a_logged_in_user_stays_connected(self, prompt, cluster):
        cluster.run(LOGIN_S + 1)
        assert prompt.is_open

    def test_the_server_echoes_the_user_but_not_the_password(self, telnet):
        telnet.type(IAC + DO + ECHO + IAC + DO + SGA)
        assert telnet.type(b"alicf\x7fe\r\0") == "alicf\b \be\npassword: "
        assert telnet.type(b"secret") == ""

    def test_a_client_that_refuses_every_option_can_log_in(self, telnet):
        telnet.type(IAC + DONT + ECHO + IAC + DONT + SGA)
        assert telnet.log_in().endswith("txraft> ")

    def test_backspace_erases_a_whole_character_of_a_name_or_password(self, telnet):
        telnet.type(IAC + DO + ECHO)
        assert telnet.type("alicé\x7fe\r\n".encode()) == "alicé\b \be\npassword: "
        assert telnet.type(PASSWORD + "€\x7f\r\n".encode()).endswith("txraft> ")

    def test_a_command_typed_ahead_runs_after_the_login(self, telnet):
        shown = telnet.type(b"alice\r\n" + PASSWORD + b"\r\nwhy\r\n")
        assert shown.endswith("txraft> why\nHealthy: nothing is pending.\ntxraft> ")

    @pytest.mark.gate
    def test_no_command_runs_before_the_login(self, telnet):
        with log_texts() as texts:
            telnet.type(b"status()\r\nmembers()\r\n")
            telnet.wait("Wrong user or password.")
        assert not any("status" in text for text in texts)

    @pytest.mark.parametrize("garbage", [b"x" * 300, b"x" * (MAX_AHEAD_BYTES + 1), b"\x04", b"\x03"])
    def test_long_names_and_control_d_close_the_connection(self, telnet, garbage):
        telnet.type(garbage)
        assert not telnet.is_open

    def test_nothing_is_written_after_a_disconnect_during_the_password_check(self, tmp_path, cluster):
        checking: Deferred[bool] = Deferred()
        gatekeeper = Gatekeeper(password_file(tmp_path), cluster.clock, lambda *arguments: checking)
        telnet = Telnet(tmp_path, cluster, gatekeeper=gatekeeper)
        telnet.log_in()
        telnet.console.connectionLost()
        telnet.transport.clear()
        checking.callback(True)
        assert telnet.transport.value() == b""

    def test_text_typed_ahead_is_limited(self, tmp_path, cluster):
        gatekeeper = Gatekeeper(password_file(tmp_path), cluster.clock, lambda *arguments: Deferred())
        telnet = Telnet(tmp_path, cluster, gatekeeper=gatekeeper)
        telnet.log_in()
        telnet.type(b"x" * MAX_AHEAD_BYTES)
        assert telnet.is_open
        telnet.type(b"x")
        assert not telnet.is_open

    def test_text_typed_ahead_is_discarded_after_a_wrong_password(self, telnet, cluster):
        telnet.type(b"alice\r\nwrong\r\nmembers\r\n")
        telnet.wait("Wrong user or password.")
        assert telnet.type(b"alice\r\n") == "password: "

    @pytest.mark.gate
    @pytest.mark.parametrize("seed", range(30))
    def test_random_bytes_do_no_harm(self, tmp_path, cluster, seed):
        """Before or after the login. At worst, this connection is closed."""
        rng = random.Random(seed)
        telnet = Telnet(tmp_path, cluster)
        if seed % 2:
            telnet.log_in()
        words = [IAC, WILL, DO, DONT, SB, SE, ECHO, NAWS, b"\x1b[", b"\x1b", b"\r", b"\n", b"\x00", b"status", b"\x7f"]
        with log_texts() as texts:
            for _ in range(60):
                if telnet.is_open:
                    word = rng.choice([rng.choice(words), rng.randbytes(rng.randrange(1, 9))])
                    telnet.type(word)
        assert not any("internal error" in text or "Traceback" in text for text in texts), texts
        assert Telnet(tmp_path, cluster).log_in().endswith("txraft> ")


class TestCommands:
    def test_help_lists_all_commands_and_explains_each(self, prompt):
        text = prompt.ask("help")
        for name in prompt.console._screen.terminalProtocol.runner.commands.names():
            shown = f"{name}_server(" if name in ("add", "remove", "replace", "move") else f"{name}("
            assert shown in text
            assert prompt.ask(f"help {name}").startswith(shown)
        assert "quit" in text

    def test_status_why_and_members(self, prompt):
        assert "role        leader\n" in prompt.ask("status()")
        assert prompt.ask("status") == prompt.ask("status()")
        assert prompt.ask("why") == "Healthy: nothing is pending.\n"
        assert "s1      leader  this server" in prompt.ask("members()")

    def test_log_shows_pages_without_the_content_of_entries(self, prompt, cluster):
        cluster.leader().propose(b"secret command")
        cluster.run(1)
        text = prompt.ask("log")
        assert "command" in text and "secret" not in text
        last = cluster.leader().status().last_index
        assert f"Entries 1 to {last}; committed up to {last}." in prompt.ask("log(2, 1)")
        assert prompt.ask("log 2 1") == prompt.ask("log(first=2, count=1)")
        assert "count: expected a number from 1 to 1000" in prompt.ask("log(1, 5000)").replace("Count", "count")

    def test_the_prompt_comes_back_while_a_server_is_added(self, prompt):
        assert prompt.ask('add_server("s2")') == "#1 started. The result will appear here.\n"
        text = prompt.wait("#1 is done:")
        assert "s2      voter" in text and text.endswith("txraft> ")
        prompt.ask("remove_server s2")
        assert "s2" not in prompt.wait("#2 is done:").partition("is done")[2]

    def test_a_server_moves_to_a_new_address(self, prompt):
        """M19."""
        prompt.ask("add_learner s2")
        prompt.wait("#1 is done:")
        prompt.ask('move_server("s2", "elsewhere")')
        assert "s2 at elsewhere  learner" in prompt.wait("#2 is done:").partition("#2 is done")[2]

    def test_a_server_is_replaced_and_becomes_the_leader(self, prompt, cluster):
        cluster.start("s3")
        prompt.ask("add_learner s2")
        assert "s2      learner" in prompt.wait("#1 is done:")
        prompt.ask("replace_server s2 s3")
        assert "s3      learner" in prompt.wait("#2 is done:")
        prompt.ask("add_server s3")
        prompt.wait("#3 is done:")
        prompt.ask('transfer("s3")')
        assert "s3      leader" in prompt.wait("#4 is done:")

    def test_a_snapshot_is_taken(self, prompt, cluster):
        last = cluster.leader().status().applied_index
        asked = prompt.ask("snapshot")
        shown = asked if "up to entry" in asked else prompt.wait("#1 is done:")
        assert re.search(
            rf"The snapshot has everything up to entry {last}: \d+ bytes, taken in ",
            shown,
        )

    def test_a_slow_change_shows_its_progress_and_then_why_it_failed(self, prompt):
        prompt.ask("add_server s3")
        assert prompt.wait("s3 is catching up: round 1 of at most 10", 5)
        failure = prompt.wait("#1 failed:")
        assert "3 could not catch up" in failure and "The members are unchanged." in failure

    def test_unchanged_progress_is_not_repeated(self, prompt):
        prompt.ask("add_server s3")
        assert prompt.wait("#1 failed:").count("s3 is catching up") == 1
        assert not prompt.console._screen.terminalProtocol.runner._progress_timer.running

    def test_output_appears_above_the_line_being_typed(self, prompt):
        prompt.ask("add_server s2")
        prompt.type(b"memb")
        assert prompt.wait("#1 is done:").endswith("\ntxraft> memb")
        assert "s2      voter" in prompt.type(b"ers\r\n")

    def test_a_follower_names_a_leader_that_takes_no_requests_from_it(self, tmp_path, prompt, cluster):
        prompt.ask("add_server s2")
        prompt.wait("#1 is done:")
        other = Telnet(tmp_path, cluster, "s2")
        other.log_in()
        other.ask("remove_server s2")
        refusal = other.wait("#1 failed:")
        assert "the leader is s1" in refusal and "Log in to the leader's manhole" in refusal
        assert "raftctl" not in refusal, "the leader has no admin port"

    def test_the_names_of_raftctl_work_but_not_its_flags(self, prompt, cluster):
        assert "have no flags" in prompt.ask("add --plan s2")
        prompt.ask("add s2")
        assert "s2      voter" in prompt.wait("#1 is done:")
        prompt.ask("remove s2")
        prompt.wait("#2 is done:")
        assert cluster.leader().raft.membership.voters == ("s1",)

    def test_a_change_goes_on_if_the_user_disconnects(self, prompt, cluster):
        prompt.ask("add_server s2")
        prompt.console.connectionLost()
        prompt.transport.clear()
        with log_texts() as texts:
            cluster.run(5)
        assert cluster.leader().raft.membership.voters == ("s1", "s2")
        assert any("add_server('s2') by alice ended: ok" in text for text in texts)
        assert prompt.transport.value() == b""

    def test_one_user_can_run_eight_commands_at_a_time(self, prompt):
        for _ in range(MAX_RUNNING):
            prompt.ask("add_server s3")
        assert "8 of your commands are still running" in prompt.ask("add_server s3")
        prompt.wait("s3 is catching up")
        prompt.ask("cancel")
        prompt.wait("The change was cancelled.")


class TestPastedChanges:
    @pytest.mark.gate
    @pytest.mark.parametrize("mode", [AdminTerminal, PythonTerminal])
    def test_they_run_in_order_before_a_final_quit(self, tmp_path, cluster, mode):
        cluster.start("s3")
        telnet = Telnet(tmp_path, cluster, mode=mode)
        telnet.log_in()
        telnet.type(b"add('s2')\r\nadd('s3')\r\nremove('s2')\r\nquit\r\nremove('s3')\r\n")
        assert cluster.run_until(lambda: not telnet.is_open, 30)
        assert len(re.findall("is done|called back", seen(telnet.transport.value()))) == 3
        cluster.run(5)
        assert cluster.leader().raft.membership.voters == ("s1", "s3")

    @pytest.mark.parametrize("keys", [b"quit\r\n\x03", b"\x04\x04"])
    def test_they_go_on_if_the_user_leaves_without_waiting(self, prompt, cluster, keys):
        cluster.start("s3")
        prompt.type(b"add s2\r\nadd s3\r\n" + keys)
        assert not prompt.is_open
        prompt.console.connectionLost()
        assert cluster.run_until(lambda: cluster.leader().raft.membership.voters == ("s1", "s2", "s3"), 30)

    def test_quit_does_not_wait_for_a_single_change(self, prompt):
        prompt.type(b"add s3\r\nquit\r\n")
        assert not prompt.is_open

    def test_cancel_ends_the_running_one_and_the_next_begins(self, prompt):
        assert "#2 waits for your earlier changes" in prompt.type(b"add s3\r\nadd s2\r\n")
        prompt.wait("s3 is catching up")
        assert "leader" in prompt.ask("members")
        prompt.ask("cancel")
        shown = prompt.wait("#2 is done:")
        assert "The change was cancelled." in shown and "s2      voter" in shown

    @pytest.mark.parametrize("line", ["add s3", "replace s1 s3"])
    def test_cancel_ends_a_change_and_its_repetition(self, prompt, line):
        prompt.ask(line)
        prompt.wait("s3 is catching up")
        assert "#2 started" in prompt.ask(line)
        shown = prompt.ask("cancel") + prompt.wait("The change was cancelled.")
        assert "#1 failed:" in shown and "#2 failed:" in shown

    def test_a_repetition_after_cancel_begins_anew(self, prompt, cluster):
        prompt.ask("add s3")
        prompt.wait("s3 is catching up")
        prompt.type(b"cancel\r\nadd s3\r\n")
        cluster.start("s3")
        assert cluster.run_until(lambda: "s3" in cluster.leader().raft.membership.voters, 30)

    @pytest.mark.parametrize(
        ("lines", "results"),
        [
            ("add a b; add_server('b:7', 'a')", [0, 0]),
            ("add a; add a:8; add_learner a", [0, 1, 2]),
            ("add a; remove b; add a; remove b", [0, 1, 0, 1]),
            ("add a; remove a:7; add a; add a", [0, 1, 2, 2]),
            ("replace a b; replace(new='b', old='a'); replace b a", [0, 0, 2]),
            ("move a b; move a b; move b a", [0, 0, 2]),
            ("transfer a; transfer a; transfer b; transfer a", [0, 0, 2, 3]),
            ("add a:x; add b:x; add", [0, 1, 2]),
        ],
    )
    def test_a_repetition_joins_unless_a_change_between_them_may_undo_the_first(self, lines, results):
        clock, first, ended = Clock(), Deferred(), []
        queue = ChangeQueue(clock)
        queue.run(lambda: first, is_removal=False)
        for number, line in enumerate(lines.split(";")):
            change = QueuedChange.of(parse(line), "leader:7")
            ended.append(queue.run_or_join(change, functools.partial(succeed, number)))
        first.callback([])
        clock.advance(1)
        assert [each.result for each in ended] == results

    def test_a_server_stays_if_its_successor_could_not_be_added(self, prompt, cluster):
        prompt.type(b"add s2\r\nadd s3\r\nremove s2\r\n")
        assert "An earlier change has failed" in prompt.wait("#3 failed:")
        assert cluster.leader().raft.membership.voters == ("s1", "s2")
        prompt.ask("remove s2")
        prompt.wait("#4 is done:")

    @pytest.mark.parametrize("first", ["remove {leader}", "transfer {own}", "transfer {other}"])
    def test_the_next_one_finds_the_new_leader(self, tmp_path, first):
        cluster = leading(size=3, passive=1)
        leader = cluster.leader().raft.server_id
        own, other = sorted({"s1", "s2", "s3"} - {leader})
        telnet = Telnet(tmp_path, cluster, own)
        telnet.log_in()
        everyone = [Operations(cluster.node(each), read_server_id=same_text) for each in (leader, other)]
        for operations in (*everyone, telnet.console._screen.terminalProtocol.runner.commands.operations):
            operations.relay.serve(functools.partial(run_relayed, operations), has_certificates=False)
        telnet.type(first.format(leader=leader, own=own, other=other).encode() + b"\r\nadd s4\r\n")
        assert "#1 is done:" in telnet.wait("#2 is done:")

    @pytest.mark.parametrize(("error", "is_repeated"), [(NotLeader(None), True), (OutcomeUnknown(7, "lost"), False)])
    def test_one_that_reached_the_former_leader_is_repeated_only_if_it_had_no_effect(self, error, is_repeated):
        clock, first, ended = Clock(), Deferred(), []
        answers = [succeed(["done"]), fail(Reported(problem_of(error)))]
        queue = ChangeQueue(clock)
        queue.run(lambda: first, is_removal=True)
        queue.run(answers.pop, is_removal=False).addBoth(ended.append)
        first.callback([])
        clock.pump([1, 1])
        assert (ended[0] == ["done"]) is is_repeated


class TestRefusals:
    @pytest.mark.parametrize(
        "line",
        [
            "__import__('os')",
            "import os",
            "status().__class__",
            "add_server(status())",
            "[x for x in (1, 2)]",
            "add_server(x for x in 'ab')",
            "add_server('s2'",
            "print('x')",
            "exec('1')",
            "node.stopService()",
        ],
    )
    def test_python_is_refused(self, prompt, cluster, line):
        """T09"""
        before = cluster.leader().status().last_index
        text = prompt.ask(line)
        assert text.endswith("Nothing was done.\n") and text.count("\n") == 1, text
        assert cluster.leader().status().last_index == before

    def test_wrong_arguments_are_answered_with_the_usage(self, prompt):
        assert prompt.ask("status(1)") == "Expected status(). Nothing was done.\n"
        assert prompt.ask("log('x')") == "Expected log(first, count). Nothing was done.\n"
        assert prompt.ask("add_server(1)") == 'Expected add_server("host:port", ...). Nothing was done.\n'
        assert prompt.ask("replace_server s1").startswith("Expected replace_server(")
        assert prompt.ask("transfer(name='s2')").startswith("Expected transfer(")
        assert prompt.ask("add_server").startswith("No server is named; ")

    def test_the_line_and_the_history_are_limited(self, prompt):
        shown = prompt.type(b"x" * (MAX_LINE_CHARACTERS + 10))
        assert shown.count("x") == MAX_LINE_CHARACTERS
        prompt.type(b"\x15")
        for number in range(MAX_HISTORY_LINES + 20):
            prompt.type(b"why %d\r\n" % number)
        assert prompt.type(UP.encode() * (MAX_HISTORY_LINES + 10)) == "why 20"

    def test_an_endless_control_sequence_is_discarded(self, prompt):
        prompt.type(b"\x1b[" + b"1" * 10_000)
        assert prompt.console._screen.state == b"data"
        assert prompt.ask("why") == "Healthy: nothing is pending.\n"

    def test_quit_and_control_d_close_the_connection(self, tmp_path, cluster):
        for leave in (b"quit\r\n", b"exit()\r\n", b"\x04"):
            telnet = Telnet(tmp_path, cluster)
            telnet.log_in()
            telnet.type(leave)
            assert not telnet.is_open

    def test_nothing_is_run_after_quit(self, prompt, cluster):
        prompt.type(b"quit\r\nadd_server s2\r\n")
        cluster.run(5)
        assert cluster.leader().raft.membership.voters == ("s1",)

    def test_control_c_discards_the_line(self, prompt):
        assert prompt.type(b"remove_server s1\x03").endswith("\ntxraft> ")
        assert prompt.ask("why") == "Healthy: nothing is pending.\n"


class TestLog:
    def test_the_log_has_each_command_with_its_user_and_outcome(self, prompt):
        with log_texts() as texts:
            prompt.ask("members")
            prompt.ask("remove_server('s2')")
            prompt.wait("#1 is done")
        said = "\n".join(texts)
        assert "manhole: alice, by telnet from " in said
        assert "members()" in said and "remove_server('s2')" in said
        assert "remove_server('s2') by alice ended: ok" in said
        assert "('user', \"'alice'\")" in said, "the event has fields"

    def test_the_log_hides_invalid_commands(self, prompt):
        """They may be mistyped passwords."""
        with log_texts() as texts:
            for line in ("hunter2", "hunter2 x", "status hunter2", "status('hunter2')", "'hunter2", "help('hunter2')"):
                prompt.ask(line)
        said = "\n".join(text for text in texts if "help('hunter2')" not in text)
        assert "alice" in said and "hunter2" not in said


LEFT, RIGHT, UP, DELETE = "\x1b[D", "\x1b[C", "\x1b[A", "\x1b[3~"


class TestTyping:
    @pytest.fixture
    def python(self, tmp_path, cluster):
        return Telnet(tmp_path, cluster, mode=PythonTerminal)

    @pytest.mark.parametrize(
        ("keys", "text"),
        [
            ("José", "José"),
            ("日本\u3000😀\xa0e\u0301", "日本\u3000😀\xa0e\u0301"),
            ("aé\x7f日\x7fe\u0301\x7fb", "ab"),
            (f"é日本{LEFT}{LEFT}a{RIGHT}b{RIGHT}", "éa日b本"),
            (f"é日本{LEFT}{LEFT}{DELETE}{RIGHT}", "é本"),
            ("a\x9bb", "ab"),
        ],
    )
    def test_utf_8_arrives_as_typed_even_byte_by_byte(self, python, keys, text):
        python.log_in()
        for byte in f"ascii('{keys}')".encode():
            python.console.dataReceived(bytes([byte]))
        result = f"\n{ascii(text)!r}\n>>> "
        assert python.type(b"\r\n") == result
        assert python.type(f"{UP}\r\n".encode()) == f"ascii('{text}'){result}"

    def test_bytes_of_another_encoding_are_shown_as_wrong(self, prompt):
        assert prompt.type(b"Jos\xe9 Jos\xe9\r\n").startswith("Jos\ufffd Jos\ufffd\n")
        assert prompt.ask("why") == "Healthy: nothing is pending.\n"

    def test_a_command_gets_its_argument_as_typed(self, prompt):
        assert "José" in prompt.ask("transfer('José')")

    def test_a_late_result_keeps_the_line_that_is_being_typed(self, python):
        python.log_in()
        python.type("from twisted.internet.defer import Deferred; d = Deferred()\r\nd\r\n'José".encode())
        python.console._screen.terminalProtocol.namespace["d"].callback(7)
        assert python.transport.value().endswith("Deferred #0 called back: 7\r\n>>> 'José".encode())
        assert python.type(b"'\r\n") == "'\n'José'\n>>> "

    def test_a_script_that_refuses_every_option_gets_its_input_echoed(self, python):
        """As `telnetlib` does."""
        python.type(IAC + DONT + ECHO + IAC + DONT + SGA + IAC + WONT + NAWS)
        python.log_in()
        assert python.type(b"1 + 1\r\n") == "1 + 1\n2\n>>> "

    def test_a_client_that_switches_to_line_mode_gets_only_the_output(self, python):
        python.type(IAC + DO + ECHO + IAC + DONT + ECHO)
        python.log_in()
        assert python.type("'é日'\r\n".encode()) == "'é日'\n>>> "
        assert python.type(b"x = 1\r\n") == ">>> "
        assert python.type(IAC + DO + ECHO + b"x\r\n") == "x\n1\n>>> "


class TestPythonMode:
    @pytest.fixture
    def python(self, tmp_path, cluster):
        telnet = Telnet(tmp_path, cluster, mode=PythonTerminal)
        assert telnet.log_in().endswith(">>> ")
        return telnet

    def test_python_runs_with_the_commands_as_functions(self, python):
        assert python.type(b"1 + 1\r\n").endswith("\n2\n>>> ")
        assert "s1      leader" in python.type(b"members()\r\n")
        assert python.type(b"node.raft.term\r\n").split("\n")[1].isdigit()
        assert python.type(b"[len(v) for v in [members(), why()]]\r\n").count(",") >= 1
        assert "Unknown command" in python.type(b"help('x')\r\n")
        # The greeting says to type help, without parentheses.
        assert "close this connection" in python.type(b"help\r\n")
        assert 'help("command"): list the commands, or explain one.' in python.type(b"[help]\r\n")

    @pytest.mark.parametrize("line", ["add s2", " add_server 's2'", "add s2, "])
    def test_a_command_needs_no_parentheses(self, python, cluster, line):
        assert "<Deferred #0>" in python.type(f"{line}\r\n".encode())
        python.wait("Deferred #0 called back:")
        assert cluster.leader().raft.membership.voters == ("s1", "s2")
        assert "s2      voter" in python.type(b"members\r\n")
        assert "Commands have no flags here" in python.type(b"add --learner s3\r\n")

    def test_the_name_of_a_command_can_still_be_a_variable(self, python):
        assert python.type(b"log = 7\r\n") == "log = 7\n>>> "
        assert python.type(b"log - 2\r\n") == "log - 2\n5\n>>> "
        assert python.type(b"x = [\r\nwhy\r\n]\r\ncallable(x[0])\r\n").endswith("True\n>>> ")

    @pytest.mark.parametrize("line", [b"print 'secret'", b"x = 'secret", b"1 / len('secret'[:0])", b"add = 'secret"])
    def test_an_error_appears_at_the_prompt_even_if_the_program_has_an_excepthook(self, python, monkeypatch, line):
        hooked = []
        monkeypatch.setattr("sys.excepthook", lambda *error: hooked.append(error))
        with log_texts() as texts:
            shown = python.type(line + b"\r\n")
        assert re.search(r"\n(Syntax|ZeroDivision)Error: .*\n>>> $", shown), shown
        assert not hooked and "secret" not in "".join(texts)

    def test_a_deferred_shows_its_result_or_its_failure(self, python):
        assert "<Deferred #0>" in python.type(b"add_server('s2')\r\n")
        assert "s2      voter" in python.wait("Deferred #0 called back:")
        python.type(b"add_server('s3')\r\n")
        assert "s3 is catching up" in python.wait("catching up")
        assert "3 could not catch up" in python.wait("Deferred #1 failed:")

    def test_an_unexpected_failure_shows_its_type(self, python):
        python.type(b"from twisted.internet.defer import Deferred; d = Deferred()\r\n")
        python.type(b"d\r\n")
        assert "failed: ValueError: no" in python.type(b"d.errback(ValueError('no'))\r\n")

    def test_a_statement_can_have_several_lines(self, python):
        assert python.type(b"for i in range(2):\r\n").endswith("... ")
        python.type(b"    print(i + 40)\r\n")
        assert "40\n41\n" in python.type(b"\r\n")

    def test_exit_closes_only_the_connection(self, tmp_path, cluster, python):
        for leave in (b"raise SystemExit\r\n", b"quit()\r\n", b"exit\r\n"):
            telnet = Telnet(tmp_path, cluster, mode=PythonTerminal)
            telnet.log_in()
            telnet.type(leave)
            assert not telnet.is_open

    def test_the_log_has_python_without_the_content_of_strings(self, python):
        with log_texts() as texts:
            python.type(b"x = len(b'payload') + len('secret') + len(f'{1}secret')\r\n")
            python.type(b"'secret\r\n")
            python.type(b"node.propose(b'payload')\r\n")
        said = "\n".join(texts)
        assert "x = len(...) + len(...) + len(...)" in said and "node.propose(...)" in said
        assert "payload" not in said and "secret" not in said

    def test_strings_are_removed_everywhere(self):
        assert without_strings("def f(x='a'):\n    'doc'\n    return x['k']") == (
            "def f(x=...):;     ...;     return x[...]"
        )
        assert without_strings("'open") == "invalid Python"

    def test_a_password_is_not_run_as_python(self, tmp_path, cluster):
        telnet = Telnet(tmp_path, cluster, mode=PythonTerminal)
        telnet.type(USER.encode() + b"\r\n1 + 1\r\n")
        assert "2" not in telnet.wait("Wrong user or password.")

"""`raftctl call` and `raftctl show`, and their routes, on simulated servers."""

import dataclasses
import datetime as dt
import json
from collections import defaultdict
from typing import NamedTuple

import pytest
from twisted.internet.defer import CancelledError, Deferred, succeed

from tests.support.http import Admin, started
from tests.support.nodes import stop_serving
from tests.support.raftctl import Terminal
from tests.support.stored import Shop
from tests.support.typed_site import Site
from txraft import Machine, command, query
from txraft.core.levels import Level
from txraft.errors import ChildFailed
from txraft.parts import Jobs
from txraft.typed.admin import application
from txraft.typed.state_machine import TypedStateMachine

TOKEN, MONITOR = b"0123456789abcdef-operator", b"0123456789abcdef-monitor"


class Stay(NamedTuple):
    room: int
    length: dt.timedelta


@dataclasses.dataclass
class Guest:
    name: str
    stays: list[Stay]


class Hotel(Machine):
    """Rooms and money."""

    balances: dict[str, int]
    guests: dict[int, Guest]
    mails: Jobs[str]

    @command
    def deposit(self, account: str, amount: int = 1) -> int:
        """
        Return the new balance.

        Nothing is checked.
        """
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @query
    def balance(self, account: str) -> int:
        return self.balances[account]

    @query
    def echo(self, text: str | None = "", data: bytes = b"") -> tuple[str | None, bytes]:
        return text, data

    @command
    def fill(self, count: int) -> None:
        self.guests = defaultdict(list, {n: Guest(f"é{n}", [Stay(n, dt.timedelta(days=1))]) for n in range(count)})

    @query
    def knows(self, guests: list[Guest]) -> bool:
        return all(each in self.guests.values() for each in guests)

    @query
    def everybody(self) -> list[Guest]:
        return [*self.guests.values()]


@pytest.fixture
def site(monkeypatch):
    return Site(monkeypatch, Hotel)


@pytest.mark.gate
def test_words_mean_what_a_person_expects(site):
    for line, result in [
        ("deposit ann 20", "20"),
        ("deposit amount=-5 account=ann", "15"),
        ("deposit ann --timeout 5 -5", "10"),
        ("deposit ann -1e1", "0"),
        ("deposit 007 amount:=2", "2"),
        ("balance 007", "2"),
        (f"deposit big {10**30}", str(10**30)),
        ("echo null YQ==", '["null", "YQ=="]'),
        ("echo text:=null", '[null, ""]'),
        ("echo text=a=b", '["a=b", ""]'),
        ("echo -- --text=b", '["--text=b", ""]'),
        ("echo '\x1b\x9bé'", '["\\u001b\\u009bé", ""]'),
        ("mails.put hello delay=5m", "1"),
    ]:
        assert site.raftctl(f"call {line}") == (0, result, ""), line
    assert site.raftctl("show balances") == (0, f'{{"ann": 0, "007": 2, "big": {10**30}}}', "")


@pytest.mark.gate
def test_mistakes_are_named_and_change_nothing(site):
    before = site.leader.raft.log.last_index
    for line, message in [
        ("depsit ann", 'Hotel has no command or query "depsit"; did you mean deposit? Nothing was done.'),
        ("''", 'has no command or query ""'),
        ("put a", "did you mean mails.put?"),
        ("deposit ann amuont=5", "did you mean amount"),
        ("deposit ann five", 'amount: expected an integer, got "five". Nothing was done.'),
        ("deposit", "account is missing, for deposit(account: str, amount: int = 1) -> int"),
        ("deposit a 1 2", '"2" is one argument too many'),
        ("deposit a account=b", "account is given twice"),
        ("deposit a account:=1", '"account" is given twice'),
        ("deposit a amount:=x", "amount: this isn't JSON"),
        ("deposit a --watch", "only a query can be watched"),
    ]:
        status, out, err = site.raftctl(f"call {line}")
        assert (status, out, message in err) == (2, "", True), (line, err)
    assert site.leader.raft.log.last_index == before
    status, _, err = site.raftctl("call balance bob")
    assert (status, err.startswith("balance raised KeyError: 'bob'."), "test_application.py:" in err) == (1, True, True)
    assert "Nothing was changed." in err
    assert "unless the command called keep_changes()" in site.raftctl("call mails.renew 1 1 -1")[2]
    error = json.loads(site.raftctl("call balance bob --json")[1])["error"]
    assert (error["exception"], error["attributes_json"]) == ("KeyError", "{}")


def test_the_caller_is_told_that_a_failed_command_keeps_its_changes_under_the_old_rule(monkeypatch):
    monkeypatch.setattr(TypedStateMachine, "txraft_levels", (Level.V0_15,))
    monkeypatch.setattr("txraft.node.upgrades.CURRENT", Level.V0_15)
    assert "before the exception are kept" in Site(monkeypatch, Hotel).raftctl("call mails.renew 1 1 -1")[2]


def test_methods_are_listed_with_signatures_and_docstrings(site):
    lines = [line.strip() for line in site.raftctl("call")[1].splitlines()]
    assert lines[:6] == [
        *("Hotel, version 1", "Rooms and money.", ""),
        *("command deposit(account: str, amount: int = 1) -> int", "Return the new balance."),
        "query   balance(account: str) -> int",
    ]
    assert "The part mails (Jobs)" in lines
    assert "deposit" not in site.raftctl("call mails")[1]
    assert site.raftctl("call deposit --help")[1].endswith("Nothing is checked.")
    assert site.raftctl("call knows -h")[1].splitlines()[1:] == [
        "Guest is an object with name, stays.",
        "Stay is an array.",
    ]
    site.stream = Terminal
    brief = site.raftctl("call")[1]
    assert ("deposit(" in brief, "see `raftctl call mails`" in brief, "mails.put(" in brief) == (True, True, False)
    [account, amount] = site.admin.post("/v1/methods", {}).json["methods"][0]["parameters"]
    assert (account["default_json"], amount["schema"]) == (None, {"type": "integer", "default": 1})


@pytest.mark.gate
def test_command_without_an_answer_is_not_repeated(site):
    site.addresses.append(f"{site.other.settings.server_id}:29998")
    site.servers.lose_answer_of = "/v1/call"
    status, _, err = site.raftctl("call deposit ann 20")
    assert (status, err.startswith("Outcome of a command unknown"), "safe to run twice" in err) == (
        1,
        True,
        True,
    )
    site.servers.lose_answer_of = "/v1/call"
    assert site.raftctl("call balance ann") == (0, "20", "")


def test_server_says_that_the_outcome_is_unknown(site):
    admin, last = Admin(site.cluster, site.leader), site.leader.raft.log.last_index
    asked = admin.begin(
        "POST", "/v1/call", b'{"method": "fill", "arguments": {"count": 1}}', content_type="application/json"
    )
    assert site.cluster.run_until(lambda: site.leader.raft.log.last_index > last)
    for node in (site.node, site.other):
        site.cluster.crash(node.settings.server_id)
    assert site.cluster.run_until(lambda: asked.is_answered, 60)
    error = asked.answer.json["error"]
    assert (asked.answer.code, error["code"], "may have run" in error["advice"]) == (504, "outcome_unknown", True)


@pytest.mark.gate
def test_watch_prints_each_change_and_goes_on_at_another_server(site):
    site.raftctl("call deposit ann 1")
    watching, out, _ = site.begin("call balance ann --watch")

    def wait(seconds):
        waited = Deferred()
        site.cluster.clock.callLater(seconds, waited.callback, None)
        site.servers.result(waited)

    wait(0.2)
    site.node.stopService()
    site.addresses = [f"{site.other.settings.server_id}:29998"]
    site.raftctl("call deposit ann 1")
    wait(3)
    assert out.getvalue() == "1\n2\n"
    wait(12)
    site.raftctl("call deposit bob 1")
    site.raftctl("call deposit ann 1")
    wait(1)
    watching.cancel()
    assert (site.servers.result(watching), out.getvalue()) == (0, "1\n2\n3\n")


def test_only_watches_that_wait_count_for_the_limit_and_each_end_frees_a_place(site, monkeypatch):
    monkeypatch.setattr(application, "MAX_WATCHES", 1)

    def watch(seen, wait_ms):
        request = {"method": "balance", "positional": ["ann"]}
        return Deferred.fromCoroutine(
            site.admin.operations.feature(application.Application).watch(seen, wait_ms, **request)
        )

    site.raftctl("call deposit ann 1")
    seen = site.servers.result(watch("", 0))["digest"]
    waiting = watch(seen, 30_000)
    site.cluster.run(0.5)
    assert site.servers.result(watch(seen, 300)) == {"result_json": None, "digest": seen, "pause_ms": 300}
    assert site.servers.result(watch("", 300))["result_json"] == "1"
    waiting.cancel()
    assert isinstance(site.servers.result(waiting), CancelledError)
    # Even without any time to wait, the first read is completed.
    assert site.servers.result(watch("", 0))["result_json"] == "1"
    for _ in range(2):
        assert site.servers.result(watch(seen, 300)) == {"result_json": None, "digest": seen, "pause_ms": 0}


def test_show_follows_a_path(site):
    site.raftctl("call fill 3")
    whole = json.loads(site.raftctl("show")[1])
    assert ([*whole], whole["guests"]["2"]) == (["balances", "guests", "mails"], {"name": "é2", "stays": [[2, 86400]]})
    assert site.raftctl("show guests 2 stays -1 room") == (0, "2", "")
    assert site.raftctl("show mails._last_id") == site.raftctl("show mails _last_id") == (0, "0", "")
    for path, message in [
        ("gests", 'has no "gests"; did you mean guests?'),
        ("guests 3", 'has no "3"; there is 0, 1, 2'),
        ("guests 2 stays 1", "use an index from 0 to 0"),
        ("guests 2 name x", "guests 2 name is a single str"),
        ("balances ann", "it is empty"),
    ]:
        status, out, err = site.raftctl(f"show {path}")
        assert (status, out, message.lower() in err.lower()) == (1, "", True), err


class Forker:
    def __init__(self):
        self.jobs = 0

    def run(self, job):
        self.jobs += 1
        return succeed(job(lambda: None))


def test_only_large_work_is_left_to_a_child(site):
    site.raftctl("call fill 4000")
    forker = site.admin.operations.feature(application.Application)._forker = Forker()
    page = site.admin.post("/v1/state/page", {"path": ["guests"], "offset": 3999}).json
    preview = '{"name": "é3999", "stays": [[3999, 86400]]}'
    assert (page["size"], page["items"]) == (4000, [{"key": "3999", "type": "Guest", "size": 2, "preview": preview}])
    root = site.admin.post("/v1/state/page", {}).json
    assert [(each["key"], each["type"]) for each in root["items"]][::2] == [("balances", "dict"), ("mails", "Jobs")]
    assert len(root["items"][1]["preview"]) == 203
    assert site.admin.post("/v1/state", {"path": ["guests", "7", "name"]}).json == "é7"
    assert site.admin.post("/v1/state", {"path": ["guests", "x"]}).code == 404
    assert (forker.jobs, len(site.node.machine.machine.guests)) == (0, 4000)
    assert len(site.admin.post("/v1/state", {}).json["guests"]) == 4000
    assert len(json.loads(site.admin.post("/v1/call", {"method": "everybody"}).json["result_json"])) == 4000
    assert forker.jobs == 2

    def die(job):
        raise ChildFailed("signal 9")

    forker.run = die
    assert "signal 9" in site.admin.post("/v1/state", {}).json["error"]["message"]


def test_long_json_is_read_in_pieces():
    value = ["a" * 100_000, *range(5000)]
    file = application.JsonFile(application._packed(value, [0, 0], lambda count: None))
    data = b""
    while piece := file.read(len(data), 999).result:
        assert len(piece) <= 999
        data += piece
    assert (json.loads(data), len(data)) == (value, file.size)


def test_state_of_a_follower_that_is_behind_has_all_acknowledged_writes(site):
    method = {"method": "deposit", "positional": ["ann"]}
    for count in (1, 2):
        Admin(site.cluster, site.leader).post("/v1/call", method)
        assert site.node.raft.applied_index < site.leader.raft.applied_index
        assert site.admin.post("/v1/state", {"path": ["balances"]}).json == {"ann": count}


REQUESTS = {
    "/v1/methods": {},
    "/v1/call": {"method": "echo"},
    "/v1/watch": {"method": "echo"},
    "/v1/state": {},
    "/v1/state/page": {},
}


@pytest.mark.parametrize("flag", ["restriction", "refuses_clients"])
def test_monitor_gets_nothing_and_unfit_server_gives_nothing(site, flag):
    admin = Admin(site.cluster, site.node, token=TOKEN, monitor_token=MONITOR)

    def codes(token):
        return {admin.post(*each, authorization=f"Bearer {token.decode()}").code for each in REQUESTS.items()}

    assert (codes(TOKEN), codes(MONITOR)) == ({200}, {403})
    for path, body in REQUESTS.items():
        stop_serving(site.node, flag)
        assert site.admin.post(path, body).code == 503, path


def test_a_command_that_a_browser_sends_again_runs_once(site):
    def call(method, request_id):
        return site.admin.post("/v1/call", {"method": method, "arguments": {"account": "zoe"}, "id": request_id})

    assert [call("deposit", each).code for each in ("one", "one", "two", "", "")] == [200, 504, 200, 200, 200]
    assert [call("balance", "three").json for _ in range(2)] == 2 * [{"result_json": "4"}]


def test_other_state_machines_get_a_clear_answer():
    _, admin = started(size=1)
    for path, body in REQUESTS.items():
        error = admin.post(path, body).json["error"]
        assert (error["code"], "is not a txraft.Machine" in error["message"]) == ("not_typed", True)


def test_database_shows_its_tables_and_a_failed_command_is_said_to_be_undone(monkeypatch):
    site = Site(monkeypatch, Shop)
    assert site.raftctl("call order ann 5") == (0, "1", "")
    assert site.raftctl("show db") == (0, '{"orders": "1 row; use `raftctl sql`"}', "")
    assert json.loads(site.raftctl("show")[1])["db"] == {"orders": "1 row; use `raftctl sql`"}
    assert "Nothing was changed, unless" in site.raftctl("call order ann -5")[2].splitlines()[0]


def test_result_that_is_too_long_is_an_error_that_says_that_the_method_has_run(site, monkeypatch):
    monkeypatch.setattr(application, "MAX_RESULT_BYTES", 2)
    status, out, err = site.raftctl("call deposit ann 100")
    assert (status, out, "has run" in err, "more than 2 bytes" in err) == (1, "", True, True)

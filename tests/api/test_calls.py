"""Calls, watches, keys and users over HTTP, in a simulated cluster."""

import json
import sys
from dataclasses import dataclass
from datetime import timedelta

import jsonschema
import pytest

from tests.support.awkward import Awkward
from tests.support.simulated_api import PASSWORD, serving
from txraft import Machine, command, query
from txraft.api.arguments import MAX_VALUES, identity_of
from txraft.errors import ConfigError
from txraft.sessions.users import ChangeKind
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_values import loads
from txraft.typed.state_machine import TypedStateMachine

IS_3_11 = sys.version_info < (3, 12)
DEPOSIT, BALANCE, FIVE = "/call/deposit", "/call/balance?account=ann", {"account": "ann", "amount": 5}
EVENTS = {"Accept": "text/event-stream"}


class TooMuch(Exception):
    def __init__(self, limit):
        super().__init__(f"at most {limit}")
        self.limit = limit


class Notes(Machine):
    texts: list[str]

    @command
    def add(self, text: str) -> None:
        self.texts.append(text)

    @query
    def count(self) -> int:
        return len(self.texts)


class Bank(Machine):
    """Accounts."""

    balances: dict[str, int]
    notes: Notes

    @command
    def deposit(self, account: str, amount: int = 1) -> int:
        """Pay money in."""
        if amount > 100:
            raise TooMuch(100)
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @query
    def balance(self, account: str) -> int:
        if self.balances.get(account) == 13:
            raise ValueError("unlucky")
        return self.balances.get(account, 0)

    @command
    def numbers(self, count: int) -> dict[str, list[timedelta]]:
        return {"all": [timedelta(seconds=each) for each in range(count)]}

    @query
    def negate(self, value: bool) -> bool:
        return not value

    @command
    def broken(self) -> int:
        return "five"


@pytest.fixture(autouse=True)
def children_never_die(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


@pytest.fixture
def bank():
    return serving(Bank)


@pytest.mark.gate
def test_any_server_answers_commands_and_queries():
    ports = serving(Bank, 3)
    assert [ports.ask("POST", DEPOSIT, FIVE, at=name).json for name in ports.cluster.ids] == [5, 10, 15]
    assert [ports.ask("GET", BALANCE, at=name).body for name in ports.cluster.ids] == [b"15\n"] * 3
    assert ports.ask("POST", "/call/balance", {"account": "ann"}).json == 15
    head = ports.ask("HEAD", BALANCE)
    assert (head.status, head.headers["content-length"], head.body) == (200, "3", b"")


@pytest.mark.parametrize(
    ("request_", "headers", "problem", "words"),
    [
        (("POST", DEPOSIT, {"account": 5}), {}, (400, "wrong_arguments"), "account: expected a text"),
        (("POST", DEPOSIT, {}), {}, (400, "wrong_arguments"), "account is missing"),
        (("POST", DEPOSIT, ["ann"]), {}, (400, "wrong_arguments"), "JSON object"),
        (("GET", f"{BALANCE}&account=bob"), {}, (400, "wrong_arguments"), "account is given twice"),
        (("GET", "/call/balance?account=%ff"), {}, (400, "bad_request"), "UTF-8"),
        (("POST", DEPOSIT, b"{'a'"), {}, (400, "bad_request"), "isn't JSON"),
        # Newer Pythons parse deeper, and find that the end is missing.
        (("POST", DEPOSIT, b"[" * 9000), {}, (400, "bad_request"), "too deeply" if IS_3_11 else "isn't JSON"),
        (("POST", f"{DEPOSIT}?amount=5", FIVE), {}, (400, "bad_request"), "not in the URL"),
        (("GET", BALANCE, FIVE), {}, (400, "bad_request"), "use POST"),
        (("POST", DEPOSIT, FIVE), {"Idempotency_Key": "x" * 256}, (400, "bad_request"), "1 to 255"),
        (("POST", DEPOSIT, FIVE), {"Idempotency_Key": ""}, (400, "bad_request"), "1 to 255"),
        (("POST", DEPOSIT, FIVE), {"Idempotency_Key": "a", "idempotency_key": "b"}, (400, "bad_request"), "twice"),
        (("POST", "/call/depost", FIVE), {}, (404, "not_found"), "did you mean deposit?"),
        (("POST", "/call/wake"), {}, (404, "not_found"), "no command or query"),
        (("GET", "/v1/status"), {}, (404, "not_found"), "/openapi.json"),
        (("GET", f"{DEPOSIT}?account=ann"), {}, (405, "method_not_allowed"), "use POST"),
        (("DELETE", BALANCE), {}, (405, "method_not_allowed"), "use GET"),
        (("POST", DEPOSIT, FIVE), EVENTS, (406, "not_acceptable"), "is a command"),
        (("POST", DEPOSIT, {"account": "x" * (1 << 20)}), {}, (413, "too_large"), "max_command_bytes"),
        (("POST", DEPOSIT, FIVE), {"Content_Type": "text/plain"}, (415, "not_json"), "curl --json"),
        (("POST", DEPOSIT, FIVE), {"Content_Encoding": "gzip"}, (415, "not_json"), "Content-Encoding"),
    ],
)
def test_a_wrong_request_does_nothing_and_says_why(bank, request_, headers, problem, words):
    client = bank.connect()
    response = client.ask(*request_, **headers)
    assert response.problem == problem
    assert words in response.json["detail"]
    assert client.ask("GET", BALANCE).json == 0


@pytest.mark.parametrize("depth", [500, 1200, 4000])
@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"a":', b"}")])
def test_a_deep_body_is_refused_however_deep_this_python_can_parse(bank, depth, opening, closing):
    client, value = bank.connect(), opening * depth + b"1" + closing * depth
    for body in (value, b'{"account": %s}' % value):
        assert client.ask("POST", DEPOSIT, body).status == 400


def test_a_query_string_may_have_a_boolean_as_python_writes_it(bank):
    assert [bank.ask("GET", f"/call/negate?value={each}").json for each in ("True", "false")] == [False, True]


def test_a_url_that_is_not_percent_encoded_gets_advice(bank):
    assert "percent-encoded" in bank.ask("GET", "/call/balance?account=Zoë").json["detail"]


@dataclass
class Ticket:
    seat: int

    def __post_init__(self):
        if self.seat < 0:
            sys.exit("no such seat")


class Theatre(Machine):
    @command
    def book(self, ticket: Ticket) -> None: ...


def test_an_argument_whose_class_exits_is_a_wrong_argument():
    response = serving(Theatre).ask("POST", "/call/book", {"ticket": {"seat": -1}})
    assert (response.status, response.json["detail"]) == (400, "ticket: SystemExit: no such seat")


def test_a_wrong_argument_is_named_in_a_member(bank):
    assert bank.ask("POST", DEPOSIT, {"account": "ann", "amount": 1.5}).json["argument"] == "amount"


@pytest.mark.parametrize(
    "value",
    [
        b"[%b1]" % (b"1," * MAX_VALUES),
        b"[%b1]" % (b"1.5," * 400_000),
        b"[%b1]" % (b"1e4000," * 30),
        b"[%b1]" % ((b"9" * 4000 + b",") * 30),
        b"{%b}" % b",".join(b'"%d%b": 1' % (each, b"9" * 4000) for each in range(1, 30)),
        b'{"[%b1]": 1}' % (b"1," * MAX_VALUES),
        b'{"[%b1]": 1}' % (b"1," * 400_000),
    ],
    ids=len,
)
def test_arguments_that_would_take_long_to_convert_are_refused(value):
    assert serving(Awkward).ask("POST", "/call/anything", b'{"value": %b}' % value).problem == (413, "too_large")


def test_the_commas_of_a_text_are_no_values():
    value = ['",[{\\' * 30_000, *range(MAX_VALUES - 2)]
    assert serving(Awkward).ask("POST", "/call/anything", {"value": value}).json == value


@pytest.mark.gate
def test_the_exception_of_a_command_comes_without_the_lines_of_the_server(bank):
    response = bank.ask("POST", DEPOSIT, {"account": "ann", "amount": 101})
    assert response.problem == (409, "raised")
    found = {name: response.json[name] for name in ("exception", "detail", "attributes")}
    assert found == {"exception": "TooMuch", "detail": "at most 100", "attributes": {"limit": 100}}
    assert b".py" not in response.body


def test_a_result_of_another_type_is_the_fault_of_the_server(bank):
    assert bank.ask("POST", "/call/broken").problem == (500, "wrong_result")


def test_a_large_result_becomes_json_in_slices(bank, monkeypatch):
    monkeypatch.setattr("txraft.api.answers.SLICE_S", 0)
    client = bank.connect()
    reactor, turns = client.connection.host.reactor, []
    later = reactor.callLater
    monkeypatch.setattr(
        reactor, "callLater", lambda delay, step, *more: turns.append(step) or later(delay, step, *more)
    )
    assert client.ask("POST", "/call/numbers", {"count": 9000}).json == {"all": [*range(9000)]}
    assert sum(getattr(step, "__qualname__", "") == "Turns._next" for step in turns) >= 9


@pytest.mark.parametrize(
    ("parts", "statuses"), [((), [404, 404]), (["notes"], [200, 200]), (["notes.count"], [404, 200])]
)
def test_a_part_is_served_only_if_the_configuration_names_it(parts, statuses):
    ports = serving(Bank, parts=parts)
    responses = ports.ask("POST", "/call/notes.add", {"text": "x"}), ports.ask("GET", "/call/notes.count")
    assert [each.status for each in responses] == statuses
    paths = ports.ask("GET", "/openapi.json").json["paths"]
    assert [200 if f"/call/notes.{name}" in paths else 404 for name in ("add", "count")] == statuses
    assert parts or b"notes.count" not in responses[0].body


def test_an_unknown_part_ends_the_start():
    with pytest.raises(ConfigError, match=r"api_parts: .* note; did you mean notes"):
        serving(Bank, parts=["note"])


# -- failures of the cluster


def test_a_server_without_a_leader_says_that_nothing_was_done():
    ports = serving(Bank, 3)
    leader = ports.cluster.elect().raft.server_id
    last, other = (name for name in ports.cluster.ids if name != leader)
    ports.cluster.crash(leader), ports.cluster.crash(other)
    ports.cluster.run(1)
    for response in ports.ask("POST", DEPOSIT, FIVE, at=last), ports.ask("GET", BALANCE, at=last):
        assert (response.problem, response.headers["retry-after"]) == ((503, "not_done"), "1")


@pytest.mark.parametrize("key", [{}, {"Idempotency_Key": "one"}])
def test_a_leader_that_loses_its_majority_says_that_the_outcome_is_unknown(key):
    ports = serving(Bank, 3)
    client, leader = ports.connect(), ports.cluster.elect().raft.server_id
    others = [name for name in ports.cluster.ids if name != leader]
    for name in others:
        ports.cluster.crash(name)
    assert client.ask("POST", DEPOSIT, FIVE, **key).problem == (504, "outcome_unknown")
    ports.cluster.start(others[0])
    ports.cluster.elect()
    assert ports.ask("GET", BALANCE, at=others[0]).json == 5
    assert ports.ask("POST", DEPOSIT, FIVE, at=others[0], **key).json == (5 if key else 10)


def test_a_quarantined_server_passes_watches_and_calls_to_the_leader():
    ports = serving(Bank, 3)
    cluster = ports.cluster
    cluster.record.compares, cluster.record.skews = True, {}
    for name in cluster.ids:
        cluster.crash(name)
    cluster.start()
    cluster.run(2)
    odd = next(name for name in cluster.ids if name != cluster.elect().raft.server_id)
    watching = ports.connect(odd).begin("GET", BALANCE, **EVENTS)
    cluster.record.skews[odd] = b"odd"
    cluster.elect().replicas.check()
    assert cluster.run_until(lambda: cluster.node(odd).replicas.is_quarantined)
    cluster.servers[odd].machine.machine.balances["ann"] = 77
    assert ports.ask("GET", BALANCE, at=odd).json == 0
    assert ports.ask("POST", DEPOSIT, FIVE, at=odd).json == 5
    cluster.run(0.5)
    assert (watching.response.events, len(cluster.node(odd).watches)) == ([0, 5], 0)


# -- idempotency keys


def test_a_key_runs_once_on_any_server_and_across_a_change_of_the_leader():
    ports = serving(Bank, 3)
    assert ports.ask("POST", DEPOSIT, FIVE, Idempotency_Key="order-17").json == 5
    ports.cluster.crash(ports.cluster.elect().raft.server_id)
    for node in ports.cluster.running():
        again = {"amount": 5.0, "account": "ann"}
        assert ports.ask("POST", DEPOSIT, again, at=node.raft.server_id, Idempotency_Key='"order-17"').json == 5
    assert ports.ask("POST", DEPOSIT, {"account": "ann"}, Idempotency_Key="order-17").problem == (422, "key_reused")
    assert ports.ask("GET", BALANCE).json == 5


def test_an_exception_is_repeated_and_a_wrong_request_leaves_its_key_unused(bank):
    assert bank.ask("POST", DEPOSIT, {}, Idempotency_Key="one").status == 400
    first, second = (bank.ask("POST", DEPOSIT, FIVE | {"amount": 101}, Idempotency_Key="one") for _ in range(2))
    assert (first.status, first.body) == (409, second.body)
    assert bank.ask("POST", DEPOSIT, FIVE, Idempotency_Key="one").status == 422


def test_a_user_at_the_limit_learns_when_a_key_expires():
    ports = serving(Bank, max_idempotency_keys=1, idempotency_age=59_500)
    ports.ask("POST", DEPOSIT, FIVE, Idempotency_Key="one")
    response = ports.ask("POST", DEPOSIT, FIVE, Idempotency_Key="two")
    assert (response.problem, response.headers["retry-after"]) == ((429, "too_many_keys"), "60")
    assert ports.ask("POST", DEPOSIT, FIVE).json == 10


def test_an_answer_that_is_too_large_to_keep_is_gone(bank):
    first, second = (bank.ask("POST", "/call/numbers", {"count": 20_000}, Idempotency_Key="one") for _ in range(2))
    assert (first.status, second.problem) == (200, (410, "answer_not_kept"))


def identity(name, text):
    return identity_of(describe_machine(TypedStateMachine(Awkward)).methods[name], loads(text))


@pytest.mark.parametrize(
    ("name", "one", "other", "is_same"),
    [
        ("records", '{"tree": {"name": "", "tags": ["a", "b"]}}', '{"tree": {"tags": ["b", "a"], "name": ""}}', True),
        ("records", '{"tree": {"name": ""}}', '{"tree": {"name": ""}, "pet": null, "at": [1, 0]}', True),
        ("records", '{"tree": {"name": ""}, "at": [1, 2]}', '{"tree": {"name": ""}, "at": [2, 1]}', False),
        ("anything", '{"value": [1, 2]}', '{"value": [2, 1]}', False),
        ("anything", '{"value": [0.50, 1e20, 20.0]}', '{"value": [5e-1, 100000000000000000000, 20]}', True),
        ("anything", '{"value": 0.1}', '{"value": 0.1000000000000000000000000000000001}', False),
        ("anything", '{"value": 1}', '{"value": true}', False),
        ("anything", '{"value": 1}', '{"value": "1"}', False),
    ],
)
def test_equal_arguments_have_one_identity(name, one, other, is_same):
    assert (identity(name, one) == identity(name, other)) is is_same


def test_the_identity_of_a_call_never_changes():
    found = identity("numbers", '{"whole": 1e30, "fraction": 0.50, "exact": "1.0"}')
    assert found == b'["numbers",[["exact","1.0"],["fraction",0.5],["whole",1E+30]]]'


# -- users and origins


def test_users_have_the_rights_of_clients(bank):
    client = bank.connect()
    assert client.ask("POST", DEPOSIT, FIVE, user="nobody").json == 5
    bank.change_user(ChangeKind.ADD, "ann", PASSWORD)
    bank.change_user(ChangeKind.ADD, "bob", PASSWORD, may_write=False)
    for target in BALANCE, "/openapi.json", "/call/unknown":
        response = client.ask("GET", target)
        assert (response.problem, response.headers["www-authenticate"][:5]) == ((401, "login_needed"), "Basic")
    assert client.ask("POST", DEPOSIT, FIVE, user="ann").json == 10
    assert client.ask("GET", BALANCE).status == 401
    assert client.ask("GET", BALANCE, user="ann", password="wrong").status == 401
    assert client.ask("GET", BALANCE, Authorization="Bearer x").status == 401
    assert client.ask("GET", BALANCE, user="bob").json == 10
    assert client.ask("POST", DEPOSIT, FIVE, user="bob").problem == (403, "forbidden")
    assert client.ask("GET", "/openapi.json", user="bob").json["security"] == [{"user": []}]


def test_an_open_connection_loses_the_rights_that_its_user_has_lost(bank):
    bank.change_user(ChangeKind.ADD, "ann", PASSWORD)
    client = bank.connect()
    assert client.ask("POST", DEPOSIT, FIVE, user="ann", Idempotency_Key="one").json == 5
    bank.change_user(ChangeKind.CHANGE, "ann", may_write=False)
    assert client.ask("POST", DEPOSIT, FIVE, user="ann").status == 403
    assert client.ask("POST", DEPOSIT, FIVE, user="ann", Idempotency_Key="one").status == 403
    bank.change_user(ChangeKind.CHANGE, "ann", "another password")
    assert client.ask("GET", BALANCE, user="ann").status == 401


def test_each_user_has_its_own_keys(bank):
    for name in "ann", "bob":
        bank.change_user(ChangeKind.ADD, name, PASSWORD)
    answers = [bank.ask("POST", DEPOSIT, FIVE, user=name, Idempotency_Key="one").json for name in ("ann", "bob", "ann")]
    assert answers == [5, 10, 5]


def test_a_server_that_starts_lets_nobody_in_before_it_knows_the_users():
    ports = serving(Bank, 3)
    late = next(name for name in ports.cluster.ids if name != ports.cluster.elect().raft.server_id)
    ports.cluster.crash(late)
    ports.change_user(ChangeKind.ADD, "ann", PASSWORD)
    ports.cluster.start(late)
    stranger, ann = ports.connect(late).begin("POST", DEPOSIT, FIVE), ports.connect(late)
    assert (ann.ask("GET", BALANCE, user="ann").json, stranger.wait().status) == (0, 401)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://other.example"}, 403),
        ({"Origin": "http://localhost:3000"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec_Fetch_Site": "cross-site"}, 403),
        ({"Sec_Fetch_Site": "same-site"}, 403),
        ({"Referer": "http://other.example/localhost:8080"}, 403),
        ({"Host": "rebound.example", "Origin": "http://rebound.example"}, 403),
        ({"Host": "shop.example", "Origin": "https://shop.example"}, 200),
        ({"Host": "[::1]:8080", "Referer": "http://[::1]:8080/a/b"}, 200),
        ({"Sec_Fetch_Site": "none"}, 200),
    ],
)
def test_a_page_of_another_origin_makes_no_call(bank, headers, status):
    client = bank.connect()
    assert client.ask("GET", BALANCE).json == 0
    responses = client.ask("GET", BALANCE, **headers), client.ask("POST", DEPOSIT, FIVE, **headers)
    assert [each.status for each in responses] == [status, status]


@pytest.mark.parametrize(
    ("host", "headers", "status"),
    [
        ("shop.example", {"Host": "other.example", "Origin": "http://shop.example"}, 200),
        ("rebound.example", {}, 403),
        ("localhost@rebound.example", {}, 403),
        ("", {}, 403),
        ("shop.example", {"Origin": "http://localhost:8080"}, 403),
    ],
)
def test_the_host_of_a_whole_url_is_checked_instead_of_the_header(bank, host, headers, status):
    client = bank.connect()
    assert client.ask("GET", BALANCE).json == 0
    assert client.ask("GET", f"http://{host}{BALANCE}", **headers).status == status


def test_a_proxy_that_changes_the_host_is_named_as_a_cause(bank):
    detail = bank.ask("GET", BALANCE, Host="shop.example", Origin="http://shop.example:8000").json["detail"]
    assert 'the Host header, which is "shop.example"' in detail


# -- watches


def test_a_watch_sends_each_new_result_and_ends_with_an_exception(bank):
    client = bank.connect()
    assert client.ask("GET", BALANCE, **EVENTS).headers["content-type"] == "text/event-stream; charset=utf-8"
    for account, amount in ("ann", 5), ("bob", 1), ("ann", 7), ("ann", 1):
        bank.ask("POST", DEPOSIT, {"account": account, "amount": amount})
        bank.cluster.run(0.1)
    *results, last = client.response.events
    assert (results, last["exception"], client.response.is_complete) == ([0, 5, 12], "ValueError", True)
    assert bank.ask("GET", BALANCE, **EVENTS).problem == (409, "raised")


def test_a_slow_client_skips_results_but_not_the_last_one(bank):
    client = bank.connect()
    client.ask("GET", BALANCE, **EVENTS)
    client.connection.pauseProducing()
    for _ in range(9):
        bank.ask("POST", DEPOSIT, FIVE)
        bank.cluster.run(0.1)
    client.connection.resumeProducing()
    bank.cluster.run(0.1)
    assert client.response.events == [0, 5, 45]


def test_a_watch_ends_with_its_connection_and_with_its_user(bank):
    bank.change_user(ChangeKind.ADD, "ann", PASSWORD)
    bank.change_user(ChangeKind.ADD, "bob", PASSWORD)
    gone, removed = (bank.connect().begin("GET", BALANCE, user="ann", **EVENTS) for _ in range(2))
    bank.cluster.run(21)
    assert (len(bank.cluster.elect().watches), b"\n:\n\n" in gone.response.body) == (2, True)
    gone.connection.connectionLost()
    bank.change_user(ChangeKind.REMOVE, "ann")
    assert (len(bank.cluster.elect().watches), removed.response.events[-1]["status"]) == (0, 401)


def test_a_watch_ends_when_the_password_of_its_user_changes(bank):
    for name in "ann", "bob":
        bank.change_user(ChangeKind.ADD, name, PASSWORD)
    ann, bob = (bank.connect().begin("GET", BALANCE, user=name, **EVENTS) for name in ("ann", "bob"))
    ann.wait(), bob.wait()
    bank.change_user(ChangeKind.CHANGE, "ann", "another password")
    assert (ann.is_closed, bob.is_closed) == (True, False)
    bank.ask("POST", DEPOSIT, FIVE, user="bob")
    bank.cluster.run(0.1)
    first, last = ann.response.events
    assert (first, last["status"], bob.response.events) == (0, 401, [0, 5])


@pytest.mark.parametrize(
    ("accept", "is_watch"),
    [
        ("application/json, text/event-stream", False),
        ("text/event-stream;q=0", False),
        ("application/json;q=0.9, Text/Event-Stream", True),
        ("text/event-stream, */*", True),
    ],
)
def test_a_query_is_a_watch_if_the_client_prefers_events(bank, accept, is_watch):
    assert bank.ask("GET", BALANCE, Accept=accept).is_complete is not is_watch


# -- the document


def test_the_document_has_the_docstrings_and_describes_the_answers(bank):
    document = bank.ask("GET", "/openapi.json", Sec_Fetch_Site="cross-site").json
    assert document["info"] == {"title": "Bank", "version": "1", "description": "Accounts."}
    assert {path: [*each] for path, each in document["paths"].items()}["/call/balance"] == ["get", "post"]
    operation = document["paths"][DEPOSIT]["post"]
    assert (operation["summary"], operation["parameters"][0]["name"]) == ("Pay money in.", "Idempotency-Key")
    jsonschema.validate(FIVE, operation["requestBody"]["content"]["application/json"]["schema"])
    raised = bank.ask("POST", DEPOSIT, FIVE | {"amount": 101})
    name = operation["responses"][str(raised.status)]["$ref"].rpartition("/")[2]
    schema = document["components"]["responses"][name]["content"]["application/problem+json"]["schema"]
    jsonschema.validate(raised.json, schema | {"components": document["components"]})
    assert "notes" not in json.dumps(document)


def test_the_document_describes_a_tuple():
    ports = serving(Awkward)
    document = ports.ask("GET", "/openapi.json").json
    schema = document["paths"]["/call/rows"]["post"]["responses"]["200"]["content"]["application/json"]["schema"]
    validator = jsonschema.Draft202012Validator(schema | {"components": document["components"]})
    result = ports.ask("POST", "/call/rows", {"point": [1], "pair": ["a", "red"]}).json
    assert result == [[1, 0], ["a", "red"]]
    assert (validator.is_valid(result), validator.is_valid(result[::-1])) == (True, False)

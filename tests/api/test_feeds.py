"""A feed as server-sent events, in a simulated cluster."""

import json
import re
from dataclasses import dataclass

import jsonschema
import pytest

from tests.support.shares import Shares
from tests.support.simulated_api import PASSWORD, Ports, serving
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import fed, fed_capped, fed_migrated
from txraft import Machine, command
from txraft.parts import Feed
from txraft.sessions.users import ChangeKind

NOTES, SALES = "/feeds/notes", "/feeds/sales"


@dataclass
class Note:
    text: str


class Board(Machine):
    notes: Feed[Note] = Feed(max_events=5)
    many: Feed[int] = Feed(max_events=5000)

    @command
    def post(self, texts: list[str]) -> None:
        for text in texts:
            self.notes.append(Note(text))

    @command
    def fill(self, count: int) -> None:
        for number in range(count):
            self.many.append(number)


class Words(Feed[str]):
    @command
    def say(self, word: str) -> None:
        self.append(word)


def events(client):
    """Return the id and the JSON of each event that isn't a problem."""
    found = re.findall(rb"(?m)^id: (\d+)\ndata: (.*)\n\n", client.response.body)
    return [(int(number), json.loads(data)) for number, data in found]


def numbers(client):
    return [number for number, _ in events(client)]


def last_problem(client):
    assert client.response.is_complete
    return json.loads(client.response.body.rpartition(b"event: problem\ndata: ")[2])


def follow(ports, target=NOTES, at=None, **headers):
    client = ports.connect(at)
    client.ask("GET", target, **headers)
    return client


def post(ports, *texts, **options):
    assert ports.ask("POST", "/call/post", {"texts": texts}, **options).status == 200
    ports.cluster.run(0.1)


@pytest.fixture
def board():
    return serving(Board, parts=["notes", "many.read"])


def test_a_stream_from_the_present_has_an_id_before_its_first_event(board):
    post(board, "a", "b")
    client = follow(board)
    assert client.response.headers["content-type"] == "text/event-stream; charset=utf-8"
    assert client.response.body == b"retry: 1000\nid: 2\n\n"
    post(board, "c", "d")
    post(board, "e")
    assert events(client) == [(3, {"text": "c"}), (4, {"text": "d"}), (5, {"text": "e"})]


def test_last_event_id_wins_over_after_unless_it_is_empty(board):
    post(board, "a", "b", "c")
    assert numbers(follow(board, f"{NOTES}?after=0")) == [1, 2, 3]
    assert numbers(follow(board, f"{NOTES}?after=0", Last_Event_ID=2)) == [3]
    assert numbers(follow(board, f"{NOTES}?after=1", Last_Event_ID="")) == [2, 3]


def test_idle_streams_share_one_watch_which_ends_with_them(board):
    clients, watches = [follow(board) for _ in range(3)], board.cluster.elect().watches
    post(board, "a")
    assert (len(watches), len(watches.waiting)) == (3, 1)
    for client in clients:
        client.connection.connectionLost()
    assert len(watches) == 0


def test_line_breaks_in_an_event_stay_text(board):
    text, client = "a\n\nid: 99\r\ndata: 1\r\u2028\x85\0", follow(board)
    post(board, text)
    assert (events(client), len(client.response.body.decode().splitlines())) == ([(1, {"text": text})], 6)


@pytest.mark.parametrize(
    ("method", "target", "headers", "problem", "words"),
    [
        ("GET", "/feeds/note", {}, (404, "not_found"), 'no feed "note"; did you mean notes?'),
        ("POST", NOTES, {}, (405, "method_not_allowed"), "use GET"),
        ("GET", f"{NOTES}?since=1", {}, (400, "wrong_arguments"), 'no parameter "since"; use after'),
        ("GET", f"{NOTES}?after=", {}, (400, "wrong_arguments"), 'after is ""'),
        ("GET", f"{NOTES}?after=-1", {}, (400, "wrong_arguments"), 'after is "-1"'),
        ("GET", f"{NOTES}?after={2**53 + 1}", {}, (400, "wrong_arguments"), "use the number of an event"),
        ("GET", NOTES, {"Last_Event_ID": "x"}, (400, "wrong_arguments"), 'Last-Event-ID is "x"'),
        ("GET", f"{NOTES}?after=1", {}, (410, "events_lost"), "the feed has no event 1"),
    ],
)
def test_a_wrong_request_gets_an_error_status(board, method, target, headers, problem, words):
    response = board.ask(method, target, **headers)
    assert (response.problem, words in response.json["detail"]) == (problem, True), response.json


@pytest.mark.parametrize("parts", [[], ["notes.last_number"]])
def test_a_feed_is_hidden_unless_api_parts_allows_reading_it(parts):
    ports = serving(Board, parts=parts)
    assert ports.ask("GET", NOTES).json["detail"] == 'Board serves no feed "notes"; list it in api_parts'
    assert b"/feeds/" not in ports.ask("GET", "/openapi.json").body


def test_a_class_that_is_a_feed_has_the_empty_name():
    ports = serving(Words)
    ports.ask("POST", "/call/say", {"word": "a"})
    assert events(follow(ports, "/feeds/?after=0")) == [(1, "a")]


@pytest.mark.gate
def test_a_slow_reader_is_sent_one_page_and_later_the_rest(board):
    board.ask("POST", "/call/fill", {"count": 2500})
    client = board.connect().begin("GET", "/feeds/many?after=0")
    client.connection.pauseProducing()
    board.cluster.run(1)
    assert (numbers(client), len(board.cluster.elect().watches)) == ([*range(1, 1001)], 0)
    client.connection.resumeProducing()
    board.cluster.run(1)
    assert numbers(client) == [*range(1, 2501)]


def test_a_reader_that_is_overtaken_gets_a_problem_and_then_an_error_status(board):
    client = follow(board)
    client.connection.pauseProducing()
    post(board, "a")
    post(board, *"bcdefg")
    client.connection.resumeProducing()
    board.cluster.run(0.1)
    problem = last_problem(client)
    assert (numbers(client), problem["status"], problem["reason"], problem["resume_after"]) == ([1], 410, "dropped", 2)
    assert board.ask("GET", NOTES, Last_Event_ID=1).json == problem


@pytest.mark.gate
def test_an_outage_is_an_event_so_that_a_browser_reconnects():
    ports = serving(Board, 3, parts=["notes"])
    survivor, *others = ports.cluster.ids
    running = follow(ports, at=survivor)
    for name in others:
        ports.cluster.crash(name)
    ports.cluster.run(20)
    resuming = follow(ports, at=survivor, Last_Event_ID=7)
    assert [(each.response.status, last_problem(each)["status"]) for each in (running, resuming)] == [(200, 503)] * 2
    assert resuming.response.body.startswith(b"retry: 1000\nid: 7\n\n")
    assert b"id:" not in follow(ports, at=survivor).response.body


@pytest.mark.gate
@pytest.mark.parametrize("count", [0, 1, 600])
def test_the_events_before_one_without_json_arrive_and_then_a_problem_that_names_it(count):
    ports = serving(Shares, parts=["shares"])
    ports.ask("POST", "/call/divide", {"parts": [1] * count + [0, 1]})
    client = follow(ports, "/feeds/shares?after=0")
    ports.cluster.run(1)
    problem = last_problem(client) if count else client.response.json
    assert numbers(client) == [*range(1, count + 1)]
    assert (problem["status"], problem["reason"], problem["resume_after"]) == (410, "unreadable", count + 1)
    assert "ZeroDivisionError" in problem["detail"]
    assert numbers(follow(ports, f"/feeds/shares?after={count + 1}")) == [count + 2]


def test_a_stream_needs_a_user_and_ends_when_the_user_is_removed(board):
    board.change_user(ChangeKind.ADD, "ann", PASSWORD)
    board.change_user(ChangeKind.ADD, "bob", PASSWORD, may_write=False)
    assert board.ask("GET", "/feeds/none").problem == (401, "login_needed")
    client = follow(board, user="bob")
    post(board, "a", user="ann")
    board.change_user(ChangeKind.REMOVE, "bob")
    post(board, "b", user="ann")
    assert (numbers(client), last_problem(client)["status"]) == ([1], 401)


def test_the_document_describes_the_stream_and_its_events(board):
    document = board.ask("GET", "/openapi.json").json
    operation = document["paths"][NOTES]["get"]
    assert [each["name"] for each in operation["parameters"]] == ["after", "Last-Event-ID"]
    schema = operation["responses"]["200"]["content"]["text/event-stream"]["schema"]
    validator = jsonschema.Draft202012Validator(schema | {"components": document["components"]})
    assert (validator.is_valid({"text": "a"}), validator.is_valid({"text": 1})) == (True, False)
    assert ("410" in operation["responses"], "503" in operation["responses"]) == (True, False)
    assert "410" not in document["paths"]["/call/notes.read"]["get"]["responses"]


# -- deployments


@pytest.fixture
def world(monkeypatch):
    show_code(monkeypatch)
    world = World(code=fed)
    world.ports = Ports(world.cluster, ["sales"])
    world.cluster.on_start = lambda server: (world.network._open_port(server), world.ports.open(server))
    for server in world.cluster.servers.values():
        world.ports.open(server)
    return world


def sell(world, amount, at):
    assert world.ports.ask("POST", "/call/sell", {"number": amount, "amount": amount}, at=at).status == 200


@pytest.mark.full
@pytest.mark.parametrize(("target", "first"), [(SALES, 2), (f"{SALES}?after=0", 1)])
def test_a_standby_continues_a_stream_at_each_new_leader_and_then_by_itself(world, target, first):
    world.deploy("s1", fed_capped)
    world.run(0.5)
    sell(world, 1, "s1")
    client = follow(world.ports, target, "s1")
    leader = world.leader()
    [other] = {"s2", "s3"} - {leader}
    world.kill(leader)
    client.connection.pauseProducing()  # It now falls behind, so that resuming at the present would skip events.
    world.wait(lambda: world.leader() == other)
    sell(world, 2, other)
    world.start(leader, fed_capped)
    client.connection.resumeProducing()
    sell(world, 3, "s1")
    world.deploy(other, fed_capped)
    world.wait(lambda: world.all_serve(fed_capped))
    sell(world, 4, "s1")
    world.run(1)
    assert (events(client), client.is_closed) == ([(each, each) for each in range(first, 5)], False)


@pytest.mark.full
def test_a_stream_continues_with_the_event_type_of_a_migration(world):
    for name in "s1", "s2":
        world.deploy(name, fed_migrated)
    world.run(0.5)
    clients = [follow(world.ports, SALES, name) for name in ("s1", "s2")]
    clients[1].connection.pauseProducing()  # It has no watch during the switch, and so doesn't notice it.
    sell(world, 1, "s1")
    world.deploy("s3", fed_migrated)
    world.wait(lambda: world.all_serve(fed_migrated))
    sell(world, 2, "s1")
    clients[1].connection.resumeProducing()
    world.run(1)
    assert [events(each) for each in clients] == [[(1, 1), (2, "2")], [(1, "1"), (2, "2")]]
    assert not any(each.is_closed for each in clients)

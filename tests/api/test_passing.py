"""A standby gets its HTTP requests answered by a server that serves."""

import itertools

import pytest

from tests.support.simulated_api import Ports
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped, extended
from txraft.api import connection
from txraft.core.messages import Report
from txraft.frontend.logins import WRONG_S
from txraft.node.report_kinds import ReportKind
from txraft.node.requests import tunnels
from txraft.sessions.users import ChangeKind
from txraft.util.presence import Presence, presence_of

pytestmark = pytest.mark.gate

SELL, RECEIPTS = "/call/sell", "/call/all_receipts"
EVENTS = {"Accept": "text/event-stream"}


def sale(number=1, amount=1):
    return {"number": number, "amount": amount}


class Site:
    """Three servers with HTTP ports. s1 is on standby."""

    def __init__(self, code=capped, **settings):
        self.world = world = World(**settings)
        self.ports = Ports(world.cluster)
        world.cluster.on_start = lambda server: (world.network._open_port(server), self.ports.open(server))
        for name in "s2", "s3":
            self.ports.open(world.cluster.servers[name])
        world.deploy("s1", code)
        world.run(0.5)

    def ask(self, *request, **headers):
        return self.ports.ask(*request, at="s1", **headers)

    def begin(self, *request, **headers):
        return self.ports.connect("s1").begin(*request, **headers)

    def receipts(self, name):
        return self.world.cluster.servers[name].machine.machine.receipts

    def intercept(self, name, change):
        """Let `change` turn each tunnel's frame that a server sends into a list of frames."""
        transport = self.world.node(name)._server.transport
        send = transport.send

        def changed(receiver, message):
            is_frame = isinstance(message, Report) and message.payload.startswith(ReportKind.HTTP_TUNNEL.prefix)
            for each in change(message) if is_frame else [message]:
                send(receiver, each)

        transport.send = changed


@pytest.fixture(autouse=True)
def _with_code(monkeypatch):
    show_code(monkeypatch)


def test_the_active_code_answers_at_a_standby():
    site = Site()
    client = site.ports.connect("s1")
    assert client.ask("POST", SELL, sale(amount=5000)).json == 5000
    assert client.ask("GET", RECEIPTS).json == {"1": 5000}
    assert client.ask("HEAD", RECEIPTS).status == 200
    assert client.ask("POST", SELL, {"number": "x"}).problem == (400, "wrong_arguments")
    assert client.ask("GET", SELL).headers["allow"] == "POST"
    assert client.ask("GET", RECEIPTS, Host="evil.example").problem == (403, "forbidden")
    assert (site.receipts("s1"), client.is_closed) == ({1: 1000}, False)


def test_the_leader_learns_that_the_client_of_a_query_has_closed_its_side():
    site, waiters = Site(), []
    site.world.node(site.world.leader())._reads.add = lambda requests, is_many, waiter: waiters.append(waiter)
    client = site.begin("GET", RECEIPTS)
    site.world.wait(lambda: waiters)
    assert presence_of(waiters[0]) is Presence.WAITING
    client.connection.readConnectionLost()
    site.world.wait(lambda: presence_of(waiters[0]) is Presence.HALF_CLOSED, 1)


def test_a_standby_shows_only_the_methods_of_the_active_class():
    site = Site(extended)
    assert site.ask("GET", "/call/sum").problem == (404, "not_found")
    assert site.ask("GET", "/openapi.json").json == site.ports.ask("GET", "/openapi.json").json


def test_a_key_counts_at_the_standby_and_at_the_others():
    site = Site()
    answers = [site.ports.ask("POST", SELL, sale(), at=name, Idempotency_Key="k").json for name in ("s1", "s2", "s1")]
    assert answers == [1, 1, 1]
    assert site.ask("POST", SELL, sale(2), Idempotency_Key="k").problem == (422, "key_reused")


def test_a_rollout_under_load_answers_each_call_once_and_a_watch_goes_on():
    site, numbers, answers = Site(), itertools.count(), []
    watching = site.begin("GET", RECEIPTS, **EVENTS)
    clients = [site.begin("POST", SELL, sale(next(numbers))) for _ in range(3)]

    def go_on():
        for client in clients:
            if client.transport.value():
                answers.append(client.response.json)
                client.begin("POST", SELL, sale(next(numbers)))
        loop[0] = site.world.cluster.clock.callLater(0.03, go_on)

    loop = [site.world.cluster.clock.callLater(0, go_on)]
    for name in "s2", "s3":
        site.world.deploy(name, capped)
    site.world.wait(lambda: site.world.all_serve(capped))
    loop[0].cancel()
    assert [each for each in answers if type(each) is not int] == []
    answers += [client.wait().json for client in clients]
    site.world.run(1)
    assert sorted(answers) == [*range(1, next(numbers) + 1)]
    sizes = [len(each) for each in watching.response.events]
    assert (sizes == sorted({*sizes}), sizes[-1], watching.is_closed) == (True, len(answers), False)


def test_a_watch_goes_on_when_its_server_goes_on_standby():
    site = Site()
    site.world.deploy("s2", capped)
    watching = site.ports.connect("s3").begin("GET", RECEIPTS, **EVENTS)
    watching.wait()
    site.world.node("s3").leave()
    site.world.wait(lambda: site.world.serves("s1"))
    site.world.run(1)
    site.ask("POST", SELL, sale())
    site.world.run(1)
    assert watching.response.events == [{}, {"1": 1}]


def test_a_call_that_waits_at_the_last_old_server_is_answered_before_that_one_stops():
    site = Site()
    site.world.deploy("s2", capped)
    node = site.world.node("s3")
    node.leave().addCallback(lambda _: (site.ports.factories["s3"].finish(), node.stopService()))
    site.world.wait(node.why_not_serving)
    assert site.ports.connect("s3").begin("POST", SELL, sale(amount=5000)).wait().json == 1000


def test_a_standby_that_stops_keeps_its_links_for_a_slow_answer():
    site, frames = Site(), []
    site.ask("GET", RECEIPTS)
    site.intercept(site.world.leader(), lambda frame: frames.append(frame) or [])
    client, stopped = site.begin("POST", SELL, sale()), []
    site.ports.factories["s1"].finish()
    site.world.node("s1").stopService().addCallback(stopped.append)
    site.world.run(2)
    for frame in frames:
        site.world.node("s1").tunnels.receive(site.world.leader(), frame.payload)
    assert client.wait().json == 1
    site.world.wait(lambda: stopped, 2)


@pytest.mark.parametrize("key", [{}, {"Idempotency_Key": "k"}])
def test_a_command_whose_answer_is_lost_runs_once(key):
    site = Site()
    site.ask("GET", RECEIPTS)
    leader, client = site.world.leader(), site.begin("POST", SELL, sale(), **key)
    site.intercept(leader, lambda frame: [])
    reading = site.begin("GET", RECEIPTS)
    site.world.wait(lambda: site.receipts("s1"))
    site.world.kill(leader)
    assert client.wait().status == (200 if key else 504)
    assert reading.wait().json == site.ask("GET", RECEIPTS).json == {"1": 1}


def test_after_a_lost_answer_no_status_says_that_nothing_was_done():
    site = Site()
    site.ask("GET", RECEIPTS)
    client = site.begin("POST", SELL, sale(), Idempotency_Key="k")
    site.intercept(site.world.leader(), lambda frame: [])
    site.world.wait(lambda: site.receipts("s1"))
    site.world.kill("s2", "s3")
    assert client.wait().problem == (504, "outcome_unknown")
    assert site.begin("POST", SELL, sale(2)).wait(6).problem == (503, "not_done")


def test_a_repeated_frame_runs_no_command_twice_and_a_lost_one_is_noticed_soon():
    site, frames, copies = Site(), [], [2]
    site.intercept("s1", lambda frame: frames.append(frame) or [frame] * copies[0])
    assert site.ask("POST", SELL, sale(1)).json == 1
    copies[0] = 0
    client = site.begin("POST", SELL, sale(2))
    site.world.run(0.01)
    copies[0] = 1
    assert client.wait(1).problem == (504, "outcome_unknown")
    for frame in frames:
        site.world.node(site.world.leader()).tunnels.receive("s1", frame.payload)
    site.world.run(1)
    assert site.ask("POST", SELL, sale(3)).json == 2


def test_a_leader_that_stays_silent_is_given_up():
    site = Site()
    site.ask("GET", RECEIPTS)
    site.intercept(site.world.leader(), lambda frame: [])
    assert site.begin("POST", SELL, sale()).wait(7).problem == (504, "outcome_unknown")


@pytest.mark.full
def test_a_request_waits_as_for_any_answer_and_is_never_passed_on_twice():
    site = Site()
    site.world.node(site.world.leader()).why_not_serving = site.world.node("s1").why_not_serving
    client = site.begin("POST", SELL, sale())
    site.world.run(connection.ANSWER_S - 2)
    assert client.response is None
    assert (client.wait(2).problem, client.is_closed) == ((503, "not_done"), True)
    assert "on standby" in client.response.json["detail"]
    assert site.world.node(site.world.leader()).tunnels._opened == {}


def test_long_messages_travel_in_few_small_frames_at_a_time():
    site, sizes = Site(max_append_bytes=1024), []
    document = site.ask("GET", "/openapi.json").json
    assert site.ask("POST", SELL, b'{"number": 1,' + b" " * 20_000 + b'"amount": 3}').json == 3
    site.intercept("s1", lambda frame: sizes.append(len(frame.payload)) or [])
    site.begin("POST", SELL, b" " * 20_000)
    site.world.run(1)
    assert len([size for size in sizes if size > 1024]) == tunnels.WINDOW
    assert (max(sizes) < 1100, document) == (True, site.ports.ask("GET", "/openapi.json").json)


def test_a_slow_client_of_a_watch_skips_results_and_its_end_frees_the_leader():
    site = Site()
    watching = site.begin("GET", RECEIPTS, **EVENTS)
    watching.connection.pauseProducing()
    watching.wait()
    for number in range(3):
        site.ask("POST", SELL, sale(number))
    watching.connection.resumeProducing()
    site.world.run(1)
    assert [len(each) for each in watching.response.events] == [0, 3]
    assert len(site.world.node(site.world.leader()).watches) == 1
    watching.connection.connectionLost()
    site.world.run(0.1)
    assert len(site.world.node(site.world.leader()).watches) == 0
    site.world.run(11)
    assert site.world.node(site.world.leader()).tunnels._accepted["s1"].is_closed


def test_the_leader_checks_the_rights_and_slows_down_only_the_client_that_guesses():
    site = Site()
    site.ports.change_user(ChangeKind.ADD, "ann", "open sesame")
    site.ports.change_user(ChangeKind.ADD, "bob", "open sesame", may_write=False)
    assert site.ask("GET", RECEIPTS).problem == (401, "login_needed")
    assert site.ask("POST", SELL, sale(), user="bob").problem == (403, "forbidden")
    guessing = site.ports.connect("s1")
    guessing.connection.address = "10.0.0.9:1"
    guessing.begin("GET", RECEIPTS, user="ann", password="wrong")
    site.world.run(0.1)
    assert site.begin("POST", SELL, sale(), user="ann").wait(WRONG_S / 4).json == 1
    assert (guessing.response, guessing.wait().problem) == (None, (401, "login_needed"))
    watching = site.begin("GET", RECEIPTS, user="bob", **EVENTS)
    watching.wait()
    site.ports.change_user(ChangeKind.REMOVE, "bob")
    assert (watching.response.events[-1]["status"], watching.is_closed) == (401, True)


def test_a_client_that_needs_a_login_at_the_standby_gets_no_rights_without_one():
    site = Site()
    site.ports.factories["s1"].host.logins.present = lambda: None
    client = site.begin("POST", SELL, sale())
    site.world.run(1)
    assert (client.response, site.receipts("s1")) == (None, {})


def test_a_standby_forwards_for_a_foreign_account_only_while_there_are_users():
    site = Site()
    client = site.ports.connect("s1", refusal="not you")
    assert client.ask("POST", SELL, sale()).json["detail"] == "not you"
    site.ports.change_user(ChangeKind.ADD, "default")
    assert client.begin("GET", RECEIPTS, **EVENTS).wait().status == 200
    site.ports.change_user(ChangeKind.REMOVE, "default")
    assert (client.response.events[-1]["detail"], client.is_closed, site.receipts("s2")) == ("not you", True, {})

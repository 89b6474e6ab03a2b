"""The admin client passes over a server that is frozen or cut off, and never gives up one that is only slow."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from tests.support.admin_stub import Reply, StubServers, refusal
from tests.support.name_server import NameServer
from txraft.admin import AdminClient, Asker
from txraft.admin.problems import Forbidden, problem_of
from txraft.errors import NotLeader
from txraft.net.lookups import NameServerSilent

A, B, C = "a:29998", "b:29998", "c:29998"
LEADER = {"server_id": "b:1", "is_leader": True, "link": "this server", "admin_address": ""}
ANSWER = {"members": [LEADER], "verdict": {"state": "degraded"}, "cluster_id": "1", "admin_addresses": []}

REQUESTS: dict[str, Callable[[AdminClient], Deferred[Any]]] = {
    "jobs": lambda client: client.jobs(),
    "members": lambda client: client.members(),
    "snapshot": lambda client: client.snapshot(),
    "call": lambda client: client.call({}),
    "sql": lambda client: client.select(""),
    "lock": lambda client: client.lock("acquire", {}, 3, 10),
    "add": lambda client: client.add(["d"]),
    "health": lambda client: client.health(),
    "status": lambda client: client.status(),
}


def serving(path: str, body: Any) -> Reply:
    return 200, ANSWER


def frozen(path: str, body: Any) -> Reply:
    return None


def leaderless(path: str, body: Any) -> Reply:
    return (200, {"members": []}) if path in ("/v1/status", "/v1/members") else refusal(NotLeader(None))


class Servers(StubServers):
    """:ivar delays_s: how long a request needs to reach a server."""

    def __init__(self, *handlers: Any) -> None:
        super().__init__()
        self.handlers = dict(zip((A, B, C), handlers, strict=False))
        self.delays_s: dict[str, float] = {}
        self.client = AdminClient(Asker(self, self.clock), [*self.handlers])

    def request(self, method: str, url: str, **options: Any) -> Deferred[Any]:
        if delay_s := self.delays_s.get(url.split("/")[2]):
            return deferLater(self.clock, delay_s, super().request, method, url, **options)
        return super().request(method, url, **options)

    def outcome(self, pending: Deferred[Any], seconds: float) -> Any:
        found: list[Any] = []
        pending.addCallbacks(found.append, lambda failure: found.append(failure.value))
        self.pass_time(seconds)
        assert found, "still pending"
        assert not self.clock.getDelayedCalls()
        return found[0]

    def requests_at(self, server: str) -> list[str]:
        return [line for line in self.seen if line.startswith(server) and not line.endswith("/v1/status")]


@pytest.mark.parametrize("name", REQUESTS)
def test_frozen_servers_cost_a_second_and_get_no_request(name: str) -> None:
    servers = Servers(frozen, frozen, serving)
    assert servers.outcome(REQUESTS[name](servers.client), 1.1) == ANSWER
    assert servers.requests_at(A) == servers.requests_at(B) == []


@pytest.mark.parametrize("name", ["jobs", "call", "lock", "add"])
def test_an_election_doesnt_send_the_client_back_to_the_frozen_leader(name: str) -> None:
    servers = Servers(leaderless, frozen, leaderless)
    servers.clock.callLater(1.6, servers.handlers.update, {C: serving})
    assert servers.outcome(REQUESTS[name](servers.client), 3) == ANSWER
    assert servers.requests_at(B) == []


@pytest.mark.parametrize("name", ["jobs", "members", "snapshot", "call", "sql", "lock"])
def test_a_server_that_is_cut_off_gets_no_request_that_needs_the_leader(name: str) -> None:
    servers = Servers(leaderless, serving)
    assert servers.outcome(REQUESTS[name](servers.client), 0) == ANSWER
    assert servers.requests_at(A) == []


def test_the_status_is_that_of_the_first_server_even_if_it_is_cut_off() -> None:
    servers = Servers(leaderless, serving)
    assert servers.outcome(servers.client.status(), 0) == {"members": []}


def test_jobs_come_from_the_next_server_if_the_first_refuses() -> None:
    servers = Servers(lambda path, body: (200, ANSWER) if path == "/v1/status" else refusal(NotLeader(None)), serving)
    assert servers.outcome(servers.client.jobs(), 0) == ANSWER


@pytest.mark.parametrize("name", ["jobs", "call", "add"])
@pytest.mark.parametrize("other", [leaderless, frozen, lambda path, body: refusal(Forbidden("unknown name"))])
def test_a_slow_server_gets_the_request_if_no_other_can_serve_it(name: str, other: Any) -> None:
    servers = Servers(serving, other)
    servers.delays_s[A] = 3
    assert servers.outcome(REQUESTS[name](servers.client), 7) == ANSWER


def test_a_command_that_was_sent_is_never_repeated_elsewhere() -> None:
    servers = Servers(lambda path, body: (200, ANSWER) if path == "/v1/status" else None, serving)
    assert problem_of(servers.outcome(servers.client.call({}), 11)).code == "outcome_unknown"
    assert [line for line in servers.seen if "POST" in line] == [f"{A} POST /v1/call"]


def test_a_watch_leaves_a_server_that_freezes_but_a_slow_query_moves_only_once() -> None:
    def idle(path: str, body: Any) -> Reply:
        return None if path == "/v1/watch" else serving(path, body)

    servers = Servers(idle, idle, idle)
    watching = servers.client.watch({})
    for server in (A, B):
        servers.pass_time(3)
        servers.handlers[server] = frozen
        servers.pass_time(2)
        assert [line for line in servers.seen if "POST" in line] == [f"{A} POST /v1/watch", f"{B} POST /v1/watch"]
    # The garbage collector would close its coroutines in any order, and that can log an error in a later test.
    watching.cancel()
    assert isinstance(servers.outcome(watching, 1), CancelledError)


def test_servers_that_are_all_frozen_share_one_timeout() -> None:
    servers = Servers(frozen, frozen, frozen)
    assert str(servers.outcome(servers.client.health(), 11.5)) == f"no answer from {A}: timeout"


@pytest.mark.parametrize("name", ["call", "add", "snapshot"])
def test_a_request_that_no_frozen_server_has_got_has_done_nothing(name: str) -> None:
    servers = Servers(frozen, frozen)
    problem = problem_of(servers.outcome(REQUESTS[name](servers.client), 12))
    assert (problem.code, servers.requests_at(A), servers.requests_at(B)) == ("no_answer", [], [])
    assert "Nothing was done. The server accepted the connection" in problem.sentence


@pytest.mark.parametrize("name", ["call", "add", "snapshot"])
@pytest.mark.parametrize("delay_s", [0, 9.5])
def test_a_request_that_one_frozen_server_has_got_may_still_happen(name: str, delay_s: float) -> None:
    servers = Servers(frozen, lambda path, body: (200, ANSWER) if path == "/v1/status" else None)
    servers.delays_s[B] = delay_s
    assert "may still" in problem_of(servers.outcome(REQUESTS[name](servers.client), 90)).sentence


def test_a_cancelled_request_leaves_no_question_pending() -> None:
    servers = Servers(frozen, frozen)
    servers.clock.callLater(2, (pending := servers.client.jobs()).cancel)
    assert isinstance(servers.outcome(pending, 2.1), CancelledError)


def test_a_name_with_several_addresses_leads_to_one_that_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    dns, servers = NameServer(monkeypatch), Servers(frozen)
    dns.names["all.test"] = ["10.0.0.1", "10.0.0.2"]
    servers.clock.nameResolver = type("GAIResolver", (), {})()
    servers.handlers = {"all.test:1": frozen, "10.0.0.1:1": frozen, "10.0.0.2:1": serving}
    calling = AdminClient(Asker(servers, servers.clock), ["all.test:1"]).call({})
    dns.finish()
    assert servers.outcome(calling, 1.1) == ANSWER
    assert [line for line in servers.seen if "POST" in line] == ["10.0.0.2:1 POST /v1/call"]


@pytest.mark.parametrize("name", ["health", "call", "add", "lock"])
def test_a_timeout_during_the_look_up_blames_the_name_server(name: str) -> None:
    servers = Servers(frozen)
    servers.request = lambda *_, **__: Deferred(lambda waiting: waiting.errback(NameServerSilent("a")))
    error = servers.outcome(REQUESTS[name](servers.client), 14)
    assert str(error) == f"cannot connect to {A}: the name server didn't answer for a"


def test_a_lock_outlasts_a_look_up_that_is_longer_than_one_attempt() -> None:
    servers = Servers(serving)
    servers.request = lambda *_, **__: Deferred(lambda waiting: waiting.errback(NameServerSilent("a")))
    servers.clock.callLater(5, delattr, servers, "request")
    assert servers.outcome(REQUESTS["lock"](servers.client), 7) == ANSWER

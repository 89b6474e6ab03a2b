"""The admin client behind a balancer or a tunnel, where the members' own addresses are out of reach."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable
from typing import Any
from unittest.mock import Mock

import pytest
from treq.client import HTTPClient
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectingCancelledError, ConnectionRefusedError
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Cooperator, deferLater
from twisted.test import iosim
from twisted.web.client import Agent, HTTPConnectionPool
from twisted.web.iweb import IBodyProducer

from tests.support.admin_stub import SimulatedServers
from txraft.admin import AdminClient, Asker
from txraft.admin.cli import raftctl
from txraft.admin.http import endpoints
from txraft.admin.problems import BadRequest, NoAnswer, Unreachable, problem_of
from txraft.parts.locks.admin.operations import LockOperations
from txraft.testing.world.cluster import Cluster
from txraft.typed.admin.application import Application

BALANCER = "127.0.0.1:8000"
IDS = ["s1", "s2", "s3"]


class Closing(Protocol):
    def dataReceived(self, data: bytes) -> None:
        self.transport.loseConnection()


class Network:
    """
    Real HTTP connections to a simulated cluster that s1 leads.

    :ivar targets: the admin ports that the balancer chooses in turn. See `balance`.
    :ivar direct: the ports that answer at the members' own addresses, by host. Other packets are dropped.
    :ivar refusing: the hosts that refuse connections instead.
    :ivar connect_s: how long it takes to connect.
    :ivar frozen: the servers whose connections stand still.
    :ivar done: "SERVER OPERATION" for each operation that `record` has seen.
    """

    def __init__(self, seed: int = 1) -> None:
        self.cluster = cluster = Cluster(seed, 3)
        cluster.start()
        self.admins = SimulatedServers(cluster).admins
        cluster.elect().transfer_leadership("s1")
        cluster.run(1)
        self.clock = cluster.clock
        self.direct: dict[str, Any] = {}
        self.refusing: set[str] = set()
        self.connect_s = 0.0
        self.frozen: set[str] = set()
        self.done: list[str] = []
        self.connections: list[tuple[str, iosim.IOPump]] = []
        self.balance(*IDS)
        self.record("purge", "snapshot", "check")
        self.client = self.client_of(BALANCER)

    def client_of(self, *servers: str, pool: HTTPConnectionPool | None = None) -> AdminClient:
        def producer(data: Any) -> Any:
            # The default would wait for the global reactor.
            made = IBodyProducer(data)
            made._cooperate = Cooperator(scheduler=lambda work: self.clock.callLater(0, work)).cooperate
            return made

        http = HTTPClient(Agent.usingEndpointFactory(self.clock, self, pool), data_to_body_producer=producer)
        return AdminClient(Asker(http, self.clock), servers)

    def balance(self, *targets: str) -> None:
        """A target is a server's id, "closed" or "refused"."""
        self.targets: Iterable[str] = itertools.cycle(targets)

    def record(self, *names: str) -> None:
        def recording(line: str, operation: Any) -> Any:
            return lambda *args, **kwargs: self.done.append(line) or operation(*args, **kwargs)

        for (server_id, admin), name in itertools.product(self.admins.items(), names):
            setattr(admin.operations, name, recording(f"{server_id} {name}", getattr(admin.operations, name)))

    def endpointForURI(self, uri: Any) -> Any:
        self._host = uri.host.decode()
        return self

    def connect(self, factory: Factory) -> Deferred[Any]:
        target = next(self.targets) if self._host == "127.0.0.1" else self._host
        admin = (self.admins if self._host == "127.0.0.1" else self.direct).get(target)
        if target == "refused" or self._host in self.refusing:
            return fail(ConnectionRefusedError(111))
        if admin is None and target != "closed":
            return Deferred(lambda waiting: waiting.errback(ConnectingCancelledError(None)))
        server, client = admin.site.buildProtocol(None) if admin else Closing(), factory.buildProtocol(None)
        pump = iosim.connect(server, iosim.makeFakeServer(server), client, iosim.makeFakeClient(client), greet=False)
        self.connections.append((target, pump))
        if not self.connect_s:
            return succeed(client)
        connected = Deferred(lambda waiting: waiting.errback(ConnectingCancelledError(None)))
        self.clock.callLater(self.connect_s, lambda: connected.called or connected.callback(client))
        return connected

    def result(self, pending: Deferred[Any], seconds: float = 3) -> Any:
        """Return the result or the exception, after at most `seconds` of simulated time."""
        found: list[Any] = []
        pending.addCallbacks(found.append, lambda failure: found.append(failure.value))

        def is_there() -> bool:
            while sum(pump.pump() for target, pump in [*self.connections] if target not in self.frozen):
                pass
            return bool(found)

        assert self.cluster.run_until(is_there, seconds), "still pending"
        return found[0]

    def wait(self, seconds: float) -> None:
        self.result(deferLater(self.clock, seconds), seconds + 1)

    def purged(self, server: str | None = None, seconds: float = 5) -> list[str]:
        """Return the members that the client reports as purged."""
        return [each["server_id"] for each in self.result(self.client.purge(server), seconds) if not each["problem"]]


@pytest.fixture(autouse=True)
def children_never_die(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


@pytest.fixture
def network():
    return Network()


# -- a request names its receiver


@pytest.mark.parametrize("query", ["server_id=s1", "cluster_id=other", "server_id=", "server_id=s1&relay=true"])
def test_a_server_refuses_a_request_that_names_another(network, query):
    answer = network.admins["s2"].post(f"/v1/snapshot?{query}", {})
    assert (answer.code, answer.json["error"]["code"], network.done) == (421, "wrong_server", [])


def test_a_server_serves_a_request_that_names_it_or_nothing(network):
    cluster_id = network.cluster.node("s2").identity.cluster_id
    for query in ("", f"?server_id=s2&cluster_id={cluster_id}"):
        assert network.admins["s2"].post(f"/v1/snapshot{query}", {}).code == 200


@pytest.mark.parametrize("member", IDS)
def test_only_the_named_member_is_purged_or_takes_a_snapshot(network, member):
    assert network.purged(member) == [member]
    network.result(network.client.snapshot(member))
    assert network.done == [f"{member} purge", f"{member} snapshot"]


def test_all_members_are_purged_through_a_balancer(network):
    assert network.purged() == ["s2", "s3", "s1"]
    assert network.done == ["s2 purge", "s3 purge", "s1 purge"]


def test_a_member_that_the_balancer_no_longer_offers_is_not_reported_as_purged(network):
    network.targets = itertools.chain(["s1"], itertools.repeat("s2"))
    assert (network.purged("s1"), network.done) == ([], [])


def test_a_member_of_another_cluster_with_the_same_id_is_not_purged(network):
    other = Network(seed=2)
    network.admins["other"] = other.admins["s1"]
    network.targets = itertools.chain(["s1"], itertools.repeat("other"))
    assert (network.purged("s1"), other.done) == ([], [])


def test_a_server_that_is_no_member_cannot_report_a_complete_purge(network):
    network.admins["s1"].operations.members_in = lambda status: []
    network.balance("s1")
    assert isinstance(network.result(network.client.purge()), BadRequest)


def test_all_requests_for_an_earlier_state_reach_one_member(network):
    states = iter(["running", "running", "ready"])

    def backup(prepared):
        raise BadRequest("the download")

    for admin in network.admins.values():
        admin.operations.prepare_backup = lambda **_: {"state": next(states), "problem": ""}
        admin.operations.backup = backup
    network.record("prepare_backup", "backup")
    network.result(network.client.backup_before(None, {"index": 3}, None, lambda answer: None))
    assert network.done == ["s1 prepare_backup"] * 3 + ["s1 backup"]


def test_a_tunnel_to_the_leader_shows_its_members_at_once(network):
    network.balance("s1")
    network.direct = {"s1": Network(seed=2).admins["s2"]}
    assert network.result(network.client.members(), 0.1) == network.admins["s1"].ask("GET", "/v1/members").json
    assert len(network.connections) == 1


def test_another_cluster_that_takes_over_an_advertised_address_gets_no_request(network):
    network.balance("s2")
    network.direct = {**network.admins}
    network.result(network.client.check())
    other = Network(seed=2)
    network.direct = other.admins
    network.result(network.client.check())
    assert (other.done, network.done.count("s1 check")) == ([], 2)


def test_a_configured_address_may_lead_to_a_new_cluster(network):
    network.balance("s1")
    network.result(network.client.check())
    network.admins = (restored := Network(seed=2)).admins
    assert network.result(network.client.status())["cluster_id"] == restored.cluster.node("s1").identity.cluster_id


# -- the configured address comes first


@pytest.mark.parametrize("first", ["s3", "closed"])
def test_a_frozen_or_dead_server_behind_the_balancer_gets_no_request(network, first):
    network.frozen = {"s3"}
    network.balance(first, "s1")
    assert "last_index" in network.result(network.client.snapshot(), 2.5)
    assert network.done == ["s1 snapshot"]


def test_a_command_that_no_server_has_got_has_done_nothing(network):
    network.frozen = {*IDS}
    assert "Nothing was done" in problem_of(network.result(network.client.call({"method": "a"}), 11)).sentence


def test_a_change_goes_through_a_follower_without_waiting_a_second(network):
    network.balance("s2")
    assert "members" in network.result(network.client.transfer("s1"), 0.6)


def test_a_member_at_its_own_address_is_asked_for_its_status_only_once(network):
    network.direct = {**network.admins}
    network.record("status")
    client = network.client_of("s1:29998")
    for _ in range(3):
        network.result(client.check())
    assert network.done == ["s1 status", *["s1 check"] * 3]


@pytest.fixture
def holding(network):
    """The client holds a lock, and so knows the members' addresses."""
    answer = {"cluster_id": "c", "admin_addresses": [f"{each}:29998" for each in IDS]}
    for admin in network.admins.values():
        admin.operations.feature(LockOperations).lock = lambda action, **_: answer
    network.renew = lambda: network.client.lock("renew", {"name": "a", "token": 1, "lease_ms": 1000}, 3, 10)
    assert network.result(network.renew()) == answer
    return network


def test_a_renewal_returns_to_the_balancer_after_failed_connections(holding):
    holding.balance("refused", "refused", "s2")
    assert holding.result(holding.renew(), 0.7)["cluster_id"] == "c"


def test_a_renewal_moves_to_a_member_that_answers_if_the_balancer_stays_down(holding):
    holding.balance("refused")
    holding.direct = {"s3": holding.admins["s3"]}
    assert holding.result(holding.renew(), 0.2)["cluster_id"] == "c"


def test_a_balancer_that_is_down_is_reported_at_once(network):
    network.balance("refused")
    assert isinstance(network.result(network.client.check(), 0.1), Unreachable)


@pytest.mark.gate
def test_answers_of_other_servers_dont_hide_that_the_one_with_the_request_is_frozen(network):
    network.admins["s2"].operations.snapshot = Deferred
    taking = network.client.snapshot("s2")
    network.wait(12)
    assert not taking.called
    network.frozen = {"s2"}
    assert isinstance(network.result(taking, 12), NoAnswer)


@pytest.mark.gate
def test_a_request_outlasts_a_short_time_in_which_the_balancer_passes_over_its_server(network):
    network.admins["s2"].operations.snapshot = lambda: deferLater(network.clock, 5, lambda: {"last_index": 7})
    taking = network.client.snapshot("s2")
    network.wait(1)
    network.balance("s1")
    assert network.result(taking, 6) == {"last_index": 7}


def test_a_watch_leaves_a_server_that_freezes(network):
    network.admins["s1"].operations.feature(Application).watch = lambda **_: Deferred()
    network.admins["s2"].operations.feature(Application).watch = lambda **_: {"result_json": "1"}
    network.balance("s1")
    watching = network.client.watch({"method": "a"})
    network.wait(0.2)
    network.balance("s2", "s1")
    network.wait(2)
    network.frozen = {"s1"}
    assert network.result(watching, 4.5) == {"result_json": "1"}


def test_the_server_of_a_backup_may_follow_an_option():
    assert raftctl.parse(["backup", "file", "--config", "raft.conf", "s2"]).member == "s2"
    with pytest.raises(SystemExit):
        raftctl.parse(["backup", "file", "s1", "--config", "raft.conf", "s2"])


# -- what worked in 0.8 is no slower


def test_a_renewal_finds_the_balancer_soon_after_a_long_outage(holding):
    holding.balance("closed")
    renewal = holding.renew()
    holding.wait(6)
    holding.balance("s2")
    assert holding.result(renewal, 1.2)["cluster_id"] == "c"


def test_a_renewal_finds_a_member_that_refused_at_first(holding):
    holding.balance("refused")
    holding.refusing = {*IDS}
    renewal = holding.renew()
    holding.wait(6)
    holding.refusing = {"s1", "s2"}
    holding.direct = {"s3": holding.admins["s3"]}
    assert holding.result(renewal, 0.5)["cluster_id"] == "c"


def test_far_members_are_purged_at_their_own_addresses_without_a_search_at_a_host_name(network):
    network.balance("s1")
    network.direct = {**network.admins}
    network.connect_s = 0.3
    assert network.purged(seconds=2.5) == ["s2", "s3", "s1"]


def test_a_tunnel_is_searched_for_other_members_only_once(network):
    network.balance("s1")
    network.refusing = {*IDS}
    assert network.purged() == ["s1"]
    network.connections.clear()
    assert network.purged() == ["s1"]
    assert len(network.connections) == 4  # The members, and one for each of them.


def test_a_member_at_its_own_address_is_asked_with_the_callers_pool(network):
    network.direct = {**network.admins}
    client = network.client_of("s1:29998", pool=HTTPConnectionPool(network.clock))
    for _ in range(4):
        network.result(client.check())
    assert len(network.connections) == 2  # The first one has shown that the address is the member's own.


@pytest.mark.parametrize("spec", [None, HTTPClient])
def test_a_mock_may_stand_in_for_the_http_client(network, spec):
    http = Mock(spec, request=network.client._asker._http.request)
    assert network.result(AdminClient(Asker(http, network.clock), [BALANCER]).status())["server_id"] == "s1"


def test_a_search_of_the_log_asks_the_other_members_also_after_a_lock(holding):
    for server_id, admin in holding.admins.items():
        page = json.dumps({"lacks_before": 0 if server_id == "s3" else 5, "commit_index": 9}).encode()
        admin.operations.log_search.page = lambda archive, page=page, **_: page
    holding.balance("s1")
    holding.direct = {**holding.admins}
    assert holding.result(holding.client.search_log({}))["lacks_before"] == 0


def test_a_balancer_without_servers_is_not_called_frozen(network):
    network.balance("closed")
    sentence = problem_of(network.result(network.client.status())).sentence
    assert "Nothing was done. A load balancer" in sentence
    assert "frozen" not in sentence


def test_a_proxy_may_refuse_the_path_of_the_status(network, monkeypatch):
    def write(request, response):
        is_status = request.path == b"/v1/status"
        endpoints.write(request, endpoints.Response(403, "text/html", b"Forbidden") if is_status else response)

    monkeypatch.setattr("txraft.admin.http.service.write", write)
    assert network.result(network.client.health())["verdict"]["state"] == "healthy"

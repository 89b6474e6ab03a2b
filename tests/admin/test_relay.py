"""A follower passes operators' requests to the leader: for raftctl and the manhole, with their rights, and once."""

from __future__ import annotations

import io
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.error import ConnectionRefusedError

from tests.support.admin_stub import SimulatedServers
from tests.support.config import parse
from tests.support.http import ROUTES, Admin
from tests.support.manhole import Telnet, log_texts
from txraft.admin import AdminClient, Asker
from txraft.admin.cli import connection, raftctl
from txraft.admin.cli.screen import Screen
from txraft.admin.http import RELAYED, RELAYED_READS
from txraft.admin.http.route import Relay
from txraft.admin.operations.relay import RelayedRequest
from txraft.admin.problems import problem_of
from txraft.errors import Quarantined
from txraft.node.report_kinds import ReportKind
from txraft.node.requests.tunnels import Tunnel
from txraft.server.assembly import serve_relay
from txraft.testing.world.cluster import Cluster

TOKEN = b"0123456789abcdef"


class Forwarded(SimulatedServers):
    """s1 leads, but raftctl reaches only s2, as through `ssh -L`. `elsewhere` answers at the other addresses."""

    def __init__(self) -> None:
        cluster = Cluster(seed=1, size=3, passive=2)
        cluster.start("s1", "s2", "s3", "s4")
        super().__init__(cluster)
        cluster.elect().transfer_leadership("s1")
        cluster.run(1)
        assert cluster.node("s2")._server.transport.addresses("s1").admin == "s1:29998"
        self.report_down("s1", "s5")
        self.elsewhere: Any = lambda *_, **__: fail(ConnectionRefusedError(111))
        self.posts: list[str] = []

    def request(self, method: str, url: str, **options: Any) -> Deferred[Any]:
        if method == "POST":
            self.posts.append(url.removeprefix("http://"))
        return (super().request if "//s2:" in url else self.elsewhere)(method, url, **options)

    def begin(self, line: str) -> Deferred[tuple[int, str]]:
        """Run raftctl. Fires with the exit status and the output."""
        out, options = io.StringIO(), raftctl.parse(line.split())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(connection, "run", lambda options, work, screen=None: work)
            work = options.run(options)
        ended = connection.carry_out(work, connection.Target(("s2:29998",)), Screen(out, out), self, self.clock, 10.0)
        return ended.addCallback(lambda status: (status, out.getvalue()))

    def raftctl(self, line: str, seconds: float = 30) -> tuple[int, str]:
        return self.result(self.begin(line), seconds)

    def report_down(self, server_id: str, *peers: str, why: str = "cannot connect: Connection refused") -> None:
        """The simulator's links always count as connected."""
        transport = self.cluster.node(server_id)._server.transport
        before = transport.link_status
        transport.link_status = lambda peer: why if peer in peers else before(peer)

    def wait(self, seconds: float) -> None:
        self.clock.callLater(seconds, (over := Deferred()).callback, None)
        self.result(over)

    def ask(self, path: str, is_monitor: bool = False, **values: Any) -> str:
        """Send a request from s2 to s1, without the checks of s2. Return "ok" or the error's code."""
        asked = self.admins["s2"].operations.relay.ask("s1", RelayedRequest(path, values, "ann", is_monitor))
        answer = self.result(Deferred.fromCoroutine(asked))
        return problem_of(answer).code if isinstance(answer, Exception) else "ok"

    @property
    def voters(self) -> str:
        return " ".join(self.cluster.elect().raft.membership.voters)


@pytest.fixture
def servers():
    return Forwarded()


# -- raftctl


@pytest.mark.gate
@pytest.mark.parametrize(
    ("line", "voters"),
    [
        ("add s4", "s1 s2 s3 s4"),
        ("add s4 --plan", "s1 s2 s3"),
        ("add s1 --learner", "s2 s3"),
        ("remove s1", "s2 s3"),
        ("remove s2", "s1 s3"),
        ("remove s3", "s1 s2"),
        ("replace s1 s4", "s2 s3 s4"),
        ("replace s2 s4", "s1 s3 s4"),
    ],
)
def test_the_members_change_even_if_that_removes_an_end_of_the_tunnel(servers, line, voters):
    status, output = servers.raftctl(line)
    assert (status, servers.voters) == (0, voters), output
    assert sum("relay" in each for each in servers.posts) == 1


@pytest.mark.parametrize("target", ["s2", "s3"])
def test_the_former_leader_reports_a_transfer(servers, target):
    assert servers.raftctl(f"transfer {target}")[0] == 0
    assert servers.cluster.leader() is servers.cluster.node(target)


def test_a_backup_from_a_follower_that_lags_waits_for_the_leaders_index(servers, tmp_path):
    servers.admins["s1"].operations.read_index = lambda: succeed(
        {"index": servers.cluster.leader().raft.commit_index + 1}
    )
    backup = servers.begin(f"backup {tmp_path}/backup")
    servers.wait(1)
    assert not backup.called
    servers.cluster.leader().propose(b"late")
    assert servers.result(backup)[0] == 0


@pytest.mark.gate
@pytest.mark.parametrize(
    "request_of",
    [
        lambda client: client.methods(),
        lambda client: client.call({"method": "deposit", "arguments": {"amount": 2**70}}),
        lambda client: client.select("select 1"),
        lambda client: client.repair("delete from a"),
        lambda client: client.jobs(),
        lambda client: client.failed_jobs(),
        lambda client: client.put_job({"payload": "x"}),
        lambda client: client.settle_jobs("retry", {"all": True}),
        lambda client: client.lock("renew", {"name": "a", "token": 1, "lease_ms": 1000}, 3, 10),
    ],
)
def test_a_standby_passes_requests_for_data_on(servers, monkeypatch, request_of):
    got, answer = [], {"cluster_id": "c", "admin_addresses": []}

    def run(operations, route, values, for_monitor):
        got.append(values)
        is_leader = operations is servers.admins["s1"].operations
        return succeed(answer) if is_leader else fail(Quarantined("s1", admin_address="s1:29998"))

    monkeypatch.setattr("txraft.admin.http.api._run", run)
    assert servers.result(request_of(AdminClient(Asker(servers, servers.clock), ["s2:29998"]))) == answer
    refused, relayed = got
    assert refused == relayed


def test_packets_that_vanish_cost_one_second(servers):
    servers.elsewhere = lambda *_, **__: Deferred()
    assert servers.raftctl("remove s3", seconds=1.5)[0] == 0


def test_an_address_that_leads_back_to_the_follower_gets_no_change(servers):
    servers.elsewhere = lambda method, url, **options: servers.request(method, url.replace("s1:", "s2:"), **options)
    assert servers.raftctl("remove s3")[0] == 0
    assert servers.posts == ["s2:29998/v1/members/remove", "s2:29998/v1/members/remove?relay=true"]


@pytest.mark.gate
def test_another_cluster_at_the_advertised_addresses_gets_no_change(servers):
    other = Cluster(seed=2, size=3, passive=1)
    other.start()
    stranger = SimulatedServers(other)
    other.elect()
    servers.elsewhere = stranger.request
    assert servers.raftctl("add s4")[0] == servers.raftctl("snapshot")[0] == 0
    purged = servers.result(AdminClient(Asker(servers, servers.clock), ["s2:29998"]).purge())
    assert [each["server_id"] for each in purged if not each["problem"]] == ["s2"]
    servers.wait(1)
    # A slow attempt teaches raftctl the addresses of all members.
    servers.cluster.node("s1").operator_tunnels.receive = lambda sender, payload: payload.startswith(
        ReportKind.OPERATOR_TUNNEL.prefix
    )
    removing = servers.begin("remove s3")
    servers.wait(8)
    removing.addErrback(lambda failure: failure.trap(CancelledError)).cancel()
    assert {each.partition("/")[0] for each in servers.posts} == {"s2:29998"}


@pytest.mark.gate
def test_a_removed_server_that_cannot_pass_a_request_on_says_that_it_was_removed(servers):
    servers.raftctl("remove s2")
    servers.report_down("s2", "s1")
    status, output = servers.raftctl("add s4")
    assert status == 1 and "this server was removed from the cluster; the leader is s1, which" in output


def test_a_request_waits_for_the_next_leader_if_it_was_not_sent(servers):
    servers.cluster.crash("s1")
    assert (servers.raftctl("remove s1")[0], servers.voters) == (0, "s2 s3")


@pytest.mark.gate
def test_a_request_is_not_repeated_if_the_leader_dies_in_the_middle(servers):
    adding = servers.begin("add s5")
    servers.wait(1)
    servers.cluster.crash("s1")
    status, output = servers.result(adding)
    assert status == 1 and "may have run" in output
    assert servers.posts == ["s2:29998/v1/members/add", "s2:29998/v1/members/add?relay=true"]


@pytest.mark.gate
def test_a_request_that_has_reached_the_leader_directly_is_never_relayed(servers):
    refuse = servers.elsewhere

    def lose_the_answer(method, url, **options):
        if method == "POST":
            servers.lose_answer_of, servers.elsewhere = "/v1/members/remove", refuse
        return SimulatedServers.request(servers, method, url, **options)

    servers.elsewhere = lose_the_answer
    status, output = servers.raftctl("remove s3")
    assert status == 1 and "may still happen" in output
    assert not any("relay" in each for each in servers.posts)


def test_a_mistyped_address_is_reported_and_can_be_cancelled(servers):
    adding = servers.begin("add s5")
    servers.wait(1)
    assert servers.raftctl("cancel")[0] == 0
    status, output = servers.result(adding)
    assert status == 1 and "s5: nobody answers there" in output and "cancelled the catch-up of s5." in output
    assert (servers.raftctl("add s4", seconds=1)[0], servers.voters) == (0, "s1 s2 s3 s4")


@pytest.mark.gate
@pytest.mark.parametrize("line", ["add s3", "add s3 --plan", "add s3 s4", "replace s2 s3"])
def test_adding_a_wiped_member_fails_and_says_how_to_repair_it(servers, line):
    servers.report_down("s1", "s3")
    # The leader learns of the empty disk only when it dials again.
    servers.clock.callLater(1, lambda: servers.report_down("s1", "s3", why="'s3' has lost its data"))
    status, output = servers.raftctl(line)
    assert status == 1 and "first run `remove s3`, and then add it again" in output
    assert servers.voters == "s1 s2 s3"


def test_adding_a_member_that_is_down_succeeds_with_a_warning(servers):
    servers.report_down("s1", "s3")
    status, output = servers.raftctl("add s3")
    assert status == 0 and "already a voter" in output and "has no link to the leader" in output


@pytest.mark.gate
def test_a_move_without_a_majority_names_recover(servers):
    servers.cluster.crash("s1")
    servers.cluster.crash("s3")
    servers.report_down("s2", "s1", "s3")
    servers.wait(2)
    for line in ("move s1 s8", "move s1 s8 --plan", "why"):
        assert "raftctl recover" in servers.raftctl(line)[1]


# -- the manhole


def test_a_followers_manhole_shows_progress_and_results_and_both_servers_log_the_user(servers, tmp_path):
    telnet = Telnet(tmp_path, servers.cluster, "s2")
    telnet.log_in()
    with log_texts() as logged:
        telnet.ask("add s5")
        telnet.wait("s5: nobody answers there")
    assert any("manhole: alice, by telnet" in each for each in logged)
    assert any("alice, by telnet" in each and "through s2 asks for /v1/members/add" in each for each in logged)
    telnet.ask("cancel")
    assert "#1 failed" in telnet.wait("#2 is done")
    telnet.type(b"dd s\x01a\x054\r\n")
    [own] = [line for line in telnet.wait("#3 is done").splitlines() if "this server" in line]
    assert own.startswith("s2") and servers.voters == "s1 s2 s3 s4"


# -- rights


def test_raftctl_knows_how_each_route_is_relayed():
    paths = {relay: {route.path for route in ROUTES if route.relay is relay} for relay in Relay}
    assert paths[Relay.READ] == RELAYED_READS
    assert paths[Relay.READ] | paths[Relay.WRITE] == RELAYED
    assert paths[Relay.BACKUP] == {"/v1/backup"}


def test_the_leader_runs_only_listed_routes_with_valid_fields(servers):
    paths = {route.path for route in ROUTES}
    assert paths > RELAYED
    for path in sorted(paths - RELAYED | {"/append_log_entry", "node.stopService()"}):
        assert servers.ask(path) == "not_found"
    assert servers.ask("/v1/members/remove", servers="s3") == "bad_request"


def test_the_leader_gives_a_monitor_only_its_rights(servers):
    assert servers.ask("/v1/members", is_monitor=True) == "ok"
    assert servers.ask("/v1/members/remove", is_monitor=True, servers=["s3"]) == "forbidden"
    assert servers.ask("/v1/jobs/failed", is_monitor=True, payloads=True) == "forbidden"


def test_the_follower_checks_the_rights_and_names_the_role(servers):
    follower, got = Admin(servers.cluster, servers.cluster.node("s2"), TOKEN, monitor_token=b"look"), []
    servers.admins["s1"].operations.relay.serve(lambda request: succeed(got.append(request) or {}), False)
    body, operator = {"servers": ["s3"]}, f"Bearer {TOKEN.decode()}"
    assert follower.post("/v1/members/remove?relay=true", body).code == 401
    assert follower.post("/v1/members/remove?relay=true", body, authorization="Bearer look").code == 403
    assert follower.post("/v1/members/remove?relay=please", body, authorization=operator).code == 400
    assert follower.post("/v1/members/remove", body, authorization=operator).code == 421
    follower.begin("GET", "/v1/members?relay=true", authorization="Bearer look")
    servers.wait(1)
    assert [(each.path, each.is_monitor) for each in got] == [("/v1/members", True)]


@pytest.mark.parametrize(
    ("settings", "token", "code"),
    [
        ("", TOKEN, "ok"),
        ("", None, "forbidden"),
        ("", TOKEN[::-1], "forbidden"),
        ("tls_dir=tls", None, "ok"),
        ("tls_dir=tls\naccept_no_tls=yes", None, "forbidden"),
    ],
)
def test_a_link_that_may_lack_a_certificate_must_prove_the_token(servers, tmp_path, settings, token, code):
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_bytes(TOKEN)
    serve_relay(parse(f"admin_token_file={tmp_path}/token\n{settings}"), servers.admins["s1"].operations, None)
    servers.admins["s2"].resource.gate.token = token
    assert servers.ask("/v1/members/remove", servers=["s3"]) == code
    assert ("s3" in servers.voters) == (code != "ok")


def test_a_leader_that_cannot_read_its_token_runs_nothing(servers, tmp_path):
    serve_relay(parse(f"admin_token_file={tmp_path}/missing"), servers.admins["s1"].operations, None)
    assert servers.ask("/v1/members") == "forbidden"


def test_a_removed_server_cannot_use_its_open_tunnel(servers):
    assert servers.ask("/v1/members/remove", servers=["s2"]) == "ok"
    assert servers.ask("/v1/members/remove", servers=["s3"]) == "forbidden"


def test_a_recorded_request_has_no_token_and_never_runs_again(servers, monkeypatch):
    sent, got, send = [], [], Tunnel.send
    monkeypatch.setattr(Tunnel, "send", lambda *call: (sent.append(call), send(*call)))
    servers.admins["s1"].resource.gate.token = servers.admins["s2"].resource.gate.token = TOKEN
    servers.admins["s1"].operations.relay.serve(lambda request: succeed(got.append(request)), False)
    assert servers.ask("/v1/snapshot") == "ok"
    [(tunnel, message)] = [each for each in sent if each[0].peer_id == "s1"]
    assert TOKEN not in message
    tunnel.send(message)
    servers.wait(1)
    servers.cluster.node("s2").operator_tunnels.open("s1").send(message)
    servers.wait(1)
    assert len(got) == 1 and b"forbidden" in sent[-1][1]

"""AdminClient: which server it asks, which requests it repeats, and how it reports failures."""

from __future__ import annotations

import socket
from typing import Any

import pytest
from treq.client import HTTPClient
from twisted.internet.address import HostnameAddress
from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.internet.error import ConnectingCancelledError, ConnectionRefusedError, DNSLookupError
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.iweb import IAgent
from zope.interface import implementer

from tests.support.admin_stub import Reply, SimulatedServers, StubServers, refusal
from txraft.admin import tables
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Asker, ErrorResponse
from txraft.admin.problems import BadAnswer, NoAnswer, Unreachable
from txraft.errors import ChangeFailed, ChangeRefused, ChangeUnderWay, NotLeader, OutcomeUnknown, UserRefused
from txraft.testing.world.cluster import Cluster

A, B, C = "a:29998", "b:29998", "c:29998"
DONE: Reply = (200, {"leader_id": "b:29922", "members": []})
IDLE: Reply = (200, {"leader_id": "b:29922", "catching_up": [], "snapshots": [], "hand_over_to": None})


def leader(path: str, body: Any) -> Reply:
    """Reply like a leader that makes every change at once."""
    return IDLE if path == "/v1/progress" else DONE


def busy(path: str, body: Any) -> Reply:
    """Reply like a leader with a change that never ends. Two of its members have no valid admin address."""
    members = [{"admin_address": address} for address in (A, "", "no address/", B)]
    return {"/v1/progress": IDLE, "/v1/members": (200, {"leader_id": "a:29922", "members": members})}.get(path)


def follower_of(address: str | None) -> Any:
    """Reply like a follower that names the leader's admin port, if `address` isn't None."""
    return lambda path, body: refusal(NotLeader("b:29922" if address else None, admin_address=address or ""))


class ClientTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.servers = StubServers()
        self.notes: list[str] = []
        self.progress: list[Any] = []

    def client(self, *servers: str, token: str = "") -> AdminClient:
        asker = Asker(self.servers, self.servers.clock, token)
        return AdminClient(asker, servers, 10.0, self.progress.append, self.notes.append)

    def result(self, deferred: Deferred[Any], seconds: float = 60) -> Any:
        """Return the result or the exception, after at most `seconds` of simulated time."""
        found: list[Any] = []
        deferred.addCallbacks(found.append, lambda failure: found.append(failure.value))
        self.servers.pass_time(0 if found else seconds)
        self.assertTrue(found, "still pending")
        return found[0]


@implementer(IAgent)
class Unreachables:
    """An agent that records URLs, and refuses every connection."""

    def __init__(self) -> None:
        self.asked: list[bytes] = []

    def request(self, method: bytes, uri: bytes, headers: Any = None, bodyProducer: Any = None) -> Deferred[Any]:
        self.asked.append(uri)
        return fail(ConnectionRefusedError(111))


class Silent(Unreachables):
    """An agent whose connections stay pending. Cancelled, it fails like Twisted's endpoints."""

    def request(self, method: bytes, uri: bytes, headers: Any = None, bodyProducer: Any = None) -> Deferred[Any]:
        return Deferred(lambda waiting: waiting.errback(ConnectingCancelledError(HostnameAddress(b"a", 29998))))


class AddressTests(ClientTestCase):
    def test_every_form_of_address_becomes_the_right_url(self) -> None:
        """This uses the real treq, which would encode an IPv6 address like a host name."""
        agent = Unreachables()
        servers = ("10.0.0.1:29998", "[::1]:29998", "[fd00::1]:80", "localhost:1", "node-1.example:29998")
        servers += ("[fe80::1%eth0]:29998", "[fe80::1%25]:29998")
        for server in servers:
            client = AdminClient(Asker(HTTPClient(agent), Clock()), [server])
            for deferred in (client.why(), client.add(["b"])):
                self.assertIsInstance(self.failureResultOf(deferred).value, Unreachable)
        paths = ("/v1/why", "/v1/members/add")
        # A URL does without port 80.
        expected = [f"http://{server.removesuffix(':80')}{path}" for server in servers for path in paths]
        self.assertEqual([uri.decode() for uri in agent.asked], expected)

    def test_an_address_with_an_unknown_interface_is_unreachable(self) -> None:
        agent: Any = Unreachables()
        agent.request = lambda *_: fail(socket.gaierror(socket.EAI_NONAME, "Name or service not known"))
        client = AdminClient(Asker(HTTPClient(agent), Clock()), ["[fe80::1%nope]:29998"])
        self.assertIsInstance(self.failureResultOf(client.why()).value, Unreachable)


class LeaderTests(ClientTestCase):
    def test_a_change_follows_the_redirect_to_the_leader(self) -> None:
        self.servers.handlers = {A: follower_of(B), B: leader}
        self.assertEqual(self.result(self.client(A).add(["c"])), DONE[1])
        self.assertEqual(self.servers.seen, [f"{A} POST /v1/members/add", f"{B} POST /v1/members/add"])
        self.assertEqual(self.notes, [f"{A}: not the leader; the leader is b:29922. Asking {B}."])

    def test_the_next_change_goes_to_the_last_leader_first(self) -> None:
        self.servers.handlers = {A: follower_of(B), B: leader}
        client = self.client(A)
        self.result(client.add(["c"]))
        self.result(client.remove(["c"]))
        self.assertEqual(self.servers.seen[2:], [f"{B} POST /v1/members/remove"])

    def test_a_user_that_the_first_attempt_has_removed_is_not_missing(self) -> None:
        gone = refusal(UserRefused("there is no user ann"))
        replies = [refusal(OutcomeUnknown(7, "the leader has changed")), gone, (200, {"users": []}), gone]
        self.servers.handlers = {A: lambda path, body: replies.pop(0)}
        client = self.client(A)
        self.assertEqual(self.result(client.change_user("remove", {"name": "ann"})), {"users": []})
        self.assertEqual(self.result(client.change_user("remove", {"name": "ann"})).code, "user_refused")

    def test_a_change_waits_for_an_election(self) -> None:
        replies = [refusal(NotLeader(None)), refusal(NotLeader(None)), DONE]
        self.servers.handlers = {A: lambda path, body: replies.pop(0)}
        self.assertEqual(self.result(self.client(A).transfer("c"), seconds=1), DONE[1])

    def test_two_servers_that_redirect_to_each_other_end_after_20_attempts(self) -> None:
        self.servers.handlers = {A: follower_of(B), B: follower_of(A)}
        waiting = self.client(A).add(["c"])
        self.servers.pass_time(1)
        self.assertLess(len(self.servers.seen), 10, "there are pauses between the attempts")
        self.assertEqual(self.result(waiting).code, "not_leader")
        self.assertEqual(len(self.servers.seen), 20)

    def test_a_leader_without_an_admin_port_is_named_in_the_error(self) -> None:
        self.servers.handlers = {A: lambda path, body: refusal(NotLeader("b:29922"))}
        error = self.result(self.client(A).add(["c"]))
        self.assertEqual(str(error), "not the leader; the leader is b:29922")

    def test_an_invalid_leader_address_is_ignored(self) -> None:
        self.servers.handlers = {A: follower_of("user@evil/x?"), "evil": leader}
        self.assertEqual(self.result(self.client(A).add(["c"])).code, "not_leader")
        self.assertEqual({line.split()[0] for line in self.servers.seen}, {A})

    def test_the_next_server_is_asked_if_one_is_down(self) -> None:
        self.servers.handlers = {C: leader}
        self.assertEqual(self.result(self.client(A, B, C).add(["d"]), seconds=0), DONE[1])

    def test_a_change_fails_at_once_if_all_servers_are_down(self) -> None:
        error = self.result(self.client(A, B).add(["d"]), seconds=0)
        self.assertIsInstance(error, Unreachable)
        self.assertIn("cannot connect to b:29998: Connection refused", str(error))

    def test_a_missing_leader_is_reported_although_the_last_attempt_has_met_a_server_that_is_down(self) -> None:
        self.servers.handlers = {A: follower_of(None)}
        self.assertEqual(self.result(self.client(A, B).add(["d"])).code, "not_leader")
        self.assertIn(B, self.servers.seen[-1])

    def test_after_a_dead_leader_the_others_name_the_new_one(self) -> None:
        replies = [refusal(NotLeader("b:29922", admin_address=B)), refusal(NotLeader("c:29922", admin_address=C))]
        self.servers.handlers = {A: lambda path, body: replies.pop(0), C: leader}
        self.assertEqual(self.result(self.client(A).add(["d"])), DONE[1])


class OutcomeTests(ClientTestCase):
    def test_a_refused_change_is_not_repeated(self) -> None:
        self.servers.handlers = {A: lambda path, body: refusal(ChangeRefused("no voter would be left"))}
        error = self.result(self.client(A, B).remove(["a"]), seconds=0)
        self.assertIsInstance(error, ErrorResponse)
        self.assertEqual((error.code, str(error)), ("change_refused", "no voter would be left"))
        self.assertEqual(self.servers.seen, [f"{A} GET /v1/status", f"{A} POST /v1/members/remove"])

    def test_a_failed_change_is_not_repeated(self) -> None:
        self.servers.handlers = {A: lambda path, body: refusal(ChangeFailed("b could not catch up"))}
        self.assertEqual(self.result(self.client(A).add(["b"]), seconds=0).code, "change_failed")
        self.assertEqual(len(self.servers.seen), 1)

    def test_a_change_with_unknown_outcome_is_repeated(self) -> None:
        replies = [refusal(OutcomeUnknown(7, "the leadership ended")), refusal(ChangeUnderWay("another")), DONE]
        self.servers.handlers = {A: lambda path, body: replies.pop(0)}
        self.assertEqual(self.result(self.client(A).add(["b"])), DONE[1])

    def test_an_unknown_outcome_is_reported_even_if_the_last_attempt_did_nothing(self) -> None:
        """The last failure, a refused connection, would mean that nothing was done."""

        def dies(path: str, body: Any) -> Reply:
            if path == "/v1/status":
                return DONE
            del self.servers.handlers[A]
            return refusal(OutcomeUnknown(7, "the leadership ended"))

        self.servers.handlers = {A: dies}
        self.assertEqual(self.result(self.client(A, B).add(["b"])).code, "outcome_unknown")

    def test_a_silent_server_is_a_timeout_with_unknown_outcome(self) -> None:
        self.servers.handlers = {A: lambda path, body: None}
        error = self.result(self.client(A).add(["b"]), seconds=11)
        self.assertIsInstance(error, NoAnswer)
        self.assertEqual(str(error), "no answer from a:29998: timeout")

    def test_after_a_dead_leader_the_members_that_it_named_are_asked(self) -> None:
        """Only the leader was named on the command line."""
        self.servers.handlers = {A: busy, B: leader}
        waiting = self.client(A).add(["c"])
        self.servers.pass_time(3)
        self.assertNoResult(waiting)
        del self.servers.handlers[A]
        self.assertEqual(self.result(waiting), DONE[1])
        self.assertEqual(self.servers.seen.count(f"{A} GET /v1/members"), 1)
        self.assertEqual(self.servers.seen[-1], f"{B} POST /v1/members/add")
        self.assertEqual(self.notes, [f"No answer from {A}: timeout. Asking {B}."])

    @pytest.mark.gate
    def test_a_long_change_has_no_timeout_while_the_leader_reports_progress(self) -> None:
        self.servers.handlers = {A: busy}
        waiting = self.client(A).add(["b"])
        self.servers.pass_time(300)
        self.assertNoResult(waiting)
        self.assertEqual(self.servers.seen.count(f"{A} POST /v1/members/add"), 1)
        self.assertEqual(len(self.progress), self.servers.seen.count(f"{A} GET /v1/progress"))
        self.assertGreater(len(self.progress), 500)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)

    def test_a_cancelled_change_sends_no_more_requests(self) -> None:
        self.servers.handlers = {A: lambda path, body: None, B: leader}
        waiting = self.client(A, B).add(["b"])
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.servers.pass_time(30)
        self.assertEqual(len(self.servers.seen), 1)

    def test_a_request_that_is_cancelled_during_the_lookup_of_its_host_is_not_repeated(self) -> None:
        agent = Silent()
        # Twisted's endpoint reports that as a failed lookup.
        agent.request = lambda *_, **__: Deferred(lambda waiting: waiting.errback(DNSLookupError("a")))
        waiting = AdminClient(Asker(HTTPClient(agent), Clock()), [A, B]).lock("acquire", {}, 3, 10)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)

    def test_a_connection_that_stays_pending_has_taken_no_request(self) -> None:
        agent, clock = Silent(), Clock()
        client = AdminClient(Asker(HTTPClient(agent), clock), [A], timeout_s=2)
        for ask in (client.members, lambda: client.add(["b"])):
            asked = ask()
            self.assertNoResult(asked)
            clock.pump([0.5] * 20)
            self.assertEqual(
                str(self.failureResultOf(asked, Unreachable).value), f"cannot connect to {A}: no answer in time"
            )
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_an_answer_of_another_program_is_a_bad_answer(self) -> None:
        for reply in ((200, b"<html>hello</html>"), (404, b"gone"), (302, {}), (200, [1]), (500, {"error": "x"})):
            self.servers.handlers = {A: lambda path, body, reply=reply: reply}
            self.assertIsInstance(self.result(self.client(A).add(["b"]), seconds=0), BadAnswer, reply)

    def test_an_http_redirect_is_not_followed(self) -> None:
        """A redirect could send the token to a stranger."""
        self.servers.redirect_to = f"http://{B}/v1/status"
        self.servers.handlers = {A: lambda path, body: (307, {}), B: leader}
        self.assertIsInstance(self.result(self.client(A).status(), seconds=0), BadAnswer)
        self.assertEqual(self.servers.seen, [f"{A} GET /v1/status"])

    def test_an_unknown_error_code_keeps_its_message_and_advice(self) -> None:
        found = {"error": {"code": "from_the_future", "message": "strange", "advice": "Wait.", "leader_id": None}}
        self.servers.handlers = {A: lambda path, body: (418, found)}
        error = self.result(self.client(A).add(["b"]), seconds=0)
        self.assertEqual((error.code, error.problem.sentence), ("from_the_future", "Strange. Wait."))


class QuestionTests(ClientTestCase):
    def test_status_comes_from_the_first_server_that_answers(self) -> None:
        self.servers.handlers = {B: lambda path, body: (200, {"role": "follower"})}
        self.assertEqual(self.result(self.client(A, B).status(), seconds=0), {"role": "follower"})
        self.assertEqual(self.servers.seen, [f"{A} GET /v1/status: refused", f"{B} GET /v1/status"])

    def test_a_server_that_keeps_the_request_is_skipped_after_the_timeout(self) -> None:
        self.servers.handlers = {
            A: lambda path, body: DONE if path == "/v1/status" else None,
            B: lambda path, body: (200, {"waiting_for": []}),
        }
        waiting = self.client(A, B).why()
        self.servers.pass_time(9)
        self.assertNoResult(waiting)
        self.assertEqual(self.result(waiting, seconds=2), {"waiting_for": []})

    def test_unavailable_counts_only_if_no_other_server_says_otherwise(self) -> None:
        def says(state: str) -> Any:
            return lambda path, body: (200, {"verdict": {"state": state}})

        self.servers.handlers = {A: lambda path, body: refusal(NotLeader(None)), B: says("unavailable")}
        client = self.client(A, B, C)
        self.assertEqual((self.result(client.health())["verdict"]["state"], client.last_asked), ("unavailable", B))
        self.servers.handlers[C] = says("degraded")
        self.assertEqual((self.result(client.health())["verdict"]["state"], client.last_asked), ("degraded", C))

    def test_a_wait_for_health_ends_early_only_if_a_bad_release_is_the_only_problem(self) -> None:
        for codes, has_failed, ends_early in (
            (["standby_bug"], False, True),
            (["code_differs"], True, True),
            (["code_differs"], False, False),
            (["standby_bug", "voters_down"], False, False),
        ):
            verdict = {"state": "degraded", "summary": "Degraded", "problems": [{"code": each} for each in codes]}
            health = {"verdict": verdict, "servers": [{"code_failed": has_failed}]}
            self.servers.handlers = {A: lambda path, body, health=health: (200, health)}
            waiting = self.client(A).health(4)
            self.servers.pass_time(2)
            self.assertEqual(waiting.called, ends_early, codes)
            self.assertEqual(self.result(waiting, 3), health)

    def test_among_unavailable_verdicts_that_of_a_member_with_a_leader_is_preferred(self) -> None:
        def says(survived: int | None, leader_id: str | None) -> Any:
            verdict = {"state": "unavailable", "failures_survived": survived}
            return lambda path, body: (200, {"verdict": verdict, "leader_id": leader_id})

        self.servers.handlers = {A: says(None, None), B: says(-1, None), C: says(-1, "c")}
        for listed in ((A, B), (A, B, C)):
            client = self.client(*listed)
            self.result(client.health())
            self.assertEqual(client.last_asked, listed[-1])

    def test_a_call_waits_for_an_election_and_then_reports_the_server_that_runs(self) -> None:
        self.servers.handlers = {B: follower_of(None)}
        calling = self.client(A, B, C).call({"method": "deposit"})
        self.servers.pass_time(9)
        self.assertNoResult(calling)
        self.assertEqual(self.result(calling, seconds=2).code, "not_leader")

    def test_members_come_from_the_leader_if_it_answers(self) -> None:
        def told(lag: int | None) -> Any:
            member = {"server_id": "b:29922", "is_leader": True, "admin_address": B, "lag": lag}
            return lambda path, body: (200, {"leader_id": "b:29922", "members": [member]})

        self.servers.handlers = {A: told(None), B: told(0)}
        self.assertEqual(self.result(self.client(A).members(), seconds=0)["members"][0]["lag"], 0)
        del self.servers.handlers[B]
        self.assertIsNone(self.result(self.client(A).members(), seconds=0)["members"][0]["lag"])
        self.assertIn("Showing what a:29998 knows", self.notes[0])

    def test_a_token_is_sent_and_never_shown(self) -> None:
        self.servers.handlers = {A: leader}
        self.result(self.client(A, token="a-secret-of-ours").status(), seconds=0)
        self.assertEqual(self.servers.headers[0]["Authorization"], "Bearer a-secret-of-ours")
        self.result(self.client(A).status(), seconds=0)
        self.assertNotIn("Authorization", self.servers.headers[1])

    def test_a_dry_run_goes_to_the_leader_with_the_whole_change(self) -> None:
        bodies = []

        def plans(path: str, body: Any) -> Reply:
            bodies.append((path, body))
            return DONE

        self.servers.handlers = {A: follower_of(B), B: plans}
        self.result(self.client(A).plan(add=["c"], learners=["d"], replace={"e": "f"}))
        meant = {"add": ["c"], "remove": [], "learners": ["d"], "replace": {"e": "f"}, "move": {}}
        self.assertEqual(bodies, [("/v1/members/plan", meant)])


class RealServersTests(SynchronousTestCase):
    """The client with the real admin HTTP of a simulated cluster."""

    def setUp(self) -> None:
        self.cluster = Cluster(seed=3, size=3, passive=2)
        self.cluster.start()
        self.servers = SimulatedServers(self.cluster)
        self.leader = self.cluster.elect()
        self.cluster.run(1)
        leader_id = self.leader.settings.server_id
        self.others = [server_id for server_id in ("s1", "s2", "s3") if server_id != leader_id]
        self.progress: list[Any] = []
        self.client = AdminClient(
            Asker(self.servers, self.cluster.clock), [f"{self.others[0]}:29998"], 10.0, self.progress.append
        )

    def voters(self) -> tuple[str, ...]:
        assert self.leader.raft is not None
        return self.leader.raft.membership.voters

    def test_answers_of_real_servers_fit_the_tables(self) -> None:
        status = self.servers.result(self.client.status())
        self.assertEqual((status["server_id"], status["role"]), (self.others[0], "follower"))
        self.assertIn("role        follower", tables.status(status))
        members = self.servers.result(self.client.members())["members"]
        self.assertEqual([member["lag"] for member in members], [0, 0, 0])
        self.assertEqual(len(tables.members(members)), 4)
        self.assertEqual(
            tables.why(self.servers.result(self.client.why())["waiting_for"]), ["Healthy: nothing is pending."]
        )

    def test_every_change_reaches_the_leader_through_a_follower(self) -> None:
        self.servers.result(self.client.add(["s4"]))
        self.assertEqual(self.voters(), ("s1", "s2", "s3", "s4"))
        self.servers.result(self.client.replace({"s4": "s5"}))
        self.assertEqual(self.voters(), ("s1", "s2", "s3", "s5"))
        self.servers.result(self.client.remove(["s5"]))
        answer = self.servers.result(self.client.add(["s5"], learner=True))
        self.assertEqual([member["role"] for member in answer["members"]], ["voter", "voter", "voter", "learner"])
        self.servers.result(self.client.transfer(self.others[1]))
        self.assertIs(self.cluster.leader(), self.cluster.node(self.others[1]))

    def test_a_dry_run_changes_nothing(self) -> None:
        found = self.servers.result(self.client.plan(add=["s4"], remove=[self.others[0]], learners=["s5"]))
        self.assertEqual(found["after"]["quorum"], 2)
        self.assertIn("s4: can be reached from the leader.", tables.plan(found))
        self.assertEqual(self.voters(), ("s1", "s2", "s3"))

    def test_a_change_with_a_lost_answer_is_repeated_and_made_once(self) -> None:
        """M20."""
        assert self.leader.raft is not None
        client = AdminClient(Asker(self.servers, self.cluster.clock), [f"{each}:29998" for each in ("s1", "s2", "s3")])
        self.servers.lose_answer_of = "/v1/members/add"
        before = self.leader.raft.memberships.current_index
        self.servers.result(client.add(["s4"]))
        self.assertEqual(self.voters(), ("s1", "s2", "s3", "s4"))
        entries = [
            index
            for index in range(before + 1, self.leader.raft.log.last_index + 1)
            if self.leader.raft.memberships.at(index) != self.leader.raft.memberships.at(index - 1)
        ]
        self.assertEqual(len(entries), 3, "catching up, joint, settled: once")

    def test_the_next_leader_finishes_a_change_of_a_dead_leader(self) -> None:
        """M15, M20."""
        client = AdminClient(Asker(self.servers, self.cluster.clock), [f"{each}:29998" for each in ("s1", "s2", "s3")])
        waiting = client.add(["s4"])
        assert self.leader.raft is not None
        raft = self.leader.raft
        self.cluster.run_until(lambda: bool(raft.membership.outgoing) or bool(raft.membership.next_voters), 5)
        self.cluster.crash(self.leader.settings.server_id)
        answer = self.servers.result(waiting)
        self.assertEqual([member["role"] for member in answer["members"]], ["voter"] * 4)

    @pytest.mark.gate
    def test_progress_is_shown_until_a_dead_new_server_is_given_up(self) -> None:
        self.cluster.crash("s4")
        error = self.servers.result(self.client.add(["s4"]))
        self.assertEqual(error.code, "change_failed")
        self.assertIn("s4 is catching up: round 1 of at most 10", tables.progress(self.progress[0]))


@pytest.mark.gate
class RebuildTests(ClientTestCase):
    def test_a_rebuild_is_awaited_through_a_short_absence_but_not_for_ever(self) -> None:
        state = {"link": "connected", "rebuilding": ["b"]}

        def answer(path: str, body: Any) -> Reply:
            members = [{"server_id": "b", "link": state["link"]}]
            return 200, {"index": 7, "applied_index": 7, "members": members, "comparison": state}

        self.servers.handlers[A] = answer
        for ending, last_note in (({"rebuilding": []}, "Waiting for"), ({"link": "refused"}, "A server doesn't")):
            state |= {"link": "connecting", "rebuilding": ["b"]}
            rebuilt = self.client(A).rebuild("b")
            self.servers.pass_time(5)
            state["link"] = "connected"
            self.servers.pass_time(60)
            self.assertNoResult(rebuilt)
            state |= ending
            self.assertIsNone(self.result(rebuilt))
            self.assertTrue(self.notes[-1].startswith(last_note), self.notes)

"""Run these with `python -m twisted.trial test_registry`, or with pytest."""

from registry.leases_pb2 import Claim
from registry.machine import Registry
from registry.web import Leases
from treq.testing import StubTreq
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.test.requesthelper import DummyRequest

from txraft.testing import Cluster


class RegistryTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = Cluster(machine=Registry)
        self.cluster.start()
        self.node = self.cluster.elect()

    def ask(self, method, headers=None, **form):
        treq = StubTreq(Leases(self.node))
        asked = treq.request(method, "http://registry/printer", headers=headers, data=form or None)
        self.cluster.run(seconds=1)
        treq.flush()
        response = self.successResultOf(asked)
        return response.code, self.successResultOf(response.json()).get("owner")

    def test_a_lease_survives_the_leader(self):
        self.assertEqual(self.ask("POST", owner="ann", seconds=60), (200, "ann"))
        self.cluster.crash(self.node.status().server_id)
        self.node = self.cluster.elect()
        self.assertEqual(self.ask("POST", owner="bob", seconds=60), (409, "ann"))

    def test_a_repeated_claim_runs_once(self):
        key = {"Idempotency-Key": "claim-17"}
        self.assertEqual(self.ask("POST", key, owner="ann", seconds=60), (200, "ann"))
        self.ask("POST", owner="ann", seconds=0)
        self.cluster.crash(self.node.status().server_id)
        self.node = self.cluster.elect()
        self.assertEqual(self.ask("POST", key, owner="ann", seconds=60), (200, "ann"))
        self.assertEqual(self.ask("GET"), (404, None))
        self.assertEqual(self.ask("POST", key, owner="bob", seconds=60), (422, None))

    def test_a_repeated_claim_whose_lease_was_too_large_to_store_is_gone(self):
        answers = [self.ask("POST", {"Idempotency-Key": "one"}, owner="a" * 70_000, seconds=60) for _ in range(2)]
        self.assertEqual([status for status, _ in answers], [200, 410])

    def test_a_lease_expires(self):
        self.ask("POST", owner="ann", seconds=3)
        self.cluster.run(seconds=3)
        self.assertEqual(self.ask("POST", owner="bob", seconds=60), (200, "bob"))

    def test_only_the_owner_releases_a_lease(self):
        self.ask("POST", owner="ann", seconds=60)
        self.ask("POST", owner="bob", seconds=0)
        self.assertEqual(self.ask("GET"), (200, "ann"))
        self.ask("POST", owner="ann", seconds=0)
        self.assertEqual(self.ask("GET"), (404, None))

    def test_a_wrong_claim_is_refused(self):
        for form in ({}, {"seconds": "soon"}, {"seconds": -1}, {"seconds": 2**70}, {"seconds": 1, "owner": b"\xff"}):
            self.assertEqual(self.ask("POST", **{"owner": "ann", **form}), (400, None))

    def test_a_stopped_server_sends_the_client_away(self):
        self.node.stopService()
        self.cluster.run(seconds=1)
        self.assertEqual(self.ask("GET"), (503, None))

    def test_a_snapshot_replaces_the_state(self):
        machine, restored = Registry(), Registry()
        machine.claim(Claim(name="printer", owner="ann", seconds=60), time_ms=0)
        restored.restore(machine.snapshot())
        self.assertEqual(restored.query(b"printer").owner, "ann")
        restored.restore(Registry().snapshot())
        self.assertEqual(restored.leases, {})


class LeavingClientTests(SynchronousTestCase):
    def test_the_queued_claim_of_a_client_that_has_left_never_runs(self):
        cluster = Cluster(machine=Registry, size=1)
        cluster.start()
        node = cluster.elect()
        # A new server admits only a few commands at first, so the last of these claims wait in its queue.
        requests = [DummyRequest([b"printer%d" % number]) for number in range(30)]
        for request in requests:
            request.args = {b"owner": [b"ann"], b"seconds": [b"60"]}
            Leases(node).render_POST(request)
        requests[-1].processingFailed(Failure(ConnectionDone()))
        cluster.run(seconds=1)
        self.assertEqual({request.responseCode for request in requests[:-1]}, {200})
        self.assertIsNone(node.query(b"printer29"))
        self.assertEqual(requests[-1].written, [])

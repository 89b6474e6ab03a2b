"""Run these with `python -m twisted.trial test_registry`, or with pytest."""

from registry.leases_pb2 import Claim, Lease
from registry.machine import Registry
from registry.web import MAX_PROPOSALS, Leases
from treq.testing import StubTreq
from twisted.internet.defer import DeferredLock, fail
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock, deferLater
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.test.requesthelper import DummyRequest

from txraft.errors import Stopped
from txraft.testing import Cluster


class RegistryTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = Cluster(machine=Registry)
        self.cluster.start()
        self.node = self.cluster.elect()

    def ask(self, method, **form):
        treq = StubTreq(Leases(self.node, self.cluster.clock))
        asked = treq.request(method, "http://registry/printer", data=form or None)
        self.cluster.run(seconds=1)
        treq.flush()
        response = self.successResultOf(asked)
        return response.code, self.successResultOf(response.json()).get("owner")

    def test_a_lease_survives_the_leader(self):
        self.assertEqual(self.ask("POST", owner="ann", seconds=60), (200, "ann"))
        self.cluster.crash(self.node.status().server_id)
        self.node = self.cluster.elect()
        self.assertEqual(self.ask("POST", owner="bob", seconds=60), (409, "ann"))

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


class SlowNode:
    """Applies one command at a time, in 20 ms. So its capacity is 50 commands per second."""

    def __init__(self, clock):
        self.clock = clock
        self.log = DeferredLock()
        self.proposed = []

    def propose(self, command):
        claim = Claim.FromString(command)
        self.proposed.append(claim.owner)
        return self.log.run(deferLater, self.clock, 0.02, Lease, owner=claim.owner)


class OverloadTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.node = SlowNode(self.clock)
        self.leases = Leases(self.node, self.clock)

    def claim(self, owner="ann"):
        request = DummyRequest([b"printer"])
        request.args = {b"owner": [owner.encode()], b"seconds": [b"60"]}
        self.leases.render_POST(request)
        return request

    def leave(self, request):
        if not request.finished:
            request.processingFailed(Failure(ConnectionDone()))

    def wait(self, seconds):
        self.clock.pump([0.01] * round(seconds / 0.01))

    def load(self, rate, seconds):
        """Send claims from clients that give up after 3 s."""
        requests = []
        for _ in range(rate * seconds):
            requests.append(self.claim())
            self.clock.callLater(3, self.leave, requests[-1])
            self.wait(1 / rate)
        return requests

    def test_it_stays_useful_during_a_spike_and_afterwards(self):
        during = self.load(rate=100, seconds=20)
        afterwards = self.load(rate=25, seconds=10)
        self.wait(3)
        answered = [sum(request.responseCode == 200 for request in each) for each in (during, afterwards)]
        self.assertGreater(answered[0], 0.7 * 50 * 20)
        self.assertGreater(answered[1], 0.8 * len(afterwards))
        self.assertEqual({request.responseCode for request in during + afterwards}, {200, 503})
        self.assertEqual(len(self.node.proposed), sum(answered), "no command has run for nobody")

    def test_the_claim_of_a_client_that_has_left_is_dropped(self):
        for _ in range(MAX_PROPOSALS):
            self.claim()
        self.leave(self.claim("bob"))
        self.claim("eve")
        self.wait(1)
        self.assertEqual(self.node.proposed[MAX_PROPOSALS:], ["eve"])

    def test_a_proposal_keeps_its_slot_after_its_client_has_left(self):
        for _ in range(2 * MAX_PROPOSALS):
            self.leave(self.claim())
        self.assertEqual(len(self.node.proposed), MAX_PROPOSALS)

    def test_a_server_that_stops_refuses_a_long_queue_at_once(self):
        requests = [self.claim() for _ in range(500)]
        self.node.propose = lambda command: fail(Stopped("the server is stopping"))
        self.wait(0.1)
        self.assertEqual({request.responseCode for request in requests[MAX_PROPOSALS:]}, {503})

"""Simulated servers with parts, and raftctl's two ways to them."""

from __future__ import annotations

import io

from twisted.internet.defer import Deferred

from tests.support.admin_stub import SimulatedServers
from tests.support.http import Admin
from txraft.admin.cli import connection, raftctl
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Asker
from txraft.parts import Coordinator
from txraft.parts.admin.client_port import PortClient
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.calls.wire import digest
from txraft.typed.state_machine import TypedStateMachine

ESCAPES = "\x1b[2J<b>\n"


class Site:
    """Three servers. All requests go to a follower."""

    def __init__(self, machine=Coordinator, **options):
        self.cluster = Cluster(seed=1, machine=lambda: TypedStateMachine(machine))
        self.cluster.start()
        for server in self.cluster.servers.values():
            # Instead of the simulator's wrapper, which still gets all entries.
            server.node.machine = server.machine
        self.servers = SimulatedServers(self.cluster)
        self.leader = self.cluster.elect()
        self.cluster.run(1)
        self.node = next(node for node in self.cluster.running() if node is not self.leader)
        self.address = f"{self.node.settings.server_id}:29998"
        self.admin = Admin(self.cluster, self.node, **options)

    def call(self, method, *args, **kwargs):
        return decode_outcome(method, self.servers.result(self.node.propose(encode_call(method, args, kwargs))))

    def call_query(self, method, *args):
        return decode_outcome(method, self.servers.result(self.node.read(encode_call(method, args, {}))))

    def fail(self, payload, queue="", jobs=Coordinator.jobs):
        self.call(jobs.put, payload, queue=queue, attempts=1)
        job = self.call(jobs.claim, "worker", queue=queue)
        self.call(jobs.fail, job.id, job.token, f"no{ESCAPES}")

    def client(self):
        return AdminClient(Asker(self.servers, self.cluster.clock), [self.address])

    def port_client(self):
        return PortClient(_Port(self.node, self.cluster.clock).send, self.cluster.clock, 10)

    def raftctl(self, monkeypatch, *words):
        out = io.StringIO()

        def run(options, work, screen):
            addresses = self.address, f"{self.leader.settings.server_id}:29998"
            screen, target = Screen(out, out, options.json), connection.Target(addresses)
            return self.servers.result(connection.carry_out(work, target, screen, self.servers, self.cluster.clock, 10))

        monkeypatch.setattr(connection, "run", run)
        return raftctl.main(["jobs", *words]), out.getvalue()


class _Port:
    """Stands for a client's protocol and the port for clients. tests/process has the real ones."""

    def __init__(self, node, clock):
        self._node, self._clock = node, clock

    def send(self, start, timeout_s):
        return Deferred.fromCoroutine(start(self, self._clock.seconds() + timeout_s))

    async def command(self, call, end):
        return await self._node.propose(call)

    async def query(self, call, end, narrow=None):
        outcome = await self._node.read(call)
        if outcome[:1] == b"?":
            narrow(call, self._node.machine.active_methods())
        return outcome

    async def watch(self, call, seen, end):
        waiting = self._node.watches.wait(call, lambda each: digest(each) != seen)
        await waiting.addTimeout(end - self._clock.seconds(), self._clock, lambda _failure, _seconds: None)
        outcome = await self._node.read(call)
        return TimeoutError() if digest(outcome) == seen else outcome

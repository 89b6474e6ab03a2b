"""`raftctl` against simulated servers of a typed class."""

import io
import shlex

from tests.support.admin_stub import SimulatedServers
from tests.support.http import Admin
from txraft.admin.cli import connection, raftctl
from txraft.admin.cli.screen import Screen
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine


class Site:
    """Three servers. raftctl asks a follower first."""

    stream = io.StringIO

    def __init__(self, monkeypatch, machine):
        self.cluster = Cluster(seed=1, machine=lambda: TypedStateMachine(machine))
        self.cluster.start()
        for server in self.cluster.servers.values():
            # Instead of the simulator's wrapper, which still gets all entries.
            server.node.machine = server.machine
        self.servers = SimulatedServers(self.cluster)
        self.leader = self.cluster.elect()
        self.cluster.run(1)
        self.node, self.other = (node for node in self.cluster.running() if node is not self.leader)
        self.addresses = [f"{self.node.settings.server_id}:29998"]
        self.admin = Admin(self.cluster, self.node)
        monkeypatch.setattr(connection, "run", self._run)

    def _run(self, options, work, screen=None):
        screen, target = Screen(self.out, self.err, options.json), connection.Target(tuple(self.addresses))
        return connection.carry_out(work, target, screen, self.servers, self.cluster.clock, 10)

    def begin(self, line):
        self.out, self.err = self.stream(), io.StringIO()
        return raftctl.main(shlex.split(line)), self.out, self.err

    def raftctl(self, line):
        running, out, err = self.begin(line)
        return self.servers.result(running, 60), out.getvalue().strip(), err.getvalue().strip()

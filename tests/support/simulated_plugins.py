"""A simulated cluster whose servers run different code of a plugin without digests."""

from __future__ import annotations

import itertools
import json
from unittest import mock

from tests.support.simulated_deployments import World
from tests.support.tills import plain, plain_hashed
from txraft.errors import OutcomeUnknown, Refusal
from txraft.node import RaftNode
from txraft.user_code.fingerprint import code_of

RETRY_S = 0.5


class _Ports:
    """What `World` needs of the clients' network. These clients call the nodes, as a plugin's service does."""

    def __init__(self, cluster):
        self.unreachable, self.crash = set(), cluster.crash


class PluginWorld(World):
    """:ivar protected: the plugin's attribute, for the servers that start from now on."""

    has_digests = False

    def __init__(self, seed=0, code=plain, protected=None, **options):
        self.protected = protected
        super().__init__(seed, code=code, **options)

    def connect_clients(self, seed):
        return _Ports(self.cluster)

    def has_begun(self, name):
        return self.serves(name) and (self.active(name) or self.protected is False or len({*self.codes.values()}) > 1)

    def build(self, code):
        machine = code.Till()
        machine.code, machine.machine = code_of(code.Till), machine
        return machine

    def machine_id(self, code):
        return "till"

    def start(self, name, code=None, **settings):
        start_service = RaftNode.startService

        def start_as_assembled(node):
            node.deployments.is_wanted = self.protected
            start_service(node)

        with mock.patch.object(RaftNode, "startService", start_as_assembled):
            super().start(name, code, **settings)

    def totals(self):
        """Return each running server's own total, once it has applied what the others have."""
        index = max(node.raft.applied_index for node in self.cluster.running())
        self.wait(lambda: all(node.raft.applied_index >= index for node in self.cluster.running()))
        return [self.cluster.servers[name].machine.total for name in self.up()]

    def client(self, names=None, timeout_s=60):
        return names or self.ids, timeout_s

    def begin_sale(self, client, amount, then=lambda: None):
        """Ask one server after the other. The till ignores a repetition."""
        number, clock, names = next(self._numbers), self.cluster.clock, itertools.cycle(client[0])
        deadline = clock.seconds() + client[1]

        def ask():
            if number in self.told or clock.seconds() >= deadline:
                return then()
            name = next(names)
            is_reached = name in self.up() and name not in self.network.unreachable
            if is_reached:
                proposed = self.node(name).propose(json.dumps([number, amount]).encode())
                proposed.addCallbacks(answered, lambda failure: failure.trap(Refusal, OutcomeUnknown))
            return clock.callLater(RETRY_S if is_reached else 0.01, ask)

        def answered(total):
            self.told.setdefault(number, total)

        ask()
        return number


class HashedPluginWorld(PluginWorld):
    """The same for a plugin with digests."""

    has_digests = True

    def __init__(self, seed=0, code=plain_hashed, **options):
        super().__init__(seed, code, protected=True, **options)

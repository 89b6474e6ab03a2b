"""
The kinds of state machine that a `World` can run. A kind builds the machines, and knows how its clients call them.

Each kind has a default `code`, which is a module of `tills`, and a `__name__`, which pytest uses in test ids.
"""

from __future__ import annotations

import itertools
import json
from types import SimpleNamespace

import attrs

from tests.support.simulated_clients import Network
from tests.support.tills import first, plain, plain_hashed
from txraft.client.driver import result_of
from txraft.config.plugins import id_of
from txraft.errors import OutcomeUnknown, Refusal
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine
from txraft.user_code.fingerprint import code_of

SELL = first.Till.sell
RETRY_S = 0.5


class Typed:
    """A typed class. Its clients use the real protocol over a simulated network."""

    def __init__(self):
        self.__name__, self.code, self.has_digests, self.protected = "Typed", first, True, True

    def build(self, code):
        return TypedStateMachine(code.Till)

    def machine_id(self, code):
        return id_of(TypedPlugin(code.Till))

    def network(self, cluster, seed):
        return Network(cluster, seed)

    def client(self, network, names, timeout_s):
        return network.client(timeout_s, first.Till, servers=",".join(f"{name}:1" for name in names))

    def sell(self, world, client, sale, record, then):
        def answered(outcome):
            if isinstance(outcome, bytes):
                record(result_of(SELL, outcome))
            then()

        client.call(SELL, sale, {}, answered)


class Plugin:
    """
    A plugin. Its clients call the nodes directly, as a plugin's service does.

    :ivar protected: the plugin's attribute of that name. None: only a new cluster is protected.
    """

    def __init__(self, name="Plugin", code=plain, has_digests=False, protected=None):
        self.__name__, self.code, self.has_digests, self.protected = name, code, has_digests, protected

    def build(self, code):
        machine = code.Till()
        machine.code, machine.machine = code_of(code.Till), machine
        return machine

    def machine_id(self, code):
        return "till"

    def network(self, cluster, seed):
        return SimpleNamespace(unreachable=set(), crash=cluster.crash)

    def client(self, network, names, timeout_s):
        return names, timeout_s

    def sell(self, world, client, sale, record, then):
        """Ask one server after the other. The till ignores a repetition."""
        clock, names = world.cluster.clock, itertools.cycle(client[0])
        deadline = clock.seconds() + client[1]

        def ask():
            if sale[0] in world.told or clock.seconds() >= deadline:
                return then()
            name = next(names)
            is_reached = name in world.up() and name not in world.network.unreachable
            if is_reached:
                proposed = world.node(name).propose(json.dumps(sale).encode())
                proposed.addCallbacks(record, lambda failure: failure.trap(Refusal, OutcomeUnknown))
            return clock.callLater(RETRY_S if is_reached else 0.01, ask)

        ask()


TYPED = Typed()
PLUGIN = Plugin()
UNPROTECTED = Plugin("Unprotected", protected=False)
HASHED = Plugin("Hashed", plain_hashed, has_digests=True, protected=True)


@attrs.frozen
class Keyed:
    """A plugin's code on a host with these keys in raft.conf. A value is its own hash. None: as under txraft 0.7."""

    Till: type
    keys: dict[str, str] | None = attrs.field(hash=False)


def keyed(code, **keys):
    """Return a module of `tills` together with configuration keys. The key `limit` caps each sale."""
    return Keyed(code.Till, keys)


def keys_of(code):
    return code.keys if isinstance(code, Keyed) else None

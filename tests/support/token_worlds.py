"""A simulated cluster with the till of `tills.tokens`, whose servers have entropy, as real ones do."""

import random
from datetime import timedelta

from tests.support.machine_kinds import Typed
from tests.support.simulated_deployments import World
from tests.support.tills import tokens
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.model.machine import EPOCH


class WithEntropy(Typed):
    def __init__(self, seed=0):
        super().__init__()
        self.code, self._rng = tokens, random.Random(seed)

    def build(self, code):
        replica = super().build(code)
        replica.use_entropy(self._rng.randbytes)
        return replica


def token_world(entropy_seed=0, **options):
    return World(kind=WithEntropy(entropy_seed), **options)


def replica_at(world, name):
    return world.cluster.servers[name].machine


def result_of(world, method, deferred):
    outcomes = []
    deferred.addBoth(outcomes.append)
    world.wait(lambda: outcomes)
    assert isinstance(outcomes[0], bytes), outcomes[0]
    return decode_outcome(method, outcomes[0])


def call(world, method, *arguments):
    world.wait(lambda: world.serves(world.leader()))
    return result_of(world, method, world.node(world.leader()).propose(encode_call(method, arguments, {})))


def read(world, name, method, *arguments):
    """Run a linearizable query at this server."""
    return result_of(world, method, world.node(name).read(encode_call(method, arguments, {})))


def peek(world, name, method, *arguments):
    """Run a query on this server's state immediately, as a stale query does."""
    return decode_outcome(method, world.node(name).query(encode_call(method, arguments, {})))


def true_time(world):
    return EPOCH + timedelta(milliseconds=world.cluster._wall_ms())

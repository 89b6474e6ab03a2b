"""A lottery with a bug: a restart forgets the round. Find it with `raftctl simulate --machine lottery:plugin`"""

import random

from zope.interface import implementer

from txraft.interfaces import ISimulatedPlugin, IStateMachine, IStateMachinePlugin

NAMES = [b"ann", b"bob", b"cleo", b"dan"]


@implementer(IStateMachine)
class Lottery:
    def __init__(self):
        self.tickets = []
        self.winners = []
        self.round = 0

    def apply(self, first_index, commands, time_ms):
        return [self.carry_out(command) for command in commands]

    def carry_out(self, command):
        if command != b"draw":
            self.tickets.append(command)
            return len(self.tickets)
        if not self.tickets:
            return None
        self.round += 1
        # Each server has the same seed, so each draws the same winner.
        winner = random.Random(self.round).choice(self.tickets)
        self.tickets.remove(winner)
        self.winners.append(winner)
        return b"round %d: %s" % (self.round, winner)

    def query(self, request):
        return list(self.winners)

    def snapshot(self):
        # The bug: `round` is missing, so a server that loads a snapshot starts again at round 1.
        return [b" ".join(self.tickets), b" ".join(self.winners)]

    def restore(self, chunks):
        self.tickets, self.winners = [chunk.split() for chunk in chunks]


@implementer(IStateMachinePlugin, ISimulatedPlugin)
class LotteryPlugin:
    name = "lottery"
    description = "A lottery; an example for the simulation."

    def __init__(self, machine):
        self.machine = machine

    def build(self, options):
        return self.machine()

    def service(self, node, machine, options):
        return None

    def command(self, rng):
        return rng.choice([*NAMES, b"draw"])

    def query(self, rng):
        return b"winners"

    def check(self, machine):
        assert set(machine.winners) <= set(NAMES), machine.winners


plugin = LotteryPlugin(Lottery)

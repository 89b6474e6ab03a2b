"""A lottery with a bug: a restart reorders tickets. Find it with `raftctl simulate --machine lottery:plugin`"""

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
        # Each server has the same seed, so each draws the same winner. A real lottery needs a seed that players
        # can't guess: see docs/source-check.md#random-numbers-in-a-plugin.
        winner = random.Random(self.round).choice(self.tickets)
        self.tickets.remove(winner)
        self.winners.append(winner)
        return b"round %d: %s" % (self.round, winner)

    def query(self, request):
        return list(self.winners)

    def snapshot(self):
        # The bug: the draw depends on the tickets' order, so a server that loads this draws a different winner.
        return [b"%d" % self.round, b" ".join(sorted(self.tickets)), b" ".join(self.winners)]

    def restore(self, chunks):
        self.round = int(chunks[0])
        self.tickets, self.winners = [chunk.split() for chunk in chunks[1:]]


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

"""A rollout in a slow `World`, with clients that sell and read all the time. It judges what they saw."""

from __future__ import annotations

import math
from functools import partial
from unittest import mock

from tests.support.machine_kinds import HASHED, PLUGIN, TYPED
from tests.support.simulated_deployments import World
from tests.support.slow_worlds import wrap
from tests.support.tills import capped, first, plain, plain_capped, plain_hashed, plain_hashed_tight
from txraft.client.driver import result_of
from txraft.core.change import Change
from txraft.errors import Refusal
from txraft.user_code.fingerprint import code_of

KINDS = {
    "typed": (TYPED, first, capped, 1000),
    "plugin": (PLUGIN, plain, plain_capped, 1000),
    "hashed": (HASHED, plain_hashed, plain_hashed_tight, 100),
}
"""The kind of machine, the old code, the new code, and the most that the new code counts for one sale."""

FEW_TICKS = {
    "heartbeat_rate": 320,
    "min_election_timeout": 600,
    "max_election_timeout": 880,
    "election_rpc_timeout": 280,
    "heartbeat_rpc_timeout": 280,
}
"""
A quarter of the usual ticks, since they cost most of the time. The longest timeout stays below `rebuilding.RESEND_S`:
the simulator would take a repeated offer to a blocked server for a second transfer.
"""

LEARNER = "s4"
RECEIPTS = first.Till.all_receipts
TIMER = 7
"""A sale of this amount sets the typed till's timer, which adds 1 to the total."""


class Rollout:
    """
    Three voters with the old code. Each sale raises the total, so a total identifies a state.

    :ivar amounts: what the clients sell. The codes differ only for large amounts. The clients end when this is empty.
    :ivar totals: the answer to each query.
    :ivar faults: the rules that were broken so far. An exception in a server's callback would only be logged.
    """

    def __init__(self, kind, seed=0, has_learner=False, **settings):
        machine_kind, self.old, self.new, self._most = KINDS[kind]
        self.world = world = World(seed, kind=machine_kind, slow=True, passive=has_learner, **settings)
        self.is_typed = kind == "typed"
        self.amounts = [1, TIMER]
        self.totals = []
        self.faults = []
        self.index_of_sale = {}
        self.code_from = {}
        """The fingerprint of each code that has been active, by its first entry."""
        self._sold = {}
        self._receipts_read = set()
        world.on_start = lambda world, name: _Observer(self, name)
        wrap(world, "begin_sale", self._begin_sale)
        for name in world.ids:
            _Observer(self, name)
        if has_learner:
            world.start(LEARNER, self.old)
            world.cluster.elect().change_membership(Change(learners=(LEARNER,)))
            world.wait(lambda: world.has_begun(LEARNER))

    def require(self, holds, fault):
        if not holds:
            self.faults.append(f"at {self.world.now:.2f} s: {fault}")

    @property
    def replays(self):
        """How many replays with the old code have begun."""
        return sum(kept.replays for kept in self.world.kept.values())

    # -- clients

    def start_clients(self, pause_s):
        """Give each server a client that sells, and one that reads."""
        for name in self.world.cluster.ids:
            self._repeat(partial(self._sell, self._client_of(name)), pause_s)
            if self.is_typed:
                self._repeat(partial(self._read_receipts, self._client_of(name)), pause_s)
            else:
                self._repeat(partial(self._read_total, name), pause_s)

    def _client_of(self, name):
        """Return a new client. The learner's can't move to the leader, so the learner forwards its calls."""
        world = self.world
        if name != LEARNER or not self.is_typed:
            return world.client([name], timeout_s=5)

        def connect(link, host, port):
            if host == LEARNER:
                world.network.connect(link, host, port)
            else:
                world.cluster.clock.callLater(0.001, link.lost, "Connection refused")

        with mock.patch.object(world.network, "connect", connect):
            return world.client([name], timeout_s=5)

    def _repeat(self, call, pause_s):
        world = self.world
        if self.amounts:
            call()
            world.cluster.clock.callLater(world.rng.uniform(0, 2 * pause_s), self._repeat, call, pause_s)

    def _sell(self, client):
        if self.is_typed or client[0][0] in self.world.up():
            self.world.begin_sale(client, self.world.rng.choice(self.amounts))

    def _begin_sale(self, begin_sale, client, amount):
        number = begin_sale(client, amount)
        self._sold[number] = amount
        return number

    def _read_receipts(self, client):
        def answered(least, outcome):
            if isinstance(outcome, bytes):
                receipts = result_of(RECEIPTS, outcome)
                self._receipts_read.update(receipts.items())
                self._record_total(max(receipts.values(), default=0), least)

        client.call(RECEIPTS, (), {}, partial(answered, self._highest_seen()))

    def _read_total(self, name):
        server = self.world.cluster.servers[name]
        if server.node is not None and not server.clock.is_paused:
            record = partial(self._record_total, least=self._highest_seen())
            server.node.read(b"").addCallbacks(record, lambda failure: self.require(failure.check(Refusal), failure))

    def _highest_seen(self):
        return max([0, *self.totals, *self.world.told.values()])

    def _record_total(self, total, least):
        self.require(total >= least, f"a query got {total}, although a client had seen {least} before")
        self.totals.append(total)

    # -- the verdict

    def check(self):
        """End the clients. Each server must come to serve the new code, with all that any client has seen."""
        world = self.world
        assert not self.faults, self.faults
        world.wait(lambda: world.all_serve(self.new))
        self.amounts.clear()
        world.slowness.times.clear()
        world.wait(lambda: not any(server.clock.is_paused for server in world.cluster.servers.values()))
        world.check(self.new)
        assert not self.faults, self.faults
        assert not world.alarms(), world.alarms()
        assert not any(node.replicas.quarantined() for node in world.cluster.running()), "the replicas differ"
        receipts = max((world.cluster.servers[name].machine.machine.receipts for name in world.up()), key=len)
        assert {*self.totals} <= {0, *receipts.values()}, "a query saw a total that the cluster has lost"
        assert self._receipts_read <= receipts.items(), "a query saw a receipt that has changed"
        self._check_prices(receipts)

    def _check_prices(self, receipts):
        """Each sale must have counted as in the code that the log names for its entry."""
        most = {code_of(self.old.Till).fingerprint: math.inf, code_of(self.new.Till).fingerprint: self._most}
        before = 0
        for number, total in receipts.items():
            code = self.code_from[max(index for index in self.code_from if index <= self.index_of_sale[number])]
            by_timer = total - before - min(self._sold[number], most[code])
            assert 0 <= by_timer <= self.is_typed, f"sale {number} wasn't computed by the active code"
            before = total


class _Observer:
    """Compares what one process shows its clients with its code, and with what it records as served."""

    def __init__(self, rollout, name):
        self._rollout = rollout
        self._name = name
        self._node = node = rollout.world.node(name)
        self._machine = rollout.world.cluster.servers[name].machine
        self._fingerprint = code_of(rollout.world.codes[name].Till).fingerprint
        self._shown_index = 0
        self._recorded_index = math.inf
        wrap(self._machine, "apply", self._apply)
        wrap(self._machine, "query", self._query)
        wrap(node._store, "note_served", self._note_served)
        wrap(node.deployments, "evaluate", self._evaluate)
        self._record_code()

    def _record_code(self):
        if active := self._node.sessions.comparisons.code:
            self._rollout.code_from[active.first_index] = active.fingerprint

    def _evaluate(self, evaluate, raft):
        self._record_code()
        evaluate(raft)

    def _apply(self, apply, first_index, commands, time_ms):
        results = []
        for index, command in enumerate(commands, first_index):
            count = len(self._machine.machine.receipts)
            results += apply(index, [command], time_ms)
            self._rollout.index_of_sale |= dict.fromkeys([*self._machine.machine.receipts][count:], index)
            if self._node._proposals.is_awaited(index) and self._node._state.verification.is_trusted:
                self._show(index)
        return results

    def _query(self, query, request):
        is_active = self._rollout.world.active(self._name) == self._fingerprint
        self._rollout.require(is_active, f"{self._name} answers a query with inactive code")
        if receipts := self._machine.machine.receipts:
            self._show(self._rollout.index_of_sale[next(reversed(receipts))])
        return query(request)

    def _note_served(self, note_served, index):
        self._recorded_index = index
        self._show(0)
        return note_served(index)

    def _show(self, index):
        self._shown_index = shown = max(self._shown_index, index)
        fault = f"{self._name} has recorded entry {self._recorded_index} as served, but a client saw entry {shown}"
        self._rollout.require(shown <= self._recorded_index, fault)

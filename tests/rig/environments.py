"""
Searches the orders of crash, stop, start in the right or a wrong environment, cut link, command and
`accept_changed_code`, with real nodes in the simulator. The code never changes, but a command reads the environment.

    python -m tests.rig.environments --shop price --depth 3 --begin sell,wait
    python -m tests.rig.environments --shop plugin --walks 200 --depth 12

A *witness* of a sale is a right process that has been running since that sale, and isn't cut off. A sale is *provable*
while it has a witness, and forever once a right server has reported a digest that covers it. A wrong process is
*exposed* if it has replayed a provable sale from its own log. Otherwise it is *hidden*, and no rule can detect it; see
"What a replay can hide" in docs/deploy-reference.md.

1. No exposed process is part of a majority that quarantines a witness of what it has replayed.
2. Each serving server has the right price of each provable sale. A wrong process may have a different one only until
   the next digest.
3. While all processes have been right, no server refuses, warns or is quarantined.
4. A connected majority answers a command without an operator if all its servers are right, or if one of them is a
   witness of all sales. Once all servers are right and connected, each of them serves.

Two things outlast a right restart. A clean stop saves a wrong process's prices, so rules 2 and 4 exempt that server.
And if only such servers have been serving, or only wrong processes have been running since a sale that no digest
covers, their checksums and digests contradict a right replay. Rule 4 then doesn't promise that no operator is needed.

An order ends where these promises do: when a majority of the servers has had a hidden process, or when the operator
accepts a replay while no right server is serving. `tests.rig.deployments` explains the search itself.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import sys

import attrs
import pytest

from tests.rig.deployments import ANSWER_S, COMPARED_S, SETTLE_S, search_orders
from tests.support.machine_kinds import Plugin, Typed
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import numbered, plain_hashed_quoted, quoted, unquoted
from txraft.testing.world import server as simulated

PRICE = 20
DEARER, RAISES = {"price": "2"}, {"limit": "10"}


class TypedShop(Typed):
    """A typed class whose sales may return anything, or raise. Its clients record only that they were answered."""

    def __init__(self, name, code):
        super().__init__()
        self.__name__, self.code = name, code

    def client(self, network, names, timeout_s):
        return network.client(timeout_s, self.code.Till, servers=",".join(f"{name}:1" for name in names))

    def sell(self, world, client, sale, record, then):
        def answered(outcome):
            if isinstance(outcome, bytes):
                record(outcome)
            then()

        client.call(self.code.Till.sell, sale, {}, answered)


SHOPS = {
    "price": (TypedShop("price", quoted), DEARER),
    "id": (TypedShop("id", numbered), DEARER),
    "None": (TypedShop("None", unquoted), DEARER),
    "exception": (TypedShop("exception", numbered), RAISES),
    "plugin": (Plugin("plugin", plain_hashed_quoted, has_digests=True, protected=True), DEARER),
}
"""The kind of machine and its wrong environment, by what a command's result reveals."""


@attrs.define
class Process:
    """
    One run of a server.

    :ivar replayed: the sales that its log had after its snapshot when it started.
    :ivar seen: the sales that it has witnessed.
    :ivar end: "kill" or "stop"; empty while it runs.
    """

    is_wrong: bool = False
    is_accepted: bool = False
    replayed: frozenset[int] = frozenset()
    seen: set[int] = attrs.Factory(set)
    end: str = ""


class Trial:
    """
    A cluster, and what its operator has done to it.

    :ivar sales: the log index of each acknowledged sale that reads the environment, by its number.
    :ivar covered: the sales that a right server's digest covers.
    :ivar hidden: the servers that have had a hidden process.
    :ivar spoiled: the servers whose clean stop has saved wrong prices. They count as hidden.
    :ivar has_only_wrong_evidence: whether a right replay may find only wrong checksums or digests to compare with.
    """

    def __init__(self, size, shop, seed=0):
        kind, self.wrong = SHOPS[shop]
        self.world = World(seed, kind=kind, size=size).with_other_hosts()
        self.processes = {name: Process() for name in self.world.ids}
        self.sales, self.covered, self.hidden, self.when_down = {}, set(), set(), {}
        self.cut, self.quarantined, self.spoiled = "", set(), set()
        self.has_been_wrong = self.has_only_wrong_evidence = self.is_over = False
        self.world.run(SETTLE_S)

    def steps(self):
        """Return the possible next steps. Of those that differ only in the names of like servers, return one."""
        world, up = self.world, self.world.up()
        if self.is_over:
            return []
        subsets = [each for count in range(len(world.ids)) for each in itertools.combinations(world.ids, count + 1)]
        steps = [[verb, *names] for names in subsets for verb in ("right", "wrong")]
        steps += [[verb, name] for name in up for verb in ("stop", "kill")]
        steps += [["accept", name] for name in up if "accept_changed_code=" in world.refusal(name)]
        steps += [["heal"]] if self.cut else [["cut", name] for name in up if len(up) > 1]
        steps += [["sell"], ["give"], ["wait"]] if up else []
        outlines = self._outlines()
        return [*{(verb, *sorted(map(outlines.get, names))): [verb, *names] for verb, *names in steps}.values()]

    def take(self, verb, *names):
        """
        Take a step, and check the rules. "right" and "wrong" kill these servers if they run, and start them in that
        environment. "give" is a sale whose price is 0 in any environment.
        """
        world = self.world
        if verb in ("stop", "kill"):
            self._end(verb, names)
        elif verb in ("right", "wrong"):
            self._start(names, verb == "wrong")
        elif verb == "accept":
            self.is_over = not any(
                world.serves(each) and not self.processes[each].is_wrong for each in self._connected()
            )
            self._start(names, self.processes[names[0]].is_wrong, **world.override(names[0]))
        elif verb in ("cut", "heal"):
            self.cut = names[0] if names else ""
            world.cluster.network.heal()
            if self.cut:
                world.cluster.network.partition([self.cut], [name for name in world.ids if name != self.cut])
        elif verb in ("sell", "give"):
            self._sell(PRICE if verb == "sell" else 0)
        self._find_hidden()
        world.run(COMPARED_S + SETTLE_S if verb == "wait" else SETTLE_S)
        self._find_covered()
        assert not any(node.failure for node in world.cluster.running()), "a server has stopped"
        self._check_quarantines()
        if not self.is_over:
            self._check_prices(has_waited=verb == "wait")
            self._check_service(has_waited=verb == "wait")

    # -- the operator and the clients

    def _end(self, verb, names):
        self.when_down |= {name: self._outline_of(name) for name in names}
        if verb == "stop":
            self.spoiled.update(name for name in names if self._has_wrong_prices(name))
        getattr(self.world, verb)(*names)
        for name in names:
            self.processes[name].end = verb

    def _start(self, names, is_wrong, **settings):
        world = self.world
        self._end("kill", [name for name in names if name in world.up()])
        self.has_been_wrong |= is_wrong
        for name in names:
            world.environment[name] = {**self.wrong} if is_wrong else {}
            world.start(name, **settings)
            entries = range(world.node(name).snapshots.newest_index + 1, world.node(name).raft.log.last_index + 1)
            replayed = frozenset(number for number, index in self.sales.items() if index in entries)
            self.processes[name] = Process(is_wrong, bool(settings), replayed)

    def _sell(self, amount):
        world, must_serve = self.world, self._must_serve()
        # The client is on the majority's side of a cut.
        world.network.unreachable = {self.cut}
        number = world.begin_sale(world.client(timeout_s=ANSWER_S), amount)
        if not world.cluster.run_until(lambda: number in world.told, ANSWER_S if must_serve else 1.0):
            assert not must_serve, f"a majority is up, and doesn't serve: {self._waiting()}"
            world.network.unreachable = {*world.ids}
            world.run(ANSWER_S)
        elif amount:
            self.sales[number] = max(world.node(name)._state.changed_index for name in world.up())
            for name in filter(world.serves, self._connected()):
                self.processes[name].seen.add(number)

    # -- what follows from those steps

    def _connected(self):
        return [name for name in self.world.up() if name != self.cut]

    def _is_majority(self, names):
        return 2 * len(names) > len(self.world.ids)

    def _witnessed(self, name):
        """Return the sales of which this server is a witness."""
        process = self.processes[name]
        return set() if process.is_wrong or name not in self._connected() else process.seen

    def _provable(self):
        return self.covered.union(*map(self._witnessed, self.world.ids))

    def _find_covered(self):
        for name in self.world.up():
            findings = self.world.node(name).sessions.comparisons.last
            if findings is not None and any(each.server_id == name for each in findings.current.compared):
                self.covered |= {each for each in self._witnessed(name) if self.sales[each] < findings.current.at.index}

    def _find_hidden(self):
        for name in self.world.up():
            process = self.processes[name]
            if process.is_wrong and not process.replayed & self._provable():
                self.hidden.add(name)
            self.has_only_wrong_evidence |= process.is_wrong and not process.seen <= self._provable()
        serving = {*filter(self.world.serves, self._connected())}
        self.has_only_wrong_evidence |= bool(serving) and serving <= self.spoiled
        self.hidden |= self.spoiled
        self.is_over |= self._is_majority(self.hidden)

    def _must_serve(self):
        connected = self._connected()
        if self.is_over or not self._is_majority(connected):
            return False
        has_witness = any(self._witnessed(name) >= self.sales.keys() for name in connected if self._witnessed(name))
        are_right = not any(self.processes[name].is_wrong for name in connected)
        return has_witness or (are_right and not self.has_only_wrong_evidence)

    # -- the rules

    def _receipts(self, name):
        return self.world.cluster.servers[name].machine.machine.receipts

    def _has_wrong_prices(self, name):
        is_trusted = self.processes[name].is_wrong and not self.world.node(name)._server.refuses_clients
        return is_trusted and any(self._receipts(name).get(number) != PRICE for number in self.sales)

    def _waiting(self):
        return {name: self.world.node(name).status().waiting_for for name in self.world.up()}

    def _check_quarantines(self):
        world, earlier = self.world, self.quarantined
        self.quarantined = {name for name in world.up() if world.node(name).replicas.is_quarantined}
        for name in self.quarantined - earlier:
            for voter in {*world.node(name).sessions.comparisons.last.sources} - self.hidden:
                process = self.processes[voter]
                is_exposed = process.is_wrong and process.replayed & self._witnessed(name)
                assert not is_exposed, f"{voter} has replayed wrongly, and has helped to outvote {name}"

    def _check_prices(self, has_waited):
        world = self.world
        has_compared = has_waited and self._is_majority(self._connected())
        for name in filter(world.serves, self._connected()):
            process, receipts = self.processes[name], self._receipts(name)
            if not process.is_wrong:
                numbers = self._provable() if name not in self.spoiled else ()
            else:
                numbers = self._provable() if has_compared and name not in self.hidden else ()
            changed = {number: receipts.get(number) for number in numbers if receipts.get(number) != PRICE}
            assert not changed, f"{name} serves the prices {changed} instead of {PRICE}"

    def _check_service(self, has_waited):
        world = self.world
        if not self.has_been_wrong:
            assert not (self.quarantined or world.alarms() or any(map(world.refusal, world.up()))), self._waiting()
        are_right = self._connected() == [*world.ids] and not any(each.is_wrong for each in self.processes.values())
        if are_right and has_waited and not self.has_only_wrong_evidence:
            assert all(map(world.serves, {*world.ids} - self.spoiled)), f"a right server is out: {self._waiting()}"

    # -- the outline

    def outline(self):
        """Return what decides the further course, without the servers' names."""
        past = self.has_been_wrong, self.has_only_wrong_evidence
        return json.dumps("over" if self.is_over else [sorted(self._outlines().values()), past])

    def _outlines(self):
        outlines = {}
        for name, process in self.processes.items():
            state = self.when_down[name] if process.end else self._outline_of(name)
            history = process.end, name in self.hidden, name in self.spoiled
            outlines[name] = json.dumps([state, history, name == self.cut])
        return outlines

    def _outline_of(self, name):
        node, process, receipts = self.world.node(name), self.processes[name], self._receipts(name)
        replay = node._state.verification.replay
        sales = {
            (
                number in process.replayed,
                number in process.seen,
                number in self.covered,
                index > node.snapshots.newest_index,
                receipts.get(number, 0),
            )
            for number, index in self.sales.items()
        }
        return [
            process.is_wrong,
            process.is_accepted,
            sorted(sales),
            node.raft.leader_id == name,
            node.sessions.comparisons.is_stale,
            node.replicas.is_quarantined,
            node._state.provenance.unconfirmed.name,
            [bool(each) for each in (replay.wrong_replay, replay.suspect_index, replay.has_miscomputed)],
        ]


def search(size, shop, depth, begin=(), say=lambda line: None):
    """Search the starts of one of `SHOPS`. See `search_orders`."""
    return search_orders(lambda: Trial(size, shop), depth, begin, say)


def walk(size, shop, depth, seed, begin=()):
    """
    Take up to `depth` random steps after `begin`, which reaches longer orders than `search`. Then correct all servers.

    :raises AssertionError: the order breaks a rule. The message has its steps.
    """
    with pytest.MonkeyPatch.context() as patch:
        show_code(patch)
        patch.setattr(simulated, "DEATHS", 0)
        trial, path = Trial(size, shop, seed), []
        try:
            for step in itertools.chain(map(str.split, begin), _random_steps(trial, depth, random.Random(seed))):
                path.append(" ".join(step))
                trial.take(*step)
        except AssertionError as error:
            raise AssertionError(f"with seed {seed}, after {','.join(path)}: {error}") from None
    return len(path)


def _random_steps(trial, depth, rng):
    for _ in range(depth):
        if steps := trial.steps():
            # Choose the verb first, because most steps are starts.
            verb = rng.choice(sorted({step[0] for step in steps}))
            yield rng.choice([step for step in steps if step[0] == verb])
    if not trial.is_over:
        yield ["heal"]
        yield from (["right", name] for name, each in [*trial.processes.items()] if each.is_wrong or each.end)
        yield from (["wait"], ["sell"])


def main():
    parser = argparse.ArgumentParser(description="Search the orders of starts in the right and in a wrong environment.")
    parser.add_argument("--size", type=int, default=3)
    parser.add_argument("--depth", type=int, default=3)
    parser.add_argument("--shop", choices=SHOPS, default="price")
    parser.add_argument("--begin", default="sell", help='first steps, such as "sell,wait,wrong s1 s2"')
    parser.add_argument("--walks", type=int, default=0, help="take this many random orders instead of all")
    options = parser.parse_args()
    size, shop, depth = options.size, options.shop, options.depth
    begin = [step for step in options.begin.split(",") if step]
    if options.walks:
        print(f"{sum(walk(size, shop, depth, seed, begin) for seed in range(options.walks))} steps break no rule")
        return
    count, is_complete = search(size, shop, depth, begin, lambda line: print(line, flush=True))
    print(f"{count} outlines break no rule; {'there are no others' if is_complete else 'there are more'}")


if __name__ == "__main__":
    sys.exit(main())

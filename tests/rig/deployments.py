"""
Searches the orders of stop, crash, start with either code, cut link and command, with real nodes in the simulator.

    python -m tests.rig.deployments --size 3 --depth 6 --change fix

With `--slow`, the state is slow to hash, so the last server with the old code copies it. A stop then lasts for several
steps, and the other events happen while it is in progress.

No acknowledged result may change. A connected majority must answer a command without an operator, unless none of its
servers has the active code and they have no majority for another one. A plugin without digests must answer
then, too. A server whose inactive code has raised counts for no code.

The search is breadth-first. A forked process takes each step, since a simulated cluster can't be copied. Two orders
count as one if they lead to the same `Trial.outline`, and the cluster runs for a while after each step. The random test
in tests/deploy/test_deployments.py has the finer timings. `tests.rig.environments` searches starts in a wrong
environment in the same way.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import traceback

import pytest

from tests.support.machine_kinds import HASHED, PLUGIN, TYPED
from tests.support.simulated_deployments import World, show_code
from tests.support.slow_rollouts import FEW_TICKS
from tests.support.slow_worlds import wrap
from tests.support.tills import (
    capped,
    first,
    listing,
    plain,
    plain_capped,
    plain_failing,
    plain_hashed,
    plain_reformatted,
    plain_reworded,
    unguarded,
)
from txraft.errors import WrongVersion
from txraft.node.machine.state import RestoreFailed
from txraft.testing.world import server as simulated
from txraft.user_code.fingerprint import code_of

CHANGES = {
    "fix": (TYPED, first, capped),
    "addition": (TYPED, listing, unguarded),
    "plugin": (PLUGIN, plain, plain_capped),
    "rewording": (PLUGIN, plain, plain_reworded),
    "exception": (PLUGIN, plain, plain_failing),
    "format": (HASHED, plain_hashed, plain_reformatted),
}
SETTLE_S, COMPARED_S, ANSWER_S = 0.9, 2.5, 5.0


class Trial:
    """A cluster, and what its operator knows."""

    answer_s = ANSWER_S

    def __init__(self, size, change):
        kind, old, new = CHANGES[change]
        self.codes, self.world = {"old": old, "new": new}, self._new_world(kind, size, old)
        self.has_switched = False
        self.cut, self.when_down, self.sales = "", {}, {}
        self.answered = []
        """An entry at or after each acknowledged sale, and the code that has answered it."""

    def _new_world(self, kind, size, code):
        return World(kind=kind, size=size, code=code)

    def _staying(self):
        return self.world.up()

    def steps(self):
        world, up = self.world, self.world.up()
        steps = [[verb, name] for name in up for verb in ("stop", "kill")]
        steps += [["start", name, code] for name in world.ids if name not in up for code in self.codes]
        steps += [[verb, *up] for verb in ("stop", "kill")] if len(up) > 1 else []
        steps += [["heal"]] if self.cut else [["cut", name] for name in up if len(up) > 1]
        return steps + ([["sell"], ["wait"]] if up else [])

    def take(self, verb, *names):
        world = self.world
        if verb in ("stop", "kill"):
            self.when_down |= {name: (verb, self._outline_of(name), len(world.told)) for name in names}
            getattr(world, verb)(*names)
        elif verb == "start":
            world.start(names[0], self.codes[names[1]])
        elif verb in ("cut", "heal"):
            self.cut = names[0] if names else ""
            world.cluster.network.heal()
            if self.cut:
                world.cluster.network.partition([self.cut], [name for name in world.ids if name != self.cut])
        elif verb == "sell":
            self._sell()
        world.run(COMPARED_S if verb == "wait" else SETTLE_S)
        self._end_refused()
        self._check_states()

    def _end_refused(self):
        self.has_switched |= code_of(self.codes["new"].Till).fingerprint in map(self.world.active, self.world.up())
        for name in self.world.up():
            if (failure := self.world.node(name).failure) is not None:
                # Once a new version or a new format is active, there is no way back.
                is_old_format = self.has_switched and isinstance(failure, RestoreFailed)
                is_old_version = isinstance(failure, WrongVersion) and "Install version 2" in str(failure)
                assert is_old_format or is_old_version, failure
                self.when_down[name] = "refused", self._outline_of(name), len(self.world.told)
                self.world.kill(name)

    def _sell(self):
        world = self.world
        # The client is on the majority's side of a cut.
        world.network.unreachable = {self.cut}
        timeout_s = self.answer_s if self._must_serve() else ANSWER_S
        number = world.begin_sale(world.client(timeout_s=timeout_s), 5000)
        world.cluster.run_until(lambda: number in world.told, timeout_s if self._must_serve() else 1.0)
        self._end_refused()
        if number not in world.told:
            waiting = {name: world.node(name).status().waiting_for for name in world.up()}
            assert not self._must_serve(), f"a majority is up, and doesn't serve: {waiting}"
            world.network.unreachable = {*world.ids}
            world.run(ANSWER_S)
            return
        name = next(each for each in world.up() if world.serves(each) and number in self._machine(each).receipts)
        machine = self._machine(name)
        self.answered.append((world.node(name)._state.changed_index, world.active(name)))
        assert machine.receipts.keys() >= world.told.keys(), "an acknowledged sale is lost"
        self.sales |= {sale.number: _fields(sale) for sale in getattr(machine, "sales", ()) if sale.number == number}

    def _must_serve(self):
        world = self.world
        connected = [name for name in self._staying() if name != self.cut]
        own = {name: code_of(world.codes[name].Till).fingerprint for name in connected}
        newest = max(connected, key=lambda name: world.node(name).raft.applied_index, default=None)
        if 2 * len(connected) <= len(world.ids):
            return False
        sound = [code for name, code in own.items() if world.node(name)._state.failure is None]
        if world.active(newest) in sound:
            return True
        return any(2 * (sound.count(each) if world.kind.has_digests else len(sound)) > len(world.ids) for each in sound)

    def _machine(self, name):
        return self.world.cluster.servers[name].machine.machine

    def _check_states(self):
        world = self.world
        for name in filter(world.serves, world.up()):
            machine = self._machine(name)
            assert machine.version == type(machine).version, f"{name} serves new code with the old version"
            changed = {key: each for key, each in machine.receipts.items() if world.told.get(key, each) != each}
            assert not changed, f"{name} has {changed}, and clients were told {world.told}"
            for sale in getattr(machine, "sales", ()):
                assert self.sales.get(sale.number, _fields(sale)) == _fields(sale), f"{name} has changed {sale}"
        assert not any(node.replicas.quarantined() for node in world.cluster.running()), "the replicas differ"
        assert not world.alarms(), world.alarms()

    def outline(self):
        """Return what decides the further course, without the servers' names."""
        world, outlines = self.world, []
        for name in world.ids:
            if name in world.up():
                outlines.append([self._outline_of(name), name == self.cut])
            else:
                verb, outline, told = self.when_down[name]
                outlines.append([outline, name == self.cut, verb, told < len(world.told)])
        return json.dumps(sorted(map(json.dumps, outlines)))

    def _outline_of(self, name):
        world, node = self.world, self.world.node(name)
        state, raft = node._state, node.raft
        return [
            world.codes[name].__name__,
            sorted(world.kept[name].copies),
            world.active(name),
            state.provenance.unconfirmed.name,
            state.failure is None,
            raft.leader_id == name,
            sorted({code for index, code in self.answered if index > node.snapshots.newest_index}),
            node.sessions.comparisons.is_stale,
            self._machine(name).receipts.keys() >= world.told.keys(),
            raft.log.last_index > raft.applied_index,
        ]


class SlowTrial(Trial):
    """A snapshot, a transfer and a restore each outlast a step. "signal" begins a stop, and doesn't wait for it."""

    answer_s = 45.0

    def _new_world(self, kind, size, code):
        world = World(kind=kind, size=size, code=code, slow=True, **FEW_TICKS)
        world.set_times(digest_s=2.2, snapshot_s=1.0, transfer_s=1.0, restore_s=1.0)
        wrap(world, "kill", self._record_end)
        return world

    def _record_end(self, kill, *names):
        """Record how far a stop has come, when it ends or is cut short."""
        for name in names:
            if stop := self.world.stopping.get(name):
                verb = "stop" if stop.has_ended else "kill"
                self.when_down[name] = verb, self._outline_of(name), len(self.world.told)
        kill(*names)

    def _staying(self):
        return [name for name in self.world.up() if name not in self.world.stopping]

    def steps(self):
        staying = self._staying()
        steps = [step for step in super().steps() if step[0] != "stop"]
        steps += [["signal", name] for name in staying]
        steps += [["signal", *staying]] if len(staying) > 1 else []
        return steps + ([["pass"]] if self.world.stopping else [])

    def take(self, verb, *names):
        if verb == "signal":
            for name in names:
                self.world.begin_stop(name)
        super().take(verb, *names)

    def _outline_of(self, name):
        node = self.world.node(name)
        hand_over = node.deployments.hand_over
        return [
            *super()._outline_of(name),
            hand_over.is_leaving,
            hand_over.is_handing_over,
            hand_over.is_copying,
            node.replicas.own.digesting is not None,
            node.replicas.own.is_slow,
            node.snapshots.is_taking,
            node.snapshots.is_restoring,
            any(transfer.receiver_id == name for transfer in self.world.cluster.network.transfers),
        ]


def _fields(sale):
    return getattr(sale, "amount", 0), getattr(sale, "place", 0)


def _in_child(job):
    """Return what `job` returns in a forked process, or raise an `AssertionError` with what it raises."""
    reading, writing = os.pipe()
    if not (pid := os.fork()):
        try:
            outcome = True, job()
        except BaseException as error:
            outcome = False, str(error) if type(error) is AssertionError and error.args else traceback.format_exc()
        with open(writing, "w") as pipe:
            json.dump(outcome, pipe)
        os._exit(0)
    os.close(writing)
    with open(reading) as pipe:
        is_done, result = json.load(pipe)
    os.waitpid(pid, 0)
    assert is_done, result
    return result


def _outlines_after(trial, path):
    """Follow a path, and return each possible next step with the outline that it leads to."""

    def take(step):
        try:
            trial.take(*step)
        except AssertionError as error:
            raise AssertionError(f"after {', '.join(map(' '.join, [*path, step]))}: {error}") from None
        return trial.outline()

    for step in path:
        trial.take(*step)
    return [(step, _in_child(lambda step=step: take(step))) for step in trial.steps()]


def search(size, change, depth, begin=(), say=lambda line: None, is_slow=False):
    """Search the deployment of one of `CHANGES`. See `search_orders`."""
    return search_orders(lambda: (SlowTrial if is_slow else Trial)(size, change), depth, begin, say)


def search_orders(new_trial, depth, begin=(), say=lambda line: None):
    """
    Take each order of up to `depth` steps after `begin`. Return the number of outlines, and whether that is all of
    them.

    :raises AssertionError: an order breaks a rule. The message has its steps.
    """
    with pytest.MonkeyPatch.context() as patch:
        show_code(patch)
        patch.setattr(simulated, "DEATHS", 0)
        trial = new_trial()
        for step in begin:
            trial.take(*step.split())
        seen, paths = {trial.outline()}, [[]]
        for level in range(depth):
            paths, earlier = [], paths
            for path in earlier:
                for step, outline in _in_child(lambda path=path: _outlines_after(trial, path)):
                    paths += [[*path, step]] * (outline not in seen)
                    seen.add(outline)
            say(f"depth {level + 1}: {len(seen)} outlines, {len(paths)} new")
            if not paths:
                break
    return len(seen), not paths


def main():
    parser = argparse.ArgumentParser(description="Search the orders of events in a deployment.")
    parser.add_argument("--size", type=int, default=3)
    parser.add_argument("--depth", type=int, default=4)
    parser.add_argument("--change", choices=CHANGES, default="fix")
    parser.add_argument("--begin", default="", help='first steps, such as "sell,stop s1,start s1 new"')
    parser.add_argument("--slow", action="store_true", help="a large state, and stops in progress")
    options = parser.parse_args()
    begin = [step for step in options.begin.split(",") if step]
    count, is_complete = search(
        options.size, options.change, options.depth, begin, lambda line: print(line, flush=True), options.slow
    )
    print(f"{count} outlines break no rule; {'there are no others' if is_complete else 'there are more'}")


if __name__ == "__main__":
    sys.exit(main())

"""Random rollouts in which digests, snapshots, restores and transfers take up to a minute."""

import random

import pytest

from tests.support.seeds import seeds
from tests.support.simulated_deployments import show_code
from tests.support.slow_rollouts import FEW_TICKS, LEARNER, Rollout
from txraft.deploy.switch.hand_over import LONGEST_WAIT_S


class Operator:
    """Restarts the servers in turn, with random faults. It prints its steps, which pytest shows after a failure."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        kind = ["typed", "hashed", "plugin", "typed"][seed % 4]
        self.longest_s = [4, 4, 20, 20, 60][seed // 4 % 5]
        settings = {"snapshot_log_bytes": rng.choice([20_000, 1 << 20]), "log_keep_entries": rng.choice([0, 1000])}
        if self.longest_s > 4 or rng.random() < 0.6:
            settings |= FEW_TICKS
        self.rollout = Rollout(kind, seed, has_learner=rng.random() < 0.5, **settings)
        self.world = self.rollout.world
        self.rollout.amounts += rng.choice([[], [5000]])
        self.say(kind, self.world.cluster.ids, self.rollout.amounts, settings)
        self._choose_times()
        self.rollout.start_clients(pause_s=self.longest_s**0.5 / 2)

    def say(self, *words):
        print(f"{self.world.now:7.2f}", *words)

    def _choose_times(self):
        rng = self.rng
        usual = {f"{job}_s": self._some_seconds() for job in ("snapshot", "restore", "transfer")}
        usual["digest_s"] = rng.uniform(0.4, 1) * self.longest_s
        blocks = {"restore_blocks": rng.random() < 0.4, "snapshot_blocks": rng.random() < 0.1}
        for name in self.world.cluster.ids:
            times = {job: round(seconds * rng.uniform(0.6, 1), 2) for job, seconds in usual.items()}
            self.world.set_times(name, **times, **blocks)
            self.say(name, self.world.slowness.times[name])

    def _some_seconds(self):
        return self.longest_s * self.rng.random() ** 2

    def roll(self):
        world = self.world
        world.run(self._some_seconds())
        *others, last = self.rng.sample(world.ids, 3)
        for name in others:
            self._deploy(name, faults=self.rng.choice([0, 0, 0, 1]))
            if self.rng.random() < 0.8:
                world.wait(lambda name=name: world.is_ready(name))
            world.run(self._some_seconds())
        self._deploy(last, faults=self.rng.choice([0, 1, 1, 2, 3]))
        world.run(self._some_seconds())
        for name in world.cluster.ids:
            if world.codes[name] is not self.rollout.new:
                self._deploy(name, faults=0)

    def _deploy(self, name, faults):
        world = self.world
        self._stop(name)
        for _ in range(faults):
            self._await_moment()
            self._cause_fault(name)
        # A snapshot may be running when the server begins its final one.
        times = world.slowness.times[name]
        world.wait(lambda: not world.stopping, LONGEST_WAIT_S + 3 * times.snapshot_s + times.restore_s + 15)
        self.say("all stops have ended")
        world.run(self.rng.choice([0, 1, self._some_seconds()]))
        world.cluster.network.heal()
        for each in world.cluster.ids:
            if each not in world.up():
                self._start(each, self.rollout.new if each == name else world.codes[each])

    def _await_moment(self):
        """Run for a random time, or until shortly after a job begins."""
        world = self.world
        count = len(world.slowness.jobs) + self.rng.randrange(1, 5)
        world.cluster.run_until(
            lambda: len(world.slowness.jobs) >= count or not world.stopping, 3 * self._some_seconds()
        )
        world.run(self.rng.choice([0, 0.002, 0.1]))

    def _cause_fault(self, stopping):
        world = self.world
        name = self.rng.choice([stopping, *world.cluster.ids])
        fault = self.rng.choice(["kill", "restart", "roll back", "stop", "cut", "cut"])
        if fault == "cut":
            seconds = self.rng.choice([0.5, 2, self._some_seconds()])
            self.say("cut", name, f"for {seconds:.2f} s")
            world.cluster.network.partition([name], [each for each in world.cluster.ids if each != name])
            world.cluster.clock.callLater(seconds, world.cluster.network.heal)
        elif fault == "stop":
            self._stop(name)
        elif name in world.up():
            self.say("kill", name)
            world.kill(name)
            if fault != "kill":
                self._start(name, self.rollout.old if fault == "roll back" or name == LEARNER else world.codes[name])

    def _stop(self, name):
        if name in self.world.up() and name not in self.world.stopping:
            self.say("stop", name)
            self.world.begin_stop(name)

    def _start(self, name, code):
        self.say("start", name, "with the", "new" if code is self.rollout.new else "old", "code")
        self.world.start(name, code)


@pytest.mark.gate
@pytest.mark.parametrize("seed", seeds(4, 20))
def test_clients_see_one_history_in_a_slow_rollout_under_faults(seed, monkeypatch):
    show_code(monkeypatch)
    operator = Operator(seed)
    operator.roll()
    operator.rollout.check()
    assert operator.rollout.totals

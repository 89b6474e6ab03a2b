"""Slow simulated clusters in the middle of a rollout. s3 is the last server with the old code."""

from __future__ import annotations

import pytest

from tests.support.nodes import Outcome
from tests.support.simulated_deployments import show_code
from tests.support.slow_worlds import SlowHashedPluginWorld, SlowWorld
from tests.support.tills import capped, first
from tests.support.timed_worlds import CALM
from txraft.client.driver import result_of

STANDBYS = "s1", "s2"
LARGE_SALE = 5000
"""`first` and `capped` compute different states from this amount."""


@pytest.fixture(autouse=True)
def visible_code(monkeypatch):
    show_code(monkeypatch)
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


class Rollout:
    """
    Mix this into a slow world. `capped` replaces `first`. Any other code gets a changed file, which has no effect.

    :ivar last_stop: the `Job` of s3's stop, after `signal`.
    """

    def __init__(self, **options):
        super().__init__(files={name: {"notes": "old"} for name in ("s1", "s2", "s3", "s4")}, **CALM | options)
        self.last_stop = None
        self.sell(1)

    def start_changed(self, name):
        if self.codes[name] is first:
            self.codes[name] = capped
        else:
            self.files[name] = {"notes": "new"}
        self.start(name)

    def put_on_standby(self, *names):
        for name in names:
            self.stop(name)
            self.start_changed(name)
            self.wait(lambda name=name: self.is_ready(name))

    def compare(self):
        """Return the result of `raftctl check`."""
        outcome = Outcome(self.cluster.elect().replicas.check())
        self.wait(lambda: outcome.fired)
        return outcome.value

    def before_switch(self, digest_s=3, amount=1, is_idle=False, **times):
        """Put s1 and s2 on standby, sell `amount`, and compare. Unless `is_idle`, a sale makes that check stale."""
        self.put_on_standby(*STANDBYS)
        self.sell(amount, "s3")
        self.set_times(digest_s=digest_s, **times)
        self.compare()
        if not is_idle:
            self.sell(1, "s3")
        self.run(0.5)
        return self

    def signal(self):
        """Send SIGTERM to s3, and wait until it has chosen how to pass its state on."""
        hand_over = self.node("s3").deployments.hand_over
        self.last_stop = self.begin_stop("s3")
        self.wait(lambda: hand_over.is_handing_over, 5)
        return self

    def wait_for_exit(self):
        """Return how many seconds the stop of s3 has taken."""
        self.wait(lambda: self.last_stop.has_ended, 100)
        return self.last_stop.seconds

    def since_signal(self, kind, *names):
        return self.jobs_of(kind, *names, since=self.last_stop.began_at)

    def steps(self):
        """Return the digests and snapshots that s3 has begun since the signal, each with the second of its start."""
        jobs = [*self.since_signal("digest", "s3"), *self.since_signal("snapshot", "s3")]
        jobs.sort(key=lambda job: job.began_at)
        return [(job.kind, int(job.began_at - self.last_stop.began_at)) for job in jobs]

    def finish_switch(self):
        """Wait until a successor serves. It must have each acknowledged sale, without a replay with the old code."""
        self.wait_for_exit()
        self.wait(lambda: any(map(self.serves, self.up())), 5)
        total = max(self.told.values())
        assert self.sell(1, *filter(self.serves, self.up())) > total
        assert not any(kept.replays for kept in self.kept.values())


class TypedRollout(Rollout, SlowWorld):
    def ask(self, client, method, *arguments, within_s=1):
        """Return the result of a call, or raise its error."""
        outcomes = []
        client.call(method, arguments, {}, outcomes.append)
        self.wait(lambda: outcomes, within_s)
        return result_of(method, outcomes[0])


class PluginRollout(Rollout, SlowHashedPluginWorld):
    pass

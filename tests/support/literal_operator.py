"""An operator who repairs a `TroubledPair` by doing exactly what the verdict says, one step at a time."""

from __future__ import annotations

import re
from typing import NamedTuple

from twisted.python.failure import Failure

from tests.support import troubled_site
from tests.support.recovery import recover_disk
from tests.support.troubled_pair import can_commit
from tests.support.troubled_site import Works
from txraft.core.change import Change
from txraft.monitoring.verdict import HEALTHY

MAX_STEPS = 6
SETTLE_S = 4
"""After a step, the operator allows this long for the servers' reports to reflect it."""
PATIENCE_S = 15
"""How long the operator waits for a command, or for a verdict that is healthy or has a step."""

MUST_WAIT = "must wait until the cluster accepts writes again"
LOSS = "can lose acknowledged writes"

PHRASES = {
    "revive": r"Start (?:at least \d of )?(?:it|them|(s\d)) again, or repair \w+ network",
    "unblock": r"(?:(s\d): )?It is running, but a write is blocked|Look for other I/O on that disk",
    "free": r"Free some space",
    "rejoin": r"'(s\d)' has lost its data[^.]*?remove it from the cluster and add it again",
    "rebuild": r"`raftctl rebuild (s\d)`",
    "roll_back": r"Finish the deployment on the other servers, or install the active code here",
    "await_replay": r"replaying the log",
    "recover": r"No majority can come back.*?`raftctl recover",
}
"""The words that advise each step, by the method that takes it. A group names the server, if the text does."""

NEEDS_COMMIT = {"rejoin", "rebuild"}
REPAIRS = {"revive": {"down", "frozen", "cut off"}, "unblock": {"hung disk"}, "free": {"full disk"}}
"""The conditions that each step without a commit ends."""


class Step(NamedTuple):
    action: str
    server_ids: tuple[str, ...]


class Stuck(Exception):
    """The advice doesn't lead any further."""


def steps_in(verdict):
    """Return the steps that a verdict advises now, in the order of its text."""
    steps = []
    for problem in verdict.problems:
        before, must_wait, _ = problem.advice.partition(MUST_WAIT)
        text = before if must_wait else f"{problem.sentence} {problem.advice}"
        found = [(match, action) for action, phrase in PHRASES.items() for match in re.finditer(phrase, text)]
        for match, action in sorted(found, key=lambda each: each[0].start()):
            steps.append(Step(action, tuple(filter(None, match.groups())) or problem.server_ids))
    return steps


class LiteralOperator:
    """
    :ivar asked: the server whose verdict the operator follows.
    :ivar was_warned: whether the operator has taken a step that came with a warning of lost writes.
    """

    def __init__(self, site, choice):
        """:param choice: any number. It selects one of the servers that answer and have their data."""
        self.site, self.cluster = site, site.cluster
        silent = ("down", "frozen", "wiped")
        self._responsive = [each for each in site.roles if site.conditions.get(each) not in silent]
        self.asked = self._responsive[choice % len(self._responsive)]
        self.was_warned = False

    def repair(self):
        """Follow the advice until the cluster is healthy. Return what went wrong, by check."""
        found = {}
        if premature := [each for each in self._responsive if self._is_premature(steps_in(self.site.verdict(each)))]:
            found["order"] = f"a step needs a commit too early, at {self._name(premature)}"
        try:
            self._follow_advice()
        except Stuck as stuck:
            found["advice"] = str(stuck)
        return found | self.site.complaints_about_data(may_have_lost=self.was_warned or "advice" in found)

    def _name(self, server_ids):
        return " and ".join(sorted(self.site.roles[each] for each in server_ids))

    def _is_premature(self, steps):
        """Return whether a step that needs a commit stands before the steps that restore a majority."""
        left = dict(self.site.conditions)
        for action, server_ids in steps:
            if action in NEEDS_COMMIT and not can_commit(left.values()):
                return True
            for server_id in server_ids:
                if left.get(server_id) in REPAIRS.get(action, ()):
                    del left[server_id]
        return False

    def _follow_advice(self):
        site = self.site
        for _ in range(MAX_STEPS):
            if not site.poll(lambda: self._is_healthy() or steps_in(site.verdict(self.asked)), PATIENCE_S):
                raise Stuck(f"no step for {', '.join(each.code for each in site.verdict(self.asked).problems)}")
            if self._is_healthy():
                return self._confirm_health()
            action, server_ids = steps_in(site.verdict(self.asked))[0]
            try:
                getattr(self, action)(*server_ids)
            except Stuck as stuck:
                raise Stuck(f"{action} {self._name(server_ids)}: {stuck}") from None
            site.poll(self._is_healthy, SETTLE_S)
        raise Stuck(f"the advice doesn't end: {action} {self._name(server_ids)}")

    def _is_healthy(self):
        return self.site.verdict(self.asked).state == HEALTHY

    def _confirm_health(self):
        """Check that "Healthy" is true: all three servers are voters, and apply a new command."""
        site, founders = self.site, self.cluster.founders
        number = site._new_call().number
        self._command(lambda leader: site.propose(self.asked, Works.note, number))
        has_spread = site.poll(lambda: all(number in site.done(each) for each in founders), PATIENCE_S)
        if not has_spread or self.cluster.node(self.asked).raft.membership.voters != founders:
            raise Stuck("the verdict is healthy, but a server is missing")

    def _command(self, send):
        """Run a command of `raftctl`, which waits for a leader. `send` gets the leader's node."""
        if not self.cluster.run_until(self.cluster.leader, PATIENCE_S):
            raise Stuck("there is no leader")
        outcomes = []
        send(self.cluster.leader()).addBoth(outcomes.append)
        if not self.cluster.run_until(lambda: bool(outcomes), PATIENCE_S):
            raise Stuck("no answer")
        if isinstance(outcomes[0], Failure):
            raise Stuck(outcomes[0].type.__name__)

    def _take(self, action, server_ids):
        """Return the first of these servers whose condition `action` ends, and that condition."""
        for server_id in server_ids:
            if self.site.conditions.get(server_id) in REPAIRS[action]:
                return self.cluster.servers[server_id], self.site.conditions.pop(server_id)
        raise Stuck("that isn't the trouble")

    # -- the steps

    def revive(self, *server_ids):
        """A server that is cut off reports the others as down. Repairing the network between them helps it, too."""
        is_cut_off = self.site.conditions.get(self.asked) == "cut off"
        server, condition = self._take("revive", (*server_ids, *[self.asked] * is_cut_off))
        if condition == "down":
            self.cluster.start(server.server_id)
        elif condition == "frozen":
            self.cluster.resume(server.server_id)
        else:
            for other in self.cluster.founders:
                if self.site.conditions.get(other) != "cut off":
                    self.cluster.network.mend(server.server_id, other)
                    self.cluster.network.mend(other, server.server_id)

    def unblock(self, *server_ids):
        server, _ = self._take("unblock", server_ids)
        server.disk_seconds = self.cluster._quick_disk()
        for writer in (server.writer, server.snapshot_writer):
            if writer.busy_seconds:
                writer._call.cancel()
                writer._begin()

    def free(self, *server_ids):
        server, _ = self._take("free", server_ids)
        server.disk.fill(False)

    def rejoin(self, server_id):
        self._command(lambda leader: leader.change_membership(Change(removed=(server_id,))))
        self._add(server_id)

    def _add(self, *server_ids):
        self._command(lambda leader: leader.change_membership(Change(voters=server_ids)))
        for server_id in server_ids:
            self.site.conditions.pop(server_id, None)

    def rebuild(self, server_id):
        self._command(lambda leader: leader.replicas.rebuild(server_id))

    def roll_back(self, server_id, *_):
        site = self.site
        site.victim, site.server = server_id, self.cluster.servers[server_id]
        troubled_site.stopping(site)
        site.changed.discard(server_id)
        self.cluster.start(server_id)

    def await_replay(self, *server_ids):
        """The rest of the replay is made fast, which saves simulating it."""
        for server_id in server_ids:
            self.site.costs[server_id].clear()

    def recover(self, *_):
        """Follow "A majority is gone for good" in docs/lost-servers.md."""
        lost = [each for each, condition in self.site.conditions.items() if condition == "wiped"]
        if len(lost) < 2:
            raise Stuck("a majority still has its data")
        self.was_warned = any(LOSS in each.advice for each in self.site.verdict(self.asked).problems)
        if not self.was_warned:
            raise Stuck("there is no warning")
        for server_id in self.cluster.founders:
            self.site.network.crash(server_id)
        # A recovery breaks Raft's invariants on purpose.
        self.cluster.record.histories.is_forked = True
        recover_disk(self.cluster, self.asked)
        self.cluster.start(*self.cluster.founders)
        self.cluster.elect()
        self._add(*lost)

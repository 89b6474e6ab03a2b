"""
A simulated cluster in which two of the three servers get into trouble, one after the other.

    site = TroubledPair()
    site.suffer("full disk", "down", leader="none")
    assert site.complaints() == {}

Each kind of caller uses each server, from before the trouble. `literal_operator` repairs the cluster afterwards.
"""

from __future__ import annotations

from functools import partial

import attrs

from tests.support import troubled_site
from tests.support.troubled_site import METHODS, NOTICE_S, RECOVERY_S, TroubledSite, Works, is_refusal
from txraft.config.plugins import id_of
from txraft.formats.codec import decode_hello
from txraft.monitoring.health import Health
from txraft.monitoring.monitor import History, Monitor
from txraft.net.handshake import quoted
from txraft.seams import REFUSED
from txraft.testing.world.network import SimulatedTransport
from txraft.typed.calls.methods import encode_call
from txraft.typed.plugin import TypedPlugin

TIMEOUT_S = 3
"""The timeout of the callers that have one."""
SLACK_S = 0.1
"""A call may end this long after its time limit, because a busy server's timers are late."""
PAUSE_S = 0.5
JUDGED_S = 2
"""The queries that start in this period after `RECOVERY_S` must be answered."""

BACKLOG = 1500
REPLAY_COST_S = 0.025
"""With `BACKLOG` commands of this duration, a replay outlasts the callers."""


# -- conditions. Each acts on `site.victim`, and returns when the trouble has begun.


def down(site):
    site.network.crash(site.victim)


def wiped(site):
    troubled_site.restart(site, partial(site.cluster.wipe, site.victim))


def replaying(site):
    """The commands are in the log already, because the cluster may be unable to commit while the victim restarts."""
    troubled_site.restart(site, partial(site.costs[site.victim].update, grind=REPLAY_COST_S))


CONDITIONS = {
    "down": down,
    "wiped": wiped,
    "replaying": replaying,
    **{
        name: troubled_site.CONDITIONS[name]
        for name in ("frozen", "cut off", "full disk", "hung disk", "quarantined", "on standby")
    },
}


PAIRS = [
    (first, second)
    for first in CONDITIONS
    for second in CONDITIONS
    # It takes the hashes of all three servers to outvote one of them, and only a standby still reports a good one.
    if second != "quarantined" or first == "on standby"
]


# -- what Raft allows

ABSENT = {"down", "frozen", "cut off", "wiped", "hung disk"}
"""A leader can't count on these servers at all. One that depends on a hung disk has to step down."""


def can_commit(conditions):
    """Return whether two of three servers can store entries, if some servers are in these conditions."""
    return sum(each in ABSENT or each == "full disk" for each in conditions) < 2


def can_read(first, second, leader):
    """
    Return whether a leader can answer linearizable queries.

    It needs a majority's confirmation, which a full server can give, and a committed entry of its own term. So without
    a majority that stores entries, only the leader from before the second fault can answer.
    """
    has_majority = first not in ABSENT or second not in ABSENT
    keeps_leader = leader != "second" or second not in ABSENT
    return can_commit([first, second]) or (has_majority and keeps_leader)


# -- the site


def show_links(monkeypatch):
    """Let links have the statuses of real ones, from which the verdict takes its advice on absent servers."""
    usual = SimulatedTransport.link_status

    def link_status(own, server_id):
        if own.wants_to_bootstrap or server_id == own.server_id:
            return usual(own, server_id)
        other = own._network.other_end(own.server_id, server_id)
        if other is None:
            return "cannot connect: No route to host"
        if other.when_awake.__self__._is_stopped:
            return "no answer for 1 s"
        if other in own._met and own in other._met:
            return "connected"
        if refusal := other._registry.refusal_of(decode_hello(own.hello_to(server_id))):
            return REFUSED + quoted(refusal, 500)
        return own._registry.refusal_of(decode_hello(other.hello_to(own.server_id))) or "connected"

    monkeypatch.setattr(SimulatedTransport, "link_status", link_status)


@attrs.define(eq=False)
class Caller:
    """
    :ivar limit_s: how long a call may take.
    :ivar server_id: the server to which it is bound; empty for a Python client, which can choose.
    :ivar process: the clock of the process in which its calls are pending.
    """

    kind: str
    is_query: bool
    limit_s: float
    server_id: str
    process: object
    calls: list = attrs.field(factory=list)


class TroubledPair(TroubledSite):
    """
    :ivar conditions: by server id, the conditions that haven't been repaired.
    :ivar roles: by server id, "first" or "second" for the victims, and "healthy" for `third`.
    """

    def __init__(self, seed=0):
        super().__init__("follower", seed)
        self.conditions, self.roles, self.healths = {}, {}, {}
        self.is_calling, self._expects_reads = True, False
        self.cluster.crash("s4")
        open_ports = self.cluster.on_start
        self.cluster.on_start = lambda server: (open_ports(server), self._equip(server))
        for server_id in self.cluster.founders:
            self._equip(self.cluster.servers[server_id])

    def new_machine(self, server_id, machine, seconds):
        """A leader adds only a server whose handshake states the versions of the machine's parts."""
        if server_id in self.cluster.servers:
            self.cluster.servers[server_id].machine_id = id_of(TypedPlugin(machine))
        return super().new_machine(server_id, machine, seconds)

    def _equip(self, server):
        """Give a new process its monitor, and the callers that are bound to it."""
        health = self.healths[server.server_id] = Health(server.node, server.clock.seconds)
        Monitor(health, History(), server.clock, self.clock.seconds).startService()
        bound = server.server_id, server.clock
        # A leader's requests have no deadline until it has noticed its trouble.
        usual_s = NOTICE_S + server.node.settings.forward_timeout / 1000
        for method in (Works.note, Works.count):
            is_query = method is Works.count
            post = partial(self._post, server.server_id, method)
            self._keep_calling(Caller("HTTP", is_query, usual_s, *bound), post)
            for kind, timeout in (("plugin", None), ("plugin with timeout", TIMEOUT_S)):
                request = partial(self._request, server.node, method, timeout)
                self._keep_calling(Caller(kind, is_query, timeout or usual_s, *bound), request)

    def _start_clients(self, kind):
        """Start Python clients that try each of the servers first."""
        for server_id in self.cluster.founders:
            for method in (Works.note, Works.count):
                call = partial(self.call, self._client(False, first=server_id), method, timeout_s=TIMEOUT_S)
                self._keep_calling(Caller(kind, method is Works.count, TIMEOUT_S, "", self.clock), call)

    def _keep_calling(self, caller, begin):
        def again():
            if self.is_calling:
                caller.calls.append(begin())
                caller.process.callLater(PAUSE_S, again)

        self.callers.append(caller)
        caller.process.callLater(self.rng.uniform(0, PAUSE_S), again)

    def _post(self, server_id, method):
        if not self.network.http[server_id].is_finishing:
            return self.post(method.__name__, at=server_id)[0]
        self._end(call := self._new_call(), ConnectionRefusedError())
        return call

    def _request(self, node, method, timeout):
        call = self._new_call()
        send = node.read if method is Works.count else node.propose
        sent = send(encode_call(METHODS[method], (call.number,), {}), timeout=timeout)
        sent.addCallbacks(lambda _: self._end(call, call.number), lambda failure: self._end(call, failure.value))
        return call

    def suffer(self, first, second, leader):
        """
        Cause both faults while the callers run, and wait until their calls have ended or are overdue.

        :param leader: which fault hits the server that leads at that moment: "first", "second" or "none".
        """
        if "replaying" in (first, second):
            self.wait([self.propose(self.leader, Works.grind, self._new_call().number) for _ in range(BACKLOG)][-1])
        self._start_clients("early client")
        self.cluster.run(2 * PAUSE_S)
        self._afflict(self.leader if leader == "first" else self.follower, first, "first")
        self.cluster.run(2 * PAUSE_S)
        assert self.cluster.run_until(lambda: self.working_leader() not in (None, *self.conditions))
        leader_id = self.working_leader()
        [follower_id] = {*self.cluster.founders} - {leader_id, *self.conditions}
        victim, self.third = (leader_id, follower_id) if leader == "second" else (follower_id, leader_id)
        self.roles[self.third] = "healthy"
        self._afflict(victim, second, "second")
        self.began, self._expects_reads = self.clock.now, can_read(first, second, leader)
        self.cluster.run(RECOVERY_S / 2)
        self._start_clients("late client")
        self.cluster.run(RECOVERY_S / 2 + JUDGED_S)
        self.is_calling = False
        self.poll(lambda: not any(map(self._pending, self.callers)), max(each.limit_s for each in self.callers) + 1)

    def _afflict(self, server_id, condition, role):
        self.victim, self.server = server_id, self.cluster.servers[server_id]
        self.others = [each for each in self.cluster.founders if each != server_id]
        self.conditions[server_id], self.roles[server_id] = condition, role
        CONDITIONS[condition](self)

    def _write(self, number):
        """The steady writer skips a write while its server is stopped."""
        if self.cluster.servers[self.third].node is None:
            self.clock.callLater(PAUSE_S, self._write, number)
        else:
            super()._write(number)

    def working_leader(self):
        """Return the id of the newest leader, if it has committed an entry of its term; else None."""
        return self.cluster.leader().settings.server_id if self.cluster._has_working_leader() else None

    def poll(self, holds, seconds):
        """Like `Cluster.run_until`, for a condition that is too expensive to evaluate after each event."""
        end = self.clock.now + seconds
        while not (found := holds()) and self.clock.now < end:
            self.cluster.run(PAUSE_S)
        return found

    def verdict(self, server_id):
        return self.healths[server_id].look().verdict

    # -- the judge

    def complaints(self):
        """Return what went wrong for the callers, by check. Call this before the repair."""
        found = {
            "unanswered": self._name(filter(self._misses_answers, self.callers)),
            "overdue": self._name(filter(self._is_overdue, self.callers)),
        }
        return {check: callers for check, callers in found.items() if callers}

    def _name(self, callers):
        def name(caller):
            place = f" at {self.roles[caller.server_id]}" if caller.server_id else ""
            return f"{caller.kind} {'query' if caller.is_query else 'command'}{place}"

        return ", ".join(sorted({*map(name, callers)}))

    def _misses_answers(self, caller):
        if not (self._expects_reads and caller.is_query and caller.server_id in ("", self.third)):
            return False
        judged = [each for each in caller.calls if each.began > self.began + RECOVERY_S]
        return not (judged and all(each.is_answered for each in judged))

    def _pending(self, caller):
        """Return a caller's pending calls, unless its process is dead or frozen, and so can't end them."""
        is_running = not caller.server_id or (caller.process.is_alive and not caller.process._is_stopped)
        return [each for each in caller.calls if each.ended is None and is_running]

    def _is_overdue(self, caller):
        durations = [each.seconds for each in caller.calls if each.ended is not None]
        durations += [self.clock.now - each.began for each in self._pending(caller)]
        return max(durations, default=0) > caller.limit_s + SLACK_S

    def complaints_about_data(self, may_have_lost):
        """Return what is wrong with the commands that the servers have applied, by check."""
        commands = [call for each in self.callers if not each.is_query for call in each.calls]
        acknowledged = {each.number for each in commands if each.is_answered}
        refused = {each.number for each in commands if is_refusal(each.outcome)}
        runs = [self.done(each.settings.server_id) for each in self.cluster.running()]
        found = {
            "a refused command ran": any(refused.intersection(each) for each in runs),
            "a command ran twice": any(len({*each}) < len(each) for each in runs),
            "an acknowledged write is missing": not may_have_lost and any(acknowledged - {*each} for each in runs),
        }
        wrong = ", ".join(text for text, is_wrong in found.items() if is_wrong)
        return {"data": wrong} if wrong else {}

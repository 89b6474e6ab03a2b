"""
A simulated cluster in which one server, the victim, is in trouble, while each kind of caller uses that server.

    site = TroubledSite("follower")
    site.suffer(CONDITIONS["hung disk"])
    assert site.complaints() == {}

One set of callers starts before the trouble, and another one during it. Each of them begins at the victim.
"""

from __future__ import annotations

import random
from datetime import timedelta
from functools import partial
from math import inf

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater

from tests.support.busy_site import BusySite, Mill, TimedReplica
from txraft import query
from txraft.client import stale
from txraft.client.driver import Driver, Methods, decode_watch, result_of
from txraft.client.embedded.direct import OwnPort
from txraft.client.protocol import ClientSettings
from txraft.core.change import Change
from txraft.errors import OutcomeUnknown
from txraft.parts import Jobs, Locks
from txraft.parts.leases import RENEW_FRACTION, TRUSTED_FRACTION
from txraft.typed.calls.methods import encode_call

TROUBLE_S = 14
RECOVERY_S = 6
"""After this long, a caller that can choose its server must be served at normal speed."""
NORMAL_S = 0.3
NOTICE_S = 1.5
"""A server may need this long to notice its trouble. The commands that it has admitted by then may have no outcome."""
MISJUDGED = 1.5
"""A server only estimates its lag. It may still admit a command while the lag is this multiple of its time limit."""

PAUSE_S = 0.4
WRITES_PER_S = 10
LEASE_S = 10
LEASE = timedelta(seconds=LEASE_S)


class Works(Mill):
    locks: Locks
    jobs: Jobs[int]

    @query
    def tens(self) -> int:
        return sum(number < 0 for number in self.done) // WRITES_PER_S


METHODS = Methods(Works)


class _ChangedReplica(TimedReplica):
    """Its code has a different fingerprint. A replica assigns `code` again when it applies an upgrade or restores."""

    @property
    def code(self):
        return self._changed_code

    @code.setter
    def code(self, code):
        self._changed_code = attrs.evolve(code, fingerprint="f" * len(code.fingerprint))


@attrs.define(eq=False)
class Caller:
    """:ivar calls: its `TimedCall` objects. `error` is what has ended it."""

    name: str
    began: float
    is_bound: bool = False
    calls: list = attrs.field(factory=list)
    error: object = None


class TroubledSite(BusySite):
    """
    Three servers and a spare one, under steady writes.

    :ivar costs: by server, how long each method takes. `grind` is the steady writer's command.
    :ivar burst: the numbers of the `grind` commands that don't come from the steady writer, whose numbers are negative.
    :ivar changed: the servers whose code isn't the active one, from their next start on.
    """

    def __init__(self, role, seed=0, **settings):
        self.costs = {f"s{number}": {} for number in range(1, 5)}
        self.changed, self.callers, self.began = set(), [], None
        self.burst = set()
        self._borderline = set()  # The numbers of the commands that `MISJUDGED` excuses.
        super().__init__(seed, machine=Works, has_users=True, passive=1, **settings)
        self.victim = self.leader if role == "leader" else self.follower
        self.server = self.cluster.servers[self.victim]
        self.others = [each for each in self.cluster.founders if each != self.victim]
        self.sleep = partial(deferLater, self.clock)
        self._write(-1)

    def new_machine(self, server_id, machine, seconds):
        record, server = self.cluster.record, self.cluster.servers.get(server_id)
        record.compares, record.skews = True, record.skews or {}
        kind = _ChangedReplica if server_id in self.changed else TimedReplica
        return kind(machine, self.costs.get(server_id, {}), server.be_busy if server else float)

    def _write(self, number):
        self.propose(self.third, Works.grind, number).addErrback(lambda _: None)
        self.clock.callLater(1 / WRITES_PER_S, self._write, number - 1)

    def propose(self, server_id, method, *arguments, **options):
        return self.cluster.node(server_id).propose(encode_call(METHODS[method], arguments, {}), **options)

    def wait(self, deferred):
        found = []
        deferred.addBoth(found.append)
        assert self.cluster.run_until(lambda: bool(found))
        return found[0]

    def suffer(self, condition):
        """Start the callers, cause the trouble, start more callers, and let the trouble last for `TROUBLE_S`."""
        self._start_callers("early")
        self._start_residents()
        self._repeat(Caller("HTTP", self.clock.now, True), self.clock, self._http_call)
        self.cluster.run(2)
        process = self.server.clock
        condition(self)
        self.began = self.clock.now
        if self.server.clock is not process:
            self._start_residents()
        self.cluster.run(2)
        self._start_callers("late")
        self.cluster.run(TROUBLE_S - 2)

    # -- callers that can choose their server

    def _start_callers(self, when):
        for kind in (command, query_, stale_query, watch, holder, waiter, worker):
            for spread in (False, True):
                name = f"{when} {kind.__name__.strip('_')}{' with spread' if spread else ''}"
                self._start(Caller(name, self.clock.now), kind, self._client(spread))

    def _client(self, spread, clock=None, first=None):
        """Return a client of all servers that starts at the server `first`, which is the victim by default."""
        clock = clock or self.clock
        times = clock.seconds, clock.callLater, partial(clock.callLater, 0)
        settings = ClientSettings(",".join(f"{each}:1" for each in self.cluster.founders), spread=spread)
        while True:
            client = Driver(Works, settings, *times, self.network.connect, random.Random(self.rng.getrandbits(64)))
            if client.protocol._choice._configured[0] == f"{first or self.victim}:1":
                return client

    def _start(self, caller, kind, client):
        self.callers.append(caller)
        running = Deferred.fromCoroutine(kind(_Program(self, caller, client)))
        running.addErrback(lambda failure: setattr(caller, "error", failure.value))

    # -- callers in the victim's process, or bound to its port

    def _start_residents(self):
        """Start the callers in the victim's process. They replace those of its previous process."""
        self.callers = [each for each in self.callers if not each.name.startswith(("embedded", "timeout"))]
        process, node, now = self.server.clock, self.server.node, self.clock.now
        client = self._client(False, process)
        OwnPort(node, self.network.factories[self.victim], f"{self.victim}:1", succeed(None)).attach(client)
        self._start(Caller("embedded", now), command, client)
        for timeout in (2, 60):
            self._repeat(Caller(f"timeout={timeout}", now, True), process, partial(self._plugin_call, timeout))

    def _repeat(self, caller, process, begin):
        def again():
            if self.began is None or self.clock.now < self.began + TROUBLE_S:
                caller.calls.append(begin())
                process.callLater(PAUSE_S / 2, again)

        self.callers.append(caller)
        again()

    def _http_call(self):
        if self.server.node is not None and not self.network.http[self.victim].is_finishing:
            return self._note_lag(self.post("note", at=self.victim)[0])
        self._end(call := self._new_call(), ConnectionRefusedError())
        return call

    def _plugin_call(self, timeout):
        call = self._note_lag(self._new_call(), timeout)
        proposed = self.propose(self.victim, Works.note, call.number, timeout=timeout)
        proposed.addCallbacks(lambda _: self._end(call, call.number), lambda failure: self._end(call, failure.value))
        return call

    def _note_lag(self, call, timeout=inf):
        """Excuse a command if the victim's machine is slow, and its true lag is near the command's time limit."""
        missed = {*self.done(self.third)} - {*self.done(self.victim)}
        lag_s = sum(number < 0 or number in self.burst for number in missed) * self.costs[self.victim].get("grind", 0)
        if 0 < lag_s <= MISJUDGED * min(timeout, self.server.node.settings.forward_timeout / 1000):
            self._borderline.add(call.number)
        return call

    # -- the judge

    def complaints(self):
        """Return what went wrong, by caller."""
        is_running = self.server.node is not None and not self.server.clock._is_stopped
        callers = [each for each in self.callers if is_running or each.name != "embedded"]
        found = {each.name: self._complaint(each) for each in callers if not each.is_bound}
        self.cluster.run(self.cluster.node(self.third).settings.forward_timeout / 1000 + 1)
        found |= {each.name: self._complaint_of_bound(each) for each in callers if each.is_bound}
        runs = self.done(self.third)
        refused = [each.number for each in self.calls if is_refusal(each.outcome)]
        assert len({*runs}) == len(runs) and {*runs}.isdisjoint(refused)
        return {name: complaint for name, complaint in found.items() if complaint}

    def _complaint(self, caller):
        if caller.error is not None:
            return repr(caller.error)
        due = max(self.began + RECOVERY_S, caller.began + RECOVERY_S / 2)
        ends = [(each.began, each.ended or self.clock.now) for each in caller.calls]
        slow = [ended for began, ended in ends if ended - began > NORMAL_S and ended > due]
        return f"slow until {slow[-1] - self.began:.1f} s after the trouble began" if slow else ""

    def _complaint_of_bound(self, caller):
        later = [each for each in caller.calls if each.began > self.began + NOTICE_S]
        unknown = [each for each in later if each.ended and not (each.is_answered or is_refusal(each.outcome))]
        unknown = [each for each in unknown if each.number not in self._borderline]
        waiting = [each for each in later if each.ended is None and caller.name != "timeout=60"]
        if unknown:
            return f"{len(unknown)} of {len(later)} commands have an unknown outcome"
        return "no answer" if waiting else ""


def is_refusal(outcome):
    """Return whether a caller was told that nothing was done."""
    if isinstance(outcome, OSError):
        return outcome.args == (503,) or isinstance(outcome, ConnectionRefusedError)
    return isinstance(outcome, Exception) and not isinstance(outcome, OutcomeUnknown)


class _Program:
    """A caller's view of its client."""

    def __init__(self, site, caller, client):
        self.site, self.name, self._caller, self._client = site, caller.name, caller, client

    def sleep(self, seconds):
        slept = Deferred()
        self._client._call_later(seconds, partial(slept.callback, None))
        return slept

    async def outcome(self, method, *arguments, **options):
        answered = Deferred()
        self._client.call(method, arguments, {}, lambda outcome: answered.callback([outcome]), **options)
        return (await answered)[0]

    async def call(self, method, *arguments, timeout_s=None):
        return result_of(METHODS[method], await self.outcome(method, *arguments, timeout_s=timeout_s))

    async def timed(self, begin, expected_s=0.0):
        """Await `begin(number)`, and record how much longer than `expected_s` that took."""
        call = self.site._new_call()
        call.began += expected_s
        self._caller.calls.append(call)
        result = await begin(call.number)
        self.site._end(call, call.number)
        return result

    async def keep(self, renew, *arguments, times):
        """Renew a lease, on the schedule of `txraft.parts.leases`. The last request has just been answered."""
        for _ in range(times):
            await self.sleep(RENEW_FRACTION * LEASE_S)
            limit_s = (TRUSTED_FRACTION - RENEW_FRACTION) * LEASE_S
            assert await self.call(renew, *arguments, LEASE, timeout_s=limit_s), "the lease has ended"


async def _keep_calling(program, method):
    while True:
        await program.timed(partial(program.call, method))
        await program.sleep(PAUSE_S)


def command(program):
    return _keep_calling(program, Works.note)


def query_(program):
    return _keep_calling(program, Works.count)


def stale_query(program):
    return _keep_calling(program, stale(Works.count, 2))


async def watch(program):
    """The steady writes change the value once a second."""
    seen = b""
    while True:
        outcome = await program.timed(lambda _, seen=seen: program.outcome(Works.tens, seen=seen), expected_s=1)
        seen = decode_watch(Works.tens, outcome)[1]


async def holder(program):
    token = await program.call(Works.locks.acquire, program.name, "holder", LEASE)
    await program.keep(Works.locks.renew, program.name, token, times=100)


async def waiter(program):
    """Wait for a lock that is released near the end of the trouble. A rival waits behind this caller."""
    site, name, acquire = program.site, program.name, Works.locks.acquire

    async def compete():
        while site.began is None or site.clock.now < site.began + TROUBLE_S - 2:
            await site.propose(site.third, acquire, name, "rival", LEASE).addErrback(lambda _: None)
            await site.sleep(1)
        await program.timed(lambda _: release())

    async def release():
        await site.propose(site.third, Works.locks.release, name, "first")
        await granted

    granted = Deferred()
    await program.call(acquire, name, "first", 10 * LEASE)
    assert await program.call(acquire, name, "waiter", LEASE) is None
    Deferred.fromCoroutine(compete())
    while await program.call(acquire, name, "waiter", LEASE) is None:
        seen = decode_watch(
            METHODS[Works.locks.token], await program.outcome(Works.locks.token, name, "waiter", seen=b"")
        )
        if seen[0] is None:
            await program.outcome(Works.locks.token, name, "waiter", seen=seen[1], timeout_s=RENEW_FRACTION * LEASE_S)
    granted.callback(None)


async def worker(program):
    while True:
        await program.call(Works.jobs.put, 1)
        job = await program.call(Works.jobs.claim, program.name, LEASE)
        await program.keep(Works.jobs.renew, job.id, job.token, times=1)
        assert await program.call(Works.jobs.finish, job.id, job.token), "the job was lost"


# -- conditions. Each returns when the trouble has begun.


def restart(site, between=lambda: None):
    site.network.crash(site.victim)
    site.cluster.run(1)
    between()
    site.cluster.start(site.victim)


def replaying(site):
    def write():
        site.burst = {site._new_call().number for _ in range(700)}
        site.wait([site.propose(site.third, Works.grind, number) for number in sorted(site.burst)][-1])
        site.costs[site.victim]["grind"] = 0.012

    restart(site, write)


def receiving_a_snapshot(site):
    def compact():
        for each in site.others:
            site.wait(site.cluster.node(each).take_snapshot())
        site.cluster.run(1)
        site.server.snapshot_seconds = lambda: 3.0

    restart(site, compact)


def lagging(site):
    site.costs[site.victim]["grind"] = 2 / WRITES_PER_S


def slow_disk(site):
    site.server.disk_seconds = lambda: 0.4


def hung_disk(site):
    site.server.disk_seconds = lambda: 1000.0


def full_disk(site):
    site.server.disk.fill()
    assert site.cluster.run_until(lambda: site.server.node.raft.is_disk_full)


def cut_off(site):
    site.cluster.network.partition([site.victim], site.others)


def frozen(site):
    site.cluster.pause(site.victim)


def quarantined(site):
    site.cluster.record.skews[site.victim] = b"odd"
    site.cluster.elect().replicas.check()
    assert site.cluster.run_until(lambda: site.server.node.replicas.is_quarantined)


def stopping(site):
    node = site.server.node
    site.wait(node.leave().addCallback(lambda _: node.stopService()))
    site.network.crash(site.victim)


def on_standby(site):
    stopping(site)
    site.changed.add(site.victim)
    site.cluster.start(site.victim)


def moved(site):
    """The old address is silent from now on."""
    site.network.silent.add(site.victim)
    restart(site, partial(site.network.hosts.update, elsewhere=site.victim))


def removed(site):
    site.wait(site.cluster.elect().change_membership(Change(removed=(site.victim,))))


def replaced(site):
    site.wait(site.cluster.elect().change_membership(Change(voters=("s4",), removed=(site.victim,))))
    site.network.silent.add(site.victim)
    stopping(site)


CONDITIONS = {
    each.__name__.replace("_", " "): each
    for each in (
        *(replaying, receiving_a_snapshot, lagging, slow_disk, hung_disk, full_disk, cut_off, frozen),
        *(quarantined, on_standby, stopping, moved, removed, replaced),
    )
}

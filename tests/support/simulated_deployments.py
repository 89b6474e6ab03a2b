"""A simulated cluster whose servers run different code. It judges by what clients were told."""

from __future__ import annotations

import inspect
import itertools
import random
import re
from unittest import mock

import attrs
import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from zope.interface import implementer

from tests.support.checked_verification import CheckedVerification
from tests.support.machine_kinds import TYPED, keys_of
from tests.support.slow_worlds import Slowness, wrap
from tests.support.tills import host
from txraft.deploy import tracked_state
from txraft.deploy.replay import replay_job
from txraft.deploy.replay.replay_job import ISourceArchive
from txraft.deploy.replay.same_state import control_result
from txraft.errors import ChildFailed, WrongVersion
from txraft.interfaces import SnapshotWay
from txraft.monitoring.health import Health
from txraft.node import RaftNode
from txraft.sessions.active_code import CodeId
from txraft.testing.checks.machine_truth import Witness
from txraft.testing.world.cluster import Cluster
from txraft.typed.model.stores import fingerprinted

WAY = SnapshotWay.INLINE


def show_code(monkeypatch):
    """Let nodes see the code of their machines. The simulation's usual checks know only one code."""
    monkeypatch.setattr(tracked_state, "Verification", CheckedVerification)
    monkeypatch.setattr(Witness, "code", property(_code_with_libraries))


def _code_with_libraries(witness):
    code = witness._machine.code
    return code and attrs.evolve(code, **getattr(witness._machine, "installed", {"libraries": {}}))


@pytest.fixture(autouse=True)
def visible_code(monkeypatch):
    """Import this fixture into a test file to call `show_code`, and to turn off the random deaths of children."""
    show_code(monkeypatch)
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


def verdict(world, name):
    """Return what a server says about the cluster, with the reports of the others."""
    healths = {each: Health(world.node(each), lambda: world.cluster.clock.now) for each in world.up()}
    for each, health in healths.items():
        health.look()
        healths[name].notices.keep(each, health.own)
    return healths[name].look().verdict


class Notes:
    """The file `outcomes` of one simulated disk."""

    def __init__(self):
        self.slots = {}

    def read(self, slot):
        return self.slots.get(slot, b"")

    def write(self, slot, note):
        self.slots[slot] = note

    def close(self):
        pass


@implementer(ISourceArchive)
class KeptCode:
    """
    The copies on one simulated disk. A child works in this process, and ends a little later.

    :ivar problem: with one, each child fails.
    :ivar fatal_index: a child crashes at this entry.
    :ivar lacks_library: this code can't be imported.
    """

    def __init__(self, world, name):
        self.copies, self.problem, self.replays = {}, "", 0
        self._world, self._name, self.fatal_index = world, name, 0
        self.lacks_library = None

    def has(self, code):
        return self._key_of(code) is not None

    def _key_of(self, code):
        ids = {key: CodeId(key[0], None, dict(key[1]), keys=keys_of(each)) for key, each in self.copies.items()}
        return next((key for key in reversed(ids) if code.has_source(ids[key])), None)

    def source_lines(self, code):
        if (key := self._key_of(code)) is None:
            return ()
        return {line.strip().encode() for line in inspect.getsource(self.copies[key]).splitlines()}

    def keep_only(self, codes):
        keys = {*map(self._key_of, codes), self._world.key_of(self._name)}
        self.copies = {key: code for key, code in self.copies.items() if key in keys}

    def probe(self, code):
        return Deferred.fromCoroutine(self._start())

    async def _start(self):
        await deferLater(self._world.cluster.servers[self._name].clock, 0.3)
        if self.problem:
            raise ChildFailed(self.problem)

    def replay(self, order, runs, store):
        return Deferred.fromCoroutine(self._replay(order, runs, store))

    async def _replay(self, order, runs, store):
        await self._start()
        self.replays += 1
        if runs[0].first_index <= self.fatal_index <= order.meta.last_index and not order.is_control:
            raise replay_job.FailedAtEntry(f"it fails at entry {self.fatal_index}", "", self.fatal_index)
        server, sessions, chunks = self._world.cluster.servers[self._name], [], []
        if order.snapshot is not None:
            reader = await store.open(order.snapshot)
            while (chunk := await reader.next_chunk()) is not None:
                chunks.append(chunk)
            while (coming := reader.next_sessions()) is not None:
                sessions.append(await coming)
            reader.close()
        key = self._key_of(order.code)
        if self.copies[key] is self.lacks_library:
            raise ChildFailed("No module named 'rates'", "ModuleNotFoundError")
        machine = self._world.new_machine(self._name, self.copies[key])
        machine.installed["dependencies"] = dict(key[1])
        child = Witness(attrs.evolve(server, machine=machine, apply_seconds=0), server.witness._record, WAY)
        try:
            state = replay_job.first_state(child, order, sessions, chunks, lambda: None)
            replay_job.replay(state, order, runs, lambda: None)
        except WrongVersion as error:
            raise ChildFailed(str(error), type(error).__name__) from None
        if (found := control_result(state, order, lambda: None)) is not None:
            return found
        writer = store.begin(order.meta)
        try:
            for chunk in state.sessions.chunks():
                await writer.write_sessions(chunk)
            for chunk in child.snapshot():
                await writer.write(chunk)
            return await writer.commit()
        except CancelledError:
            writer.abort()
            raise


class CheckHistory:
    """
    The comparisons of replicas that any server has applied.

    :ivar alarmed: the servers that have had an alarm at any time.
    """

    def __init__(self, clock):
        self.alarmed = set()
        self._clock, self._checks, self._newest_index = clock, [], 0

    def watch(self, table):
        def record(apply, at, data):
            apply(at, data)
            if table.last is not None:
                self.alarmed.update(table.last.alarms)
                if table.last.current.at.index > self._newest_index:
                    self._newest_index = at.index
                    self._checks.append((self._clock.now, table.last.current.check.scans))

        wrap(table, "apply", record)

    def clear(self):
        self._checks.clear()

    def times(self, scans):
        return [at for at, kind in self._checks if kind is scans]

    @property
    def kinds(self):
        """A letter for each check: "S" for a scan, "c" for a comparison of sums, and "-" without the field `scans`."""
        return "".join({True: "S", False: "c"}.get(kind, "-") for _, kind in self._checks)


class World:
    """
    A running cluster of the servers s1, s2 and so on. Its state machine is a till, to which clients add sales.

        World()                                           # three servers with a typed class
        World(kind=PLUGIN, size=1)                        # a plugin; `machine_kinds` also has UNPROTECTED
        World(kind=HASHED)                                # a plugin with digests
        World(kind=PLUGIN, code=keyed(plain, limit="9"))  # a plugin with configuration keys
        World(slow=True).set_times(digest_s=20)           # a state that is as slow as a large one

    The options can be combined. Four functions return common combinations, and their modules have helpers for them:
    `switches.rollout_world` (slow, before a switch of code), `scanned_worlds.scanned_world` (the same with a
    `Database`), `timed_worlds.timed_world` (a plugin with timed snapshots) and `working_worlds.working_world` (slow
    commands). Import the fixture `visible_code`, or call `show_code` first.

    :param code: a module of `tills`, or a dict with one for each server. By default, the kind's code.
    :param passive: the number of additional servers, which aren't members and haven't started.
    :param slow: whether jobs take time. This adds `slowness`, with its `set_times` and `jobs_of`; see `slow_worlds`.
    :param forks: a plugin's `ForkedSnapshots`. Without it, each start picks a random way to take snapshots.
    :param starts: whether to start the servers, and wait until they serve.
    :param first_number: the number of the first sale.
    :param on_start: called with the world and a server's name after each start.
    :param settings: fields of `NodeSettings`.

    :ivar told: the result of each acknowledged sale, by its number.
    :ivar snapshots: the machine's chunks of each snapshot that has reached a disk.
    :ivar kept: each server's copies. Without `has_copies`, they stay empty, as for a class in `__main__`.
    :ivar libraries: those that are installed on each host. A server finds them at its start.
    :ivar files: the same for dependencies, whose text is also their hash. So are `builds` and `environment`.
    :ivar limits: the same for the largest amount that a plugin counts.
    :ivar protected: the plugin's attribute, for the servers that start from now on. By default, the kind's.
    :ivar stopping: the jobs of `begin_stop` that are in progress, by server.
    """

    def __init__(
        self,
        seed=0,
        *,
        kind=TYPED,
        code=None,
        protected=None,
        size=3,
        passive=0,
        has_copies=True,
        files=(),
        libraries=(),
        limits=(),
        slow=False,
        forks=None,
        starts=True,
        first_number=0,
        on_start=lambda world, name: None,
        **settings,
    ):
        self.kind, self.forks, self.on_start = kind, forks, on_start
        self.protected = kind.protected if protected is None else protected
        self.files, self.libraries, self.limits = dict(files), dict(libraries), dict(limits)
        self.has_copies, self.kept, self.builds, self.environment, self.notes = has_copies, {}, {}, {}, {}
        self.codes, self.told, self.snapshots, self.stopping = {}, {}, [], {}
        self.rng, self._numbers = random.Random(seed), itertools.count(first_number)
        self.cluster = Cluster(seed, size, machine_of=self.new_machine, passive=passive, **settings)
        self.slowness = Slowness(self.cluster) if slow else None
        if slow:
            self.set_times, self.jobs_of = self.slowness.set_times, self.slowness.jobs_of
        self.checks = CheckHistory(self.cluster.clock)
        self.ids, self.run, self.node = self.cluster.founders, self.cluster.run, self.cluster.node
        # An unconfirmed state may differ from any replay. `check` judges snapshots and the final state instead.
        self.cluster.record.check_state = lambda position, chunks: True
        self.cluster.record.is_replayed = lambda position, chunks: self.snapshots.append(chunks) or True
        same_table = self.cluster.record.require_table
        self.cluster.record.require_table = lambda *facts: (
            self.node(facts[-1])._state.provenance.unconfirmed_index or same_table(*facts)
        )
        self.cluster.record.compares = kind.has_digests
        self.network = kind.network(self.cluster, seed)
        if starts:
            self.start_all(code or kind.code)

    def has_begun(self, name):
        """Return whether this server serves, and has an active code if the cluster can choose one."""
        are_alike = len({code.Till for code in self.codes.values()}) == 1
        return self.serves(name) and (self.active(name) or self.protected is False or not are_alike)

    def build(self, code, name=None):
        machine = self.kind.build(code)
        if self.forks:
            self.forks.adapt(machine, name, self.cluster.clock)
        return machine

    def new_machine(self, name, code=None):
        code = code or self.codes[name]
        machine, keys = self.build(code, name), keys_of(code)
        machine.installed = {
            "libraries": self.libraries.get(name, {"rates": "1.0"}),
            "dependencies": self.files.get(name, {}),
            "builds": self.builds.get(name, {"Python": "3.11"}),
            "keys": keys,
        }
        if (limit := self.limits.get(name, (keys or {}).get("limit"))) is not None:
            machine.most = int(limit)
        apply, environment = machine.apply, self.environment.setdefault(name, {})

        def apply_here(*arguments):
            host.SEEN = machine.installed["dependencies"] | environment
            return apply(*arguments)

        machine.apply = apply_here
        return machine

    def key_of(self, name):
        code = self.codes[name]
        return fingerprinted(code.Till).fingerprint, tuple(self.files.get(name, {}).items()), repr(keys_of(code))

    def with_other_hosts(self):
        """Let the same entry have other results on another host, or after a restart. The test judges them."""
        self.cluster.record.require_table, self.cluster.record.skews = lambda *facts: None, {}
        return self

    # -- operators

    def start(self, name, code=None, **settings):
        self.codes[name] = code or self.codes[name]
        self.cluster.servers[name].machine_id = self.kind.machine_id(self.codes[name])
        usual, self.cluster.settings = self.cluster.settings, self.cluster.settings | settings
        kept, start_service = self.kept.setdefault(name, KeptCode(self, name)), RaftNode.startService

        def start_as_assembled(node):
            node.kept_code, node.evidence.store = kept, self.notes.setdefault(name, Notes())
            node.deployments.is_wanted = self.protected
            if self.slowness:
                self.slowness.slow_down(node)
            start_service(node)

        with mock.patch.object(RaftNode, "startService", start_as_assembled):
            self.cluster.start(name)
        self.cluster.settings = usual
        if self.has_copies:
            kept.copies[self.key_of(name)] = self.codes[name]
        if self.slowness and (factory := getattr(self.network, "factories", {}).get(name)):
            self.slowness.slow_down_port(name, factory)
        if self.forks:
            self.forks.attach(self.cluster.servers[name])
        self.checks.watch(self.node(name).sessions.comparisons)
        self.on_start(self, name)

    def start_all(self, code):
        """Start the founders with this code, or a dict with the code of each, and wait until they serve."""
        for name in self.ids:
            self.start(name, code[name] if isinstance(code, dict) else code)
        self.wait(lambda: all(map(self.has_begun, self.ids)))

    def start_again(self, *names, **environment):
        """Kill these servers if they run, and start them in this environment."""
        self.kill(*(name for name in names if name in self.up()))
        for name in names:
            self.environment[name] = {**environment}
            self.start(name)

    def kill(self, *names):
        for name in names:
            self.stopping.pop(name, None)
            self.network.crash(name)

    def begin_stop(self, name):
        """Send SIGTERM in a slow world, and return the stop's `Job`. The server may be killed before that ends."""
        node = self.node(name)
        clock = self.cluster.servers[name].clock
        job = self.stopping[name] = self.slowness.begin_job("stop", name)

        def leave():
            node.leave().addCallback(lambda _: node.stopService()).addCallback(lambda _: clock.callLater(0, end))

        def end():
            job.ended_at = self.now
            self.kill(name)

        clock.when_awake(leave)
        return job

    def stop(self, *names):
        """Stop these servers at once, as SIGTERM does."""
        if self.slowness:
            stops = [*map(self.begin_stop, names)]
            self.wait(lambda: all(stop.has_ended for stop in stops))
            return
        going = {*names}

        def end(_, name):
            self.cluster.clock.callLater(0, lambda: (self.kill(name), going.remove(name)))

        for name in names:
            node = self.node(name)
            node.leave().addCallback(lambda _, node=node: node.stopService()).addCallback(end, name)
        self.wait(lambda: not going, 30)

    def deploy(self, name, code):
        self.stop(name)
        self.start(name, code)
        self.wait(lambda: self.is_ready(name))

    # -- looking

    @property
    def now(self):
        return self.cluster.clock.now

    def wait(self, condition, seconds=None):
        if seconds is None:
            seconds = 600 if self.slowness else 60
        assert self.cluster.run_until(lambda: bool(condition()), seconds), {
            node.raft.server_id: node.status().waiting_for for node in self.cluster.running()
        }

    def up(self):
        return [name for name, server in self.cluster.servers.items() if server.node is not None]

    def leader(self):
        return self.cluster.elect().raft.server_id

    def active(self, name):
        code = self.node(name).sessions.comparisons.code
        return code and code.fingerprint

    def serves(self, name):
        node = self.node(name)
        return node.raft.leader_id is not None and node._server.may_answer_stale

    def reasons(self, name):
        return {reason.code: reason for reason in self.node(name).rollout.reasons()}

    def alarms(self):
        return [found.sentence for name in self.up() if (found := self.reasons(name).get("past_changed"))]

    def refusal(self, name):
        """Return why this server waits for an operator, or has stopped; else an empty text."""
        found = self.reasons(name).get("past_unconfirmed")
        return str(self.node(name).failure or (found.sentence if found else ""))

    def override(self, name):
        """Return the setting that this server's refusal offers, as keywords for `start`."""
        return {"accept_changed_code": re.search(r"--set accept_changed_code=([\w@]+)", self.refusal(name))[1]}

    def all_refuse(self):
        return all(map(self.refusal, self.up()))

    def is_ready(self, name):
        node = self.node(name)
        is_caught_up = node.raft.leader_id is not None and not node._server.is_replaying
        return (
            is_caught_up
            and not node.replicas.is_quarantined
            and not any(reason.is_out for reason in self.reasons(name).values())
        )

    def all_serve(self, code):
        wanted = fingerprinted(code.Till).fingerprint
        return all(self.serves(name) and self.active(name) == wanted for name in self.up())

    def catch_up(self):
        """Wait until each running server has applied what any of them has applied by now."""
        index = max(node.raft.applied_index for node in self.cluster.running())
        self.wait(lambda: all(node.raft.applied_index >= index for node in self.cluster.running()))

    def totals(self):
        """Return the total of each running server's plugin, once it has applied what the others have."""
        self.catch_up()
        return [self.cluster.servers[name].machine.total for name in self.up()]

    # -- clients

    def client(self, names=None, timeout_s=60):
        return self.kind.client(self.network, names or self.ids, timeout_s)

    def begin_sale(self, client, amount, then=lambda: None):
        number = next(self._numbers)
        self.kind.sell(self, client, (number, amount), lambda total: self.told.setdefault(number, total), then)
        return number

    def sell(self, amount, *names):
        number = self.begin_sale(self.client(names), amount)
        self.wait(lambda: number in self.told)
        return self.told[number]

    def keep_selling(self, amounts, pause_s=0.02):
        """Start a client at each server. Each takes its amounts from the list, until that is empty."""

        def sell(client):
            if amounts:
                again = lambda: self.cluster.clock.callLater(self.rng.uniform(0, pause_s), sell, client)  # noqa: E731
                self.begin_sale(client, self.rng.choice(amounts), again)

        for number in range(len(self.ids)):
            sell(self.client(self.ids[number:] + self.ids[:number], timeout_s=5))

    def goes_on(self, seconds=10):
        goal = len(self.told) + 5
        self.wait(lambda: len(self.told) >= goal, seconds)

    def check(self, code):
        """Each server must end with this code, and have each acknowledged result. No snapshot may contradict one."""
        self.wait(lambda: self.all_serve(code))
        self.sell(1)
        told = {**self.told}
        self.catch_up()
        for name in self.up():
            receipts = self.cluster.servers[name].machine.machine.receipts
            assert {number: receipts.get(number) for number in told} == told, name
        for chunks in self.snapshots:
            replica = self.build(code)
            replica.restore(chunks)
            assert all(self.told.get(number, total) == total for number, total in replica.machine.receipts.items())

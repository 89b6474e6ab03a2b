"""Backups of earlier states in simulated clusters: each must be the state that the servers had at that entry."""

import copy
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.support.seeds import seeds
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped, first, host, priced, renamed
from txraft.core.log import EntryKind
from txraft.deploy.replay.replay_job import ReplayRequest, first_state, report_on
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import ChildFailed, WrongVersion
from txraft.server.history.replay_plan import Refused, ReplayPlan, RestoreRequest, code_in
from txraft.server.history.replaying import BACKUP, Replayer
from txraft.server.history.service import CATCH_UP_S, HistoryService
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import DigestReport, Rebuild, decode, encode
from txraft.storage.files import Syncs
from txraft.storage.history import History
from txraft.storage.history_reader import LogArchive
from txraft.storage.snapshot_file import SnapshotFileWriter
from txraft.storage.snapshot_store import SnapshotStore
from txraft.storage.stopped import Paths
from txraft.typed.state_machine import TypedStateMachine
from txraft.user_code.fingerprint import code_of

pytestmark = pytest.mark.gate

PATHS = Paths("/data", "/data/raft.log", "/data/raft.state", "/data/snapshots")
OF_WITNESS = 2
"""The simulator puts so many chunks before those of the machine."""


def history_on(disk):
    return History(LogArchive(disk, PATHS, code_in), 1, None, lambda: 0)


def values_of(machine):
    return {name: copy.copy(getattr(machine, name, None)) for name in ("total", "takings", "receipts", "closes")}


@pytest.fixture(autouse=True)
def recorded(monkeypatch):
    """Gives each server a history. Returns the values that a server which may answer had, by index."""
    found, apply = {}, TrackedState.apply

    def store(disk, *more, **named):
        return SnapshotStore(disk, *more, **named, history=history_on(disk))

    def record(state, run, is_late=None):
        results = apply(state, run, is_late)
        # Before the first version is active, the state is the initial one of whichever class reads it.
        if state.verification.is_trusted and not state.ignored and state.extras.versions():
            index = run.first_index + len(results) - 1 if results else run.last_index
            found[index] = values_of(state.machine._machine.machine)
        return results

    show_code(monkeypatch)
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    monkeypatch.setattr("txraft.testing.world.cluster.SnapshotStore", store)
    monkeypatch.setattr(TrackedState, "apply", record)
    return found


class Simulated(TypedStateMachine):
    """It has the digests of the simulator's servers."""

    digest_method = "simulated"
    extra_parts = ()

    def digest(self, progress):
        return {**super().digest(progress), **dict(self.extra_parts)}


class Replica:
    """Does in this process what a child does."""

    def __init__(self, module):
        self.machine = Simulated(module.Till)
        self.machine.extra_parts = [("skew", b"")]

    def restore(self, reader):
        request = ReplayRequest(None, reader and reader.outline(), None, ignores_libraries=True)
        sessions, chunks = ([*reader.sessions()], [*iter(reader.next_chunk, None)]) if reader else ([], [])
        self.state = first_state(self.machine, request, sessions, chunks[OF_WITNESS:], lambda: None)

    def apply(self, runs):
        try:
            for run in runs:
                self.state.apply(run)
        except WrongVersion as error:
            raise ChildFailed(str(error)) from None

    def digest(self):
        return report_on(self.state, lambda: None)

    def save(self, writer):
        for chunk in self.state.sessions.chunks():
            writer.write_sessions(chunk)
        for chunk in [*[b""] * OF_WITNESS, *self.machine.chunks()]:
            writer.write(chunk)

    def close(self):
        pass


def copies(code, following):
    by_code = {first: [first, renamed], capped: [capped], renamed: [renamed], priced: [priced]}
    return [
        Replica(each) for key in by_code if code_of(key.Till).fingerprint == code.fingerprint for each in by_code[key]
    ]


def replay(world, name, index, time_ms=None, unverified=False, replicas=copies, complete_ms=0):
    node, disk = world.node(name), world.cluster.servers[name].disk
    meta, archive = node.snapshots.describe(), history_on(disk).archive
    request = RestoreRequest(
        index, time_ms, unverified, name, (meta.last_index, meta.last_term), meta, Activate("", {}, 0), complete_ms
    )

    def create(path, meta):
        return SnapshotFileWriter(disk, Syncs(disk, False), path, meta)

    replayer = Replayer(archive, request, ReplayPlan(archive, request, int), replicas, "/data", create, lambda *_: None)
    replayer.run()
    return replayer


def backup(world, name, *more, **named):
    """Return the values in the backup, and why it isn't verified."""
    replayer = replay(world, name, *more, **named)
    with closing(replayer.archive.open([f"/data/{BACKUP}"])) as reader:
        (replica := Replica(world.codes[name])).restore(reader)
        assert reader.outline().meta.members() and replica.state.origin == replayer.plan.index - 1
    return values_of(replica.machine.machine), replayer.problem


@pytest.mark.parametrize("seed", seeds(1, 12))
def test_after_faults_and_deployments_the_backup_before_an_entry_is_the_state_that_was_there(seed, recorded):
    world, amounts = World(seed, snapshot_log_bytes=4096, log_keep_entries=0), [1, 7, 5000]
    world.keep_selling(amounts, pause_s=0.5)
    for code in (capped, first, renamed):
        world.kill(victim := world.rng.choice(world.ids))
        world.run(world.rng.uniform(0, 3))
        world.start(victim)
        world.goes_on(60)
        world.rng.choice([world.kill, world.stop])(*world.ids)
        for name in world.ids:
            world.start(name, code)
        world.wait(lambda code=code: world.all_serve(code))
        world.goes_on(60)
        history_on(world.cluster.servers[victim].disk).prune()
    amounts.clear()
    world.run(15)
    # The first server must cross all switches.
    disk = world.cluster.servers["s1"].disk
    for path in filter(lambda path: path.endswith(".snapshot"), history_on(disk).archive.retired()):
        disk.unlink(path)
    last_index = max(index for index in recorded if recorded[index] != recorded[max(recorded)])
    for index in world.rng.sample([each for each in sorted(recorded) if each <= last_index], 12):
        found = {}
        for name in world.ids:
            try:
                found[name] = backup(world, name, index + 1)
            except Refused as refusal:
                assert "history" in str(refusal), index
        assert (recorded[index], "") in found.values(), index
        for name, (values, problem) in found.items():
            assert values == recorded[index], (name, index)
            if problem:
                assert problem.endswith(f"gap after entry {gap_before_digest(world, name, index)}"), (name, index)


def gap_before_digest(world, name, index):
    """Return the entry after which the server's history has a gap; None if a digest of `index` or later comes first."""
    meta, last_index = world.node(name).snapshots.describe(), index
    for run in history_on(world.cluster.servers[name].disk).archive.runs((meta.last_index, meta.last_term), index + 1):
        if run.first_index > last_index + 1:
            return last_index
        entries = map(decode, run.commands) if run.kind is EntryKind.CHECK else ()
        if any(isinstance(each, DigestReport) and each.index >= index and not each.problem for each in entries):
            break
        last_index = run.last_index
    return None


def sold(*amounts):
    """Return a world with a check after each sale, and the index before each sale."""
    world, indexes = World(code=priced), []
    for amount in amounts:
        indexes.append(world.node("s1").raft.log.last_index + 1)
        world.sell(amount)
        world.run(5)
    return world, indexes


def test_a_changed_environment_is_refused_with_the_last_check_that_matched(monkeypatch):
    world, indexes = sold(1, 50, 2)
    monkeypatch.setattr(host, "SEEN", {"limit": 10})
    # The session and the sale are in the backup, and the check comes after it.
    with pytest.raises(Refused, match="differs from the cluster's state in receipts, total") as refused:
        backup(world, "s1", indexes[1] + 2)
    values, problem = backup(world, "s1", refused.value.nearest.index)
    assert (values["total"], problem) == (1, "")
    assert "differs" in backup(world, "s1", indexes[1] + 2, unverified=True)[1]


def test_a_time_means_the_first_entry_at_or_after_it():
    world, indexes = sold(1, 50, 2)
    time_ms = world.node("s1").raft.log.time_ms(indexes[1] + 1)
    assert [backup(world, "s1", None, each)[0]["total"] for each in (time_ms, time_ms + 1)] == [1, 51]
    for each in (0, 1, 2 * time_ms):
        with pytest.raises(Refused, match="that time"):
            backup(world, "s1", None, each)


def request_of(world, name, index, time_ms, wait_s):
    """Return the request that a server gives to its restore worker within so many seconds."""
    node, requests = world.node(name), []

    class Recording(HistoryService):
        async def _run_worker(self, backup, request):
            requests.append(request)

    history = History(LogArchive(None, PATHS, code_in), 1, None, node._wall_ms)
    service = Recording(node._server.clock, SimpleNamespace(config=PATHS), node, history)
    service.running = True
    service.prepare("id", index, time_ms, False)
    world.run(wait_s)
    return requests[0]


@pytest.mark.parametrize(("index", "time_ms"), [(10**6, None), (None, 2**50)])
def test_a_moment_in_the_future_waits_for_no_digest(index, time_ms):
    assert request_of(sold(1)[0], "s1", index, time_ms, CATCH_UP_S / 2)


def test_a_time_after_the_last_entry_needs_a_leader_to_confirm_the_log():
    world, _ = sold(1)
    name = next(each for each in world.ids if world.node(each).raft.leader_id != each)
    # The operator's clock is a little ahead.
    time_ms = world.node(name)._wall_ms() + 500
    complete_ms = request_of(world, name, None, time_ms, CATCH_UP_S / 2).complete_ms
    values, problem = backup(world, name, None, time_ms, complete_ms=complete_ms)
    assert (values["total"], problem) == (1, "")
    with pytest.raises(Refused, match="in the future"):
        backup(world, name, None, complete_ms + 1, complete_ms=complete_ms)
    world.kill(*(each for each in world.ids if each != name))
    complete_ms = request_of(world, name, None, time_ms, 3 * CATCH_UP_S).complete_ms
    with pytest.raises(Refused, match="no leader confirms"):
        backup(world, name, None, time_ms, complete_ms=complete_ms)


def test_a_digest_after_further_calls_verifies_a_state_but_does_not_prove_it():
    world, indexes = sold(1, 50)
    # The sale has two entries: the session's, and the call's.
    between, after = (replay(world, "s1", indexes[1] + count) for count in (1, 2))
    assert indexes[0] < between.proved_index < indexes[1] < between.verified_index
    assert after.proved_index == after.plan.meta.last_index


def test_the_running_code_replays_if_the_old_code_cannot_and_digests_judge_it():
    def only(module):
        return lambda code, following: [] if code.fingerprint else [Replica(module)]

    world = World()
    world.sell(5000)
    index = world.node(name := world.node("s1").raft.leader_id).raft.applied_index + 1
    with pytest.raises(Refused, match="no digest confirms"):
        backup(world, name, index, replicas=only(capped))
    world.run(5)
    with pytest.raises(Refused, match=r"old code can't run \(it has no source archive.*the replay differs"):
        backup(world, name, index, replicas=only(capped))
    values, problem = backup(world, name, index, replicas=only(first))
    assert (values["total"], problem) == (5000, "")


def test_without_a_copy_there_are_only_the_snapshots():
    world, _ = sold(1)
    world.node("s1").take_snapshot()
    world.sell(2), world.run(5)
    with pytest.raises(Refused, match="no source archive") as refused:
        backup(world, "s1", world.node("s1").raft.applied_index, replicas=lambda *_: [])
    assert backup(world, "s1", refused.value.nearest.index, replicas=lambda *_: [])[0]["total"] == 1


def interrupt_history(monkeypatch, why, index):
    runs = LogArchive.runs

    def changed(*arguments):
        for run in runs(*arguments):
            if run.first_index != index:
                yield run
            elif why == "rebuilt":
                yield run.having(run.first_index, [encode(Rebuild({"s1": 0}))], EntryKind.CHECK)

    monkeypatch.setattr(LogArchive, "runs", changed)


@pytest.mark.parametrize("why", ["gap", "rebuilt"])
def test_a_replay_crosses_no_gap_and_no_rebuild(why, monkeypatch):
    world, indexes = sold(1, 50, 2)
    interrupt_history(monkeypatch, why, indexes[1])
    with pytest.raises(Refused, match=why) as refused:
        backup(world, "s1", indexes[2], unverified=True)
    assert refused.value.nearest.index == indexes[1]


@pytest.mark.parametrize("why", ["gap", "rebuilt"])
def test_a_server_that_cannot_reach_the_next_digest_advises_another_one(why, monkeypatch):
    world, indexes = sold(1, 50, 2)
    interrupt_history(monkeypatch, why, indexes[1] + 2)
    values, problem = backup(world, "s1", indexes[1] + 2)
    assert values["total"] == 51
    assert "try a server other than s1" in problem and problem.endswith(f"{why} after entry {indexes[1] + 1}")


def test_no_other_server_is_advised_if_no_check_has_followed_yet():
    world = World()
    world.sell(5000)
    index = world.node(name := world.node("s1").raft.leader_id).raft.applied_index + 1
    assert backup(world, name, index)[1] == "the log has no later digest to compare with"


def test_an_activation_may_cover_earlier_entries(monkeypatch):
    world, runs = World(), LogArchive.runs
    index = world.node("s1").raft.log.last_index + 1
    world.sell(5000), world.run(5)
    claim = encode(Activate(code_of(capped.Till).fingerprint, {}, index))

    def changed(*arguments):
        for run in runs(*arguments):
            is_claim = run.kind is EntryKind.CHECK and run.first_index > index
            yield run.having(run.first_index, [claim] * len(run.commands)) if is_claim else run

    monkeypatch.setattr(LogArchive, "runs", changed)
    assert backup(world, "s1", index + 2)[0]["total"] == 1000

"""`raftctl snapshot --purge` on simulated clusters."""

import io
import json

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from tests.support.admin_stub import SimulatedServers, refusal
from tests.support.raftctl import A, B, OperatingTestCase, member
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped
from txraft.admin.cli.connection import Target, carry_out
from txraft.admin.cli.purge import purge
from txraft.admin.cli.screen import Screen
from txraft.admin.problems import BadRequest
from txraft.core.change import Change
from txraft.errors import SnapshotRefused
from txraft.node import RaftNode
from txraft.testing.world.cluster import Cluster

SECRET = b"ann@example.com"


@pytest.fixture(autouse=True)
def children_never_die(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


class Operator:
    """Has a cluster with a snapshot on each server, and entries after it."""

    def __init__(self, seed=0, passive=0):
        timing = {"heartbeat_rate": 400, "min_election_timeout": 800, "max_election_timeout": 1600}
        self.cluster = cluster = Cluster(seed, 3, passive=passive, log_keep_entries=1000, **timing)
        cluster.record.compares, cluster.record.skews = True, {}
        cluster.start()
        self.servers, self.leader = SimulatedServers(cluster), cluster.elect()
        self.leader_id = self.leader.settings.server_id
        self.followers = [each for each in cluster.founders if each != self.leader_id]
        self.wait(self.leader.propose_many([SECRET] * 5))
        cluster.run(1)
        for node in map(cluster.node, cluster.founders):
            self.wait(node.take_snapshot())
        self.wait(self.leader.propose(SECRET))

    def wait(self, deferred):
        return self.servers.result(deferred, 120)

    def begin(self, server=None, asked=None):
        self.out, self.err = io.StringIO(), io.StringIO()
        screen, target = Screen(self.out, self.err), Target((f"{asked or self.leader_id}:29998",))
        return carry_out(lambda *both: purge(*both, server), target, screen, self.servers, self.cluster.clock, 10.0)

    def purge(self, server=None, asked=None):
        return self.wait(self.begin(server, asked))

    def files(self, server_id):
        disk = self.cluster.servers[server_id].disk
        return {path: disk.read_file(path) for path in disk.file_names()}

    def is_purged(self, server_id):
        """The simulated machine keeps all commands, so its one snapshot has them."""
        files, log = self.files(server_id), self.cluster.node(server_id).raft.log
        in_memory = [each for run in log.runs(log.first_index, log.last_index + 1) for each in run.commands]
        having = [path.rpartition(".")[2] for path, data in files.items() if SECRET in data]
        return having == ["snapshot"] and SECRET not in in_memory

    def purged(self):
        return [node.settings.server_id for node in self.cluster.running() if self.is_purged(node.settings.server_id)]


def test_each_member_keeps_only_a_new_snapshot_and_the_leader_comes_last():
    operator = Operator()
    assert (operator.purged(), operator.purge(), operator.purged()) == ([], 0, ["s1", "s2", "s3"])
    said = [line.partition(". ")[0] for line in operator.out.getvalue().splitlines()]
    assert said == [f"{each}: purged" for each in [*operator.followers, operator.leader_id]]


def test_a_server_that_is_added_meanwhile_is_purged_too():
    operator = Operator(passive=1)
    purger, added = operator.leader.purger, Deferred()
    purger._lock.run(lambda: added)
    purging = operator.begin()
    while not purger._lock.waiting and not purging.called:
        operator.wait(deferLater(operator.cluster.clock, 0.1))
    operator.wait(operator.leader.change_membership(Change(("s4",))))
    assert not operator.is_purged("s4")
    added.callback(None)
    assert (operator.wait(purging), operator.purged()) == (0, ["s1", "s2", "s3", "s4"])


@pytest.mark.gate
def test_a_named_server_is_the_only_one():
    operator = Operator()
    assert (operator.purge(operator.followers[0]), operator.purged()) == (0, operator.followers[:1])


def test_with_admin_ports_that_are_closed_to_other_hosts_each_member_is_purged_from_its_own(monkeypatch):
    """That is the default of `http_bind_ip`."""
    monkeypatch.setattr(RaftNode, "advertise", lambda node, admin_address: None)
    operator = Operator()
    first, second = operator.followers
    assert (operator.purge(asked=first), operator.purged()) == (1, [first])
    assert f"{second}: NOT purged: its admin port is closed to this host" in operator.out.getvalue()
    assert [operator.purge(each, asked=each) for each in (second, operator.leader_id)] == [0, 0]
    assert operator.purged() == operator.cluster.ids


def test_a_member_without_a_leader_drops_nothing():
    """It may have missed the command that deletes the data."""
    operator = Operator()
    left, down = operator.followers
    for each in (down, operator.leader_id):
        operator.cluster.crash(each)
    operator.cluster.run(5)
    assert (operator.purge(asked=left), operator.purged()) == (1, [])
    assert f"{left}: NOT purged: this server can't reach a leader" in operator.out.getvalue()


def test_a_snapshot_from_before_is_written_again():
    """Release 0.4 may have written it."""
    operator = Operator()
    operator.wait(operator.leader.take_snapshot())
    before = operator.leader.status().snapshots
    operator.wait(operator.leader.purger.purge())
    after = operator.leader.status().snapshots
    assert (after.index, after.taking.taken) == (before.index, before.taking.taken + 1)


@pytest.mark.gate
def test_a_snapshot_that_is_being_taken_does_not_count():
    operator = Operator()
    operator.cluster.servers[operator.leader_id].snapshot_seconds = lambda: 1.0
    taking = operator.leader.take_snapshot()
    operator.wait(operator.leader.propose(SECRET))
    assert not taking.called
    assert (operator.purge(operator.leader_id), operator.purged()) == (0, [operator.leader_id])


def test_a_follower_that_lags_waits_for_the_writes_before_the_command():
    operator = Operator()
    slow = operator.followers[0]
    operator.cluster.servers[slow].disk_seconds = lambda: 0.5
    for _ in range(2):
        operator.wait(operator.leader.propose(SECRET))
    assert (operator.purge(slow), operator.purged()) == (0, [slow])


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(4))
def test_writes_that_arrive_meanwhile_survive_a_crash_of_all(seed):
    operator, acknowledged = Operator(seed), []
    cluster = operator.cluster

    async def write():
        while not purging.called:
            await operator.leader.propose(command := b"%d" % len(acknowledged))
            acknowledged.append(command)

    purging = Deferred()
    operator.begin().chainDeferred(purging)
    operator.wait(Deferred.fromCoroutine(write()))
    assert (operator.wait(purging), operator.purged()) == (0, cluster.ids)
    for server_id in cluster.ids:
        cluster.crash(server_id, "none")
    cluster.start()
    cluster.elect()
    cluster.run(3)
    assert len(acknowledged) > 3
    for server in cluster.servers.values():
        assert server.machine.commands == [SECRET] * 6 + acknowledged


def test_a_member_that_is_down_is_named_and_catches_up_later():
    operator = Operator()
    down = operator.followers[0]
    operator.cluster.crash(down)
    operator.wait(operator.leader.propose(b"later"))
    assert (operator.purge(), len(operator.purged())) == (1, 2)
    assert f"{down}: NOT purged: " in operator.out.getvalue()
    assert f"Deleted data may still be on {down}." in operator.err.getvalue()
    operator.cluster.start(down)
    assert operator.cluster.run_until(lambda: operator.cluster.servers[down].machine.commands[-1:] == [b"later"])


@pytest.mark.parametrize("is_meanwhile", [False, True])
def test_a_quarantined_member_drops_nothing(is_meanwhile):
    operator = Operator()
    cluster, odd = operator.cluster, operator.followers[0]
    before = {*operator.files(odd)} - {path for path in operator.files(odd) if path.endswith(".tmp")}
    if is_meanwhile:
        # Only the snapshot is slow, and not the digest.
        keeper, release = cluster.node(odd).snapshots, Deferred()
        take = keeper.take
        keeper.take = lambda *args: take(*args).addCallback(lambda taken: release.addCallback(lambda _: taken))
        purging = cluster.node(odd).purger.purge()
    cluster.record.skews[odd] = b"odd"
    assert odd in operator.wait(operator.leader.replicas.check()).quarantined
    assert cluster.run_until(lambda: cluster.node(odd).replicas.is_quarantined)
    if is_meanwhile:
        release.callback(None)
        assert isinstance(operator.wait(purging), SnapshotRefused)
    assert (operator.purge(), odd in operator.purged()) == (1, False)
    assert f"{odd}: NOT purged: this server is quarantined" in operator.out.getvalue()
    assert before <= {*operator.files(odd)}


def test_the_state_from_before_a_rebuild_stays_and_is_named():
    operator = Operator()
    cluster, odd = operator.cluster, operator.followers[0]
    cluster.record.skews[odd] = b"odd"
    operator.wait(operator.leader.replicas.check())
    index = operator.wait(operator.leader.replicas.rebuild(odd))
    assert cluster.run_until(lambda: not any(node.replicas.status().rebuilding for node in cluster.running()))
    cluster.run(2)
    assert operator.purge() == 1
    assert f"/before-rebuild-{index}; delete that when" in operator.out.getvalue()
    assert [path for path in operator.files(odd) if "before-rebuild" in path]


@pytest.mark.gate
def test_a_leader_keeps_its_files_while_a_server_needs_its_older_snapshot():
    operator = Operator()
    cluster, behind = operator.cluster, operator.followers[0]
    cluster.crash(behind)
    operator.wait(operator.leader.propose(b"x"))
    operator.wait(operator.leader.purger.purge())
    operator.wait(operator.leader.propose(b"y"))
    cluster.servers[behind].snapshot_seconds = lambda: 40.0
    cluster.start(behind)
    assert cluster.run_until(lambda: bool(operator.leader.status().snapshots.transfers))
    assert "sending an older snapshot" in str(operator.wait(operator.leader.purger.purge()))
    assert len(operator.leader._store.snapshots.kept()) == 2


@pytest.mark.gate
def test_an_unconfirmed_member_drops_nothing(monkeypatch):
    show_code(monkeypatch)
    world = World(has_copies=False)
    assert [world.sell(20), world.sell(5000)] == [20, 5020]
    world.run(1)
    world.kill(*world.ids)
    for name in world.ids:
        world.start(name, capped)
    world.run(5)
    disk, refusals = world.cluster.servers["s1"].disk, []
    before = disk.file_names()
    world.node("s1").purger.purge().addErrback(refusals.append)
    world.run(1)
    assert "nothing has confirmed it yet" in refusals[0].getErrorMessage()
    assert disk.file_names() == before


class OtherMembersTests(OperatingTestCase):
    def test_a_member_that_refuses_and_one_without_an_admin_port_are_named(self):
        found = [member("a:1", admin_address=A, is_leader=True), member("b:1", admin_address=B), member("c:1")]
        answers = {
            "/v1/members": {"leader_id": "a:1", "members": found, "membership_index": 1},
            "/v1/snapshot": {"last_index": 7, "bytes": 9, "seconds": 1.0, "stall_s": 0.0, "set_aside": []},
        }
        self.servers.handlers = {
            A: lambda path, body: (200, answers[path]),
            B: lambda path, body: refusal(BadRequest("purge: unknown field")),
        }
        self.assertEqual(self.end(lambda client, screen: purge(client, screen, None), is_json=True), 1)
        problems = {each["server_id"]: each["problem"] for each in json.loads(self.out.getvalue())["servers"]}
        wanted = {
            "b:1": "purge: unknown field",
            "c:1": "its admin port is closed to this host; purge it there, or set http_bind_ip",
        }
        self.assertEqual(problems, {"a:1": "", **wanted})

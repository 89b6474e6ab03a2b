"""Servers of a simulated cluster compare their states. A skew makes a server's digest differ, as a wrong state does."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.python.failure import Failure

from tests.support.seeds import seeds
from txraft.core.change import Change
from txraft.deploy.replicas.checks import DELAY_S
from txraft.deploy.replicas.digests import Digest
from txraft.errors import ChangeRefused, OutcomeUnknown, Quarantined, SnapshotRefused
from txraft.node.snapshots.taking import SnapshotTaker
from txraft.testing.checks.snapshot_truth import DIRECTORY
from txraft.testing.world.cluster import Cluster


@pytest.fixture(autouse=True)
def children_never_die(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


def started(size=3, seed=0, **settings):
    """Return a cluster whose states were found equal."""
    cluster = Cluster(seed, size, heartbeat_rate=400, min_election_timeout=800, max_election_timeout=1600, **settings)
    cluster.record.compares, cluster.record.skews = True, {}
    cluster.start()
    write(cluster)
    assert check(cluster).result == "equal"
    return cluster


def outcome(cluster, deferred):
    found = []
    deferred.addBoth(found.append)
    assert cluster.run_until(lambda: bool(found), 60)
    return found[0].value if isinstance(found[0], Failure) else found[0]


def write(cluster, count=1):
    results = outcome(cluster, cluster.elect().propose_many([b"x"] * count))
    assert len(results) == count


def check(cluster):
    return outcome(cluster, cluster.elect().replicas.check())


def shown(cluster, server_id=None):
    return (cluster.node(server_id) if server_id else cluster.elect()).status().comparison


def followers(cluster):
    return [server_id for server_id in cluster.ids if server_id != cluster.elect().settings.server_id]


def quarantine(cluster, server_id):
    cluster.record.skews[server_id] = server_id.encode()
    assert server_id in check(cluster).quarantined
    assert cluster.run_until(lambda: cluster.node(server_id).replicas.is_quarantined)
    return cluster.node(server_id)


def rebuild(cluster, server_id, **options):
    return outcome(cluster, cluster.elect().replicas.rebuild(server_id, **options))


def restart(cluster, *server_ids):
    for server_id in server_ids:
        cluster.crash(server_id)
    cluster.start(*server_ids)


def await_equal(cluster):
    def is_equal():
        return all(node.replicas.status().result == "equal" for node in cluster.running())

    for _ in range(120):
        cluster.run(0.5)
        if is_equal():
            break
    assert is_equal(), shown(cluster)
    assert not cluster.record.skews


def kept_files(cluster, server_id):
    return cluster.servers[server_id].disk.file_names(f"{DIRECTORY}/before-")


def test_a_difference_shows_within_five_seconds_of_a_write_on_all_servers():
    cluster = started()
    agreed_index, odd = shown(cluster).index, followers(cluster)[0]
    cluster.record.skews[odd] = b"odd"
    with capturedLogs() as events:
        write(cluster)
        cluster.run(5)
    sentence = f"The state of {odd} differs from the majority's in skew"
    for node in cluster.running():
        status = node.status()
        assert (status.comparison.quarantined, status.comparison.agreed_index) == ((odd,), agreed_index)
        assert status.waiting_for[0].startswith(sentence)
    errors = [formatEvent(event) for event in events if event["log_level"] is LogLevel.error]
    assert [error.startswith(sentence) for error in errors] == [True] * 3


def test_an_idle_cluster_writes_nothing_also_after_a_restart():
    cluster = started()
    cluster.run(1)
    log = cluster.elect().raft.log
    last_index = log.last_index
    restart(cluster, followers(cluster)[0])
    cluster.run(10 * DELAY_S)
    assert (log.last_index, shown(cluster).result) == (last_index, "equal")


@pytest.mark.gate
@pytest.mark.parametrize(("cost_s", "percent", "checks"), [(0, 2, 8), (0.125, 2, 3), (0.125, 4, 6), (0, 0, 0)])
def test_checks_are_paced_by_their_cost_on_the_slowest_server(cost_s, percent, checks):
    cluster = started(check_percent=percent)
    slow = followers(cluster)[0]
    digester = cluster.node(slow).replicas.digester
    digest = digester.digest
    digester.digest = lambda *how: digest(*how).addCallback(lambda found: Digest(found.parts, int(cost_s * 1000)))
    seen = {check(cluster).index}
    for _ in range(100):
        write(cluster)
        cluster.run(0.2)
        seen.add(shown(cluster).index)
    assert len(seen) - 1 == checks
    assert shown(cluster).result == ("equal" if percent else "not checked")


def test_a_member_that_is_down_is_never_shown_as_equal():
    cluster = started()
    agreed_index, down = shown(cluster).index, followers(cluster)[0]
    cluster.crash(down)
    status = check(cluster)
    assert (status.result, status.unchecked, status.agreed_index) == ("not checked", (down,), agreed_index)
    cluster.start(down)
    await_equal(cluster)


def test_a_server_that_has_missed_the_check_by_a_snapshot_asks_for_another():
    cluster = started()
    down = followers(cluster)[0]
    cluster.crash(down)
    check(cluster)
    outcome(cluster, cluster.elect().take_snapshot())
    cluster.start(down)
    await_equal(cluster)


def test_a_state_that_was_restored_at_a_start_is_compared_without_a_write():
    cluster = started()
    odd = followers(cluster)[0]
    cluster.run(1)
    outcome(cluster, cluster.node(odd).take_snapshot())
    cluster.record.skews[odd] = b"restore() has lost something"
    restart(cluster, odd)
    cluster.run(5)
    last_index = cluster.elect().raft.log.last_index
    cluster.run(5)
    assert (shown(cluster).quarantined, cluster.elect().raft.log.last_index) == ((odd,), last_index)


def test_a_server_that_replays_its_log_digests_only_at_the_last_check_and_corrects_its_report():
    cluster = started()
    for _ in range(3):
        check(cluster)
    odd, digests = followers(cluster)[0], []
    cluster.record.skews[odd] = b"the code has changed"
    restart(cluster, odd)
    digester = cluster.node(odd).replicas.digester
    digest = digester.digest
    digester.digest = lambda *how: digests.append(how) or digest(*how)
    cluster.run(2)
    assert (len(digests), shown(cluster).quarantined) == (1, (odd,))


def test_a_machine_without_a_digest_is_checked_only_on_request():
    cluster = Cluster()
    cluster.start()
    write(cluster)
    cluster.run(2 * DELAY_S)
    assert (shown(cluster).result, "IComparedMachine" in shown(cluster).why_unchecked) == ("not checked", True)
    assert check(cluster).result == "equal"


def test_a_digest_that_raises_is_no_difference():
    cluster = started()
    failing = followers(cluster)[0]
    cluster.servers[failing].witness.digest = lambda progress: {}["\ud800"]
    status = check(cluster)
    assert (status.result, status.unchecked) == ("not checked", (failing,))
    assert "KeyError" in status.why_unchecked


def test_a_quarantined_server_gives_no_results_but_counts_for_the_quorum():
    cluster = started()
    odd, other = followers(cluster)
    watch = cluster.node(odd).watches.wait(b"", lambda answer: False)
    node = quarantine(cluster, odd)
    for request in (watch, node.read(b""), node.propose(b"x"), node.open_session()):
        refusal = outcome(cluster, request)
        assert (type(refusal), refusal.leader_id) == (Quarantined, cluster.elect().settings.server_id)
    assert isinstance(outcome(cluster, node.snapshots.hold(0)), SnapshotRefused)
    cluster.crash(other)
    write(cluster)


def test_a_transfer_to_a_quarantined_server_is_refused():
    cluster = started()
    odd, other = followers(cluster)
    assert (quarantine(cluster, odd).may_read_machine, cluster.node(other).may_read_machine) == (False, True)
    refusal = outcome(cluster, cluster.elect().transfer_leadership(odd))
    assert (type(refusal), "it is quarantined" in str(refusal)) == (ChangeRefused, True)


def test_a_command_that_follows_the_verdict_in_the_log_gets_no_result():
    cluster = started()
    odd = followers(cluster)[0]
    cluster.record.skews[odd] = b"odd"
    leader, node = cluster.elect(), cluster.node(odd)
    leader.replicas.check()
    assert cluster.run_until(lambda: leader.replicas.status().quarantined == (odd,))
    assert not node.replicas.is_quarantined
    assert isinstance(outcome(cluster, node.propose(b"x")), OutcomeUnknown)


def test_a_quarantined_leader_transfers_the_leadership_to_a_server_that_agrees():
    cluster = started(5)
    leader_id, odd = cluster.elect().settings.server_id, followers(cluster)[0]
    quarantine(cluster, odd)
    cluster.run(1)
    term = cluster.elect().raft.term
    quarantine(cluster, leader_id)
    cluster.run(2)
    assert cluster.elect().settings.server_id not in (leader_id, odd)
    assert cluster.elect().raft.term == term + 1


def test_a_quarantined_leader_sends_no_snapshot():
    cluster = started(5)
    leader, behind = cluster.elect(), followers(cluster)[0]
    cluster.crash(behind)
    leader.raft.leader().reconfiguration.transfer = lambda server_id: None
    quarantine(cluster, leader.settings.server_id)
    outcome(cluster, leader.take_snapshot())
    cluster.start(behind)
    cluster.run(5)
    assert cluster.node(behind).status().snapshots.received == 0


@pytest.mark.parametrize("has_snapshots", [False, True])
def test_the_alarm_survives_a_restart_of_all_servers(has_snapshots):
    cluster = started()
    odd = followers(cluster)[0]
    quarantine(cluster, odd)
    for node in cluster.running() if has_snapshots else ():
        outcome(cluster, node.take_snapshot())
    restart(cluster, *cluster.ids)
    assert isinstance(outcome(cluster, cluster.node(odd).read(b"")), Quarantined)
    cluster.run(5)
    assert {node.status().comparison.quarantined for node in cluster.running()} == {(odd,)}


def test_a_rebuild_replaces_the_state_and_keeps_the_old_snapshots():
    cluster = started()
    odd = followers(cluster)[0]
    node = quarantine(cluster, odd)
    old = outcome(cluster, node.take_snapshot())
    write(cluster)
    index = rebuild(cluster, odd)
    assert cluster.run_until(lambda: node.replicas.quarantine.rebuild_index == index)
    assert isinstance(outcome(cluster, node.take_snapshot()), SnapshotRefused)
    for _ in range(20):
        write(cluster)
        cluster.run(0.1)
    await_equal(cluster)
    assert outcome(cluster, node.read(b"")) == 22
    files = kept_files(cluster, odd)
    assert len(files) == 2
    assert f"before-rebuild-{index}/{old.meta.last_index:020d}" in files[0]
    cluster.check_replay()


@pytest.mark.gate
def test_nothing_is_applied_while_the_old_state_is_saved_without_a_fork(monkeypatch):
    cluster, takers = started(), []
    odd = followers(cluster)[0]

    def streaming_taker(state, store, describe, clock, forker, settings):
        """As for a typed machine, which has no image."""
        takers.append(SnapshotTaker(state, store, describe, clock, None, settings))
        takers[-1]._image, takers[-1]._stream = None, SimpleNamespace(chunks=state.machine.image)
        return takers[-1]

    monkeypatch.setattr("txraft.deploy.replicas.rebuilding.SnapshotTaker", streaming_taker)
    raft, leader = quarantine(cluster, odd).raft, cluster.elect()
    rebuild(cluster, odd)
    indexes = set()
    while not takers or takers[0].holds_state:
        assert leader.raft.log.last_index < 10_000, "the rebuild doesn't go on"
        leader.propose(b"x")
        cluster.run(0.0005)
        if takers and takers[0].holds_state:
            indexes.add((raft.applied_index, raft.commit_index))
    applied, committed = map(set, zip(*indexes, strict=True))
    assert (len(applied), len(committed) > 1) == (1, True)
    await_equal(cluster)


def test_an_empty_server_says_why_it_is_not_checked():
    cluster = Cluster()
    cluster.record.compares = True
    cluster.start(cluster.ids[0])
    assert shown(cluster, cluster.ids[0]).why_unchecked == "this server belongs to no cluster yet"


def test_a_server_that_is_down_is_rebuilt_when_it_returns():
    cluster = started()
    odd = followers(cluster)[0]
    quarantine(cluster, odd)
    cluster.crash(odd)
    rebuild(cluster, odd)
    restart(cluster, cluster.elect().settings.server_id)
    cluster.run(5)
    cluster.start(odd)
    await_equal(cluster)
    assert kept_files(cluster, odd)


def test_a_server_that_differs_keeps_its_state_before_it_catches_up_by_a_snapshot():
    cluster = started()
    odd = followers(cluster)[0]
    quarantine(cluster, odd)
    cluster.network.partition([odd], [other for other in cluster.ids if other != odd])
    rebuild(cluster, odd)
    outcome(cluster, cluster.elect().take_snapshot())
    cluster.run(1)
    cluster.network.heal()
    await_equal(cluster)
    assert kept_files(cluster, odd)


def test_a_leader_that_no_majority_has_confirmed_rebuilds_nobody():
    cluster = started(5)
    odd, leader_id = followers(cluster)[0], cluster.elect().settings.server_id
    cluster.servers[leader_id].witness.digest_method = "another"
    quarantine(cluster, odd)
    rebuild(cluster, odd)
    assert cluster.run_until(lambda: not cluster.record.skews, 20)
    assert cluster.node(leader_id).status().snapshots.taking.taken == 0
    assert cluster.elect().settings.server_id != leader_id


@pytest.mark.gate
@pytest.mark.parametrize("size", [2, 3, 5])
def test_without_a_majority_all_serve_until_the_operator_names_the_state_to_keep(size):
    cluster = started(size)
    kept = followers(cluster)[0]
    cluster.record.skews |= {server_id: server_id.encode() for server_id in cluster.ids if server_id != kept}
    status = check(cluster)
    assert (status.differing, status.quarantined) == (tuple(cluster.ids), ())
    assert [outcome(cluster, node.read(b"")) for node in cluster.running()] == [1] * size
    assert "--keep" in str(rebuild(cluster, kept))
    rebuild(cluster, kept, keep=True)
    await_equal(cluster)
    assert [server_id for server_id in cluster.ids if not kept_files(cluster, server_id)] == [kept]


def test_mistakes_of_the_operator_change_nothing():
    cluster = started()
    odd, good = followers(cluster)
    assert "no state is known to differ" in str(rebuild(cluster, odd))
    quarantine(cluster, odd)
    assert "s9 is not a member" in str(rebuild(cluster, "s9"))
    assert f"the difference was found on {odd}" in str(rebuild(cluster, good))
    assert "--force" in str(rebuild(cluster, odd, keep=True))
    cluster.crash(good)
    cluster.run(2)
    assert f"{good} is down" in str(rebuild(cluster, good, keep=True))
    assert shown(cluster).rebuilding == ()


def test_removing_the_server_that_differs_ends_the_alarm():
    cluster = started()
    odd = followers(cluster)[0]
    quarantine(cluster, odd)
    outcome(cluster, cluster.elect().change_membership(Change((), (), (odd,))))
    assert (shown(cluster).result, shown(cluster).differing) == ("equal", ())


def quarantined_and_added_again(restarts=False):
    """Return a cluster and a server that was quarantined, removed, omitted from a check, and added with its data."""
    cluster = started(check_percent=0)
    odd = followers(cluster)[0]
    quarantine(cluster, odd)
    outcome(cluster, cluster.elect().change_membership(Change((), (), (odd,))))
    assert check(cluster).result == "equal"
    outcome(cluster, cluster.elect().change_membership(Change((odd,), (), ())))
    if restarts:
        restart(cluster, odd)
    write(cluster)
    assert cluster.run_until(lambda: cluster.node(odd).status().applied_index == cluster.elect().status().last_index)
    return cluster, odd


@pytest.mark.parametrize("restarts", [False, True])
def test_a_quarantined_server_that_is_removed_and_added_again_stays_quarantined(restarts):
    cluster, odd = quarantined_and_added_again(restarts)
    assert isinstance(outcome(cluster, cluster.node(odd).read(b"")), Quarantined)
    assert any("when that server was removed" in each for each in cluster.node(odd).status().waiting_for)


def test_a_server_that_was_removed_while_no_majority_agreed_is_quarantined_when_added_again():
    cluster = started(check_percent=0)
    odd, other = followers(cluster)
    cluster.record.skews |= {odd: b"odd", other: b"other"}
    assert check(cluster).quarantined == ()
    outcome(cluster, cluster.elect().change_membership(Change((), (), (odd,))))
    check(cluster)
    outcome(cluster, cluster.elect().change_membership(Change((odd,), (), ())))
    assert cluster.run_until(lambda: cluster.node(odd).replicas.is_quarantined)
    check(cluster)
    rebuild(cluster, odd, keep=True)
    assert cluster.run_until(lambda: not cluster.node(odd).replicas.is_quarantined)


def test_a_leader_that_was_added_again_in_quarantine_does_not_send_clients_to_itself():
    cluster = started(check_percent=0)
    first, odd = cluster.elect().settings.server_id, followers(cluster)
    cluster.record.skews |= {name: name.encode() for name in odd}
    check(cluster)
    for name in odd:
        outcome(cluster, cluster.elect().change_membership(Change((), (), (name,))))
        check(cluster)
        outcome(cluster, cluster.elect().change_membership(Change((name,), (), ())))
        assert cluster.run_until(lambda name=name: cluster.node(name).replicas.is_quarantined)
    cluster.crash(first)
    assert cluster.run_until(lambda: any(node.raft.leader_id == node.raft.server_id for node in cluster.running()))
    [leader] = (node for node in cluster.running() if node.raft.leader_id == node.raft.server_id)
    refusal = outcome(cluster, leader.read(b""))
    assert isinstance(refusal, Quarantined) and refusal.leader_id is None


def test_a_server_that_was_added_again_in_quarantine_can_be_rebuilt():
    cluster, odd = quarantined_and_added_again()
    assert check(cluster).quarantined == (odd,)
    rebuild(cluster, odd)
    assert cluster.run_until(lambda: not cluster.node(odd).replicas.is_quarantined, 60)
    assert check(cluster).result == "equal"


def test_a_server_that_was_added_again_in_quarantine_serves_once_its_state_is_equal():
    cluster, odd = quarantined_and_added_again()
    del cluster.record.skews[odd]
    assert check(cluster).result == "equal"
    assert cluster.run_until(lambda: not cluster.node(odd).replicas.is_quarantined)


@pytest.mark.gate
@pytest.mark.parametrize("seed", seeds(1, 30))
def test_a_rebuild_ends_although_servers_crash(seed):
    rng = random.Random(seed)
    cluster = started(rng.choice([3, 5]), seed, snapshot_log_bytes=rng.choice([500, 1 << 20]), snapshot_ratio=1)
    chosen, keep = rng.choice(cluster.ids), rng.random() < 0.5
    odd = [server_id for server_id in cluster.ids if (server_id != chosen) is keep]
    cluster.record.skews |= {server_id: server_id.encode() for server_id in odd}
    check(cluster)
    cluster.run(3)
    assert isinstance(rebuild(cluster, chosen, keep=keep), int)
    for _ in range(12):
        rng.choice(cluster.running()).propose_many([b"x"] * 10).addErrback(lambda _: None)
        cluster.run(rng.choice([0.003, 0.05, 0.2, 1.5]))
        if rng.random() < 0.5:
            restart(cluster, rng.choice(cluster.ids))
    await_equal(cluster)
    cluster.check_replay()


def test_a_check_on_request_has_a_result_although_commands_follow_it():
    cluster = started(check_percent=0)
    write(cluster)
    cluster.run(1)
    checked = cluster.elect().replicas.check()
    write(cluster)
    assert outcome(cluster, checked).result == "equal"
    cluster.run(1)
    assert shown(cluster).why_unchecked == "the state has changed since the last check"

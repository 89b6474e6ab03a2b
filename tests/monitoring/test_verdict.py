"""The verdict, readiness, the log and the history, on each server of simulated clusters."""

from __future__ import annotations

import re

import pytest

from tests.support.watched import Watched, verdicts_in
from txraft.core.change import Change
from txraft.core.errors import TwoHistories
from txraft.monitoring import reports
from txraft.monitoring.monitor import LOOK_S
from txraft.monitoring.reports import ServerReport
from txraft.monitoring.verdict import rough
from txraft.node.diagnosis.status import Inspector
from txraft.node.reason import Reason
from txraft.testing.world.network import NetworkFaults

pytestmark = pytest.mark.gate


def codes(verdict):
    return [problem.code for problem in verdict.problems]


@pytest.mark.parametrize(
    ("size", "summary"),
    [
        (1, "Healthy: the only voter is up. The cluster can't survive a failure; that requires three voters."),
        (3, "Healthy: all 3 voters are up. The cluster survives 1 more failure."),
        (5, "Healthy: all 5 voters are up. The cluster survives 2 more failures."),
    ],
)
def test_a_healthy_cluster_says_how_many_failures_it_survives(size, summary):
    cluster = Watched(size=size)
    assert cluster.agreed().summary == summary
    assert [cluster.why_not_ready(server_id) for server_id in cluster.ids] == [""] * size


def test_a_dead_server_and_a_lost_majority_have_different_verdicts_and_one_line_each_in_the_log(logged):
    cluster = Watched()
    first, second = cluster.followers
    del logged[:]
    cluster.crash(first)
    cluster.network.partition([first], [second, cluster.leader_id])
    cluster.run(3.5)
    assert cluster.agreed().summary == (
        f"Degraded: 1 of 3 voters is down ({first}, cut, for 3 s). One more failure stops the cluster."
    )
    assert f"raftctl replace {first} NEW" in cluster.agreed().problems[0].advice
    assert [level for level, _ in verdicts_in(logged)] == ["warn", "warn"], "one line on each server"
    assert cluster.why_not_ready(second) == ""

    del logged[:]
    cluster.crash(second)
    cluster.network.partition([first], [second], [cluster.leader_id])
    cluster.run(3)
    verdict = cluster.agreed()
    assert (verdict.state, verdict.failures_survived, codes(verdict)) == ("unavailable", -1, ["no_majority"])
    [(level, text)] = verdicts_in(logged)
    assert level == "error" and text.endswith("The cluster has no majority and takes no writes.")
    assert cluster.why_not_ready(cluster.leader_id).startswith("2 of 3 voters are down")

    cluster.network.heal()
    cluster.start(first, second)
    cluster.run(5)
    assert ("warn", cluster.agreed().summary) in verdicts_in(logged) and cluster.agreed().state == "healthy"


@pytest.mark.full
@pytest.mark.parametrize(("away_s", "levels"), [(50, ["info"] * 2), (65, ["info"] * 2 + ["warn"] * 2)])
def test_a_clean_stop_gives_a_warning_only_if_the_server_stays_away(logged, away_s, levels):
    cluster = Watched()
    away = cluster.followers[0]
    del logged[:]
    cluster.monitors[away].stopService()
    cluster.run(0.1)
    cluster.crash(away)
    cluster.run(away_s)
    assert [level for level, _ in verdicts_in(logged)] == levels
    del logged[:]
    cluster.start(away)
    cluster.run(5)
    assert verdicts_in(logged).count(("warn", cluster.agreed().summary)) == levels.count("warn")


def test_the_peers_of_a_server_that_stops_by_itself_say_why():
    cluster = Watched()
    failed = cluster.followers[0]
    cluster.node(failed).fail_with(TwoHistories("entry 7 has other contents"))
    cluster.run(1)
    [problem] = cluster.verdict(cluster.followers[1]).problems
    assert f"({failed}, stopped by itself" in problem.sentence
    assert problem.advice.startswith(f"{failed}: ") and "entry 7 has other contents" in problem.advice
    assert "Start it again" not in problem.advice


def test_the_error_of_a_server_is_forgotten_when_it_is_back():
    cluster = Watched()
    failed = cluster.followers[0]
    cluster.node(failed).fail_with(RuntimeError("once"))
    cluster.run(1)
    assert "once" in cluster.verdict(cluster.leader_id).problems[0].advice
    cluster.crash(failed)
    cluster.start(failed)
    cluster.run(2)
    cluster.crash(failed)
    cluster.run(1)
    assert cluster.agreed().problems[0].advice.startswith("Start it again")


def test_a_leader_that_was_slow_is_named():
    cluster = Watched()
    cluster.servers[cluster.leader_id].disk_seconds = lambda: 0.4
    while cluster.elect().settings.server_id == cluster.leader_id:
        assert cluster.clock.now < 30
        cluster.write()
    cluster.run(1)
    problems = cluster.verdict(cluster.followers[0]).problems
    assert ("slow_leader", (cluster.leader_id,)) in [(each.code, each.server_ids) for each in problems]


def hang_disk(cluster, server_id):
    cluster.servers[server_id].disk_seconds = lambda: 1e9
    cluster.node(cluster.leader_id).propose(b"x").addErrback(lambda failure: None)


@pytest.mark.parametrize("who", ["leader", "follower", "follower in an election", "both followers"])
def test_a_disk_that_hangs_is_named_first_and_no_restart_is_advised(logged, who):
    cluster = Watched(size=5 if who == "follower in an election" else 3)
    hanging = {"leader": [cluster.leader_id], "both followers": cluster.followers}.get(who, cluster.followers[:1])
    del logged[:]
    for server_id in hanging:
        hang_disk(cluster, server_id)
    if who == "follower in an election":
        cluster.node(cluster.leader_id).transfer_leadership(cluster.followers[1])
    cluster.run(4)
    for server_id in cluster.ids:
        first, *others = cluster.verdict(server_id).problems
        assert "disk" in first.sentence and "disk" in first.advice and first.server_ids[0] in hanging
        assert not any("network" in each.advice for each in (first, *others))
    assert not any("no answer to the leader" in text for _, text in verdicts_in(logged))
    assert all(cluster.why_not_ready(server_id) for server_id in hanging)


def test_a_disk_is_blamed_as_soon_as_the_leader_misses_its_server():
    cluster = Watched(size=5)
    hanging, heir, *_ = cluster.followers
    hang_disk(cluster, hanging)
    cluster.node(cluster.leader_id).transfer_leadership(heir)
    assert cluster.run_until(lambda: codes(cluster.verdict(heir)) == ["voters_down"])
    cluster.run(2 * LOOK_S)
    assert f"({hanging}, its disk hangs" in cluster.verdict(heir).summary


def test_a_server_that_dies_of_its_disk_must_be_started_again():
    cluster = Watched()
    hang_disk(cluster, cluster.leader_id)
    cluster.run(4)
    cluster.crash(cluster.leader_id)
    cluster.run(4)
    assert cluster.agreed().problems[0].advice.startswith("Start it again")


def test_a_duration_has_one_unit():
    assert [rough(seconds) for seconds in (119, 360, 7200, 200_000)] == ["119 s", "6 min", "2 h", "2 d"]


def test_the_verdict_is_never_healthy_between_the_end_of_a_leader_and_its_return():
    cluster = Watched()
    cluster.crash(cluster.leader_id)
    cluster.network.partition([cluster.leader_id], cluster.followers)
    watcher = cluster.followers[0]
    assert cluster.run_until(lambda: cluster.node(watcher).raft.leader_id != cluster.leader_id)
    for _ in range(200):
        assert cluster.verdict(watcher).state != "healthy"
        cluster.run(0.01)


def test_a_server_that_only_misses_the_leader_knows_from_its_peer_that_the_cluster_works():
    cluster = Watched()
    victim = cluster.followers[0]
    cluster.network.cut(cluster.leader_id, victim)
    cluster.network.cut(victim, cluster.leader_id)
    cluster.run(3)
    verdict = cluster.verdict(victim)
    assert (verdict.state, verdict.failures_survived) == ("degraded", 0)
    assert {problem.server_ids for problem in verdict.problems} == {(victim,)}
    assert cluster.why_not_ready(victim).startswith(f"1 of 3 voters is down ({victim}, no answer to the leader")


@pytest.mark.parametrize("size", [3, 4])
def test_removing_a_dead_voter_is_suggested_if_the_number_of_voters_is_even(size):
    cluster = Watched(size=size)
    dead = cluster.followers[0]
    cluster.crash(dead)
    cluster.run(3.5)
    assert (f"`raftctl remove {dead}`" in cluster.verdict(cluster.leader_id).problems[0].advice) is (size == 4)


def test_a_broken_link_between_followers_is_a_problem_but_no_failure():
    cluster = Watched()
    cluster.network.cut(*cluster.followers)
    cluster.run(7)
    verdict = cluster.verdict(cluster.leader_id)
    assert (verdict.state, verdict.failures_survived, {*codes(verdict)}) == ("degraded", 1, {"link_down"})
    assert "certificates" in verdict.problems[0].advice


def test_the_full_disk_of_a_follower_shows_on_all_servers_and_counts_as_a_failure():
    cluster = Watched()
    full, other = cluster.followers
    cluster.servers[full].disk.fill()
    while not cluster.node(full).status().storage.full:
        cluster.write(count=50)
    cluster.run(1)
    verdict = cluster.agreed()
    assert verdict.summary.startswith(f"Degraded: On {full}: The disk accepts no more data")
    assert verdict.failures_survived == 0 and "Free some space on this disk" in verdict.summary
    assert cluster.why_not_ready(full) and not cluster.why_not_ready(other)
    assert {each.server_id: each.state for each in cluster.operations[other].health.look().servers}[full] == "out"


@pytest.mark.parametrize(
    ("reason", "state", "survived"),
    [
        (Reason("mine", "Something is odd."), "degraded", 1),
        (Reason("mine", "Something is odd.", is_out=True), "unavailable", 0),
        # It gives clients no results, but it replicates.
        (Reason("diverged", "Something is odd.", is_out=True), "degraded", 1),
    ],
)
def test_a_check_on_the_leader_enters_the_verdict_of_all(reason, state, survived):
    cluster = Watched()
    cluster.node(cluster.leader_id).checks.append(lambda: [reason])
    cluster.run(0.5)
    verdict = cluster.agreed()
    assert (verdict.state, verdict.failures_survived) == (state, survived)
    assert verdict.problems[0].sentence == f"On {cluster.leader_id}: Something is odd."
    assert bool(cluster.why_not_ready(cluster.leader_id)) is reason.is_out


def test_what_all_servers_say_comes_once():
    cluster = Watched()
    for node in cluster.running():
        node.checks.append(lambda: [Reason("mine", "The state is large.")])
    cluster.run(0.5)
    assert [problem.sentence for problem in cluster.agreed().problems] == ["The state is large."]


@pytest.mark.parametrize(("share", "state"), [(0.25, "healthy"), (0.75, "degraded")])
def test_a_wait_counts_if_it_takes_most_of_the_time(share, state):
    cluster = Watched(size=1)
    waits = [Reason("slow_disk", "Slow.", grace_s=5)]
    cluster.node("s1").checks.append(lambda: waits if cluster.clock.now % 1 < share else [])
    cluster.run(4)
    assert cluster.agreed().state == "healthy"
    cluster.run(20)
    assert cluster.agreed().state == state
    waits.clear()
    cluster.run(6)
    assert cluster.agreed().state == "healthy"


def codes_under_writes(cluster, seconds):
    """Return the codes in the leader's verdicts during this time, in which some entry is always uncommitted."""
    found = set()
    cluster.network.faults = NetworkFaults(min_delay_s=0.06, max_delay_s=0.06)
    for _ in range(round(10 * seconds)):
        cluster.node(cluster.leader_id).propose(b"x")
        cluster.run(0.1)
        found |= {*codes(cluster.verdict(cluster.leader_id))}
    return found


def test_the_wait_for_a_voter_that_was_down_is_not_reported_after_its_return():
    cluster = Watched()
    away = cluster.followers[0]
    cluster.crash(away)
    assert codes_under_writes(cluster, 8) == {"voters_down"}
    cluster.start(away)
    assert "uncommitted" not in codes_under_writes(cluster, 3)
    assert cluster.agreed().state == "healthy"


def test_a_voter_that_answers_but_stores_entries_slowly_is_reported():
    cluster = Watched()
    cluster.servers[cluster.followers[0]].disk_seconds = lambda: 0.9
    assert "uncommitted" in codes_under_writes(cluster, 8)


def test_a_check_that_raises_is_logged_once_and_the_reports_go_on(logged):
    cluster = Watched()
    checks = cluster.node(cluster.followers[0]).checks
    checks.append(lambda: 1 / 0)
    cluster.run(2)
    assert len([event for event in logged if "log_failure" in event]) == 1
    checks[-1] = lambda: [Reason("mine", "Again.")]
    cluster.run(1)
    assert codes(cluster.agreed()) == ["mine"]


def test_a_restarted_server_is_ready_only_when_it_has_caught_up():
    cluster = Watched()
    late = cluster.followers[0]
    cluster.crash(late)
    cluster.write(count=100)
    goal = cluster.node(cluster.leader_id).raft.commit_index
    cluster.run(2)
    cluster.servers[late].disk_seconds = lambda: 0.9
    cluster.start(late)
    assert cluster.run_until(lambda: not cluster.why_not_ready(late))
    assert cluster.node(late).raft.applied_index >= goal


def test_a_server_outside_of_the_cluster_is_unavailable_but_logs_no_error(logged):
    cluster = Watched(size=1, passive=1)
    cluster.run(5)
    verdict = cluster.verdict("s2")
    assert (verdict.state, verdict.failures_survived, codes(verdict)) == ("unavailable", None, ["not_a_member"])
    assert [level for level, _ in verdicts_in(logged)] == ["info", "info"]
    cluster.run(60)
    assert [level for level, _ in verdicts_in(logged)] == ["info", "info", "warn"]


def with_learner():
    cluster = Watched(passive=1)
    cluster.node(cluster.leader_id).change_membership(Change(learners=("s4",)))
    cluster.run(2)
    return cluster


def test_a_learner_whose_responses_do_not_reach_the_leader_is_a_problem():
    cluster = with_learner()
    cluster.network.cut("s4", cluster.leader_id)
    cluster.run(5)
    summary = cluster.verdict(cluster.leader_id).summary
    assert summary.startswith("Degraded: The learner s4 is down (no answer to the leader).")
    cluster.network.heal()
    cluster.run(2)
    assert "learner_down" not in codes(cluster.verdict(cluster.leader_id))


def test_a_learner_with_a_hanging_disk_is_not_reported_as_down():
    cluster = with_learner()
    hang_disk(cluster, "s4")
    # The learner must store the new term before it answers.
    cluster.node(cluster.leader_id).transfer_leadership(cluster.followers[0])
    cluster.run(4)
    assert codes(cluster.verdict(cluster.followers[0])) == ["slow_disk"]


def test_a_dead_learner_is_a_problem_but_no_failure():
    cluster = with_learner()
    cluster.crash("s4")
    cluster.network.partition(["s4"], cluster.ids[:3])
    cluster.run(3)
    assert (codes(cluster.agreed()), cluster.agreed().failures_survived) == (["learner_down"], 1)


@pytest.mark.full
def test_leaders_that_change_again_and_again_are_a_problem_for_a_minute():
    cluster = Watched()
    for _ in range(5):
        leader = cluster.elect()
        leader.transfer_leadership(next(each for each in cluster.ids if each != leader.settings.server_id))
        cluster.run(1)
    assert codes(cluster.agreed()) == ["leader_changes"]
    cluster.run(60)
    assert cluster.agreed().state == "healthy"


def call_in_loops(cluster, clients, command_s):
    """Let each client send its next command when it has an answer. Return a list that gets the answers."""
    answers = []

    def call():
        cluster.node(cluster.leader_id).propose(b"x").addCallback(answers.append).addCallback(lambda _: call())

    for server in cluster.servers.values():
        server.apply_seconds = command_s
    for number in range(clients):
        cluster.clock.callLater(number * command_s, call)
    return answers


@pytest.mark.parametrize(("clients", "expected"), [(8, set()), (100, {"slow_machine"})])
def test_a_machine_that_is_always_busy_is_behind_only_if_its_entries_wait_long(clients, expected):
    cluster = Watched()
    answers = call_in_loops(cluster, clients, 0.02)
    cluster.run(10)
    assert 400 < len(answers) <= 500
    assert {*codes(cluster.verdict(cluster.leader_id))} == expected


@pytest.mark.full
def test_a_follower_reports_its_whole_lag_for_as_long_as_it_lasts_and_stays_ready():
    cluster = Watched()
    slow = cluster.followers[0]
    call_in_loops(cluster, 1, 0.02)
    cluster.servers[slow].apply_seconds = 0.06
    cluster.run(15)
    lags_s = []
    for _ in range(30):
        cluster.run(1)
        assert cluster.why_not_ready(slow) == ""
        sentences = " ".join(problem.sentence for problem in cluster.verdict(slow).problems)
        lags_s += map(int, re.findall(r"is (\d+) s behind the leader", sentences))
    assert len(lags_s) == 30 and lags_s[-1] > lags_s[0] + 10
    cluster.servers[slow].apply_seconds = 0
    assert cluster.run_until(lambda: "lagging" not in codes(cluster.verdict(slow)), 5)


def test_a_follower_has_the_load_and_the_events_of_the_whole_cluster():
    cluster = Watched(passive=1)
    watcher, other = cluster.followers[:2]
    for _ in range(30):
        cluster.write(other, count=10)
        cluster.run(0.1)
    busy = cluster.operations[watcher].history.samples[-1]
    assert 80 < busy.writes_per_s <= 100 and 0 < busy.latency_s < 0.1
    cluster.node(other).take_snapshot()
    cluster.node(cluster.leader_id).change_membership(Change(learners=("s4",)))
    cluster.run(3)
    events = [event.sentence.partition(", up to")[0] for event in cluster.operations[watcher].history.events]
    assert {f"{other} has a new snapshot", "s4 is now a learner.", f"{cluster.leader_id} is the leader of term 2."} <= {
        *events
    }


@pytest.mark.parametrize(
    "payload", [b"", b"[]", b"\xff", b'{"term": "x"}', b'{"findings": [{}]}', b'{"x":' + b"[" * 99_999]
)
def test_a_report_that_cannot_be_read_is_ignored(payload):
    assert reports.decode(payload) is None


def test_a_report_may_have_fields_of_a_later_release_and_any_text():
    assert reports.decode(b'{"term": 3, "later": [1]}') == ServerReport(term=3)
    report = ServerReport(findings=(Reason("disk_full", "/data/\udcff" + "x" * 10**6, grace_s=5),))
    assert reports.decode(reports.encode(report)) == report


def test_a_healthy_server_builds_one_status_a_second_and_notices_a_lost_link_sooner(monkeypatch):
    cluster = Watched()
    inspector, looks = cluster.node(cluster.leader_id).inspector, []
    inspect = Inspector.inspect
    monkeypatch.setattr(Inspector, "inspect", lambda self: looks.append(self is inspector) or inspect(self))
    cluster.run(4)
    assert sum(looks) == 4
    assert cluster.run_until(lambda: sum(looks) == 5, 1)
    cluster.network.partition(cluster.followers[:1], [cluster.leader_id, cluster.followers[1]])
    cluster.run(0.3)
    assert sum(looks) == 6

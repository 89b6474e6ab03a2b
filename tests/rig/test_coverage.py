"""Coverage of simulated runs: the tables are complete, and each counter counts the right events."""

from __future__ import annotations

import pathlib
import re
from collections.abc import Callable

import pytest

from tests.rig.coverage import EVERYTHING, missing
from tests.rig.coverage.catalogue import SITUATIONS
from tests.rig.coverage.cells import CELLS, IMPOSSIBLE, OUTCOMES, ROLES
from tests.rig.coverage.watch import Coverage
from tests.testing.not_simulated import IN_PART, OUTSIDE
from txraft.core.change import CatchUp, Change, Reconfiguration
from txraft.core.errors import InvariantBroken
from txraft.core.follower import Follower
from txraft.core.log import EntryKind, LogSlice
from txraft.core.membership import Membership
from txraft.core.messages import AppendEntries, PreVote, Refusal, RefusalReason, RequestVote, TimeoutNow
from txraft.core.raft import NON_MEMBER_TIMEOUTS, Raft
from txraft.core.role import Role
from txraft.errors import OutcomeUnknown
from txraft.testing.simulation import Options, Simulation
from txraft.testing.world.cluster import Cluster

ROOT = pathlib.Path(__file__).parents[2]


class Watched:
    """A cluster with a leader and with coverage."""

    def __init__(self, size: int = 3) -> None:
        self.cluster = Cluster(seed=1, size=size)
        self.coverage = Coverage(self.cluster)
        self.cluster.start()
        self.leader = self.cluster.elect()
        self.leader_id = self.leader.settings.server_id
        self.others = [server_id for server_id in self.cluster.ids if server_id != self.leader_id]

    def reached(self) -> dict[str, int]:
        return self.coverage.reached({}, {})

    def rows_reached_by(self, do: Callable[[], None]) -> set[str]:
        """Return the names that were reached since the last call."""
        before = self.reached()
        do()
        return {name for name in self.reached() if name in SITUATIONS and name not in before}


def test_every_row_of_the_catalogue_has_a_situation_or_a_reason():
    rows = re.findall(r"^\| ([A-Z]\d\d) \|", (ROOT / "tests" / "pitfalls.md").read_text(), re.MULTILINE)
    assert sorted([*SITUATIONS, *OUTSIDE]) == sorted(rows)


def test_files_named_in_the_catalogue_exist():
    assert set(IN_PART) <= set(SITUATIONS)
    named = re.findall(r"(?:tests|benchmarks)/[\w/]+\.py", " ".join(IN_PART.values()))
    assert len(named) >= len(IN_PART)
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_only_listed_outcomes_are_left_out_of_the_table():
    for (role, message), reasons in IMPOSSIBLE.items():
        names = [outcome for outcomes in reasons.values() for outcome in outcomes]
        assert role in ROLES
        assert set(names) < set(OUTCOMES[message])
        assert len(set(names)) == len(names), (role, message)
    left_out = sum(len(names) for reasons in IMPOSSIBLE.values() for names in reasons.values())
    assert len(CELLS) == len(ROLES) * sum(map(len, OUTCOMES.values())) - left_out


def test_counters_at_zero_are_missing():
    everything = dict.fromkeys(EVERYTHING, 1)
    assert missing(everything) == []
    assert missing(everything | {"E01": 0}) == ["E01"]
    assert missing({}) == list(EVERYTHING)


def test_an_election_without_faults_reaches_only_expected_cells():
    watched = Watched()
    reached = watched.reached()
    assert reached["candidate RequestVoteResponse: won"] == watched.cluster.leader_count == 1
    assert reached["pre-candidate PreVoteResponse: won"] == 1
    assert reached["follower RequestVote: term raised"] == reached["follower RequestVote: granted"] == 2
    assert reached["candidate RequestVoteResponse: counted"] == 1
    assert {name for name in reached if name in SITUATIONS} <= {"R12", "R16"}


def test_a_deposed_leader_must_be_told():
    """E13"""
    watched = Watched()
    raft = watched.cluster.node(watched.others[0]).raft
    old = AppendEntries(0, 0, 0, 0, 0, LogSlice(1))
    raft.step(watched.leader_id, old)
    assert watched.reached()["follower AppendEntries: outdated"] == 1
    raft._reject_old_term = lambda sender, message: True
    with pytest.raises(InvariantBroken, match="outdated, and not told"):
        raft.step(watched.leader_id, old)


def test_a_message_counts_for_the_role_that_handles_it():
    """A deposed leader first becomes a follower, and then replaces entries. Each step counts for its role."""
    watched = Watched()
    cluster = watched.cluster

    def depose() -> None:
        cluster.network.partition([watched.leader_id], watched.others)
        watched.leader.propose(b"lost").addErrback(lambda failure: failure.trap(OutcomeUnknown))
        cluster.pause(watched.leader_id)
        assert cluster.run_until(lambda: cluster.leader() is not watched.leader and has_committed(cluster))
        cluster.resume(watched.leader_id)
        cluster.network.heal()
        cluster.run(1)

    rows = watched.rows_reached_by(depose)
    reached = watched.reached()
    assert reached["follower AppendEntries: replaced"] == 1
    assert sum(count for name, count in reached.items() if re.match("leader .*: term raised", name)) == 1
    assert {"R09", "C09", "E03", "T02"} <= rows


def has_committed(cluster: Cluster) -> bool:
    leader = cluster.leader()
    assert leader is not None and leader.raft is not None
    return leader.raft.log.term(leader.raft.commit_index) == leader.raft.term


def test_a_write_interrupted_by_a_crash_counts():
    """R13 needs entries that aren't durable, and D01 a failed sync. The crash of an idle server is neither."""
    watched = Watched()
    quiet, busy = watched.others
    watched.cluster.run(1)
    assert watched.rows_reached_by(lambda: watched.cluster.crash(quiet)) <= {"D02"}
    watched.cluster.start(quiet)
    watched.cluster.servers[busy].disk_seconds = lambda: 10.0
    watched.leader.propose(b"x").addErrback(lambda failure: failure.trap(OutcomeUnknown))
    watched.cluster.run(0.1)
    assert "R13" in watched.rows_reached_by(lambda: watched.cluster.crash(busy))


def test_unwritten_entries_of_a_single_server_count():
    """R18"""
    watched = Watched(size=1)
    watched.cluster.run(1)
    # A quicker write would end within the flush.
    watched.cluster.servers["s1"].disk_seconds = lambda: 0.005
    watched.leader.propose(b"x")
    assert watched.rows_reached_by(lambda: watched.cluster.run(0)) == set()
    assert watched.leader.raft.log.last_index > watched.leader.raft.log.durable_index
    assert watched.rows_reached_by(lambda: watched.cluster.crash("s1")) - {"D02"} == {"R18"}


@pytest.mark.gate
def test_a_repeated_command_counts_also_at_a_new_leader():
    """C07, C14."""
    watched = Watched()
    cluster, opened = watched.cluster, []
    watched.leader.open_session().addCallback(opened.append)
    cluster.run(1)

    def propose() -> None:
        leader = cluster.leader()
        assert leader is not None
        leader.propose_in_session(opened[0].id, 1, b"x", 1)
        cluster.run(1)

    assert watched.rows_reached_by(propose) & {"C07", "C14"} == set()
    assert watched.rows_reached_by(propose) & {"C07", "C14"} == {"C07"}
    watched.leader.transfer_leadership(watched.others[0])
    cluster.run(1)
    assert cluster.leader() is not watched.leader
    assert watched.rows_reached_by(propose) & {"C07", "C14"} == {"C14"}


@pytest.mark.parametrize(("call", "row"), [("fdatasync", "D01"), ("pwrite", "D08")])
def test_a_disk_that_fails_counts_by_the_call_that_failed(call, row):
    watched = Watched()
    victim = watched.others[0]
    watched.cluster.servers[victim].disk.fail(call)
    watched.leader.propose(b"x")
    watched.cluster.run(1)
    assert row in watched.rows_reached_by(lambda: watched.cluster.crash(victim))


@pytest.mark.parametrize(("asks_again", "is_reached"), [(True, False), (False, True)])
def test_votes_of_an_earlier_process_are_remembered(asks_again, is_reached):
    """E01: another candidate of the same term asks a server that voted before its restart."""
    watched = Watched()
    voter, another = watched.others
    watched.cluster.crash(voter)
    watched.cluster.start(voter)
    core = watched.cluster.node(voter).raft
    candidate = watched.leader_id if asks_again else another
    rows = watched.rows_reached_by(lambda: core.step(candidate, RequestVote(core.term, 100, core.term)))
    assert ("E01" in rows) is is_reached


def test_an_outcome_that_the_table_excludes_breaks_an_invariant(monkeypatch):
    """A leader lets a candidate depose it. No other check finds this."""
    watched = Watched()
    monkeypatch.setattr(Raft, "_may_raise_term", lambda self, sender, message: True)
    core = watched.leader.raft
    with pytest.raises(InvariantBroken, match=r"impossible: \(\('leader', 'RequestVote', 'term raised'\)"):
        core.step(watched.others[0], RequestVote(core.term + 1, 100, core.term))


@pytest.mark.parametrize("kind", ["PreVote", "RequestVote"])
def test_a_vote_refused_without_a_reason_is_found(monkeypatch, kind):
    """M14: the voter's membership is no reason to refuse a vote."""
    watched = Watched()
    monkeypatch.setattr(Role, "_refusal_in_any_term", lambda role, message: Refusal(RefusalReason.LOG))
    core = watched.cluster.node(watched.others[0]).raft
    core.become_follower(core.term, None)
    core.leaderless_ticks = NON_MEMBER_TIMEOUTS * core.settings.max_election_ticks
    log = 100, core.term
    request = PreVote(core.term + 1, 1, *log) if kind == "PreVote" else RequestVote(core.term + 1, *log)
    with pytest.raises(InvariantBroken, match="refused without a reason"):
        core.step("a stranger", request)


@pytest.mark.parametrize("kind", [PreVote, RequestVote])
def test_a_server_may_refuse_the_vote_of_its_earlier_disk_but_not_its_own(monkeypatch, kind):
    watched = Watched()
    core = watched.cluster.node(watched.others[0]).raft
    core.become_follower(core.term, None)

    def ask(incarnation):
        rounds = [1] * (kind is PreVote)
        core.step(watched.others[1], kind(core.term + 1, *rounds, 100, core.term, voter_incarnation=incarnation))

    ask(core.incarnation + 1)
    monkeypatch.setattr(Raft, "may_vote", lambda raft, asked: False)
    with pytest.raises(InvariantBroken, match="refused without a reason"):
        ask(core.incarnation)


def test_only_the_leader_can_make_a_server_campaign(monkeypatch):
    """E16"""
    watched = Watched()
    core = watched.cluster.node(watched.others[0]).raft
    core.step(watched.others[1], TimeoutNow(core.term))
    assert core.role.name == "follower"
    monkeypatch.setitem(
        Follower.HANDLERS, TimeoutNow, lambda role, sender, message: role.raft.become_candidate(told_by_leader=True)
    )
    with pytest.raises(InvariantBroken, match="campaigns although its leader did not ask"):
        core.step(watched.others[1], TimeoutNow(core.term))


@pytest.mark.parametrize("stand", ["become_pre_candidate", "become_candidate"])
def test_a_non_voter_that_campaigns_is_found(stand):
    """M09: a server may campaign until the entry that removes it is committed."""
    watched = Watched()
    core = watched.cluster.node(watched.others[0]).raft
    index = core.log.last_index + 1
    core.append(EntryKind.CONFIGURATION, [Membership("", ("s7",)).encode()])
    getattr(core, stand)()
    core.become_follower(core.term, None)
    core.commit_to(index)
    with pytest.raises(InvariantBroken, match="a server that is not a voter campaigned"):
        getattr(core, stand)()


def test_a_transfer_that_never_ends_is_found(monkeypatch):
    """E17"""
    watched = Watched()
    monkeypatch.setattr(Reconfiguration, "_tick_transfer", lambda reconfiguration: None)
    core = watched.leader.raft
    core.leader().reconfiguration.transfer(watched.others[0])
    for _ in range(core.settings.max_election_ticks):
        core.role.reconfiguration.tick(core.role.progress)
    with pytest.raises(InvariantBroken, match="a leadership transfer did not end"):
        core.role.reconfiguration.tick(core.role.progress)


@pytest.mark.gate
@pytest.mark.parametrize("is_given_up", [True, False])
def test_a_change_that_waits_too_long_for_a_new_server_is_found(monkeypatch, is_given_up):
    """M13"""
    watched = Watched()
    outcome = []
    watched.leader.change_membership(Change(voters=("s4",))).addBoth(outcome.append)
    if not is_given_up:
        monkeypatch.setattr(CatchUp, "problem", lambda catch_up, rounds, election_ticks, lost_snapshots: None)
    watched.cluster.run(5)
    if is_given_up:
        assert "could not catch up" in str(outcome[0].value)
    else:
        assert "a membership change waited too long" in str(watched.leader.failure)


@pytest.mark.gate
def test_coverage_does_not_change_the_run(monkeypatch):
    digest = Simulation(Options.expand(2, "crashes")).run().digest
    monkeypatch.setattr(Coverage, "_started", lambda self, server: None)
    monkeypatch.setattr(Coverage, "_crashes", lambda self, server: None)
    assert Simulation(Options.expand(2, "crashes")).run().digest == digest

"""Tokens and ids after a recovery, in simulated clusters. `tests/releases/test_tokens_go_on.py` has real ones."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from tests.support.client_bank import Bank
from tests.support.feeds import Change, Leases
from tests.support.lone_parts import seconds
from txraft import Machine, migration
from txraft.admin.cli.recover import carry_out, disk_state_of, plan_recovery
from txraft.config.plugins import id_of
from txraft.parts import Coordinator, LockLost, Locks
from txraft.storage.writer import InlineWriter
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.plugin import TypedPlugin
from txraft.typed.replica.offline_checks import require_fit
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.token_floor import MAX_FLOOR

HOUR = timedelta(hours=1)
NOW_MS = 1_700_000_000_000
locks, schedule = Coordinator.locks, Coordinator.schedule


class Plain(Machine):
    locks: Locks


class Extended(Plain):
    version = 2
    more: Locks


class Migrated(Extended):
    @migration
    def from_version_1(self, old: Plain) -> None:
        pass


Extended.__name__ = Migrated.__name__ = "Plain"


def cluster_of(machine: Any = Coordinator, **settings: Any) -> Cluster:
    cluster = Cluster(machine=lambda: TypedStateMachine(machine), **settings)
    for server in cluster.servers.values():
        server.machine_id = id_of(TypedPlugin(machine))
    return cluster


def begin(node: Any, method: Any, *args: object, **kwargs: object) -> list[Any]:
    """Propose a command. Return a list that gets its result."""
    results: list[Any] = []
    proposed = node.propose(encode_call(method, args, kwargs))
    proposed.addCallback(lambda outcome: decode_outcome(method, outcome)).addBoth(results.append)
    return results


def call(cluster: Cluster, method: Any, *args: object, **kwargs: object) -> Any:
    results = begin(cluster.elect(), method, *args, **kwargs)
    assert cluster.run_until(lambda: bool(results), 10)
    return results[0]


def recovered(old: Cluster, members: tuple[str, ...] = (), machine: Any = Coordinator) -> Cluster:
    """Return a stopped cluster with the recovered disk of s1, and two empty servers. An hour has passed."""
    old.run(0.5)
    old.stop()
    new = cluster_of(machine, size=1, passive=2)
    for server in new.servers.values():
        server.wall_shift_ms = old.servers["s1"].wall_shift_ms + 3_600_000
    server = new.servers["s1"]
    server.disk = old.servers["s1"].disk.copy()
    store = new._store(server, server.disk, InlineWriter(), InlineWriter())
    carry_out(plan_recovery(disk_state_of(store.open(must_exist=True)), members, random_bits=5), store)
    store.close()
    new.record, new._invariants._committed = old.record, old._invariants._committed
    return new


@pytest.fixture
def old() -> Cluster:
    """A cluster in which the token 1 holds the lock "a"."""
    cluster = cluster_of(size=1)
    cluster.start()
    assert call(cluster, locks.acquire, "a", "first", HOUR) == 1
    return cluster


def test_the_first_command_of_a_recovered_cluster_gets_a_token_from_the_time_of_day(old: Cluster) -> None:
    new = recovered(old)
    new.start("s1")
    token = begin(new.node("s1"), locks.acquire, "b", "early")
    new.run(2)
    assert token[0] // 1_000_000 == NOW_MS // 1000 + 3600


def ask(cluster: Cluster, server_id: str, method: Any, *args: object) -> list[Any]:
    """Begin a query. Return a list that gets its answer."""
    answers: list[Any] = []
    asked = cluster.node(server_id).read(encode_call(method, args, {}))
    asked.addCallback(lambda outcome: decode_outcome(method, outcome)).addBoth(answers.append)
    return answers


def test_the_first_query_sees_no_token_from_before_and_is_also_answered_after_a_restart(old: Cluster) -> None:
    new = recovered(old)
    # The entry with the floor is in the log for a while before it is applied.
    new.servers["s1"].disk_seconds = lambda: 0.05
    for _ in range(2):
        new.start("s1")
        token = ask(new, "s1", locks.token, "a", "first")
        assert new.run_until(token.copy, 2)
        assert token[0] > 1000 * NOW_MS
        new.crash("s1")


def test_a_query_at_a_new_member_waits_for_the_floor_too(old: Cluster, monkeypatch) -> None:
    new = recovered(old, ("s1", "s2", "s3"))
    with monkeypatch.context() as patch:
        # Like a long replay.
        patch.setattr("txraft.node.token_floor.TokenFloor.propose", lambda *_: None)
        new.start()
        new.run(2)
        token = ask(new, "s2", locks.token, "a", "first")
        new.run(0.5)
    assert new.run_until(token.copy, 2)
    assert token[0] > 1000 * NOW_MS


def test_a_login_does_not_wait_for_a_floor_that_a_standby_cannot_append(old: Cluster) -> None:
    new = recovered(old)
    new.start("s1")
    server, caught_up = new.node("s1")._server, []
    server.refuses_clients = server.must_not_append = True
    new.node("s1").catch_up().addCallback(caught_up.append)
    assert new.run_until(caught_up.copy, 2)
    assert server.is_recovering


def test_a_query_at_a_new_member_waits_while_the_leader_is_on_standby(old: Cluster) -> None:
    new = recovered(old, ("s1", "s2", "s3"))
    new.start()
    server = new.node("s1")._server
    server.refuses_clients = server.must_not_append = True
    new.run(2)
    token = ask(new, "s2", locks.token, "a", "first")
    new.run(0.5)
    server.refuses_clients = server.must_not_append = False
    assert new.run_until(token.copy, 2)
    assert token[0] > 1000 * NOW_MS


def test_a_holder_from_before_loses_its_token_but_blocks_the_lock_until_it_knows(old: Cluster) -> None:
    new = recovered(old)
    new.start("s1")
    assert call(new, locks.renew, "a", 1) is False
    part = new.servers["s1"].machine.machine.locks
    with pytest.raises(LockLost):
        part.require("a", 1)
    part.check()
    assert part.holders("a")[0].since is not None
    assert call(new, locks.acquire, "a", "second", wait=False) is None
    assert call(new, locks.release, "a", "first") is True
    assert call(new, locks.acquire, "a", "second") > 1000 * NOW_MS


def test_no_timer_draws_an_id_before_the_floor(old: Cluster) -> None:
    call(old, schedule.add, "report", every=seconds(600))
    new = recovered(old)
    new.start("s1")
    new.run(2)
    job = call(new, schedule.jobs.claim, "worker")
    assert min(job.id, job.token) > 1000 * NOW_MS
    assert new.servers["s1"].machine.machine.schedule.jobs.totals().put == 1


@pytest.mark.parametrize("with_snapshot", [False, True])
def test_a_restart_keeps_the_holders_and_a_second_recovery_raises_the_floor(old: Cluster, with_snapshot: bool) -> None:
    new = recovered(old)
    new.start("s1")
    token = call(new, locks.acquire, "b", "x", HOUR)
    if with_snapshot:
        new.node("s1").take_snapshot()
    new.run(1)
    new.crash("s1")
    new.start("s1")
    assert (call(new, locks.renew, "b", token), call(new, locks.acquire, "c", "x")) == (True, token + 1)
    third = recovered(new)
    third.start("s1")
    assert call(third, locks.renew, "b", token) is False
    assert call(third, locks.acquire, "d", "x") > token + 3_000_000_000


def test_new_members_get_no_vote_before_the_floor_is_in_the_log(old: Cluster, monkeypatch) -> None:
    """One of them could lead then, and it wouldn't know of the recovery."""
    new = recovered(old, ("s1", "s2", "s3"))
    with monkeypatch.context() as patch:
        # Like a long replay.
        patch.setattr("txraft.node.token_floor.TokenFloor.propose", lambda *_: None)
        new.start()
        new.run(2)
        assert new.node("s1").raft.membership.voters == ("s1",)
    assert new.run_until(lambda: new.node("s1").raft.membership.halves == (("s1", "s2", "s3"),), 5)
    new.run(0.5)
    new.crash("s1")
    assert call(new, locks.acquire, "b", "x") > 1000 * NOW_MS


def test_a_cluster_that_was_never_recovered_counts_on_after_a_restart(old: Cluster) -> None:
    old.crash("s1")
    old.start()
    assert (call(old, locks.renew, "a", 1), call(old, locks.acquire, "b", "x")) == (True, 2)


@pytest.mark.gate
def test_a_part_that_a_migration_adds_after_the_recovery_begins_at_the_floor_too() -> None:
    old = cluster_of(Plain, size=1)
    old.start()
    assert call(old, Plain.locks.acquire, "a", "x") == 1
    new = recovered(old, machine=Migrated)
    new.start("s1")
    assert new.run_until(lambda: new.servers["s1"].machine.version_in_force == 2, 10)
    token = call(new, Migrated.more.acquire, "a", "x", HOUR)
    assert min(token, call(new, Migrated.locks.acquire, "b", "x")) > 1000 * NOW_MS
    new.crash("s1")
    new.start("s1")
    assert call(new, Migrated.more.renew, "a", token) is True


@pytest.mark.full
def test_the_events_of_a_migration_after_the_recovery_do_not_get_lost_numbers() -> None:
    class Announcing(Leases):
        version = 3

        @migration
        def from_version_2(self, old: Leases) -> None:
            self.changes.append(Change("migrated"))

    Announcing.__name__ = "Leases"
    old = cluster_of(Leases, size=1)
    old.start()
    call(old, Leases.own, "ann")
    new = recovered(old, machine=Announcing)
    new.start("s1")
    assert new.run_until(lambda: new.servers["s1"].machine.version_in_force == 3, 10)
    [(number, change)] = new.servers["s1"].machine.machine.changes.read(0)
    assert (number > 1000 * NOW_MS, change) == (True, Change("migrated"))


@pytest.mark.gate
def test_a_class_without_parts_gets_the_floor_too_since_the_lost_history_may_have_added_one() -> None:
    old = cluster_of(Bank, size=1)
    old.start()
    call(old, Bank.deposit, "ann", 1)
    new = recovered(old, machine=Bank)
    new.start("s1")
    assert call(new, Bank.deposit, "ann", 1) == 2
    assert new.servers["s1"].machine.floor.value > 1000 * NOW_MS


# -- the entry


def replica_of(machine: Any) -> TypedStateMachine:
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.upgrade], 0)
    return replica


def test_a_repeated_entry_does_nothing_and_a_wrong_clock_leaves_exact_numbers() -> None:
    replica = replica_of(Plain)
    entry = replica.floor_entry("new")
    replica.apply(2, [entry], NOW_MS)
    token = replica.machine.locks.acquire("a", "x")
    replica.apply(3, [entry], NOW_MS + 5)
    assert (token, replica.machine.locks.renew("a", token)) == (1000 * NOW_MS + 1, True)
    assert replica.floor_entry("new") is None
    replica.apply(4, [replica.floor_entry("newer")], 100 * NOW_MS)
    assert MAX_FLOOR < replica.machine.locks.acquire("b", "x") < 2**53


@pytest.mark.gate
def test_a_part_that_the_backup_lacks_begins_at_the_floor_too() -> None:
    before = replica_of(Plain)
    before.apply(2, [before.floor_entry("new")], NOW_MS)
    token = before.machine.locks.acquire("a", "x")
    replica = TypedStateMachine(Extended)
    replica.restore(before.snapshot())
    replica.apply(3, [replica.upgrade], NOW_MS + 5)
    assert (replica.machine.more.acquire("a", "x"), replica.machine.locks.renew("a", token)) == (token, True)


def test_the_check_of_a_data_directory_passes_over_the_entry() -> None:
    replica = TypedStateMachine(Plain)
    require_fit(Extended, None, [(1, replica.upgrade), (2, replica.floor_entry("new"))])

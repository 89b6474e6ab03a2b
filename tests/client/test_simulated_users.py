"""Users of typed machines: clients and servers together, while servers crash."""

from __future__ import annotations

import pytest

from tests.support.client_bank import Bank
from tests.support.simulated_clients import Network
from txraft.client.driver import result_of
from txraft.errors import NotAllowed, OutcomeUnknown, Refusal
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.users import ChangeKind, User, UserChange
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

SECRET = "correct horse"
HASH = str(PasswordHash.of(SECRET.encode(), cost=2))


def without_users(seed: int = 0) -> tuple[Cluster, Network]:
    cluster = Cluster(seed, machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, seed, has_users=True)
    cluster.start()
    cluster.elect()
    return cluster, network


def started(seed: int = 0) -> tuple[Cluster, Network]:
    """Start a cluster with two users. One of them may only read."""
    cluster, network = without_users(seed)
    for user in (User("alice", HASH), User("reader", HASH, may_write=False)):
        change(cluster, UserChange.adding(user))
    return cluster, network


def change(cluster: Cluster, wanted: UserChange) -> None:
    leader = cluster.elect()
    assert leader.logins is not None
    assert cluster.run_until(lambda: leader.logins.is_ready)
    done: list[object] = []
    leader.logins.change(wanted).addBoth(done.append)
    assert cluster.run_until(lambda: done == [None])


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_no_server_ever_takes_a_command_of_a_client_without_the_right(seed: int) -> None:
    """Not even in its first moments after a start, when it has only a part of its log."""
    cluster, network = started(seed)
    alice = network.client(login=("alice", SECRET))
    good: list[bytes | Exception] = []
    bad: list[bytes | Exception] = []
    for step in range(40):
        alice.call(Bank.deposit, ("ann", 1), {}, good.append)
        for login in (("", ""), ("reader", SECRET), ("alice", "wrong")):
            network.client(5, login=login).call(Bank.deposit, ("ann", 1000), {}, bad.append)
        if step % 4 == 1:
            server_id = network.rng.choice(cluster.ids)
            network.crash(server_id)
            cluster.run(network.rng.uniform(0, 1))
            cluster.start(server_id)
        cluster.run(network.rng.uniform(0, 0.2))
    assert cluster.run_until(lambda: len(good) == 40 and len(bad) == 120, 60)
    assert sorted(result_of(Bank.deposit, outcome) for outcome in good) == list(range(1, 41))
    assert all(isinstance(outcome, Refusal) and not isinstance(outcome, OutcomeUnknown) for outcome in bad)
    assert any(isinstance(outcome, NotAllowed) for outcome in bad)


def test_a_server_that_was_down_when_the_first_user_was_added_lets_nobody_in_before_it_knows() -> None:
    cluster, network = without_users()
    leader_id = cluster.elect().settings.server_id
    late_id = next(server_id for server_id in cluster.ids if server_id != leader_id)
    network.crash(late_id)
    change(cluster, UserChange.adding(User("alice", HASH)))
    network.unreachable = {*cluster.ids} - {late_id}
    outcomes: list[bytes | Exception] = []
    for _ in range(20):
        network.client(5).call(Bank.deposit, ("ann", 1000), {}, outcomes.append)
    cluster.start(late_id)
    assert cluster.run_until(lambda: len(outcomes) == 20)
    assert {type(outcome) for outcome in outcomes} == {NotAllowed}


def test_a_reader_reads_and_learns_why_it_may_not_write() -> None:
    cluster, network = started()
    reader = network.client(login=("reader", SECRET))
    outcomes: list[bytes | Exception] = []
    reader.call(Bank.balance, ("ann",), {}, outcomes.append)
    assert cluster.run_until(lambda: len(outcomes) == 1)
    reader.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
    assert cluster.run_until(lambda: len(outcomes) == 2)
    assert result_of(Bank.balance, outcomes[0]) == 0
    assert isinstance(outcomes[1], NotAllowed)
    assert str(outcomes[1]) == "the user reader may only read"


def test_a_wrong_password_fails_the_call_soon() -> None:
    cluster, network = started()
    outcomes: list[bytes | Exception] = []
    network.client(login=("alice", "wrong")).call(Bank.balance, ("ann",), {}, outcomes.append)
    assert cluster.run_until(lambda: bool(outcomes), 3)
    assert str(outcomes[0]) == "wrong user or password"


def test_removing_a_user_ends_its_connections_and_watches() -> None:
    cluster, network = started()
    alice = network.client(login=("alice", SECRET))
    outcomes: list[bytes | Exception] = []
    alice.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
    assert cluster.run_until(lambda: len(outcomes) == 1)
    alice.call(Bank.balance, ("ann",), {}, lambda outcome: outcomes.append(outcome), b"")
    assert cluster.run_until(lambda: len(outcomes) == 2)
    change(cluster, UserChange(ChangeKind.REMOVE, "alice"))
    alice.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
    assert cluster.run_until(lambda: len(outcomes) == 3, 10)
    assert isinstance(outcomes[2], Refusal)


def test_a_new_right_takes_effect_without_a_failed_call() -> None:
    cluster, network = started()
    alice = network.client(login=("alice", SECRET))
    outcomes: list[bytes | Exception] = []
    for amount in range(30):
        alice.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
        if amount == 10:
            change(cluster, UserChange(ChangeKind.CHANGE, "reader", may_write=True))
            reader = network.client(login=("reader", SECRET))
            reader.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
        cluster.run(0.01)
    assert cluster.run_until(lambda: len(outcomes) == 31)
    assert sorted(result_of(Bank.deposit, outcome) for outcome in outcomes) == list(range(1, 32))


def test_a_server_that_belongs_to_no_cluster_tells_its_clients_so() -> None:
    cluster = Cluster(0, size=2, passive=1, machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, 0, has_users=True)
    cluster.start()
    cluster.elect()
    [new] = [node.settings.server_id for node in cluster.running() if node.status().role == "passive"]
    outcomes: list[bytes | Exception] = []
    network.client(5, servers=f"{new}:1").call(Bank.balance, ("ann",), {}, outcomes.append)
    assert cluster.run_until(lambda: len(outcomes) == 1, 10)
    assert "this server is not a member of a cluster" in str(outcomes[0])

"""Servers of a typed machine are upgraded one by one, while clients call them."""

from __future__ import annotations

import enum
from typing import Any

import pytest

from tests.support import client_bank
from tests.support.simulated_clients import Network
from txraft import Machine, command, query
from txraft.client.driver import result_of
from txraft.core.candidate import Candidate
from txraft.core.change import Change
from txraft.core.leader import Leader
from txraft.errors import UpgradePending
from txraft.node.loop import Loop
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.state_machine import TypedStateMachine


class Bank(client_bank.Bank):
    """The next version."""

    version = 2
    withdrawn: int

    @command
    def withdraw(self, amount: int) -> int:
        self.withdrawn += amount
        return self.withdrawn


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(2))
def test_no_call_fails_and_a_new_command_works_when_all_servers_have_it(seed: int) -> None:
    classes: dict[str, type[client_bank.Bank]] = {}
    cluster = Cluster(
        seed, machine_of=lambda server_id: TypedStateMachine(classes.get(server_id, Bank)), snapshot_log_bytes=2000
    )
    for server in cluster.servers.values():
        classes[server.server_id], server.machine_id = client_bank.Bank, "bank/1"
    network = Network(cluster, seed)
    cluster.start()
    client = network.client(machine=Bank)
    outcomes: list[bytes | Exception] = []
    early: list[bytes | Exception] = []
    calls = 0

    def deposit(seconds: float) -> None:
        nonlocal calls
        end = cluster.clock.now + seconds
        while cluster.clock.now < end:
            client.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
            calls += 1
            cluster.run(0.01)

    deposit(1)
    for server_id in cluster.ids:
        client.call(Bank.withdraw, (1,), {}, early.append)
        assert cluster.run_until(lambda: early, 20)
        with pytest.raises(UpgradePending, match=rf"uses version 1 .* later version, upgrade .*{server_id}"):
            result_of(Bank.withdraw, early.pop())
        network.crash(server_id)
        deposit(0.5)
        classes[server_id], cluster.servers[server_id].machine_id = Bank, "bank/2"
        cluster.start(server_id)
        deposit(0.5)
    assert cluster.run_until(lambda: len(outcomes) == calls, 40)
    assert [result_of(Bank.deposit, outcome) for outcome in outcomes] == list(range(1, calls + 1))
    client.call(Bank.withdraw, (5,), {}, early.append)
    assert cluster.run_until(lambda: early, 20)
    assert result_of(Bank.withdraw, early.pop()) == 5
    cluster.run(1)
    cluster.check_replay()


def test_a_new_leader_activates_the_version_before_any_command(monkeypatch: Any) -> None:
    """Also if a client, an operator and the last vote come in the same turn. Else all servers would stop for good."""
    leaders: list[str] = []
    receive = Loop.receive

    def receive_and_change(loop: Loop, *arguments: Any) -> None:
        node = cluster.node(loop._server.settings.server_id)
        assert node.raft is not None
        if not leaders and isinstance(node.raft.role, Candidate):
            node.propose(encode_call(client_bank.Bank.deposit, ("ann", 5), {}))
        receive(loop, *arguments)
        if not leaders and isinstance(node.raft.role, Leader):
            leaders.append(node.settings.server_id)
            node.change_membership(Change(voters=("s1",))).addErrback(lambda _: None)

    monkeypatch.setattr(Loop, "receive", receive_and_change)
    cluster = Cluster(machine=lambda: TypedStateMachine(client_bank.Bank))
    cluster.start()
    cluster.run(2)
    assert leaders
    assert all(server.machine.machine.total for server in cluster.servers.values())


class SameVersion(client_bank.Bank):
    """Another class of the servers' version."""

    @command
    def close(self) -> None:
        raise NotImplementedError


def test_a_client_with_another_class_of_the_same_version_is_not_told_to_wait() -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(client_bank.Bank))
    client = Network(cluster, 0).client(machine=SameVersion)
    cluster.start()
    outcomes: list[bytes | Exception] = []
    client.call(SameVersion.close, (), {}, outcomes.append)
    assert cluster.run_until(lambda: outcomes, 20)
    with pytest.raises(UpgradePending, match=r"uses version 1 .* Otherwise, use the servers' class"):
        result_of(SameVersion.close, outcomes.pop())


@pytest.mark.parametrize("is_early", [False, True])
def test_a_new_server_with_an_earlier_class_gets_no_vote(is_early: bool) -> None:
    """It would stop at the next entry, and its vote would be missing."""
    cluster = Cluster(
        machine_of=lambda server_id: TypedStateMachine(client_bank.Bank if server_id == "s4" else Bank), passive=1
    )
    for server in cluster.servers.values():
        server.machine_id = "bank/1" if server.server_id == "s4" else "bank/2"
    cluster.start()
    leader = cluster.elect()
    if not is_early:
        cluster.run(1)
    outcomes: list[Any] = []
    leader.change_membership(Change(voters=("s4",))).addErrback(lambda failure: outcomes.append(failure.value))
    assert cluster.run_until(lambda: outcomes, 30)
    assert str(outcomes[0]) == (
        "s4 could not catch up: it has version 1 of the state machine, but the cluster uses version 2. Install version "
        "2 there; to undo that release, deploy the old behaviour with the declarations of version 2: see "
        "docs/deploy.md#roll-back"
    )
    assert leader.raft is not None
    assert leader.raft.membership.members == ("s1", "s2", "s3")


def shop(version: int, **sizes: int) -> Any:
    size = enum.Enum("Size", sizes)  # type: ignore[misc]

    def order(self: Any, size: Any) -> int:
        self.total += size.value
        return self.total

    def price(self: Any, size: Any) -> int:
        return self.total * size.value

    for method in (order, price):
        method.__annotations__ = {"size": size, "return": int}
    body = {"__annotations__": {"total": int}, "version": version, "order": command(order), "price": query(price)}
    return type("Shop", (Machine,), body), size


def test_a_newer_client_may_send_the_values_that_the_active_version_knows() -> None:
    (old, _), (new, size) = shop(1, SMALL=1), shop(2, SMALL=1, LARGE=2)
    cluster = Cluster(machine_of=lambda server_id: TypedStateMachine(old))
    network = Network(cluster, 0)
    cluster.start()
    client = network.client(machine=new)

    def call(method: Any, value: Any, seen: bytes | None = None) -> Any:
        outcomes: list[bytes | Exception] = []
        client.call(method, (value,), {}, outcomes.append, seen)
        assert cluster.run_until(lambda: outcomes, 20)
        return result_of(method, outcomes[0])

    assert [call(new.order, size.SMALL), call(new.order, size.SMALL)] == [1, 2]
    with pytest.raises(UpgradePending):
        call(new.order, size.LARGE)
    assert call(new.price, size.SMALL) == call(new.price, size.SMALL, seen=b"") == 2

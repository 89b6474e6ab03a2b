"""What a cluster of typed machines does when all its members have this release."""

from decimal import Decimal

from txraft import Machine, command
from txraft.errors import SessionShared
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.state_machine import TypedStateMachine


class Till(Machine):
    total: Decimal

    @command
    def count(self, prices: list[Decimal]) -> None:
        self.total = sum(prices)


def started():
    cluster = Cluster(machine=lambda: TypedStateMachine(Till))
    cluster.start()
    cluster.elect()
    cluster.run(0.5)
    return cluster


def outcome_of(cluster, deferred):
    outcomes = []
    deferred.addBoth(outcomes.append)
    assert cluster.run_until(lambda: outcomes, 20)
    return getattr(outcomes[0], "value", outcomes[0])


def call(cluster, method, *args):
    return outcome_of(cluster, cluster.elect().propose(encode_call(method, args, {})))


def test_a_new_cluster_keeps_an_int_in_a_decimal():
    cluster = started()
    call(cluster, Till.count, [])
    assert outcome_of(cluster, cluster.elect().take_snapshot()).size


def test_a_server_notices_two_commands_with_one_sequence():
    cluster = started()
    leader = cluster.elect()
    session = outcome_of(cluster, leader.open_session())
    ours, theirs = (encode_call(Till.count, ([Decimal(price)],), {}) for price in (1, 2))
    first, again, other = (
        outcome_of(cluster, leader.propose_in_session(session.id, 1, body, 1)) for body in (ours, ours, theirs)
    )
    assert (again, type(other)) == (first, SessionShared)

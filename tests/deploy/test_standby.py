"""What operators and a plugin's service learn of a server whose state clients must not see."""

import pytest
from twisted.python.failure import Failure

from tests.support.machine_kinds import PLUGIN, TYPED
from tests.support.manhole import Telnet
from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import capped, first, plain, plain_capped
from txraft.admin.operations.operations import Operations
from txraft.admin.problems import problem_of
from txraft.core.change import Change
from txraft.deploy.rules.facts import Unconfirmed
from txraft.errors import ChangeRefused, ChangeUnderWay

pytestmark = pytest.mark.gate


def with_standbys(*names):
    world = World(kind=PLUGIN)
    world.sell(5000)
    for name in names:
        world.deploy(name, plain_capped)
    world.sell(5000)
    return world


def outcome(world, deferred):
    found = []
    deferred.addBoth(found.append)
    world.wait(lambda: found)
    return found[0].value if isinstance(found[0], Failure) else found[0]


def transfer(world, server_id):
    return outcome(world, Operations(world.cluster.leader(), read_server_id=str).transfer(server_id))


def test_the_manhole_shows_who_is_on_standby(tmp_path):
    telnet = Telnet(tmp_path, with_standbys("s1").cluster)
    telnet.log_in()
    assert [line.split()[0] for line in telnet.ask("members").splitlines() if "on standby" in line] == ["s1"]


def test_a_transfer_to_a_standby_is_refused_and_one_to_the_active_code_works():
    world = with_standbys("s1")
    leader = world.cluster.elect()
    term = leader.raft.term
    refusal = transfer(world, "s1")
    assert (type(refusal), leader.raft.term) == (ChangeRefused, term)
    assert "it is on standby" in str(refusal) and "Undo the change there, or deploy it" in str(refusal)
    [other] = {"s2", "s3"} - {leader.raft.server_id}
    assert transfer(world, other)["leader_id"] == other


def test_a_transfer_to_an_unconfirmed_server_is_refused_for_now():
    world = with_standbys()
    name = next(each for each in world.ids if world.node(each) is not world.cluster.leader())
    node = world.node(name)
    node.snapshots.receiver.is_wanted = lambda offer: False
    node._state.verification.applied_unconfirmed(1, Unconfirmed.DIGEST)
    node.deployments.evaluate(node.raft)
    world.run(1)
    refusal = transfer(world, name)
    assert (type(refusal), "isn't known to have the state" in str(refusal)) == (ChangeUnderWay, True)
    assert not node.may_read_machine


def test_a_removed_server_with_changed_code_does_not_tell_clients_to_wait():
    world = with_standbys()
    name = next(each for each in world.ids if world.node(each) is not world.cluster.leader())
    outcome(world, world.cluster.leader().change_membership(Change(removed=(name,))))
    world.run(5)
    world.stop(name)
    world.start(name, plain_capped)
    world.run(10)
    assert "this server is not a member of the cluster" in str(outcome(world, world.node(name).read(b"")))


def test_a_leader_without_space_may_transfer_to_a_standby():
    world = with_standbys("s1", "s2")
    leader = world.cluster.elect()
    leader.raft.set_space(for_commands=False, for_entries=True)
    leader.succession.check_transfer(leader.raft.role, "s1")


def test_a_transfer_between_standbys_works_while_no_server_has_the_active_code():
    world = with_standbys("s1", "s2")
    world.kill("s3")
    world.wait(lambda: world.cluster.leader())
    [other] = {"s1", "s2"} - {world.cluster.leader().raft.server_id}
    assert not world.cluster.leader().may_read_machine
    assert transfer(world, other)["leader_id"] == other


def refusal_of(node):
    return problem_of(node.rollout.refusal(node.raft)).sentence


def test_a_standby_sends_clients_only_to_a_leader_that_serves():
    world = with_standbys("s1", "s2")
    standby = "This server is on standby during a deployment"
    assert refusal_of(world.node("s1")) == f"{standby}; ask the leader, s3. Nothing was done."
    world.kill("s3")
    world.wait(lambda: world.node("s1").raft.leader_id is None)
    assert refusal_of(world.node("s1")).startswith(f"{standby}, and no leader is known; try again soon")
    world.wait(world.cluster.leader)
    sentence = refusal_of(world.cluster.leader())
    assert sentence.startswith("The cluster can't answer yet") and sentence.endswith("again soon. Nothing was done.")


@pytest.mark.parametrize(
    ("kind", "previous", "active", "code"),
    [(TYPED, first, capped, "code_differs"), (PLUGIN, plain, plain_capped, "changed_code")],
    ids={TYPED: "World", PLUGIN: "PluginWorld"}.get,
)
def test_a_new_host_with_the_previous_code_is_told_to_install_the_active_code(kind, previous, active, code):
    world = World(kind=kind, size=1, passive=1, code=active)
    world.sell(5000)
    world.start("s2", previous)
    world.node("s1").change_membership(Change(learners=("s2",)))
    amounts = [5000]
    world.keep_selling(amounts, pause_s=0.5)
    world.wait(lambda: code in world.reasons("s2"))
    amounts.clear()
    sentence = world.reasons("s2")[code].sentence
    assert "install the active code here" in sentence and "old code" not in sentence
    world.deploy("s2", active)
    world.check(active)


def test_each_server_says_when_an_operator_must_act():
    world = World(has_copies=False)
    world.sell(5000)
    world.kill(*world.ids)
    for name in world.ids:
        world.start(name, capped)
    world.wait(lambda: all("past_unconfirmed" in world.reasons(name) for name in world.ids))
    world.run(1)
    [sentence] = {*map(refusal_of, world.cluster.running())}
    assert sentence.endswith("an operator must act, and `raftctl health` says how. Nothing was done.")


@pytest.mark.parametrize("is_crash", [False, True])
def test_a_machine_has_the_right_state_whenever_it_may_be_read(is_crash):
    world, seen = with_standbys(), set()

    def look():
        for name in world.up():
            seen.add((world.node(name).may_read_machine, world.cluster.servers[name].machine.total))
        world.cluster.clock.callLater(0.001, look)

    world.totals()
    look()
    if is_crash:
        world.kill(*world.ids)
    for name in world.ids:
        world.start(name, plain_capped) if is_crash else world.deploy(name, plain_capped)
        if name == "s1" and not is_crash:
            world.sell(5000)
    world.wait(lambda: all(node.may_read_machine for node in world.cluster.running()))
    right = {10_000} if is_crash else {10_000, 15_000}
    assert {total for may_read, total in seen if may_read} == right
    assert (False, 2000 if is_crash else 11_000) in seen

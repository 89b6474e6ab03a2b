"""A typed client that reaches only a standby is answered by the active code."""

import attrs
import pytest

from tests.support.machine_kinds import SELL
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped, extended, first
from txraft.client import idempotent, stale
from txraft.client.driver import decode_watch, result_of
from txraft.core.levels import Level
from txraft.core.messages import Report
from txraft.errors import KeyReused, NotAllowed, OutcomeUnknown, Refusal, Unavailable, UpgradePending
from txraft.node.report_kinds import ReportKind
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.users import ChangeKind, UserChange
from txraft.typed import port, relay
from txraft.typed.calls.prefixes import UPGRADE
from txraft.util.presence import Presence, presence_of

pytestmark = pytest.mark.gate

RECEIPTS = first.Till.all_receipts


def with_a_standby(code=capped, seed=0):
    """Return three servers. s1 is on standby, and clients reach no other one, also through the balancer."""
    site = World(seed)
    site.deploy("s1", code)
    site.network.unreachable = {"s2", "s3"}
    connect = site.network.connect
    site.network.connect = lambda link, host, port: connect(link, host.replace("balancer", "s1"), port)
    return site


def tunnel_of(site):
    return site.node(site.leader()).typed_tunnels._accepted["s1"]


def call(site, method, *args, client=None):
    outcomes = []
    (client or site.client(["balancer"], 10)).call(method, args, {}, outcomes.append)
    site.wait(lambda: outcomes)
    return result_of(method, outcomes[0])


def watch(site, client=None):
    """Return a list that gets each result of a watch, or its error."""
    values, client = [], client or site.client(["balancer"], 10)

    def answered(outcome):
        value, seen = (outcome, None) if isinstance(outcome, Exception) else decode_watch(RECEIPTS, outcome)
        values.append(value)
        if seen is not None:
            client.call(RECEIPTS, (), {}, answered, seen)

    client.call(RECEIPTS, (), {}, answered, b"")
    site.wait(lambda: values)
    return values


def lose_frames(site, name, is_lost):
    transport = site.node(name)._server.transport
    send = transport.send

    def lossy(receiver, message):
        if not (
            isinstance(message, Report) and message.payload.startswith(ReportKind.TYPED_TUNNEL.prefix) and is_lost()
        ):
            send(receiver, message)

    transport.send = lossy


def change_user(site, kind, name, **rights):
    password = str(PasswordHash.of(b"secret", cost=2)) if kind is ChangeKind.ADD else None
    change = UserChange(kind, name, password, **rights).encode()
    site.node(site.leader()).propose_session_entries([change], 0, False)
    site.run(0.3)


def client_of(site, name, password="secret"):
    return site.network.client(10, first.Till, (name, password), "balancer:1")


@pytest.fixture(autouse=True)
def _with_code(monkeypatch):
    show_code(monkeypatch)


def test_the_active_code_answers_commands_and_queries():
    site = with_a_standby()
    assert call(site, SELL, 1, 5000) == 5000
    assert call(site, RECEIPTS) == call(site, stale(RECEIPTS)) == {1: 5000}
    assert site.cluster.servers["s1"].machine.machine.receipts == {1: 1000}
    site.wait(lambda: tunnel_of(site).is_closed, 12)
    assert {(each.pending, each.pending_bytes) for each in site.network.factories["s1"].connections} == {(0, 0)}


def test_the_leader_learns_that_the_client_of_a_query_has_left():
    site, waiters = with_a_standby(), []
    site.node(site.leader())._reads.add = lambda requests, is_many, waiter: waiters.append(waiter)
    site.client(["balancer"], 10).call(RECEIPTS, (), {}, lambda outcome: None)
    site.wait(lambda: waiters)
    assert presence_of(waiters[0]) is Presence.WAITING
    site.network.reset(lambda wire: True)
    site.wait(lambda: presence_of(waiters[0]) is Presence.GONE, 1)


def test_a_method_that_only_the_standby_has_is_refused():
    site = with_a_standby(extended)
    with pytest.raises(Exception, match="If your class has a later version"):
        call(site, extended.Till.sum, client=site.network.client(10, extended.Till, servers="balancer:1"))


def test_a_client_that_can_reach_the_leader_goes_there():
    site = with_a_standby()
    site.network.unreachable = set()
    site.network.reset(lambda wire: True)
    assert (call(site, SELL, 1, 1), {wire.server_id for wire in site.network.wires}) == (1, {site.leader()})


@pytest.mark.parametrize("seed", range(2))
def test_each_command_counts_once_although_the_tunnel_breaks(seed):
    site = with_a_standby(seed=seed)
    values, clients, tunnels = watch(site), [site.client(["balancer"]) for _ in range(3)], set()
    for name in site.ids:
        lose_frames(site, name, lambda: site.rng.random() < 0.05)
    for _ in range(10):
        numbers = {site.begin_sale(client, 1) for client in clients * 3}
        site.wait(lambda numbers=numbers: numbers <= site.told.keys())
        tunnels.add(tunnel_of(site))
    assert (sorted(site.told.values()), len(tunnels) > 2) == ([*range(1, 91)], True)
    site.wait(lambda: values[-1] == site.told)


def test_a_command_without_a_reply_has_an_unknown_outcome():
    site = with_a_standby()
    client = site.client(["balancer"], 5)
    call(site, SELL, 1, 1, client=client)
    lose_frames(site, site.leader(), lambda: True)
    outcomes = []
    client.call(SELL, (2, 1), {}, outcomes.append)
    site.wait(lambda: 2 in site.cluster.servers["s1"].machine.machine.receipts)
    site.node("s1").typed_tunnels._opened[site.leader()].close()
    site.node("s1").typed_tunnels.is_too_old = lambda peer_id: True
    site.wait(lambda: outcomes)
    assert isinstance(outcomes[0], OutcomeUnknown)


def test_a_command_that_never_left_the_standby_is_known_to_have_done_nothing():
    site = with_a_standby()
    client = site.client(["balancer"], 5)
    call(site, SELL, 1, 1, client=client)
    site.node(site.leader()).typed_tunnels.accept = None
    site.node("s1").typed_tunnels._opened[site.leader()].close()
    with pytest.raises(Unavailable):
        call(site, SELL, 2, 1, client=client)


def test_calls_and_a_watch_go_on_through_the_switch():
    site, amounts = with_a_standby(), [1]
    values = watch(site)
    site.keep_selling(amounts, 0.1)
    for name in "s2", "s3":
        site.goes_on()
        site.deploy(name, capped)
    site.goes_on()
    amounts.clear()
    site.check(capped)
    site.wait(lambda: values[-1] == site.told)
    assert sorted(site.told.values()) == [*range(1, len(site.told) + 1)]
    assert [*map(len, values)] == sorted({*map(len, values)})


def test_watches_outlast_the_timeout_and_end_with_their_clients(monkeypatch):
    monkeypatch.setattr(port, "MAX_WATCHES", 1)
    site = with_a_standby()
    clients = [site.client(["balancer"], 3) for _ in range(2)]
    watches = [watch(site, client) for client in clients]
    site.run(4)
    call(site, SELL, 1, 1)
    site.wait(lambda: watches == [[{}, {1: 1}]] * 2, 3)
    at_leader = tunnel_of(site).on_message.__self__._watches
    site.wait(lambda: len(at_leader) == 2)
    site.network.unreachable.add("s1")
    site.network.reset(lambda wire: True)
    site.wait(lambda: not at_leader, 1)


def test_users_have_their_rights():
    site = with_a_standby()
    change_user(site, ChangeKind.ADD, "ann")
    change_user(site, ChangeKind.ADD, "bob", may_write=False)
    assert call(site, SELL, 1, 1, client=client_of(site, "ann")) == 1
    for client in client_of(site, "bob"), client_of(site, "ann", "wrong"), client_of(site, "", ""):
        with pytest.raises(NotAllowed):
            call(site, SELL, 2, 1, client=client)
    values = watch(site, client_of(site, "bob"))
    change_user(site, ChangeKind.REMOVE, "bob")
    site.wait(lambda: values[1:])
    assert (values[0], isinstance(values[1], Refusal), "user" in str(values[1])) == ({1: 1}, True, True)


def test_a_standby_forwards_a_key_with_its_user_unless_the_leader_is_too_old(monkeypatch):
    site, sell = with_a_standby(), idempotent(SELL, "k")

    def sell_as(user, *args):
        return call(site, sell, *args, client=client_of(site, user))

    for name in "ann", "bob":
        change_user(site, ChangeKind.ADD, name)
    assert (sell_as("ann", 1, 5000), sell_as("bob", 2, 7), sell_as("ann", 1, 5000)) == (5000, 5007, 5000)
    with pytest.raises(KeyReused):
        sell_as("ann", 2, 7)
    transport = site.node("s1")._server.transport
    older = {name: attrs.evolve(each, level=Level.V0_15) for name, each in transport.identities().items()}
    monkeypatch.setattr(transport, "identities", lambda: older)
    with pytest.raises(UpgradePending, match=site.leader()):
        sell_as("ann", 1, 5000)
    assert not tunnel_of(site).is_closed


def test_the_leader_refuses_a_user_whose_removal_the_standby_has_yet_to_apply():
    site = with_a_standby()
    for name in "ann", "bob":
        change_user(site, ChangeKind.ADD, name)
    site.node("s1")._extension.holds_state = lambda: True
    change_user(site, ChangeKind.REMOVE, "bob")
    with pytest.raises(Refusal, match="this cluster has users"):
        call(site, RECEIPTS, client=client_of(site, "bob"))


def test_a_forbidden_command_leaves_the_tunnel_of_the_others_open():
    site = with_a_standby()
    call(site, SELL, 1, 1)
    connection = [*site.network.factories["s1"].connections][-1]
    connection.dataReceived(port.encode(port.Command(99, "7-0000abcd", 1, 1, UPGRADE)))
    site.run(0.5)
    assert (connection.is_connected, tunnel_of(site).is_closed) == (False, False)


def test_calls_are_repeated_if_either_end_of_the_tunnel_is_full(monkeypatch):
    monkeypatch.setattr(relay, "FULL_BYTES", 200)
    site = with_a_standby()
    factory, client, texts = site.network.factories[site.leader()], site.client(["balancer"]), set()
    factory.limits, take = attrs.evolve(factory.limits, unread_bytes=1), client.protocol.calls._take_refusal
    client.protocol.calls._take_refusal = lambda call, refused, now: (
        texts.add(refused.text[:16]) or take(call, refused, now)
    )
    for _ in range(8):
        site.begin_sale(client, 1)
    site.wait(lambda: len(site.told) == 8)
    assert (sorted(site.told.values()), texts) == ([*range(1, 9)], {"too many request", "too many results"})


def test_the_leader_postpones_queries_until_the_tunnel_has_sent_earlier_replies(monkeypatch):
    monkeypatch.setattr(port, "POSTPONE_BYTES", 1)
    site, outcomes, unsent = with_a_standby(), [], []
    client = site.client(["balancer"])
    call(site, RECEIPTS, client=client)
    tunnel, send = tunnel_of(site), tunnel_of(site).send
    tunnel.send = lambda data: unsent.append(tunnel.outgoing_bytes) or send(data)
    for _ in range(2):
        client.call(RECEIPTS, (), {}, outcomes.append)
    site.wait(lambda: len(outcomes) == 2)
    assert unsent == [0, 0]


def test_new_queries_do_not_overtake_postponed_ones_while_the_tunnel_is_busy(monkeypatch):
    monkeypatch.setattr(port, "POSTPONE_BYTES", 1_000_000)
    site = with_a_standby()
    call(site, RECEIPTS)
    connection = tunnel_of(site).on_message.__self__
    connection.send(port.encode(port.Result(99, bytes(1_000_000))))
    assert site.cluster.run_until(lambda: 0 < tunnel_of(site).outgoing_bytes < 900_000)
    connection.send(port.encode(port.Result(100, b"")))
    assert connection.presence(101) is Presence.BEHIND
    site.wait(lambda: connection.presence(101) is Presence.WAITING)

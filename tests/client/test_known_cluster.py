"""The connections of one client share what they learn about the cluster's members."""

from __future__ import annotations

import random

import pytest

from tests.support.clients import Client
from txraft.client.protocol import ClientProtocol, ClientSettings
from txraft.typed.calls.wire import VERSION, Welcome

OLD, NEW = ("a:1", "b:1", "c:1"), ("d:1", "e:1", "f:1")


def connection(settings):
    """Return a connection that has started its first query."""
    client = Client()
    client.protocol = ClientProtocol(settings, random.Random(1))
    client.query()
    client.run()
    return client


def welcome(client, servers, address, term, cluster_id="ours", is_cut_off=False):
    fields = {"cluster_id": cluster_id, "is_cut_off": is_cut_off, "term": term, "address": address}
    client.reply(Welcome(VERSION, servers, "", 1000, **fields))


def replaced_cluster(spread=False):
    """Return the settings, a connection that has stayed at a, and one that has followed the replacements to d."""
    settings = ClientSettings("a:1", spread=spread)
    idle = connection(settings)
    welcome(idle, OLD, "a:1", term=1)
    busy = connection(settings)
    welcome(busy, ("a:1", "d:1"), "a:1", term=1)
    busy.lose()
    assert busy.address == "d:1"
    welcome(busy, NEW, "d:1", term=5)
    return settings, idle, busy


@pytest.mark.parametrize("spread", [False, True])
def test_an_idle_connection_moves_to_a_server_that_another_one_has_found(spread):
    settings, idle, _ = replaced_cluster(spread)
    idle.down.update(OLD)
    idle.lose()
    assert idle.address in NEW and sorted(settings.cluster.members) == [*NEW]


@pytest.mark.parametrize(
    "outdated",
    [
        pytest.param(((), "", 0, ""), id="empty"),
        pytest.param(((), "", None, None), id="empty, of an earlier release"),
        pytest.param((("b:1", "c:1", "d:1"), "a:1", 5), id="removed"),
        pytest.param((OLD, "a:1", 0), id="without a leader"),
        pytest.param((OLD, "a:1", 4), id="in an earlier term"),
        pytest.param((OLD, "a:1", 5, "ours", True), id="with a backlog"),
        pytest.param((OLD, "a:1", 0, "before the recovery"), id="of an earlier cluster, without a leader"),
    ],
)
def test_an_outdated_server_removes_no_members(outdated):
    settings, idle, _ = replaced_cluster()
    welcome(idle, *outdated)
    assert (settings.cluster.cluster_id, settings.cluster.members[:3]) == ("ours", NEW)


@pytest.mark.parametrize(("cluster_id", "members"), [("", NEW), ("theirs", NEW[1:])])
def test_only_a_server_of_a_different_cluster_loses_its_place_among_the_members(cluster_id, members):
    settings, _, busy = replaced_cluster()
    welcome(busy, (), "d:1", 0, cluster_id)
    assert settings.cluster.members == members and busy.address != "d:1"


def test_a_server_without_a_leader_adds_members_until_a_current_server_replaces_them():
    settings = ClientSettings("a:1")
    client = connection(settings)
    welcome(client, OLD, "a:1", term=0)
    assert (settings.cluster.cluster_id, settings.cluster.members) == ("ours", OLD)
    welcome(client, ("a:1", "d:1"), "a:1", term=1)
    assert settings.cluster.members == ("a:1", "d:1")


def test_a_restored_cluster_replaces_the_members_despite_its_lower_term():
    settings, idle, _ = replaced_cluster()
    for members in (("a:1", "g:1", "h:1"), ("a:1", "g:1")):
        welcome(idle, members, "a:1", 1, "restored")
        assert (settings.cluster.cluster_id, settings.cluster.members) == ("restored", members)


def test_a_restored_cluster_is_accepted_although_the_listed_server_lags():
    settings, idle, _ = replaced_cluster()
    welcome(idle, ("a:1", "g:1"), "a:1", 1, "restored", is_cut_off=True)
    assert (settings.cluster.cluster_id, settings.cluster.members) == ("restored", (*NEW, "a:1", "g:1"))


def test_a_replaced_server_is_not_mistaken_for_a_load_balancer_and_tried_first():
    """Its host may be switched off, so that each attempt takes seconds."""
    _, _, busy = replaced_cluster()
    busy.now += 10
    busy.lose()
    busy.sleep()
    assert busy.address in NEW[1:]


def test_a_former_members_address_that_leads_to_another_server_is_a_load_balancer():
    settings = ClientSettings("a:1")
    client = connection(settings)
    welcome(client, ("a:1",), "a:1", term=1)
    for _ in range(2):
        welcome(client, NEW, "d:1", term=2)
    client.lose()
    client.sleep()
    assert client.address == "a:1"


@pytest.mark.parametrize("address", ["c:1", "gateway:1"])
def test_a_new_connection_starts_at_an_address_that_has_worked(address):
    """For example in a forked child. A firewall may block the other addresses."""
    settings = ClientSettings(address)
    welcome(connection(settings), OLD, "c:1", term=1)
    assert connection(settings).address == address


def test_a_new_connection_with_spread_skips_a_listed_server_until_it_is_a_member_again():
    settings, _, busy = replaced_cluster(spread=True)
    assert connection(settings).address == "d:1"
    welcome(busy, (*NEW, "a:1"), "d:1", term=5)
    assert connection(settings).address == "a:1"


def test_separate_clients_with_equal_arguments_share_nothing():
    settings, _, _ = replaced_cluster()
    assert settings == ClientSettings("a:1") and not ClientSettings("a:1").cluster.members

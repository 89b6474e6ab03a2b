"""A client checks which cluster a server belongs to."""

from __future__ import annotations

import pytest

from tests.support.clients import Client
from txraft.typed.calls.wire import VERSION, Hello, Welcome


def welcome(client, cluster_id):
    client.reply(Welcome(VERSION, ("a:1", "learned:1"), "", 1000, cluster_id=cluster_id))


def moved_to_a_learned_address():
    client = Client("a:1")
    call = client.query()
    client.run()
    welcome(client, "ours")
    client.lose()
    assert client.address == "learned:1"
    return client, call


@pytest.mark.parametrize("cluster_id", ["theirs", ""])
def test_a_server_of_another_cluster_or_of_none_at_a_learned_address_gets_no_request(cluster_id):
    client, call = moved_to_a_learned_address()
    client.down.add("a:1")
    welcome(client, cluster_id)
    while call not in client.outcomes:
        if client.address == "learned:1":
            # A server without a cluster is asked again, because it may be a member that is starting.
            assert cluster_id == "" and all(isinstance(request, Hello) for request in client.requests)
            welcome(client, cluster_id)
        else:
            client.sleep()


@pytest.mark.parametrize("cluster_id", ["ours", None])
def test_a_server_of_the_cluster_or_of_an_earlier_release_is_used_at_a_learned_address(cluster_id):
    client, call = moved_to_a_learned_address()
    welcome(client, cluster_id)
    client.answer()
    assert client.outcomes == {call: b"done"}


def test_a_restored_cluster_is_accepted_at_a_given_address_and_then_at_those_that_it_names():
    client, call = moved_to_a_learned_address()
    for address in ("learned:1", "a:1", "learned:1"):
        while not client.address:
            client.sleep()
        assert client.address == address
        welcome(client, "restored")
        if address == "a:1":
            assert any(not isinstance(request, Hello) for request in client.requests)
            client.lose()
    client.answer()
    assert client.outcomes == {call: b"done"}

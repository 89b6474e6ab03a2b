"""Which servers accept each other, as a table, and what a server remembers about others."""

from __future__ import annotations

import attrs
import pytest

from txraft import __version__
from txraft._proto import raft_pb2
from txraft.core.levels import CURRENT, OLDEST_PEER
from txraft.core.membership import Contact
from txraft.formats.codec import PROTOCOL_VERSION, Hello, decode_hello, encode_hello
from txraft.formats.framing import HEADER_BYTES
from txraft.interfaces import Addresses, Identity
from txraft.net.handshake import MAX_HELLO_BYTES, MAX_STRANGERS, Registry, quoted, refusal_of

EPOCH = "blue.0.0000000b"
US = Identity(EPOCH, "s1", 11)
FOUNDER = Identity("blue", "s1", 11)
PASSIVE = Identity("", "s1", 11)
GOOD = Hello(PROTOCOL_VERSION, EPOCH, "s2", "s1", 22, "s2:8877", "s2:29998", level=CURRENT)
LOST = "'s2' has lost its data, or has another server's data: remove it from the cluster and add it again"
REJOIN = "give it an empty data directory, and run `raftctl add`"
WHICH = (
    "If they should not be connected, correct the address in raft.conf. Otherwise, find out which cluster has your "
    f"data. Then, for each server of the other one: {REJOIN}"
)
TOO_OLD = (
    f"'s2' runs a release of txraft before {OLDEST_PEER.release}, but its peer runs {__version__}, and needs "
    f"{OLDEST_PEER.release} or later: upgrade txraft on 's2'. No data is lost; see "
    "docs/upgrade.md#from-an-older-release"
)
WRONG_IN_EVERYTHING = Hello(9, "red", "s9", "s7", 99)


@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ({}, None),
        ({"cluster_id": ""}, None),
        (
            {"protocol_version": 2},
            "'s2' speaks protocol version 2, but 's1' speaks version 1: install the same release of txraft on both",
        ),
        (
            {"protocol_version": 0},
            "'s2' speaks protocol version 0, but 's1' speaks version 1: install the same release of txraft on both",
        ),
        (
            {"receiver_id": "s3"},
            "'s2' wants to reach 's3', but 's1' has this address: correct the address of 's3'",
        ),
        ({"receiver_id": ""}, "'s2' wants to reach '', but 's1' has this address: correct the address of ''"),
        ({"server_id": "s1"}, "two servers have the id 's1': give each its own `server_id` in raft.conf"),
        ({"server_id": ""}, "'' is not a valid server id"),
        ({"server_id": "s\n"}, r"'s\n' is not a valid server id"),
        ({"server_id": "s9"}, None),
        (
            {"server_id": "s9", "cluster_id": ""},
            "'s9' is not a member of the cluster: run `raftctl add` to make it one",
        ),
        (
            {"server_id": "s9", "cluster_id": "blue"},
            "'s9' is not a member of the cluster. If it was removed, it may be stopped. To make it a member, " + REJOIN,
        ),
        ({"incarnation": 23}, None),
        ({"incarnation": 23, "cluster_id": "blue"}, LOST),
        ({"incarnation": 23, "cluster_id": ""}, LOST),
        (
            {"cluster_id": "red"},
            "'s2' belongs to cluster 'red', but 's1' belongs to another one. " + WHICH,
        ),
        (
            {"cluster_id": "blue.1.0000000c"},
            f"'s2' belongs to cluster 'blue.1.0000000c', but 's1' belongs to another one. "
            f"The cluster was recovered without 's1'. If that was intended, make it a member again: {REJOIN}",
        ),
        (
            {"cluster_id": "blue.0.0000000c"},
            "'s2' belongs to cluster 'blue.0.0000000c', but 's1' belongs to another one. " + WHICH,
        ),
        ({"refusal": "no"}, None),
        ({"level": OLDEST_PEER}, None),
        ({"level": CURRENT + 1}, None),
        ({"level": OLDEST_PEER - 1}, TOO_OLD),
        ({"level": 0}, TOO_OLD),
    ],
)
def test_a_hello_is_accepted_or_refused_with_what_to_do(changes: dict[str, object], refusal: str | None) -> None:
    """N11, N13; original 31"""
    assert refusal_of(attrs.evolve(GOOD, **changes), US, ("s2", "s3"), {"s2": 22}) == refusal


@pytest.mark.parametrize(
    ("ours", "theirs", "refusal"),
    [
        ("kv/1", "kv/2", None),
        ("kv", "", None),
        ("", "kv", None),
        (
            "kv/1",
            "counter",
            "'s2' runs the state machine 'counter', but 's1' runs 'kv': set the same `state_machine` in raft.conf",
        ),
    ],
)
def test_a_server_with_another_state_machine_is_refused(ours: str, theirs: str, refusal: str | None) -> None:
    """Another version isn't, and neither is an earlier release of txraft, which doesn't name its machine."""
    us, hello = attrs.evolve(US, machine=ours), attrs.evolve(GOOD, machine=theirs)
    assert refusal_of(decode_hello(encode_hello(hello)), us, ("s2",), {}) == refusal


@pytest.mark.parametrize(
    ("ours", "theirs", "outdated"),
    [("blue.1.0000000b", "blue.0.0000000c", "s2"), ("blue.0.0000000b", "blue.1.0000000c", "s1")],
)
def test_a_refusal_after_a_recovery_names_the_server_that_was_left_out(ours: str, theirs: str, outdated: str) -> None:
    us, hello = attrs.evolve(US, cluster_id=ours), attrs.evolve(GOOD, cluster_id=theirs)
    assert f"The cluster was recovered without '{outdated}'." in (refusal_of(hello, us, ("s2",), {}) or "")


def test_a_refusal_names_the_most_important_problem() -> None:
    """The version comes first, because in another version the other fields may have another meaning."""
    hello, found = WRONG_IN_EVERYTHING, []
    for right in ({"protocol_version": 1}, {"cluster_id": ""}, {"receiver_id": "s1"}, {"server_id": "s2"}, {}):
        found.append(refusal_of(hello, US, ("s2",), {"s2": 22}) or "")
        hello = attrs.evolve(hello, **right)
    words = ["protocol version", "cluster", "wants to reach", "not a member", "lost its data"]
    assert [word for word, text in zip(words, found, strict=True) if word in text] == words


@pytest.mark.parametrize(
    ("cluster_id", "peers", "accepted"),
    [("blue", (), True), ("", (), False), ("blue", ("s3",), True), ("blue", ("s2",), True), ("", ("s2",), True)],
)
def test_a_passive_server_accepts_any_server_of_a_cluster(
    cluster_id: str, peers: tuple[str, ...], accepted: bool
) -> None:
    refusal = refusal_of(attrs.evolve(GOOD, cluster_id=cluster_id), PASSIVE, peers, {})
    assert (refusal is None) is accepted


def test_a_passive_server_accepts_a_member_with_another_data_directory() -> None:
    """M14: its log may end before the entry that names this directory, and the member may be the leader by now."""
    assert refusal_of(GOOD, PASSIVE, ("s2",), {"s2": 23}) is None


def test_a_server_accepts_unknown_servers_of_its_cluster() -> None:
    """M14: an unknown voter may need this server's vote."""
    assert refusal_of(GOOD, US, (), {}) is None
    assert refusal_of(GOOD, US, ("s3",), {}) is None


def test_a_data_directory_is_remembered_until_its_server_is_removed() -> None:
    """original 25: a wiped server isn't taken for the previous one."""
    registry = registry_of("s2")
    wiped = attrs.evolve(GOOD, cluster_id="blue", incarnation=23)
    assert registry.refusal_of(wiped) is None
    registry.learn(GOOD)
    assert registry.refusal_of(GOOD) is None
    assert "lost its data" in (registry.refusal_of(wiped) or "")
    registry.set_peers([Contact("s2"), Contact("s3")])
    assert registry.refusal_of(wiped) is not None
    registry.set_peers([Contact("s3")])
    registry.set_peers([Contact("s2"), Contact("s3")])
    assert registry.refusal_of(wiped) is None


@pytest.mark.parametrize("before", [[], [Contact("s2", is_leaving=True)], [Contact("s2", "", GOOD.incarnation)]])
def test_a_server_that_is_added_again_may_have_a_new_data_directory(before: list[Contact]) -> None:
    """M10: this is also true if the server was connected in between, as a stranger or while it was being removed."""
    registry = registry_of("s3")
    registry.set_peers([*before, Contact("s3")])
    registry.learn(GOOD)
    wiped = attrs.evolve(GOOD, cluster_id="", incarnation=23)
    assert registry.refusal_of(wiped) is not None
    registry.set_peers([Contact("s2"), Contact("s3")])
    assert registry.refusal_of(attrs.evolve(wiped, cluster_id="blue")) is None
    assert registry.is_counted("s2", 23)


def test_the_newest_addresses_count() -> None:
    registry = registry_of("s2")
    assert registry.addresses("s2") == Addresses()
    registry.learn(GOOD)
    registry.learn(attrs.evolve(GOOD, client_address="s2:9999"))
    assert registry.addresses("s2") == Addresses("s2:9999", "s2:29998")


def test_a_passive_server_remembers_only_the_newest_strangers() -> None:
    """N03"""
    registry = registry_of("", us=PASSIVE)
    for number in range(MAX_STRANGERS + 5):
        registry.learn(attrs.evolve(GOOD, server_id=f"x{number}"))
    remembered = [number for number in range(MAX_STRANGERS + 5) if registry.addresses(f"x{number}") != Addresses()]
    assert remembered == list(range(5, MAX_STRANGERS + 5))


def test_a_server_is_not_its_own_peer() -> None:
    assert registry_of("s3 s1 s2").peers == ("s2", "s3")


def test_a_refusal_of_very_long_names_fits_into_a_hello() -> None:
    """N01: the peer accepts no larger frame before the handshake."""
    registry = registry_of("s2")
    for changes in ({"server_id": "\n" * 4000}, {"cluster_id": "é" * 4000}, {"receiver_id": "\x00" * 4000}):
        hello = attrs.evolve(GOOD, **changes)
        refusal = registry.refusal_of(hello)
        assert refusal is not None
        assert refusal.isprintable()
        answer = registry.refuse(hello, refusal)
        assert len(answer) - HEADER_BYTES <= MAX_HELLO_BYTES
        assert decode_hello(answer[HEADER_BYTES:]).refusal == refusal


def test_quoted_text_is_short_and_printable() -> None:
    assert quoted("s2") == "'s2'"
    assert quoted("a\nb\x1b[2J\u202e") == r"'a\nb\x1b[2J\u202e'"
    assert quoted("x" * 1000) == "'" + "x" * 77 + "...'"


def test_fields_of_a_later_version_are_ignored() -> None:
    """N13"""
    later = raft_pb2.AppendEntries(runs=[b"field 6 is repeated there"]).SerializeToString()
    unknown_field_100 = b"\xa2\x06" + bytes([len(later)]) + later
    assert decode_hello(encode_hello(GOOD) + unknown_field_100) == GOOD


def registry_of(peers: str, us: Identity = US) -> Registry:
    registry = Registry()
    registry.us = us
    registry.set_peers([Contact(peer) for peer in peers.split()])
    return registry


def test_an_empty_server_accepts_one_that_lists_it_and_believes_only_the_answer_at_its_address() -> None:
    """N02: anybody can connect and claim a listed server's id. Entry 1 must not name that directory."""
    registry = registry_of("s2", PASSIVE)
    empty = attrs.evolve(GOOD, cluster_id="", wish="w")
    assert registry.refusal_of(attrs.evolve(empty, server_id="s9")) is None
    registry.learn(attrs.evolve(empty, incarnation=99), is_claim=True)
    assert registry.refusal_of(empty) is None
    registry.learn(empty)
    registry.learn(attrs.evolve(empty, incarnation=99), is_claim=True)
    assert registry.incarnations == {"s2": 22}


@pytest.mark.parametrize(
    ("changes", "is_claim"),
    [
        ({}, True),
        ({"receiver_incarnation": 11}, False),
        ({"receiver_incarnation": 0}, False),
        ({"receiver_id": "s7"}, False),
        ({"cluster_id": EPOCH}, False),
    ],
)
def test_a_claim_is_that_another_cluster_has_this_member_with_another_directory(changes, is_claim) -> None:
    registry, claimants = registry_of(""), []
    registry.claimed = claimants.append
    registry.report_claim(attrs.evolve(GOOD, **{"cluster_id": "red.0.0000000c", "receiver_incarnation": 12, **changes}))
    assert claimants == ["'s2'"] * is_claim


SECRETS = (EPOCH, "s1", "s2", "s3", "10.1.1.1:8877", "10.1.1.1:29998", 1111, 2222)
"""The ids of our cluster, servers and data directories, and our addresses."""


@pytest.mark.parametrize("us", [US, FOUNDER], ids=["member", "founder"])
@pytest.mark.parametrize("name", ["", "red", "blue", "blue.0.00000000", "blue.7.00000000"])
@pytest.mark.parametrize("version", [PROTOCOL_VERSION, 9])
def test_a_refused_stranger_learns_nothing(us: Identity, name: str, version: int) -> None:
    """T14: with the cluster's id, the next connection would be accepted."""
    registry = registry_of("s2 s3", attrs.evolve(us, incarnation=1111))
    registry.advertised = Addresses("10.1.1.1:8877", "10.1.1.1:29998")
    registry.learn(attrs.evolve(GOOD, incarnation=2222))
    stranger = Hello(version, name, "s9", "10.0.0.1:29922", 99)
    refusal = registry.refusal_of(stranger)
    assert refusal is not None
    answer = decode_hello(registry.refuse(stranger, refusal)[HEADER_BYTES:])
    told = attrs.astuple(answer)
    assert not [secret for secret in SECRETS for field in told if secret == field or str(secret) in str(field)], told


@pytest.mark.parametrize("level", [0, OLDEST_PEER - 1])
@pytest.mark.parametrize(("us", "is_remembered"), [(PASSIVE, True), (US, False)])
def test_only_an_empty_server_remembers_a_peer_with_data_whose_release_is_too_old(us, is_remembered, level) -> None:
    """M16: otherwise it could bootstrap a second cluster."""
    registry, old = Registry(), attrs.evolve(GOOD, level=level)
    registry.us = us
    registry.refuse(old, registry.refusal_of(old))
    assert [each.cluster_id for each in registry.identities.values()] == [EPOCH] * is_remembered

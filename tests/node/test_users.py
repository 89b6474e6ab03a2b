"""The users of a cluster: their log entries, their place in snapshots, and logins."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.defer import Deferred, execute
from twisted.internet.task import deferLater
from twisted.logger import capturedLogs, formatEvent

from txraft.errors import NotLeader
from txraft.frontend.logins import WRONG_S, Logins
from txraft.interfaces import SnapshotWay
from txraft.node import RaftNode
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.table import SessionTable, decode_entry
from txraft.sessions.users import ANYBODY, ChangeKind, User, UserChange, UserTable
from txraft.testing.world.cluster import Cluster

SECRET = b"correct horse"
ALICE = User("alice", str(PasswordHash.of(SECRET, cost=2)), may_write=False, prefix=b"a:")
BOB = User("bob", str(PasswordHash.of(SECRET, cost=2)))


def table(*users: User) -> UserTable:
    made = UserTable()
    for user in users:
        assert made.apply(UserChange.adding(user)) is None
    return made


def outcome(cluster: Cluster, done: Deferred[Any], seconds: float = 30) -> Any:
    """Return the result of the Deferred, or its exception."""
    results: list[Any] = []
    done.addCallbacks(results.append, lambda failure: results.append(failure.value))
    assert cluster.run_until(lambda: bool(results), seconds)
    return results[0]


def with_logins(node: RaftNode, cluster: Cluster, run: Any = execute) -> Logins:
    """Do what a service for clients does."""
    logins = node.logins = Logins(node, cluster.clock, run, has_keys=True)
    logins.start()
    assert cluster.run_until(lambda: logins.is_ready)
    return logins


def started(**settings: Any) -> tuple[Cluster, RaftNode, Logins]:
    cluster = Cluster(seed=1, **settings)
    cluster.start()
    leader = cluster.elect()
    return cluster, leader, with_logins(leader, cluster)


@pytest.mark.parametrize(
    "change",
    [
        UserChange.adding(ALICE),
        UserChange(ChangeKind.CHANGE, "alice", may_write=True),
        UserChange(ChangeKind.CHANGE, "alice", prefix=b""),
        UserChange(ChangeKind.CHANGE, "alice", may_run_scripts=True),
        UserChange.adding(User("bob", may_run_scripts=False)),
        UserChange(ChangeKind.REMOVE, "alice"),
    ],
)
def test_a_change_is_read_as_it_was_written(change):
    assert decode_entry(change.encode()) == change


def test_damaged_changes_are_refused():
    data = UserChange.adding(ALICE).encode()
    for wrong in (data[:-1], data + b"x", data[:5], b"u\x09" + data[2:], data[:2] + b"\x40" + data[3:]):
        with pytest.raises(ValueError):
            decode_entry(wrong)


def test_a_change_leaves_what_it_does_not_name():
    users = table(ALICE)
    users.apply(UserChange(ChangeKind.CHANGE, "alice", may_write=True))
    assert users.get("alice") == User("alice", ALICE.password, True, b"a:")
    users.apply(UserChange(ChangeKind.CHANGE, "alice", password=BOB.password, prefix=b""))
    assert users.get("alice") == User("alice", BOB.password, True, b"")


def test_a_user_is_added_once_but_the_same_request_may_come_twice():
    users = table(ALICE, ALICE)
    refused: Any = users.apply(UserChange.adding(User("alice", BOB.password)))
    assert str(refused.value) == "there already is a user alice; use `raftctl user change`"
    refused = users.apply(UserChange(ChangeKind.CHANGE, "carol", may_write=True))
    assert str(refused.value) == "there is no user carol"


def test_strangers_have_all_rights_only_without_users():
    assert table().stranger is ANYBODY
    assert table(ALICE).stranger is None
    assert table(ALICE, User("default", BOB.password)).stranger is None
    everybody = User("default", may_write=False)
    assert table(ALICE, everybody).stranger == everybody


def test_a_snapshot_has_the_users():
    sessions = SessionTable()
    assert list(sessions.image()) == [], "without users, snapshots are those of earlier versions"
    for user in (BOB, ALICE):
        sessions.users.apply(UserChange.adding(user))
    image = sessions.image()
    sessions.users.apply(UserChange(ChangeKind.REMOVE, "bob"))
    restored = SessionTable()
    for chunk in image:
        restored.add(chunk)
    assert list(restored.users) == [ALICE, BOB]
    assert list(sessions.users) == [ALICE]


def test_a_snapshot_says_that_there_were_users():
    """Later entries of the log may have rights, which earlier versions don't know."""
    sessions = SessionTable()
    sessions.users.apply(UserChange.adding(BOB))
    sessions.users.apply(UserChange(ChangeKind.REMOVE, "bob"))
    restored = SessionTable()
    for chunk in sessions.chunks():
        restored.add(chunk)
    assert len(restored.users) == 0
    assert restored.users.is_used


def test_all_servers_have_the_users_also_after_a_crash_and_from_a_snapshot():
    cluster, leader, logins = started()
    assert outcome(cluster, logins.change(UserChange.adding(ALICE))) is None
    crashed = next(server_id for server_id in cluster.ids if server_id != leader.settings.server_id)
    cluster.crash(crashed)
    assert outcome(cluster, logins.change(UserChange.adding(BOB))) is None
    for number in range(20):
        outcome(cluster, leader.propose(b"%d" % number))
    witness = cluster.servers[leader.settings.server_id].witness
    assert witness is not None
    witness.snapshot_way = SnapshotWay.INLINE
    outcome(cluster, leader.take_snapshot())
    cluster.start(crashed)
    assert cluster.run_until(lambda: all(len(node.sessions.users) == 2 for node in cluster.running()))
    assert [list(node.sessions.users) for node in cluster.running()] == [[ALICE, BOB]] * 3
    cluster.stop()


def test_a_snapshot_ends_the_login_of_a_user_that_was_removed_and_added_again():
    """The server was cut off, and never sees these two entries. The first login may be a thief's."""
    cluster, leader, logins = started()
    for user in (ALICE, BOB):
        assert outcome(cluster, logins.change(UserChange.adding(user))) is None
    away = next(node for node in cluster.running() if node is not leader)
    there = with_logins(away, cluster)
    found = []
    there.on_change = lambda: found.append((there.present(ALICE), there.present(BOB)))
    away_id = away.settings.server_id
    cluster.network.partition([away_id], [other for other in cluster.ids if other != away_id])
    for change in (UserChange(ChangeKind.REMOVE, "alice"), UserChange.adding(User("alice", BOB.password))):
        assert outcome(cluster, logins.change(change)) is None
    for number in range(20):
        outcome(cluster, leader.propose(b"%d" % number))
    cluster.servers[leader.settings.server_id].witness.snapshot_way = SnapshotWay.INLINE
    outcome(cluster, leader.take_snapshot())
    cluster.network.heal()
    assert cluster.run_until(lambda: bool(found))
    assert away.status().snapshots.received == 1
    assert found == [(None, BOB)]
    cluster.stop()


def test_only_the_leader_changes_users():
    cluster, leader, _ = started()
    follower = next(node for node in cluster.running() if node is not leader)
    with pytest.raises(NotLeader):
        with_logins(follower, cluster).change(UserChange.adding(ALICE))


def test_a_server_that_starts_lets_nobody_in_before_it_knows_the_users():
    cluster, leader, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    follower_id = next(server_id for server_id in cluster.ids if server_id != leader.settings.server_id)
    cluster.crash(follower_id)
    cluster.start(follower_id)
    follower = cluster.node(follower_id)
    late = Logins(follower, cluster.clock, execute)
    late.start()
    assert late.present() is None
    assert len(follower.sessions.users) == 0, "it has only begun to read its log"
    assert cluster.run_until(lambda: late.is_ready)
    assert len(follower.sessions.users) == 1


def counted_runs() -> tuple[list[object], Callable[..., Deferred[Any]]]:
    """Return a list, and a function for `Logins` that adds an item to it whenever a password is hashed."""
    hashed: list[object] = []

    def run(function: Any, *arguments: Any) -> Deferred[Any]:
        hashed.append(None)
        return execute(function, *arguments)

    return hashed, run


def test_a_right_password_is_hashed_once():
    hashed, run = counted_runs()
    cluster, leader, _ = started()
    logins = with_logins(leader, cluster, run)
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    assert [outcome(cluster, logins.login("10.0.0.9", "alice", SECRET)) for _ in range(3)] == [ALICE] * 3
    assert outcome(cluster, logins.login("10.0.0.9", "alice", b"wrong")) is None
    assert len(hashed) == 1
    outcome(cluster, logins.change(UserChange(ChangeKind.CHANGE, "alice", password=BOB.password)))
    assert outcome(cluster, logins.login("10.0.0.9", "alice", SECRET)).password == BOB.password
    assert len(hashed) == 2


def test_many_clients_that_come_from_another_server_need_one_hash():
    """After the leader's death, all of them log in at once."""
    hashed: list[object] = []

    def run(function: Any, *arguments: Any) -> Deferred[Any]:
        hashed.append(None)
        return deferLater(cluster.clock, 0.1, function, *arguments)

    cluster, leader, _ = started()
    logins = with_logins(leader, cluster, run)
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    results: list[object] = []
    for number in range(100):
        logins.login(f"10.0.1.{number}", "alice", SECRET).addCallback(results.append)
    assert cluster.run_until(lambda: len(results) == 100, 1)
    assert results == [ALICE] * 100
    assert len(hashed) == 1


def test_guessing_is_slow_whatever_the_number_of_connections_and_slows_down_nobody_else():
    cluster, _, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    began = cluster.clock.seconds()
    results: list[object] = []
    for number in range(10):
        logins.login("10.6.6.6", "alice", b"guess%d" % number).addCallback(results.append)
    # The eleventh guess is right, but has to wait, too.
    logins.login("10.6.6.6", "alice", SECRET).addCallback(results.append)
    assert outcome(cluster, logins.login("10.0.0.9", "alice", SECRET)) == ALICE
    assert cluster.clock.seconds() == began
    assert cluster.run_until(lambda: len(results) == 11, 60)
    assert results.count(None) == 10
    assert round(cluster.clock.seconds() - began, 6) >= 10 * WRONG_S
    assert logins._lanes == {}


def test_a_program_that_repeats_a_wrong_password_keeps_others_waiting_only_once():
    cluster, _, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    outcome(cluster, logins.change(UserChange.adding(BOB)))
    began = cluster.clock.seconds()
    results: list[object] = []
    for _ in range(100):
        logins.login("10.0.0.9", "alice", b"old password").addCallback(results.append)
    assert outcome(cluster, logins.login("10.0.0.9", "bob", SECRET)) == BOB
    assert results == [None] * 100
    assert cluster.clock.seconds() - began < WRONG_S + 0.1


def seconds_of(cluster, login, expected):
    began = cluster.clock.seconds()
    assert outcome(cluster, login) == expected
    return round(cluster.clock.seconds() - began, 1)


@pytest.mark.parametrize("name", ["alice", "bob", "removed"])
def test_a_repeated_wrong_password_delays_nobody_else_but_a_new_one_does(name):
    cluster, _, logins = started()
    for user in (ALICE, BOB):
        outcome(cluster, logins.change(UserChange.adding(user)))
    assert outcome(cluster, logins.login("proxy", "alice", SECRET)) == ALICE
    other = ALICE if name == "alice" else BOB
    assert outcome(cluster, logins.login("proxy", name, b"old")) is None
    repeated = logins.login("proxy", name, b"old")
    assert seconds_of(cluster, logins.login("proxy", other.name, SECRET), other) == 0
    assert seconds_of(cluster, repeated, None) == WRONG_S
    logins.login("proxy", "alice", b"new")
    assert seconds_of(cluster, logins.login("proxy", "alice", SECRET), ALICE) == WRONG_S
    assert logins._lanes == logins._checks == {}


def test_a_guesser_cannot_quickly_find_out_which_wrong_password_others_use():
    cluster, _, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    outcome(cluster, logins.login("proxy", "alice", b"old"))
    for number in range(3):
        logins.login("proxy", "alice", b"guess%d" % number)
    assert seconds_of(cluster, logins.login("proxy", "alice", b"old"), None) == 4 * WRONG_S


def test_a_wrong_password_that_becomes_right_works_at_once_on_a_server_that_lags():
    cluster, leader, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    follower = next(each.node for each in cluster.servers.values() if each.node is not leader)
    there = with_logins(follower, cluster)
    assert outcome(cluster, there.login("proxy", "alice", b"next")) is None
    change = UserChange(ChangeKind.CHANGE, "alice", password=str(PasswordHash.of(b"next", cost=2)))
    found = []

    def log_in(_):
        assert follower.sessions.users.get("alice") == ALICE
        return there.login("proxy", "alice", b"next")

    logins.change(change).addCallback(log_in).addBoth(found.append)
    assert cluster.run_until(lambda: found, WRONG_S / 2)
    assert found[0].password == change.password


def test_a_server_keeps_only_hashes_of_the_latest_wrong_passwords(monkeypatch):
    monkeypatch.setattr("txraft.frontend.logins.MAX_WRONG", 2)
    cluster, _, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    for password in (b"old password", b"guess 1", b"old password", b"guess 2"):
        outcome(cluster, logins.login("proxy", "alice", password))
    assert len(logins._wrong) == 2 and "old password" not in repr(vars(logins))
    logins.login("proxy", "alice", b"old password")
    assert seconds_of(cluster, logins.login("proxy", "alice", SECRET), ALICE) == 0


def test_a_guess_whose_client_has_left_is_not_checked():
    cluster, _, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    began = cluster.clock.seconds()
    for number in range(9):
        guess = logins.login("10.6.6.6", "alice", b"guess%d" % number)
        guess.addErrback(lambda failure: None)
        guess.cancel()
    assert outcome(cluster, logins.login("10.6.6.6", "alice", SECRET)) == ALICE
    assert cluster.clock.seconds() - began < 2 * WRONG_S


def test_guessing_for_many_users_at_one_address_takes_little_work():
    hashed, run = counted_runs()
    cluster, leader, _ = started()
    logins = with_logins(leader, cluster, run)
    for number in range(10):
        outcome(cluster, logins.change(UserChange.adding(User(f"user{number}", BOB.password))))
        logins.login("10.6.6.6", f"user{number}", b"guess")
    cluster.run(5 * WRONG_S + 0.1)
    assert 5 <= len(hashed) <= 6


def test_a_client_that_leaves_before_the_answer_gains_no_time():
    cluster, _, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    began = cluster.clock.seconds()
    for _ in range(5):
        guess = logins.login("10.6.6.6", "alice", b"guess")
        guess.addErrback(lambda failure: None)
        guess.cancel()
    assert outcome(cluster, logins.login("10.6.6.6", "alice", SECRET)) == ALICE
    assert WRONG_S <= cluster.clock.seconds() - began < 2 * WRONG_S


def test_the_log_names_the_user_of_a_wrong_password_but_no_unknown_name():
    cluster, _, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    with capturedLogs() as events:
        for name in ("alice", "a password"):
            assert outcome(cluster, logins.login("10.0.0.9", name, b"wrong")) is None
    lines = [formatEvent(event) for event in events]
    assert "wrong password for the user alice from 10.0.0.9" in lines
    assert "login of an unknown user from 10.0.0.9" in lines
    assert "a password" not in "".join(lines)


def test_an_unknown_user_takes_as_long_as_a_wrong_password():
    cluster, _, logins = started()
    outcome(cluster, logins.change(UserChange.adding(ALICE)))
    times = []
    for name in ("alice", "nobody"):
        began = cluster.clock.seconds()
        assert outcome(cluster, logins.login("10.0.0.9", name, b"wrong")) is None
        times.append(round(cluster.clock.seconds() - began, 3))
    assert times == [WRONG_S] * 2


def test_a_login_fails_if_the_password_changes_while_it_is_checked():
    cluster, leader, logins = started()
    outcome(cluster, logins.change(UserChange.adding(BOB)))
    hashed: Deferred[None] = Deferred()

    def slowly(check: Callable[[], bool]) -> Deferred[bool]:
        return execute(check) if hashed.called else hashed.addCallback(lambda _: check())

    logins = with_logins(leader, cluster, slowly)
    login = logins.login("10.0.0.1", "bob", SECRET)
    other = str(PasswordHash.of(b"another password", cost=2))
    assert outcome(cluster, logins.change(UserChange(ChangeKind.CHANGE, "bob", password=other))) is None
    hashed.callback(None)
    assert outcome(cluster, login) is None

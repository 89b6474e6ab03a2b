"""`raftctl recover`: one server becomes a new cluster. A crash or a failing disk loses none of its entries."""

from __future__ import annotations

import contextlib
import errno
import io
import random

import attrs
import pytest
from twisted.internet.defer import fail
from twisted.logger import formatEvent

from tests.support.changes import decided, outcome
from tests.support.core_text import membership
from tests.support.recovery import CONFIG, configuration, load_cluster_id, real_store, recover_disk
from tests.support.storage_cases import Server, count_calls, entries, run, with_each_call_failing
from txraft.admin.cli.failing import CannotRecover
from txraft.admin.cli.raftctl import main
from txraft.admin.cli.recover import carry_out, disk_state_of, plan_recovery
from txraft.core import cluster_id as ids
from txraft.core.change import Change
from txraft.core.membership import Membership
from txraft.core.messages import HardState
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import StorageError
from txraft.interfaces import Identity, Recovered, Snapshot
from txraft.storage.writer import InlineWriter
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk, Halted

EPOCH = "c.0.0000000e"
ME = Identity(EPOCH, "s1", 77)
OLD = Membership(
    EPOCH, ("s1", "s2", "s3"), incarnations=(("s1", 77), ("s2", 2)), addresses=(("s1", "h:1"), ("s2", "h:2"))
)


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "raft.conf"
    path.write_text(CONFIG)
    return path


def found(*runs, snapshot=None, identity=ME, term=3):
    return Recovered(identity, HardState(term, "s2"), list(runs), snapshot)


def plan(*runs, voters=(), **facts):
    return plan_recovery(disk_state_of(found(*runs, **facts)), voters, random_bits=5)


# -- the plan


@pytest.mark.parametrize(
    ("memberships", "committed"),
    [
        (["s1,s2"], 0),
        # The leader appends the next membership entry only after the one before is committed.
        (["s1,s2", "s1<s1,s2"], 0),
        (["s1,s2", "s1<s1,s2", "s1"], 2),
        (["s1,s2", "s1<s1,s2", "s1", "s1/s4"], 2),
    ],
)
def test_a_second_membership_entry_proves_that_the_first_is_committed(memberships, committed):
    runs = [configuration(index, membership(text)) for index, text in enumerate(memberships, 1)]
    remains = disk_state_of(found(*runs, run(len(runs) + 1, "ab")))
    assert (remains.committed_index, remains.last_index) == (committed, len(runs) + 2)


def test_the_saved_commit_index_counts_up_to_the_end_of_the_log():
    log = [configuration(1, OLD), run(2, "abc")]
    for known, expected in ((0, 0), (3, 3), (9, 4)):
        assert disk_state_of(attrs.evolve(found(*log), commit_index=known)).committed_index == expected


def test_entries_in_a_snapshot_are_committed():
    meta = SnapshotMeta(EPOCH, 40, 2, 5000, OLD.encode(), 7)
    remains = disk_state_of(found(snapshot=Snapshot(meta, 1, b"")))
    assert (remains.committed_index, remains.last_index, remains.last_term, remains.last_time_ms) == (40, 40, 2, 5000)
    assert (remains.membership, remains.membership_index) == (OLD, 7)
    remains = disk_state_of(found(configuration(41, membership("s1"), term=3), snapshot=Snapshot(meta, 1, b"")))
    assert (remains.membership_index, remains.last_term, remains.last_index) == (41, 3, 41)


def test_the_new_cluster_begins_after_the_last_entry_in_a_new_term_and_epoch():
    made = plan(configuration(1, OLD), run(2, "ab", term=2, time_ms=9000))
    assert (made.entry.first_index, made.entry.term, made.entry.time_ms) == (4, 4, 9000)
    assert made.hard_state == HardState(4, "s1")
    assert Membership.decode(made.entry.commands[0]) == made.membership
    assert made.membership == Membership(
        "c.1.00000005", ("s1",), incarnations=(("s1", 77),), addresses=(("s1", "h:1"),)
    )


def test_other_members_get_no_vote_before_they_have_caught_up():
    made = plan(configuration(1, OLD), voters=("s5", "s1", "s4")).membership
    assert (made.voters, made.next_voters) == (("s1",), ("s1", "s4", "s5"))


@pytest.mark.parametrize(
    ("identity", "old", "expected"),
    [("c", "c", "c.1."), ("c", EPOCH, "c.1."), (EPOCH, EPOCH, "c.1."), ("c.3.0000000e", EPOCH, "c.4.")],
)
def test_each_recovery_begins_a_new_epoch(identity, old, expected):
    one = Membership(old, ("s1", "s2"))
    assert (
        plan(configuration(1, one), identity=Identity(identity, "s1", 77)).membership.cluster_id
        == expected + "00000005"
    )


def test_an_interrupted_recovery_is_repeated_in_a_new_epoch():
    first = plan(configuration(1, OLD))
    again = plan(configuration(1, OLD), first.entry, term=4)
    assert not again.is_done
    assert ids.recoveries(again.membership.cluster_id) == 2


@pytest.mark.parametrize(
    ("runs", "voters", "why"),
    [
        ([], (), "s1 has never been a member"),
        ([configuration(1, OLD)], ("s2", "s4"), "names s2, s4, but not this server; add s1"),
    ],
)
def test_recovery_refuses_an_empty_server_and_members_without_this_server(runs, voters, why):
    with pytest.raises(CannotRecover, match=why):
        plan(*runs, voters=voters)


def test_a_cluster_of_one_needs_no_recovery():
    alone = configuration(1, Membership(EPOCH, ("s1",)))
    assert plan(alone).is_done
    assert not plan(alone, voters=("s1", "s4")).is_done


def test_a_lost_majority_needs_a_recovery_although_the_wanted_voters_are_the_same():
    """The others were lost while they were being removed, or after an earlier recovery."""
    removing = configuration(1, Membership(EPOCH, ("s1",), outgoing=("s1", "s2", "s3")))
    assert not plan(removing).is_done
    again = Membership("c.1.0000000e", ("s1", "s4", "s5"))
    made = plan(configuration(1, again), identity=Identity("c.1.0000000e", "s1", 77), voters=("s1", "s4", "s5"))
    assert not made.is_done


# -- on a disk that crashes and fails


LOG_RUNS = [configuration(1, Membership("c", ("s1", "s2"))), run(2, "abc"), run(5, [b"d" * 900], term=2)]


class Survivor(Server):
    """A server with a log and an inline writer."""

    def __init__(self, seed=0):
        super().__init__(seed, segment_bytes=4096)
        self.open()
        self.write(HardState(2, "s2"), LOG_RUNS)
        self.close()

    def recover(self):
        store = self.make_store()
        store._writer = InlineWriter()
        store.snapshots._writer = InlineWriter()
        made = plan_recovery(disk_state_of(store.open(must_exist=True)), (), random_bits=5)
        carry_out(made, store)
        store.close().addErrback(lambda failure: failure.trap(Halted))


def judge(server):
    """
    Check that the disk holds the old server or the new cluster, with all entries.

    Return whether it is the new cluster, and the cluster id.
    """
    after = server.open()
    before = entries(LOG_RUNS)
    assert entries(after.runs)[: len(before)] == before
    assert after.hard_state in (HardState(2, "s2"), HardState(3, "s1"))
    remains = disk_state_of(after)
    is_new = len(entries(after.runs)) > len(before)
    assert ids.recoveries(remains.membership.cluster_id) == is_new
    assert is_new or after.identity.cluster_id == "c"
    assert after.hard_state.term >= remains.last_term, "otherwise the server would not start"
    return is_new, after.identity.cluster_id


def test_a_recovery_is_durable():
    server = Survivor()
    server.recover()
    server.crash("none")
    assert judge(server) == (True, "c.1.00000005")


@pytest.mark.gate
@pytest.mark.parametrize("keep", ["none", "some", "all"])
def test_a_crash_at_any_call_leaves_the_old_server_or_the_new_cluster(keep):
    """D02, D10."""
    outcomes = set()
    for seed in range(6 if keep == "some" else 1):
        for point in range(1, count_calls(Survivor, Survivor.recover) + 1):
            server = Survivor(seed)
            server.disk.halt_at(point)
            # A late crash hits only the closing of files.
            with contextlib.suppress(Halted, StorageError):
                server.recover()
            server.crash(keep)
            outcomes.add(judge(server))
    assert outcomes >= {(False, "c"), (True, "c")}


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_a_failing_disk_leaves_the_old_server_or_the_new_cluster(error):
    """D01, D08."""
    failed = 0
    for server, _, is_told in with_each_call_failing(Survivor, Survivor.recover, error):
        failed += is_told
        server.crash()
        judge(server)
    assert failed > 10


# -- in clusters


def after_a_disaster(seed):
    """
    Return a stopped cluster: s1 was recovered, s2 has its old disk, s4 and s5 are new.

    It is another `Cluster`, because recovery breaks the invariants of the old one.
    """
    old = Cluster(seed=seed)
    old.start()
    leader = old.elect()
    for number in range(5):
        outcome(leader.propose(b"%d" % number))
        old.run(0.2)
    old.stop()
    new = Cluster(seed=seed, passive=2)
    for server_id in ("s1", "s2"):
        new.servers[server_id].disk = old.servers[server_id].disk.copy()
    recover_disk(new, "s1")
    return new


def test_a_recovered_server_leads_with_all_data_and_refuses_old_members():
    """M16, M17."""
    cluster = after_a_disaster(1)
    cluster.start("s1", "s2", "s4", "s5")
    leader = cluster.elect()
    assert leader.settings.server_id == "s1"
    assert decided(cluster, leader, Change(voters=("s4", "s5"))).voters == ("s1", "s4", "s5")
    cluster.run(5)
    assert [len(cluster.servers[server_id].machine.commands) for server_id in ("s1", "s4", "s5")] == [5, 5, 5]
    [cluster_id] = {cluster.node(server_id).identity.cluster_id for server_id in ("s1", "s4", "s5")}
    assert cluster_id.endswith(".1.00000005")
    assert cluster.node("s2").raft.leader_id is None
    one, two = (cluster.servers[server_id].transport for server_id in ("s1", "s2"))
    assert not one.shakes_hands_with(two)


def test_an_old_member_can_join_again_with_an_empty_disk():
    cluster = after_a_disaster(2)
    cluster.start("s1", "s4", "s5")
    leader = cluster.elect()
    decided(cluster, leader, Change(voters=("s4", "s5")))
    cluster.servers["s2"].disk = FakeDisk(random.Random(1))
    cluster.start("s2")
    cluster.run(2)
    assert decided(cluster, leader, Change(voters=("s2",))).voters == ("s1", "s2", "s4", "s5")
    assert cluster.run_until(lambda: len(cluster.servers["s2"].machine.commands) == 5, 5)
    for server_id in ("s1", "s2", "s4", "s5"):
        cluster.crash(server_id, "none")
    cluster.start("s2", "s4", "s5")
    assert cluster.elect().identity.cluster_id.endswith(".1.00000005")


def test_a_recovery_that_is_interrupted_after_its_entry_still_counts(monkeypatch):
    cluster = after_a_disaster(3)
    server = cluster.servers["s1"]
    store = cluster._store(server, server.disk, InlineWriter(), InlineWriter())
    made = plan_recovery(disk_state_of(store.open(must_exist=True)), ("s1", "s4"), random_bits=6)
    monkeypatch.setattr(store, "join", lambda _: store.close().addCallback(lambda _: fail(StorageError("cut short"))))
    with pytest.raises(StorageError):
        carry_out(made, store)
    cluster.start("s1", "s2")
    assert cluster.elect().identity.cluster_id.endswith(".2.00000006")
    assert cluster.node("s1").raft.membership.next_voters == ("s1", "s4")


def test_a_recovered_server_logs_why_it_has_not_added_the_others(logged):
    """They aren't running yet, and nobody waits for the outcome."""
    cluster = after_a_disaster(3)
    server = cluster.servers["s1"]
    store = cluster._store(server, server.disk, InlineWriter(), InlineWriter())
    carry_out(plan_recovery(disk_state_of(store.open(must_exist=True)), ("s1", "s4"), random_bits=6), store)
    store.close()
    cluster.start("s1")
    cluster.run(5)
    told = "the members stay as they were: s4 could not catch up: it received nothing for 10 election timeouts"
    assert [told in (formatEvent(event) or "") for event in logged].count(True) == 1


# -- the command


@pytest.fixture
def typed(monkeypatch):
    return lambda text: monkeypatch.setattr("sys.stdin", io.StringIO(text))


@pytest.fixture
def data(config):
    """Create the data of a server. Return a function that reads its files, by path."""
    store = real_store(config)
    store.open()
    cluster_id = load_cluster_id(config)
    store.write(HardState(1, None), [configuration(1, Membership(cluster_id, ("127.0.0.1:29922", "127.0.0.1:29923")))])
    store.write(None, [run(2, "abc")])
    store.close()
    directory = config.parent / "raft-data"
    return lambda: {
        path: path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and path.name != "lock" and path.suffix != ".tmp"
    }


def test_recover_shows_data_and_risks_and_asks_for_the_cluster_name(config, data, typed, capsys):
    typed("blue\n")
    assert main(["recover", "--config", str(config)]) == 0
    shown = capsys.readouterr().out
    for part in (
        "has the data of server 127.0.0.1:29922, cluster blue:",
        "term 1, last entry 4 of term 1",
        "voters 127.0.0.1:29922, 127.0.0.1:29923",
        "known to be committed: nothing; unknown: entries 1 to 4",
        "new entry 5 of term 2 with these members",
        "Type the cluster's name, blue, to continue: ",
        "Start it.",
    ):
        assert part in shown
    recovered = real_store(config).open()
    assert ids.recoveries(recovered.identity.cluster_id) == 1
    assert disk_state_of(recovered).membership.voters == ("127.0.0.1:29922",)


def test_recover_takes_the_server_from_the_variables_of_a_container(config, data, typed, monkeypatch):
    (config.parent / "app").mkdir()
    monkeypatch.chdir(config.parent / "app")
    monkeypatch.setenv("TXRAFT_DATA_DIR", str(config.parent / "raft-data"))
    monkeypatch.setenv("TXRAFT_CLUSTER_NAME", "blue")
    typed("blue\n")
    assert main(["recover"]) == 0
    with contextlib.closing(real_store(config)) as store:
        assert disk_state_of(store.open()).membership.voters == ("127.0.0.1:29922",)


def test_recover_twice_changes_nothing_more(config, data, typed, capsys):
    typed("blue\n")
    assert main(["recover", "--config", str(config)]) == 0
    before = data()
    assert main(["recover", "--config", str(config)]) == 0
    assert "already" in capsys.readouterr().out
    assert data() == before


def test_recover_says_how_to_add_the_other_members(config, data, typed, capsys):
    """They mostly start later. By then, the recovered server has given them up."""
    typed("blue\n")
    members = "127.0.0.1:29922,127.0.0.1:29923,127.0.0.1:29924"
    assert main(["recover", "--config", str(config), "--members", members]) == 0
    assert "`raftctl add 127.0.0.1:29923 127.0.0.1:29924`" in capsys.readouterr().out


@pytest.mark.gate
@pytest.mark.parametrize("answer", ["", "\n", "yes\n", "Blue\n", "blue2\n"])
def test_recover_changes_nothing_without_the_exact_cluster_name(config, data, typed, capsys, answer):
    before = data()
    typed(answer)
    assert main(["recover", "--config", str(config)]) == 1
    assert "not confirmed; nothing was changed" in capsys.readouterr().err
    assert data() == before


def test_recover_changes_nothing_after_ctrl_c(config, data, monkeypatch, capsys):
    class Interrupted(io.StringIO):
        def readline(self, *_: object) -> str:
            raise KeyboardInterrupt

    before = data()
    monkeypatch.setattr("sys.stdin", Interrupted())
    assert main(["recover", "--config", str(config)]) == 1
    assert "not confirmed; nothing was changed" in capsys.readouterr().err
    assert data() == before


def test_recover_refuses_a_running_server(config, data, typed, capsys):
    store = real_store(config)
    store.open()
    before = data()
    typed("blue\n")
    assert main(["recover", "--config", str(config)]) == 1
    assert "in use by another process" in capsys.readouterr().err
    assert data() == before
    store.close()


def test_recover_does_not_create_a_data_directory(config, typed, capsys):
    typed("blue\n")
    assert main(["recover", "--config", str(config)]) == 1
    assert "no server has ever started" in capsys.readouterr().err
    assert not (config.parent / "raft-data").exists()


@pytest.mark.parametrize(
    ("members", "status", "why"),
    [("127.0.0.2", 1, "not this server; add 127.0.0.1:29922"), ("a b", 2, "'a b'")],
)
def test_recover_refuses_wrong_members_before_it_asks(config, data, capsys, members, status, why):
    before = data()
    assert main(["recover", "--config", str(config), "--members", members]) == status
    assert why in capsys.readouterr().err
    assert data() == before


def test_recover_names_an_unreadable_raft_conf(tmp_path, capsys):
    assert main(["recover", "--config", str(tmp_path / "none.conf")]) == 2
    assert "none.conf" in capsys.readouterr().err

"""The verdict that the entries of a comparison lead to."""

from __future__ import annotations

import msgspec
import pytest

from txraft.deploy.replicas.status import alarm_of, describe_findings
from txraft.sessions.comparisons import Check, ComparisonTable, DigestReport, Point, Rebuild, encode
from txraft.sessions.table import SessionTable


class Log:
    """Applies entries to a table. Servers are letters, and each has the data directory 1."""

    def __init__(self, voters="abc", learners="", old_voters=""):
        self.sessions = SessionTable()
        self.table = self.sessions.comparisons
        self.halves = tuple(tuple(half) for half in (voters, old_voters) if half)
        self.members = dict.fromkeys(sorted(voters + learners + old_voters), 1)
        self.index = self.check_index = 0

    def apply(self, entry):
        self.index += 1
        self.table.apply(Point(self.index, self.index * 1000), encode(entry))

    def check(self, states, cluster_id="one"):
        """`states` has a word for each report: the server, its state, and perhaps the method."""
        self.apply(Check(cluster_id, self.halves, self.members))
        self.check_index = self.index
        for word in states.split():
            self.report(word)
        return self.status(cluster_id)

    def report(self, word, **fields):
        digests = {"same": b"", "orders": word[1].encode()}
        self.apply(DigestReport(self.check_index, word[0], 1, method=word[2:], digests=digests, **fields))

    def status(self, cluster_id="one"):
        return describe_findings(self.table.of(cluster_id), self.members, 0, False, "")


def summary(status):
    return status.result, *map("".join, (status.differing, status.quarantined, status.unchecked))


@pytest.mark.parametrize(
    ("cluster", "states", "expected"),
    [
        (("abc",), "a1 b1 c1", ("equal", "", "", "")),
        (("abc",), "a1 b1", ("not checked", "", "", "c")),
        (("abc",), "a1", ("not checked", "", "", "abc")),
        (("abc",), "c2 a1 b1", ("differs", "c", "c", "")),
        (("abc",), "a1 b2 c3", ("differs", "abc", "", "")),
        (("abc",), "a1 b2", ("differs", "ab", "", "c")),
        (("ab",), "a1 b2", ("differs", "ab", "", "")),
        (("abcd",), "a1 b1 c2 d2", ("differs", "abcd", "", "")),
        (("abcde",), "a1 b1 c1 d2 e2", ("differs", "de", "de", "")),
        (("abcde",), "a1 b1 c2", ("differs", "abc", "", "de")),
        # Learners are compared, and have no say.
        (("abc", "xy"), "a1 b1 c2 x2 y2", ("differs", "cxy", "cxy", "")),
        # While the voters change, a majority of the new ones isn't enough.
        (("cde", "", "abc"), "a1 b1 c2 d2 e2", ("differs", "abcde", "", "")),
        # Only the same method is compared.
        (("abc",), "a1 b1 c2new", ("not checked", "", "", "c")),
        (("abcde",), "a1 b1 c1 d2new e3new", ("differs", "de", "", "")),
    ],
)
def test_only_a_majority_of_the_voters_quarantines_a_server(cluster, states, expected):
    assert summary(Log(*cluster).check(states)) == expected


def test_an_alarm_names_the_part_and_the_last_agreement():
    log = Log()
    log.check("a1 b1 c1")
    log.check("a1 b1 c1")
    log.check("a1 b1")
    [sentence] = alarm_of(log.check("a1 b1 c2"))
    assert "state of c differs from the majority's in orders," in sentence
    assert "last agreed at entry 5." in sentence


def test_a_quarantine_lasts_until_the_server_agrees_with_a_majority():
    log = Log()
    log.check("a1 b1 c2")
    assert log.check("a1 b1").quarantined == ("c",)
    assert summary(log.check("a1 c2")) == ("differs", "c", "c", "ab")
    assert log.check("a1 b1 c1new").quarantined == ("c",)
    assert summary(log.check("a1 b1 c1")) == ("equal", "", "", "")


def test_a_report_on_an_earlier_check_is_ignored():
    log = Log()
    log.check("a1 b1")
    earlier = log.check_index
    log.check("a2 b2")
    log.check_index = earlier
    log.report("c1")
    assert summary(log.status()) == ("not checked", "", "", "c")


def test_only_a_state_from_a_newer_snapshot_ends_a_rebuild():
    log = Log()
    log.check("a1 b2 c3")
    log.apply(Rebuild({"b": 1, "c": 1}, kept="a"))
    rebuild_index = log.index
    assert summary(log.check("a1 b2 c2")) == ("differs", "bc", "bc", "a")
    log.report("b1", origin=rebuild_index)
    log.report("c1", origin=rebuild_index - 1)
    assert log.status().rebuilding == ("c",)


@pytest.mark.parametrize("members", [{"a": 1, "b": 1}, {"a": 1, "b": 1, "c": 2}])
def test_an_alarm_ends_when_its_data_directory_leaves_the_cluster(members):
    log = Log()
    log.check("a1 b1 c2")
    log.members = members
    assert log.status().differing == ()
    log.check("")
    assert log.table.of("one").alarms == {}


def test_a_restored_cluster_begins_without_an_alarm():
    log = Log()
    log.check("a1 b1 c2")
    assert log.table.of("restored") is None
    assert [log.table.needs_check(cluster_id, log.members) for cluster_id in ("one", "restored")] == [False, True]
    assert log.check("a1", "restored").differing == ()


def test_a_snapshot_keeps_the_alarm():
    log, restored = Log(), SessionTable()
    assert [*log.sessions.image()] == []
    log.check("a1 b1 c2")
    [chunk] = log.sessions.image()
    restored.add(chunk)
    assert restored.comparisons.of("one") == log.table.of("one")
    with pytest.raises(ValueError, match="truncated"):
        SessionTable().add(chunk[:-1])


@pytest.mark.parametrize("data", [b"", b"\xc1", encode({"type": "later"}), encode({"type": "check"}), b"\x91" * 9999])
def test_a_damaged_entry_is_ignored(data):
    table = ComparisonTable()
    table.apply(Point(1, 1), data)
    assert table.records() == []


def test_hashes_of_snapshots_change_nothing_in_the_table_before_the_first_timed_check():
    """Entries from release 0.7 must replay to the same table."""
    log = Log()
    log.check("")
    for word in ("a1", "b1", "c2"):
        log.report(word, problem="no digest")
    [record] = log.table.records()
    _, stored = msgspec.msgpack.decode(record[5:])
    assert [*stored] == ["current", "previous", "all_agreed", "agreed", "alarms", "sources"]
    assert [*stored["current"]["check"]] == ["type", "cluster_id", "halves", "members"]
    assert (stored["agreed"], stored["sources"]) == ({}, [])

"""The tables that `raftctl` and the manhole print."""

from __future__ import annotations

import pytest
from twisted.trial.unittest import SynchronousTestCase

from txraft.admin import tables
from txraft.admin.operations.operations import Operations
from txraft.core.change import Change
from txraft.testing.world.cluster import Cluster


def operations(size: int = 3, passive: int = 0) -> tuple[Cluster, Operations]:
    """Return a cluster with a leader, and the leader's operations."""
    cluster = Cluster(seed=1, size=size, passive=passive)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    return cluster, Operations(leader, read_server_id=str, seconds=lambda: cluster.clock.now, read_command=str.encode)


class TableTests(SynchronousTestCase):
    def test_columns_are_aligned_and_numbers_are_right_justified(self) -> None:
        lines = tables.table(("name", "entries"), [("a", 1), ("long name", 12345), ("b", None)])
        self.assertEqual(
            lines, ["name       entries", "a                1", "long name   12,345", "b                -"]
        )

    def test_an_empty_table_is_its_header(self) -> None:
        self.assertEqual(tables.table(("name", "entries"), []), ["name  entries"])

    def test_control_characters_are_escaped(self) -> None:
        lines = tables.table(("name",), [("\x1b[2J\r\nx\u202e",)])
        self.assertEqual(lines, ["name", "\\x1b[2J\\r\\nx\\u202e"])
        self.assertTrue(all(line.isprintable() for line in tables.why(["\x1b]0;\x07"])))

    def test_durations_have_two_units_at_most(self) -> None:
        seconds = (0.5, 61, 3661, 90_061)
        self.assertEqual([*map(tables.duration, seconds)], ["0 s", "1 min 1 s", "1 h 1 min", "1 d 1 h"])


class AnswerTests(SynchronousTestCase):
    """Tables of real answers. These tests fail if a field is renamed."""

    def test_members_shows_one_row_for_each_server(self) -> None:
        _, found = operations()
        rows = [line.split() for line in tables.members(found.members())]
        self.assertEqual([row[0] for row in rows], ["server", "s1", "s2", "s3"])
        self.assertEqual(sorted(row[1] for row in rows[1:]), ["leader", "voter", "voter"])

    def test_a_long_reason_for_a_lost_link_follows_below_the_table(self) -> None:
        _, found = operations()
        why = "refused by the peer: 's2' belongs to another cluster, which was recovered without it\x1b"
        lines = tables.members(
            [member | {"link": why} if member["is_leader"] else member for member in found.members()]
        )
        [leader_id] = [member["server_id"] for member in found.members() if member["is_leader"]]
        self.assertEqual(lines[-1], f"{leader_id}: {tables.printable(why)}")
        self.assertEqual(len(lines), 5)
        self.assertEqual(sum(" refused by the peer  " in line for line in lines), 1)
        self.assertLess(max(map(len, lines[:-1])), 120)

    def test_a_healthy_leader_says_so_in_its_status(self) -> None:
        _, found = operations()
        text = "\n".join(tables.status(found.status()))
        for fact in ("role        leader", "\ncluster     ", "Healthy: all 3 voters are up.", "uptime      "):
            self.assertIn(fact, text)

    @pytest.mark.gate
    def test_status_shows_log_size_newest_snapshot_and_transfers(self) -> None:
        cluster, found = operations()
        text = "\n".join(tables.status(found.status()))
        self.assertRegex(text, r"log +2 entries, [\d,]+ bytes in 1 segment\n")
        self.assertIn("0 taken, 0 sent, 0 received since the start", text)
        found.node.take_snapshot()
        cluster.run(65)
        answer = found.status()
        answer["snapshots"]["transfers"] = [
            transfer | {"server_id": "s2", "direction": "to", "index": 3, "size": 8 << 20}
            for transfer in (
                {"bytes": 2 << 20, "bytes_per_s": float(1 << 20), "remaining_s": 6.0},
                {"bytes": 0, "bytes_per_s": 0.0, "remaining_s": None},
            )
        ]
        text = "\n".join(tables.status(answer))
        self.assertRegex(
            text,
            r"snapshot +up to entry \d of 2023-11-14 22:13:\d\d UTC, \d+ bytes, 1 min [56] s old, "
            r"taken in 0.\d+ s with a stall of 0.0 ms",
        )
        self.assertRegex(text, r"snapshot to +s2: 2.0 MiB of 8.0 MiB \(25 %\), 1.0 MiB/s, 6 s to go")
        self.assertRegex(text, r"snapshot to +s2: 0 bytes of 8.0 MiB \(0 %\), 0 bytes/s, not started")

    def test_a_new_server_says_that_it_is_not_a_member_yet(self) -> None:
        cluster, _ = operations(size=1, passive=1)
        text = "\n".join(tables.status(Operations(cluster.node("s2")).status()))
        self.assertIn("This server isn't a member of any cluster.", text)
        self.assertIn("To add it to one, run `raftctl add` on a member.", text)

    def test_a_dry_run_shows_quorum_failures_and_unreachable_servers(self) -> None:
        _, found = operations(size=1, passive=1)
        text = "\n".join(tables.plan(self.successResultOf(found.change(add=["s2"], dry_run=True))))
        self.assertIn("quorum    1 of 1      2 of 2", text)
        self.assertIn("survives  0 failures  0 failures", text)
        self.assertIn("s2: NOT REACHABLE: ", text)

    def test_a_dry_run_shows_its_warnings(self) -> None:
        _, found = operations(size=1)
        answer = self.successResultOf(found.change(remove=["s9"], dry_run=True))
        self.assertIn("Warning: it may return.", tables.plan(answer | {"warnings": ["it may return."]}))

    def test_a_dry_run_shows_a_refusal(self) -> None:
        _, found = operations(size=1)
        text = "\n".join(tables.plan(self.successResultOf(found.change(remove=["s1"], dry_run=True))))
        self.assertIn("REFUSED: no voter would be left.", text)

    def test_a_dry_run_says_when_nothing_would_change(self) -> None:
        _, found = operations(size=2, passive=1)
        asked: list[dict[str, list[str]]] = [
            {"remove": ["s9"]},
            {"add": ["s1"]},
            {"add": ["s3"]},
            {"remove": ["s1", "s2"]},
        ]
        texts = ["\n".join(tables.plan(self.successResultOf(found.change(**each, dry_run=True)))) for each in asked]
        self.assertEqual(["nothing would change" in text for text in texts], [True, True, False, False])

    def test_progress_is_one_line_while_a_server_catches_up(self) -> None:
        cluster, found = operations(size=1, passive=1)
        self.assertEqual(tables.progress(found.progress()), "")
        done = found.node.change_membership(Change(voters=("s2",)))
        self.assertRegex(
            tables.progress(found.progress()), r"^s2 is catching up: round 1 of at most \d+, entry 0 of \d"
        )
        cluster.run(5)
        self.successResultOf(done)
        self.assertEqual(tables.progress(found.progress()), "")

    def test_progress_of_a_snapshot_is_shown_in_bytes(self) -> None:
        server = {"server_id": "s2", "round": 1, "rounds": 10, "goal_index": 9, "match_index": 0}
        sent = {"server_id": "s2", "bytes": 3 << 20, "size": 12 << 20}
        found = {"catching_up": [server], "snapshots": [sent], "hand_over_to": None}
        self.assertEqual(tables.progress(found), "s2 is catching up from a snapshot: 3.0 MiB of 12.0 MiB (25 %)")

    def test_a_log_table_has_payloads_only_on_request(self) -> None:
        cluster, found = operations(size=1)
        done = found.append("hello")
        cluster.run(1)
        self.successResultOf(done)
        self.assertNotIn("hello", "\n".join(tables.log(found.log())))
        lines = tables.log(found.log(payloads=True))
        self.assertIn("hello", lines[-2])
        self.assertRegex(lines[-1], r"^Entries 1 to \d; committed up to \d\.$")


def cluster_lines(machine, *members):
    """Return the words of each line, from the column of txraft's version on. `members` are the new fields of each."""
    names = "machine_version", "fingerprint", "has_active_code"
    rows = [
        row | dict(zip(names, new, strict=True)) for row, new in zip(operations()[1].members(), members, strict=False)
    ]
    lines = tables.cluster(
        {"members": rows, "machine": dict(zip(("name", "version", "fingerprint"), machine, strict=True))}
    )
    start = lines[0].index("version") + len("version")
    return [" ".join(line[start:].split()) or line for line in lines]


def test_members_shows_versions_of_parts_only_where_they_differ_and_a_dash_for_what_is_unknown():
    members = ("1,mails=1", "aa", True), ("1,mails=2", "bb", False), ("", "", None)
    expected = [
        "Shop code",
        "v1 active",
        "v1 (mails v2) changed (bb), on standby",
        "- -",
        "",
        "Active: Shop v1 (mails v1), code aa",
    ]
    assert cluster_lines(("Shop", "1,mails=1", "aa"), *members) == expected


def test_members_names_a_changed_key_and_marks_a_failed_standby():
    more = {"changed_keys": ["fee", "debug"]}, {"code_failed": True, "fingerprint": "cc"}, {"code_differs": True}
    standby = {"fingerprint": "bb", "has_active_code": False}
    rows = [row | standby | each for row, each in zip(operations()[1].members(), more, strict=True)]
    lines = tables.cluster({"members": rows, "machine": {"name": "seats", "version": "", "fingerprint": "bb"}})
    assert [line[lines[0].index("code") :] for line in lines[1:4]] == [
        "changed key (fee, debug), on standby",
        "changed (cc), FAILED on standby",
        "changed dependency, on standby, computes a different state",
    ]


def test_the_key_value_store_has_a_version_and_no_code():
    assert cluster_lines(("kv", "2", ""), ("3", "", None), ("2", "", None)) == ["kv", "v3", "v2", "", "Active: kv v2"]


def test_the_members_of_a_server_with_an_earlier_release_are_shown_as_before():
    new = "machine_version", "fingerprint", "has_active_code"
    rows = [{name: value for name, value in row.items() if name not in new} for row in operations()[1].members()]
    assert tables.cluster({"members": rows}) == tables.members(rows)

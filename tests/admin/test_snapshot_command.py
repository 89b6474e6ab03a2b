"""`raftctl snapshot`, with stub servers and with simulated ones."""

from __future__ import annotations

import json
from typing import Any

from tests.support.admin_stub import Reply, refusal
from tests.support.raftctl import A, B, OperatingTestCase, SimulatedTestCase, member
from txraft.admin.cli import backup, raftctl
from txraft.admin.problems import NO_LEADER
from txraft.errors import SnapshotRefused

TAKEN = {"last_index": 7, "bytes": 2000, "seconds": 1.5, "stall_s": 0.0042}


def members(*found: dict[str, Any]) -> Reply:
    return 200, {"leader_id": None, "members": list(found)}


class SnapshotTests(OperatingTestCase):
    """Three servers. Server a leads, and server c has no admin port."""

    def setUp(self) -> None:
        super().setUp()
        self.found = [
            member("a:1", admin_address=A, is_leader=True),
            member("b:1", admin_address=B),
            member("c:1", admin_address=""),
        ]
        self.reply: Reply = (200, TAKEN)
        self.servers.handlers = {A: self.answer, B: self.answer}

    def answer(self, path: str, body: Any) -> Reply:
        return members(*self.found) if path == "/v1/members" else self.reply

    def snapshot(self, *arguments: str, is_json: bool = False) -> int:
        options = raftctl.parse(["snapshot", *arguments])
        return self.end(lambda client, screen: backup.take_snapshot(client, screen, options.member), is_json)

    def test_the_leader_takes_the_snapshot_unless_a_server_is_named(self) -> None:
        cases = [((), A), (("b",), B), (("b:1",), B), (("a",), A)]
        for arguments, server in cases:
            self.servers.seen.clear()
            self.assertEqual(self.snapshot(*arguments), 0)
            self.assertEqual(self.servers.seen[-1], f"{server} POST /v1/snapshot")

    def test_index_size_duration_and_stall_are_printed(self) -> None:
        self.assertEqual(self.snapshot(), 0)
        said = "The snapshot has everything up to entry 7: 2,000 bytes, taken in 1.50 s with a stall of 4.2 ms.\n"
        self.assertEqual((self.out.getvalue(), self.err.getvalue()), (said, ""))

    def test_a_snapshot_that_is_already_on_disk_has_no_duration(self) -> None:
        self.reply = (200, {**TAKEN, "seconds": None, "stall_s": None})
        self.assertEqual(self.snapshot(), 0)
        self.assertIn("2,000 bytes, already on disk.", self.out.getvalue())

    def test_json_output_is_the_answer_of_the_server(self) -> None:
        self.assertEqual(self.snapshot(is_json=True), 0)
        self.assertEqual(json.loads(self.out.getvalue()), TAKEN)

    def test_a_refused_snapshot_is_one_sentence_and_exit_status_1(self) -> None:
        self.reply = refusal(SnapshotRefused("nothing has been applied yet"))
        self.assertEqual(self.snapshot(), 1)
        self.assertEqual(self.err.getvalue(), "Nothing has been applied yet. Nothing was done.\n")

    def test_a_server_that_is_not_a_member_or_has_no_admin_port_is_named(self) -> None:
        cases = [("d", "d:1 is not a member of this cluster"), ("c", "he admin port of c:1 is not known")]
        for server, why in cases:
            self.assertEqual(self.snapshot(server), 1)
            self.assertIn(why, self.err.getvalue())
        self.assertEqual([line for line in self.servers.seen if "POST" in line], [])

    def test_a_snapshot_on_the_leader_waits_for_an_election(self) -> None:
        self.found[0]["is_leader"] = False
        self.assertEqual(self.snapshot(), 1)
        self.assertEqual(self.err.getvalue(), f"Not the leader; no leader is known. {NO_LEADER}\n")
        self.assertEqual(self.snapshot("b"), 0, "other servers need no leader")

    def test_a_silent_server_is_a_timeout(self) -> None:
        self.servers.handlers[A] = lambda path, body: members(*self.found) if path == "/v1/members" else None
        self.assertEqual(self.snapshot(), 1)
        self.assertIn("No answer from a:29998", self.err.getvalue())

    def test_an_invalid_server_is_refused_without_a_request(self) -> None:
        self.assertIn("'a b'", self.usage(raftctl.main, "snapshot", "a b"))


class SimulatedSnapshotTests(SimulatedTestCase):
    def test_the_snapshot_is_on_the_disk_of_the_named_server(self) -> None:
        for server_id in (None, self.others[1]):
            taken = self.servers.result(self.client.snapshot(server_id))
            node = self.cluster.node(server_id or self.leader.settings.server_id)
            self.assertEqual(taken["last_index"], node.status().snapshots.index)
        self.assertEqual(self.cluster.node(self.others[0]).status().snapshots.index, 0)

    def test_the_output_describes_the_snapshot(self) -> None:
        status, out, _ = self.end(lambda client, screen: backup.take_snapshot(client, screen, None))
        self.assertEqual(status, 0)
        self.assertRegex(
            out, r"^The snapshot has everything up to entry \d: \d+ bytes, taken in \d.\d\d s with a stall of "
        )

"""Keys that end, on one state machine whose time the test decides. `test_kv_like_redis` compares the commands."""

from __future__ import annotations

import random
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from tests.support.kv import Server, resp
from txraft.interfaces import ITimedStateMachine
from txraft.kv.store import deadlines
from txraft.kv.store.calls import finish
from txraft.kv.store.deadlines import MAX_ENDED, Deadlines
from txraft.kv.store.entries import Op, Query, pack_fields, pack_scan, pack_set
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.scan import SLICE_KEYS

NULL, ABORTED = b"$-1\r\n", b"*-1\r\n"
START_MS = 1_700_000_000_000


def many_that_end(server: Server, count: int) -> list[bytes]:
    """Set keys that all end after 1 s."""
    keys = [b"%d" % number for number in range(count)]
    server.node.propose_many([pack_fields(Op.CALL, [b"psetex", key, b"1000", b"x"]) for key in keys])
    return keys


class EndTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.server = Server()
        self.client = self.server.connect()
        self.server.node.time_ms = START_MS
        self.server.node.pass_time(0)

    def ask(self, line: str) -> bytes:
        return self.client.ask(*line.split())

    def test_a_key_ends_at_the_first_entry_whose_time_is_not_before(self) -> None:
        self.ask("SET a 1 PX 1000")
        self.server.node.pass_time(999)
        self.assertEqual((self.ask("PTTL a"), self.ask("GET a")), (b":1\r\n", b"$1\r\n1\r\n"))
        self.server.node.pass_time(1)
        self.assertEqual((self.ask("PTTL a"), self.ask("GET a")), (b":-2\r\n", NULL))
        self.assertEqual(self.server.machine._state, {})

    def test_the_leader_learns_when_the_next_key_ends(self) -> None:
        machine, node = self.server.machine, self.server.node
        self.assertTrue(verifyObject(ITimedStateMachine, machine))
        self.assertIsNone(machine.next_timer_ms)
        self.ask("SET a 1 PX 500")
        self.ask("SET b 1 PX 300")
        self.assertEqual(machine.next_timer_ms, node.elapsed_ms + 300)
        self.ask("SET b 1")
        self.assertEqual(machine.next_timer_ms, node.elapsed_ms + 500)
        self.ask("PERSIST a")
        self.assertIsNone(machine.next_timer_ms)

    def test_between_two_entries_only_the_time_to_live_changes(self) -> None:
        machine = self.server.machine
        self.ask("SET a 1 PX 1000")
        before = machine.snapshot()
        now_ms = self.server.node.elapsed_ms
        machine.read_elapsed_ms = lambda: now_ms + 400
        self.assertEqual((self.ask("GET a"), self.ask("PTTL a")), (b"$1\r\n1\r\n", b":600\r\n"))
        machine.read_elapsed_ms = lambda: now_ms + 1002
        self.assertEqual(machine.query(bytes([Query.GET]) + b"a"), b"1")
        self.assertEqual(machine.query(pack_fields(Query.CALL, [b"pttl", b"a"])), 1)
        self.assertEqual(machine.snapshot(), before)
        # Its entry has an earlier time.
        self.assertEqual(self.client.ask("EVAL", "return redis.call('pttl', 'a')", 0), b":1000\r\n")

    def test_a_key_that_has_ended_counts_as_changed_for_watch(self) -> None:
        self.ask("SET a 1 PX 1000")
        self.ask("WATCH a")
        self.server.node.pass_time(1000)
        self.client.send(resp("MULTI") + resp("SET", "b", "1"))
        self.assertEqual(self.ask("EXEC"), ABORTED)

    def test_the_time_of_day_does_not_end_a_key(self) -> None:
        node, at_ms = self.server.node, START_MS + 50_000
        self.ask(f"SET a 1 PXAT {at_ms}")
        self.ask("SET b 1 PX 50000")
        node.time_ms += 3_600_000
        node.pass_time(1000)
        self.assertEqual((self.ask("PTTL a"), self.ask("PTTL b")), (b":49000\r\n", b":49000\r\n"))
        self.assertEqual(self.ask("PEXPIRETIME a"), b":%d\r\n" % (at_ms + 3_600_000))
        self.assertEqual(self.ask(f"SET c 1 PXAT {node.time_ms + 700}"), b"+OK\r\n")
        self.assertEqual(self.ask("PTTL c"), b":700\r\n")

    def test_pexpiretime_returns_what_pexpireat_was_given_although_both_clocks_are_rounded(self) -> None:
        at_ms = START_MS + 50_000
        self.ask(f"SET a 1 PXAT {at_ms}")
        for error_ms in (1, -1, 1):
            self.server.node.time_ms += error_ms
            self.server.node.pass_time(1000)
            self.assertEqual(self.ask("PEXPIRETIME a"), b":%d\r\n" % at_ms)

    def test_many_keys_that_end_together_are_removed_in_parts_and_seen_by_nobody(self) -> None:
        machine, node = self.server.machine, self.server.node
        keys = many_that_end(self.server, 3 * MAX_ENDED)
        self.ask("SET last 1")
        node.pass_time(1000)
        left = 3 * MAX_ENDED
        while left:
            left -= MAX_ENDED
            self.assertEqual(len(machine._state), left + 1)
            self.assertEqual(self.ask("DBSIZE"), b":1\r\n")
            found: Any = machine.query(bytes([Query.KEYS]) + b"*")
            self.assertEqual(found if isinstance(found, list) else finish(found), [b"last"])
            page: Any = machine.query(pack_scan(0, SLICE_KEYS, b"*"))
            self.assertNotIn(keys[-1], (page if isinstance(page, list) else finish(page))[1])
            if left:
                # The leader appends another entry at its next tick.
                self.assertEqual(machine.next_timer_ms, node.elapsed_ms + 1)
                node.pass_time(1)
        self.assertIsNone(machine.next_timer_ms)

    def test_scan_returns_full_pages_after_keys_have_ended(self) -> None:
        """A server that has restarted since then returns the same pages."""
        self.client.send(b"".join(resp("SET", str(number), "x", "PX", 1000 + number % 2) for number in range(20)))
        self.ask("SCAN 0")
        machine, node = self.server.machine, self.server.node
        machine.advance(machine.applied_index + 1, node.time_ms + 1000, node.elapsed_ms + 1000)
        [_, page] = machine.query(pack_scan(0, 10, b"*"))  # type: ignore[misc]
        self.assertEqual(len(page), 10)

    def test_flushed_deadlines_are_freed_in_parts(self) -> None:
        machine = self.server.machine
        many_that_end(self.server, 5 * SLICE_KEYS)
        self.ask("FLUSHALL")
        self.assertEqual((machine.expiring, machine.next_timer_ms), (0, None))
        steps = 0
        while machine._garbage:
            before = len(machine._garbage)
            self.ask("SET a 1")
            self.assertLessEqual(before - len(machine._garbage), 2 * SLICE_KEYS)
            steps += 1
        self.assertGreater(steps, 10)

    def test_info_counts_keys_that_end(self) -> None:
        self.ask("SET a 1 EX 10")
        self.ask("SET b 1")
        self.assertIn(b"db0:keys=2,expires=1,", self.ask("INFO keyspace"))


class SnapshotTests(SynchronousTestCase):
    def test_a_restored_machine_ends_its_keys_at_the_same_time(self) -> None:
        server = Server()
        client, node, machine = server.connect(), server.node, server.machine
        node.time_ms = START_MS
        node.pass_time(7)
        many_that_end(server, 3 * SLICE_KEYS)
        client.send(resp("HSET", "h", "a", "1") + resp("PEXPIRE", "h", "400") + resp("SET", "a", "1"))
        node.pass_time(300)
        expected, image = machine.snapshot(), machine.image()
        client.ask("PERSIST", "h")
        self.assertEqual(list(image), expected)
        whole, restored = b"".join(expected), KeyValueMachine()
        restored.restore([whole[start : start + 777] for start in range(0, len(whole), 777)])
        self.assertEqual(restored.snapshot(), expected)
        self.assertEqual(restored.next_timer_ms, node.elapsed_ms + 100)
        restored.advance(restored.applied_index + 1, node.time_ms + 100, node.elapsed_ms + 100)
        self.assertEqual((restored.query(pack_fields(Query.EXISTS, [b"h", b"a", b"0"])), restored.expiring), (2, 3000))

    def test_a_key_may_get_a_deadline_before_the_cluster_counts_time(self) -> None:
        """Its time begins when the cluster's does."""
        server = Server()
        client, machine = server.connect(), server.machine
        server.node.time_ms = START_MS
        client.ask("SET", "a", "1", "PX", "1000")
        client.ask("SET", "b", "1", "PXAT", START_MS + 1000)
        self.assertEqual(machine.next_timer_ms, 1)
        copy = KeyValueMachine()
        copy.restore(machine.snapshot())
        for each in (machine, copy):
            each.advance(3, START_MS + 7, 123_456)
            self.assertEqual((each.expiring, each.next_timer_ms), (2, 124_456))
        self.assertEqual(machine.snapshot(), copy.snapshot())
        for each in (machine, copy):
            each.advance(4, START_MS, 124_456)
            self.assertEqual((len(each), each.next_timer_ms), (0, None))

    def test_version_1_does_not_know_the_time(self) -> None:
        """Its servers aren't told, and their snapshots have no place for it."""
        told, restored = KeyValueMachine(), KeyValueMachine()
        told.advance(1, START_MS, 5000)
        told.apply(1, [pack_set(b"a", b"1")], START_MS)
        restored.restore(told.snapshot())
        upgrade = told.upgrade
        assert upgrade is not None
        for machine in (told, restored):
            machine.apply(2, [upgrade, pack_fields(Op.CALL, [b"psetex", b"b", b"1000", b"x"])], START_MS)
            machine.advance(4, START_MS, 9000)
            self.assertEqual(machine.next_timer_ms, 10_000)
        self.assertEqual(told.snapshot(), restored.snapshot())


def test_deadlines_are_found_in_the_order_of_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "_RUN", 3)
    rng, made, expected = random.Random(1), Deadlines(), dict[bytes, int]()
    for _ in range(5000):
        key, end_ms = b"%d" % rng.randrange(60), rng.randrange(50)
        match rng.choice(["set", "set", "drop", "take"]):
            case "set":
                made.set(key, end_ms)
                expected[key] = end_ms
            case "drop":
                made.drop(key)
                expected.pop(key, None)
            case "take" if rng.random() < 0.1:
                ended = sorted((end, key) for key, end in expected.items() if end <= end_ms)
                assert (made.has_expired(end_ms), made.count_expired(end_ms)) == (bool(ended), len(ended))
                assert made.pop_expired(end_ms) == [key for _, key in ended]
                expected = {key: end for key, end in expected.items() if end > end_ms}
        assert made == expected
        assert made.pairs() == sorted((end, key) for key, end in expected.items())
        assert all(made.runs)


COMMANDS = """
SET K V | SET K V | SET K V PX T | SET K V PX T | SET K V KEEPTTL | SET K V NX | SET K V XX GET | SET K V IFEQ V PX T
SETNX K V | MSET K V K V | MSETNX K V K V | GET K | MGET K K | GETSET K V | GETDEL K | GETEX K PX T | APPEND K V
INCR K | STRLEN K | DEL K K | EXISTS K K | TYPE K | RENAME K K | RENAMENX K K | COPY K K REPLACE | COPY K K | DBSIZE
DELEX K | PEXPIRE K T | PEXPIRE K T NX | PEXPIRE K T XX | PEXPIRE K T GT | PEXPIRE K T LT | PERSIST K | PTTL K
HSET K V V | HGETALL K | HDEL K V | SADD K V V | SREM K V | SUNIONSTORE K K K | SMOVE K K V | SMEMBERS K | ZADD K 1 V
ZPOPMIN K | ZRANGE K 0 -1 | WATCH K | MULTI | EXEC | EXEC | SETRANGE K 2 V | INCRBYFLOAT K 1 | FLUSHALL | KEYS *
SCAN 0
"""


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(4))
def test_keys_that_wait_for_their_removal_change_no_reply(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """One server removes each key at once, and the other one never does."""
    rng = random.Random(seed)
    templates = [line.split() for line in COMMANDS.replace("\n", "|").split("|") if line.strip()]
    values = {"K": ["a", "b", "c", "d"], "V": ["1", "5", "x"], "T": ["1", "5", "20", "50"]}
    prompt, lazy = Server(), Server()
    clients = [server.connect() for server in (prompt, lazy)]
    has_waited = False
    for _ in range(4000):
        if rng.random() < 0.3:
            passed_ms = rng.randrange(1, 20)
            for server, most in ((prompt, 100), (lazy, 0)):
                monkeypatch.setattr(deadlines, "MAX_ENDED", most)
                server.node.pass_time(passed_ms)
        line = [rng.choice(values.get(part, [part])) for part in rng.choice(templates)]
        replies = [client.ask(*line) for client in clients]
        if line[0] == "KEYS":
            replies = [b"".join(sorted(reply.split(b"\r\n"))) for reply in replies]
        assert replies[0] == replies[1], line
        has_waited |= len(lazy.machine._state) > len(prompt.machine._state)
    assert has_waited

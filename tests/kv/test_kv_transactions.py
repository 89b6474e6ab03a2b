"""Transactions and collections where a real Redis can't help: the log, snapshots, limits and upgrades."""

from __future__ import annotations

import random

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.support.kv import Client, Server, resp
from txraft.errors import WrongVersion
from txraft.kv.store.entries import Op, Query, pack_fields, pack_set, pack_set_expiring, pack_transaction
from txraft.kv.store.machine import CORRUPT, KeyValueMachine
from txraft.kv.store.values import MAX_WATCHED, Aborted

ABORTED = b"*-1\r\n"


def apply_one(machine: KeyValueMachine, command: bytes) -> object:
    return machine.apply(machine.applied_index + 1, [command], 0)[0]


def call(machine: KeyValueMachine, *arguments: str) -> object:
    return apply_one(machine, pack_fields(Op.CALL, [argument.encode() for argument in arguments]))


def query(machine: KeyValueMachine, *arguments: str) -> object:
    return machine.query(pack_fields(Query.CALL, [argument.encode() for argument in arguments]))


class TransactionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.server = Server()
        self.client: Client = self.server.connect()

    def test_a_transaction_is_one_entry_of_the_log(self) -> None:
        self.client.send(resp("MULTI") + resp("SET", "a", "1") + resp("INCR", "a") + resp("PING") + resp("GET", "a"))
        self.assertEqual(self.server.node.asked, [])
        self.assertEqual(self.client.ask("EXEC"), b"*4\r\n+OK\r\n:2\r\n+PONG\r\n$1\r\n2\r\n")
        self.assertEqual([(kind, len(requests)) for kind, requests in self.server.node.asked], [("write", 1)])

    def test_a_change_by_another_client_aborts_the_transaction(self) -> None:
        other = self.server.connect()
        for change in (
            ["SET", "a", "1"],
            ["DEL", "a"],
            ["MSET", "b", "1", "a", "1"],
            ["HSET", "a", "b", "1"],
            ["FLUSHDB"],
        ):
            self.client.ask("SET", "a", "0")
            self.client.ask("WATCH", "a")
            if change[0] == "HSET":
                other.ask("DEL", "a")
            other.ask(*change)
            self.client.send(resp("MULTI") + resp("SET", "a", "5"))
            self.assertEqual(self.client.ask("EXEC"), ABORTED, change)

    def test_a_value_that_was_changed_and_restored_counts_as_changed(self) -> None:
        """Also if another client has watched the key since the change."""
        other = self.server.connect()
        self.client.ask("SET", "a", "0")
        self.client.ask("WATCH", "a")
        other.send(resp("SET", "a", "1") + resp("SET", "a", "0") + resp("WATCH", "a"))
        self.client.send(resp("MULTI") + resp("SET", "a", "5"))
        self.assertEqual(self.client.ask("EXEC"), ABORTED)
        other.send(resp("MULTI") + resp("SET", "a", "6"))
        self.assertEqual(other.ask("EXEC"), b"*1\r\n+OK\r\n")

    def test_a_whole_optimistic_update_can_be_sent_at_once(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("WATCH", "a") + resp("GET", "a") + resp("MULTI") + resp("SET", "a", "1") + resp("EXEC"))
        self.assertEqual(len(server.node.asked), 1)
        server.node.answer()
        self.assertEqual(client.received(), b"+OK\r\n$-1\r\n+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n")

    def test_after_a_failed_watch_the_transaction_is_not_carried_out(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("WATCH", "a") + resp("MULTI") + resp("SET", "a", "1") + resp("EXEC"))
        server.node.fail_waiting(ValueError("no"))
        self.flushLoggedErrors(ValueError)
        server.node.answer()
        self.assertTrue(client.received().endswith(b"+QUEUED\r\n" + ABORTED))
        self.assertEqual(len(server.machine), 0)

    def test_reset_and_discard_forget_the_transaction(self) -> None:
        for end, reply in (("DISCARD", b"+OK\r\n"), ("RESET", b"+RESET\r\n")):
            self.client.send(resp("MULTI") + resp("SET", "a", "1"))
            self.assertEqual(self.client.ask(end), reply)
            self.assertEqual(self.client.ask("GET", "a"), b"$-1\r\n")

    def test_lines_after_multi_are_redis_commands(self) -> None:
        self.assertEqual(self.client.send(b"MULTI\r\nset a 1\r\nEXEC\r\n"), b"+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n")

    def test_nothing_is_carried_out_after_a_refused_command(self) -> None:
        """After SELECT, this would be another database."""
        for refused in (["SELECT", "1"], ["SELECT"], ["SUBSCRIBE", "a"], ["KEYS", "*"], ["LPUSH", "a", "b"], ["GET"]):
            client = self.server.connect()
            client.ask("MULTI")
            self.assertTrue(client.ask(*refused).startswith(b"-"), refused)
            client.ask("SET", "a", "1")
            self.assertTrue(client.ask("EXEC").startswith(b"-EXECABORT "), refused)
        self.assertEqual(len(self.server.machine), 0)

    def test_a_transaction_has_the_longest_size_of_a_command(self) -> None:
        client = Server(max_command_bytes=100).connect()
        client.ask("MULTI")
        self.assertEqual(client.ask("SET", "a", "x" * 50), b"+QUEUED\r\n")
        problem = b"-ERR the transaction is longer than max_command_bytes=100\r\n"
        self.assertEqual(client.ask("SET", "b", "x" * 50), problem)
        self.assertTrue(client.ask("EXEC").startswith(b"-EXECABORT "))

    def test_newer_commands_are_refused_until_all_servers_know_them(self) -> None:
        machine = self.server.machine
        upgrade, old = KeyValueMachine().upgrade, KeyValueMachine()
        apply_one(old, pack_set(b"a", b"0"))
        machine.restore(old.snapshot())
        self.server.node.outdated = ["b:1"]
        problem = b"-ERR not supported until all servers run this version of txraft; upgrade b:1\r\n"
        for request in (["HSET", "a", "b", "1"], ["SET", "a", "1", "IFNE", "2"], ["WATCH", "a"]):
            self.assertEqual(self.client.ask(*request), problem)
        self.assertEqual(self.client.ask("SET", "a", "1"), b"+OK\r\n")
        self.client.send(resp("MULTI") + resp("SET", "a", "2"))
        self.assertEqual(self.client.ask("EXEC"), problem)
        self.assertEqual(self.client.ask("GET", "a"), b"$1\r\n1\r\n")
        assert upgrade is not None
        apply_one(machine, upgrade)
        self.assertEqual(self.client.ask("HSET", "h", "b", "1"), b":1\r\n")

    def test_a_newer_command_in_the_log_is_skipped_before_the_upgrade_as_earlier_servers_do(self) -> None:
        """A server that has just started doesn't know yet that version 1 is active, so it may let one through."""
        machine = KeyValueMachine()
        upgrade = machine.upgrade
        assert upgrade is not None
        newer = [
            pack_fields(Op.CALL, [b"hset", b"h", b"a", b"1"]),
            pack_set_expiring(b"k", b"1", 5),
            pack_transaction({}, [(True, pack_set(b"k", b"1"))]),
            pack_fields(Op.WATCH, [b"k"]),
        ]
        self.assertEqual(machine.apply(1, newer, 0), [CORRUPT] * 4)
        self.assertEqual(len(machine), 0)
        restored = KeyValueMachine()
        restored.restore(machine.snapshot())
        for each in (machine, restored):
            # The upgrade counts from the next command on, also in the same call.
            self.assertEqual(each.apply(5, [newer[0], upgrade, newer[0]], 0), [CORRUPT, True, 1])

    def test_the_commands_of_version_2_work_while_a_later_version_waits_for_a_member(self) -> None:
        machine = self.server.machine
        machine.restore([machine.snapshot()[0].replace(b"kv 4", b"kv 2")])
        apply_one(machine, pack_set(b"a", b"1"))
        self.assertEqual((machine.version, machine.upgrade), (2, bytes([Op.UPGRADE, 4])))
        self.assertEqual(self.client.ask("HSET", "h", "b", "1"), b":1\r\n")

    def test_a_server_of_an_earlier_version_refuses_a_later_one(self) -> None:
        machine = KeyValueMachine()
        with self.assertRaisesRegex(WrongVersion, "uses version 5 .* has version 4"):
            apply_one(machine, bytes([Op.UPGRADE, 5]))
        with self.assertRaisesRegex(WrongVersion, "uses version 5"):
            machine.restore([machine.snapshot()[0].replace(b"kv 1", b"kv 5")])


class MachineTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.machine = KeyValueMachine()
        assert self.machine.upgrade is not None
        apply_one(self.machine, self.machine.upgrade)
        call(self.machine, "hset", "h", "a", "1", "b", "2")
        call(self.machine, "sadd", "s", "x", "y")
        call(self.machine, "zadd", "z", "2", "m", "1", "n")

    def check_original(self, machine: KeyValueMachine) -> None:
        self.assertEqual(query(machine, "hgetall", "h"), {b"a": b"1", b"b": b"2"})
        self.assertEqual(query(machine, "smembers", "s"), [b"x", b"y"])
        self.assertEqual(query(machine, "zrange", "z", "0", "-1"), [b"n", b"m"])

    def test_an_image_does_not_show_later_changes_of_collections(self) -> None:
        """S08."""
        expected, image = self.machine.snapshot(), self.machine.image()
        for _ in range(2):
            call(self.machine, "hset", "h", "a", "9")
            call(self.machine, "srem", "s", "x")
            call(self.machine, "zincrby", "z", "5", "n")
        call(self.machine, "rename", "s", "t")
        self.assertEqual(list(image), expected)
        restored = KeyValueMachine()
        restored.restore(expected)
        self.check_original(restored)
        # The first image after a restore must be as safe.
        expected, image = restored.snapshot(), restored.image()
        call(restored, "hdel", "h", "a")
        self.assertEqual(list(image), expected)

    def test_a_copy_changes_independently(self) -> None:
        for key in "hsz":
            call(self.machine, "copy", key, "copy of " + key)
        call(self.machine, "hset", "copy of h", "a", "9")
        call(self.machine, "sadd", "copy of s", "z")
        call(self.machine, "zadd", "copy of z", "9", "n")
        self.check_original(self.machine)

    def test_a_large_collection_is_restored_from_any_chunks(self) -> None:
        members = [str(number) for number in range(50_000)]
        call(self.machine, "sadd", "large", *members)
        chunks = self.machine.snapshot()
        self.assertGreater(len(chunks), 3)
        whole, restored = b"".join(chunks), KeyValueMachine()
        restored.restore([whole[start : start + 77_777] for start in range(0, len(whole), 77_777)])
        self.assertEqual(restored.snapshot(), chunks)
        self.check_original(restored)

    @pytest.mark.gate
    def test_no_chunk_of_a_snapshot_is_much_longer_than_a_value(self) -> None:
        """Not even for long fields, members and watched keys. A server reads each chunk in one step."""
        long = ["x" * 50_000 + str(number) for number in range(100)]
        for member in long:
            call(self.machine, "hset", "long hash", member, member)
            call(self.machine, "sadd", "long set", member)
            call(self.machine, "zadd", "long sorted set", "1", member)
            apply_one(self.machine, pack_fields(Op.WATCH, [member.encode()]))
            apply_one(self.machine, pack_set_expiring(b"y" + member.encode(), b"", 1000))
        chunks = self.machine.snapshot()
        self.assertLess(max(map(len, chunks)), 400_000)
        restored = KeyValueMachine()
        restored.restore(chunks)
        self.assertEqual(restored.snapshot(), chunks)
        self.assertEqual(query(restored, "smembers", "long set"), [member.encode() for member in long])

    def test_spop_removes_what_it_returns(self) -> None:
        members = [str(number) for number in range(100)]
        for count in (0, 1, 50, 99, 100, 101):
            call(self.machine, "sadd", "p", *members)
            popped = call(self.machine, "spop", f"seed{count}", "p", str(count))
            assert isinstance(popped, list)
            self.assertEqual(len(popped), min(count, 100))
            left = query(self.machine, "smembers", "p")
            assert isinstance(left, list)
            self.assertEqual(sorted(popped + left), sorted(member.encode() for member in members))
        self.assertEqual(self.machine.query(bytes([Query.EXISTS]) + b"\0\0\0\1p"), 0)

    def test_many_members_of_a_sorted_set_change_at_once(self) -> None:
        """One by one, 10,000 members of a million kept a server busy for seconds. The result must be the same."""
        rng = random.Random(1)
        together, single = self.machine, KeyValueMachine()
        single.restore(together.snapshot())
        for _ in range(30):
            pairs = [(rng.choice(("-0", "0", "1", "2.5", "-7")), str(rng.randrange(300))) for _ in range(200)]
            removed = [str(rng.randrange(300)) for _ in range(100)]
            call(together, "zadd", "z", *(part for pair in pairs for part in pair))
            count = call(together, "zrem", "z", *removed)
            for pair in pairs:
                call(single, "zadd", "z", *pair)
            self.assertEqual(count, sum(call(single, "zrem", "z", member) == 1 for member in removed))
            states = [query(machine, "zscan", "z", "0") for machine in (together, single)]
            self.assertEqual(*states)
            for machine in (together, single):
                self.assertEqual(machine._state[b"z"].order, sorted(machine._state[b"z"].order))
                self.assertEqual(len(machine._state[b"z"].order), len(machine._state[b"z"].scores))

    def test_a_restored_machine_decides_the_same_about_transactions(self) -> None:
        """Also in one batch: the result of WATCH doesn't depend on it."""
        indexes = self.machine.apply(10, [pack_fields(Op.WATCH, [b"h"]), pack_fields(Op.WATCH, [b"s", b"none"])], 0)
        self.assertEqual(indexes, [10, 11])
        call(self.machine, "hset", "h", "a", "1")
        restored = KeyValueMachine()
        restored.restore(self.machine.snapshot())
        for machine in (self.machine, restored):
            self.assertEqual(apply_one(machine, pack_transaction({b"h": 10}, [])), Aborted())
            self.assertEqual(apply_one(machine, pack_transaction({b"s": 10}, [])), Aborted())
            self.assertEqual(apply_one(machine, pack_transaction({b"s": 11, b"none": 11}, [])), [])

    def test_a_forgotten_watched_key_counts_as_changed(self) -> None:
        index = apply_one(self.machine, pack_fields(Op.WATCH, [b"h"]))
        assert isinstance(index, int)
        for start in range(0, MAX_WATCHED, 1000):
            apply_one(self.machine, pack_fields(Op.WATCH, [b"%d" % key for key in range(start, start + 1000)]))
        self.assertEqual(len(self.machine._watched), MAX_WATCHED)
        self.assertEqual(apply_one(self.machine, pack_transaction({b"h": index}, [])), Aborted())

    def test_a_state_of_strings_has_the_snapshot_format_of_version_1(self) -> None:
        machine = KeyValueMachine()
        apply_one(machine, pack_set(b"k", b"value"))
        head = b"txraft kv 1\n" + (1).to_bytes(8) + (1).to_bytes(8)
        self.assertEqual(b"".join(machine.snapshot()), head + (1).to_bytes(4) + (5).to_bytes(4) + b"kvalue")

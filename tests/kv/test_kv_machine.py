"""The kv state machine: results of commands and queries, and snapshots."""

from __future__ import annotations

import random
from types import GeneratorType
from typing import Any
from zlib import crc32

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from txraft.interfaces import IPreparedRestore, IRestoring, ISnapshotImage, IStateMachine, SnapshotWay
from txraft.kv.plugin import KeyValuePlugin
from txraft.kv.store.calls import finish
from txraft.kv.store.capacity import OUT_OF_MEMORY
from txraft.kv.store.entries import (
    GET_PREFIX,
    Op,
    Query,
    SetFlag,
    pack_append,
    pack_fields,
    pack_increment,
    pack_keyed,
    pack_limit,
    pack_scan,
    pack_set,
    pack_set_expiring,
    pack_set_with,
)
from txraft.kv.store.machine import CORRUPT, KeyValueMachine
from txraft.kv.store.scan import SLICE_KEYS
from txraft.kv.store.snapshots import SNAPSHOT_CHUNK_BYTES
from txraft.kv.store.values import NOT_AN_INTEGER, TOO_LONG, WOULD_OVERFLOW, Status

AWKWARD = [b"", b"\x00", b"\r\n", b" ", b"*1\r\n$1\r\n", bytes(range(256)), b"\xff" * 300]


def apply_one(machine: KeyValueMachine, command: bytes) -> object:
    return machine.apply(machine.applied_index + 1, [command], 0)[0]


def get(machine: KeyValueMachine, key: bytes) -> object:
    return machine.query(GET_PREFIX + key)


def machine_of(**pairs: str) -> KeyValueMachine:
    machine = KeyValueMachine()
    for key, value in pairs.items():
        apply_one(machine, pack_set(key.encode(), value.encode()))
    return machine


def scan_all(machine: KeyValueMachine, count: int, between: object = None) -> list[bytes]:
    """Return all keys of a whole scan, with duplicates. `between` is called after each page."""
    cursor, found = 0, []
    while True:
        following, keys = machine.query(pack_scan(cursor, count, b"*"))  # type: ignore[misc]
        found += keys
        cursor = int(following)
        if not cursor:
            return found
        assert len(found) < 10_000, "the scan does not end"
        if callable(between):
            between()


class ApplyTests(SynchronousTestCase):
    def test_the_machine_provides_istatemachine(self) -> None:
        verifyObject(IStateMachine, KeyValueMachine())

    def test_keys_and_values_may_contain_any_byte(self) -> None:
        """T12"""
        for key in AWKWARD:
            for value in AWKWARD:
                machine = KeyValueMachine()
                self.assertIs(apply_one(machine, pack_set(key, value)), True)
                self.assertEqual(get(machine, key), value)

    def test_set_with_options(self) -> None:
        flags_present_result_after = [
            (SetFlag(0), False, True, b"new"),
            (SetFlag(0), True, True, b"new"),
            (SetFlag.IF_ABSENT, False, True, b"new"),
            (SetFlag.IF_ABSENT, True, None, b"old"),
            (SetFlag.IF_PRESENT, False, None, None),
            (SetFlag.IF_PRESENT, True, True, b"new"),
            (SetFlag.RETURN_OLD, False, None, b"new"),
            (SetFlag.RETURN_OLD, True, b"old", b"new"),
            (SetFlag.RETURN_OLD | SetFlag.IF_ABSENT, True, b"old", b"old"),
            (SetFlag.RETURN_OLD | SetFlag.IF_ABSENT, False, None, b"new"),
            (SetFlag.RETURN_OLD | SetFlag.IF_PRESENT, True, b"old", b"new"),
            (SetFlag.RETURN_OLD | SetFlag.IF_PRESENT, False, None, None),
        ]
        for flags, is_present, result, after in flags_present_result_after:
            machine = machine_of(k="old") if is_present else KeyValueMachine()
            self.assertEqual(apply_one(machine, pack_set_with(b"k", b"new", flags)), result, (flags, is_present))
            self.assertEqual(get(machine, b"k"), after, (flags, is_present))

    def test_setnx_returns_1_only_for_a_new_key(self) -> None:
        machine = KeyValueMachine()
        command = pack_keyed(Op.SET_NEW, b"k", b"1")
        self.assertEqual([apply_one(machine, command), apply_one(machine, command)], [1, 0])

    def test_delete_counts_each_key_once(self) -> None:
        machine = machine_of(a="", b="1")
        self.assertEqual(apply_one(machine, pack_fields(Op.DELETE, [b"a", b"a", b"b", b"c"])), 2)
        self.assertEqual(len(machine), 0)

    def test_one_command_can_set_many_keys(self) -> None:
        machine = KeyValueMachine()
        self.assertIs(apply_one(machine, pack_fields(Op.SET_MANY, [b"a", b"1", b"b", b"2", b"a", b"3"])), True)
        self.assertEqual([get(machine, b"a"), get(machine, b"b")], [b"3", b"2"])

    def test_increment_works_on_64_bit_integers_as_text(self) -> None:
        for before, amount, result in [
            (None, 1, 1),
            ("41", 1, 42),
            ("1", -2, -1),
            (str(2**63 - 1), 1, WOULD_OVERFLOW),
            (str(-(2**63)), -1, WOULD_OVERFLOW),
            (str(2**63 - 2), 1, 2**63 - 1),
            (str(2**63), 1, NOT_AN_INTEGER),
            ("", 1, NOT_AN_INTEGER),
            (" 1", 1, NOT_AN_INTEGER),
            ("+1", 1, NOT_AN_INTEGER),
            ("01", 1, NOT_AN_INTEGER),
            ("-0", 1, NOT_AN_INTEGER),
            ("1_0", 1, NOT_AN_INTEGER),
            ("\u0661", 1, NOT_AN_INTEGER),
            ("9" * 5000, 1, NOT_AN_INTEGER),
        ]:
            machine = KeyValueMachine() if before is None else machine_of(k=before)
            self.assertEqual(apply_one(machine, pack_increment(b"k", amount)), result, before)
            after = b"%d" % result if isinstance(result, int) else before.encode()
            self.assertEqual(get(machine, b"k"), after)

    def test_append_uses_the_limit_in_the_command(self) -> None:
        """So servers with different configurations still have the same state."""
        machine = KeyValueMachine()
        self.assertEqual(apply_one(machine, pack_append(b"k", b"abc", 5)), 3)
        self.assertEqual(apply_one(machine, pack_append(b"k", b"de", 5)), 5)
        self.assertEqual(apply_one(machine, pack_append(b"k", b"f", 5)), TOO_LONG)
        self.assertEqual(get(machine, b"k"), b"abcde")

    def test_flush_deletes_all_keys(self) -> None:
        machine = machine_of(a="1")
        self.assertIs(apply_one(machine, bytes([Op.FLUSH])), True)
        self.assertEqual(len(machine), 0)

    def test_corrupt_commands_change_nothing(self) -> None:
        """T03: a bad log must not stop a cluster."""
        machine = machine_of(a="1")
        before = machine.snapshot()
        corrupt = [
            b"",
            b"\x00",
            b"\xff",
            bytes([Op.SET]),
            bytes([Op.SET]) + b"\0\0\0",
            bytes([Op.SET]) + b"\0\0\0\x05abcd",
            bytes([Op.SET]) + b"\xff\xff\xff\xffabcd",
            pack_keyed(Op.SET_WITH, b"a", b""),
            pack_keyed(Op.SET_WITH, b"a", b"\x08v"),
            pack_fields(Op.SET_MANY, [b"a", b"1", b"b"]),
            bytes([Op.DELETE]) + b"\0\0\0\x01a\0",
            bytes([Op.DELETE]) + b"\0\0\0\x02a",
            pack_keyed(Op.INCREMENT, b"n", b"1"),
            pack_keyed(Op.APPEND, b"a", b"123"),
        ]
        self.assertEqual([apply_one(machine, command) for command in corrupt], [CORRUPT] * len(corrupt))
        machine.applied_index -= len(corrupt)
        self.assertEqual(machine.snapshot(), before)

    def test_a_batch_returns_one_result_per_command_in_order(self) -> None:
        machine = KeyValueMachine()
        commands = [pack_increment(b"n", 1), b"?", pack_increment(b"n", 5)]
        self.assertEqual(machine.apply(7, commands, 0), [1, CORRUPT, 6])
        self.assertEqual(machine.applied_index, 9)


class QueryTests(SynchronousTestCase):
    def test_corrupt_queries_return_an_error(self) -> None:
        machine = machine_of(a="1")
        for request in [b"", b"\x00", bytes([Query.EXISTS]) + b"\0\0\0\x09a", bytes([Query.SCAN]) + b"123"]:
            self.assertEqual(machine.query(request), CORRUPT)

    def test_reads(self) -> None:
        machine = machine_of(a="12", b="")
        for request, result in [
            (bytes([Query.LENGTH]) + b"a", 2),
            (bytes([Query.LENGTH]) + b"x", 0),
            (bytes([Query.TYPE]) + b"b", Status(b"string")),
            (bytes([Query.TYPE]) + b"x", Status(b"none")),
            (pack_fields(Query.EXISTS, [b"a", b"a", b"b", b"x"]), 3),
            (pack_fields(Query.GET_MANY, [b"a", b"x", b"b"]), [b"12", None, b""]),
            (bytes([Query.KEYS]) + b"[^b]", [b"a"]),
            (bytes([Query.SIZE]), 2),
        ]:
            self.assertEqual(machine.query(request), result)

    def test_a_scan_returns_every_key_once_if_nothing_changes(self) -> None:
        machine = machine_of(**{f"key{number}": "" for number in range(1000)})
        for count in (1, 7, 999, 1000, 2**32 - 1):
            self.assertEqual(sorted(scan_all(machine, count)), sorted(machine._state))

    def test_a_scan_returns_every_key_that_exists_all_the_time(self) -> None:
        rng = random.Random(5)
        machine = machine_of(**{f"stay{number}": "" for number in range(200)})
        stay = set(machine._state)

        def change() -> None:
            for _ in range(20):
                key = b"come%d" % rng.randrange(500)
                if rng.random() < 0.5:
                    apply_one(machine, pack_set(key, b""))
                else:
                    apply_one(machine, pack_fields(Op.DELETE, [key]))
            # Another scan begins, and replaces the sorted list.
            machine.query(pack_scan(0, 1, b"*"))

        found = scan_all(machine, 3, change)
        self.assertEqual(stay - set(found), set())
        self.assertEqual(len([key for key in found if key in stay]), len(stay))

    def test_a_scan_can_continue_on_a_server_with_an_older_sorted_list(self) -> None:
        """The other server sorted its keys before this scan began, so its list lacks keys."""
        machine, other = machine_of(a="", b=""), machine_of(a="", b="")
        scan_all(other, 10)
        for key in (b"c", b"d", b"e", b"f", b"g"):
            for each in (machine, other):
                apply_one(each, pack_set(key, b""))
        cursor, first = machine.query(pack_scan(0, 1, b"*"))  # type: ignore[misc]
        _, others = other.query(pack_scan(int(cursor), 100, b"*"))  # type: ignore[misc]
        self.assertEqual(sorted([*first, *others]), [b"a", b"b", b"c", b"d", b"e", b"f", b"g"])

    def test_a_scan_does_not_return_deleted_keys(self) -> None:
        machine = machine_of(a="", b="", c="")
        cursor, first = machine.query(pack_scan(0, 1, b"*"))  # type: ignore[misc]
        apply_one(machine, bytes([Op.FLUSH]))
        self.assertEqual(len(first), 1)
        self.assertEqual(machine.query(pack_scan(int(cursor), 10, b"*")), [b"0", []])

    def test_an_invented_cursor_does_not_cause_a_sort(self) -> None:
        machine = machine_of(a="", b="")
        scan_all(machine, 10)
        order = machine._order._sorted
        for cursor in (1, 2**31, 2**63, 2**64 - 1):
            machine.query(pack_scan(cursor, 10, b"*"))
            self.assertIs(machine._order._sorted, order)

    def test_a_scan_returns_keys_with_the_same_crc_together(self) -> None:
        first, second = colliding_keys()
        machine = KeyValueMachine()
        for key in (first, second, b"x", b"y", b"z"):
            apply_one(machine, pack_set(key, b""))
        self.assertEqual(sorted(scan_all(machine, 1)), sorted([first, second, b"x", b"y", b"z"]))


class LargeStateTests(SynchronousTestCase):
    """With more than `SLICE_KEYS` keys, some queries run in steps."""

    def setUp(self) -> None:
        self.machine = KeyValueMachine()
        self.keys = [b"%d" % number for number in range(10 * SLICE_KEYS)]
        self.machine.apply(1, [pack_set(key, b"") for key in self.keys], 0)

    def page(self, cursor: int, count: int = 10**9) -> tuple[int, list[bytes]]:
        """Return the next cursor and the keys of one SCAN."""
        steps: Any = self.machine.query(pack_scan(cursor, count, b"*"))
        following, keys = finish(steps) if isinstance(steps, GeneratorType) else steps  # type: ignore[misc]
        return int(following), keys

    def test_keys_takes_many_steps_and_returns_the_keys_at_the_moment_of_the_query(self) -> None:
        steps: Any = self.machine.query(bytes([Query.KEYS]) + b"*9")
        next(steps)
        apply_one(self.machine, bytes([Op.FLUSH]))
        more = 0
        while True:
            try:
                next(steps)
            except StopIteration as end:
                self.assertEqual(end.value, [key for key in self.keys if key.endswith(b"9")])
                break
            more += 1
        self.assertEqual(more, 7)

    def test_a_scan_ignores_a_huge_count(self) -> None:
        cursor, found = self.page(0)
        self.assertEqual(len(found), SLICE_KEYS)
        while cursor:
            cursor, keys = self.page(cursor)
            found += keys
        self.assertEqual(sorted(found), sorted(self.keys))

    def test_scans_that_begin_during_writes_share_the_work_and_all_end(self) -> None:
        pending: dict[bytes, Any] = {}
        pages: dict[bytes, list[Any]] = {}
        turns = 0
        while turns < 30 or pending:
            if turns < 30:
                # This key exists before the scan begins, so the scan must return it.
                key = b"new%d" % turns
                apply_one(self.machine, pack_set(key, b""))
                pending[key] = self.machine.query(pack_scan(0, 1, b"*"))
            for key, steps in list(pending.items()):
                try:
                    next(steps)
                except StopIteration as end:
                    pages[key] = end.value
                    del pending[key]
            turns += 1
        self.assertLess(turns, 100)
        for key, (cursor, found) in pages.items():
            while int(cursor):
                cursor, keys = self.page(int(cursor))
                found += keys
            self.assertIn(key, found)

    def test_a_dropped_state_is_freed_by_the_next_commands(self) -> None:
        """Freeing a million keys at once takes longer than a heartbeat."""
        apply_one(self.machine, bytes([Op.FLUSH]))
        self.assertEqual(len(self.machine), 0)
        left = [len(self.machine._garbage)]
        while left[-1]:
            apply_one(self.machine, pack_set(b"a", b""))
            left.append(len(self.machine._garbage))
        self.assertEqual(left, list(range(9 * SLICE_KEYS, -1, -SLICE_KEYS)))
        self.assertFalse(self.machine._garbage)

    def test_the_sorted_keys_of_a_scan_are_freed_with_the_state(self) -> None:
        self.page(0)
        apply_one(self.machine, bytes([Op.FLUSH]))
        self.assertEqual(len(self.machine._garbage), (10 + 10 - 1) * SLICE_KEYS)
        self.assertEqual(self.page(0), (0, []))

    def test_emptying_and_filling_the_store_again_and_again_does_not_fill_the_memory(self) -> None:
        for _ in range(3):
            apply_one(self.machine, bytes([Op.FLUSH]))
            apply_one(self.machine, pack_fields(Op.SET_MANY, [b"%d" % number for number in range(20 * SLICE_KEYS)]))
            self.assertFalse(self.machine._garbage)


def colliding_keys() -> tuple[bytes, bytes]:
    """Return two keys with the same CRC. A CRC is linear, so we need a change with the CRC of zeros."""
    base = crc32(bytes(8))
    # The polynomial itself, shifted by some bits, is such a change.
    for shift in range(32):
        change = (0x1DB710641 << shift).to_bytes(8, "little")
        if crc32(change) == base:
            return bytes(8), change
    raise AssertionError("no collision found")


class SnapshotTests(SynchronousTestCase):
    def test_a_restored_machine_has_the_same_state(self) -> None:
        machine = KeyValueMachine()
        for key in AWKWARD:
            for value in AWKWARD:
                apply_one(machine, pack_set(key + value, value))
        other = machine_of(gone="1")
        other.restore(machine.snapshot())
        self.assertEqual(other._state, machine._state)
        self.assertEqual(other.applied_index, machine.applied_index)
        self.assertEqual(other.snapshot(), machine.snapshot())

    def test_an_image_does_not_show_later_changes(self) -> None:
        """S08."""
        machine = KeyValueMachine()
        self.assertTrue(verifyObject(ISnapshotImage, machine))
        for number in range(3):
            apply_one(machine, pack_set(b"key %d" % number, b"x" * SNAPSHOT_CHUNK_BYTES))
        expected, image = machine.snapshot(), machine.image()
        chunks = [next(image)]
        apply_one(machine, pack_set(b"key 1", b"changed"))
        apply_one(machine, pack_fields(Op.FLUSH, []))
        chunks += image
        self.assertEqual(chunks, expected)
        self.assertGreater(len(chunks), 2)

    def test_a_snapshot_does_not_show_later_changes(self) -> None:
        """S08"""
        machine = machine_of(a="1")
        chunks = machine.snapshot()
        apply_one(machine, pack_set(b"a", b"2"))
        other = KeyValueMachine()
        other.restore(chunks)
        self.assertEqual(get(other, b"a"), b"1")

    def test_a_large_snapshot_can_be_restored_from_any_chunks(self) -> None:
        machine = machine_of(**{str(number): "x" * 100_000 for number in range(40)})
        chunks = machine.snapshot()
        self.assertGreater(len(chunks), 2)
        self.assertLess(max(map(len, chunks)), SNAPSHOT_CHUNK_BYTES + 200_000)
        whole = b"".join(chunks)
        other = KeyValueMachine()
        other.restore([whole[start : start + 77_777] for start in range(0, len(whole), 77_777)])
        self.assertEqual(other._state, machine._state)

    def test_finishing_a_prepared_restore_copies_nothing(self) -> None:
        """S12: so the last step is short, even for a large state. The steps before it are one chunk each."""
        machine = machine_of(**{str(number): "x" * 1000 for number in range(2000)})
        chunks, other = machine.snapshot(), KeyValueMachine()
        self.assertLess(max(map(len, chunks)), SNAPSHOT_CHUNK_BYTES + 2000)
        restoring = other.restoring()
        for chunk in chunks:
            restoring.add(chunk)
        made = restoring.state
        restoring.finish()
        self.assertIs(other._state, made)
        self.assertEqual(made, machine._state)

    def test_a_damaged_snapshot_changes_nothing(self) -> None:
        whole = b"".join(machine_of(a="1", b="2").snapshot())
        machine = machine_of(old="1")
        before = machine.snapshot()
        damaged = [whole[:cut] for cut in range(len(whole))] + [whole + b"x", b"X" + whole[1:]]
        for data in damaged:
            self.assertRaises(ValueError, machine.restore, [data])
            self.assertEqual(machine.snapshot(), before)

    def test_a_prepared_restore_changes_nothing_until_it_is_finished(self) -> None:
        """S08: even if commands are applied meanwhile."""
        self.assertTrue(verifyObject(IPreparedRestore, KeyValueMachine()))
        expected = machine_of(a="1", b="2").snapshot()
        whole, machine = b"".join(expected), machine_of(old="1")
        self.assertTrue(verifyObject(IRestoring, machine.restoring()))
        for cut in range(len(whole)):
            restoring, before = machine.restoring(), machine.snapshot()
            restoring.add(whole[:cut])
            self.assertEqual(machine.snapshot(), before)
            self.assertRaises(ValueError, restoring.finish)
            apply_one(machine, pack_set(b"meanwhile", b"%d" % cut))
            restoring = machine.restoring()
            restoring.add(whole[:cut])
            restoring.add(whole[cut:])
        restoring.finish()
        self.assertEqual(machine.snapshot(), expected)

    def test_the_snapshot_of_an_empty_machine_can_be_restored(self) -> None:
        machine = machine_of(a="1")
        machine.restore(KeyValueMachine().snapshot())
        self.assertEqual((len(machine), machine.applied_index), (0, 0))


KEYS = st.sampled_from([b"a", b"b", b"c", b""])
VALUES = st.sampled_from([b"", b"1", b"-7", b"text", b"\r\n\x00"])
COMMANDS = st.one_of(
    st.builds(pack_set, KEYS, VALUES),
    st.builds(pack_set_with, KEYS, VALUES, st.integers(0, 7).map(SetFlag)),
    st.builds(pack_increment, KEYS, st.integers(-(2**63), 2**63 - 1)),
    st.builds(pack_append, KEYS, VALUES, st.integers(0, 8)),
    st.builds(lambda keys: pack_fields(Op.DELETE, keys), st.lists(KEYS)),
    st.just(bytes([Op.FLUSH])),
    st.builds(lambda rng: KeyValuePlugin().command(rng), st.randoms(use_true_random=False)),
    # A server stops at an upgrade to a version that it doesn't know.
    st.binary(max_size=12).filter(lambda data: data[:1] != bytes([Op.UPGRADE])),
)


@pytest.mark.gate
@settings(max_examples=200, deadline=None)
@given(st.lists(COMMANDS, max_size=30), st.integers(0, 30))
def test_a_snapshot_and_the_later_commands_give_the_same_state_as_all_commands(commands: list[bytes], cut: int) -> None:
    """T04, S08: neither the batches nor the place of the snapshot change states and results."""
    cut = min(cut, len(commands))
    whole = KeyValueMachine()
    assert whole.upgrade is not None
    # In half of the runs, newer commands are skipped.
    commands = [whole.upgrade, *commands] if len(commands) % 2 else commands
    results = [apply_one(whole, command) for command in commands]
    first, second = KeyValueMachine(), KeyValueMachine()
    found = first.apply(1, commands[:cut], 5) if cut else []
    second.restore(first.snapshot())
    found += second.apply(cut + 1, commands[cut:], 9) if commands[cut:] else []
    assert found == results
    assert second.snapshot() == whole.snapshot()


@pytest.mark.gate
@settings(max_examples=300, deadline=None)
@given(st.binary(max_size=40))
def test_the_machine_never_raises(data: bytes) -> None:
    """T03"""
    machine = machine_of(a="1")
    assert machine.upgrade is not None
    apply_one(machine, machine.upgrade)
    for first in (*range(12), Op.SET_EXPIRING):
        apply_one(machine, bytes([first]) + data)
        machine.query(bytes([first]) + data)


def test_the_short_path_for_sets_does_what_the_usual_one_does() -> None:
    """A subscriber switches the short path off."""
    commands = [pack_fields(Op.CALL, [b"sadd", b"set", b"member"]), pack_set(b"set", b"v"), pack_limit(9000)]
    for key in (b"", b"k", b"k" * 255, b"k" * 256):
        commands += [pack_set_expiring(key, b"old", 1000), pack_fields(Op.WATCH, [key])]
        for value in (b"v", b"", b"v" * 5000, b"v" * 3000):
            command = pack_set(key, value)
            commands += [command, command[: 4 + len(key)], command[:1], b""]
    outcomes = []
    for notify in (None, lambda event, key: None):
        machine = KeyValueMachine()
        machine.notify = notify
        results = machine.apply(1, [machine.upgrade, *commands], 0)
        outcomes.append((results, machine.used_bytes, machine.snapshot()))
    assert outcomes[0] == outcomes[1]
    assert {True, CORRUPT, OUT_OF_MEMORY} <= set(outcomes[0][0])


def test_only_a_state_of_few_large_strings_is_written_without_a_fork():
    """The server itself would stall for a huge value, and for the copy of a collection that changes meanwhile."""

    def way_after(*commands):
        machine = KeyValueMachine()
        machine.apply(1, [bytes([Op.UPGRADE, 4]), *commands], 0)
        return machine.snapshot_way

    large = pack_set(b"large", bytes(64 << 10))
    assert way_after(large, pack_set(b"small", b"1")) is SnapshotWay.INCREMENTAL
    assert way_after() is SnapshotWay.FORK
    assert way_after(large, *(pack_set(b"%d" % number, b"1") for number in range(10))) is SnapshotWay.FORK
    assert way_after(large, pack_set(b"huge", bytes(2 << 20))) is SnapshotWay.FORK
    assert way_after(large, pack_fields(Op.CALL, [b"sadd", b"set", b"member"])) is SnapshotWay.FORK


def test_a_program_can_choose_the_way_of_snapshots():
    machine = KeyValueMachine()
    machine.snapshot_way = SnapshotWay.INLINE
    assert machine.snapshot_way is SnapshotWay.INLINE

"""The log: runs, slices and truncation."""

from __future__ import annotations

import itertools
import random

from tests.support.core_text import entry_runs, make_log, show
from txraft.core.log import EntryKind, Log, LogSlice


def commands(entries: LogSlice) -> list[bytes]:
    return [command for run in entries.runs for command in run.commands]


class TestLog:
    def test_terms_are_found_in_and_around_every_run(self):
        log = make_log("1:a 1:b 2:c 4:d 4:e")
        assert [log.term(index) for index in range(7)] == [0, 1, 1, 2, 4, 4, None]

    def test_the_last_command_is_the_end_of_the_last_run_of_a_client(self):
        log, found = Log(), []
        for kind in (EntryKind.NOOP, EntryKind.COMMAND, EntryKind.CHECK, EntryKind.SESSION, EntryKind.CHECK):
            log.append(1, kind, 5, [b"a", b"b"])
            found.append(log.last_command_index())
        assert found == [0, 4, 4, 8, 8]
        log.made_durable(10, 1)
        log.compact(8)
        assert log.last_command_index() == 0

    def test_any_range_of_a_run_can_be_taken(self):
        log = Log()
        log.append(1, 0, 5, [b"a", b"b", b"c", b"d"])
        for first, stop in itertools.combinations(range(1, 6), 2):
            (run,) = log.runs(first, stop)
            assert (run.first_index, run.commands) == (first, [b"a", b"b", b"c", b"d"][first - 1 : stop - 1])

    def test_all_parts_of_a_run_keep_its_times(self):
        log = Log()
        log.append(1, EntryKind.COMMAND, 5, [b"a", b"b", b"c", b"d"], elapsed_ms=3)
        [run] = log.runs(1, 5)
        log.made_durable(4, 1)
        log.compact(1)
        for part in (run.starting_at(2), run.before(3), *log.runs(2, 4)):
            assert (part.time_ms, part.elapsed_ms) == (5, 3)
        assert (log.time_ms(1), log.elapsed_ms(1)) == (5, 3)

    def test_truncation_lowers_the_written_and_durable_indexes(self):
        log = make_log("1:a 2:b 2:c")
        log.truncate(1)
        assert (show(log), log.last_term, log.durable_index, log.written_index) == ("1:a", 1, 1, 1)

    def test_own_entries_between_received_ones_are_written(self):
        """The server followed, led and followed again during one write."""
        log = make_log("1:a")
        [first, own, last] = entry_runs("1:b 2:c 3:d", first_index=2)
        log.extend(first)
        log.append(own.term, own.kind, own.time_ms, own.commands)
        log.extend(last)
        assert log.take_unwritten() == [first, own, last]

    def test_a_leader_sends_nothing_that_a_truncation_has_replaced(self):
        """R09: both slices have the same first and last index, so a cached one would match."""
        log = make_log("1:a 1:b 1:c")
        assert commands(log.slice(2, max_bytes=1000)) == [b"b", b"c"]
        log.truncate(1)
        log.append(2, EntryKind.COMMAND, 0, [b"x", b"y"])
        assert commands(log.slice(2, max_bytes=1000)) == [b"x", b"y"]

    def test_a_leader_sends_nothing_that_a_snapshot_has_replaced(self):
        """S02."""
        log = make_log("1:a 1:b 1:c")
        assert commands(log.slice(3, max_bytes=1000)) == [b"c"]
        log.reset(base_index=2, base_term=2, base_time_ms=0)
        log.append(2, EntryKind.COMMAND, 0, [b"x"])
        assert commands(log.slice(3, max_bytes=1000)) == [b"x"]

    def test_the_disk_gets_nothing_that_a_truncation_has_replaced(self):
        """R14: entry 2 arrives twice before it is written."""
        log = make_log("1:a")
        log.extend(*entry_runs("1:b", first_index=2))
        log.truncate(1)
        log.extend(*entry_runs("2:x", first_index=2))
        assert log.take_unwritten() == entry_runs("2:x", first_index=2)

    def test_the_disk_gets_nothing_that_a_snapshot_has_replaced(self):
        """S02."""
        log = make_log("1:a")
        log.extend(*entry_runs("1:b", first_index=2))
        log.reset(base_index=1, base_term=2, base_time_ms=0)
        log.extend(*entry_runs("2:x", first_index=2))
        assert log.take_unwritten() == entry_runs("2:x", first_index=2)

    def test_time_never_goes_back(self):
        log = Log()
        log.append(1, 0, 50, [b"a"])
        log.append(1, 0, 20, [b"b"])
        assert [run.time_ms for run in log.runs(1, 3)] == [50]

    def test_the_first_conflict_is_found_wherever_it_is(self):
        mine = make_log("1:a 1:b 2:c 3:d")
        for text, expected in [
            ("1:a 1:b 2:c 3:d", None),
            ("1:a 1:b", None),
            ("1:a 1:b 2:c 3:d 3:e", 5),
            ("1:a 1:b 3:c", 3),
            ("2:a", 1),
        ]:
            other = make_log(text)
            entries = LogSlice(1, other.runs(1, other.last_index + 1))
            assert mine.first_conflict(entries) == expected, text

    def test_a_slice_takes_as_many_entries_as_fit(self):
        rng = random.Random(4)
        for _ in range(300):
            log = Log()
            for time_ms in range(rng.randint(1, 8)):
                log.append(
                    1, EntryKind.COMMAND, time_ms, [bytes(rng.randint(0, 300)) for _ in range(rng.randint(1, 9))]
                )
            first, most = rng.randint(1, log.last_index), rng.randint(0, 5000)
            entries = log.slice(first, most)
            assert entries.first_index == first and len(entries) >= 1
            assert log.weight(entries) <= most or len(entries) == 1
            if entries.last_index < log.last_index:
                longer = LogSlice(first, log.runs(first, entries.stop_index + 1))
                assert log.weight(longer) > most


def test_the_entries_of_a_kind_are_found_after_any_change_of_the_log():
    rng, log, expected = random.Random(0), Log(), {}
    for step in range(400):
        index = rng.randint(log.base_index, log.last_index)
        action = rng.random()
        if action < 0.06:
            log.truncate(index)
        elif action < 0.12 and index > log.base_index:
            log.made_durable(log.last_index, 1)
            log.compact(index)
        elif action < 0.13:
            log.reset(index, 1, 0)
        else:
            kind, new = rng.choice([*EntryKind]), [rng.randbytes(4) for _ in range(rng.randint(1, 3))]
            expected.update(enumerate(((kind, each) for each in new), log.append(1, kind, step // 3, new)))
        indexes = range(rng.randint(log.first_index, log.last_index + 1), log.last_index + 1)
        for kind in EntryKind:
            wanted = [(at, expected[at][1]) for at in indexes if expected[at][0] is kind]
            assert [*log.entries_of(kind, indexes.start)] == wanted

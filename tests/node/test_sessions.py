"""The table of sessions follows from the log alone, however the log is cut into calls."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from twisted.python.failure import Failure

from txraft.core.log import EntryKind, EntryRun
from txraft.errors import AnswerNotKept, FatalError, Overloaded, SessionExpired, SessionShared
from txraft.node.machine.state import State
from txraft.sessions import table as sessions
from txraft.sessions.table import (
    CHUNK_BYTES,
    EXECUTE,
    MAX_SEQUENCE,
    Opening,
    SessionCommand,
    SessionPack,
    SessionTable,
    decode_entry,
    id_of,
    key_of,
)


class Machine:
    """
    A machine whose result is the command's place and bytes. `calls` has the first index and the length of each call.
    """

    def __init__(self) -> None:
        self.commands: list[bytes] = []
        self.calls: list[tuple[int, int]] = []

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[object]:
        self.calls.append((first_index, len(commands)))
        self.commands += commands
        place = len(self.commands) - len(commands)
        return [self.result(place + at, command) for at, command in enumerate(commands, 1)]

    def result(self, place: int, command: bytes) -> object:
        return place, command


class SlowTable(SessionTable):
    """Admits each command alone."""

    def admit_all(self, entries: Sequence[bytes]) -> None:
        pass


class Replica:
    def __init__(self, max_sessions: int = 10, max_answers: int = 10, table: SessionTable | None = None) -> None:
        self.machine, self.table, self.index = Machine(), table or SessionTable(), 0
        self.state = State(self.machine, self.table)
        self.bounds = max_sessions, max_answers

    def apply(self, *entries: Opening | SessionCommand) -> list[object]:
        """Apply entries. Return their results, or exceptions for refusals."""
        run = EntryRun(self.index + 1, 1, EntryKind.SESSION, 0, [entry.encode() for entry in entries])
        self.index = run.last_index
        return [each.value if isinstance(each, Failure) else each for each in self.state.apply(run)]

    def open(self) -> str:
        [session_id] = self.apply(Opening(7, *self.bounds))
        assert isinstance(session_id, str)
        return session_id

    def propose(self, session_id: str, sequence: int, command: bytes = b"x", lowest: int = 1) -> object:
        [result] = self.apply(SessionCommand.of(session_id, sequence, lowest, command))
        return result


def image(table: SessionTable) -> bytes:
    return b"".join(table.image())


@pytest.mark.parametrize("kind", [SessionCommand, SessionPack])
def test_a_rewritten_command_is_recognized_by_the_checksum_of_the_original(kind):
    table = SessionTable()
    table.open(7, Opening(1, 9, 9, True))
    first, retry, other = (kind((7, 1), 1, 1, *each) for each in [(b"a", 5), (b"b", 5), (b"a", 6)])
    assert decode_entry(first.encode()) == first
    assert table.admit(first) is EXECUTE
    table.answer(first, b"done")
    assert table.admit(retry) == b"done" and table.admit(other).check(SessionShared)


def test_a_repeated_command_is_not_applied_again_and_has_the_same_answer():
    """C07."""
    replica = Replica()
    session = replica.open()
    assert [replica.propose(session, 1, b"a") for _ in range(3)] == [(1, b"a")] * 3
    assert replica.machine.commands == [b"a"]


def test_sequences_belong_to_their_session():
    """C08."""
    replica = Replica()
    one, other = replica.open(), replica.open()
    assert replica.propose(one, 1, b"a") == (1, b"a")
    assert replica.propose(other, 1, b"b") == (2, b"b")
    assert replica.propose(one, 1, b"a") == (1, b"a")


def test_one_call_of_the_machine_has_neighbouring_entries_only():
    """Repetitions, openings and refusals have an index in the log, but the machine does not get them."""
    replica = Replica()
    session = replica.open()
    one, two, three = (SessionCommand.of(session, number, 1, b"%d" % number) for number in (1, 2, 3))
    unknown = SessionCommand.of("1-00000000", 1, 1, b"no")
    results = replica.apply(one, two, one, three, Opening(1, 10, 10), unknown, SessionCommand.of(session, 4, 1, b"4"))
    assert replica.machine.calls == [(2, 2), (5, 1), (8, 1)]
    assert results[:4] == [(1, b"1"), (2, b"2"), (1, b"1"), (3, b"3")]
    assert results[4] == "6-00000001"
    assert isinstance(results[5], SessionExpired)
    assert results[6] == (4, b"4")


def test_an_acknowledged_answer_is_dropped_and_its_command_is_not_applied_again():
    replica = Replica()
    session = replica.open()
    for sequence in (1, 2, 3):
        replica.propose(session, sequence, lowest=sequence)
    assert isinstance(replica.propose(session, 2), AnswerNotKept)
    assert len(replica.machine.commands) == 3
    assert replica.propose(session, 3) == (3, b"x")


def test_a_session_that_was_never_opened_or_belongs_to_another_cluster_is_refused():
    """S05: after a restore, two clusters may have a session at the same index."""
    replica = Replica()
    session = replica.open()
    index, nonce = key_of(session)
    for unknown in (id_of((index, nonce + 1)), id_of((index + 1, nonce))):
        refused = replica.propose(unknown, 1)
        assert isinstance(refused, SessionExpired)
        assert refused.session_id == unknown
    assert replica.machine.commands == []


def test_the_least_recently_used_session_expires():
    """C08: repetitions and refusals count as uses, in the order of the log."""
    replica = Replica(max_sessions=3)
    one, two, three = replica.open(), replica.open(), replica.open()
    replica.propose(one, 1)
    replica.propose(two, 1)
    replica.propose(one, 1)
    replica.open()
    assert isinstance(replica.propose(three, 1), SessionExpired)
    replica.open()
    assert isinstance(replica.propose(two, 1), SessionExpired)
    assert replica.propose(one, 1) == (1, b"x")
    assert len(replica.table) == 3


def test_a_lower_limit_of_sessions_counts_when_the_next_is_opened():
    replica = Replica(max_sessions=5)
    for _ in range(5):
        replica.open()
    replica.bounds = (2, 10)
    replica.open()
    assert len(replica.table) == 2


def test_a_session_with_too_many_answers_refuses_commands():
    replica = Replica(max_answers=2)
    session = replica.open()
    replica.propose(session, 1)
    replica.propose(session, 2)
    refused = replica.propose(session, 3)
    assert isinstance(refused, Overloaded)
    assert (refused.bound, refused.limit) == ("max_session_answers", 2)
    assert replica.propose(session, 2) == (2, b"x")
    assert replica.propose(session, 3, lowest=2) == (3, b"x")


def test_later_commands_never_keep_out_the_lowest_one():
    replica = Replica(max_answers=3)
    session = replica.open()
    for sequence in (2, 3):
        replica.propose(session, sequence)
    assert isinstance(replica.propose(session, 4), Overloaded)
    assert replica.propose(session, 1) == (3, b"x")


def test_a_result_that_cannot_be_kept_is_an_error_at_each_repetition():
    replica = Replica()
    session = replica.open()
    replica.machine.apply = lambda first_index, commands, time_ms: [1.5 for _ in commands]
    for _ in range(2):
        refused = replica.propose(session, 1)
        assert isinstance(refused, AnswerNotKept)
        assert str(refused) == "the command was carried out, but a result of type float cannot be kept"


def random_entries(rng: random.Random, count: int) -> list[Opening | SessionCommand]:
    entries: list[Opening | SessionCommand] = []
    for index in range(1, count + 1):
        if index < 3 or rng.random() < 0.1:
            entries.append(Opening(index, rng.choice((2, 3, 3)), rng.choice((1, 3))))
        else:
            opened = rng.choice([at for at, entry in enumerate(entries, 1) if isinstance(entry, Opening)][-4:])
            sequence = rng.randint(1, 6)
            lowest = rng.randint(1, sequence)
            entries.append(SessionCommand((opened, opened), sequence, lowest, b"%d" % index))
    return entries


def random_commands(rng: random.Random, count: int) -> list[Opening | SessionCommand]:
    """Commands of one session. Its client has up to 50 in flight, and sometimes repeats one, or sends too many."""
    entries: list[Opening | SessionCommand] = [Opening(1, 2, 50)]
    lowest = 1
    for sequence in range(1, count):
        if rng.random() < 0.05:
            lowest = rng.randint(lowest, sequence)
        again = rng.random() < 0.02
        entries.append(SessionCommand((1, 1), rng.randint(lowest, sequence) if again else sequence, lowest, b"x"))
    return entries


@pytest.mark.parametrize("max_bytes", [sessions.MAX_ANSWERS_BYTES, 200])
@pytest.mark.parametrize("make", [random_entries, random_commands])
@pytest.mark.parametrize("seed", range(60))
def test_the_sessions_do_not_depend_on_how_the_log_is_cut_into_calls(seed, make, max_bytes, monkeypatch):
    """C08, C14: also with a snapshot at any index, and if there is no room for all answers."""
    monkeypatch.setattr(sessions, "MAX_ANSWERS_BYTES", max_bytes)
    rng = random.Random(seed)
    entries = make(rng, 120)
    one_by_one, cut = Replica(table=SlowTable()), Replica()
    for replica in (one_by_one, cut):
        # Results of both kinds: those that are encoded together, and others.
        replica.machine.result = lambda place, command: b"%d" % place if place % 50 < 40 else (place, command)
    expected = [repr(result) for entry in entries for result in one_by_one.apply(entry)]
    found, start = [], 0
    while start < len(entries):
        stop = start + rng.randint(1, 30)
        found += map(repr, cut.apply(*entries[start:stop]))
        start = stop
        if rng.random() < 0.3:
            restored = SessionTable()
            for chunk in cut.table.image():
                restored.add(chunk)
            cut.table.become(restored)
    assert found == expected
    assert cut.machine.commands == one_by_one.machine.commands
    assert image(cut.table) == image(one_by_one.table)
    assert len(one_by_one.machine.commands) > 10


def test_later_changes_do_not_show_in_an_image():
    """S08."""
    replica = Replica()
    session = replica.open()
    replica.propose(session, 1)
    other = replica.open()
    expected, later = image(replica.table), replica.table.image()
    replica.propose(session, 2, lowest=2)
    replica.propose(session, 3)
    replica.open()
    again, latest = image(replica.table), replica.table.image()
    replica.propose(other, 1)
    replica.propose(session, 3, lowest=3)
    assert b"".join(later) == expected
    assert b"".join(latest) == again


@pytest.mark.gate
def test_a_large_table_has_many_chunks():
    replica = Replica(max_sessions=20_000)
    for _ in range(20_000):
        replica.open()
    session = replica.open()
    replica.machine.apply = lambda first_index, commands, time_ms: [b"y" * 60_000]
    replica.propose(session, 1)
    replica.propose(session, 2)
    chunks = [*replica.table.image()]
    assert len(chunks) > 5
    assert max(map(len, chunks)) < 2 * CHUNK_BYTES
    restored = SessionTable()
    for chunk in chunks:
        restored.add(chunk)
    assert image(restored) == b"".join(chunks)
    assert [*SessionTable().image()] == []


def test_beyond_the_limit_a_command_is_carried_out_once_and_its_answer_is_not_kept(monkeypatch):
    """C07: the first attempt still gets its answer. There is room again when the client needs earlier ones no more."""
    monkeypatch.setattr(sessions, "MAX_ANSWERS_BYTES", 100)
    replica = Replica()
    session = replica.open()
    for sequence in (1, 2):
        assert replica.propose(session, sequence, bytes(50)) == (sequence, bytes(50))
    assert replica.propose(session, 1, bytes(50)) == (1, bytes(50))
    assert isinstance(replica.propose(session, 2, bytes(50)), AnswerNotKept)
    assert len(replica.machine.commands) == 2
    for _ in range(2):
        assert replica.propose(session, 3, bytes(50), lowest=3) == (3, bytes(50))


@pytest.mark.parametrize("seed", range(10))
def test_the_size_of_all_answers_is_known_also_after_a_restore(seed):
    replica, restored = Replica(), SessionTable()
    replica.apply(*random_entries(random.Random(seed), 200))
    for chunk in replica.table.image():
        restored.add(chunk)
    size = sum(len(answer) for each in replica.table._sessions.values() for answer in each.answers.values())
    assert replica.table._answers_bytes == restored._answers_bytes == size


def test_a_malformed_image_is_refused():
    replica = Replica()
    session = replica.open()
    replica.propose(session, 1)
    whole = image(replica.table)
    header = 1 + 8 + 4 + 8 + 4
    for stop in {*range(1, len(whole))} - {header}:
        with pytest.raises(ValueError, match=r"answer|session table"):
            SessionTable().add(whole[:stop])
    for wrong in (b"?", whole[header:], whole + b"?"):
        with pytest.raises(ValueError, match="unknown"):
            SessionTable().add(wrong)


def test_entries_survive_encoding():
    for entry in (Opening(1, 2, 3), SessionCommand((1, 2), MAX_SEQUENCE, 4, b""), SessionCommand((9, 0), 1, 1, b"ab")):
        assert decode_entry(entry.encode()) == entry
    for wrong in (b"", b"?", b"o", Opening(1, 2, 3).encode() + b"x", SessionCommand((1, 2), 1, 1, b"").encode()[:-1]):
        with pytest.raises(ValueError, match="does not know"):
            decode_entry(wrong)


def test_an_unknown_entry_stops_the_server_and_is_named():
    replica = Replica()
    replica.open()
    with pytest.raises(FatalError, match=r"entry 2 can't be applied: .* entries of type b'z' with 2 bytes"):
        replica.state.apply(EntryRun(2, 1, EntryKind.SESSION, 0, [b"z??"]))


@pytest.mark.parametrize(
    "session_id", ["", "1", "0-00000000", "1-0000000g", "1-00000000 ", "-1-00000000", "1-0000000\u0661"]
)
def test_a_malformed_session_id_is_refused(session_id):
    with pytest.raises(ValueError, match="hexadecimal"):
        SessionCommand.of(session_id, 1, 1, b"x")


@pytest.mark.parametrize(("sequence", "lowest"), [(0, 0), (1, 0), (1, 2), (MAX_SEQUENCE + 1, 1), (-1, -1)])
def test_a_sequence_out_of_range_is_refused(sequence, lowest):
    with pytest.raises(ValueError, match="1 <= lowest <= sequence"):
        SessionCommand.of("1-00000000", sequence, lowest, b"x")


@pytest.mark.parametrize(("sequence", "lowest"), [(1.0, 1), (1, 1.0), ("1", 1)])
def test_a_sequence_that_is_not_an_integer_is_refused(sequence, lowest):
    with pytest.raises(TypeError, match=r"a sequence is an int, not (float|str)"):
        SessionCommand.of("1-00000000", sequence, lowest, b"x")


class Answers(dict[int, bytes]):
    """Counts how many answers were looked at."""

    looked_at = 0

    def __iter__(self):
        for key in super().__iter__():
            self.looked_at += 1
            yield key

    def pop(self, *key):
        self.looked_at += 1
        return super().pop(*key)


@pytest.mark.parametrize("lowest", [2, 998, MAX_SEQUENCE])
def test_dropping_answers_looks_at_as_few_as_possible(lowest):
    replica = Replica(max_answers=1000)
    key = key_of(replica.open())
    few = {1, 2, 998, 999}
    for kept, most in ((range(1, 1000), min(lowest, 1000)), (few, len(few))):
        session = replica.table._sessions[key]
        session.lowest, session.answers = 1, Answers(dict.fromkeys(kept, b"N"))
        session.raise_lowest(lowest)
        assert set(dict.keys(session.answers)) == {each for each in kept if each >= lowest}
        assert session.answers.looked_at <= 2 * most


def test_reading_the_chunks_of_a_table_copies_no_session():
    replica = Replica()
    session = replica.open()
    replica.propose(session, 1)
    [before] = replica.table._sessions.values()
    assert b"".join(replica.table.chunks()) == image(replica.table)
    replica.propose(session, 2)
    [copied] = replica.table._sessions.values()
    assert copied is not before
    [*replica.table.chunks()]
    replica.propose(session, 3)
    assert [*replica.table._sessions.values()] == [copied]


@pytest.mark.parametrize("count", [1, 9])
def test_a_checked_session_refuses_another_command_with_the_same_sequence(count: int) -> None:
    """Two processes share the session. The second would get the answer of the first, and its command would be lost."""
    replica = Replica()
    [session_id] = replica.apply(Opening(7, 10, 10, is_checked=True))
    commands = [SessionCommand(key_of(session_id), sequence, 1, b"ours") for sequence in range(1, count + 1)]
    answers = replica.apply(*commands)
    restored = SessionTable()
    for chunk in replica.table.image():
        restored.add(chunk)
    for each in (replica, Replica(table=restored)):
        again, other = each.apply(commands[-1], SessionCommand(key_of(session_id), count, 1, b"theirs"))
        assert (again, type(other)) == (answers[-1], SessionShared)
        assert b"theirs" not in each.machine.commands


def test_a_session_of_release_0_2_answers_as_that_release_does() -> None:
    replica = Replica()
    [session_id] = replica.apply(Opening(7, 10, 10))
    one, other = replica.apply(*(SessionCommand(key_of(session_id), 1, 1, body) for body in (b"ours", b"theirs")))
    assert one == other == (1, b"ours")

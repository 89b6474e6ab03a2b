"""What servers do with a pack of calls, and what operators see of it."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.core.log import EntryKind, EntryRun
from txraft.core.log import Log as RaftLog
from txraft.errors import AnswerNotKept, MachineError
from txraft.node.machine.applier import Applier
from txraft.node.machine.state import State
from txraft.node.requests.proposals import Proposals
from txraft.parts import Database
from txraft.sessions import table
from txraft.sessions.table import Opening, SessionCommand, SessionPack, SessionTable
from txraft.typed import counts
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.calls.packs import MAX_PACK_CALLS, calls_in, encode_pack, outcomes_in
from txraft.typed.calls.prefixes import FROM_LEADER, PACK
from txraft.typed.json.json_calls import show_call
from txraft.typed.state_machine import TypedStateMachine


class Dice(Machine):
    @command
    def roll(self) -> float:
        return self.random.random()


class Game(Dice):
    dice: Dice
    runs: int

    @command
    def fill(self, size: int) -> bytes:
        self.runs += 1
        if size < 0:
            raise MemoryError
        return bytes(size)

    @query
    def peek(self) -> float:
        return self.random.random()


class Names(Machine):
    db: Database = Database("CREATE TABLE names (name TEXT)")

    @command
    def add(self, name: str) -> None:
        self.db.execute("INSERT INTO names VALUES (?)", (name,))
        if not name:
            raise ValueError("empty")

    @query
    def all(self) -> list[str]:
        return [row[0] for row in self.db.execute("SELECT name FROM names")]


def pack(*calls):
    return encode_pack([encode_call(method, args, {}) for method, *args in calls])


def test_each_call_has_its_own_random_numbers_and_a_single_call_keeps_its_old_ones():
    log = Log(Game)
    assert log.call(Game.roll) == Random("2 1000").random()
    answer = log.append(pack((Game.roll,), (Game.dice.roll,), (Game.roll,)))
    rolled = [decode_outcome(Game.roll, each) for each in outcomes_in(answer)]
    assert rolled == [Random(f"3 1000 {number}").random() for number in range(3)]
    restored = TypedStateMachine(Game)
    restored.restore(log.replica.snapshot())
    assert log.ask(Game.peek) == decode_outcome(Game.peek, restored.query(encode_call(Game.peek, (), {})))
    assert log.call(Game.roll) == Random("4 1000").random()


def test_each_call_is_its_own_transaction_and_is_counted():
    log = Log(Names)
    answer = log.append(pack((Names.add, "ann"), (Names.add, ""), (Names.add, "bob")))
    assert [each[:1] for each in outcomes_in(answer)] == [b"=", b"!", b"="]
    assert log.ask(Names.all) == ["ann", "bob"]
    assert (log.replica.counts["add"].calls, log.replica.counts["add"].errors) == (3, 1)


def test_a_pack_runs_nothing_but_the_commands_of_clients():
    log, roll = Log(Game), encode_call(Game.roll, (), {})
    others = [log.entries[0], FROM_LEADER + roll, encode_pack([roll]), encode_call(Game.peek, (), {}), b""]
    assert [each[:1] for each in outcomes_in(log.append(encode_pack(others)))] == [b"!"] * len(others)
    assert log.replica.counts["roll"].calls == 0


@pytest.mark.parametrize("data", [PACK, PACK + b"\x91\x01", encode_pack([b""] * (MAX_PACK_CALLS + 1)), b"\x91\xc4\x00"])
def test_other_bytes_are_no_pack(data):
    assert calls_in(data) == []


def test_the_cost_of_a_command_follows_its_recent_calls(monkeypatch):
    log = Log(Game)
    log.ask(Game.peek)
    assert log.replica.call_costs() == {}
    count = log.replica.counts["roll"]
    monkeypatch.setattr(counts, "perf_counter", lambda: 1.0)
    for seconds, expected_us in ((0.1, 100_000), (0.001, 1000)):
        for _ in range(100):
            count.timed(1.0 - seconds)
        assert log.replica.call_costs() == {"roll": pytest.approx(expected_us, rel=0.01)}


def test_operators_see_a_pack_as_calls():
    assert show_call(pack((Game.fill, 1), (Game.roll,), (Game.roll,))) == "fill(1) and 2 more in a pack"


# -- in a session

SESSION = (2, 7)


def opened():
    state = State(Log(Game).replica)
    state.apply(EntryRun(2, 1, EntryKind.SESSION, 0, [Opening(7, 9, 1000, True).encode()]))
    return state


def apply(state, first_index, *entries):
    return state.apply(EntryRun(first_index, 1, EntryKind.SESSION, 0, [each.encode() for each in entries]))


def test_a_repeated_pack_has_its_long_answer_also_after_a_snapshot():
    state, entry = opened(), SessionPack(SESSION, 1, 1, pack(*[(Game.fill, 60_000)] * 9))
    first, second = apply(state, 3, entry, entry)
    restored = SessionTable()
    for chunk in state.sessions.image():
        restored.add(chunk)
    assert first == second == restored.admit(entry) and len(first) > 2 * table.PIECE_BYTES
    assert state.machine.machine.runs == 9


def test_the_answers_that_are_kept_at_the_limit_do_not_depend_on_the_runs(monkeypatch):
    monkeypatch.setattr(table, "MAX_ANSWERS_BYTES", 300_000)
    fill = encode_call(Game.fill, (60_000,), {})
    entries = [
        SessionPack(SESSION, 1, 1, encode_pack([fill] * 4)),
        SessionCommand(SESSION, 5, 1, fill),
        SessionCommand(SESSION, 6, 5, fill),
    ]
    together, alone = opened(), opened()
    apply(together, 3, *entries)
    for index, entry in enumerate(entries, 3):
        apply(alone, index, entry)
    assert [*together.sessions.image()] == [*alone.sessions.image()]
    assert isinstance(together.sessions.admit(entries[1]).value, AnswerNotKept)


def test_a_slice_ends_after_the_pack_that_has_used_it_up():
    clock, state, log = Clock(), opened(), RaftLog()
    log.append(1, EntryKind.NOOP, 0, [b"", b""])
    log.append(1, EntryKind.SESSION, 0, [SessionPack(SESSION, n, 1, pack((Game.fill, 0))).encode() for n in (1, 2, 3)])
    raft = SimpleNamespace(log=log, applied_index=2)
    raft.applied = lambda index: setattr(raft, "applied_index", index)
    clock.seconds = lambda: state.machine.machine.runs
    applier = Applier(state, Proposals(), clock, 2)
    applier.apply_until(raft, 5, deadline=2)
    assert raft.applied_index == state.changed_index == 4


def test_a_call_that_stops_the_server_is_named():
    with pytest.raises(MachineError, match="MemoryError at entry 3") as raised:
        apply(opened(), 3, SessionPack(SESSION, 1, 1, pack((Game.fill, 1), (Game.fill, -1))))
    assert raised.value.__cause__.__notes__ == ["in call 2 of the entry's pack"]


class Binding(Machine):
    @command
    def take(self, first: int, /, second: int = 2, third: int = 3, *, last: int = 4) -> list[int]:
        return [first, second, third, last]


@pytest.mark.parametrize("args", [(), (5,), (5, 6), (5, 6, 7), (5, 6, 7, 8), (2**70,)])
@pytest.mark.parametrize("names", ["", "first", "second", "third", "third second", "last", "last third", "other"])
def test_the_prepared_encoder_binds_arguments_as_python_does(args, names):
    kwargs, log = {name: number for number, name in enumerate(names.split(), 10)}, Log(Binding)
    try:
        expected = Binding().take(*args, **kwargs)
    except TypeError:
        with pytest.raises(TypeError, match=r"Binding\.take"):
            encode_call(Binding.take, args, kwargs)
    else:
        answer = log.append(encode_pack([encode_call(Binding.take, args, kwargs)]))
        assert decode_outcome(Binding.take, *outcomes_in(answer)) == expected

"""`raftctl recover --skip-failing`: the way out if the state machine stops every server at the same entry."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import subprocess
import sys
import time

import attrs
import msgspec
import pytest
from zope.interface import implementer

import txraft
from tests.support.processes import ROOT, is_gone, wait_until
from tests.support.recovery import CONFIG, configuration, load_cluster_id, real_store
from tests.support.storage_cases import Server, count_calls, entries, run
from txraft.admin.cli import failing
from txraft.admin.cli.failing import CannotRecover, failing_entries, without
from txraft.admin.cli.raftctl import main
from txraft.admin.cli.recover import carry_out, disk_state_of, plan_recovery
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.core.messages import HardState
from txraft.deploy.replay.checksum_file import ChecksumFile
from txraft.deploy.replay.checksums import Checkpoints
from txraft.errors import StorageError
from txraft.interfaces import IStateMachine, IStateMachinePlugin, ITimedStateMachine
from txraft.sessions.comparisons import Check, DigestReport, encode
from txraft.sessions.table import Opening, SessionCommand, SessionPack
from txraft.storage.writer import InlineWriter
from txraft.testing.world.disk import Halted
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.packs import encode_pack
from txraft.typed.state_machine import TypedStateMachine


@implementer(IStateMachine)
class Adder:
    """Adds numbers. Like many machines, it has changed before it raises."""

    def __init__(self):
        self.numbers = []

    def apply(self, first_index, commands, time_ms):
        for command in commands:
            self.numbers.append(command)
            if command == b"bad" or self.numbers.count(b"twice") > 1:
                raise ValueError(f"{command.decode()}\nand more")
            if command == b"exit":
                sys.exit(2)
            if command == b"crash":
                os.kill(os.getpid(), signal.SIGKILL)
            if command == b"hang":
                signal.pause()
            if command == b"tell and hang":
                print(os.getpid(), file=sys.stderr, flush=True)
                signal.pause()
            if command == b"slow":
                time.sleep(0.6)
        return commands

    def snapshot(self):
        return list(self.numbers)

    def restore(self, chunks):
        self.numbers = list(chunks)


@implementer(IStateMachinePlugin)
class AdderPlugin:
    name = "adder"
    description = "for this test"

    def build(self, options):
        return Adder()


PLUGIN = AdderPlugin()
OLD = configuration(1, Membership("c", ("s1", "s2")))
WORDS = ["1", "bad", "2", "twice", "bad", "twice", "3"]


def commands(first_index, words, **facts):
    return run(first_index, [word.encode() for word in words], **facts)


LOG = (OLD, commands(2, WORDS))


class Stopped(Server):
    """A stopped server. `recover` does what the command does."""

    def __init__(self, seed=0, log=LOG):
        super().__init__(seed, segment_bytes=4096)
        self.open()
        self.write(HardState(1, "s2"), log)
        self.close()

    def open_offline(self):
        store = self.make_store()
        store._writer = store.snapshots._writer = InlineWriter()
        return store, store.open(must_exist=True)

    def failing(self, *named, tell=print, machine=Adder):
        store, recovered = self.open_offline()
        found = failing_entries(recovered, store.snapshots, machine, named, tell)
        store.close()
        return {index: fault.why for index, fault in found.items()}

    def recover(self):
        store, recovered = self.open_offline()
        plan = plan_recovery(disk_state_of(recovered), (), random_bits=5)
        carry_out(attrs.evolve(plan, replaced=without(recovered.runs, [3, 6])), store)
        store.close().addErrback(lambda failure: failure.trap(Halted))


# -- which entries


def test_each_failing_entry_is_found_although_the_machine_is_damaged_by_the_first():
    assert Stopped().failing() == {
        3: "ValueError: bad; the command is b'bad'",
        6: "ValueError: bad; the command is b'bad'",
        7: "ValueError: twice; the command is b'twice'",
    }


@pytest.mark.gate
def test_a_machine_that_ends_its_process_or_never_returns_is_found(monkeypatch):
    monkeypatch.setattr(failing, "PATIENCE_S", 0.5)
    assert Stopped(log=(OLD, commands(2, ["1", "exit", "crash", "hang", "2"]))).failing() == {
        3: "SystemExit: 2; the command is b'exit'",
        4: "the process ended with signal SIGKILL; the command is b'crash'",
        5: "it needs more than 0.5 s; the command is b'hang'",
    }


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(failing, "NAMED_PATIENCE_S", 0.2)


@pytest.mark.gate
def test_a_named_entry_and_its_repetition_get_little_time_and_a_slow_one_gets_any(impatient, monkeypatch):
    monkeypatch.setattr(failing, "PATIENCE_S", 0.3)
    told = []
    found = Stopped(log=(OLD, commands(2, ["1", "hang", "hang", "slow"]))).failing(range(2, 4), tell=told.append)
    assert found == dict.fromkeys([3, 4], "it needs more than 0.2 s; the command is b'hang'")
    assert told[-1].startswith("Entry 5 has run for 0.2 s; waiting until it ends")


def checked(**report):
    check = Check("c", (("s1", "s2"),), {"s1": 0, "s2": 0})
    return EntryKind.CHECK, encode(check), encode(DigestReport(3, "s2", 0, **report))


def in_session(nonce):
    return EntryKind.SESSION, Opening(7, 9, 9).encode(), SessionCommand((3, nonce), 1, 1, b"1").encode()


def with_evidence(before, evidence, after):
    """The evidence is about entry 3, but ends only after the command `after`."""
    kind, first, second = evidence
    log = [commands(2, [before]), run(3, [first], kind=kind), commands(4, [after]), run(5, [second], kind=kind)]
    return Stopped(log=(OLD, *log))


PROOFS = pytest.mark.parametrize("proof", [checked(digests={"": b"x"}), in_session(7)], ids=["digest", "session"])


@pytest.mark.full
@pytest.mark.parametrize("named", [[], [range(2, 5)]])
def test_a_slow_entry_that_a_server_has_applied_gets_any_time(impatient, monkeypatch, named):
    monkeypatch.setattr(failing, "PATIENCE_S", 0.2)
    assert [*with_evidence("slow", checked(digests={"": b"x"}), "hang").failing(*named)] == [4]


@pytest.mark.gate
@PROOFS
def test_an_entry_that_a_server_has_applied_is_never_skipped(proof):
    with pytest.raises(CannotRecover, match=r"entry 2 doesn't hang: .* at entry 3, so .* has applied that entry"):
        with_evidence("slow", proof, "1").failing(range(2, 3))
    with pytest.raises(CannotRecover, match=r"fails at entry 2: ValueError: bad.* may have got an answer"):
        with_evidence("bad", proof, "1").failing()
    assert [*with_evidence("1", proof, "bad").failing()] == [4]


@pytest.mark.parametrize("evidence", [checked(problem="no state"), in_session(8)], ids=["no digest", "other session"])
def test_later_entries_alone_do_not_prove_that_an_entry_has_ended(evidence):
    assert [*with_evidence("bad", evidence, "1").failing()] == [2]


def test_a_named_entry_must_be_in_the_log():
    with pytest.raises(CannotRecover, match="log ends at entry 8, before entry 9"):
        Stopped().failing(range(9, 10))


@implementer(ITimedStateMachine)
class Alarm(Adder):
    next_timer_ms = None

    def advance(self, index, time_ms, elapsed_ms):
        raise ValueError("rings")


def test_no_entry_is_skipped_for_a_timer_since_the_timer_would_fail_at_the_no_op():
    timed = commands(2, ["1", "2"])
    timed.elapsed_ms = 5
    with pytest.raises(
        CannotRecover, match="at entry 2 even without a command, so a timer must be failing: ValueError: rings"
    ):
        Stopped(log=(OLD, timed)).failing(machine=Alarm)


def test_a_log_that_the_machine_carries_out_has_no_failing_entry():
    assert Stopped(log=(OLD, commands(2, ["1", "2"]))).failing() == {}


def test_a_failing_command_of_a_session_is_found():
    opening, bad = Opening(7, 9, 9).encode(), SessionCommand((2, 7), 1, 1, b"bad").encode()
    assert [*Stopped(log=(OLD, run(2, [opening, bad, bad], kind=EntryKind.SESSION))).failing()] == [3, 4]


class Typed(txraft.Machine):
    @txraft.command
    def take(self, size: int) -> None:
        if size > 9:
            raise MemoryError("full")


def test_each_call_that_is_dropped_with_a_pack_is_listed():
    pack = SessionPack((3, 7), 1, 1, encode_pack([encode_call(Typed.take, (size,), {}) for size in (1, 10, 2)]))
    entries = run(3, [Opening(7, 9, 9).encode(), pack.encode()], kind=EntryKind.SESSION)
    store, recovered = Stopped(log=(OLD, run(2, [TypedStateMachine(Typed).upgrade]), entries)).open_offline()
    assert failing.failing_entries(recovered, store.snapshots, lambda: TypedStateMachine(Typed)) == {
        4: failing.Fault(
            "MemoryError: full, in call 2 of the entry's pack; the command is a pack. All of its 3 calls are dropped:"
            "\n    1. take(1)\n    2. take(10)\n    3. take(2)"
        )
    }


def test_the_search_begins_with_the_snapshot():
    server = Stopped(log=(OLD, commands(2, ["twice", "1", "twice"])))
    store, _ = server.open_offline()
    writer = store.snapshots.begin(meta_at(3, OLD.commands[0]))
    writer.write(b"twice")
    writer.commit()
    store.close()
    assert [*server.failing()] == [4]
    with pytest.raises(CannotRecover, match="entry 3 doesn't hang: this server has a snapshot at entry 3"):
        server.failing(range(3, 4))


def meta_at(last_index, membership):
    from txraft.core.snapshot import SnapshotMeta

    return SnapshotMeta("c", last_index, 1, 1000, membership, 1)


def test_a_machine_that_fails_everywhere_is_blamed_and_not_the_log(monkeypatch):
    monkeypatch.setattr(failing, "MAX_FAILING", 5)
    with pytest.raises(CannotRecover, match="fails at more than 5 entries, first at 2: ValueError: bad"):
        Stopped(log=(OLD, commands(2, ["bad"] * 6))).failing()


@pytest.mark.parametrize(
    ("skipped", "expected"),
    [
        ([2], ["2 NOOP", "3 a", "4 b", "5 c", "6 d"]),
        ([4], ["4 NOOP", "5 c", "6 d"]),
        ([3, 5], ["3 NOOP", "4 b", "5 NOOP", "6 d"]),
        ([5, 6], ["5 NOOP", "6 NOOP"]),
    ],
)
def test_a_no_op_takes_the_place_of_each_skipped_entry(skipped, expected):
    runs = without([run(1, "xyab"), run(5, "cd", term=2)], skipped)
    assert [f"{index} {text.decode() or 'NOOP'}" for index, _, text in entries(runs)] == expected
    assert all((one.kind is EntryKind.NOOP) == (one.commands == [b""]) for one in runs)


# -- on a disk that crashes


@pytest.mark.parametrize("keep", ["none", "all"])
def test_a_crash_leaves_either_the_old_entries_or_the_no_ops_in_the_new_cluster(keep):
    outcomes = set()
    for point in range(1, count_calls(Stopped, Stopped.recover) + 1):
        server = Stopped()
        server.disk.halt_at(point)
        with contextlib.suppress(Halted, StorageError):
            server.recover()
        server.crash(keep)
        recovered = server.open()
        texts = [text for _, _, text in entries(recovered.runs)][1:8]
        is_new = disk_state_of(recovered).membership.voters == ("s1",)
        assert texts == [b"" if is_new and at in (1, 4) else word.encode() for at, word in enumerate(WORDS)]
        outcomes.add(is_new)
    assert outcomes == {False, True}


# -- the command


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "raft.conf"
    path.write_text(f"{CONFIG}state_machine={__name__}:PLUGIN\n")
    return path


def write_log(config, words):
    store = real_store(config)
    store.open()
    both = Membership(load_cluster_id(config), ("127.0.0.1:29922", "127.0.0.1:29923"))
    store.write(HardState(1, None), [configuration(1, both), commands(2, words)])
    store.close()


@pytest.mark.gate
def test_a_hanging_replay_ends_when_the_command_is_killed(config):
    write_log(config, ["tell and hang"])
    program = "import sys; from txraft.admin.cli.raftctl import main; main(sys.argv[1:])"
    command = [sys.executable, "-c", program, "recover", "--config", str(config), "--skip-failing"]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE) as raftctl:
        try:
            child = int(raftctl.stderr.readline())
        finally:
            raftctl.kill()
    try:
        wait_until(lambda: is_gone(child), "the child has ended")
    finally:
        is_gone(child) or os.kill(child, signal.SIGKILL)


def test_the_command_warns_that_an_entry_with_a_timeout_may_be_only_slow(config, monkeypatch, capsys):
    monkeypatch.setattr(failing, "PATIENCE_S", 0.5)
    write_log(config, ["bad", "hang"])
    monkeypatch.setattr("sys.stdin", io.StringIO("blue\n"))
    assert main(["recover", "--config", str(config), "--skip-failing"]) == 0
    assert "If entry 3 is only slow" in capsys.readouterr().out


def test_the_command_shows_each_failing_entry_before_it_asks(config, monkeypatch, capsys):
    write_log(config, ["1", "bad", "2"])
    monkeypatch.setattr("sys.stdin", io.StringIO("blue\n"))
    assert main(["recover", "--config", str(config), "--skip-failing"]) == 0
    shown = capsys.readouterr().out
    why = "The state machine fails there: ValueError: bad; the command is b'bad'"
    assert 0 < shown.index(f"entry 3 becomes a no-op. {why}") < shown.index("Type the cluster's name")
    assert "Entries 1 to 4, except for 3, will be committed" in shown and "only slow" not in shown
    recovered = real_store(config).open()
    assert [text for _, _, text in entries(recovered.runs)][1:4] == [b"1", b"", b"2"]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("slot", "other", "is_kept"),
    [
        (0, {}, True),
        (1, {"index": 9}, True),
        (0, {"index": 2}, False),
        (0, {"term": 2}, False),
        (0, {"cluster_id": "x"}, False),
    ],
)
def test_a_note_of_outcomes_protects_the_entries_of_its_own_log(config, monkeypatch, capsys, slot, other, is_kept):
    write_log(config, ["1", "bad"])
    with contextlib.closing(real_store(config)) as store:
        note = msgspec.structs.replace(Checkpoints(store.open().identity.cluster_id, 1, 3, {}), **other)
    with contextlib.closing(ChecksumFile(store._data_dir)) as file:
        file.write(slot, msgspec.msgpack.encode(note))
    monkeypatch.setattr("sys.stdin", io.StringIO("blue\n"))
    assert main(["recover", "--config", str(config), "--skip-failing"]) == is_kept
    assert ("has recorded result checksums" in capsys.readouterr().err) == is_kept


@pytest.mark.parametrize("text", ["0", "x", "5-3", "3-", "1.5"])
def test_the_command_refuses_what_is_no_entry(config, capsys, text):
    with pytest.raises(SystemExit, match="2"):
        main(["recover", "--config", str(config), "--skip-failing", text])
    assert f"'{text}' is not an entry number" in capsys.readouterr().err


def test_the_command_changes_nothing_if_no_entry_fails(config, capsys):
    write_log(config, ["1", "2"])
    assert main(["recover", "--config", str(config), "--skip-failing"]) == 1
    assert "the state machine can apply every entry on this disk; nothing was changed" in capsys.readouterr().err

"""
Today's code opens a data directory in which a typed class of release 0.14 has used each new stored format.

A real server wrote data/0.14/raffle.tar.xz, and was killed after each of its four starts. The archive also has the
class, but neither `kept-source` nor `history`, because source archives name their host's paths.

| entries  | what they have                                                                                    |
|----------|---------------------------------------------------------------------------------------------------|
| 1 to 9   | version 1 with the secret and the meanings; ann's number and seat                                 |
| 10 to 18 | the migration to version 2, which reorders `Seat` and draws two numbers; bob's seat; a snapshot   |
| 19 to 32 | version 3, without a migration; a time entry; bob's number; four jobs; a snapshot                 |
| 33 to 37 | cy's number; cy's seat, first without its mark; a timer's number                                  |
| 38 to 45 | `_txraft_claim` of a worker that can read only strings, and then of a worker that reads every job |
| 46 to 55 | numbers that are drawn in packs; a check                                                          |

A server of 0.14 also wrote rota.tar.xz, with a `Schedule`. It was down during the slot of "yearly", whose `attempts`
a timer then changed before the leader's plan. Later, "often" got `overlap=False` while one of its jobs was waiting.
rota.json has the `steps` of its replay by 0.14.

These files are never made again. If a test fails, servers in production replay their log with different results after
an upgrade, or accept a class that misreads their data.
"""

from __future__ import annotations

import dataclasses
import datetime
import importlib.util
import json
import pathlib
import sys

import msgspec
import pytest

from tests.releases.replaying import replay, stored_log, unpack
from tests.releases.serving import assert_verified, serve
from tests.support.processes import DEADLINE_S
from txraft.admin.operations.entries import without_secrets
from txraft.client import connect
from txraft.core.log import EntryKind
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import WrongVersion
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.migration import lineage_of
from txraft.typed.versions.stored_values import record_for, recorded_in, require_no_late_migration

pytestmark = pytest.mark.gate

ARCHIVE = pathlib.Path(__file__).parent / "data" / "0.14" / "raffle.tar.xz"
SERVER_ID = "127.0.0.1:27001"
SECRET_INDEX, TIME_INDEX, SNAPSHOT_INDEX, UNMARKED_INDEX = 4, 21, 32, 34
SECRET = bytes.fromhex("d7e4a98b29c356f11a3882a2b82c05af499e8eede825476b199f8bc0a3eabdf6")
NUMBERS = {
    "ann": 55024968609407,
    "migration": 176936328782047,
    "old class": 176936328782047,
    "bob": 137703643017359,
    "cy": 62720781182301,
    "timer": 32832940340583,
    "di": 82552993910270,
    "eve": 93602205341366,
    "flo": 9825080148231,
}
"""What the server's clients have read."""
SEATS = {"ann": {"row": 1, "column": 2}, "bob": {"row": 3, "column": 4}, "cy": {"row": 5, "column": 6}}
CONSTANTS = {
    "txraft-meanings": {
        "meanings": {
            "Prize": {"TEA": 2212294583, "CAKE": 450215437, "COFFEE": 460024873},
            "Seat": ["column", "row"],
            "Stub": ["series", "serial"],
        },
        "records": {"Note": ["author", "text"]},
    },
    "txraft-unmigrated": 2,
    "txraft-parts": 1001,
}

each_start = pytest.mark.parametrize("start", [SNAPSHOT_INDEX, 0], ids=["snapshot and log", "log alone"])


@pytest.fixture
def load(tmp_path, monkeypatch):
    """A function that imports an unpacked module with these replacements in its source, for this test only."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def load_module(name, *edits):
        path = tmp_path / f"{name}.py"
        for old, new in edits:
            assert old in path.read_text()
            path.write_text(path.read_text().replace(old, new))
        spec = importlib.util.spec_from_file_location(name, path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, name, module)
        spec.loader.exec_module(module)
        return module

    return load_module


def replayed(directory, load, start, *edits):
    """Replay the archive with these edits in `raffle.py`. Return the steps and the replica."""
    unpack(ARCHIVE, directory, start)
    load("raffle_v1")
    steps, state = replay(directory / "data", load("raffle", *edits).Raffle)
    assert min(map(int, steps)) == start + 1
    return steps, state.machine


@each_start
def test_a_replay_draws_the_same_numbers_in_commands_packs_timers_and_migrations(tmp_path, load, start):
    _, replica = replayed(tmp_path, load, start)
    assert (replica.machine.numbers, replica.active.secret) == (NUMBERS, SECRET)


@each_start
def test_a_replay_gives_the_values_that_have_no_annotation(tmp_path, load, start):
    _, replica = replayed(tmp_path, load, start)
    extras = replica.machine.extras
    found = {
        name: (prize.name, stub._asdict(), dataclasses.asdict(note)) for name, (prize, stub, note) in extras.items()
    }
    assert found == {
        name: ("CAKE", {"series": 7, "serial": serial}, {"text": "paid", "author": name})
        for serial, name in enumerate(SEATS, 1)
    }


@each_start
def test_a_call_with_a_reordered_tuple_runs_only_with_its_mark(tmp_path, load, start):
    steps, replica = replayed(tmp_path, load, start)
    assert {name: seat._asdict() for name, seat in replica.machine.seats.items()} == SEATS
    assert replica.active.marks == {"seat": 2, "seat_of": 2}
    assert steps[str(UNMARKED_INDEX)].startswith("SESSION ? ")


@each_start
def test_each_worker_claims_the_first_job_of_its_offer(tmp_path, load, start):
    """The first offer skips job 1. Each worker then finishes its job by id and token, which fails for any other job."""
    _, replica = replayed(tmp_path, load, start)
    jobs = replica.machine.mails.listing()
    assert [(job.id, job.state, job.payload) for job in jobs] == [(3, "waiting", "second"), (4, "waiting", "third")]
    assert (replica.parts_in_force, replica.active.level) == ({"mails": 1, "txraft-parts": 12}, 10)


def test_a_time_entry_advances_the_clocks_and_changes_nothing_else(tmp_path, load):
    unpack(ARCHIVE, tmp_path, 0)
    load("raffle_v1")
    state = TrackedState(TypedStateMachine(load("raffle").Raffle))
    *earlier, entry = [each for each in stored_log(tmp_path / "data").log.runs if each.first_index <= TIME_INDEX]
    for each in earlier:
        state.apply(each)
    before = state.changed_index, state.sessions.comparisons.records()
    state.apply(entry)
    raffle = state.machine.machine
    assert (entry.kind, [*entry.commands]) == (EntryKind.CHECK, [b""])
    assert raffle.now == datetime.datetime(2027, 1, 5, 10, 34, 13, 254_000, datetime.UTC)
    assert raffle.elapsed == datetime.timedelta(milliseconds=7574)
    assert (state.changed_index, state.sessions.comparisons.records()) == before


def test_the_stored_secret_is_hidden_from_operators(tmp_path):
    unpack(ARCHIVE, tmp_path, 0)
    [entry] = [each for each in stored_log(tmp_path / "data").log.runs if each.first_index == SECRET_INDEX]
    data = bytes(entry.commands[0])
    assert data.endswith(SECRET) and SECRET not in without_secrets(entry.kind, data)


@each_start
def test_the_stored_constants_describe_the_unchanged_class(tmp_path, load, start):
    _, replica = replayed(tmp_path, load, start)
    assert {key: msgspec.msgpack.decode(replica.active.schema.constants[key]) for key in CONSTANTS} == CONSTANTS
    assert (replica.meaning_refusal, replica.class_refusal, [*replica.class_warnings()]) == ("", "", [])
    stored, own = recorded_in(replica.active.schema), record_for(replica.running_class)
    assert (own.meanings, own.records) == (stored.meanings, stored.records), "a leader of 0.14 would replace the record"


@pytest.mark.parametrize(
    ("edit", "move"),
    [
        (("    TEA =", "    SOUP = enum.auto()\n    TEA ="), "the value of `Prize.TEA` now belongs to `Prize.SOUP`"),
        (("    COFFEE =", "    COFFEE = 9\n    MILK ="), "the value of `Prize.COFFEE` now belongs to `Prize.MILK`"),
        (
            ("series: int\n    serial: int", "serial: int\n    series: int"),
            "the position of `Stub.series` now belongs to `Stub.serial`",
        ),
    ],
    ids=["inserted member", "reused string", "reordered tuple"],
)
def test_the_stored_meanings_refuse_an_edited_class(tmp_path, load, edit, move):
    """From the log alone, the migration would already fail for such a class."""
    _, replica = replayed(tmp_path, load, SNAPSHOT_INDEX, edit)
    assert move in replica.meaning_refusal


@each_start
def test_a_migration_that_the_stored_data_has_bypassed_is_refused(tmp_path, load, start):
    _, replica = replayed(tmp_path, load, start)
    (tmp_path / "raffle_v2.py").write_text((tmp_path / "raffle.py").read_text())
    load("raffle_v2", ("version = 3", "version = 2"))
    late = load("raffle", ("raffle_v1", "raffle_v2"), ("from_version_1", "from_version_2")).Raffle
    with pytest.raises(WrongVersion, match="from_version_2 would never run"):
        require_no_late_migration(lineage_of(late), replica.active.schemas)


def test_a_changed_schedule_keeps_its_missed_slot_and_waits_for_its_last_job(tmp_path, load):
    unpack(ARCHIVE.with_name("rota.tar.xz"), tmp_path)
    steps, state = replay(tmp_path / "data", load("rota").Rota)
    assert steps == json.loads(ARCHIVE.with_name("rota.json").read_text())["steps"]
    reports = state.machine.machine.reports
    slot = "Slot(name={!r}, time=datetime.datetime(2027, 1, 8, 19, 46, {}, tzinfo=datetime.timezone.utc))".format
    jobs = [(job.payload, job.key, job.attempts) for job in reports.jobs.listing()]
    assert jobs == [(slot("yearly", 12), None, 7), (slot("often", 36), "often", 10)]
    schedules = [(each.name, f"{each.next:%F %T}", each.overlap, each.skipped) for each in reports.overview()]
    assert schedules == [("yearly", "2028-01-08 19:46:12", True, 0), ("often", "2027-01-08 19:46:40", False, 1)]


@pytest.mark.process
def test_a_server_has_each_value_and_verifies_its_replay(tmp_path, stack, load):
    unpack(ARCHIVE, tmp_path)
    load("raffle_v1")
    port = serve(tmp_path, stack, SERVER_ID, "raffle:Raffle")
    raffle = stack.enter_context(connect(load("raffle").Raffle, f"127.0.0.1:{port}", timeout=DEADLINE_S))
    assert (raffle.drawn(), {name: raffle.seat_of(name)._asdict() for name in SEATS}) == (NUMBERS, SEATS)
    assert raffle.draw("gus") not in NUMBERS.values()
    worker = raffle.mails.work()
    for job in worker:
        with job:
            worker.stop()
    assert (job.id, job.payload) == (3, "second")
    assert_verified(tmp_path, SNAPSHOT_INDEX, ends_with_digest=True)

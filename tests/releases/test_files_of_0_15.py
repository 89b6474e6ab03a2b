"""
Today's code opens what release 0.15 stored, and replays each of its entries to the same result and the same state.

A real server wrote each archive in data/0.15, and was killed after each start. An archive also has the code, but
neither `kept-source` nor `history`. The JSON file beside it has what the server answered last, the `steps` of its
replay by 0.15, and the `starts` from which its log can be replayed.

In `fair` and `hall`, each customer's turn ends with three jobs: one asks for a late retry and loses its key to a
delayed successor, and one gives up.

| archive | entries  | what they have                                                                                |
|---------|----------|-----------------------------------------------------------------------------------------------|
| `fair`  | 1 to 29  | a new cluster with level 11; the seeds of `__init__`, commands, timers and other machines;    |
|         |          | classes that share a name; a refused payload; a result with each mark                         |
|         | 30 to 54 | a migration that draws numbers, and pairs those classes; a snapshot                           |
|         | 55 to 71 | version 3, which removes a query and changes another; each mark again; a check; a snapshot    |
|         | 72 to 88 | calls that only result checksums cover, two of them with marks                                |
| `hall`  | 1 to 8   | a `Database` under release 0.14                                                               |
|         | 9 to 40  | level 11 without revision 13: the old rules for values, but `_txraft_fail`                    |
|         | 41 to 81 | a migration that leaves out a new column; revision 13; two snapshots; a check of all commands |
| `booth` | 1 to 11  | a plugin's commands with keys, and a result of each kind; a timed snapshot                    |
|         | 12 to 21 | slow commands, and two early checks with their announcements                                  |
|         | 22 to 28 | the same commands with new keys; a repetition; a reused key                                   |

These files are never made again. If a test fails, servers in production lose data or differ after an upgrade.
"""

from __future__ import annotations

import json
import pathlib

import msgspec
import pytest
from twisted.python.failure import Failure

from tests.releases.replaying import digests, replay, restored, stored_log, unpack
from tests.releases.serving import assert_verified, serve
from tests.support.processes import DEADLINE_S, ask, wait_until
from tests.support.projects import Project
from txraft.client import connect
from txraft.core.log import EntryKind, EntryRun
from txraft.errors import WrongVersion
from txraft.sessions import comparisons
from txraft.typed.calls.untyped import LOSSES
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.stored_values import record_for, recorded_in

DATA = pathlib.Path(__file__).parent / "data" / "0.15"
SERVER_ID = "127.0.0.1:27001"
FACTS = {name: json.loads((DATA / f"{name}.json").read_text()) for name in ("fair", "hall")}
MACHINES = {"fair": "fair:Fair", "hall": "hall:Hall", "booth": "booth:Till"}
NEWEST = {"fair": 71, "hall": 65, "booth": 9}
"""The index of each archive's newest snapshot."""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """A function that unpacks an archive, and returns its class, with these replacements in the archive's files."""
    project = Project(tmp_path, monkeypatch, ".")

    def load_class(name, start=None, *edits):
        unpack(DATA / f"{name}.tar.xz", tmp_path, start)
        files = {str(path.relative_to(tmp_path)): path.read_text() for path in tmp_path.rglob("*.py")}
        for file, old, new in edits:
            assert old in files[file]
            files[file] = files[file].replace(old, new)
        return project.load(MACHINES[name], files)

    yield load_class
    project.forget()


# -- typed classes


@pytest.mark.parametrize(("name", "start"), [(name, start) for name in FACTS for start in FACTS[name]["starts"]])
def test_each_entry_gives_the_same_result_and_the_same_state(tmp_path, load, name, start):
    steps, state = replay(tmp_path / "data", load(name, start))
    assert [*steps.items()] == [(index, step) for index, step in FACTS[name]["steps"].items() if int(index) > start]
    assert state.machine.machine.contents() == FACTS[name]["contents"]
    assert digests(state) == FACTS[name]["digests"], "logs of 0.15 record such digests"
    assert (state.machine.active.level, state.machine.parts_in_force["txraft-parts"]) == (11, 13)


@pytest.mark.parametrize("start", [NEWEST["fair"], 0])
def test_the_active_version_describes_the_unchanged_class_and_has_no_old_query(tmp_path, load, start):
    replica = replay(tmp_path / "data", load("fair", start))[1].machine
    stored, own = recorded_in(replica.active.schema), record_for(replica.running_class)
    assert msgspec.structs.replace(own, names=stored.names, migrated_from={}) == stored
    assert (stored.names["cake:Size"]["extras"], stored.names["fair:Sale.Note"]) == ("Size#1", {"refunds": "Note#1"})
    replica.require_sound_edit(False, False)
    assert msgspec.msgpack.decode(replica.active.schema.constants["txraft-parts"]) == 1501
    assert [tag for tag in replica.active.calls if tag.startswith(("count", "number_of"))] == ["number_of/1/5d66854c"]


@pytest.mark.parametrize(
    ("edit", "refusal"),
    [
        (("fair.py", "fee: int = 5", "fee: int = 6"), "Fair.fee"),
        (("fair.py", "max_jobs=50", "max_jobs=51"), "Fair.mails.max_jobs"),
    ],
    ids=["literal", "limit of a part"],
)
def test_the_stored_literals_refuse_an_edited_class(tmp_path, load, edit, refusal):
    replica = replay(tmp_path / "data", load("fair", None, edit))[1].machine
    with pytest.raises(WrongVersion, match=refusal):
        replica.require_sound_edit(False, False)


def test_the_sessions_in_a_snapshot_keep_the_mark_of_a_result(tmp_path, load):
    state = restored(tmp_path / "data", TypedStateMachine(load("fair")))
    [ticket] = [run for run in stored_log(tmp_path / "data").log.runs if run.first_index == 69]
    [outcome] = state.apply(again(ticket, NEWEST["fair"] + 1))
    assert outcome[:1] == b"f" and b"".join(mark for mark in LOSSES if mark in b"dutesnrf") == b"dutesnrf"


def again(run, index):
    """Return a later entry with the same command, as after a client's retry."""
    return EntryRun(index, run.term, run.kind, run.time_ms, run.commands, elapsed_ms=run.elapsed_ms)


# -- a plugin

ITEMS = ["tea", "pair", "question", "error", "function"]
SOLD = [*ITEMS, *["wait"] * 5, *ITEMS]
RECEIPT = "Receipt(number={}, total=Decimal('1.50'), payment=<Payment.CASH: 1>, items=Counter({{'tea': 1}}))"


def shown(result):
    if isinstance(result, Failure):
        return repr(result.value) if result.check(KeyError) else result.type.__name__
    return repr(result)


@pytest.mark.parametrize("start", [NEWEST["booth"], 0])
def test_each_key_of_a_plugin_has_run_once_and_keeps_its_result(tmp_path, load, start):
    state = restored(tmp_path / "data", load("booth", start)())
    runs = stored_log(tmp_path / "data").log.runs
    results = [each for run in runs if run.first_index > start for each in state.apply(run)]
    assert [*map(shown, results[-2:])] == [RECEIPT.format(1), "KeyReused"]
    keyed = [run for run in runs if run.kind is EntryKind.SESSION][:10]
    repeated = [shown(*state.apply(again(run, index))) for index, run in enumerate(keyed, runs[-1].last_index + 1)]
    assert repeated == [
        each
        for n in (1, 11)
        for each in (
            RECEIPT.format(n),
            repr((n + 1, {b"\xff"}, [None, 0.5])),
            "b'?'",
            f"KeyError({n + 3})",
            "AnswerNotKept",
        )
    ]
    assert (state.machine.sold, state.sessions.idempotency.mark) == (SOLD, b"K")


def test_a_replay_stores_the_same_bytes_for_the_results_of_a_plugin(tmp_path, load):
    """In a rollout, the exact digest covers these bytes."""
    stored = restored(tmp_path / "data", load("booth")())
    state = restored(tmp_path / "data", load("booth", 0)())
    for run in stored_log(tmp_path / "data").log.runs:
        if run.last_index <= NEWEST["booth"]:
            state.apply(run)
    assert b"".join(state.sessions.chunks()) == b"".join(stored.sessions.chunks())


def test_an_announcement_changes_nothing(tmp_path, load):
    state, announced = restored(tmp_path / "data", load("booth", 0)()), []
    for run in stored_log(tmp_path / "data").log.runs:
        before = state.changed_index, [*state.sessions.chunks()]
        state.apply(run)
        if run.kind is EntryKind.CHECK and comparisons.decode(run.commands[0]) == comparisons.Announcement():
            assert (state.changed_index, [*state.sessions.chunks()]) == before
            announced.append(run.first_index)
    assert announced == [13, 19]


# -- real servers


@pytest.mark.gate
@pytest.mark.process
@pytest.mark.parametrize("name", FACTS)
def test_a_server_has_each_value_and_verifies_its_replay(tmp_path, stack, load, name):
    machine = load(name)
    port = serve(tmp_path, stack, SERVER_ID, MACHINES[name])
    with connect(machine, f"127.0.0.1:{port}", timeout=DEADLINE_S) as client:
        assert client.contents() == FACTS[name]["contents"]
    assert_verified(tmp_path, NEWEST[name], ends_with_digest=name == "hall")


@pytest.mark.gate
@pytest.mark.process
def test_a_server_with_the_plugin_has_each_sale_and_verifies_its_replay(tmp_path, stack):
    unpack(DATA / "booth.tar.xz", tmp_path)
    port = serve(tmp_path, stack, SERVER_ID, "booth:plugin", "booth_port")
    wait_until(lambda: ask(port, "sold").startswith("["), "the replay")
    assert ask(port, "sold") == repr(SOLD)
    assert_verified(tmp_path, NEWEST["booth"], libraries=[("twisted", "26.10.0"), ("zope-interface", "8.7")])

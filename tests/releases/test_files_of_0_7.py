"""
Today's code opens what release 0.7 stored, and replays each of its entries to the same result and the same state.

A real server of 0.7 wrote each archive in data/0.7, and was killed. The JSON file is like those of 0.6.

- `scripted`: a `Database` with scripts that set foreign keys on, off and deferred. They made and dropped `notes`.
- `copied`: the package `kiosk` has sold 1 and 2 teas at 3 dollars, which `first.backup` has. It has migrated to dimes,
  and sold 3 and 4 at 40. Then `copy-code` made `kiosk_v2`, with that migration. The package is ready to migrate to
  cents. The price is in a data file with a salted hash, and each sale has a faulty `log.info`.
- `history`: then the migration, and sales of 5 to 8 at 500. After the kill, the price became 600.
- `plugin`: a plugin without digests, under `auto_join`, has sold 1 to 4 at 3. Its snapshot has two of these sales.
  After the kill, the price became 100. It imports no library, whose version would count as code.
- `bakery_*`: see `test_frozen_projects.py`.

`deployments.json` has what three real servers wrote for each machine of `bakery.py`. They deployed other
source and another data file, each after a kill. It has the entries of the kind CHECK by index, and the table after them
if each entry's time is 1000 + its index.

These files are never made again. If a test fails, servers in production lose data or differ after an upgrade.
"""

from __future__ import annotations

import importlib
import json
import pathlib
import shutil
import socket
import sys

import msgspec
import pytest

from tests.releases.replaying import digests, replay, unpack
from tests.releases.serving import activations, contents_of, output_of, serve, serve_kiosk
from tests.support.processes import DEADLINE_S, RAFTCTL, wait_until
from txraft.deploy.source_archive import archives
from txraft.node.members.join_rules import Mark
from txraft.sessions import comparisons
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.state_file import StateFile
from txraft.typed.versions.scripts import scripted_in

DATA = pathlib.Path(__file__).parent / "data" / "0.7"
FACTS = json.loads((DATA / "scripted.json").read_text())
DEPLOYMENTS = json.loads((DATA / "deployments.json").read_text())
SERVER_ID = "127.0.0.1:15001"
SALES = [count * price for count, price in enumerate([300] * 2 + [400] * 2 + [500] * 4, 1)]


@pytest.mark.parametrize("start", FACTS["starts"])
def test_each_entry_gives_the_same_result_and_the_same_state(tmp_path, monkeypatch, start):
    monkeypatch.syspath_prepend(DATA)
    unpack(DATA / "scripted.tar.xz", tmp_path, start)
    steps, state = replay(tmp_path / "data", importlib.import_module("forge").Forge)
    assert [*steps.items()] == [(index, step) for index, step in FACTS["steps"].items() if int(index) > start]
    assert state.machine.machine.contents() == FACTS["contents"]
    assert any("notes" in each for each in scripted_in(state.machine.active.schemas["db"]).dropped)
    # Python's minor version counts as code, and 3.11 wrote these files.
    assert state.verification.is_trusted == (sys.version_info[:2] == (3, 11))
    assert digests(state) == FACTS["digests"], "logs of 0.7 record such digests"
    assert state.machine.exact_digest(lambda count: None).hex() == FACTS["exact"]


def test_the_mark_of_auto_join_and_the_setup_of_a_plugin_are_read(tmp_path):
    unpack(DATA / "plugin.tar.xz", tmp_path)
    file = StateFile(FileSystem(), Syncs(FileSystem(), False), str(tmp_path / "data/raft.state"))
    file.look()
    assert not msgspec.json.decode(file.join_mark, type=Mark).is_asking
    [path] = tmp_path.glob("data/kept-source/*.zip")
    assert archives.read(str(path))[0].setup[""] == {"total": "0", "host": "Host"}


@pytest.mark.parametrize("kind", DEPLOYMENTS)
def test_the_entries_of_a_real_deployment_are_read_and_written_as_before(kind):
    replayed, restored = comparisons.ComparisonTable(), comparisons.ComparisonTable()
    for index, text in DEPLOYMENTS[kind]["entries"].items():
        entry = bytes.fromhex(text)
        assert comparisons.encode(comparisons.decode(entry)) == entry
        replayed.apply(comparisons.Point(int(index), 1000 + int(index)), entry)
    records = bytes.fromhex(DEPLOYMENTS[kind]["table"])
    assert b"".join(replayed.records()) == records
    assert restored.read(records, restored.read(records, 0)) == len(records)
    assert (restored.code, restored.last, restored.last.alarms) == (replayed.code, replayed.last, {})


@pytest.mark.parametrize("kind", DEPLOYMENTS)
def test_the_entries_of_a_real_deployment_tell_the_old_code_from_the_new(kind):
    entries = (comparisons.decode(bytes.fromhex(text)) for text in DEPLOYMENTS[kind]["entries"].values())
    old, new = (each for each in entries if isinstance(each, comparisons.Activate))
    assert (old.level, old.libraries["taxes"], old.lacks_digests) == (7, "2.1", kind == "plain")
    assert old.has_libraries(new) and not new.has_source(old)
    assert not new.has_dependencies(old), "the data file counts"


# -- real processes


@pytest.mark.gate
def test_a_vendored_version_migrates_a_backup_and_serves_without_the_earlier_one(tmp_path, stack):
    unpack(DATA / "copied.tar.xz", tmp_path)
    assert contents_of(tmp_path, "first.backup") == SALES[:2]
    for folder in ("kiosk_v1", "data/kept-source"):
        shutil.rmtree(tmp_path / folder)
    with pytest.raises(AssertionError, match="from_version_1"):
        contents_of(tmp_path, "first.backup")
    kiosk = serve_kiosk(tmp_path, stack, SERVER_ID)
    wait_until(lambda: kiosk.contents() != [30, 60, 120, 160], "the migration")
    assert kiosk.contents() == SALES[:4]


@pytest.mark.gate
def test_the_source_archive_and_the_hidden_history_are_replayed(tmp_path, stack):
    unpack(DATA / "history.tar.xz", tmp_path)
    # Without the first segment, the replay needs a snapshot in `.history`.
    assert [path.unlink() for path in tmp_path.glob("data/history/*.log.*01")]
    assert serve_kiosk(tmp_path, stack, SERVER_ID).contents() == SALES
    index = output_of(tmp_path, *RAFTCTL, "log", "--grep", "sell(6").split()[0]
    assert ", verified." in output_of(tmp_path, *RAFTCTL, "backup", "good", "--before", index)
    assert contents_of(tmp_path, "good") == SALES[:5]


@pytest.mark.gate
def test_a_plugin_without_digests_is_replayed_with_its_archived_code(tmp_path, stack):
    unpack(DATA / "plugin.tar.xz", tmp_path)
    port = serve(tmp_path, stack, SERVER_ID, "till:plugin", "till_port")
    wait_until(lambda: activations(tmp_path) == 2, "the switch")
    with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as client:
        client.sendall(b"5\n")
        assert int(client.makefile().readline()) == (1 + 2 + 3 + 4) * 3 + 5 * 100

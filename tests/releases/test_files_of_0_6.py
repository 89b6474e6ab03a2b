"""
Today's code opens what release 0.6 stored, and replays each of its entries to the same result and the same state.

A real server of 0.6 wrote each archive in data/0.6, and was killed. The JSON files are like those of 0.5.

- `scripted`: a `Database` with a script that rebuilt a table, a batch of rows, and a script of two statements. Calls
  with a default that doesn't fit its type, and with the new conversions of `into`.
- `extended`: then a deployment that added an attribute and a table. It kept the write of a call that counted as
  unanswered, since the files `stopped` and `outcomes` of a clean stop were put back, and `kept-source` was deleted.
- `copied`: the package `kiosk` has sold 1, 2 and 3 teas at 3 dollars, the price in its data file. Then `copy-code` made
  `kiosk_v1`. The package is ready to migrate to cents, with a price of 400.
- `history`: then the migration, sales of 4 and 5, a deployment of the price 500, and sales of 6 to 9. Only the history
  has the first two source archives.

These files are never made again. If a test fails, servers in production lose data or differ after an upgrade.
"""

from __future__ import annotations

import importlib.metadata
import json
import pathlib
import sys

import pytest

from tests.releases.replaying import digests, replay, unpack
from tests.releases.serving import contents_of, output_of, serve_kiosk
from tests.support.processes import RAFTCTL, wait_until
from txraft.deploy.replay import checksums
from txraft.deploy.replay.checksum_file import ChecksumFile
from txraft.deploy.replay.verifier import OWN

DATA = pathlib.Path(__file__).parent / "data" / "0.6"
MODULES = {"scripted": "mill", "extended": "mill_2"}
FACTS = {name: json.loads((DATA / f"{name}.json").read_text()) for name in MODULES}


@pytest.fixture
def replayed(tmp_path, monkeypatch):
    def replayed(name, start):
        unpack(DATA / f"{name}.tar.xz", tmp_path, start)
        return replay(tmp_path / "data", importlib.import_module(MODULES[name]).Mill)

    monkeypatch.syspath_prepend(DATA)
    return replayed


@pytest.mark.parametrize(("name", "start"), [(name, start) for name in FACTS for start in FACTS[name]["starts"]])
def test_each_entry_gives_the_same_result_and_the_same_state(replayed, name, start):
    (steps, state), facts = replayed(name, start), FACTS[name]
    assert [*steps.items()] == [(index, step) for index, step in facts["steps"].items() if int(index) > start]
    assert state.machine.machine.contents() == facts["contents"]
    # Python's minor version and the machine's libraries count as code. These versions wrote the files.
    assert state.verification.is_trusted == (
        sys.version_info[:2] == (3, 11) and importlib.metadata.version("attrs") == "26.1.0"
    )
    assert digests(state) == facts["digests"], "logs of 0.6 record such digests"
    assert state.machine.exact_digest(lambda count: None).hex() == facts["exact"]


def test_a_replay_reproduces_the_stored_result_checksums(replayed, tmp_path):
    _, state = replayed("scripted", 0)
    stored = checksums.decode(ChecksumFile(str(tmp_path / "data")).read(OWN))
    assert [*state.machine.outcomes()] == [*stored.sums_at[stored.index]] == FACTS["scripted"]["checksums"]


# -- real servers

SALES = [count * price for count, price in enumerate([300] * 3 + [400] * 2 + [500] * 4, 1)]

SERVER_ID = "127.0.0.1:9341"


@pytest.mark.gate
def test_a_vendored_version_replays_with_its_own_data_file_and_is_migrated(tmp_path, stack):
    unpack(DATA / "copied.tar.xz", tmp_path)
    kiosk = serve_kiosk(tmp_path, stack, SERVER_ID)
    wait_until(lambda: kiosk.contents() != [3, 6, 9], "the migration")
    assert kiosk.contents() == SALES[:3]


@pytest.mark.gate
@pytest.mark.parametrize("lost", ["snapshots", "segments"])
def test_the_history_is_replayed_and_purged_and_scripts_meet_only_snapshots(tmp_path, stack, lost):
    unpack(DATA / "history.tar.xz", tmp_path)
    # Without the snapshots, the replay needs all three codes. Without the first segments, it needs an old snapshot.
    patterns = {"snapshots": "snapshots/history/*", "segments": "history/*.log.*0[12]"}
    assert [path.unlink() for path in (tmp_path / "data").glob(patterns[lost])]
    (tmp_path / "data/snapshots/history/txraft-scratch/child").mkdir(parents=True)
    assert serve_kiosk(tmp_path, stack, SERVER_ID).contents() == SALES
    script = "mkdir DEST && cp data/snapshots/* DEST && ls data/snapshots | tail -1"
    assert output_of(tmp_path, "sh", "-c", script).endswith(".snapshot\n")

    index = output_of(tmp_path, *RAFTCTL, "log", "--grep", "sell(7").split()[0]
    assert ", verified." in output_of(tmp_path, *RAFTCTL, "backup", "good", "--before", index)
    assert contents_of(tmp_path, "good") == SALES[:6]

    output_of(tmp_path, *RAFTCTL, "snapshot", "--purge")
    assert [path for path in tmp_path.rglob("*history/*") if path.suffix != ".zip"] == []
    # The new snapshot makes old source archives needless. They pass through the history in the background.
    wait_until(lambda: [path.parent.name for path in tmp_path.rglob("*.zip")] == ["kept-source"], "old code is gone")

"""
Today's code opens what release 0.8 stored.

Real servers wrote each archive in data/0.8, and were killed. The first two have a plugin without digests, and
`read_lease=100ms`.

- `stall`: one server takes the price from the key `stall_price=$PRICE`. It has sold 1 to 4 at a price of 3. A timed
  snapshot has two of these sales. It ran a commit shortly before the release, which had the same formats.
- `market`: the servers n1 to n3 ran `market.py`, each with its own `market_stand`. They sold 1 to 3 at a price of 3.
  At the last of these sales, n3 was on standby with code that raised an exception. Then they deployed `market_price=5`,
  and sold 4 and 7. That made n3 differ in three timed checks, and then n1 made `backup`.
- `bakery_*`: see `test_frozen_projects.py`. `backup` is the server's snapshot.

These files are never made again. If a test fails, servers in production lose data or differ after an upgrade.
"""

from __future__ import annotations

import contextlib
import pathlib
import sys

import msgspec
import pytest

from tests.releases.replaying import stored_log, unpack
from tests.releases.serving import activations, output_of, serve
from tests.support.processes import RAFTCTL, ask, wait_until
from txraft.core.levels import Level
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.deploy.replicas.snapshot_hash import SnapshotHash, SnapshotHasher
from txraft.deploy.source_archive import archives
from txraft.sessions import comparisons
from txraft.sessions.table import SessionTable
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import SnapshotFileReader

DATA = pathlib.Path(__file__).parent / "data" / "0.8"
SERVER_ID = "127.0.0.1:15001"
SOLD = (1 + 2 + 3 + 4) * 3
MARKET = {"n1": "127.0.0.1:24399", "n2": "127.0.0.1:26838", "n3": "127.0.0.1:29549"}
"""The id of each server, by its directory."""
MARKET_TOTAL = (1 + 2 + 3) * 3 + (4 + 7) * 5


@pytest.fixture(scope="module")
def market(tmp_path_factory):
    directory = tmp_path_factory.mktemp("market")
    unpack(DATA / "market.tar.xz", directory)
    return directory


def entries_of(data, kind):
    """Return the log's entries of one kind, by their places."""
    runs = (run for run in stored_log(data).log.runs if run.kind is kind)
    return {
        comparisons.Point(index, run.time_ms): entry
        for run in runs
        for index, entry in enumerate(run.commands, run.first_index)
    }


def activations_in(data):
    entries = map(comparisons.decode, entries_of(data, EntryKind.CHECK).values())
    return [each for each in entries if isinstance(each, comparisons.Activate)]


def chunks_of(snapshot):
    """Return the chunks of the state machine, and those of the session table."""
    with contextlib.closing(SnapshotFileReader(FileSystem(), str(snapshot))) as reader:
        return [*iter(reader.next_chunk, None)], [*iter(reader.next_sessions, None)]


def table_in(snapshot):
    table = SessionTable()
    for chunk in chunks_of(snapshot)[1]:
        table.add(chunk)
    return table


@pytest.mark.parametrize("name", ["market", "stall", "bakery_typed", "bakery_digests", "bakery_plain"])
def test_the_entries_of_checks_and_the_tables_in_snapshots_are_read_and_written_as_before(tmp_path, name):
    unpack(DATA / f"{name}.tar.xz", tmp_path)
    logs = [entries_of(data, EntryKind.CHECK) for data in tmp_path.rglob("data")]
    entries = [entry for log in logs for entry in log.values()]
    snapshots = [*tmp_path.rglob("*.snapshot"), *tmp_path.glob("backup")]
    assert entries and snapshots
    assert [comparisons.encode(comparisons.decode(entry)) for entry in entries] == entries
    for snapshot in snapshots:
        table = table_in(snapshot)
        assert table.comparisons.code.level == Level.V0_8
        assert b"".join(table.chunks()) == b"".join(chunks_of(snapshot)[1])


def test_the_log_and_a_snapshot_have_the_lease(market):
    entries = entries_of(market / "n2/data", EntryKind.CONFIGURATION).values()
    memberships = [*map(Membership.decode, entries)]
    assert [each.read_lease_ms for each in memberships] == [0, 100]
    assert [each.encode() for each in memberships] == [*entries]
    assert Membership.decode(stored_log(market / "n2/data").snapshot.meta.membership) == memberships[-1]


def test_the_timed_checks_in_the_log_give_the_suspicion_that_the_backup_has(market):
    replayed = comparisons.ComparisonTable()
    for at, entry in entries_of(market / "n2/data", EntryKind.CHECK).items():
        replayed.apply(at, entry)
    stored = table_in(market / "backup").comparisons
    assert (replayed.last, replayed.code) == (stored.last, stored.code)
    assert stored.last.diverged_in_snapshots(stored.last.current.check.members) == [MARKET["n3"]]


@pytest.mark.parametrize("server", MARKET)
def test_a_timed_snapshot_has_the_hash_that_its_server_reported(market, server):
    chunks = chunks_of(max(market.glob(f"{server}/data/snapshots/*.snapshot")))[0]
    hasher = SnapshotHasher(0, None, lambda: 0.0)
    assert [*hasher.read(lambda: chunks, lambda: None)] == chunks
    found = msgspec.msgpack.decode(hasher.summary(), type=SnapshotHash)
    report = table_in(market / "backup").comparisons.last.current.reports[MARKET[server]]
    assert (report.method, report.digests) == ("unordered", {"snapshot": found.value})


def test_the_active_code_has_the_keys_that_count(market, tmp_path):
    old, new = activations_in(market / "n2/data")
    assert old.fingerprint == new.fingerprint and old.keys["market_price"] != new.keys["market_price"]
    assert (new.uncounted_keys, new.has_keys_of_one_host) == (["market_stand"], False)
    unpack(DATA / "stall.tar.xz", tmp_path)
    assert [each.has_keys_of_one_host for each in activations_in(tmp_path / "data")] == [True]


def test_the_keys_and_the_variables_in_a_source_archive_are_read(tmp_path):
    unpack(DATA / "stall.tar.xz", tmp_path)
    [path] = tmp_path.glob("data/kept-source/*.zip")
    manifest = archives.read(str(path))[0]
    assert (manifest.options["stall_price"], manifest.variables) == ("$PRICE", {"PRICE": "3"})
    assert manifest.key_of("2fbe7d526133") == "b007642065c3"
    assert manifest.dependencies["b007642065c3" + archives.KEYS] == {"stall_price": "4dba18857de7"}


# -- real processes


def serve_stall(directory, stack, price):
    """Start a server with this price. Return the port for clients."""
    unpack(DATA / "stall.tar.xz", directory)
    return serve(directory, stack, SERVER_ID, "stall:plugin", "stall_port", stall_price=price, read_lease="100ms")


@pytest.mark.gate
def test_an_unchanged_key_is_still_the_active_code(tmp_path, stack):
    if sys.version_info[:2] != (3, 11):
        pytest.skip("the version of Python counts as code")
    port = serve_stall(tmp_path, stack, 3)
    wait_until(lambda: ask(port, "total").isdigit(), "the replay")
    assert int(ask(port, "5")) == SOLD + 5 * 3
    assert "from the active code" not in (tmp_path / "output").read_text()


@pytest.mark.gate
def test_the_log_is_replayed_with_the_value_that_a_key_had(tmp_path, stack):
    port = serve_stall(tmp_path, stack, 100)
    wait_until(lambda: activations(tmp_path) == 2, "the switch")
    assert int(ask(port, "5")) == SOLD + 5 * 100


@pytest.mark.gate
def test_a_backup_with_a_lease_and_a_suspicion_makes_a_new_cluster(market, tmp_path, stack):
    # The source check refuses the plugin's deliberate bug, and a comment doesn't change the active code.
    (tmp_path / "market.py").write_text((DATA / "market.py").read_text().replace('"0"))', '"0"))  # deterministic'))
    (tmp_path / "raft.conf").write_text(f"server_id={SERVER_ID}\ndata_dir=data\nstate_machine=market:plugin\n")
    output_of(tmp_path, *RAFTCTL, "restore", str(market / "backup"), "--config", "raft.conf")
    port = serve(tmp_path, stack, SERVER_ID, "market:plugin", "market_port", market_price=5, market_stand=4)
    wait_until(lambda: ask(port, "total").isdigit(), "the start")
    assert (ask(port, "1"), int(ask(port, "total"))) == ("sold", MARKET_TOTAL + 5)
    assert "Healthy" in output_of(tmp_path, *RAFTCTL, "health")

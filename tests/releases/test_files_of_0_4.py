"""
Today's code opens what release 0.4 stored, and replays each of its entries to the same result and the same state.

Real servers of 0.4 wrote each archive in data/0.4. It has a data directory with the whole log and all snapshots. The
JSON file beside it has what the server answered last, and the `steps` of its replay by 0.4.

- `works`: a `Database` with deleted rows, AUTOINCREMENT, CURRENT_TIMESTAMP, commands that failed on 'now' and on
  `max_bytes`, and repairs. Jobs that were prefetched, in batches or started by `put`, and whose first leases expired.
  Locks, schedules, idempotency keys, and packs with long answers. All that happened before its snapshot, which is also
  its backup, and again after it.
- `restored`: that backup as a new cluster, with a floor of tokens and ids.
- `migrated`: a migration that failed, a repair, and a switch. It replaced a table, so an id was given again.
- `deployed`: a rolling upgrade of three servers, with two active codes. Writes to a new attribute and a new part were
  dropped while a member lacked the version. Then the other members were removed.
- `stopped`: a clean stop. All the others were killed.
- `kv`: scripts that met three values of `kv_max_script_steps`.

These files are never made again. If a test fails, servers in production lose data or differ after an upgrade.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import pathlib
import shutil
import sqlite3
from contextlib import closing

import pytest
import redis

import txraft
from tests.releases.replaying import digests, replay, unpack
from tests.support.processes import RAFTCTL, TWISTD, ask, free_ports, run, started, terminate, wait_until
from tests.support.releases import post_with_key, reply_to
from txraft.client import connect
from txraft.storage.clean_stop import take_served
from txraft.storage.files import FileSystem, Syncs
from txraft.typed.calls import wire

pytestmark = pytest.mark.gate

DATA = pathlib.Path(__file__).parent / "data" / "0.4"
FACTS = {path.stem: json.loads(path.read_text()) for path in DATA.glob("*.json")}
MACHINES = {
    "works": "works:Works",
    "restored": "works:Works",
    "migrated": "works_2:Works",
    "deployed": "purse_2:Purse",
    "stopped": "purse_2:Purse",
}
STARTS = {"works": [0, 131], "restored": [131, 141], "migrated": [0, 12, 15, 22], "deployed": [24]}
"""The snapshots from which each log can be replayed, by their last entries. 0 is the log's beginning."""


@pytest.fixture(autouse=True)
def modules(monkeypatch):
    monkeypatch.syspath_prepend(DATA)


def class_of(name):
    module, _, machine = MACHINES[name].partition(":")
    return getattr(importlib.import_module(module), machine)


# -- without a server


@pytest.mark.parametrize(("name", "start"), [(name, start) for name in STARTS for start in STARTS[name]])
def test_each_entry_gives_the_same_result_and_the_same_state(tmp_path, name, start):
    unpack(DATA / f"{name}.tar.xz", tmp_path, start)
    steps, state = replay(tmp_path / "data", class_of(name))
    expected = {index: step for index, step in FACTS[name]["steps"].items() if int(index) > start}
    assert [*steps.items()] == [*expected.items()]
    assert state.machine.machine.contents() == FACTS[name]["contents"]
    assert state.verification.is_trusted
    assert digests(state) == FACTS[name]["digests"], "logs of 0.4 record such digests"


@pytest.mark.parametrize("start", [0, 11, 17])
def test_a_replay_of_the_first_codes_entries_by_the_second_code_stays_unconfirmed(tmp_path, start):
    unpack(DATA / "deployed.tar.xz", tmp_path, start)
    _, state = replay(tmp_path / "data", class_of("deployed"))
    assert state.machine.machine.contents() != FACTS["deployed"]["contents"]
    assert not state.verification.is_trusted


def test_the_note_of_a_clean_stop_is_read(tmp_path):
    unpack(DATA / "stopped.tar.xz", tmp_path)
    assert take_served(FileSystem(), Syncs(FileSystem(), enabled=False), str(tmp_path / "data")) == 7


def test_a_backup_is_loaded_as_an_object(tmp_path):
    unpack(DATA / "works.tar.xz", tmp_path)
    assert txraft.load_backup(class_of("works"), tmp_path / "backup").contents() == FACTS["works"]["backup"]


# -- real servers


def raftctl(directory, *arguments):
    result = run([*RAFTCTL, *arguments], directory)
    assert result.returncode == 0, result.stdout + result.stderr


def opened(directory, stack, *settings, is_restored=False):
    """Yield the two ports that `settings` name. Then stop the server, which takes a snapshot, and start it again."""
    rpc_port, admin_port, *ports = free_ports(4)
    lines = ["server_id=127.0.0.1:9341", f"rpc_port={rpc_port}", f"http_server_port={admin_port}", "data_dir=data"]
    (directory / "raft.conf").write_text("\n".join([*lines, *settings]).format(*ports))
    for module in DATA.glob("*.py"):
        shutil.copy(module, directory)
    if is_restored:
        shutil.rmtree(directory / "data")
        raftctl(directory, "restore", "backup", "--config", "raft.conf")
    for _ in range(2):
        process = stack.enter_context(started([*TWISTD, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"], directory))
        yield ports
        terminate(process)


def typed(directory, stack, name, is_restored=False):
    """Yield a client and the ports, as `opened` does."""
    settings = f"state_machine={MACHINES[name]}", "client_port={0}", "api_port={1}"
    for ports in opened(directory, stack, *settings, is_restored=is_restored):
        with connect(class_of(name), f"127.0.0.1:{ports[0]}", timeout=60) as machine:
            yield machine, *ports


def check_repetitions(part, port, api_port):
    """Each idempotency key and each pack gets the answer that it got from release 0.4."""
    for key, arguments, status, answer in FACTS["works"]["keys"][part]:
        assert post_with_key(api_port, "order", arguments, key) == (status, answer)
        assert post_with_key(api_port, "order", {"customer": "another"}, key)[0] == 422
    session, pack, digest = FACTS["works"]["packs"][part]
    reply = reply_to(port, wire.Pack(1, session, 1, 1, bytes.fromhex(pack)))
    assert len(reply.outcome) > 256 << 10
    # A replay makes the answer anew, and its exception names the file of the class.
    assert part == "log" or hashlib.sha256(reply.outcome).hexdigest() == digest


@pytest.mark.process
def test_a_server_has_the_rows_the_jobs_the_keys_and_the_answers_of_packs(tmp_path, stack):
    unpack(DATA / "works.tar.xz", tmp_path)
    for machine, *ports in typed(tmp_path, stack, "works"):
        assert machine.contents() == FACTS["works"]["contents"]
        for part in ("snapshot", "log"):
            check_repetitions(part, *ports)
        assert machine.contents() == FACTS["works"]["contents"]


@pytest.mark.process
def test_a_backup_is_exported_and_restored(tmp_path, stack):
    unpack(DATA / "works.tar.xz", tmp_path)
    raftctl(tmp_path, "export", "backup", "works.sqlite")
    with closing(sqlite3.connect(tmp_path / "works.sqlite")) as exported:
        tables = importlib.import_module("works").TABLES
        rows = [repr(row) for sql in tables for row in exported.execute(sql)]
    assert len(rows) > 10
    assert FACTS["works"]["backup"][-len(rows) :] == rows
    for machine, *ports in typed(tmp_path, stack, "works", is_restored=True):
        # Not the jobs and the locks: a restore changes tokens, and some leases soon expire.
        assert {*rows} <= {*machine.contents()}
        check_repetitions("snapshot", *ports)


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "start"),
    [("migrated", 15), ("deployed", 24), pytest.param("restored", 131, marks=pytest.mark.full)],
)
def test_a_server_replays_the_log_and_serves_the_same_state(tmp_path, stack, name, start):
    unpack(DATA / f"{name}.tar.xz", tmp_path, start)
    for machine, _, _ in typed(tmp_path, stack, name):
        assert machine.contents() == FACTS[name]["contents"]


@pytest.mark.process
def test_changed_code_goes_on_from_a_clean_stop(tmp_path, stack):
    unpack(DATA / "stopped.tar.xz", tmp_path)
    for machine, _, _ in typed(tmp_path, stack, "stopped"):
        assert machine.contents() == [*(f"Deposit(amount={n}, number=0, receipt=0)" for n in (20, 5000)), "0"]


@pytest.mark.process
def test_scripts_stop_at_the_limits_of_the_snapshot_and_the_log(tmp_path, stack):
    unpack(DATA / "kv.tar.xz", tmp_path)
    for port, _ in opened(tmp_path, stack, "kv_port={0}"):
        wait_until(lambda port=port: ask(port, "get x").startswith("OK"), "the server answers")
        with redis.Redis(port=port) as client:
            assert {key.decode(): int(client.get(key)) for key in client.keys("*")} == FACTS["kv"]

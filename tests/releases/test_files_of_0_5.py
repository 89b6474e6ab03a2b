"""
Today's code opens what release 0.5 stored, and replays each of its entries to the same result and the same state.

A real server of 0.5 wrote each archive in data/0.5, and was killed. The JSON file beside it has what the server
answered last, the `steps` of its replay by 0.5, and the `starts` from which its log can be replayed.

- `yard`: a `Database` with free pages, 'now', and texts that `into` refused. Last attempts and batches of jobs, and
  leases that expired. Idempotency keys with two hashes, also for an exception with attributes for JSON. All that
  happened before its snapshot, which is also its backup, and again after it.
- `extended`: then a deployment, whose version added a table, a column and an index.
- `migrated`: then a migration that renumbered an enum, replaced a table, and ran REINDEX.
- `kept`: the package `till`, and a data directory with its copy. It has a relative, a late and a failed import. One
  sale is in the snapshot, and two are only in the log.

These files are never made again. If a test fails, servers in production lose data or differ after an upgrade.
"""

from __future__ import annotations

import importlib
import json
import pathlib
import shutil
import sys

import pytest

import txraft
from tests.releases.replaying import digests, replay, unpack
from tests.support.processes import DEADLINE_S, TWISTD, free_ports, started, wait_until
from tests.support.releases import post_with_key
from txraft.client import connect
from txraft.errors import UpgradePending

pytestmark = pytest.mark.gate

DATA = pathlib.Path(__file__).parent / "data" / "0.5"
MODULES = {"yard": "yard", "extended": "yard_2", "migrated": "yard_3"}
FACTS = {name: json.loads((DATA / f"{name}.json").read_text()) for name in MODULES}


@pytest.fixture(autouse=True)
def modules(monkeypatch):
    monkeypatch.syspath_prepend(DATA)


def module_of(name):
    return importlib.import_module(MODULES[name])


@pytest.mark.parametrize(("name", "start"), [(name, start) for name in FACTS for start in FACTS[name]["starts"]])
def test_each_entry_gives_the_same_result_and_the_same_state(tmp_path, name, start):
    unpack(DATA / f"{name}.tar.xz", tmp_path, start)
    steps, state = replay(tmp_path / "data", module_of(name).Yard)
    assert [*steps.items()] == [(index, step) for index, step in FACTS[name]["steps"].items() if int(index) > start]
    assert state.machine.machine.contents() == FACTS[name]["contents"]
    assert state.verification.is_trusted
    assert digests(state) == FACTS[name]["digests"], "logs of 0.5 record such digests"


def test_a_backup_is_loaded_as_an_object(tmp_path):
    unpack(DATA / "yard.tar.xz", tmp_path)
    assert txraft.load_backup(module_of("yard").Yard, tmp_path / "backup").contents() == FACTS["yard"]["backup"]


# -- real servers


TWISTD_IN_1970 = [sys.executable, "-c", "import time, twisted.scripts.twistd as it; time.time_ns = int; it.run()"]
"""With the real date, the outage since the files were written would count, and their keys would have expired."""


def serve(directory, stack, machine, twistd=TWISTD):
    """Start a server. Return its address for clients, and its `api_port`."""
    ports = dict(zip(["rpc_port", "http_server_port", "client_port", "api_port"], free_ports(4), strict=True))
    settings = {"server_id": "127.0.0.1:9341", "data_dir": "data", "state_machine": machine, **ports}
    (directory / "raft.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    for module in DATA.glob("*.py"):
        shutil.copy(module, directory)
    stack.enter_context(started([*twistd, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"], directory))
    return f"127.0.0.1:{ports['client_port']}", ports["api_port"]


def test_a_server_has_the_rows_the_jobs_and_the_keys_and_then_follows_the_new_rules(tmp_path, stack):
    unpack(DATA / "yard.tar.xz", tmp_path)
    address, api_port = serve(tmp_path, stack, "yard:Yard", TWISTD_IN_1970)
    machine = stack.enter_context(connect(module_of("yard").Yard, address, timeout=DEADLINE_S))
    assert machine.contents() == FACTS["yard"]["contents"]
    for key, order, status, answer in FACTS["yard"]["keys"]:
        for same in (order, {"amount": 1} | order):
            assert post_with_key(api_port, "order", {"order": same}, key, "attributes") == (status, answer)
        assert post_with_key(api_port, "order", {"order": order | {"amount": 2}}, key)[0] == 422
    assert machine.contents() == FACTS["yard"]["contents"]
    wait_until(lambda: "of txraft's parts is active" in (tmp_path / "output").read_text(), "the new revision")
    sql = """SELECT data, '{"n": null}' -> 'n' AS number FROM files LIMIT 1"""
    assert machine.attempt(sql, converts=True) == "[Converted(data=b'', number=None)]"


def test_a_server_still_refuses_the_old_numbers_of_an_enum(tmp_path, stack):
    unpack(DATA / "migrated.tar.xz", tmp_path)
    address, _ = serve(tmp_path, stack, "yard_3:Yard")
    old, new = module_of("yard"), module_of("migrated")
    with connect(new.Yard, address, timeout=DEADLINE_S) as machine:
        assert (machine.contents(), machine.name_of(new.Stage.PAID)) == (FACTS["migrated"]["contents"], "PAID")
    with connect(old.Yard, address, timeout=DEADLINE_S) as machine, pytest.raises(UpgradePending):
        machine.name_of(old.Stage.PAID)


class Till(txraft.Machine):
    """What a client needs of the class in the archive `kept`."""

    @txraft.command
    def sell(self, count: int) -> int: ...

    @txraft.query
    def contents(self) -> list[int]: ...


def test_the_kept_source_replays_the_log_for_changed_code(tmp_path, stack):
    unpack(DATA / "kept.tar.xz", tmp_path)
    for name, text in {"prices": "PRICE = 500", "fees": "FEE = 70", "discounts": "DISCOUNT = 2"}.items():
        (tmp_path / "till" / f"{name}.py").write_text(text)
    address, _ = serve(tmp_path, stack, "till.machine:Till")
    with connect(Till, address, timeout=DEADLINE_S) as till:
        till.sell(1)
        assert till.contents() == [4, 7, 10, 568]

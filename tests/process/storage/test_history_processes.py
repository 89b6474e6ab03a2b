"""`raftctl backup --before` with real servers and real children."""

import contextlib
import json
import pathlib
import re
import time

import psutil
import pytest
import redis

import txraft
from tests.support.deployed import OLD, client_of, deploy, stop
from tests.support.migrating import bank, bank_v1
from tests.support.processes import RAFTCTL, free_ports, started, wait_until
from txraft.kv.store.machine import KeyValueMachine
from txraft.parts import Coordinator
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import SnapshotFileReader

pytestmark = pytest.mark.full

SETTINGS = "min_election_timeout=1000", "max_election_timeout=2000", "log_segment_bytes=4096", "log_keep_entries=0"
BANK = "state_machine=bank:Bank", *SETTINGS


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def said(done, status=0):
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def index_of(server, text):
    return re.search(r"^\s*(\d+) ", said(server.raftctl("log", "--since", "1h", "--grep", text)), re.M)[1]


def backup(server, before, *more, status=0):
    return said(server.raftctl("backup", "good", *more, "--force", "--before", str(before)), status)


def test_the_keys_come_back_after_a_flushall_until_a_purge(tmp_path, stack):
    [port] = free_ports(1)
    [server] = deploy(tmp_path, stack, 1, settings=(*SETTINGS, f"kv_port={port}", "snapshot_log_bytes=8192"))
    client = stack.enter_context(redis.Redis("127.0.0.1", port))
    values = {b"secret%d" % number: b"%d" % number * 100 for number in range(100)}
    for key, value in values.items():
        client.set(key, value)
    client.flushall()
    wait_until(lambda: client.set("later", "x" * 9000) and not live_files_with(b"secret", tmp_path), "a compaction")
    index = index_of(server, "FLUSHALL")
    # A single key-value store has no replica to compare with.
    assert re.search(
        rf"(?s)not verified: the log has no later digest.*before entry {index} .*FLUSHALL", backup(server, index)
    )
    with contextlib.closing(SnapshotFileReader(FileSystem(), str(server.directory / "good"))) as reader:
        (machine := KeyValueMachine()).restore([*iter(reader.next_chunk, None)])
    assert dict(machine._state) == values
    assert "back to entry 2," in said(server.raftctl("status"))

    said(server.raftctl("snapshot", "--purge"))
    assert [*tmp_path.rglob("*history/*")] == []
    nearest = re.search(r"nearest available state is --before (\d+)", backup(server, index, status=1))[1]
    assert ", verified." in backup(server, nearest)
    client.set("last", "x")
    shown = json.loads(server.raftctl("backup", "present", "--json", "--before", "now").stdout)
    assert int(nearest) - 1 <= shown["proved_index"] < shown["last_index"]


def live_files_with(text, directory):
    try:
        return [each for each in directory.rglob("raft.log.0*") if text in each.read_bytes()]
    except FileNotFoundError as error:
        return [error.filename]


def test_the_coordinator_goes_back_to_a_time(tmp_path, stack):
    server, _ = deploy(tmp_path, stack, 2, settings=("state_machine=coordinator", *SETTINGS))
    said(server.raftctl("jobs", "put", "early"))
    moment = int(time.time()) + 1
    wait_until(lambda: time.time() > moment, "the next second")
    said(server.raftctl("jobs", "put", "belated"))
    assert ", verified." in backup(server, time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(moment)))
    txraft.load_backup(Coordinator, server.directory / "good")
    assert [word in (server.directory / "good").read_bytes() for word in (b"early", b"belated")] == [True, False]


def test_children_cross_a_migration_whose_code_is_only_in_the_history(tmp_path, stack):
    old, new = (pathlib.Path(each.__file__).read_text() for each in (bank_v1, bank))
    new = new.replace("from tests.support.migrating import", "import")
    [server] = deploy(tmp_path, stack, 1, old, BANK)
    (server.directory / "bank_v1.py").write_text(old)
    said(server.raftctl("call", "deposit", "ann", "1"))
    for source, name in ((new, "bob"), (f"{new}\nEDITED = True\n", "cid")):
        stop(server)
        server.start(source)
        wait_until(lambda: '"version": "2' in server.get("/v1/members")[1], "the migration")
        server.wait_until_ready()
        said(server.raftctl("call", "deposit", name, "2"))
    for _ in range(3):
        said(server.raftctl("call", "deposit", "dan", "3"))
        said(server.raftctl("snapshot"))
    wait_until(lambda: len([*tmp_path.rglob("*history/*.zip")]) == 2, "the old copies have moved")
    for path in tmp_path.rglob("*history/*.snapshot"):
        path.unlink()
    assert ", verified." in backup(server, index_of(server, "dan"))
    assert txraft.load_backup(bank.Bank, server.directory / "good").cents == {"ann": 100, "bob": 200, "cid": 200}


def test_a_replay_that_fails_at_the_import_asks_about_changed_settings(tmp_path, stack):
    gate = tmp_path / "changed"
    check = f"import os, sys\nassert not (sys.argv == ['-c'] and os.path.exists({str(gate)!r}))\n"
    [server] = deploy(tmp_path, stack, 1, check + OLD, BANK)
    for name in ("ann", "bob"):
        said(server.raftctl("call", "deposit", name, "1"))
    gate.touch()
    assert "finish or undo that first" in backup(server, index_of(server, "bob"), status=1)


WAITING = "import os, sys, time\n" + OLD.replace(
    "        if amount < 0:",
    """        while sys.argv == ["-c"] and os.path.exists(os.environ["GATE"] + os.path.basename(os.getcwd())):
            time.sleep(0.01)
        if amount < 0:""",
)
"""A child waits while its server's gate exists."""


def test_the_last_member_takes_over_after_a_kill_and_a_purge(tmp_path, stack, monkeypatch):
    monkeypatch.setenv("GATE", str(tmp_path / "gate-"))
    servers = deploy(tmp_path, stack, 3, WAITING, BANK)
    with client_of(*servers) as client:
        client.deposit("ann", 1), client.deposit("bob", 2)
    for server in servers:
        (tmp_path / f"gate-{server.directory.name}").touch()
    words = "backup", "good", "--before", index_of(servers[0], "bob"), f"--server=127.0.0.1:{servers[0].http_port}"
    raftctl = stack.enter_context(started([*RAFTCTL, *words], tmp_path))

    def replaying():
        return [each for each in servers if [*each.directory.glob("*/snapshots/.history/txraft-scratch/child")]]

    def purge(server):
        wait_until(lambda: server.get("/readyz")[0] == 200 and has_leader(server, servers), "a new leader")
        said(server.raftctl("snapshot", "--purge", server.server_id))
        assert [*server.directory.rglob("*history/*")] == []

    for disturb in (lambda server: server.kill(), purge):
        wait_until(replaying, "a child runs")
        [server] = replaying()
        children = psutil.Process(server.process.pid).children(recursive=True)
        disturb(server)
        servers.remove(server)
        wait_until(lambda children=children: all(map(has_ended, children)), "the children end")
    (tmp_path / f"gate-{servers[0].directory.name}").unlink()
    wait_until(lambda: raftctl.poll() is not None, "raftctl ends")
    output = (tmp_path / "output").read_text()
    assert (raftctl.returncode, "a purge has deleted" in output, ", verified." in output) == (0, True, True), output
    assert [word in (tmp_path / "good").read_bytes() for word in (b"ann", b"bob")] == [True, False]


def has_leader(server, among):
    return json.loads(server.get("/v1/members")[1])["leader_id"] in [each.server_id for each in among]


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True

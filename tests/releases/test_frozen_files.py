"""
Today's servers open what releases 0.2 and 0.3 stored, and have every value.

For each release, `data` has the data directories of two clusters of one server, and a backup of each: the key-value
store with users, and the typed machine in the module beside them. Clients wrote everything twice. What is named
"snapshot" is in the snapshot and in the backup. What is named "log" came afterwards, so it is replayed. The clusters of
0.3 had a second member until their last entries, so that they compared their replicas.
tests/storage/test_old_data.py has release 0.1, and test_files_of_0_4.py has release 0.4.

These files are never made again. If a test fails, servers in production won't start after an upgrade.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import hashlib
import importlib
import pathlib
import shutil
import uuid
from decimal import Decimal

import pytest
import redis

from tests.support.processes import RAFTCTL, TWISTD, ask, free_ports, run, started, terminate, wait_until
from tests.support.releases import reply_to
from txraft.client import connect
from txraft.core.snapshot import Extra
from txraft.sessions.table import SessionTable
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.storage.snapshots import extras_in
from txraft.typed.calls import wire
from txraft.typed.calls.methods import encode_call

pytestmark = [pytest.mark.process, pytest.mark.gate]

DATA = pathlib.Path(__file__).parent / "data"
DAY_S = 86400
NOT_POPPED = {"0.2": {"snapshot": "cdef", "log": "bcef"}, "0.3": {"snapshot": "abcd", "log": "bdef"}}
DRAWS = [0.389198035644611, 0.5211448882175344, 0.8711671173717287, 0.8914713344169071]
ENDS = {"snapshot": dt.timedelta(days=1, milliseconds=34), "log": dt.timedelta(days=2, milliseconds=1890)}
PARTS = {"data directory": ["snapshot", "log"], "backup": ["snapshot"]}
AT_THE_BUDGET = {
    "snapshot": {b"calls": b"19065", b"loops": b"1770", b"strings": b"25", b"shared": b"19054", b"plain": b"1"},
    "log": {b"calls": b"19083", b"loops": b"1770", b"strings": b"25", b"shared": b"19054", b"plain": b"1"},
}
"""How far scripts had counted when 0.3 stopped them. Four scripts of one transaction counted "shared"."""
KEYS_AT_THE_BUDGET = 19_024
"""The log of 0.3 also has `for i=1,25000 do redis.call('SET','k'..i,i) end`."""
SESSIONS = {"snapshot": ("11-bbf83124", 1, b"=\x01"), "log": ("22-74b3ee31", 2, b"=\x03")}
"""Each has the answer to its command 1, `Depot.add` with this amount."""


def opened(directory, stack, release, name, source, *settings):
    """Yield a server's port for clients. Then take a snapshot in today's format, restart, and yield it again."""
    rpc_port, admin_port, port = free_ports(3)
    lines = ["server_id=127.0.0.1:9341", f"rpc_port={rpc_port}", f"http_server_port={admin_port}", "data_dir=data"]
    (directory / "raft.conf").write_text("\n".join([*lines, *settings]).format(port=port))
    for module in (DATA / release).glob("*.py"):
        shutil.copy(module, directory)

    def raftctl(*arguments):
        result = run([*RAFTCTL, *arguments, "--config", "raft.conf"], directory)
        assert result.returncode == 0, result.stdout + result.stderr

    if source == "backup":
        raftctl("restore", str(DATA / release / f"{name}.backup"))
    else:
        shutil.copytree(DATA / release / name, directory / "data")
    command = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"]
    process = stack.enter_context(started(command, directory))
    yield port
    raftctl("snapshot")
    terminate(process)
    stack.enter_context(started(command, directory))
    yield port


def check_keys(client, release, part):
    strings = {
        "text": "grüß\r\n\0".encode(),
        "bytes": bytes(range(256)),
        "empty": b"",
        "number": b"-4611686018427387904",
        "float": b"0.3",
        "lease": b"v",
        "both": b"12",
        "scripted": b'["abc",3]',
    }
    assert {key.decode() for key in client.keys(f"{part}:*")} == {
        f"{part}:{name}" for name in [*strings, "hash", "set", "sorted"]
    }
    assert {name: client.get(f"{part}:{name}") for name in strings} == strings
    assert client.hgetall(f"{part}:hash") == {b"a": b"3", b"": b"empty"}
    assert client.smembers(f"{part}:set") == {letter.encode() for letter in NOT_POPPED[release][part]}
    scores = [(b"low", float("-inf")), (b"a", 1.5), (b"b", 1.5), (b"high", 1e300)]
    assert [*map(tuple, client.zrange(f"{part}:sorted", 0, -1, withscores=True))] == scores
    times = [client.ttl(f"{part}:{name}") for name in ("lease", "hash", "text")]
    assert times == [pytest.approx(DAY_S, abs=300), pytest.approx(10 * DAY_S, abs=300), -1]
    script = hashlib.sha1(f"return '{part}:'..ARGV[1]".encode()).hexdigest()
    assert client.evalsha(script, 0, "x") == f"{part}:x".encode()


def check_what_0_3_added(login, part):
    assert login("ann").hgetall(f"budget:{part}") == AT_THE_BUDGET[part]
    assert login("ann").info("memory")["maxmemory"] == 100 << 20
    assert login(f"no-scripts-{part}").get(f"{part}:both") == b"12"
    with pytest.raises(redis.exceptions.NoPermissionError):
        login(f"no-scripts-{part}").eval("return 1", 0)


@pytest.mark.parametrize("source", PARTS)
@pytest.mark.parametrize("release", ["0.2", "0.3"])
def test_the_store_has_every_type_its_times_its_scripts_and_its_users(tmp_path, stack, release, source):
    size = 11 * len(PARTS[source])
    if release == "0.3":
        size += len(PARTS[source]) + KEYS_AT_THE_BUDGET * ("log" in PARTS[source])
    for port in opened(tmp_path, stack, release, "kv", source, "kv_port={port}"):

        def client(name, port=port):
            return stack.enter_context(redis.Redis(port=port, username=name, password=f"{name}'s password"))

        wait_until(lambda port=port: ask(port, "AUTH ann wrong").startswith("-WRONGPASS"), "the server takes logins")
        for part in PARTS[source]:
            check_keys(client("ann"), release, part)
            if release == "0.3":
                check_what_0_3_added(client, part)
        assert client("ann").dbsize() == size
        assert client("report").get("snapshot:both") == b"12"
        for forbidden in (("GET", "log:both"), ("SET", "snapshot:both", "")):
            with pytest.raises(redis.exceptions.NoPermissionError):
                client("report").execute_command(*forbidden)
        # After the backup, bob was added, and the user for clients without a login was removed.
        if source == "backup":
            assert ask(port, "DBSIZE") == f":{size}"
        else:
            assert ask(port, "DBSIZE").startswith("-NOAUTH")
            assert client("bob").ping()


@pytest.mark.parametrize("source", PARTS)
def test_a_typed_state_has_every_value_with_its_type(tmp_path, stack, monkeypatch, source):
    monkeypatch.syspath_prepend(DATA / "0.2")
    archive = importlib.import_module("archive")
    parts = PARTS[source]
    items = {
        part: archive.Item(
            uuid.UUID(int=n),
            archive.Size.LARGE,
            Decimal("1.10"),
            dt.datetime(2026, 1, 2, 3, 4, 5, 6, dt.UTC),
            dt.date(2026, 2, n),
            dt.timedelta(days=1, microseconds=n),
            b"\0\xff",
            {"new", "grün"},
            {(n, "a"): archive.Point(-n, float("inf"))},
        )
        for n, part in enumerate(parts, 1)
    }
    for port in opened(tmp_path, stack, "0.2", "typed", source, "client_port={port}", "state_machine=archive:Archive"):
        with connect(archive.Archive, f"127.0.0.1:{port}") as machine:
            assert machine.counted() == [-1, 2**70 + 1, -2, 2**70 + 2][: 2 * len(parts)]
            assert machine.the_rest() == (items, DRAWS[: 2 * len(parts)], {part: ENDS[part] for part in parts}, True)


def containers_after(parts):
    """Return what `Depot.containers` said in release 0.3."""
    letters = sorted((letter, "".join(parts).count(letter)) for letter in {*"".join(parts)})
    ordered = [(part, "frozenset", [len(part), 2**70]) for part in reversed(parts)]
    rows = ", ".join(f"{part!r}: [Row(name={part!r}, number={n})]" for n, part in enumerate(parts, 1))
    rows = f"defaultdict(<class 'list'>, {{{rows}}})"
    return f"(deque({parts}, maxlen=5), {letters}, {ordered}, {rows}, ['Counter', 'OrderedDict'])"


@pytest.mark.parametrize("source", PARTS)
def test_a_typed_state_of_0_3_has_its_objects_its_parts_and_its_sessions(tmp_path, stack, monkeypatch, source):
    monkeypatch.syspath_prepend(DATA / "0.3")
    depot = importlib.import_module("depot")
    parts = PARTS[source]
    crates = {
        part: depot.Crate(
            uuid.UUID(int=n),
            depot.Size.LARGE,
            Decimal("1.10"),
            dt.datetime(2026, 1, 2, 3, 4, 5, 6, dt.UTC),
            dt.date(2026, 2, n),
            dt.timedelta(days=1, microseconds=n),
            b"\0\xff",
            2**70 + n,
            {"new", "grün"},
            {(n, "a"): depot.Point(-n, float("inf"))},
        )
        for n, part in enumerate(parts, 1)
    }
    draws = [0.25276259727314754, 0.40846532961699256][: len(parts)]
    total = sum(SESSIONS[part][1] for part in parts)
    for port in opened(tmp_path, stack, "0.3", "typed", source, "client_port={port}", "state_machine=depot:Depot"):
        with connect(depot.Depot, f"127.0.0.1:{port}") as machine:
            assert machine.containers() == containers_after(parts)
            assert machine.shared() == parts[-1:]
            tokens = [machine.locks.token(part, "claim") for part in parts]
            # A restore gives the holders new tokens, from the time of day in microseconds.
            first = tokens[0] if source == "backup" else 1
            assert tokens == [first, first + 1][: len(parts)]
            assert source != "backup" or 1.7e15 < first < 2**53
            assert [(queue.name, queue.waiting) for queue in machine.mails.overview()] == [("", len(parts))]
            assert [(each.name, each.every.days) for each in machine.schedule.overview()] == [(p, 300) for p in parts]
            for session, amount, outcome in map(SESSIONS.get, parts):
                same, other = (encode_call(depot.Depot.add, (n,), {}) for n in (amount, 100))
                assert reply_to(port, wire.Command(1, session, 1, 1, same)) == wire.Result(1, outcome)
                assert isinstance(reply_to(port, wire.Command(1, session, 1, 1, other)), wire.Refused)
            assert machine.stored() == (crates, [*range(5000)] * len(parts), draws, total)


@pytest.mark.parametrize(
    ("name", "cluster_id", "index"),
    [
        ("kv", "4a77e47fd8e7f94bed5972c5327bbf03.0.f1912a24", 41),
        ("typed", "4bdbf84166f58097a88db7df61478e70.0.e4670ab8", 16),
    ],
)
def test_a_snapshot_of_0_3_has_the_last_comparison(name, cluster_id, index):
    """This reads the file, because a running server may soon compare again."""
    table = SessionTable()
    with contextlib.closing(SnapshotFileReader(FileSystem(), str(DATA / "0.3" / f"{name}.backup"))) as reader:
        assert [*iter(reader.next_chunk, None)]
        for chunk in iter(reader.next_sessions, None):
            table.add(chunk)
    findings = table.comparisons.of(cluster_id)
    assert (findings.all_agreed.index, findings.alarms) == (index, {})
    assert sorted(findings.current.reports) == ["127.0.0.1:9341", "127.0.0.1:9342"]


def test_the_marker_of_a_timed_snapshot_of_0_10_is_read():
    """The file is empty, so its name is the whole format."""
    assert extras_in([".9-4-100.timed"]) == {9: Extra(previous_index=4, log_bytes=100)}

"""
Today's servers open what release 0.2 stored, and have every value.

`data/0.2` has the data directories of two clusters of one server, and a backup of each: the key-value store with users,
and the typed machine in `archive.py`. Clients wrote everything twice. What is named "snapshot" is in the snapshot and
in the backup. What is named "log" came afterwards, so it is replayed. tests/storage/test_old_data.py has release 0.1.

These files are never made again. If a test fails, servers in production won't start after an upgrade.
"""

from __future__ import annotations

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
from txraft.client import connect

pytestmark = pytest.mark.process

DATA = pathlib.Path(__file__).parent / "data" / "0.2"
DAY_S = 86400
NOT_POPPED = {"snapshot": {b"c", b"d", b"e", b"f"}, "log": {b"b", b"c", b"e", b"f"}}
DRAWS = [0.389198035644611, 0.5211448882175344, 0.8711671173717287, 0.8914713344169071]
ENDS = {"snapshot": dt.timedelta(days=1, milliseconds=34), "log": dt.timedelta(days=2, milliseconds=1890)}
PARTS = {"data directory": ["snapshot", "log"], "backup": ["snapshot"]}


def opened(directory, stack, name, source, *settings):
    """Yield a server's port for clients. Then take a snapshot in today's format, restart, and yield it again."""
    rpc_port, admin_port, port = free_ports(3)
    lines = ["server_id=127.0.0.1:9341", f"rpc_port={rpc_port}", f"http_server_port={admin_port}", "data_dir=data"]
    (directory / "raft.conf").write_text("\n".join([*lines, *settings]).format(port=port))
    shutil.copy(DATA / "archive.py", directory)

    def raftctl(*arguments):
        result = run([*RAFTCTL, *arguments, "--config", "raft.conf"], directory)
        assert result.returncode == 0, result.stdout + result.stderr

    if source == "backup":
        raftctl("restore", str(DATA / f"{name}.backup"))
    else:
        shutil.copytree(DATA / name, directory / "data")
    command = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"]
    process = stack.enter_context(started(command, directory))
    yield port
    raftctl("snapshot")
    terminate(process)
    stack.enter_context(started(command, directory))
    yield port


def check_keys(client, part):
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
    assert client.smembers(f"{part}:set") == NOT_POPPED[part]
    scores = [(b"low", float("-inf")), (b"a", 1.5), (b"b", 1.5), (b"high", 1e300)]
    assert [*map(tuple, client.zrange(f"{part}:sorted", 0, -1, withscores=True))] == scores
    times = [client.ttl(f"{part}:{name}") for name in ("lease", "hash", "text")]
    assert times == [pytest.approx(DAY_S, abs=300), pytest.approx(10 * DAY_S, abs=300), -1]
    script = hashlib.sha1(f"return '{part}:'..ARGV[1]".encode()).hexdigest()
    assert client.evalsha(script, 0, "x") == f"{part}:x".encode()


@pytest.mark.parametrize("source", PARTS)
def test_the_store_has_every_type_its_times_its_scripts_and_its_users(tmp_path, stack, source):
    for port in opened(tmp_path, stack, "kv", source, "kv_port={port}"):

        def client(name, port=port):
            return stack.enter_context(redis.Redis(port=port, username=name, password=f"{name}'s password"))

        wait_until(lambda port=port: ask(port, "AUTH ann wrong").startswith("-WRONGPASS"), "the server takes logins")
        for part in PARTS[source]:
            check_keys(client("ann"), part)
        assert client("ann").dbsize() == 11 * len(PARTS[source])
        assert client("report").get("snapshot:both") == b"12"
        for forbidden in (("GET", "log:both"), ("SET", "snapshot:both", "")):
            with pytest.raises(redis.exceptions.NoPermissionError):
                client("report").execute_command(*forbidden)
        # After the backup, bob was added, and the user for clients without a login was removed.
        if source == "backup":
            assert ask(port, "DBSIZE") == ":11"
        else:
            assert ask(port, "DBSIZE").startswith("-NOAUTH")
            assert client("bob").ping()


@pytest.mark.parametrize("source", PARTS)
def test_a_typed_state_has_every_value_with_its_type(tmp_path, stack, monkeypatch, source):
    monkeypatch.syspath_prepend(DATA)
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
    for port in opened(tmp_path, stack, "typed", source, "client_port={port}", "state_machine=archive:Archive"):
        with connect(archive.Archive, f"127.0.0.1:{port}") as machine:
            assert machine.counted() == [-1, 2**70 + 1, -2, 2**70 + 2][: 2 * len(parts)]
            assert machine.the_rest() == (items, DRAWS[: 2 * len(parts)], {part: ENDS[part] for part in parts}, True)

"""`--check-config` restores the newest snapshot with a plugin's changed code, and changes no file."""

import asyncio
import contextlib
import os
import socket
import sqlite3
import textwrap

import pytest

from tests.support.plugin_rollouts import plugin_shop
from tests.support.projects import in_asyncio, outcome
from tests.support.systems import needs_linux
from txraft.config.embedded import as_overrides
from txraft.node.diagnosis.memory import available_bytes
from txraft.server import check_restore
from txraft.server.plan import make_plan
from txraft.server.tap import check

pytestmark = needs_linux("Landlock")

FOR_RECORDS = 'if b"order" in chunks[0]: '
"""The start of a statement that doesn't run for an empty state."""
OLD_FORMAT = f'{FOR_RECORDS}raise ValueError("old format")'


def shop(restore="pass", service="pass", members=""):
    """Return a plugin's source, whose `restore` and `service` begin with these statements."""
    ports = f"\n    def service(self, node, machine, options):\n        {service}\n"
    source = plugin_shop(top="import ctypes, io, socket, sqlite3, sys, time", ports=ports, members=members)
    start = "    def restore(self, chunks):\n"
    return source.replace(start, start + textwrap.indent(restore, " " * 8) + "\n")


@contextlib.asynccontextmanager
async def serving(project, source):
    async with project.serving(project.load("shop:Shop", {"shop.py": source})) as server:
        await outcome(server.node.propose(b"order", timeout=30))
        yield server


@pytest.fixture
def said(project, monkeypatch):
    """Return a function that checks a release, and returns the lines about `restore`, or the refusal."""
    monkeypatch.chdir(project.directory)

    def said(source):
        plugin = project.load("shop:Shop", {"shop.py": source})
        try:
            lines = check(
                make_plan(None, as_overrides({"data_dir": project.data_dir, "server_id": project.server_id}), plugin)
            )
        except SystemExit as error:
            return f"refused: {error}"
        return "\n".join(line for line in lines[1:] if "snapshot" in line and line.startswith(("note", "warning: `")))

    return said


@pytest.fixture
@in_asyncio
async def stopped(project):
    async with serving(project, shop()):
        pass


@pytest.mark.gate
def test_a_restore_that_cannot_read_the_snapshot_is_refused_with_the_servers_message(project, stopped, said):
    assert said(shop()) == ""
    refusal, cause = said(shop(OLD_FORMAT)).splitlines()
    assert refusal.startswith("refused: the state machine cannot be restored from the snapshot at entry ")
    assert refusal.endswith("make `restore` read that format, too")
    assert cause.startswith(f"The cause: ValueError: old format (at {project.directory}/shop.py:")


@pytest.mark.full
@pytest.mark.parametrize(
    ("restore", "start", "part"),
    [
        ('print("x" * 10**6); print("x" * 10**6, file=sys.stderr)', "note", "has restored"),
        ('raise KeyError("always")', "refused", "KeyError: 'always'"),
        ("sys.exit(3)", "refused", "SystemExit: 3"),
        ("os._exit(3)", "warning", "exit status 3 while it restored"),
        ("bytearray(1 << 29)", "note", "half of the available memory"),
        (f"import google._upb._message\n{OLD_FORMAT}", "refused", "old format"),
        ('import google._upb._message; raise RuntimeError("no file")', "warning", "fails for a snapshot of its own"),
        (f"{FOR_RECORDS}chunks.items()", "refused", "'list' object has no attribute 'items'"),
        (f"{FOR_RECORDS}self.listener.notify()", "warning", "doesn't start the plugin's service"),
        (f"self.index = None\n{FOR_RECORDS}self.index[0]", "warning", "doesn't start the plugin's service"),
        (f"global INDEX; INDEX = None\n{FOR_RECORDS}INDEX.add()", "warning", "doesn't start the plugin's service"),
        (f'{FOR_RECORDS}dict().get("records").items()', "refused", "'NoneType' object has no attribute 'items'"),
        (f'{FOR_RECORDS}raise RuntimeError("x.rrd: Permission denied")', "warning", "denies some access"),
        (f'{FOR_RECORDS}self.prices["order"]', "warning", "uses prices, which only the plugin's service"),
    ],
)
def test_only_a_failure_that_a_server_would_have_is_refused(stopped, said, monkeypatch, restore, start, part):
    monkeypatch.setattr(check_restore, "available_bytes", lambda: 1 << 30)
    monkeypatch.setattr(check_restore, "resident_bytes", lambda: 0)
    text = said(shop(restore, service='machine.prices = {"order": 3}'))
    assert text.startswith(start) and part in text


@pytest.mark.full
@pytest.mark.parametrize(
    ("restore", "part"),
    [
        ('Path("own.txt").write_text("new"); os.rename("own.txt", "x"); os.remove("own.db")', "has restored"),
        ('db = sqlite3.connect("own.db"); db.execute("DROP TABLE t"); db.commit()', "has restored"),
        (f'{FOR_RECORDS}sqlite3.Connection("own.db").execute("DROP TABLE t")', "readonly database"),
        ('io.FileIO("own.txt", "w")', "PermissionError"),
        ('os.system("rm own.txt; echo new > own.txt; touch x")', "has restored"),
        (f'{FOR_RECORDS}assert ctypes.CDLL(None).creat(b"own.txt", 0o600) >= 0', "denies some access"),
        (f'{FOR_RECORDS}assert os.system("touch x") == 0', "denies some access"),
        ('socket.socket(socket.AF_UNIX).connect("own.socket")', "PermissionError"),
        ("os.kill(os.getppid(), 0)", "PermissionError"),
    ],
)
def test_a_restore_has_no_effect_outside_of_the_child(project, stopped, said, restore, part):
    def files():
        return {path.name: path.read_bytes() for path in project.directory.glob("[ox]*") if path.is_file()}

    project.write({"own.txt": "old"})
    with contextlib.closing(sqlite3.connect("own.db")) as database:
        database.execute("CREATE TABLE t (x)")
    before = files()
    with socket.create_server("own.socket", family=socket.AF_UNIX):
        text = said(shop(restore))
    assert part in text and not text.startswith("refused")
    assert files() == before


@pytest.mark.full
def test_a_restore_that_hangs_is_reported_and_then_given_up(stopped, said, monkeypatch, capsys):
    monkeypatch.setattr(check_restore, "WAITS_S", (0.5, 0.5))
    assert "wasn't checked: it hasn't returned within 1 s" in said(shop("time.sleep(600)"))
    assert "still restoring the snapshot with this code, after 0.5 s" in capsys.readouterr().err


@pytest.mark.full
def test_the_trial_is_skipped_without_memory_or_before_a_start_by_systemd(stopped, said, monkeypatch):
    monkeypatch.setattr(check_restore, "available_bytes", lambda: 1 << 20)
    assert said(shop(OLD_FORMAT)).startswith("note: `restore` wasn't checked: it needs more than half of the")
    monkeypatch.setenv("SYSTEMD_EXEC_PID", str(os.getpid()))
    assert said(shop(OLD_FORMAT)).startswith("note: `restore` wasn't checked: that would only prolong")


@pytest.mark.full
def test_a_snapshot_may_be_deleted_during_the_trial_and_damage_is_only_a_warning(project, stopped, said, monkeypatch):
    path, talk = max(project.data_dir.glob("snapshots/*.snapshot")), check_restore._talk
    data = path.read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(check_restore, "_talk", lambda *arguments: (path.unlink(), talk(*arguments))[1])
        assert said(shop(OLD_FORMAT)).startswith("refused")
    path.write_bytes(data[:-1])
    assert not said(shop(OLD_FORMAT)).startswith("refused")


@pytest.mark.full
def test_a_missing_or_outdated_snapshot_asks_for_a_new_one(project, said):
    async def run():
        async with serving(project, shop(members="protected = False")):
            assert f"yet. Run `raftctl snapshot {project.server_id}`" in said(shop(OLD_FORMAT))

    asyncio.run(run())
    # The code of an unprotected plugin isn't recorded, so it is always tried.
    assert "has restored" in said(shop(members="protected = False"))


@pytest.mark.full
@in_asyncio
async def test_a_snapshot_from_before_the_active_code_is_pointed_out(project, stopped, said):
    async with serving(project, shop("assert chunks")):
        assert "predates" not in said(shop("assert chunks"))
        for restore in "pass", OLD_FORMAT:
            assert "the snapshot predates the active code" in said(shop(restore))


def test_the_available_memory_is_the_least_of_the_host_and_the_cgroups(tmp_path):
    def write(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    write("proc/meminfo", "MemFree: 1 kB\nMemAvailable:    100 kB\n")
    write("proc/self/cgroup", "0::/pod/server\n")
    write("sys/fs/cgroup/pod/server/memory.max", "max\n")
    assert available_bytes(tmp_path) == 102_400
    write("sys/fs/cgroup/pod/memory.max", "5000\n")
    write("sys/fs/cgroup/pod/memory.stat", "file 900\nanon 3000\n")
    assert available_bytes(tmp_path) == 2000

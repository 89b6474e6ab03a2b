"""The folder with the copies of the user's source, and the imports of a running server."""

import asyncio
import importlib
import os
import py_compile
import socket
import stat
import sys
import traceback

import attrs
import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.support.plugin_rollouts import plugin_shop
from tests.support.projects import bank, entry_of, in_asyncio, outcome
from txraft.deploy.source_archive import archives
from txraft.deploy.source_archive.child import ReplayChild
from txraft.deploy.source_archive.collecting import collect
from txraft.deploy.source_archive.late_imports import LateImports
from txraft.deploy.source_archive.old_files import OldFiles
from txraft.deploy.source_archive.shadowing import Shadow
from txraft.errors import CannotStart, ChildFailed, NoSpace
from txraft.storage.files import FileSystem, Syncs
from txraft.typed.plugin import TypedPlugin
from txraft.user_code.fingerprint import code_of
from txraft.user_code.layout import ProjectLayout

LATE = bank("import rules\nself.total += rules.fee()")


async def start_and_stop(project, files):
    """Return an entry that activates this code."""
    machine = project.load("shop.bank:Bank", files)
    async with project.serving(machine) as server:
        server.node.kept_code.keep_only = lambda codes: None
        await server.call(machine.read)
    return entry_of(code_of(machine).fingerprint)


@pytest.mark.gate
@in_asyncio
async def test_a_copy_is_private_and_has_the_bytes_that_were_fingerprinted(project):
    files = {"shop/__init__.py": "import unseen", "unseen.py": "", "shop/bank.py": LATE, "rules.py": "A = 1"}
    machine = project.load("shop.bank:Bank", files | {"other.py": ""})
    code_of(machine)
    project.write({"rules.py": "A = 2"})
    async with project.serving(machine):
        [path] = (project.data_dir / "kept-source").iterdir()
    assert [stat.S_IMODE(each.stat().st_mode) for each in (path.parent, path)] == [0o700, 0o600]
    assert archives.read(path)[1] == {
        "shop": b"import unseen",
        "unseen": b"",
        "shop.bank": LATE.encode(),
        "rules": b"A = 1",
    }


class Recording(FileSystem):
    def __init__(self):
        self.calls = []

    def fsync(self, handle):
        self.calls.append("sync file")

    def rename(self, old_path, new_path):
        self.calls.append("rename")
        super().rename(old_path, new_path)

    def fsync_directory(self, path):
        self.calls.append(f"sync {os.path.basename(path)}")


def test_a_copy_is_synced_before_it_gets_its_name(tmp_path):
    files = Recording()
    archives.ArchiveFolder(tmp_path, Syncs(files, True)).store(b"a", {"f": {}}, [])
    assert files.calls[-4:] == ["sync file", "rename", "sync kept-source", f"sync {tmp_path.name}"]


def test_a_crash_loop_neither_piles_up_copies_nor_deletes_one(tmp_path):
    folder = archives.ArchiveFolder(tmp_path, Syncs(FileSystem(), False))
    known = [old] = folder.store(b"old", {"o": {}}, [])
    for _ in range(3):
        known = folder.store(b"same", {"n": {}}, known)
    assert len(os.listdir(folder.path)) == 2
    for start in range(20):
        known = folder.store(b"built at %d" % start, {"n": {}}, known)
    assert len(os.listdir(folder.path)) == len(known) == 3
    assert os.path.exists(old.path)
    assert archives.superfluous(known, [entry_of("n")]) == [old]
    assert folder.store(b"old", {"o": {}}, known)[0].number > max(copy.number for copy in known)


def test_each_change_of_a_further_file_has_its_copy_until_no_code_needs_it(tmp_path):
    folder, known = archives.ArchiveFolder(tmp_path, Syncs(FileSystem(), False)), []
    for price in "1234567":
        known = folder.store(price.encode(), {"f": {"prices.json": price}}, known)
    needed = [entry_of("f", dependencies={"prices.json": price}) for price in "26"]
    assert [copy.number for copy in archives.superfluous(known, needed)] == [7, 5, 4, 3, 1]


@pytest.mark.full
@in_asyncio
async def test_only_the_copies_of_needed_codes_and_of_this_start_stay(project):
    first = await start_and_stop(project, {"shop/bank.py": bank("pass")})
    second = await start_and_stop(project, {"shop/bank.py": bank("self.total = 1")})
    (project.data_dir / "kept-source" / "scratch-1" / "shop").mkdir(parents=True)
    machine = project.load("shop.bank:Bank", {"shop/bank.py": bank()})
    async with project.serving(machine) as server:
        kept = server.node.kept_code
        assert kept.has(first) and kept.has(second)
        kept.keep_only([second])
        assert [*map(kept.has, (first, second, entry_of(code_of(machine).fingerprint)))] == [False, True, True]
    assert [name[:8] for name in project.kept()] == ["00000002", "00000003"]


@in_asyncio
async def test_no_file_has_a_key_of_the_service(project):
    plugin = project.load("shop:Shop", {"shop.py": plugin_shop(members='service_keys = {"shop_pin"}', ports="")})
    async with project.serving(plugin, shop_pin="hunter2", shop_zone="southwest"):
        files = {path.name: path.read_bytes() for path in project.data_dir.rglob("*") if path.is_file()}
        assert b"southwest" in files[project.kept()[0]] and b"southwest" in files["embedded.conf"]
        assert b"hunter2" not in b"".join(files.values())


@pytest.mark.full
@in_asyncio
async def test_a_purge_leaves_one_copy_although_an_older_one_has_the_same_code(project):
    plugin = project.load("shop:Shop", {"shop.py": plugin_shop(ports="")})
    for port in 1111, 2222:
        async with project.serving(plugin, shop_port=port) as server:
            while server.node.sessions.comparisons.code is None:
                await asyncio.sleep(0.01)
            await outcome(server.node.purger.purge())
            [path] = project.data_dir.rglob("*.zip")
            assert archives.read(path)[0].options == {"shop_port": str(port)}


@pytest.mark.full
@in_asyncio
async def test_a_purge_keeps_the_copy_that_a_standby_needs(project):
    await start_and_stop(project, {"shop/bank.py": bank("pass")})
    second = await start_and_stop(project, {"shop/bank.py": bank("self.total = 1")})
    async with project.serving(project.load("shop.bank:Bank", {"shop/bank.py": bank()})) as server:
        server.node.kept_code.keep_only = lambda codes: None
        await outcome(server.node.kept_code.purge([second]))
        assert [name[:8] for name in project.kept()] == ["00000002", "00000003"]


@pytest.mark.gate
@in_asyncio
async def test_a_start_that_is_refused_changes_no_copy(project):
    await start_and_stop(project, {"shop/bank.py": bank()})
    before = project.kept()
    other = project.load("shop.bank:Till", {"shop/bank.py": bank().replace("Bank", "Till")})
    with pytest.raises(CannotStart):
        async with project.serving(other):
            pass
    assert project.kept() == before


@pytest.mark.full
@in_asyncio
async def test_a_damaged_copy_is_written_again(project):
    await start_and_stop(project, {"shop/bank.py": bank()})
    path = project.data_dir / "kept-source" / project.kept()[0]
    data = path.read_bytes()
    path.write_bytes(data.replace(b"amount", b"amoumt"))
    await start_and_stop(project, {})
    assert [each.read_bytes() for each in path.parent.iterdir()] == [data]


@pytest.mark.gate
@in_asyncio
async def test_a_full_disk_is_a_warning_and_the_copy_is_stored_later(project, monkeypatch):
    def pwrite(files, handle, offset, data, real=FileSystem.pwrite):
        if "kept-source" in handle.path:
            raise NoSpace("no space")
        real(files, handle, offset, data)

    machine = project.load("bank:Bank", {"bank.py": bank()})
    with monkeypatch.context() as full, capturedLogs() as events:
        full.setattr(FileSystem, "pwrite", pwrite)
        async with project.serving(machine) as server:
            kept = server.node.kept_code
            assert await server.call(machine.add, 1) == 1
            assert "the source archive of this code can't be stored: no space" in " ".join(map(formatEvent, events))
            assert not kept.has(entry_of(code_of(machine).fingerprint)) and project.kept() == []
            full.undo()
            kept._check()
            await outcome(kept._disk.run(lambda: None))
            assert kept.has(entry_of(code_of(machine).fingerprint)) and len(project.kept()) == 1


@pytest.mark.gate
@in_asyncio
async def test_a_late_import_gets_the_bytes_of_the_start(project):
    optional = "try:\n    import discounts\nexcept ImportError:\n    import rules\n    self.total += rules.fee()"
    machine = project.load("bank:Bank", {"bank.py": bank(optional), "rules.py": "def fee(): return 1"})
    async with project.serving(machine) as server:
        assert "rules" not in sys.modules
        project.write({"rules.py": "def fee(): return 2", "discounts.py": ""})
        py_compile.compile(project.directory / "rules.py")
        assert await server.call(machine.add, 0) == 1
    project.forget()
    assert importlib.import_module("rules").fee() == 2


@pytest.fixture
def replaced(project):
    """The module `rules` was replaced after the start, by one of the same size."""
    machine = project.load("bank:Bank", {"bank.py": LATE, "rules.py": "def fee(): return 1 // 0"})
    finder = LateImports(collect(TypedPlugin(machine), [code_of(machine)], {})[1])
    finder.startService()
    project.write({"rules.py": "def fee(): return 2 // 1"})
    yield
    finder.stopService()


@pytest.mark.usefixtures("replaced")
def test_a_traceback_shows_the_lines_that_ran_and_a_reload_gets_the_new_ones(monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    rules = importlib.import_module("rules")
    with pytest.raises(ZeroDivisionError) as caught:
        rules.fee()
    assert "return 1 // 0" in "".join(traceback.format_exception(caught.value))
    assert importlib.reload(rules).fee() == 2


@pytest.mark.usefixtures("replaced")
def test_a_program_that_imports_its_machine_anew_gets_the_new_files():
    importlib.reload(sys.modules["bank"])
    assert importlib.import_module("rules").fee() == 2


def test_a_child_unpacks_no_copy_with_another_fingerprint(project, tmp_path):
    machine = project.load("bank:Bank", {"bank.py": bank()})
    manifest, source = collect(TypedPlugin(machine), [code_of(machine)], {})
    edited = attrs.evolve(source.modules["bank"], data=bank("pass").encode())
    (tmp_path / "copy.zip").write_bytes(archives.pack(manifest, [edited]))
    ours, theirs = socket.socketpair()
    with ours, theirs, pytest.raises(ChildFailed, match="its files have been changed"):
        ReplayChild(ours, tmp_path / "copy.zip", str(tmp_path / "scratch"))._unpack(code_of(machine).fingerprint)
    assert not (tmp_path / "scratch").exists()


def test_a_child_takes_libraries_from_today_and_records_the_users_modules_that_it_takes(project, tmp_path, monkeypatch):
    project.write({"bank.py": bank(), "rules.py": ""})
    copied = archives.module_at("bank", str(tmp_path / "copy" / "bank.py"))
    files = OldFiles(str(tmp_path), ProjectLayout([copied], "", ""), None, sys.exit)
    shadow = Shadow([copied], [], files, lambda: None, lambda why, raised: sys.exit(why))
    monkeypatch.setattr(sys, "meta_path", [shadow, *sys.meta_path])
    assert shadow.find_spec("bank", None).origin == str(tmp_path / "copy" / "bank.py")
    assert shadow.find_spec("attrs", None).origin == attrs.__file__
    origin = shadow.find_spec("rules", None).origin
    assert shadow.borrowed == {"rules": origin}
    with pytest.raises(SystemExit, match="it imports gone, which isn't in the archive"):
        exec("import gone", {"__name__": "bank"})

"""Which files count as code beside those of the fingerprint, and whether they are the ones that run."""

import contextlib
import marshal
import os
import pathlib
import py_compile
import shutil
import socket
import sqlite3
import sys
import tempfile

import pytest

from tests.support.projects import Project, bank
from txraft.deploy.source_archive.collecting import collect
from txraft.typed.plugin import TypedPlugin
from txraft.user_code import dependencies, import_trace
from txraft.user_code.dependencies import MAX_NAMES, OTHERS, gather, source_of
from txraft.user_code.fingerprint import code_of
from txraft.user_code.import_trace import MAX_BYTES

pytestmark = pytest.mark.gate

HERE = "import importlib, os, pathlib, pkgutil, shutil\nHERE = pathlib.Path(__file__).parent\n"
READS = f"""{HERE}
SCHEMA = pkgutil.get_data("shop", "schema.sql")
PRICES = pathlib.Path("prices.json").read_text()
SECRET = (HERE / ".env").read_text()
importlib.import_module("shop." + "rules")
"""
SHOP = {
    "shop/__init__.py": "def create_app():\n    from shop import web",
    "shop/bank.py": bank("from acme.rates import fees", READS),
    "shop/rules.py": "RULE = 1",
    "shop/web.py": "PAGE = 1",
    "shop/schema.sql": "",
    "shop/.env": "",
    "acme/rates/fees.py": "FEE = 3",
    "prices.json": "3",
}
MIGRATION = "    @migration\n    def from_1(self, old: v1.shop.bank.Bank) -> None: ...\n"


def hashes_of(machine):
    source = source_of(machine)
    assert (source.failure, source.stale) == ("", "")
    return code_of(machine).dependencies


def test_further_files_are_the_same_on_each_host_and_ignore_what_cannot_matter(project, tmp_path, monkeypatch):
    monkeypatch.chdir(project.directory)
    first = hashes_of(project.load("shop.bank:Bank", SHOP))
    assert [*first] == ["acme/rates/fees.py", "prices.json", "shop/__init__.py", "shop/rules.py", "shop/schema.sql"]
    sys.path.remove(str(project.directory))
    other = Project(tmp_path, monkeypatch, "elsewhere")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "prices.json").write_text("5")
    edits = {"shop/rules.py": "RULE = 1  # one", "shop/web.py": "PAGE = 2", "shop/.env": "x"}
    second = hashes_of(other.load("shop.bank:Bank", SHOP | edits))
    assert [name for name in first | second if first.get(name) != second.get(name)] == ["prices.json"]


def test_an_old_class_has_the_names_that_it_had_and_adds_none_to_the_new_one(project):
    reads = HERE + "(HERE / '{}').read_text()\n"
    files = {"shop/__init__.py": "A = 1", "shop/bank.py": bank(top=reads.format("old.sql")), "shop/old.sql": "1"}
    before = hashes_of(project.load("shop.bank:Bank", files))
    files = {f"v1/{name}": text for name, text in files.items()} | {"shop/new.sql": "2"}
    files["shop/bank.py"] = bank(top=reads.format("new.sql") + "import v1.shop.bank", version=2) + MIGRATION
    new, old = project.load("shop.bank:Bank", files), sys.modules["v1.shop.bank"].Bank
    gather([(new, code_of(new)), (old, code_of(old))])
    assert code_of(old).dependencies == before
    assert [*code_of(new).dependencies] == ["shop/__init__.py", "shop/new.sql"]


def test_a_module_beside_a_library_is_the_users(project, tmp_path, monkeypatch):
    vendor = Project(tmp_path, monkeypatch, "vendor")
    vendor.write({"fees.py": "A = 1", "lib.py": "B = 1", "lib-1.dist-info/RECORD": "lib.py,,"})
    assert [*hashes_of(project.load("bank:Bank", {"bank.py": bank("import fees, lib")}))] == ["fees.py"]


def test_of_installed_data_files_only_those_of_the_users_distribution_count(project):
    records = {"shop-1.dist-info/RECORD": "bank.py,,\nconfig/own,,", "lib-1.dist-info/RECORD": "config/libs,,"}
    source = bank(top=HERE + "for each in HERE.glob('config/*'): each.read_text()")
    files = dict.fromkeys(["config/own", "config/libs", "config/loose"], "") | {"bank.py": source}
    assert [*hashes_of(project.load("bank:Bank", records | files))] == ["config/loose", "config/own"]


def test_a_class_that_cannot_reach_a_file_starts_no_process(project, monkeypatch):
    monkeypatch.delattr(dependencies, "trace_import")
    assert hashes_of(project.load("bank:Bank", {"bank.py": bank(top="from decimal import Decimal")})) == {}


def test_an_import_trace_avoids_a_full_disk(tmp_path, monkeypatch):
    usage, full = shutil.disk_usage(tmp_path), tempfile.gettempdir()
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=4096 if path == full else 1 << 30))
    with import_trace.scratch_directory(str(tmp_path)) as scratch:
        assert pathlib.Path(scratch).parent == tmp_path


def test_the_side_effects_of_an_import_happen_once(project):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        effects = f"""{HERE}
import socket, sqlite3
(HERE / "log").write_text("")
(HERE / "log").read_text()
shutil.rmtree(HERE / "cache")
os.makedirs(HERE / "cache")
os.replace(HERE / "new", HERE / "old")
db = sqlite3.connect(HERE / "db")
db.executescript("CREATE TABLE IF NOT EXISTS starts (a); INSERT INTO starts VALUES (1)")
db.close()
socket.create_connection({listener.getsockname()}).close()
"""
        machine = project.load("bank:Bank", {"bank.py": bank(top=effects), "cache/a": "", "new": ""})
        listener.accept()[0].close()
        project.write({"log": "a line", "cache/b/c": "", "new": "new"})
        before = {path: path.is_file() and path.read_bytes() for path in project.directory.rglob("*")}
        source = source_of(machine)
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
    assert {path: path.is_file() and path.read_bytes() for path in project.directory.rglob("*")} == before
    assert (source.failure, source.files) == ("", []) and "uses the network" in source.warnings[0]


@pytest.mark.parametrize("ending", ["", "subprocess.run('true')", "if not RAN: os._exit(1)"])
def test_the_trace_goes_on_after_a_refused_process_and_knows_where_0_6_ended(project, ending):
    top = f"""{HERE}
import subprocess
(HERE / "before").read_text()
try:
    RAN = subprocess.call("echo once >> ran", shell=True, cwd=HERE) == 0
except OSError:
    RAN = False
(HERE / "after").read_text()
importlib.import_module("la" + "te")
{ending}
"""
    machine = project.load("bank:Bank", {"bank.py": bank(top=top), "before": "1", "after": "2", "late.py": "A = 1"})
    project.write({"before": "1"})
    assert [*hashes_of(machine)] == (["before"] if "_exit" in ending else ["after", "before", "late.py"])
    assert code_of(machine).dependencies_of_0_6 == {"before": dependencies.hash_of("before", b"1")}
    assert (project.directory / "ran").read_text() == "once\n"


@pytest.mark.parametrize("send", ["sendto(b'a', TO)", "sendmsg([b'a'], [], 0, TO)", "connect(TO); own.send(b'a')"])
def test_a_datagram_of_the_users_import_is_sent_once(project, monkeypatch, send):
    monkeypatch.chdir(project.directory)
    top = f"import socket\nTO = 'metrics'\nwith socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as own: own.{send}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("metrics")
        hashes_of(project.load("bank:Bank", {"bank.py": bank(top=top)}))
        assert listener.recv(9) == b"a"
        with pytest.raises(BlockingIOError):
            listener.recv(9, socket.MSG_DONTWAIT)


def test_a_database_counts_unless_the_import_tries_to_write_it(project):
    top = f"""{HERE}
import sqlite3
for name, statement in ("prices.db", "SELECT * FROM t"), ("cache.db", "CREATE TABLE IF NOT EXISTS t (a)"):
    (db := sqlite3.connect(HERE / name)).execute(statement)
    db.close()
"""
    for name in ("prices.db", "cache.db"):
        with contextlib.closing(sqlite3.connect(project.directory / name)) as db:
            db.execute("CREATE TABLE t (a)")
    machine = project.load("bank:Bank", {"bank.py": bank(top=top)})
    assert ([*hashes_of(machine)], code_of(machine).dependencies_of_0_6) == (["prices.db"], {})


def test_the_hash_of_a_file_depends_on_the_source_and_not_on_its_mode(project):
    def hashed(mode, edit):
        machine = project.load("bank:Bank", {"bank.py": bank(top=f"{HERE}(HERE / 'key').read_text()\n{edit}")})
        (project.directory / "key").chmod(mode)
        return hashes_of(machine)["key"]

    project.write({"key": "hunter2"})
    assert hashed(0o600, "") == hashed(0o644, "# a comment") != hashed(0o600, "A = 1")


@pytest.mark.full
def test_too_many_and_too_large_files_get_warnings(project):
    files = {f"tables/{number}": "" for number in range(MAX_NAMES + 1)} | {"tables/huge": "x" * (MAX_BYTES + 1)}
    reads = HERE + "for each in HERE.glob('tables/*'): each.read_bytes()"
    machine = project.load("bank:Bank", files | {"bank.py": bank(top=reads)})
    large, many = source_of(machine).warnings
    assert "tables/huge" in large and OTHERS in many
    assert len(code_of(machine).dependencies) == MAX_NAMES + 1


@pytest.mark.full
@pytest.mark.parametrize(
    ("edits", "refused"),
    [
        ({"early.py": "RATE = 60"}, "early.py"),
        ({"late.py": "def fee(): return 22"}, "late.py"),
        ({"prices.json": "5", "late.py": "def fee(): return 22"}, "late.py"),
        ({"early.py": "RATE = 30  # same", "late.py": "\ndef fee(): return 1", "prices.json": "3"}, ""),
    ],
)
def test_a_file_that_changed_after_the_import_is_noticed(project, edits, refused):
    top = HERE + "import early\nPRICES = (HERE / 'prices.json').read_text()\nPID = os.getpid()\nHOOKS = []"
    files = {"early.py": "RATE = 30", "late.py": "def fee(): return 1", "prices.json": "3"}
    machine = project.load("bank:Bank", files | {"bank.py": bank(top=top) + "import late"})
    sys.modules["bank"].HOOKS.append("registered")
    project.write(edits)
    assert os.path.basename(source_of(machine).stale.partition(" has changed")[0]) == refused


def test_a_program_may_change_its_settings_and_touch_a_file_that_the_import_has_read(project):
    top = HERE + "PRICES = (HERE / 'prices.json').read_text()\nDEBUG, LIMITS = False, {'a': 1}"
    machine = project.load("bank:Bank", {"bank.py": bank(top=top), "prices.json": "3"})
    module = __import__("bank")
    module.DEBUG, module.LIMITS["b"] = True, 2
    (project.directory / "prices.json").chmod(0o600)
    assert [*hashes_of(machine)] == ["prices.json"]


def test_a_refusal_names_the_value_that_differs(project):
    top = HERE + "PRICES = (HERE / 'prices.json').read_text()"
    machine = project.load("bank:Bank", {"bank.py": bank(top=top), "prices.json": "3"})
    project.write({"prices.json": "5", "deployed": bank(top=top)})
    (project.directory / "deployed").replace(project.directory / "bank.py")
    assert source_of(machine).stale.endswith("another bank.PRICES")


def test_a_program_that_saves_its_settings_may_start_but_does_not_pass_for_one_with_the_new_file(project):
    top = HERE + "RATE = int((HERE / 'settings.json').read_text())"
    machine = project.load("bank:Bank", {"bank.py": bank(top=top), "settings.json": "3"})
    project.write({"settings.json": "5"})
    manifest, source = collect(TypedPlugin(machine), [code_of(machine)], {})
    assert source.stale == ""
    assert manifest.machine is not None and "settings.json has changed" in source.warnings[0]
    assert code_of(machine).dependencies_of_0_6["settings.json"] != dependencies.hash_of("settings.json", b"5")
    assert code_of(machine).dependencies["settings.json"].startswith("?")


@pytest.mark.parametrize("column", ["a", "b"])
def test_a_schema_that_changed_after_the_import_is_noticed(project, column):
    source = bank(top=HERE + "from txraft.parts import Database")
    source += "    db: Database = Database((HERE / 'schema.sql').read_text())"
    machine = project.load("bank:Bank", {"bank.py": source, "schema.sql": "CREATE TABLE t (a TEXT)"})
    TypedPlugin(machine).build({})
    project.write({"schema.sql": f"CREATE TABLE t ({column} TEXT)"})
    assert any("schema.sql has changed" in each for each in source_of(machine).warnings) == (column == "b")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("30", "60"),
        ("a + b", "a - b"),
        ("a - b", "b - a"),
        ("a < b", "a > b"),
        ("a and b", "a or  b"),
        ("a(b)", "a[b]"),
        ("f(g(a), b)", "f(g(a, b))"),
        ("f'{a!r}'", "f'{a!s}'"),
    ],
)
def test_stale_bytecode_is_noticed(project, old, new):
    project.write({"bank.py": bank(top=f"def rate(a, b): return {old}")})
    path = project.directory / "bank.py"
    cached, before = py_compile.compile(path), path.stat()
    project.write({"bank.py": bank(top=f"def rate(a, b): return {new}")})
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    project.forget()
    assert f"delete {cached}" in source_of(__import__("bank").Bank).stale


def test_bytecode_of_another_patch_release_of_python_is_not_stale(project):
    project.write({"bank.py": bank(top="pass\nRATE = 30")})
    cached = pathlib.Path(py_compile.compile(project.directory / "bank.py"))
    header, code = cached.read_bytes()[:16], marshal.loads(cached.read_bytes()[16:])
    other = compile(bank(top="\nRATE = 30"), code.co_filename, "exec")
    assert other.co_code != code.co_code
    cached.write_bytes(header + marshal.dumps(other))
    project.forget()
    assert source_of(__import__("bank").Bank).stale == ""


PLUGIN = """
from counting import Counter
class Plugin:
    def build(self, options):
        with open(options["count_steps"]) as file:
            return Counter(file.read())
"""


@pytest.mark.parametrize("factor", [1, 100])
def test_a_plugin_has_what_its_build_reads_and_must_run_its_files(project, monkeypatch, factor):
    monkeypatch.chdir(project.directory)
    counter = "class Counter:\n    def __init__(self, steps): self.steps = steps * {}"
    plugin = project.load("plug:Plugin", {"plug.py": PLUGIN, "counting.py": counter.format(1), "steps.txt": "1"})()
    project.write({"counting.py": counter.format(factor)})
    code = code_of(sys.modules["counting"].Counter)
    source = gather([(plugin, code)], {"count_steps": "steps.txt"})
    assert [*code.dependencies] == ["plug.py", "steps.txt"]
    assert bool(source.stale) == (factor != 1)

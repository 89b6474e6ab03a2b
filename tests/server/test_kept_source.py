"""Children that run a copy of the user's source, after the files have been replaced."""

import asyncio
import decimal
import importlib
import os
import pathlib
import signal
import subprocess
import sys
import zipfile

import pytest
from twisted.internet.defer import CancelledError

from tests.support.processes import free_ports, is_gone, wait_until
from tests.support.projects import BROKEN, Project, bank, entry_of, in_asyncio, order_for, outcome, replay_all, replayed
from txraft.errors import ChildFailed
from txraft.node.snapshots.compaction import Compaction
from txraft.user_code.fingerprint import code_of
from txraft.user_code.launching import interpreter

pytestmark = pytest.mark.process

IN_CHILD = "(__import__('sys').argv == ['-c'] and 'pytest' not in __import__('sys').modules)"
"""A worker of pytest-xdist has these arguments, too."""


SHOP = {
    "shop/__init__.py": "from shop import setup",
    "shop/setup.py": "from shop.deep.er import rates\nrates.RATE = 3\nprint('x' * 200_000)",
    "shop/deep/er/rates.py": "RATE = 1",
    "fees.py": "FEE = 7",
    "shop/bank.py": bank(
        """
        import fees, sys, zoneinfo
        try:
            import discounts
            amount = 0
        except ImportError:
            print('y' * 100_000, file=sys.stderr)
        self.total += amount * rates.RATE + fees.FEE + int(Decimal(1000) / 3 * 1000)
        """,
        "from decimal import Decimal\nfrom .deep.er import rates",
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("directory", ["app", "site-packages"])
@in_asyncio
async def test_a_child_replays_with_the_files_of_the_start(tmp_path, monkeypatch, directory):
    project = Project(tmp_path, monkeypatch, directory)
    machine = project.load("shop.bank:Bank", SHOP)
    with decimal.localcontext(prec=4):
        async with project.serving(machine) as server:
            assert await server.call(machine.add, 1) == 333343, "the host's precision doesn't reach the command"
            snapshot = await outcome(server.node.snapshots.taker.take())
            await asyncio.gather(*(server.call(machine.add, amount) for amount in range(20)))
            project.write(dict.fromkeys([*SHOP, "discounts.py", "shop/deep/__init__.py"], BROKEN))
            await replay_all(server, machine, snapshot)
    project.forget()
    assert len(project.kept()) == 1


@pytest.mark.full
@in_asyncio
async def test_a_copy_has_the_old_classes_and_replays_their_migration(project, monkeypatch):
    # The server would soon drop the log of the migration, which the child needs.
    monkeypatch.setattr(Compaction, "keep_nothing_before", lambda *_: None)
    old = project.load("bank:Bank", {"bank.py": bank()})
    method = """
    @migration
    def from_1(self, old: bank_v1.Bank) -> None:
        import factor
        self.total = old.total * factor.CENTS
"""
    files = {
        "bank_v1.py": bank(),
        "factor.py": "CENTS = 100",
        "bank.py": bank(top="import bank_v1", version=2) + method,
    }
    async with project.serving(old) as server:
        await server.call(old.add, 5)
    for path in (project.data_dir / "kept-source").iterdir():
        path.unlink()
    new = project.load("bank:Bank", files)
    async with project.serving(new, snapshot_keep=4) as server:
        assert server.node.kept_code.has(entry_of(code_of(old).fingerprint))
        while await server.call(new.read) != 500:
            await asyncio.sleep(0.01)
        await server.call(new.add, 1)
        await outcome(server.node.take_snapshot())
        project.write(dict.fromkeys(files))
        await replay_all(server, new, server.node._store.snapshots.kept()[-1])


@pytest.mark.full
@in_asyncio
async def test_a_child_replays_a_database(project):
    source = bank("self.db.execute('INSERT INTO t VALUES (?)', ('x' * amount,))", "from txraft.parts import Database")
    machine = project.load("bank:Bank", {"bank.py": source + "    db: Database = Database('CREATE TABLE t (a TEXT)')"})
    async with project.serving(machine) as server:
        await server.call(machine.add, 900_000)
        snapshot = await outcome(server.node.snapshots.taker.take())
        await server.call(machine.add, 900_000)
        project.write({"bank.py": BROKEN})
        await replay_all(server, machine, snapshot)


PLUGIN = """
from zope.interface import implementer
from txraft.interfaces import IComparedMachine, IStateMachine, IStateMachinePlugin
from counting import Counter

@implementer(IStateMachinePlugin)
class Plugin:
    name, description = "count", "Counts."
    def build(self, options):
        return Counter(int(options["count_step"]))
    def service(self, node, machine, options):
        return None
"""
COUNTER = """
from zope.interface import implementer
from txraft.interfaces import IComparedMachine, IStateMachine

@implementer(IStateMachine, IComparedMachine)
class Counter:
    digest_method = "1"
    def __init__(self, step):
        self.step, self.total = step, 0
    def apply(self, first_index, commands, time_ms):
        self.total += self.step * len(commands)
        return [b""] * len(commands)
    def query(self, request):
        return b""
    def snapshot(self):
        return [b"%d" % self.total]
    def restore(self, chunks):
        self.total = int(b"".join(chunks))
    def digest(self, progress):
        return {"total": b"%d" % self.total}
"""


@pytest.mark.full
@in_asyncio
async def test_a_plugin_gets_the_options_of_its_start(project):
    files = {"plug.py": PLUGIN, "counting.py": COUNTER}
    async with project.serving(project.load("plug:Plugin", files)(), count_step=7) as server:
        node = server.node
        while not node.raft.applied_index or node.why_not_serving():
            await asyncio.sleep(0.01)
        for _ in range(3):
            await outcome(node.propose(b"x" * 200_000))
        project.write(dict.fromkeys(files, BROKEN))
        assert await replayed(node, *order_for(node, code_of(type(node.machine)).fingerprint)) == [b"21"]


@in_asyncio
async def test_a_plugin_that_opts_out_keeps_nothing(project):
    files = {"plug.py": f"{PLUGIN}\nPlugin.protected = False", "counting.py": COUNTER}
    async with project.serving(project.load("plug:Plugin", files)(), count_step=7) as server:
        assert not server.node.deployments.is_enabled
    assert not (project.data_dir / "kept-source").exists()


@pytest.mark.full
@pytest.mark.parametrize(
    ("body", "sentence"),
    [
        pytest.param(
            "importlib.import_module('RULES'.lower())", "it imports rules, which isn't in the archive", id="module"
        ),
        ("importlib.import_module('GONE'.lower())", "it imports gone, which isn't in the archive"),
        pytest.param(
            "open(os.path.dirname(__file__) + '/rates.csv').close()", "opens the data file rates.csv", id="data_file"
        ),
        ("pkgutil.get_data('bank', 'rates.csv')", "it opens the data file rates.csv"),
        (f"while {IN_CHILD}: pass", r"at entry \d+, add\(1\): .*no progress for 2 s .* snapshot_child_timeout"),
        (f"{IN_CHILD} and os.kill(os.getpid(), 9)", r"at entry \d+, add\(1\): .*ended by signal 9"),
        (f"{IN_CHILD} and os._exit(3)", r"at entry \d+, add\(1\): .*ended with exit status 3"),
    ],
)
@in_asyncio
async def test_a_child_that_cannot_repeat_a_command_says_why(project, body, sentence):
    source = bank(f"try:\n    {body}\nexcept Exception:\n    self.total = -1", "import importlib, os, pkgutil")
    machine = project.load("bank:Bank", {"bank.py": source, "rules.py": "", "gone.py": "", "rates.csv": ""})
    async with project.serving(machine, snapshot_child_timeout=2000) as server:
        assert await server.call(machine.add, 1) == 0
        project.write({"gone.py": None, "rules.py": "CHANGED = True", "rates.csv": "changed"})
        with pytest.raises(ChildFailed, match=sentence):
            await replay_all(server, machine)
        assert not server.node._store.snapshots.kept()
    assert len(project.kept()) == 1


@pytest.mark.full
@in_asyncio
async def test_an_older_copy_is_tried_if_the_newest_fails(project):
    # A docstring doesn't count, so both copies have the active code, and neither is deleted.
    check = f"assert not ({IN_CHILD} and __doc__), 'no settings'"
    files = {"shop/__init__.py": check, "shop/bank.py": bank()}
    async with project.serving(project.load("shop.bank:Bank", files)):
        pass
    machine = project.load("shop.bank:Bank", {"shop/__init__.py": f"'Fails.'\n{check}"})
    async with project.serving(machine) as server:
        first, _ = project.kept()
        await outcome(server.node.kept_code.probe(entry_of(code_of(machine).fingerprint)))
        (project.data_dir / "kept-source" / first).unlink()
        with pytest.raises(ChildFailed, match=r"AssertionError at \S+/shop/__init__.py:2 while it was imported$"):
            await outcome(server.node.kept_code.probe(entry_of(code_of(machine).fingerprint)))


@pytest.mark.full
@in_asyncio
async def test_nothing_of_a_copy_runs_if_its_fingerprint_differs(project, tmp_path):
    machine = project.load("bank:Bank", {"bank.py": bank()})
    async with project.serving(machine) as server:
        path = project.data_dir / "kept-source" / project.kept()[0]
        with zipfile.ZipFile(path) as archive:
            manifest = archive.read("txraft.json")
        with zipfile.ZipFile(path, "w") as archive:
            archive.writestr("txraft.json", manifest)
            archive.writestr("bank.py", bank(top=f"open({str(tmp_path / 'ran')!r}, 'w')"))
        with pytest.raises(ChildFailed, match="its files have been changed"):
            await outcome(server.node.kept_code.probe(entry_of(code_of(machine).fingerprint)))
    assert not (tmp_path / "ran").exists()


def hanging(pid_file):
    """Return a machine whose import in a child notes the pid, and then holds the interpreter for ever."""
    note = f"io.FileIO('{pid_file}.new', 'w').write(b'%d' % os.getpid()); posix.rename('{pid_file}.new', '{pid_file}')"
    is_copy = f"{IN_CHILD} and 'txraft.deploy.source_archive.child' in sys.modules"
    return bank(top=f"import io, os, posix, re, sys\nif {is_copy}: {note}; re.match('(a*)*b', 'a' * 99)")


@pytest.mark.full
@in_asyncio
async def test_cancelling_kills_the_child(project, tmp_path):
    machine = project.load("bank:Bank", {"bank.py": hanging(tmp_path / "pid")})
    async with project.serving(machine) as server:
        probing = server.node.kept_code.probe(entry_of(code_of(machine).fingerprint))
        while not (tmp_path / "pid").exists():
            assert not probing.called
            await asyncio.sleep(0.01)
        probing.cancel()
        with pytest.raises(CancelledError):
            await outcome(probing)
    assert is_gone(int((tmp_path / "pid").read_text()))
    assert len(project.kept()) == 1


SCRIPT = """
import asyncio, txraft
from txraft.sessions.active_code import Activate
async def main():
    async with txraft.serve(Bank, data_dir="data", rpc_port={}, client_port={}, http_server_port=None) as server:
        probing = server.node.kept_code.probe(Activate(server.node.machine.code.fingerprint, dict(), 1))
        await probing.addErrback(lambda failure: print(failure.value)).asFuture(asyncio.get_running_loop())
asyncio.run(main())
"""


@pytest.mark.full
def test_a_child_dies_with_its_server(project, tmp_path):
    script = "from bank import Bank" + SCRIPT.format(*free_ports(2))
    project.write({"bank.py": hanging(tmp_path / "pid"), "main.py": script})
    with subprocess.Popen([sys.executable, "main.py"], cwd=project.directory) as server:
        try:
            wait_until((tmp_path / "pid").exists, "the child has started")
        finally:
            server.kill()
    pid = int((tmp_path / "pid").read_text())
    try:
        wait_until(lambda: is_gone(pid), "the child has ended")
    finally:
        is_gone(pid) or os.kill(pid, signal.SIGKILL)


@pytest.mark.full
def test_a_class_in_the_script_cannot_run_in_a_child(project):
    project.write({"main.py": bank() + SCRIPT.format(*free_ports(2))})
    done = subprocess.run([sys.executable, "main.py"], cwd=project.directory, capture_output=True, timeout=60)
    assert b"Bank is defined in the program's script (__main__)" in done.stdout, done.stderr


def test_the_interpreter_is_python_also_under_uwsgi(monkeypatch):
    monkeypatch.setattr(sys, "executable", "/bin/sh")
    assert pathlib.Path(interpreter()).parent.parent == pathlib.Path(sys.exec_prefix)


@pytest.mark.full
@in_asyncio
async def test_a_child_makes_a_class_with_type_arguments(project):
    top = "import typing\nT = typing.TypeVar('T')"
    source = bank(top=top).replace("(Machine)", "(Machine, typing.Generic[T])") + "    items: list[T]"
    generic = project.load(
        "bank:Bank", {"bank.py": source, "colours.py": "import enum\nclass Colour(enum.Enum): A = 1"}
    )
    machine = generic[importlib.import_module("colours").Colour | None]
    async with project.serving(machine) as server:
        await server.call(generic.add, 1)
        project.write({"bank.py": BROKEN, "colours.py": BROKEN})
        await replay_all(server, machine)

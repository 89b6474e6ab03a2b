"""An embedded server in a program with decimal contexts, `multiprocessing`, reloaders and freezegun."""

import contextlib
import sys

import psutil
import pytest

from tests.support.embedded import AT_EXIT, FLASK, configure, prepare
from tests.support.processes import DEADLINE_S, free_ports, run, started, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]


@pytest.fixture
def home(tmp_path):
    home = configure(tmp_path)[0].parent
    prepare(home)
    (home / "web.py").write_text(AT_IMPORT)
    return home


def has_snapshot(home):
    return any(home.glob("raft-data/snapshots/*.snapshot"))


TILL = """
import decimal, txraft

decimal.getcontext().rounding = decimal.ROUND_HALF_UP

class Till(txraft.Machine):
    @txraft.command
    def cents(self, amount: decimal.Decimal) -> str:
        usual = round(amount, 2)
        with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
            return f"{usual} {round(amount, 2)}"
"""

ROUNDING = """
from till import Till, decimal, txraft

for context in decimal.getcontext(), decimal.Context(flags=[decimal.Inexact]):
    with decimal.localcontext(context), txraft.serve("raft.conf", Till) as server:
        print(server.part(Till).cents(decimal.Decimal("0.125")))
"""


def test_commands_have_the_decimal_context_of_their_module_and_not_the_hosts(home):
    (home / "till.py").write_text(TILL)
    ended = run([sys.executable, "-c", ROUNDING], home)
    assert ended.stdout == "0.13 0.13\n" * 2 and not ended.stderr, ended.stderr


AT_IMPORT = f"""
import txraft
from bank import Bank

server = txraft.serve("raft.conf", Bank)
{AT_EXIT}

def pay():
    print("balance", server.part(Bank).deposit("ann", 1), flush=True)
"""

IN_A_CHILD = """
import multiprocessing, signal, sys

def work():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    import web
    web.pay()
    signal.raise_signal(signal.SIGTERM)

if __name__ == "__main__":
    multiprocessing.get_context(sys.argv[1]).Process(target=work).start()
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_the_manuals_recipe_stops_the_server_in_a_child_of_multiprocessing(home, method):
    (home / "main.py").write_text(IN_A_CHILD)
    ended = run([sys.executable, "main.py", method], home)
    assert (ended.stdout, ended.stderr, has_snapshot(home)) == ("balance 1\n", "", True)


WITH_CHILDREN = """
import os, pathlib, signal, time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

def work():
    import web
    web.pay()
    # Only these private attributes tell when this process has decided.
    service, standby = web.server._service, web.server._standby
    pathlib.Path("working").touch()
    while not (standby.done() if standby else service._server is None and service._stopped.called):
        time.sleep(0.02)
    pathlib.Path("decided").touch()
    signal.pause()

if __name__ == "__main__":
    {}
    signal.pause()
"""


@contextlib.contextmanager
def orphans_of(line, home, imports="", script=WITH_CHILDREN):
    """Run a line that calls `work` in a child. Then end the parent, and wait until that child has reacted."""
    (home / "main.py").write_text(imports + script.format(line))
    with started([sys.executable, "main.py"], home) as program, contextlib.ExitStack() as stack:
        try:
            wait_until((home / "working").exists, "the child's first call")
        finally:
            for child in psutil.Process(program.pid).children(recursive=True):
                stack.enter_context(contextlib.suppress(psutil.NoSuchProcess))
                stack.callback(child.kill)
        program.terminate()
        program.wait(DEADLINE_S)
        wait_until((home / "decided").exists, "the orphan's reaction")
        yield


POOLS = {
    "spawn": "import web; (pool := ProcessPoolExecutor(1, get_context('spawn'))).submit(work)",
    # Without a preload, the worker imports the program itself, on any Python.
    "forkserver": "import web; (way := get_context('forkserver')).set_forkserver_preload([]); "
    "(pool := way.Pool(1)).apply_async(work)",
    "the worker serves": "(pool := ProcessPoolExecutor(1, get_context('fork'))).submit(work); os.fork()",
}


@pytest.mark.parametrize("imports", ["import web", ""])
@pytest.mark.parametrize("name", ["spawn", "forkserver"])
def test_a_program_restarts_beside_the_orphan_of_its_pool(home, name, imports):
    with orphans_of(POOLS[name], home, imports):
        assert not psutil.pid_exists(int((home / "raft-data" / "lock").read_text())), "the orphan has run the server"
        again = run([sys.executable, "-c", "import web; web.pay()"], home)
    assert again.stdout == "balance 2\n", again.stderr


WITH_A_FORK_SERVER = """
import multiprocessing, os, pathlib, signal, threading, time
from concurrent.futures import ProcessPoolExecutor

def report():
    from txraft.server.embedded import processes
    is_orphan, polls = processes.is_orphan, []
    processes.is_orphan = lambda: polls.append(os.getppid()) or is_orphan()
    service, standby = web.server._service, web.server._standby
    while not (standby.done() if standby else service._server is None and service._stopped.called):
        if sum(each != parent for each in polls) > 3:
            break
        time.sleep(0.02)
    pathlib.Path("decided").touch()

if __name__ == "__mp_main__":
    import web
    web.pay()
    parent = os.getppid()
    threading.Thread(target=report, daemon=True).start()
else:
    # Older Pythons mean to import the program in the fork server, too, but look for its path under this key.
    from multiprocessing import spawn
    usual = spawn.get_preparation_data
    spawn.get_preparation_data = lambda name: usual(name) | dict(main_path=__file__)
    {}
    (pool := ProcessPoolExecutor(1, multiprocessing.get_context("forkserver"))).submit(int).result()
    pathlib.Path("working").touch()
    signal.pause()
"""


@pytest.mark.parametrize("line", ["import web", ""], ids=["it joins", "it starts first"])
def test_a_program_restarts_beside_a_fork_server_that_has_imported_it(home, line):
    with orphans_of(line, home, script=WITH_A_FORK_SERVER):
        assert not (line and psutil.pid_exists(int((home / "raft-data" / "lock").read_text()))), "it has taken over"
        again = run([sys.executable, "-c", "import web; web.pay()"], home)
    assert again.stdout == "balance 2\n", again.stderr


def test_an_orphan_of_a_pool_stops_its_own_server(home):
    with orphans_of(POOLS["the worker serves"], home):
        again = run([sys.executable, "-c", "import web; web.pay()"], home)
    assert again.stdout == "balance 2\n", again.stderr


def test_an_orphan_that_belongs_to_no_pool_takes_over(home):
    with orphans_of("import web; get_context('spawn').Process(target=work).start()", home):
        assert psutil.pid_exists(int((home / "raft-data" / "lock").read_text()))


def test_the_error_under_a_reloader_names_the_owner_and_the_remedy(home):
    (home / "web.py").write_text(FLASK + AT_EXIT)
    with started([sys.executable, *f"-m flask -A web run --debug -p {free_ports(1)[0]}".split()], home) as program:
        try:
            wait_until(lambda: "Debugger is active" in (home / "output").read_text(), "the reloader's child")
        finally:
            for child in psutil.Process(program.pid).children():
                child.kill()
    output = (home / "output").read_text()
    assert f"Address already in use. Process {program.pid} has already started this server" in output
    assert "flask run --no-reload" in output


DIARY = """
from __future__ import annotations
from dataclasses import dataclass
from datetime import date, datetime
from txraft import Machine, command
from txraft.parts import Jobs, Locks, Schedule

@dataclass
class Note:
    day: date
    at: datetime | None

class Diary(Machine):
    notes: list[Note]
    locks: Locks
    schedule: Schedule
    mails: Jobs[datetime]

    @command
    def add(self, note: Note) -> tuple[int, datetime]:
        self.notes.append(note)
        return len(self.notes), datetime.fromisoformat(str(self.now))
"""

FROZEN = """
import asyncio, txraft
from datetime import date, datetime
from freezegun import freeze_time
from diary import Diary, Note

def note():
    return Note(date.today(), datetime.now())

def blocking():
    with txraft.serve("raft.conf", Diary) as server, freeze_time("2101-01-01"):
        diary = server.part(Diary)
        with diary.locks.hold("pen"):
            diary.mails.put(datetime.now())
            diary.schedule.add("tidy", cron="0 3 * * *")
            assert diary.schedule.overview()
            print(*diary.add(note()))

async def awaiting():
    async with txraft.serve("raft.conf", Diary) as server:
        with freeze_time("2101-01-01"):
            print(*await server.call(Diary.add, note()))
    assert "time" not in vars(asyncio.get_running_loop())

def both():
    blocking()
    asyncio.run(awaiting())

frozen = freeze_time("2100-01-01")(both)
"""


@pytest.mark.cold
@pytest.mark.parametrize("order", ["frozen(); both()", "both(); frozen()"])
def test_a_server_works_inside_and_around_frozen_time(home, order):
    (home / "diary.py").write_text(DIARY)
    ended = run([sys.executable, "-c", FROZEN + order], home)
    assert ended.stdout.splitlines() == [f"{count} 2101-01-01 00:00:00+00:00" for count in (1, 2, 3, 4)], ended.stderr
    assert (ended.stderr, has_snapshot(home)) == ("", True)


RENEWING = """
import txraft
from datetime import timedelta
from freezegun import freeze_time
from txraft.errors import LockTimeout
from txraft.parts import Coordinator

with freeze_time("2020-01-01"), txraft.serve("raft.conf", Coordinator) as server:
    locks = server.part(Coordinator.locks)
    with locks.hold("pen", lease=timedelta(seconds=4)):
        try:
            with locks.hold("pen", owner="bob", timeout=timedelta(seconds=5)):
                print("expired")
        except LockTimeout:
            print("renewed")
"""


@pytest.mark.cold
def test_leases_and_timeouts_count_real_seconds_in_frozen_time(home):
    ended = run([sys.executable, "-c", RENEWING], home)
    assert ended.stdout == "renewed\n", ended.stderr

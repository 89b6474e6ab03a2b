"""`raftctl dev --reload` follows a developer's saves, and keeps the data."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import sys
import types

import pytest

from tests.support.deployed import LIMITED, OLD, Load, balance, deposit_5020
from tests.support.developer import Developer
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, run

pytestmark = [pytest.mark.process, pytest.mark.full]

TALLY = """\
from txraft import Machine, command, migration
# imports

class Tally(Machine):
    total: int = 0
    # more

    @command
    def add(self) -> int:
        self.total += 1
        return self.total
"""
TAKEN, REFUSED = "raftctl: reloaded in", "the old code is still serving"


def tally(step=1, imports="", more=""):
    return TALLY.replace("+= 1", f"+= {step}").replace("# imports", imports).replace("# more", more)


RENAMED = TALLY.replace("total", "count")


def running(tmp_path, stack, source, nodes=1, stdin=None):
    dev = Developer(tmp_path, stack, nodes=nodes)
    dev.save("tally.py", source)
    dev.start("--reload", stdin=stdin)
    assert dev.call("add") == 1
    return dev


def test_good_saves_are_taken_and_bad_ones_leave_the_server_alone(tmp_path, stack):
    dev = running(tmp_path, stack, tally())
    dev.save("tally.py", tally(5))
    dev.sees(TAKEN)
    assert dev.call("add") == 6
    for source, words in [
        (tally("("), ['tally.py", line 10', "SyntaxError"]),
        (RENAMED, ["Tally.total: 6", "in a terminal"]),
    ]:
        dev.save("tally.py", source)
        shown = dev.sees(REFUSED)
        assert all(word in shown for word in words), shown
    os.kill(dev.pid, 0)
    assert dev.call("add") == 11
    dev.save("tally.py", tally())
    dev.sees(TAKEN)
    assert dev.call("add") == 12
    assert dev.stop() == 0 and "may have changed" not in dev.output


def test_an_edit_needs_no_version_and_drops_data_only_after_a_yes(tmp_path, stack):
    dev = running(tmp_path, stack, tally(more="version = 3; limit: int = 5"), stdin="pty")
    dev.types("y\n")
    dev.save("tally.py", tally(5, more="names: list[str]"))
    assert "in production, this edit needs" in dev.sees(TAKEN)
    for total, answer, shown in [(6, "", REFUSED), (11, "y", TAKEN)]:
        dev.save("tally.py", RENAMED)
        assert f"Tally.total: {total - 5}" in dev.sees("[y/N]")
        assert dev.call("add") == total
        dev.types(f"{answer}\n")
        dev.sees(shown)
    assert dev.call("add") == 1
    read = "import tally, txraft; print(txraft.load_backup(tally.Tally, '../before-edit-1.backup').total)"
    assert run([sys.executable, "-c", read], tmp_path / "raft-dev/before-edit-1.code").stdout == "11\n"
    assert run(["sh", "-c", "git init -q && git status --short raft-dev && echo end"], tmp_path).stdout == "end\n"
    assert dev.stop() == 0


def test_a_renumbered_enum_is_taken_with_a_note(tmp_path, stack):
    source = tally(imports="import enum\nStatus = enum.Enum('Status', 'OPEN PAID')", more="notes: dict")
    dev = running(tmp_path, stack, source)
    dev.save("tally.py", source.replace("OPEN", "DRAFT OPEN"))
    assert "in production, this edit needs the old values" in dev.sees(TAKEN)
    dev.save("tally.py", source.replace("OPEN", "DRAFT OPEN").replace("+= 1", "+= 5"))
    assert "in production" not in dev.sees(TAKEN)
    assert dev.call("add") == 6


def test_a_secret_stays_private_in_the_old_code_beside_a_backup(tmp_path, stack):
    for name, mode in ("key", 0o600), ("menu", 0o644):
        (tmp_path / name).write_text(f"text of {name}")
        (tmp_path / name).chmod(mode)
    reads = "import pathlib; TEXTS = [pathlib.Path(__file__).with_name(it).read_text() for it in ('key', 'menu')]"
    dev = running(tmp_path, stack, tally(imports=reads), stdin="pty")
    dev.save("tally.py", RENAMED)
    dev.sees("[y/N]")
    dev.types("y\n")
    dev.sees(TAKEN)
    old = tmp_path / "raft-dev/before-edit-1.code"
    assert run([*RAFTCTL, "copy-code", "tally:Tally"], old).returncode == 0
    copied = "".join(path.read_text() for path in old.rglob("*.py"))
    assert "text of menu" in copied and "text of key" not in copied


def test_an_edit_after_a_crash_keeps_what_the_old_code_has_answered(tmp_path, stack):
    dev = Developer(tmp_path, stack)
    dev.save("tally.py", tally())
    dev.start()
    assert dev.call("add") == 1
    os.kill(dev.pid, signal.SIGKILL)
    dev.process.wait(DEADLINE_S)
    dev.save("tally.py", tally(5).replace("add", "plus"))
    dev.start("--reload")
    assert dev.call("plus") == 6


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_old_code_serves_while_an_edit_from_before_the_start_awaits_its_answer(tmp_path, stack, nodes):
    dev = Developer(tmp_path, stack, nodes=nodes)
    noting = "notes: list[str]\n    @command\n    def note(self) -> None: self.notes.append('x')"
    dev.save("tally.py", tally(more=noting))
    dev.start()
    assert (dev.call("add"), dev.stop()) == (1, 0)
    dev.save("tally.py", RENAMED)
    dev.start("--reload", stdin="pty")
    assert "notes: 1" not in dev.sees("[y/N]")
    assert (dev.call("add"), dev.call("note")) == (2, None)
    dev.types("y\n")
    assert "Tally.notes: 1 item" in dev.sees("[y/N]")
    assert dev.call("add") == 3
    dev.save("tally.py", tally(5, more="notes: set[str]"))
    dev.sees(TAKEN)
    assert dev.call("add") == 8


def test_the_copy_of_an_earlier_run_does_not_replace_a_missing_archive(tmp_path, stack):
    dev = running(tmp_path, stack, tally())
    assert dev.stop() == 0
    dev.save("tally.py", tally(50))
    dev.start()
    assert (dev.call("add"), dev.stop()) == (51, 0)
    shutil.rmtree(tmp_path / "raft-dev/n1/raft-data/kept-source")
    dev.save("tally.py", RENAMED)
    with pytest.raises(AssertionError, match="'The cluster is ready' is missing"):
        dev.start("--reload")
    assert dev.process.returncode == 1 and "Tally.total: 51" in dev.output


def test_a_plugin_that_speaks_first_answers_and_outlasts_an_edit_that_cannot_restore(tmp_path, stack):
    def ticket():
        with socket.create_connection(("127.0.0.1", dev.port), DEADLINE_S) as connection:
            return int(connection.recv(100))

    dev, name = Developer(tmp_path, stack, "tickets"), "twisted/plugins/tickets_plugin.py"
    dev.save(name, source := (ROOT / "examples/tickets" / name).read_text())
    dev.start("--reload")
    assert ticket() == 1
    dev.save(name, source.replace("(chunks))", "(chunks)) // 0"))
    assert "ZeroDivisionError" in dev.sees(REFUSED)
    assert ticket() == 2


def test_the_terminal_shows_a_clients_text_the_log_and_the_source_that_runs(tmp_path, stack):
    method = "@command\n    def say(self, text: str) -> None: print(text, file=out); logging.info('said'); {}['bug']"
    source = tally(imports="import logging, sys; out = sys.stdout; logging.info('importing')", more=method)
    dev = running(tmp_path, stack, source)
    dev.save("tally.py", "(")
    dev.sees(REFUSED)
    dev.call("say", text=(text := '\0txraft ["pause"]'))
    shown = dev.sees("KeyError: 'bug'")
    assert text in shown and " said\n" in shown and "{}['bug']" in shown


def test_an_import_that_exits_or_hangs_is_shown_and_the_next_save_is_taken(tmp_path, stack):
    dev = running(tmp_path, stack, tally())
    for source, text in [
        (tally(imports="raise SystemExit(0)"), "line 2"),
        (tally(imports="import os; os._exit(7)"), "status 7"),
        (tally("int(time.time())", "import time"), "self.now"),
        ("", "Tally"),
    ]:
        dev.save("tally.py", source)
        assert text in dev.sees(REFUSED)
    hanging = tally(imports="import signal; signal.signal(15, signal.SIG_IGN); print('hanging'); signal.pause()")
    dev.save("tally.py", hanging)
    dev.sees("signal.pause()")
    assert dev.call("add") == 2
    dev.save("tally.py", tally(5))
    dev.sees(TAKEN)
    assert dev.call("add") == 7
    dev.save("tally.py", hanging)
    dev.sees("hanging")
    assert dev.stop() == 0


def test_a_mistake_in_the_configuration_has_no_traceback(tmp_path, stack):
    dev = running(tmp_path, stack, tally())
    (tmp_path / "raft-dev/n1/raft.conf").unlink()
    dev.save("tally.py", tally(5))
    assert "can't serve:\nraft-dev/n1/raft.conf: " in dev.sees(REFUSED)


def test_a_package_is_followed_with_its_helpers_new_files_and_tables(tmp_path, stack):
    imports = "from importlib.resources import files\nfrom txraft.parts import Database\nfrom . import prices"
    database = "db: Database = Database((files('shop') / 'schema.sql').read_text())"
    dev = Developer(tmp_path, stack, "shop.tally:Tally")
    dev.save("shop/__init__.py", "")
    dev.save("shop/tally.py", tally("prices.step()", imports, database))
    dev.save("shop/prices.py", "def step(): return 1")
    dev.save("shop/schema.sql", "CREATE TABLE t (a, b)")
    dev.start("--reload")
    total = dev.call("add")
    for name, text, shown, step in [
        ("prices.py", "def step(): return 2", TAKEN, 2),
        ("prices.py", "from .rates import step", "No module named 'shop.rates'", 2),
        ("rates.py", "def step(:", "SyntaxError", 2),
        ("rates.py", "def step():\n    from . import late\n    return late.STEP", TAKEN, None),
        ("late.py", "STEP = 3", TAKEN, 3),
        ("late.py", "STEP = (", "SyntaxError", 3),
        ("late.py", "STEP = 4", TAKEN, 4),
        ("schema.sql", "CREATE TABLE t (a)", TAKEN, 4),
    ]:
        dev.save(f"shop/{name}", text)
        dev.sees(shown)
        assert step is None or dev.call("add") == (total := total + step)
    for sql, shown in [("INSERT INTO t VALUES (1)", "the column t.a: 1 value"), ("ALTER TABLE t RENAME a TO c", TAKEN)]:
        done = run([*RAFTCTL, "sql", "--write", sql, "--server", f"127.0.0.1:{dev.port + 200}"], tmp_path)
        assert done.returncode == 0, done.stderr
        dev.save("shop/schema.sql", "CREATE TABLE t (c)")
        dev.sees(shown)
    assert dev.stop() == 0


@pytest.mark.parametrize("nodes", [1, 3])
def test_code_that_fails_only_at_its_start_gives_way_to_the_old_code(tmp_path, stack, nodes):
    dev = running(tmp_path, stack, tally(), nodes, stdin="pty")
    failing = "import os\nfrom twisted.internet import reactor\nreactor.callWhenRunning(os._exit, 3)"
    for total, more in [(2, ""), (3, "unused: int = 5")]:
        dev.save("tally.py", tally(total, failing, more))
        assert "status 3" in dev.sees(REFUSED)
        assert dev.call("add") == total
    dev.save("tally.py", RENAMED.replace("# imports", failing))
    dev.sees("[y/N]")
    dev.types("y\n")
    assert "status 3" in dev.sees(REFUSED)
    dev.save("tally.py", tally(5))
    dev.sees(TAKEN)
    assert dev.call("add") == 8


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_failed_migration_is_no_reload(tmp_path, stack, nodes):
    dev = running(tmp_path, stack, tally(), nodes)
    dev.save("old.py", tally())
    method = "version = 2\n    @migration\n    def up(self, was: old.Tally) -> None: breakpoint(); self.total = 100 // "
    dev.save("tally.py", tally(5, "import old", method + "0"))
    shown = dev.sees(REFUSED)
    assert "ZeroDivisionError" in shown and TAKEN not in shown and shown.count("breakpoint is skipped") == 1
    assert dev.call("add") == 2
    dev.save("tally.py", tally(5, "import old", method + "was.total"))
    dev.sees(TAKEN)
    assert dev.call("add") == 55
    dev.save("tally.py", tally())
    assert "doesn't undo a migration" in dev.sees(TAKEN)
    assert dev.call("add") == 56


@pytest.mark.parametrize("nodes", [1, 3])
def test_writes_survive_a_crash_and_saves_during_a_reload_under_load(tmp_path, stack, nodes):
    dev = Developer(tmp_path, stack, "bank:Bank", nodes)
    servers = [types.SimpleNamespace(client_port=dev.port + number) for number in range(nodes)]
    dev.save("bank.py", OLD)
    dev.start("--reload")
    deposit_5020(*servers)
    load = Load(stack, servers, threads=2)
    load.goes_on()
    os.kill(dev.pid, signal.SIGKILL)
    dev.sees("to start it again")
    with socket.create_server(("127.0.0.1", dev.port + 100)):
        dev.save("bank.py", LIMITED)
        dev.sees("the ports of n1")
    dev.sees(TAKEN)
    load.goes_on()
    dev.save("bank.py", OLD + "\nfrom twisted.internet import reactor\nreactor.callWhenRunning(print, 'starting')")
    dev.sees("starting")
    dev.save("bank.py", LIMITED)
    dev.sees("reloading for bank.py")
    dev.sees(TAKEN)
    load.goes_on()
    for source in (LIMITED.replace("(Machine):\n", "(Machine):\n    unused: int\n"), LIMITED):
        dev.save("bank.py", source)
        assert "in production" in dev.sees(TAKEN)
        load.goes_on()
    load.end()
    assert balance(*servers) == 5020 and "may have changed" not in dev.output


def test_old_code_that_stops_at_an_entry_is_not_started_again(tmp_path, stack):
    dev = running(tmp_path, stack, tally("os._exit(9) if self.total else 1", "import os"))
    with pytest.raises(ConnectionError):
        dev.call("add")
    dev.sees("the servers have exited")
    dev.save("tally.py", tally(5))
    [setting] = re.findall(r"--set (accept_changed_code=\w+)", dev.sees("no server is running"))
    dev.stop()
    assert (tmp_path / "raft-dev/n1/server.log").read_text().count("listening on") == 2
    dev.start("--reload", "--set", setting)
    assert dev.call("add") == 11

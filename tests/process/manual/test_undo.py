"""Has both accidents of docs/undo.md on three servers, and types that page's commands."""

import contextlib
import re
import shlex

import pytest

from tests.support.deployed import deploy, stop
from tests.support.processes import RAFTCTL, ROOT, run

GOOD = """
from txraft import Machine, command
from txraft.parts import Database


class Office(Machine):
    db: Database = Database("CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, seat INTEGER)")

    @command
    def book(self, name: str, seat: int) -> None:
        self.db.execute("INSERT INTO orders (name, seat) VALUES (?, ?)", (name, seat))
"""
BAD = GOOD + '        self.db.execute("UPDATE orders SET name = ?", (name,))\n'
SETTINGS = "state_machine=bank:Office", "min_election_timeout=1000", "max_election_timeout=2000"


@pytest.mark.full
def test_the_deleted_orders_and_the_overwritten_names_come_back(tmp_path):
    def raftctl(*words):
        done = run([*RAFTCTL, *words], servers[0].directory)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def follow(block):
        search, backup, *others = map(shlex.split, re.findall(r"^\$ raftctl (.*)", block, re.M))
        shown, found = (re.findall(r"^ *(\d+) ", text, re.M) for text in (block, raftctl(*search)))
        assert ", verified." in raftctl(*backup[:-1], found[shown.index(backup[-1]) - len(shown)])
        for words in others:
            raftctl(*words)

    def release(source):
        stop(*servers)
        for server in servers:
            server.start(source)
        for server in servers:
            server.wait_until_ready()

    def names():
        return re.findall("ann|bob|cid|dan", raftctl("sql", "SELECT name FROM orders ORDER BY id"))

    deleted, overwritten = re.findall(r"```console\n(.*?)```", (ROOT / "docs" / "undo.md").read_text(), re.S)
    with contextlib.ExitStack() as stack:
        servers = deploy(tmp_path, stack, source=GOOD, settings=SETTINGS)
        raftctl("call", "book", "ann", "1")
        raftctl("sql", "--write", "CREATE UNIQUE INDEX seats ON orders (seat)")
        raftctl("sql", "--write", "DELETE FROM orders")
        raftctl("call", "book", "bob", "2")
        follow(deleted)
        release(BAD)
        raftctl("call", "book", "cid", "3")
        release(GOOD)
        assert names() == ["cid"] * 3
        follow(overwritten)
        assert names() == ["ann", "bob", "cid"]

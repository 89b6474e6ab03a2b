"""The manual's scripts change the schema of real servers, which then go through deployments, a crash and a restore."""

import contextlib
import re
import shutil

import pytest

from tests.support.deployed import Load, balance, deploy, deposit_5020, stop
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, run, wait_until

pytestmark = pytest.mark.process

RECEIPTS, REPLACE = re.findall(r"```sql\n(.*?)```", (ROOT / "docs" / "database.md").read_text(), re.DOTALL)
OLD = '''
from txraft import Machine, command, query
from txraft.parts import Database


class Bank(Machine):
    db: Database = Database("""
        CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, amount INTEGER);
        CREATE INDEX by_customer ON orders (customer);
    """)

    @command
    def deposit(self, account: str, amount: int) -> int:
        self.db.execute("INSERT INTO orders (customer, amount) VALUES (?, 100 * ?)", (account, amount))
        return self.balance(account)

    @query
    def balance(self, account: str) -> int:
        return self.db.execute("SELECT sum(amount) / 100 FROM orders WHERE customer = ?", (account,))[0][0]
'''
NEW = OLD.replace(
    "TEXT, amount INTEGER);",
    "TEXT, amount INTEGER DEFAULT 10 CHECK (amount > 0), receipt TEXT);" + RECEIPTS.splitlines()[1],
).replace("(customer, amount) VALUES (?, 100 * ?)", "VALUES (NULL, ?, 100 * ?, hex(randomblob(16)))")
SLOW = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 60000)
    INSERT INTO orders (customer, amount) SELECT 'bob', 100 FROM n;
"""


def said(server, *words):
    done = server.raftctl(*words)
    assert done.returncode == 0, done.stderr
    return done.stdout


def roll(servers, source):
    for server in servers:
        stop(server)
        server.start(source)
        server.wait_until_ready()


def wipe(server):
    shutil.rmtree(next(server.directory.rglob("kept-source")).parent)


@pytest.mark.full
def test_a_script_is_followed_by_its_class_a_crash_a_new_member_a_rollback_and_a_restore(tmp_path):
    with contextlib.ExitStack() as stack:
        first, _, last = servers = deploy(tmp_path, stack, source=OLD)
        deposit_5020(*servers)
        said(first, "backup", "before")
        stop(last)
        last.start(NEW)
        assert last.process.wait(DEADLINE_S) and "raftctl sql --write --file" in last.output

        load = Load(stack, servers, threads=1)
        (first.directory / "a.sql").write_text(SLOW + REPLACE + RECEIPTS)
        assert "Changed the schema" in said(first, "sql", "--write", "--file", "a.sql", "--time-limit", "20")
        last.start()
        last.wait_until_ready()
        roll(servers[:2], NEW)
        load.end()

        for server in servers:
            server.kill()
        for server in servers:
            server.start()
        assert balance(*servers, account="bob") == 60000
        said(first, "remove", last.server_id)
        last.kill()
        wipe(last)
        last.start()
        wait_until(lambda: last.get("/readyz")[0], "the new member listens")
        said(first, "add", last.server_id)
        said(first, "backup", "after")

        roll(servers, OLD)
        wait_until(lambda: first.health().startswith("Healthy"), "the old release is healthy")
        assert "the class lacks `create unique index by_receipt" in first.raftctl("why").stdout

        stop(*servers)
        wipe(first)
        (first.directory / "bank.py").write_text(NEW)
        refused, done = (
            run([*RAFTCTL, "restore", name, "--config", "raft.conf"], first.directory) for name in ("before", "after")
        )
        assert "needs the release of that time" in refused.stderr and done.returncode == 0, done.stderr
        first.start()
        assert balance(first) == 5020

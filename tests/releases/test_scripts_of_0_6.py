"""The SQL scripts in the logs of earlier releases replay as they ran."""

import json
import sys

import pytest

from tests.support.processes import ROOT, run
from tests.support.releases import PREVIOUS, check_out

pytestmark = [pytest.mark.process, pytest.mark.full]

PROGRAM = """
import json, pathlib, sys
from txraft import Machine, migration, query
from txraft.parts import Database
from txraft.parts.database import operators
from txraft.typed.state_machine import TypedStateMachine

Database._txraft_revision = 4  # That of releases 0.6 and 0.7, so that the log's last upgrade is the same.

SCHEMA = '''
    CREATE TABLE people (id INTEGER PRIMARY KEY, name);
    CREATE TABLE orders (who REFERENCES people ON DELETE CASCADE);
    CREATE TRIGGER harm AFTER UPDATE ON people BEGIN DELETE FROM orders; END;
'''

class First(Machine):
    db: Database = Database(SCHEMA)

    @query
    def contents(self) -> str:
        sql = "SELECT name FROM people JOIN orders ON who = id UNION SELECT name FROM sqlite_schema"
        return str(self.db.execute(sql))

class Second(First):
    version = 2
    db: Database = Database(SCHEMA + "CREATE TABLE more (a)")

class Third(Second):
    version = 3

    @migration
    def convert(self, old: Second) -> None:
        self.db.execute("DROP INDEX i")
        self.db.execute("REPLACE INTO people VALUES (1, 'joe')")

def written():
    yield TypedStateMachine(First).upgrade
    for step in sys.argv[1:]:
        if step == "upgrade":
            yield replica.upgrade
            yield replica.switching.begin()
            attempt = replica.switching.attempt()
            attempt.run()
            yield replica.switching.end(len(entries), attempt.digest)
        else:
            yield operators.tried(replica, operators.script_of(replica, step), 60, True).script.as_entry()

replica, log, entries = TypedStateMachine(Third), pathlib.Path("log"), []
for entry in written() if sys.argv[1:] else map(bytes.fromhex, log.read_text().split()):
    entries.append(entry.hex())
    [outcome] = replica.apply(len(entries), [entry], 1000)
    replica.restore(replica.snapshot())
    print(json.dumps([outcome.decode(), replica.machine.contents(), repr(replica.digest(lambda count: None))]))
log.write_text(" ".join(entries))
"""
BOB = "INSERT INTO people VALUES (1, 'bob'); INSERT INTO orders VALUES (1)"
EVE = "PRAGMA foreign_keys={}; DELETE FROM people; INSERT INTO people VALUES (1, 'eve'); CREATE INDEX i ON orders (who)"


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return check_out("0.6", tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def release_0_7(tmp_path_factory):
    return check_out("0.7", tmp_path_factory.mktemp("release"))


def applied(directory, release, *steps):
    """Write a log with these steps, or else replay it. Return the outcome, contents and digests after each entry."""
    (directory / "program.py").write_text(PROGRAM)
    done = run(["env", f"PYTHONPATH={release}", sys.executable, "program.py", *steps], directory)
    assert done.returncode == 0, done.stderr
    return [*map(json.loads, done.stdout.splitlines())]


def test_scripts_a_version_and_a_migration_of_0_6_replay_as_they_ran(tmp_path, old):
    steps = applied(tmp_path, old, BOB, EVE.format("ON"), "DROP TRIGGER harm", "upgrade")
    assert "eve" in steps[2][1] and "harm" in steps[4][1] and "joe" in steps[-1][1]
    assert applied(tmp_path, ROOT) == steps


def test_scripts_of_0_6_skip_cascades_as_they_did(tmp_path, old):
    scripts = (
        BOB,
        "CREATE INDEX i ON orders (who); REPLACE INTO people VALUES (1, 'eve')",
        "BEGIN; PRAGMA foreign_keys=OFF; DROP INDEX i; DELETE FROM people; INSERT INTO people VALUES (1, 'joe'); END",
    )
    steps = applied(tmp_path, old, *scripts)
    assert "eve" in steps[2][1] and "joe" in steps[3][1]
    assert applied(tmp_path, ROOT) == applied(tmp_path, ROOT, *scripts) == steps


def test_scripts_of_0_7_that_set_foreign_keys_replay_as_they_ran(tmp_path, release_0_7):
    steps = applied(tmp_path, release_0_7, BOB, EVE.format("OFF"), "DROP INDEX i", EVE.format("ON"))
    assert "eve" in steps[2][1] and "eve" not in steps[-1][1]
    assert applied(tmp_path, ROOT) == steps


def test_the_previous_release_and_this_one_apply_each_others_rebuild_of_a_table_alike(tmp_path, tmp_path_factory):
    previous = check_out(PREVIOUS, tmp_path_factory.mktemp("release"))
    rebuild = """
        PRAGMA foreign_keys=ON; DROP TABLE people; CREATE TABLE people (id INTEGER PRIMARY KEY, name);
        INSERT INTO people VALUES (1, 'joe')
    """
    for writer, reader in (ROOT, previous), (previous, ROOT):
        steps = applied(tmp_path, writer, BOB, rebuild)
        assert "joe" in steps[-1][1] and applied(tmp_path, reader) == steps

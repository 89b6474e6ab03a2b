"""Releases 0.6 and 0.7 and today's code apply each other's scripts alike, or 0.6 stops."""

import json
import sys

import pytest

from tests.support.processes import ROOT, run
from tests.support.releases import check_out

pytestmark = [pytest.mark.process, pytest.mark.long]

PROGRAM = """
import json, pathlib, sys
from txraft import Machine, migration, query
from txraft.parts import Database
from txraft.parts.database import operators
from txraft.typed.state_machine import TypedStateMachine

Database._txraft_revision = 4  # An upgraded cluster keeps it while a member runs one of these releases.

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
BOB = "INSERT INTO people VALUES (1, 'bob') {}; INSERT INTO orders VALUES (1)"
EVE = "PRAGMA foreign_keys={}; DELETE FROM people; INSERT INTO people VALUES (1, 'eve'); CREATE INDEX i ON orders (who)"


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return check_out("0.6", tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def release_0_7(tmp_path_factory):
    return check_out("0.7", tmp_path_factory.mktemp("release"))


def applied(directory, release, *steps, error=""):
    """Write a log with these steps, or else replay it. Return the outcome, contents and digests after each entry."""
    (directory / "program.py").write_text(PROGRAM)
    done = run(["env", f"PYTHONPATH={release}", sys.executable, "program.py", *steps], directory)
    assert bool(done.returncode) == bool(error) and error in done.stderr, done.stderr
    return [*map(json.loads, done.stdout.splitlines())]


def test_scripts_a_version_and_a_migration_of_0_6_replay_as_they_ran(tmp_path, old):
    steps = applied(tmp_path, old, BOB.format(""), EVE.format("ON"), "DROP TRIGGER harm", "upgrade")
    assert "eve" in steps[2][1] and "harm" in steps[4][1] and "joe" in steps[-1][1]
    assert applied(tmp_path, ROOT) == steps


def test_release_0_6_applies_our_scripts_alike_and_stops_at_one_that_sets_keys(tmp_path, old):
    scripts = BOB.format("RETURNING id"), EVE.format("OFF"), "DROP INDEX i", EVE.format("ON")
    steps = applied(tmp_path, ROOT, *scripts)
    assert "eve" in steps[2][1] and "eve" not in steps[-1][1]
    assert applied(tmp_path, old, error="ValidationError") == steps[:-1]


def test_scripts_that_skip_cascades_are_applied_alike_by_0_6_and_0_7(tmp_path, old, release_0_7):
    scripts = (
        BOB.format(""),
        "CREATE INDEX i ON orders (who); REPLACE INTO people VALUES (1, 'eve')",
        "BEGIN; PRAGMA foreign_keys=OFF; DROP INDEX i; DELETE FROM people; INSERT INTO people VALUES (1, 'joe'); END",
    )
    steps = applied(tmp_path, old, *scripts)
    assert "eve" in steps[2][1] and "joe" in steps[3][1]
    assert applied(tmp_path, ROOT, *scripts) == applied(tmp_path, release_0_7) == applied(tmp_path, old) == steps


def test_release_0_7_and_we_apply_each_others_scripts_that_set_keys_alike(tmp_path, release_0_7):
    steps = applied(tmp_path, release_0_7, BOB.format(""), EVE.format("OFF"), "DROP INDEX i", EVE.format("ON"))
    assert applied(tmp_path, ROOT) == steps
    rebuild = """
        PRAGMA foreign_keys=ON; DROP TABLE people; CREATE TABLE people (id INTEGER PRIMARY KEY, name);
        INSERT INTO people VALUES (1, 'joe')
    """
    steps = applied(tmp_path, ROOT, BOB.format(""), rebuild)
    assert "joe" in steps[-1][1] and applied(tmp_path, release_0_7) == steps

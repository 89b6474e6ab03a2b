"""`ConstraintError.kind`: its values, and who sees it in a cluster that began with release 0.14."""

import pickle

import pytest
from twisted.logger import capturedLogs

from tests.support.typed_log import Log
from txraft import Machine, command
from txraft.core.levels import CURRENT, Level
from txraft.parts import ConstraintError, Database
from txraft.typed.calls.methods import decode_outcome, encode_error

TAKEN = "INSERT INTO t (id) VALUES (1), (1)"
DEFERRED = "INSERT INTO t (later) VALUES (9)"


class Site(Machine):
    db: Database = Database("""
        CREATE TABLE t (
            id INTEGER PRIMARY KEY, name TEXT UNIQUE, age INTEGER NOT NULL DEFAULT 1 CHECK (age > 0),
            parent INTEGER REFERENCES t ON DELETE RESTRICT, later INTEGER REFERENCES t DEFERRABLE INITIALLY DEFERRED
        ) STRICT;
        CREATE TABLE plain (v);
        CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, v UNIQUE);
        CREATE TRIGGER odd AFTER INSERT ON plain WHEN new.v BEGIN SELECT RAISE(ABORT, 'UNIQUE constraint failed'); END;
    """)

    @command
    def run(self, sql: str) -> None:
        self.db.executemany("INSERT INTO t (id, parent) VALUES (?, ?)", [(5, None), (6, 5)])
        for each in sql.split(";"):
            self.db.execute(each)

    @command
    def catch(self, reads_kind: bool) -> str:
        try:
            self.db.execute(TAKEN)
        except ConstraintError as error:
            return error.kind if reads_kind else repr((getattr(error, "kind", "absent"), vars(error)))
        return ""


class Second(Site):
    version = 2


def kind_of(run, sql):
    with pytest.raises(ConstraintError) as caught:
        run(sql)
    return pickle.loads(pickle.dumps(caught.value)).kind


@pytest.fixture(scope="module")
def runners():
    new, old = Log(Site), Log.of_level(Level.V0_14, Site)
    return Site().run, lambda sql: new.call(Site.run, sql), lambda sql: old.call(Site.run, sql)


@pytest.mark.parametrize(
    ("sql", "kind"),
    [
        (TAKEN, "unique"),
        ("INSERT INTO t (name) VALUES ('a'), ('a')", "unique"),
        ("INSERT INTO plain (rowid) VALUES (1), (1)", "unique"),
        ("INSERT INTO t (age) VALUES (0)", "check"),
        ("INSERT INTO t (age) VALUES (NULL)", "not_null"),
        ("INSERT INTO t (age) VALUES ('old')", "type"),
        ("INSERT INTO t (parent) VALUES (9)", "foreign_key"),
        ("DELETE FROM t WHERE id = 5", "foreign_key"),
        (DEFERRED, "foreign_key"),
        ("INSERT INTO plain VALUES (1)", "trigger"),
        (f"INSERT OR IGNORE INTO counted VALUES (1, 1), ({2**63 - 1}, 1); INSERT INTO counted DEFAULT VALUES", "other"),
    ],
)
def test_the_caller_gets_the_kind_from_a_plain_object_and_in_each_revision(runners, sql, kind):
    assert [kind_of(run, sql) for run in runners] == [kind] * 3


def test_a_command_sees_the_kind_only_with_a_new_version():
    log = Log.of_level(Level.V0_14, Second, Site)
    assert log.call(Site.catch, False) == "('absent', {})"
    with capturedLogs(), pytest.raises(AttributeError, match=r"`ConstraintError.kind` needs a higher `version`"):
        log.call(Site.catch, True)
    log.append(log.replica.versions_entry(CURRENT))
    assert log.call(Site.catch, True) == "unique"
    assert log.replayed(Second).outcomes() == log.replica.outcomes()


def test_an_error_that_a_server_of_0_14_has_stored_has_no_kind():
    assert kind_of(lambda sql: decode_outcome(Site.run, encode_error(ConstraintError("failed"))), TAKEN) is None

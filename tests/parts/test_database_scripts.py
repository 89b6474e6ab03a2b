"""An operator's scripts: their transaction, and which classes and versions may follow them."""

import inspect

import pytest

from tests.support.sql_scripts import Base, digest, entry_of, hotel, run
from tests.support.typed_log import Log
from txraft import Machine, command, migration
from txraft.core.levels import Level
from txraft.errors import WrongVersion
from txraft.parts import Database, DatabaseError
from txraft.parts.database import operators
from txraft.typed.plugin import TypedPlugin
from txraft.typed.replica.offline_checks import require_fit
from txraft.typed.spelling import Spelling
from txraft.typed.state_machine import TypedStateMachine

OLD = """
    CREATE TABLE guests (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT);
    CREATE TABLE stays (guest REFERENCES guests ON DELETE CASCADE, note);
    CREATE INDEX by_guest ON stays (guest);
"""
UNIQUE = "CREATE UNIQUE INDEX one_name ON guests (name);"
MADE_UNIQUE = "DROP INDEX by_guest; CREATE UNIQUE INDEX by_guest ON stays (guest)"
MORE = "CREATE TABLE more (a);"
CHECKED = OLD.replace("name TEXT", "name TEXT CHECK (name != '')")
REBUILD = """
    PRAGMA foreign_keys=OFF;
    BEGIN;
    CREATE TABLE new (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT CHECK (name != ''));
    INSERT INTO new SELECT * FROM guests;
    DROP TABLE guests;
    ALTER TABLE new RENAME TO guests;
    PRAGMA foreign_key_check;
    COMMIT;
    PRAGMA foreign_keys=ON;
"""


Hotel = hotel(OLD)


def booked(machine=Hotel):
    log = Log(machine, Hotel)
    log.call(Base.run, "INSERT INTO guests VALUES (1, 'ann'), (9, 'bob')")
    run(log, "INSERT INTO stays VALUES (1, 'a'), (9, 'b'); DELETE FROM guests WHERE id = 9")
    return log


def deploy(log, machine):
    """Restart with another class, which replays the whole log as a node does."""
    require_fit(machine, None, enumerate(log.entries))
    require_fit(machine, log.replica.snapshot()[0], [])
    before, log.replica = digest(log), TypedStateMachine(machine)
    log.replica.defer_table_check()
    log.replica.apply(1, log.entries, 1000)
    assert (digest(log), log.replica.class_refusal) == (before, "")
    if log.replica.upgrade:
        log.append(log.replica.upgrade)


def definitions(log):
    return "".join(f"{sql};" for [sql] in log.call(Base.run, "SELECT sql FROM sqlite_schema"))


def test_a_rebuilt_table_keeps_its_child_rows_and_its_counter():
    log = booked()
    assert run(log, REBUILD) == (1, len(log.entries))
    assert log.call(Base.run, "SELECT * FROM stays") == [[1, "a"]]
    assert log.call(Base.run, "INSERT INTO guests (name) VALUES ('cleo') RETURNING id") == [[10]]
    for values, why in [("2, ''", "CHECK"), (f"{2**63 - 1}, 'x'", "too large")]:
        with pytest.raises(DatabaseError, match=why):
            log.call(Base.run, f"INSERT INTO guests VALUES ({values})")
    log.call(Base.run, "DELETE FROM guests")
    assert log.call(Base.run, "SELECT * FROM stays") == [], "foreign keys work again"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("UPDATE guests\nSET name = 'é'\nWHERE nmae = 1", "line 5: no such column"),
        ("INSERT INTO guests VALUES (1, '')", "line 3: UNIQUE"),
        ("BEGIN; DELETE FROM stays", "line 3: BEGIN has no COMMIT"),
        ("ROLLBACK", "--dry-run"),
        ("PRAGMA foreign_keys = OFF; DELETE FROM guests", "only if the script changes the schema"),
        ("SELECT 1", "changes nothing"),
        ("DELETE FROM guests WHERE id = :id", r"write \?1"),
        ("DELETE FROM stays WHERE note = 'a", "unrecognized token"),
        ("DELETE FROM stays\0 WHERE 0", "NUL"),
        (MORE + "PRAGMA foreign_keys=OFF; DELETE FROM guests", "row 1 of stays would refer to a missing row"),
        (MORE + "UPDATE stays SET note = changes()", "can differ"),
        (MORE + f"INSERT INTO more (rowid) VALUES ({2**63 - 1})", "too large"),
        (MORE + "INSERT INTO more VALUES (zeroblob(2e6))", "is full"),
        ("UPDATE stays SET note = zeroblob(2e6)", "is full"),
        ("CREATE TEMP TABLE t (a)", "temporary"),
        ("CREATE VIEW v AS SELECT * FROM missing", "doesn't work"),
        ("CREATE TABLE t (a REFERENCES guests (name))", "foreign key mismatch"),
        ("DROP TABLE guests", "no such table"),
        ("CREATE TABLE t (a DEFAULT (date('now', 'localtime')))", "time zones"),
    ],
)
def test_a_script_that_fails_its_trial_changes_nothing(text, why):
    log = booked()
    before = log.replica.snapshot()
    with pytest.raises(DatabaseError, match=why):
        entry_of(log, f"UPDATE stays SET note = 'x';\n-- a comment\n{text}")
    assert log.replica.snapshot() == before


@pytest.mark.parametrize("last", [UNIQUE, "INSERT INTO guests VALUES (2, '')"])
def test_a_script_that_fails_after_its_trial_changes_nothing(last):
    log = booked()
    entry = entry_of(log, f"DELETE FROM stays;\n{last}")
    log.call(Base.run, "INSERT INTO guests VALUES (2, 'ann')")
    before = digest(log), definitions(log)
    with pytest.raises(DatabaseError, match="line 2: UNIQUE"):
        operators.scripted(log.append(entry))
    assert (digest(log), definitions(log)) == before
    run(log, MORE)
    deploy(log, hotel(OLD + MORE))


def test_a_script_fails_if_the_schema_has_changed_since_its_trial():
    log = booked()
    entry = entry_of(log, REBUILD.replace("*", "id, name"))
    run(log, "ALTER TABLE guests ADD age DEFAULT 7")
    with pytest.raises(DatabaseError, match="has changed since"):
        operators.scripted(log.append(entry))
    assert log.call(Base.run, "SELECT age FROM guests") == [[7]]


@pytest.mark.gate
def test_a_server_restarts_at_any_entry_between_scripts(tmp_path):
    log = booked()
    trigger = "CREATE TRIGGER t AFTER DELETE ON stays BEGIN INSERT INTO more VALUES (random()); END; -- the end"
    for text in (REBUILD, MORE + trigger, "DELETE FROM stays; REINDEX", "UPDATE guests SET name = datetime('now')"):
        run(log, text)
    assert Spelling(log.replica).spell(log.entries[-2]) == ["sql: DELETE FROM stays; REINDEX"]
    for count in range(len(log.entries) + 1):
        early, late = TypedStateMachine(Hotel), TypedStateMachine(Hotel)
        early.apply(1, log.entries[:count], 1000)
        late.txraft_files.keep_in(str(tmp_path))
        late.restore(early.snapshot())
        late.apply(count + 1, log.entries[count:], 1000)
        # Only a snapshot from a disk carries running sums, so compare one from memory.
        early.restore(late.snapshot())
        assert early.snapshot() == log.replica.snapshot()


def test_replicas_differ_if_only_one_has_a_scripts_index():
    log = booked()
    run(log, UNIQUE)
    assert digest(log) != digest(booked())


def test_each_schema_since_the_version_may_be_declared_and_no_other():
    log = booked()
    backup = log.replica.snapshot()
    for text in (REBUILD, UNIQUE, "ALTER TABLE stays DROP note"):
        run(log, text)
    for schema, count in [(CHECKED.replace(", note", "") + UNIQUE, 0), (OLD, 3), (CHECKED, 2)]:
        deploy(log, hotel(schema))
        assert len(log.replica.table_differences) == count
    with pytest.raises(WrongVersion, match="raftctl sql --write --file"):
        deploy(log, hotel(OLD + UNIQUE))
    with pytest.raises(WrongVersion, match="a backup from before a script needs the release of that time"):
        TypedStateMachine(hotel(CHECKED)).restore(backup)


@pytest.mark.gate
@pytest.mark.parametrize("schema", [OLD, OLD + MORE, OLD + UNIQUE + MORE])
def test_a_higher_version_keeps_what_a_script_has_made(schema):
    log = booked()
    run(log, UNIQUE + MADE_UNIQUE)
    for version in (2, 3):
        deploy(log, hotel(schema, version))
        assert log.replica.version_in_force == version
        assert (definitions(log).count("UNIQUE"), MORE in definitions(log)) == (2, MORE in schema)
    deploy(log, hotel(OLD + MORE, 4))
    assert (UNIQUE in definitions(log)) == (UNIQUE not in schema), "a version may drop what a version has declared"
    with pytest.raises(WrongVersion, match="which a script has made"):
        deploy(log, hotel(OLD.replace("(guest)", "(note)") + MORE, 5))


HARM = "CREATE TRIGGER harm AFTER INSERT ON guests BEGIN DELETE FROM stays; END;"


@pytest.mark.gate
@pytest.mark.parametrize("is_scripted", [False, True])
@pytest.mark.parametrize(
    ("made", "script", "name"),
    [
        (HARM, "DROP TRIGGER harm", "trigger harm"),
        ("CREATE INDEX i ON stays (note);", "DROP INDEX i", "index i on"),
        ("CREATE VIEW v AS SELECT 1;", "DROP VIEW v", "view v"),
        ("CREATE TABLE t (a, b);", "DROP TABLE t", "`table t`"),
        ("CREATE TABLE t (a, b);", "ALTER TABLE t RENAME TO u", "`table t`"),
        ("CREATE TABLE t (a, b);", "ALTER TABLE t DROP b", "`column t.b`"),
    ],
)
def test_a_higher_version_may_not_bring_back_what_a_script_has_dropped(made, script, name, is_scripted):
    log = Log(Hotel if is_scripted else hotel(OLD + made))
    for text in [made] * is_scripted + [script, UNIQUE]:
        run(log, text)
    stale = hotel(OLD + made.replace("a, b", "a, b, c") + MORE, 2)
    for data in [(None, enumerate(log.entries)), (log.replica.snapshot()[0], [])]:
        with pytest.raises(WrongVersion, match=f"still declares .*{name}"):
            require_fit(stale, *data)
    assert name in log.replayed(stale).class_refusal
    deploy(log, hotel(OLD + MORE, 2))


def test_a_class_that_fits_only_the_tables_before_a_logged_script_gets_a_warning():
    log = booked()
    run(log, "ALTER TABLE stays ADD receipt")
    stale, right = (hotel(OLD.replace("note)", columns), 2) for columns in ("note, paid)", "note, receipt, paid)"))
    assert "will stop: Hotel.db can't change like this" in require_fit(stale, None, enumerate(log.entries))
    assert require_fit(right, None, enumerate(log.entries)) == ""


@pytest.mark.parametrize("by_script", [False, True])
def test_a_dropped_trigger_stays_away_until_it_is_corrected(by_script):
    log, corrected = Log(hotel(OLD + HARM)), HARM.replace("stays", "stays WHERE 0")
    run(log, "DROP TRIGGER harm")
    deploy(log, hotel(OLD + HARM, 2))
    assert "harm" not in definitions(log)
    with pytest.raises(WrongVersion, match="trigger harm"):
        deploy(log, hotel(OLD + HARM + MORE, 3))
    if by_script:
        run(log, corrected)
    deploy(log, hotel(OLD + (HARM if by_script else corrected) + MORE, 3))
    assert corrected in definitions(log)


def test_an_upgrade_of_txraft_touches_nothing():
    log = Log(Hotel)
    log.replica, log.entries = TypedStateMachine(Hotel), []
    log.append(log.replica.versions_entry(Level.V0_5))
    run(log, UNIQUE)
    run(log, "DROP INDEX by_guest")
    before = definitions(log)
    log.append(log.replica.upgrade)
    log.append(log.replica.next_upgrade(Level.V0_6, False))
    assert (definitions(log), log.replica.upgrade) == (before, None)
    deploy(log, hotel(OLD + UNIQUE))


def test_an_upgrade_that_a_script_has_overtaken_has_no_effect():
    log = booked()
    upgrade = log.replayed(hotel(OLD + MORE, 2)).upgrade
    run(log, "CREATE TABLE more (b)")
    log.append(upgrade)
    assert log.replica.version_in_force == 1


def test_a_migration_is_replayed_by_a_class_that_declares_a_later_script():
    @migration
    def convert(self, old: Hotel) -> None:
        self.db.execute(MORE)

    log = booked(hotel(OLD + MORE, 2, convert=convert))
    assert not log.migrate()
    run(log, UNIQUE)
    deploy(log, hotel(OLD + MORE + UNIQUE, 2, convert=convert))


@pytest.mark.parametrize(
    ("rest", "fails"),
    [
        ("DEFAULT (datetime('now', 'localtime')))", True),
        ("DEFAULT (STRFTIME('%H', CURRENT_TIMESTAMP, '+1 day', 'UTC')))", True),
        ("AS (date(a, 'localtime')))", True),
        ("CHECK (a < date('now')))", True),
        ("CHECK (a < date('NOW', '+1 day')))", True),
        ("AS (unixepoch() - a))", True),
        ("); CREATE INDEX i ON t (a) WHERE a > strftime('%Y')", True),
        ("); CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET b = time('now', 'localtime'); END", True),
        ("DEFAULT (datetime('now', '+1 day')) CHECK (date(a) != 'now'))", False),
        ("DATETIME(6) DEFAULT 'localtime'); CREATE TABLE changes (utc); CREATE VIEW v AS SELECT date('now')", False),
    ],
)
def test_the_start_warns_of_a_schema_exactly_if_its_inserts_fail(rest, fails):
    machine = hotel(f"CREATE TABLE t (a, b {rest}")
    assert any("will fail" in each for each in TypedPlugin(machine).doubts()) == fails
    try:
        machine().run("INSERT INTO t (a) VALUES ('2020-01-01')")
    except DatabaseError:
        assert fails
    else:
        assert not fails


def test_a_class_without_source_needs_a_snapshot_after_its_script():
    def restored(schema, chunks):
        source = f"class Hotel(Machine):\n    db: Database = Database({schema!r}, max_bytes=1 << 20)\n"
        source += inspect.getsource(Base).partition("\n")[2]
        exec(source, names := {"__name__": "typed_in", "Machine": Machine, "command": command, "Database": Database})
        replica = TypedStateMachine(names["Hotel"])
        assert replica.code is None
        replica.defer_table_check()
        replica.restore(chunks)
        return replica

    log = booked()
    before = log.replica.snapshot()
    run(log, UNIQUE)
    with pytest.raises(WrongVersion, match="one_name"):
        restored(OLD + UNIQUE, before)
    old = restored(OLD, before)
    old.apply(len(log.entries), log.entries[-1:], 1000)
    assert restored(OLD + UNIQUE, old.snapshot()).digest(lambda count: None) == digest(log)

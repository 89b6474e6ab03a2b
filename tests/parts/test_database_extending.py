"""What a higher version adds to a `Database` without a migration, and what it can't."""

import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.errors import WrongVersion
from txraft.parts import Database, DatabaseError
from txraft.testing import InMemory
from txraft.typed.replica.offline_checks import require_fit
from txraft.typed.state_machine import TypedStateMachine

OLD = """
    CREATE TABLE plain (id INTEGER PRIMARY KEY, name TEXT, size AS (length(name)) /*PLAIN*/);
    CREATE TABLE "Strict, (one)" (n INTEGER CHECK (CURRENT_DATE < '2000') -- a comment
        /*STRICT*/, UNIQUE (n)) STRICT;
    CREATE TABLE keyed (key TEXT /*KEYED*/, PRIMARY KEY (key)) WITHOUT ROWID;
    CREATE TABLE notes (text);
    /*EARLY*/
    CREATE INDEX by_name ON plain (name);
    CREATE TRIGGER old AFTER INSERT ON plain BEGIN INSERT INTO notes VALUES ('old'); END;
    CREATE VIEW names AS SELECT name FROM plain;
"""
INDEX = "CREATE INDEX by_name ON plain (name);"
STRICT = '"Strict, (one)"'


class Base(Machine):
    @command
    def run(self, sql: str) -> None:
        self.db.execute(sql)

    @query
    def rows(self, table: str) -> list[list[int | str | None]]:
        return self.db.execute(f"SELECT * FROM {table}")


def digest(replica):
    return replica.digest(lambda count: None)


def column(table, text, schema=OLD):
    return schema.replace(f"/*{table}*/", f", {text} /*{table}*/")


def shop(schema=OLD, version=1, **members):
    return type(
        "Shop", (Base,), {"__annotations__": {"db": Database}, "db": Database(schema), "version": version, **members}
    )


def fill(log, number):
    for sql in ("plain (name) VALUES ('ann')", f"{STRICT} (n) VALUES ({number})", f"keyed (key) VALUES ('{number}')"):
        log.call(Base.run, f"INSERT INTO {sql}")


def filled(machine, first=None):
    log = Log(machine, first or shop())
    fill(log, 1)
    fill(log, 2)
    return log


def definitions(replica):
    rows = replica.transactions.store.connection.own("SELECT type, name FROM sqlite_schema")
    return sorted(rows)


ADDED = [
    column("PLAIN", "note TEXT"),
    column("PLAIN", "a NOT NULL DEFAULT 'x, (y)', -- why\n b REAL DEFAULT -1 COLLATE NOCASE -- end\n"),
    column("PLAIN", "\"check\" DEFAULT (CAST('5' AS INTEGER))"),
    column("STRICT", "m INTEGER NOT NULL DEFAULT 3") + f"CREATE INDEX by_m ON {STRICT} (m DESC, n)",
    column("KEYED", "n DEFAULT 1") + "CREATE INDEX by_n ON keyed (n, key COLLATE NOCASE)",
    OLD.replace(INDEX, ""),
    OLD.replace(INDEX, "CREATE INDEX by_name ON plain (name, id);"),
    OLD.replace(INDEX, "CREATE TABLE by_name (a);"),
    OLD + "CREATE TABLE new (id INTEGER PRIMARY KEY AUTOINCREMENT, of REFERENCES plain, n CHECK (n > 0));"
    "CREATE UNIQUE INDEX one ON new (abs(n)) WHERE n > 1",
    OLD + "CREATE VIEW first AS SELECT * FROM later; CREATE TABLE later (a)",
]


@pytest.mark.full
@pytest.mark.parametrize("schema", ADDED)
def test_each_way_to_a_version_gives_the_rows_of_a_new_cluster(schema, tmp_path):
    new = shop(schema, 2)
    log, fresh = filled(new), filled(new, new)
    assert digest(log.replica) == digest(log.replayed(shop())), "nothing changes before the version is active"
    log.append(log.replica.upgrade)
    for each in (log, fresh):
        fill(each, 3)
    assert (digest(log.replica), definitions(log.replica)) == (digest(fresh.replica), definitions(fresh.replica))
    for count in range(len(log.entries) + 1):
        early, late = TypedStateMachine(new), TypedStateMachine(new)
        early.apply(1, log.entries[:count], 1000)
        late.txraft_files.keep_in(str(tmp_path))
        late.restore(early.snapshot())
        late.apply(count + 1, log.entries[count:], 1000)
        assert digest(late) == digest(log.replica), count


def test_a_statement_looks_like_a_bug_only_when_its_version_is_active():
    log = Log(shop(column("PLAIN", "note TEXT"), 2), shop())
    with capturedLogs() as events:
        with pytest.raises(DatabaseError, match="no column named note"):
            log.call(Base.run, "INSERT INTO plain (note) VALUES (1)")
        log.append(log.replica.upgrade)
        with pytest.raises(DatabaseError):
            log.call(Base.run, "INSERT INTO plain (typo) VALUES (1)")
    [line] = [text for text in map(formatEvent, events) if "looks like a bug" in text]
    assert "no column named typo" in line


def test_a_forgotten_version_is_that_of_the_machine():
    snapshot = Log(shop(version=4)).replica.snapshot()
    with pytest.raises(WrongVersion, match=r"version of Shop is still 4: .* Write `version = 5` in the class Shop"):
        TypedStateMachine(shop(column("PLAIN", "note TEXT"), 4)).restore(snapshot)


def test_triggers_fire_in_the_order_of_a_new_cluster():
    trigger = "CREATE TRIGGER new AFTER INSERT ON plain BEGIN INSERT INTO notes VALUES ('new'); END;"
    new = shop(OLD.replace("/*EARLY*/", trigger), 2)
    log, fresh = Log(new, shop()), Log(new)
    log.append(log.replica.upgrade)
    for each in (log, fresh):
        fill(each, 1)
    assert log.ask(Base.rows, "notes") == fresh.ask(Base.rows, "notes") == [["old"], ["new"]]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("schema", "why"),
    [
        (column("PLAIN", "a NOT NULL"), "NOT NULL column with default value NULL"),
        (column("PLAIN", "a NOT NULL DEFAULT (CAST(NULL AS TEXT))"), "NULL"),
        (column("PLAIN", "a DEFAULT CURRENT_TIMESTAMP"), "non-constant default"),
        (column("PLAIN", "a DEFAULT (random())"), "non-constant default"),
        (column("PLAIN", "rowid"), "rowid alias"),
        (column("PLAIN", "a UNIQUE"), "UNIQUE column"),
        (column("PLAIN", "a CHECK (a > 0)"), "has CHECK"),
        (column("PLAIN", "a REFERENCES keyed"), "has REFERENCES"),
        (column("PLAIN", "a AS (name ->> 'a')"), "has a generated value"),
        (column("PLAIN", "a, CHECK (a > 0)"), "is now"),
        (column("STRICT", "a INTEGER DEFAULT 'text'"), "type mismatch"),
        (OLD.replace("name TEXT,", "a, name TEXT,"), "only get columns after its last one"),
        (OLD.replace("notes (text)", "notes (text, a)").replace("VALUES ('old')", "VALUES ('old', 1)"), "is now"),
        (OLD.replace("notes (text)", "notes (text TEXT)"), "is now"),
        (OLD.replace("INDEX", "UNIQUE INDEX"), "has UNIQUE"),
        (OLD + "CREATE INDEX i ON plain (id) WHERE name ->> 'a'", "has WHERE"),
        (OLD + "CREATE INDEX i ON plain (name ->> 'a')", "has an expression"),
        (OLD + "CREATE INDEX i ON plain (size)", "has an expression"),
        (OLD + "CREATE INDEX i ON plain (name, name)", "has a column twice"),
        (OLD.replace("SELECT name", "SELECT id"), "is now"),
        (OLD.partition("CREATE VIEW")[0], "is missing"),
    ],
)
def test_what_a_row_could_break_is_refused_even_without_rows(schema, why):
    log = Log(shop())
    for version in (1, 2):
        with pytest.raises(WrongVersion, match=f"{why}.*write a migration"):
            require_fit(shop(schema, version), None, enumerate(log.entries))


@pytest.mark.parametrize(
    "schema",
    [
        OLD + "CREATE VIEW v AS SELECT * FROM missing",
        OLD + "CREATE TABLE new (of REFERENCES plain (name))",
        OLD + "CREATE TRIGGER t AFTER DELETE ON plain BEGIN DELETE FROM missing; END",
        OLD.replace("notes (text)", "notes (text, a)"),
    ],
)
def test_an_addition_that_breaks_a_view_a_key_or_a_trigger_is_never_served(schema):
    with pytest.raises(TypeError, match=r"Shop\.db: "):
        TypedStateMachine(shop(schema, 2))


def test_an_addition_asks_for_a_version():
    with pytest.raises(WrongVersion, match=r"`create table new \(a\)` is new\. Write `version = 2` in the class Shop"):
        filled(shop(OLD + "CREATE TABLE new (a)"))


SECOND = column("PLAIN", "a DEFAULT 2", OLD.replace(INDEX, ""))
THIRD = column("PLAIN", "b DEFAULT 3", SECOND) + "CREATE INDEX by_name ON plain (a, b)"


@pytest.mark.gate
def test_a_later_class_replays_each_version_with_the_tables_that_it_had():
    log = filled(shop(SECOND, 2))
    log.append(log.replica.upgrade)
    log.call(Base.run, "INSERT INTO plain VALUES (3, 'bob', 9)")
    stepwise, jumping = log.replayed(shop(THIRD, 3)), filled(shop(THIRD, 3))
    assert digest(stepwise) == digest(log.replica)
    stepwise.apply(len(log.entries) + 1, [stepwise.upgrade], 1000)
    jumping.append(jumping.replica.upgrade)
    jumping.call(Base.run, "INSERT INTO plain VALUES (3, 'bob', 9, 3)")
    assert (digest(stepwise), definitions(stepwise)) == (digest(jumping.replica), definitions(jumping.replica))


@pytest.mark.gate
def test_a_later_migration_finds_the_additions():
    second = shop(SECOND, 2)

    @migration
    def convert(self, old: second) -> None:
        self.db.execute("UPDATE plain SET a = a + id")

    log = filled(shop(SECOND, 3, convert=convert))
    log.append(log.replica.upgrade)
    assert not log.migrate()
    assert log.ask(Base.rows, "plain") == [[1, "ann", 3, 3], [2, "ann", 3, 4]]
    assert digest(log.replayed(type(log.replica.machine))) == digest(log.replica)


def test_the_version_of_the_part_that_owns_the_database_is_enough():
    def owner(schema, version):
        return type("Owner", (Machine,), {"__annotations__": {"shop": shop(schema, version)}})

    log = Log(owner(SECOND, 2), owner(OLD, 1))
    log.append(log.replica.upgrade)
    assert log.replica.machine.shop.db.execute("SELECT count(a) FROM plain") == [(0,)]


def test_neither_the_limit_nor_the_time_nor_a_long_row_stops_an_addition(monkeypatch):
    monkeypatch.setattr("txraft.parts.database.connection.MAX_VALUE_BYTES", 100_000)
    schema = column("STRICT", "m INTEGER", column("PLAIN", f"a DEFAULT '{'a' * 900}'"))
    new = shop(version=2, db=Database(schema + "CREATE INDEX i ON plain (a, name)", max_bytes=65536))
    log = filled(new)
    log.call(Base.run, "INSERT INTO plain (name) VALUES (zeroblob(99900))")
    log.replica.apply(len(log.entries) + 1, [log.replica.upgrade], 2 * 10**12)
    assert log.ask(Base.rows, f"{STRICT}") == [[1, None], [2, None]]
    with pytest.raises(DatabaseError, match="is full"):
        log.call(Base.run, "INSERT INTO notes VALUES (zeroblob(50000))")


def test_in_memory_has_the_tables_of_its_class():
    with InMemory(shop(THIRD, 3)).connect() as client:
        client.run("INSERT INTO plain (name) VALUES ('ann')")
        assert client.rows("plain") == [[1, "ann", 3, 2, 3]]

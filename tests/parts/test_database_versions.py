"""A `Database` across versions of its machine: what needs a migration, and what a migration may do."""

import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.core.levels import CURRENT, Level
from txraft.errors import WrongVersion
from txraft.parts import Database, DatabaseError, InvalidStatement
from txraft.parts.database import pages
from txraft.typed.calls.prefixes import REPAIR
from txraft.typed.replica.offline_checks import require_fit
from txraft.typed.state_machine import TypedStateMachine

SCHEMA = """
    CREATE TABLE guests (id INTEGER PRIMARY KEY, name TEXT, UNIQUE (name));
    CREATE TABLE stays (guest REFERENCES guests ON DELETE CASCADE);
"""


class Base(Machine):
    @command
    def run(self, sql: str) -> None:
        self.db.execute(sql)

    @query
    def rows(self, table: str) -> list[list[int | str | None]]:
        return self.db.execute(f"SELECT * FROM {table}")


class Hotel(Base):
    db: Database = Database(SCHEMA)


def hotel(schema=SCHEMA, version=2, steps=None, drop=(), **options):
    members = {"__annotations__": {"db": Database}, "db": Database(schema, **options), "version": version}
    if steps is not None:

        @migration(drop=drop)
        def convert(self, old: Hotel) -> None:
            for step in steps:
                step(self, old) if callable(step) else self.db.execute(step)

        members["convert"] = convert
    return type("Hotel", (Base,), members)


def booked(machine):
    log = Log(machine, Hotel)
    log.call(Hotel.run, "INSERT INTO guests VALUES (1, 'ann')")
    log.call(Hotel.run, "INSERT INTO stays VALUES (1)")
    return log


def digest(replica):
    return replica.digest(lambda count: None)


@pytest.mark.gate
@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(
    ("schema", "why"),
    [
        (SCHEMA + "CREATE UNIQUE INDEX i ON stays (guest)", r"`create unique index i on stays \(guest\)` is new"),
        (SCHEMA.replace("TEXT", "BLOB"), "name text.* is now .*name blob"),
        (SCHEMA.partition(";")[0], "create table stays.* is missing"),
    ],
)
def test_a_changed_schema_without_a_migration_is_refused(schema, why, version):
    log, changed = booked(Hotel), hotel(schema, version)
    with pytest.raises(WrongVersion, match=f"{why}.*migration"):
        log.replayed(changed)
    with pytest.raises(WrongVersion, match=why):
        require_fit(changed, log.replica.snapshot()[0], [])


def test_spaces_comments_case_and_order_are_no_change():
    first, second, _ = SCHEMA.lower().replace("guests (", '"guests" /* all */ (\n').split(";")
    log = booked(Hotel)
    log.append(REPAIR + b"DELETE FROM stays")
    other = hotel(f"{second};{first}", 1)
    require_fit(other, None, enumerate(log.entries))
    assert log.replayed(other).snapshot() == log.replica.snapshot()


@pytest.mark.gate
def test_another_limit_begins_with_its_version_and_a_full_database_can_shrink():
    log, insert = booked(hotel(max_bytes=65536)), "INSERT INTO stays SELECT 1 FROM json_each('[" + "0," * 9000 + "0]')"
    log.call(Hotel.run, insert)
    log.call(Hotel.run, insert)
    with pytest.raises(WrongVersion, match=r"`max_bytes=4294967296` is now `max_bytes=65536`\. Write `version = 2`"):
        log.replayed(hotel(version=1, max_bytes=65536))
    log.append(log.replica.upgrade)
    log.call(Hotel.run, "UPDATE guests SET name = 'bob'")
    log.call(Hotel.run, "DELETE FROM stays WHERE rowid < 2000")
    with pytest.raises(DatabaseError, match="is full"):
        log.call(Hotel.run, insert)


def test_commands_become_transactions_with_the_version_that_adds_the_database():
    class Before(Machine):
        count: int

        @command
        def fail(self, sql: str) -> None:
            self.count += 1
            self.db.execute(sql) if sql else None
            raise KeyError

    class After(Before):
        version = 2
        db: Database = Database(SCHEMA)

    log = Log(After, Before)
    with pytest.raises(InvalidStatement, match="the active version has no database yet"):
        log.call(Before.fail, "DELETE FROM guests")
    TypedStateMachine(Before).restore(log.replica.snapshot())
    log.append(log.replica.upgrade)
    with pytest.raises(KeyError):
        log.call(Before.fail, "DELETE FROM guests")
    assert log.replica.machine.count == 1


def test_a_server_restarts_at_any_entry_of_a_migration(tmp_path):
    new = hotel(SCHEMA.replace("TEXT,", "TEXT, age DEFAULT 7,"), steps=["ALTER TABLE guests ADD age DEFAULT 7"])
    log = booked(new)
    assert not log.migrate()
    log.call(Hotel.run, "INSERT INTO guests VALUES (2, 'bob', 8)")
    assert log.ask(Hotel.rows, "guests") == [[1, "ann", 7], [2, "bob", 8]]
    for count in range(len(log.entries) + 1):
        early, late = TypedStateMachine(new), TypedStateMachine(new)
        early.apply(1, log.entries[:count], 1000)
        late.txraft_files.keep_in(str(tmp_path))
        late.restore(early.snapshot())
        late.apply(count + 1, log.entries[count:], 1000)
        assert digest(late) == digest(log.replica)
        assert isinstance(late.transactions.store.connection.pages.file, pages.DiskFile)


REBUILT = [
    "CREATE TABLE new (id INTEGER PRIMARY KEY, name TEXT NOT NULL, UNIQUE (name))",
    "INSERT INTO new SELECT * FROM guests",
    "DROP TABLE guests",
    "ALTER TABLE new RENAME TO guests",
]


def copy_guests(self, old):
    self.db.executemany("INSERT INTO guests VALUES (?, ?, 7)", old.db.execute("SELECT * FROM guests"))


@pytest.mark.parametrize(
    ("change", "steps", "drop", "guest", "stays"),
    [
        ("name TEXT, age CHECK (age > 0),", ["ALTER TABLE guests ADD age CHECK (age > 0)"], (), [1, "ann", None], 1),
        ("name TEXT NOT NULL,", REBUILT, (), [1, "ann"], 1),
        ("name TEXT, age,", [copy_guests], "db", [1, "ann", 7], 0),
    ],
)
def test_a_migration_alters_rebuilds_or_copies_tables(change, steps, drop, guest, stays):
    log = booked(hotel(SCHEMA.replace("name TEXT,", change), steps=steps, drop=drop))
    assert not log.migrate()
    assert (log.ask(Hotel.rows, "guests"), len(log.ask(Hotel.rows, "stays"))) == ([guest], stays)
    log.call(Hotel.run, "DELETE FROM guests")
    assert log.ask(Hotel.rows, "stays") == [], "foreign keys work again"
    with pytest.raises(InvalidStatement, match="only a @migration"):
        log.call(Hotel.run, "DROP TABLE stays")


@pytest.mark.gate
@pytest.mark.parametrize(
    ("step", "why"),
    [
        (
            "ALTER TABLE stays ADD extra",
            "it has `create table stays (guest references guests on delete cascade, extra)`",
        ),
        ("DROP TABLE stays", "it lacks `create table stays"),
        ("CREATE VIEW v AS SELECT 1", "it still has `create view v"),
        ("DELETE FROM guests", "row 1 of stays refers to a missing row of guests"),
        (f"INSERT INTO guests VALUES ({2**63 - 1}, '')", "is too large"),
        ("INSERT INTO guests VALUES (1, '')", "UNIQUE constraint failed: guests.id"),
        ("COMMIT", "begins with SELECT"),
        (lambda self, old: old.run("DELETE FROM guests"), "only a @command"),
    ],
)
def test_a_migration_that_fails_leaves_the_old_rows(step, why):
    log = booked(hotel(steps=["UPDATE guests SET name = 'bob'", step]))
    assert why in log.migrate()
    log.call(Hotel.run, "INSERT INTO guests VALUES (2, 'cleo')")
    assert log.ask(Hotel.rows, "guests") == [[1, "ann"], [2, "cleo"]]


RENAMED = SCHEMA.replace("name", "title")
AGE = SCHEMA.replace("TEXT,", "TEXT, age DEFAULT 7,")
RENAME = "ALTER TABLE guests RENAME name TO title"
ADDED = """
    CREATE TABLE rooms (id INTEGER PRIMARY KEY AUTOINCREMENT, day UNIQUE DEFAULT CURRENT_DATE);
    CREATE INDEX by_day ON rooms (date(day, '+1 day'));
    CREATE INDEX by_age ON guests (age);
    CREATE VIEW ages AS SELECT age FROM guests;
    CREATE TRIGGER settle AFTER INSERT ON guests BEGIN INSERT INTO rooms (day) VALUES ('2030-01-01'); END;
"""


@pytest.mark.parametrize("made", [[], ["ALTER TABLE guests ADD age DEFAULT 7", "CREATE INDEX by_age ON guests (age)"]])
def test_txraft_makes_the_simple_additions_that_a_migration_leaves_out(made):
    new = hotel(AGE.replace("name", "title") + ADDED, steps=[RENAME, *made])
    log = Log.of_level(Level.V0_14, new, Hotel)
    log.call(Hotel.run, "INSERT INTO guests VALUES (1, 'ann')")
    assert "needs 0.15 or later on all members" in log.migrate(Level.V0_14)
    assert log.migrate(CURRENT) == ""
    log.call(Hotel.run, "INSERT INTO guests VALUES (2, 'bob', 8)")
    assert (log.ask(Hotel.rows, "ages"), log.ask(Hotel.rows, "rooms")) == ([[7], [8]], [[1, "2030-01-01"]])
    assert digest(log.replayed(new)) == digest(log.replica)


VISITS = SCHEMA.replace("stays", "visits")


@pytest.mark.gate
@pytest.mark.parametrize(
    ("schema", "steps", "why"),
    [
        (RENAMED, [], "name text"),
        (VISITS, [], "it still has `create table stays"),
        (VISITS, ["DROP TABLE stays"], "it lacks `create table visits"),
        (SCHEMA + "CREATE TABLE t (v)", ["DROP TABLE stays", "CREATE TABLE t (v)"], "it lacks `create table stays"),
        (
            SCHEMA.replace("name TEXT, UNIQUE (name)", "title TEXT"),
            ["CREATE TABLE new (id INTEGER PRIMARY KEY)", "INSERT INTO new SELECT id FROM guests", *REBUILT[2:]],
            "title text",
        ),
        (
            SCHEMA.partition("stays")[0] + "visits (day, guest)",
            ["CREATE TABLE visits (day)", "INSERT INTO visits SELECT 1 FROM stays", "DROP TABLE stays"],
            "create table visits",
        ),
        (AGE, ["CREATE INDEX other ON guests (name)"], "it still has `create index other"),
        (AGE + "CREATE UNIQUE INDEX i ON stays (guest)", [], "it lacks `create unique index i"),
        (AGE, ["CREATE VIEW broken AS SELECT * FROM absent"], "it still has `create view broken"),
    ],
)
def test_a_migration_that_may_have_forgotten_a_conversion_gets_no_additions(schema, steps, why):
    log = booked(hotel(schema, steps=steps))
    assert why in log.migrate(CURRENT)
    assert log.ask(Hotel.rows, "guests") == [[1, "ann"]]


def test_a_migration_that_uses_up_autoincrement_fails_even_if_it_catches_that():
    def use_up(self, old):
        self.db.execute("CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT)")
        self.db.execute(f"INSERT INTO counted VALUES ({2**63 - 1})")
        with pytest.raises(DatabaseError, match="AUTOINCREMENT has no id left"):
            self.db.execute("INSERT INTO counted VALUES (NULL)")

    log = booked(hotel(steps=[use_up]))
    assert "has undone all statements" in log.migrate()
    assert log.ask(Hotel.rows, "guests") == [[1, "ann"]]


def test_a_migration_moves_a_dict_into_a_table():
    class Old(Machine):
        guests: dict[int, str] = {1: "ann"}

        @query
        def count(self) -> int:
            return len(self.guests)

    class New(Hotel):
        version = 2

        @migration
        def convert(self, old: Old) -> None:
            self.db.executemany("INSERT INTO guests VALUES (?, ?)", old.guests.items())

    log = Log(New, Old)
    assert not log.migrate()
    assert log.ask(New.rows, "guests") == [[1, "ann"]]
    assert log.replayed(New).snapshot() == log.replica.snapshot()


@pytest.mark.parametrize("drop", [[], ["db"]])
def test_a_database_goes_only_if_the_migration_says_so(drop):
    class New(Base):
        version = 2
        names: list[str]

        @migration(drop=drop)
        def convert(self, old: Hotel) -> None:
            self.names = [name for (name,) in old.db.execute("SELECT name FROM guests")]

    log = booked(New)
    assert ("would lose old.db" in log.migrate()) == (not drop)
    assert getattr(log.replayed(New).machine, "names", None) == (["ann"] if drop else None)


def test_rows_stay_when_a_plain_upgrade_changes_the_class_that_runs():
    log = booked(hotel())
    log.append(log.replica.upgrade)
    assert log.replayed(hotel(steps=[])).machine.rows("guests") == [(1, "ann")]

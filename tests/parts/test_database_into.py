"""`into` with named tuples and array-like structs, whose fields are matched to the columns by name."""

import collections
import datetime as dt
from decimal import Decimal
from typing import Annotated, Generic, NamedTuple, TypeVar

import attrs
import msgspec
import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.core.levels import CURRENT, Level
from txraft.parts import Database, DatabaseError, InvalidStatement

T = TypeVar("T")


class Visit(NamedTuple):
    id: int
    day: dt.date
    note: str = "none"


class Packed(msgspec.Struct, array_like=True):
    id: int
    day: dt.date
    note: str = msgspec.field(default_factory=lambda: "none")


class Derived(Visit):
    pass


class One(NamedTuple, Generic[T]):
    v: T


@attrs.frozen
class Tag:
    name: str


class Tagged(NamedTuple):
    id: int
    tag: Tag | None = None


class Site(Machine):
    db: Database = Database("CREATE TABLE t (v)")

    @query
    def read(self) -> list[One[int]]:
        return self.db.execute("SELECT 7 AS v", into=One[int])

    @command
    def write(self) -> list[One[int]]:
        return self.db.execute("INSERT INTO t VALUES (7) RETURNING v", into=One[int])

    @command
    def catch(self) -> str:
        try:
            return repr(self.read())
        except DatabaseError as error:
            return f"{error} {vars(error)}"


class Second(Site):
    version = 2


class Migrated(Site):
    version = 2
    seen: str

    @migration
    def convert(self, old: Site) -> None:
        self.seen = f"{self.catch()} {old.catch()}"


@pytest.fixture(scope="module")
def db():
    return Site().db


@pytest.mark.parametrize("into", [Visit, Packed, Derived])
def test_columns_are_matched_by_name_and_converted_and_defaults_fill_the_rest(db, into):
    [row] = db.execute("SELECT '2030-12-31' AS day, 0 AS other, 7 AS id", into=into)
    assert (type(row), row) == (into, into(7, dt.date(2030, 12, 31), "none"))
    assert db.execute("SELECT 'x' AS note, 7 AS id, '2030-12-31' AS day", into=into)[0].note == "x"
    assert db.execute("SELECT * FROM t", into=into) == []


def test_a_tuple_without_annotations_gets_the_values_as_they_are(db):
    pair = collections.namedtuple("pair", "a b c", defaults=[3])
    assert repr(db.execute("SELECT '1' AS b, x'00' AS a", into=pair)) == r"[pair(a=b'\x00', b='1', c=3)]"


def test_a_tuple_may_be_generic_or_annotated_or_contain_an_attrs_class(db):
    assert db.execute("SELECT 1 AS v", into=Annotated[One[bool], "note"])[0].v is True
    assert db.execute("SELECT 1 AS id, NULL AS tag", into=Tagged) == db.execute("SELECT 1 AS id", into=Tagged)
    assert db.execute("SELECT 1 AS id", into=Tagged) == [Tagged(1, None)]


@pytest.mark.parametrize(
    ("sql", "into", "why"),
    [
        ("SELECT 7 AS id", Visit, "is no Visit: Object missing required field `day`"),
        ("SELECT 7 AS id", Packed, "is no Packed: Object missing required field `day`"),
        ("SELECT 'x' AS v", One[int], r"Expected `int`, got `str` - at `\$.v`"),
        ("SELECT 'abcd' AS v", One[bytes], "`v` has a text, and not bytes"),
        ("SELECT 9.5 AS v", One[Decimal], "`v` has the float 9.5"),
    ],
)
def test_a_row_that_does_not_fit_is_refused_as_for_a_dataclass(db, sql, into, why):
    with pytest.raises(DatabaseError, match=why) as caught:
        db.execute(sql, into=into)
    assert vars(caught.value) == {}


def test_columns_with_one_name_are_refused(db):
    with pytest.raises(InvalidStatement, match="use AS"):
        db.execute("SELECT 1 AS v, 2 AS v", into=One)


OF_0_14 = "a row with the columns v is no One: Expected `array`, got `object` {}"


def test_a_command_gets_a_tuple_only_with_a_new_version_and_a_query_immediately():
    log = Log.of_level(Level.V0_14, Second, Site)
    assert (log.ask(Site.read), log.call(Site.catch)) == ([One(7)], OF_0_14)
    with pytest.raises(DatabaseError, match=r"`into=One` needs a higher `version`"):
        log.call(Site.write)
    log.append(log.replica.versions_entry(CURRENT))
    assert log.call(Site.write) == [One(7)]
    assert log.replayed(Second).outcomes() == log.replica.outcomes()


def test_a_migration_beside_0_14_gets_no_tuple():
    log = Log.of_level(Level.V0_14, Migrated, Site)
    assert log.migrate(Level.V0_14) == ""
    assert log.replica.machine.seen == f"{OF_0_14} {OF_0_14}"

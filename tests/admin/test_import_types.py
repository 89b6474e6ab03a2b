"""`raftctl import` refuses values that don't fit their column's type, and the SQL in its message converts them."""

import contextlib
import datetime as dt
import pathlib
import re
import shutil
import sqlite3
import subprocess
from typing import TypedDict

import pytest

import txraft
from txraft import Machine, query
from txraft.admin.cli import raftctl
from txraft.parts import Database
from txraft.parts.database.column_types import Column
from txraft.parts.database.engine import connect
from txraft.parts.database.revision_rules import rules_of
from txraft.parts.database.values import converted


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def column_of(declared, values, is_required=False, name="v"):
    source = connect(":memory:")
    source.execute(f'CREATE TABLE t ("{name}")')
    source.executemany("INSERT INTO t VALUES (?)", zip(values))
    return source, Column(source, "t", name, declared, is_required, False)


def statements(lines):
    return [line for line in lines if line.startswith("    ")]


@pytest.mark.parametrize(
    ("declared", "values"),
    [
        ("INTEGER", [7, " 7 ", "-1", "1e3", "5.0", "0.125", 1.125, str(2**63 - 1), -(2**63)]),
        ("REAL", ["1.200", ".5", 2**53, str(10**23), float("inf")]),
        ("BOOLEAN", [0, "1"]),
        ("DATE", ["2024-02-29", "0001-01-01", "9999-12-31", 0]),
        ("DATE", [2461369.5, "2461370"]),
        ("DATETIME", [1795617000, "1795617000", 1795617000.5, 253402300799, 0, -86400, 46351, 20261125]),
        ("DATETIME", ["2026-11-25 14:30:00", "2026-11-25 14:30:00.000000", "2026-11-25 14:30:00.123456+01:00", -1]),
        ("timestamp with time zone", ["2026-11-25T14:30:00Z", "2026-11-25 14:30:00+01", "2026-11-25T14:30"]),
        ("TIME", ["14:30:00", "14:30", "14:30:00.000000", "14:30:00+01:00"]),
        ("DATE", [-3600]),
        ("TIME", [52200, 60000]),
        ("TIME", [0, 15, 7200]),
        *((other, ["x"]) for other in ("", "TEXT", "POINT", "INTERVAL", "ENUM", "INTEGER[]", "DATE TEXT", "DATERANGE")),
    ],
)
def test_values_that_fit_are_accepted(declared, values):
    assert [*column_of(declared, [None, *values])[1].refusals()] == []


@pytest.mark.parametrize(
    ("declared", "converted"),
    [
        ("DATE", {"25/11/2026": "2026-11-25", "1/2/2026": "2026-02-01", "2026-03-04": "2026-03-04", "": None}),
        ("DATE", {"11/25/2026": "2026-11-25", "1/2/2026": "2026-01-02"}),
        ("DATE", {"25.11.2026": "2026-11-25"}),
        ("DATE", {"25-11-2026": "2026-11-25", "2026-03-04": "2026-03-04"}),
        ("DATE", {"2026/11/25": "2026-11-25"}),
        ("DATE", {"2026-1-2": "2026-01-02", "2026-03-04": "2026-03-04"}),
        ("DATE", {"11/25/26": "2026-11-25"}),
        ("DATE", {"25 Nov 2026": "2026-11-25", "1 january 2026": "2026-01-01"}),
        ("DATE", {"December 5, 2026": "2026-12-05"}),
        ("DATE", {"20261125": "2026-11-25", 20260102: "2026-01-02"}),
        ("DATE", {"46351": "2026-11-25"}),
        ("DATE", {"2026-11-25 00:00:00": "2026-11-25"}),
        ("DATE", {" 2026-11-25": "2026-11-25"}),
        ("DATETIME", {"25/11/2026": "2026-11-25 00:00:00"}),
        ("DATETIME", {"25.11.2026 9:05": "2026-11-25 09:05:00", "1.2.2026": "2026-02-01 00:00:00"}),
        ("DATETIME", {"11/25/2026 2:30:07 PM": "2026-11-25 14:30:07", "1/2/2026 12:05 AM": "2026-01-02 00:05:00"}),
        ("DATETIME", {"2026-11-25 9:05": "2026-11-25 09:05:00", "2026-11-25 10:00:00": "2026-11-25 10:00:00"}),
        ("DATETIME", {"2026-11-25 14:30:00 UTC": "2026-11-25 14:30:00+00:00"}),
        ("DATETIME", {"46351.6041666667": "2026-11-25 14:30:00"}),
        ("DATETIME", {1795617000: "2026-11-25 14:30:00", -60: "1969-12-31 23:59:00", "2026-01-02": "2026-01-02"}),
        ("TIME", {"9:05": "09:05:00", "10:15": "10:15:00", "12:30 pm": "12:30:00", "1:02:03PM": "13:02:03"}),
        ("DATETIME", {1795617000125: 1795617000.125, 0: 0}),
        ("DATETIME", {1795617000125000: 1795617000.125}),
        ("DATETIME", {"2026-12-31T24:00Z": "2027-01-01 00:00Z"}),
        ("DATETIME", {"2016-12-31 23:59:60": "2016-12-31 23:59:59"}),
        ("DATETIME", {2461370.25: "2026-11-25 18:00:00", 5373484.25: "9999-12-31 18:00:00"}),
        ("DATE", {1795617000125: "2026-11-25"}),
        ("TIME", {"24:00:00": "00:00:00"}),
        ("TIME", {-1: None, 60: 60}),
        ("TIME", {52200000: "14:30:00"}),
        ("TIME", {52200: "14:30:00", "09:00:00": "09:00:00"}),
        ("TIME", {"2000-01-01 14:30:00": "14:30:00"}),
        ("REAL", {"9,50": "9.50", "1.200": "1200", "1.234,5": "1234.5", "7": "7"}),
        ("DECIMAL(9, 2)", {"$1,234.50": "1234.50", "-$5": "-5", "0.125": "0.125"}),
        ("INTEGER", {"1.200": "1200", "7": "7"}),
        ("BIGINT", {"1\xa0200": "1200", "1'200'000": "1200000", "\u22125": "-5"}),
        ("INTEGER", {"n/a": None, " ": None, 7: 7}),
        ("BOOLEAN", {"TRUE": 1, "f": 0, 1: 1}),
    ],
)
def test_the_update_in_the_message_converts_the_values(declared, converted):
    source, column = column_of(declared, converted, name="order")
    for statement in statements([*column.refusals()]):
        source.execute(statement)
    assert [value for (value,) in source.execute("SELECT * FROM t")] == [*converted.values()]
    assert [*column.refusals()] == []


@pytest.mark.parametrize(
    ("declared", "value", "meanings"),
    [
        ("DATE", "01/02/2026", {"the day comes first": "2026-02-01", "the month comes first": "2026-01-02"}),
        ("REAL", "1,200", {"numbers are written like 1,234.5": "1200", "numbers are written like 1.234,5": "1.200"}),
    ],
)
def test_an_ambiguous_value_gets_an_update_for_each_meaning(declared, value, meanings):
    _, *advice = column_of(declared, [value])[1].refusals()
    results = {
        label: column_of(declared, [value])[0].execute(f"{statement} SELECT v FROM t").get
        for label, statement in zip(advice[::2], advice[1::2], strict=True)
    }
    assert results == {f"  If {meaning}, run:": result for meaning, result in meanings.items()}


@pytest.mark.parametrize(
    ("declared", "values"),
    [
        ("DATE", ["2026-02-30"]),
        ("DATE", ["0000-00-00"]),
        ("DATE", ["0000-01-01"]),
        ("DATETIME", ["2026-11-25 14:30:00+25:00"]),
        ("DATE", ["25/11/2026", "26/11/2026", "11/27/2026"]),
        ("DATE", ["25/11/2026", "26/11/26"]),
        ("DATE", [25112026]),
        ("DATE", [0, "25.11"]),
        ("DATE", [2026]),
        ("DATE", [1e308]),
        ("TIME", [0, 9.05]),
        ("TIME", [0.604]),
        ("DATETIME", [20261125143000]),
        ("DATETIME", ["2026-11-25 25:00:00"]),
        ("DATETIME", ["25/11/2026 14:30", "25/11/2026 14:30 +01:00"]),
        ("TIME", ["25:00:00"]),
        ("REAL", ["9,50", "1,2,3"]),
        ("INTEGER", ["0x10"]),
        ("INTEGER", [b"7"]),
        ("INTEGER", ["12345678901234567891"]),
        ("REAL", [2**53 + 1]),
    ],
)
def test_a_value_that_no_update_would_convert_correctly_is_named(declared, values):
    [line] = column_of(declared, values)[1].refusals()
    assert line.startswith(f"t.v: {values[-1]!r} ")


def read(value, kind):
    return converted([(1, value)], ("id", "v"), TypedDict("Row", {"v": kind | None}), rules_of(13), True)[0]["v"]


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (dt.datetime, 2461370.1041666665, "2026-11-25T14:30:00+00:00"),
        (dt.datetime, 1795617000.5, "2026-11-25T14:30:00.500000+00:00"),
        (dt.datetime, 0, "1970-01-01T00:00:00+00:00"),
        (dt.datetime, "2026-11-25", "2026-11-25T00:00:00"),
        (dt.datetime, "2026-11-25 14:30", "2026-11-25T14:30:00"),
        (dt.datetime, "2026-11-25T14:30Z", "2026-11-25T14:30:00+00:00"),
        (dt.datetime, "2026-11-25 14:30:07.25 -0130", "2026-11-25T14:30:07.250000-01:30"),
        (dt.datetime, "2026-11-25 14:30:00+01", "2026-11-25T14:30:00+01:00"),
        (dt.datetime, "9999-12-31 23:59:59.9999999", "9999-12-31T23:59:59.999999"),
        (dt.time, "23:59:59.9999999", "23:59:59.999999"),
        (dt.date, 2461369.5, "2026-11-25"),
        (dt.date, 1795617000, "2026-11-25"),
        (dt.date, -1, "1969-12-31"),
        (dt.date, "2026-11-25", "2026-11-25"),
        (dt.time, "14:30", "14:30:00"),
        (dt.time, "14:30 +01", "14:30:00+01:00"),
        (dt.time, 52200, "14:30:00"),
    ],
)
def test_into_reads_each_accepted_time(kind, value, expected):
    assert [*column_of(kind.__name__, [value])[1].refusals()] == []
    assert read(value, kind).isoformat() == expected


def test_a_time_without_separators_is_no_unix_time():
    assert "202611251430" in next(column_of("DATETIME", [202611251430])[1].refusals())


def test_only_numbers_in_their_range_are_julian_days():
    assert [read(each, dt.datetime).year for each in (1721425, 1721426, 5373484, 5373485)] == [1970, 1, 9999, 1970]
    assert read(2461370, dt.datetime | int) == 2461370


def test_julian_days_beside_unix_times_get_an_update_for_each_meaning():
    values = [2461370, 1795617000]
    updates = statements(column_of("DATE", values)[1].refusals())
    results = [column_of("DATE", values)[0].execute(f"{each} SELECT v FROM t").get for each in updates]
    assert results == [["1970-01-29", "2026-11-25"], ["2026-11-25", "2026-11-25"]]


def test_null_is_not_proposed_for_a_column_that_forbids_it():
    lines = [*column_of("INTEGER", ["", "n/a"], is_required=True)[1].refusals()]
    assert (len(lines), statements(lines)) == (2, [])


@pytest.mark.parametrize(
    ("declared", "values", "warns"),
    [
        ("TEXT", ["25/11/2026", None, "", "1.2.2026 9:05", "Nov 25, 2026", "2026/11/25", "2026-11-25"], True),
        ("TEXT", ["25/11/2026", "soon"], False),
        ("TEXT", ["2026-11-25"], False),
        ("TEXT", ["1.2.10", "3.11.12"], False),
        ("TEXT", [], False),
        ("TIME", ["14:30"], True),
        ("TIME", ["14:30:00.000000"], True),
        ("TIME", ["14:30:00", "14:30:00.250000"], False),
    ],
)
def test_dates_and_times_that_are_copied_in_another_form_get_a_warning(declared, values, warns):
    assert len([*column_of(declared, values)[1].warnings(False)]) == warns


class Shop(Machine):
    db: Database = Database("CREATE TABLE orders (id INTEGER PRIMARY KEY, day DATE, price REAL, note TEXT)")

    @query
    def nothing(self) -> None: ...


def change(script):
    with contextlib.closing(sqlite3.connect("shop.sqlite")) as connection:
        connection.create_collation("own", lambda a, b: (a > b) - (a < b))
        connection.executescript(script)


def run():
    return raftctl.main(["import", "shop.sqlite", "shop.backup", "--machine", f"{__name__}:Shop"])


def orders():
    return txraft.load_backup(Shop, "shop.backup").db.execute("SELECT * FROM orders ORDER BY id")


def test_one_error_has_the_statements_for_all_columns_and_the_import_then_succeeds(capsys):
    change("""
        CREATE TABLE orders (id TEXT, day TEXT COLLATE own, price TEXT, note TEXT);
        INSERT INTO orders VALUES ('1', '25/11/2026', '9,50', '26/11/2026'), ('2', '', '7', ''), ('', '', NULL, NULL);
    """)
    assert run() == 1
    error = capsys.readouterr().err
    assert "orders.day: '25/11/2026' is not a date" in error and not pathlib.Path("shop.backup").exists()
    change("\n".join(statements(error.splitlines())))
    assert run() == 0
    assert "Warning: orders.note: the values look like dates, such as '26/11/2026'" in capsys.readouterr().err
    assert orders() == [(1, "2026-11-25", 9.5, "26/11/2026"), (2, None, 7.0, "")]


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ("[id;day]", 'separated by semicolons. Create the SQLite file again with `.separator ";"`'),
        ('[id";"day]', "separated by semicolons"),
        ("[ID\tDay]", r'separated by tabs. Create the SQLite file again with `.separator "\t"`'),
        ("id, [ day]", "' day', whose name has extra spaces"),
        ("id, [day\r1]", "end with a carriage return"),
        ("[Orders; 2026]", "with these names in its first line"),
    ],
)
def test_a_misread_csv_header_is_not_blamed_on_the_class(capsys, columns, message):
    change(f"CREATE TABLE orders ({columns})")
    assert run() == 1
    error = capsys.readouterr().err
    assert message in error and "Change the class" not in error


@pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs the sqlite3 shell")
def test_the_manual_reads_a_csv_file_with_semicolons():
    page = (pathlib.Path(__file__).parents[2] / "docs/import.md").read_text()
    pathlib.Path("orders.csv").write_text('id;day;note\n1;2026-11-25;"a;b"\n')
    subprocess.run(re.search(r"^\$ (.*\.separator.*)", page, re.M)[1], shell=True, check=True)
    assert run() == 0
    assert orders() == [(1, "2026-11-25", None, "a;b")]

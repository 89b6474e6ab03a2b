"""
Proposes SQL that converts a column's values, such as `25/11/2026` or `9,50`, into numbers, dates or times.

Each function takes an example value and the column's name as SQL, and returns the `Form` of the values like that
example, or None. `column_types` tries each proposal on the file before it shows one. Users run the SQL in their own
`sqlite3` shell, so it calls only functions that every SQLite has.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from txraft.parts.database.times import FIRST_JULIAN_DAY, LAST_JULIAN_DAY

JULIAN = f"BETWEEN {FIRST_JULIAN_DAY} AND {LAST_JULIAN_DAY}"
_MONTHS = "jan feb mar apr may jun jul aug sep oct nov dec"
MONTH = rf"(?:{_MONTHS.replace(' ', '|')})[a-z]*"
_CLOCK = r"(?:\d?\d:\d\d(?::\d\d)?|(?:0?[1-9]|1[0-2]):\d\d(?::\d\d)? ?[ap]m)"
_DATE = re.compile(rf"(\d{{4}}|\d\d?|{MONTH})([-/. ])(\d\d?|{MONTH}),?\2(\d{{4}}|\d\d?)(?:,? {_CLOCK})?", re.I | re.A)
_CURRENCIES = "$€£¥"
_GROUPING = " '\u2019\xa0\u202f"
_MINUS = "\u2212"
_TRUE, _FALSE = ("true", "t", "yes", "y"), ("false", "f", "no", "n")


class Reading(NamedTuple):
    """
    One interpretation of a form's values.

    :ivar value: the SQL expression for the converted value.
    :ivar assumption: what the user must confirm, such as `the day comes first`. Empty if there is nothing to confirm.
    :ivar pattern: a regular expression for the values that `value` converts correctly. Case is ignored.
    """

    value: str
    assumption: str = ""
    pattern: str = ".*"


class Form(NamedTuple):
    """The values that the SQL condition `where` selects, and their possible interpretations."""

    where: str
    readings: list[Reading]


def literal(text: str) -> str:
    """Return an SQL expression for `text` that can be copied from a terminal."""
    if text.isprintable():
        return "'{}'".format(text.replace("'", "''"))
    return f"char({', '.join(str(ord(each)) for each in text)})"


def to_number(example: str, name: str, values: Collection[str]) -> Form | None:
    """Convert truth values, and numbers with a currency sign or separators. `values` are the column's misfits."""
    if example.lower() in _TRUE + _FALSE:
        return Form(f"lower({name}) IN {_TRUE + _FALSE}", [Reading(f"lower({name}) IN {_TRUE}")])
    if not re.search(r"\d", example):
        return None
    extras, bare = sorted({*_CURRENCIES, *_GROUPING, _MINUS} & {*"".join(values)}), name
    for each in extras:
        bare = f"replace({bare}, {literal(each)}, '{'-' * (each == _MINUS)}')"

    def pattern(group: str, point: str) -> str:
        whole = rf"(\d+|[1-9]\d{{0,2}}([{group}{_GROUPING}]\d{{3}})+)"
        currency = rf"\s*[{_CURRENCIES}]?\s*"
        return rf"[-+{_MINUS}]?{currency}[-+{_MINUS}]?{whole}([{point}]\d+)?{currency}"

    marked = literal(f"*[,{''.join(extras)}]*")
    if not any("," in each or "." in each for each in values):
        return Form(f"{name} GLOB {marked}", [Reading(bare, pattern=pattern(",", "."))])
    # Beside 9,50, the value 1.200 means 1200, although SQLite can read it as it is.
    where = f"typeof({name}) = 'text' AND ({name} GLOB {marked} OR {name} GLOB '*.[0-9][0-9][0-9]')"
    return Form(
        where,
        [
            Reading(f"replace({bare}, ',', '')", "numbers are written like 1,234.5", pattern(",", ".")),
            Reading(
                f"replace(replace({bare}, '.', ''), ',', '.')", "numbers are written like 1.234,5", pattern(".", ",")
            ),
        ],
    )


def out_of_range(name: str, has_date: bool) -> list[Form]:
    """Convert leap seconds and the hour 24, which Python's times can't hold."""
    day = "????-??-???" * has_date
    start = f"date(substr({name}, 1, 10), '+1 day') || ' 00'" if has_date else "'00'"
    midnight = Reading(f"{start} || substr({name}, {len(day) + 3})", "" if has_date else "24:00 may sort first")
    return [
        Form(f"{name} GLOB '{day}24:00*'", [midnight]),
        Form(f"{name} GLOB '{day}??:??:60*'", [Reading(f"replace({name}, ':60', ':59')")]),
    ]


def to_time(example: str, name: str, values: Collection[str]) -> Form | None:
    """Convert times such as `9:05` and `2:30 PM`."""
    if re.match(r"\d{4}-\d\d-\d\d[T ]", example):
        return Form(f"{name} GLOB '????-??-??[T ]*'", [Reading(f"substr({name}, 12)", "the date doesn't matter")])
    if example in ("-1", "-1.0"):
        return Form(f"{name} + 0 = -1", [Reading("NULL", "it means no value")])
    if not re.fullmatch(_CLOCK, example, re.I):
        return _from_number(example, name, "time", values)
    where = f"({name} GLOB '?:*' OR {name} LIKE '%:%m' OR {name} GLOB '??:??')"
    return Form(where, [Reading(f"printf('%02d:%02d:%02d', {_clock(name, values)})", pattern=_CLOCK)])


def to_date(example: str, name: str, values: Collection[str]) -> Form | None:
    """Convert dates, and drop any time of day."""
    if re.match(r"\d{4}-\d\d-\d\d[T ]", example):
        dropping = Reading(f"substr({name}, 1, 10)", "the time of day doesn't matter")
        return Form(f"{name} GLOB '????-??-??[T ]*'", [dropping])
    assumed = ["the time of day doesn't matter"] * any(":" in each for each in values)
    return _from_number(example, name, "date", values) or _from_fields(example, name, "", "", assumed)


def to_datetime(example: str, name: str, values: Collection[str]) -> Form | None:
    """Convert dates with an optional time of day."""
    if example.endswith(" UTC"):
        return Form(f"{name} GLOB '* UTC'", [Reading(f"replace({name}, ' UTC', '+00:00')")])
    clock = (
        (" %02d:%02d:%02d", f", {_clock(name, values)}") if any(":" in each for each in values) else (" 00:00:00", "")
    )
    return _from_number(example, name, "datetime", values) or _from_fields(example, name, *clock, [])


def _clock(name: str, values: Collection[str]) -> str:
    """Return SQL for the hour, minute and second. `printf` reads the leading digits of each, or 0 without any."""
    text = name if all(":" in each for each in values) else f"{name} || ' 0:00'"
    hour, minute, second = (f"substr({text}, instr({text}, ':') {offset})" for offset in ("- 2", "+ 1", "+ 4, 2"))
    if any(each.lower().endswith(("am", "pm")) for each in values):
        hour = f"CASE WHEN {name} LIKE '%m' THEN {hour} % 12 + 12 * ({name} LIKE '%pm') ELSE {hour} END"
    return f"{hour}, {minute}, {second}"


def _from_number(example: str, name: str, function: str, values: Collection[str]) -> Form | None:
    if not re.fullmatch(r"-?\d+(\.\d+)?", example):
        return None
    compact = f"substr({name}, 1, 4) || '-' || substr({name}, 5, 2) || '-' || substr({name}, 7)"
    julian = r"[1-5]\d{6}(\.\d+)?"
    readings = [
        (compact + " || ' 00:00:00'" * (function == "datetime"), "the year comes first", r"(19|20)\d{6}"),
        (f"{function}({name} + 2415018.5)", "these are a spreadsheet's days since 1900", r"\d{5}(\.\d+)?"),
        (f"{function}({name} + 0)", "these are Julian days", julian),
        (f"{function}({name}, 'unixepoch')", "these are Unix times", r"(-\d{1,10}|\d{9,10}|[1-5]\d{6})(\.\d+)?"),
    ]
    if len({bool(re.fullmatch(julian, each)) for each in values}) > 1:
        either = f"CASE WHEN {name} + 0 {JULIAN} THEN {function}({name} + 0) ELSE {function}({name}, 'unixepoch') END"
        readings.append((either, "these are Julian days and Unix times", r"-?\d{7,10}(\.\d+)?"))
    if function == "time":
        readings = [
            (f"time({name}, 'unixepoch')", "these are seconds since midnight, or Unix times", r"\d{3,5}|\d{9,10}")
        ]
        readings.append((f"time({name} / 1000, 'unixepoch')", "these are milliseconds since midnight", r"\d{6,8}"))
    for unit, zeros, digits in ("milli", 3, "9,13"), ("micro", 6, "15,16"), ("nano", 9, "18,19"):
        # A number keeps the fraction of a second. Beside texts, the next import asks to convert that number.
        seconds = f"{name} / 1e{zeros}" if function == "datetime" else f"{function}({name} / 1e{zeros}, 'unixepoch')"
        if any(len(each.partition(".")[0]) > 10 for each in values):
            readings.append((seconds, f"these are Unix times in {unit}seconds", rf"-?\d{{{digits}}}(\.\d+)?"))
    return Form(
        f"{name} = CAST({name} AS NUMERIC) AND {name} + 0 NOT IN (0, -1)", [Reading(*each) for each in readings]
    )


def _from_fields(example: str, name: str, clock_format: str, clock: str, assumed: list[str]) -> Form | None:
    """Convert a year, a month and a day in any order, with the separator of `example`."""
    if not (found := _DATE.fullmatch(example)):
        return None
    first, separator, second, third = found.groups()
    rest = f"substr({name}, instr({name}, '{separator}') + 1)"
    fields = [name, rest, f"substr({rest}, instr({rest}, '{separator}') + 1)"]
    shapes = [MONTH if each.isalpha() else r"\d{4}" if len(each) == 4 else r"\d\d?" for each in (first, second, third)]
    pattern = rf"{shapes[0]}[{separator}]{shapes[1]},?[{separator}]{shapes[2]}(,? {_CLOCK})?"
    orders = {"the day comes first": (2, 1, 0), "the month comes first": (2, 0, 1), "the year comes first": (0, 1, 2)}
    readings = []
    for order, places in orders.items():
        year, month, day = (fields[each] for each in places)
        year_shape, month_shape, day_shape = (shapes[each] for each in places)
        if MONTH in (year_shape, day_shape) or r"\d{4}" in (month_shape, day_shape):
            continue
        if month_shape == MONTH:
            month = f"(instr('{_MONTHS}', lower(substr({month}, 1, 3))) + 3) / 4"
        century = "" if year_shape == r"\d{4}" else "20"
        value = f"printf('{century}%02d-%02d-%02d{clock_format}', {year}, {month}, {day}{clock})"
        assumptions = [order, *["all years are 2000 or later"] * bool(century), *assumed]
        readings.append(Reading(value, " and ".join(assumptions), pattern))
    where = f"{name} GLOB '*{separator}*{separator}*[0-9]*'"
    if separator in "- ":
        # ISO dates have these separators too, and are only converted if their time of day needs it.
        iso = f"{name} GLOB '????-??-??*'"
        where += (
            f" AND (NOT {iso} OR {name} GLOB '* ?:*' OR {name} LIKE '%m')" if len(first) == 4 else f" AND NOT {iso}"
        )
    return Form(where, readings)

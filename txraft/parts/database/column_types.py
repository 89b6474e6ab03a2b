"""
Checks the values in an SQLite file against the declared types of the columns that they are imported into.

SQLite would store a value that isn't a number, a date or a time unchanged, and comparisons and sums would then be
wrong. The file is checked before any row is copied, so that one error lists all affected columns, each with the
`UPDATE` that converts it. `misfits` judges the values that only deserve a warning.
"""

from __future__ import annotations

import datetime as dt
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from decimal import Decimal
from typing import Any, NamedTuple

from txraft.parts.database import conversions, misfits
from txraft.parts.database.conversions import Form, Reading
from txraft.parts.database.engine import apsw
from txraft.parts.database.times import DAY_S, FIRST_UNIX_S, LAST_UNIX_S
from txraft.parts.database.tokens import lower, quoted

_IS_NUMBER = "v = CAST(v AS NUMERIC)"
"""Whether a numeric column would store `v` as a number. The comparison applies the same affinity as an INSERT."""
_IS_NUMERIC_TIME = f"{_IS_NUMBER} AND v + 0 NOT IN (0, -1)"
"""Whether `v` is a number other than those that programs use for "never", also beside texts."""

_IS_EXACT_NUMBER = "typeof(v) IN ('integer', 'real') OR v = CAST(v + 0 AS TEXT)"

_ISO_CLOCK = r"(?:[01]\d|2[0-3]):[0-5]\d(?::[0-5]\d(?:\.\d+)?)?(?:Z| ?[-+](?:[01]\d|2[0-3])(?::?[0-5]\d)?)?"
_ISO_TIME = re.compile(_ISO_CLOCK, re.A)
_ISO_DATETIME = re.compile(rf"\d{{4}}-\d\d-\d\d(?:[T ]{_ISO_CLOCK})?", re.A)
_DAY, _YEAR = r"(?:0?[1-9]|[12]\d|3[01])", r"(?:19|20)\d\d"
_OTHER_DATE = re.compile(
    rf"(?:{_DAY}([-/.]){_DAY}\1{_YEAR}|{_YEAR}([-/.]){_DAY}\2{_DAY}|{_DAY}/{_DAY}/\d\d|[0-3]\d\.[01]\d\.\d\d"
    rf"|(?:{_DAY}[- ]{conversions.MONTH}|{conversions.MONTH} {_DAY},?)[- ](?:\d\d|{_YEAR}))(?:,? \d?\d:\d\d.{{0,16}})?",
    re.I,
)


def _is_datetime(text: str) -> bool:
    try:
        return bool(_ISO_DATETIME.fullmatch(text) and dt.date.fromisoformat(text[:10]))
    except ValueError:
        return False


def _is_plain_fraction(start: int) -> str:
    """Return SQL for whether the end of `v`, from the position `start`, is spelled like that of a parameter in UTC."""
    end, digits = f"substr(v, {start})", "[0-9]" * 6
    has_digits = f"{end} GLOB '.{digits}' OR {end} GLOB '.{digits}+00:00'"
    return f"({end} IN ('', '+00:00') OR ({has_digits}) AND substr(v, {start}, 7) <> '.000000')"


class _Kind(NamedTuple):
    """
    A family of declared types.

    :ivar types: a regular expression for a word of the declared type.
    :ivar noun: what a value must be, for messages.
    :ivar is_plain: an SQL condition for values of `v` that need no warning, and as dates or times no further check.
        It keeps most values out of Python, which would be slower.
    :ivar accepts: whether a text fits. None if only numbers do.
    """

    types: str
    noun: str
    convert: Callable[[str, str, Collection[str]], Form | None]
    is_plain: str = _IS_EXACT_NUMBER
    accepts: Callable[[str], object] | None = None


_INTEGER = _Kind(r"(tiny|small|medium|big|u)?(int\d*|integer|serial)", "an integer", conversions.to_number)
_ROWID = _INTEGER._replace(types="")
_BOOLEAN = _Kind(r"bool|boolean", "0 or 1", conversions.to_number)
_FLOAT = _Kind(r"real|float\d*|double", "a number", conversions.to_number)
_NUMERIC = _Kind(r"numeric|number|dec|decimal|(small)?money", "a number", conversions.to_number)
_DATETIME = _Kind(
    r"(small)?datetime(2|offset)?|timestamp(tz)?|date time",
    "a time like 2030-12-31 23:59:00",
    conversions.to_datetime,
    f"substr(v, 1, 19) = datetime(substr(v, 1, 19), '+0 days') AND v > '0001' AND {_is_plain_fraction(20)}",
    _is_datetime,
)
_DATE = _Kind(
    r"date",
    "a date like 2030-12-31",
    conversions.to_date,
    "v = date(v, '+0 days') AND v > '0001'",
    lambda text: len(text) == 10 and _is_datetime(text),
)
_TIME = _Kind(
    r"time(tz)?",
    "a time like 23:59:00",
    conversions.to_time,
    f"substr(v, 1, 8) = time(v) AND v < '24' AND {_is_plain_fraction(9)}",
    _ISO_TIME.fullmatch,
)


def _kind_of(declared_type: str) -> _Kind | None:
    # Match whole words, because SQLite's own rule would take POINT and INTERVAL for integers.
    if re.search(r"char|clob|text|blob|array|\[", declared := lower(declared_type)):
        return None
    kinds = _INTEGER, _BOOLEAN, _FLOAT, _NUMERIC, _DATETIME, _DATE, _TIME
    return next((kind for kind in kinds if re.search(rf"\b({kind.types})\b", declared)), None)


def sql_name(name: str) -> str:
    """Return a name for the SQL in a message, quoted only if necessary."""
    return name if re.fullmatch(r"[A-Za-z_]\w*", name) and name.upper() not in apsw.keywords else quoted(name)


class Column:
    """
    A column of the file `source`, with the type that the class declares for it.

    :param is_required: whether the class forbids NULL.
    :param is_rowid: whether the column is the INTEGER PRIMARY KEY, which would replace NULL with a new id.
    """

    def __init__(
        self, source: apsw.Connection, table: str, name: str, declared_type: str, is_required: bool, is_rowid: bool
    ) -> None:
        self._source, self._table, self._name = source, sql_name(table), sql_name(name)
        self._title, self._is_required = f"{table}.{name}", is_required or is_rowid
        self._declared_type = declared_type
        self._kind = _ROWID if is_rowid else _kind_of(declared_type)

    def refusals(self) -> Iterator[str]:
        """Yield the lines of an error message about the values that don't fit, or nothing if all of them fit."""
        if (kind := self._kind) is None:
            return
        unfit = Counter(self._misfits(kind, self._name))
        if blanks := Counter({each: n for each, n in unfit.items() if isinstance(each, str) and not each.strip(" ")}):
            blank = Form(f"trim({self._name}) = ''", [Reading("NULL")])
            yield from self._advice(kind, blanks, None if self._is_required else blank)
        if others := unfit - blanks:
            yield from self._explain(kind, others)
        if kind in (_INTEGER, _FLOAT, _NUMERIC) and (rounded := Counter(self._rounded(kind))):
            yield f"{self._quote(rounded)} would lose digits as a float. Declare the column as TEXT."

    def warnings(self, is_strict: bool) -> Iterator[str]:
        """Yield warnings about values that fit, but may change their meaning. `is_strict` describes the table."""
        kind, judge = self._kind, misfits.Column(self._title, self._declared_type, is_strict)
        unusual = f"NOT coalesce({kind.is_plain}, v IS NULL)" if kind else "v NOTNULL"
        if kind is _TIME:
            if spelled := Counter(self._values(f"{unusual} AND NOT {_IS_NUMBER} AND v NOT GLOB '*[-+]??:??'")):
                yield f"{self._quote(spelled)} is spelled differently from a time parameter, and won't be equal to it."
            return
        for value in self._values(unusual):
            judge.check(value)
        yield from judge.warnings()
        if kind is None:
            yield from self._warn_about_dates()

    def _warn_about_dates(self) -> Iterator[str]:
        example = None
        for example in self._values("v <> '' AND v NOT GLOB '????-??-??*'"):
            if not isinstance(example, str) or not _OTHER_DATE.fullmatch(example):
                return
        if example is not None:
            yield (
                f"{self._title}: the values look like dates, such as {example!r}, but won't sort or compare by date. "
                "Convert them to the form 2030-12-31."
            )

    def _select(self, what: str, condition: str, value: str, where: str = "1") -> apsw.Cursor:
        """Query `v`, which is the expression `value` for each row that matches `where`."""
        # The file may declare a collation that only its own program has.
        rows = f"SELECT {self._name} COLLATE BINARY AS {self._name} FROM {self._table} NOT INDEXED"
        named = f"SELECT {value} AS v, {self._name} AS original FROM ({rows}) WHERE {where}"
        return self._source.execute(f"SELECT {what} FROM ({named}) WHERE {condition}")

    def _values(self, condition: str) -> Iterator[Any]:
        return (value for (value,) in self._select("v", condition, self._name))

    def _misfits(self, kind: _Kind, value: str, where: str = "1") -> Iterator[Any]:
        """Yield the original value of each row that matches `where`, if the SQL expression `value` doesn't fit."""
        fits = f"coalesce({kind.is_plain}, v IS NULL) OR {_IS_NUMBER}" if kind.accepts else _IS_NUMBER
        if kind is _ROWID:
            fits = "v = CAST(v AS INTEGER)"
        elif kind is _INTEGER:
            # SQLite reads 1.200 as 1.2, but in an integer column it probably means 1200.
            fits = f"{_IS_NUMBER} AND NOT (typeof(v) = 'text' AND v GLOB '*.???' AND abs(v) BETWEEN 1 AND 999.999)"
        for converted, original in self._select("v, original", f"NOT ({fits})", value, where):
            if not (kind.accepts and isinstance(converted, str) and kind.accepts(converted)):
                yield original
        if kind.accepts and where == "1" and self._are_numbers_wrong(kind):
            yield from self._values(_IS_NUMERIC_TIME)
        elif kind is _TIME and where == "1":
            yield from self._values(f"{_IS_NUMBER} AND v + 0 = -1")

    def _are_numbers_wrong(self, kind: _Kind) -> bool:
        """Return whether the numbers in a date or time column can't be used as Unix times or Julian days."""
        low, high = self._select("min(v + 0), max(v + 0)", _IS_NUMERIC_TIME, self._name).get
        if low is None:
            return False
        # Every number sorts before every text.
        if kind.accepts and any(map(kind.accepts, self._values("typeof(v) = 'text'"))):
            return True
        if low < FIRST_UNIX_S or high > LAST_UNIX_S:
            return True
        if kind is _TIME:
            # These are hours, such as 9.05, or a spreadsheet's fractions of a day, and not seconds since midnight.
            return bool(high <= 24 or low < 0 or high >= DAY_S)
        if self._select("count(*)", f"{_IS_NUMBER} AND v + 0 {conversions.JULIAN}", self._name).get:
            # Beside Unix times, such a number may be either. Before the year 1311 or after 3501, it is no likely day.
            return not (low > 2_200_000 and high < 3_000_000)
        # As Unix times, years, a spreadsheet's day numbers and dates without separators would all be in 1970.
        is_compact = low > 19 * 10**10 and high < 21 * 10**10
        return bool(is_compact or (low > 0 and high < 31_130_000))

    def _rounded(self, kind: _Kind) -> Iterator[Any]:
        """Yield the whole numbers that the column would change."""
        limit = 2**53 if kind is _FLOAT else 2**63 - 1
        for value in self._values(f"typeof(v) <> 'real' AND v + 0 NOT BETWEEN -{limit} AND {limit} AND {_IS_NUMBER}"):
            is_whole = re.fullmatch(r"\s*[-+]?\d+\s*", str(value))
            if is_whole and Decimal(value) not in (Decimal(float(value)), Decimal(repr(float(value)))):
                yield value

    def _explain(self, kind: _Kind, unfit: Counter[Any]) -> Iterator[str]:
        """Describe the first form of values that can be converted, or the values that prevent its conversion."""
        texts = [str(each) for each in unfit if not isinstance(each, bytes)]
        for form in self._forms(kind, texts):
            selected = [each for (each,) in self._select("DISTINCT v", "1", self._name, form.where)]
            if not (covered := Counter({each: unfit[each] for each in selected if each in unfit})):
                continue
            failures = [self._failures(kind, form.where, reading, selected) for reading in form.readings]
            if usable := [reading for reading, failed in zip(form.readings, failures, strict=True) if not failed]:
                yield from self._advice(kind, covered, Form(form.where, usable))
                return
            if culprits := Counter({each: unfit[each] for each in min(failures, key=len) if each in unfit}):
                unfit = culprits
                break
        example = next(iter(unfit))
        if isinstance(example, str) and re.fullmatch(r"\D{1,20}", example) and not self._is_required:
            missing = Form(f"{self._name} = {conversions.literal(example)}", [Reading("NULL", "it means no value")])
            yield from self._advice(kind, Counter({example: unfit[example]}), missing)
        else:
            yield from self._advice(kind, unfit, None)

    def _forms(self, kind: _Kind, texts: list[str]) -> Iterator[Form]:
        if any(each != each.strip(" ") for each in texts):
            yield Form(f"{self._name} <> trim({self._name})", [Reading(f"trim({self._name})")])
        if kind in (_DATETIME, _TIME):
            yield from conversions.out_of_range(self._name, has_date=kind is _DATETIME)
        form = next(filter(None, (kind.convert(each, self._name, texts) for each in texts)), None)
        if form is not None and form.readings:
            yield form

    def _failures(self, kind: _Kind, where: str, reading: Reading, selected: list[Any]) -> list[Any]:
        """Return the selected values that `reading` would misread, or convert into something that doesn't fit."""
        matches = re.compile(reading.pattern, re.I).fullmatch
        unconverted = {*self._misfits(kind, reading.value, where)}
        return [each for each in selected if each in unconverted or not matches(str(each))]

    def _advice(self, kind: _Kind, unfit: Counter[Any], form: Form | None) -> Iterator[str]:
        problem = f"{self._quote(unfit)} is not {kind.noun}."
        if form is None:
            yield f"{problem} Correct or delete such rows, or declare another type."
            return
        yield problem
        for value, assumption, _ in form.readings:
            yield f"  If {assumption}, run:" if assumption else "  Run:"
            yield f"    UPDATE {self._table} SET {self._name} = {value} WHERE {form.where};"

    def _quote(self, values: Counter[Any]) -> str:
        more = values.total() - 1
        return f"{self._title}: {next(iter(values))!r:.80}{f' (and {more:,} more)' * bool(more)}"

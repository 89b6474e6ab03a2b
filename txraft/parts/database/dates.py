"""
Makes SQL's date functions use the cluster's clock, and never the host's time zone.

From revision 3 on, `'now'` is `self.now`, because SQLite asks the connection's virtual file system for the time. SQLite
itself rejects `'now'` in a *fixed* place, where the result must never change: an index, a generated column or a CHECK.

Only a modifier, such as `'localtime'`, can use the host's time zone, so txraft overrides only the calls with modifiers.
An overriding function can't tell whether it is called from a fixed place. So during a write, it rejects `'now'` if its
arguments match a call in a fixed place of the schema. A literal `'now'` in the statement itself is first rewritten to
an equivalent expression, so that it can't match by mistake.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from txraft.errors import DatabaseError
from txraft.parts.database.engine import apsw, connect
from txraft.parts.database.tokens import lower, spans, words

WITHOUT_MODIFIERS = {"date": 1, "time": 1, "datetime": 1, "julianday": 1, "unixepoch": 1, "strftime": 2, "timediff": 2}
"""For each date function, the number of arguments before its modifiers. The last of these is the time value."""

FIXED = "'now' is not allowed in an index, a generated column or a CHECK, also as a row's value; store a time"

_NOW = "strftime('%Y-%m-%d %H:%M:%f')"


class CallSite(NamedTuple):
    """
    A date function call with modifiers, as found in the text of a statement.

    :ivar texts: for each argument, its value if it is a string literal, and otherwise None.
    :ivar time_at: the index of the first token of the time argument.
    """

    name: str
    texts: tuple[str | None, ...]
    time_at: int

    def may_match(self, name: str, arguments: Sequence[object]) -> bool:
        """Return whether a run-time call of the function `name` with `arguments` could come from this call site."""
        if (name, len(arguments)) != (self.name, len(self.texts)):
            return False
        return all(text in (None, value) for text, value in zip(self.texts, arguments, strict=True))


class Dates:
    """
    Evaluates the overridden date functions for one connection, using a separate in-memory connection.

    :param vfs: the name of the virtual file system from which SQLite gets the time.
    :ivar has_read_clock: set by the connection whenever SQLite asks for the time.
    """

    def __init__(self, vfs: str) -> None:
        self._vfs, self.has_read_clock = vfs, False
        self.raw: apsw.Connection | None = None

    def close(self) -> None:
        if self.raw is not None:
            self.raw.close(True)

    def _value(self, sql: str, arguments: Sequence[Any]) -> Any:
        if self.raw is None:
            self.raw = connect(":memory:", vfs=self._vfs)
        return self.raw.execute(sql, arguments).fetchall()[0][0]

    def without_clock(self, name: str, arguments: Sequence[Any], advice: str) -> Any:
        """
        Evaluate a date function, and raise `DatabaseError` with `advice` if it would use the clock or the time zone.

        The call is evaluated in a generated column, where SQLite itself rejects such uses.
        """
        try:
            return self._value(_in_generated_column(name, len(arguments)), arguments)
        except apsw.SQLError as error:
            if "non-deterministic" not in str(error):
                raise DatabaseError(str(error)) from None
        raise DatabaseError(f"{name}() would use {advice}")

    def with_clock(self, name: str, arguments: Sequence[Any], fixed: Callable[[], Iterable[CallSite]]) -> Any:
        """
        Evaluate a date function with modifiers, allowing the cluster's clock but not the host's time zone.

        `fixed` returns the schema's calls that must not read the clock.
        """
        if any(map(may_be_zone, arguments[WITHOUT_MODIFIERS[name] :])):
            advice = "the time zone of one server; leave out 'localtime' and 'utc', since 'now' is self.now in UTC"
            return self.without_clock(name, arguments, advice)
        self.has_read_clock = False
        value = self._value(_in_select(name, len(arguments)), arguments)
        if self.has_read_clock and any(call.may_match(name, arguments) for call in fixed()):
            raise DatabaseError(
                f"{FIXED}. One of them has this call of {name}(); in a default or a trigger, write CURRENT_TIMESTAMP"
            )
        return value


def may_be_zone(modifier: object) -> bool:
    """Return whether a date modifier may use the host's time zone, as `'localtime'` and `'utc'` do."""
    text = modifier[:9].decode("latin-1") if isinstance(modifier, bytes) else modifier
    return isinstance(text, str) and text[:9].lower().startswith(("utc", "localtime"))


@functools.cache
def _in_select(name: str, count: int) -> str:
    return f"SELECT {name}({', '.join('?' * count)})"


@functools.cache
def _in_generated_column(name: str, count: int) -> str:
    columns = [f"a{number}" for number in range(count)]
    table, listed = f"{name}_{count}", ", ".join(["id", *columns])
    return (
        f"CREATE TABLE IF NOT EXISTS {table} ({listed}, result AS ({name}({', '.join(columns)})), PRIMARY KEY (id));"
        f"REPLACE INTO {table} ({listed}) VALUES (1{', ?' * count}) RETURNING result"
    )


# -- finding date calls in SQL text


def fixed_calls(sql: str) -> list[CallSite]:
    """
    Return the date function calls that a CREATE or ALTER puts into an index, a generated column or a CHECK.

    Only calls with modifiers, such as `date(x, '+1 day')`, are returned.
    """
    return [*calls_in(_fixed_words(sql))]


def fixed_clocks(sql: str) -> Iterator[str]:
    """
    Yield the name of each date function that always reads the clock in an index, a generated column or a CHECK.

    Unlike `fixed_calls`, this includes calls without modifiers.
    """
    tokens = _fixed_words(sql)
    for at, name in enumerate(tokens[:-1]):
        if tokens[at + 1] == "(" and (plain := WITHOUT_MODIFIERS.get(name)):
            arguments = [tokens[each] for each in _arguments(tokens, at + 1) if tokens[each]]
            texts = {lower(_text(each) or "") for each in arguments[:plain]}
            if len(arguments) < plain or texts & {"now", "subsec", "subsecond"}:
                yield name


def _fixed_words(sql: str) -> list[str]:
    tokens = words(sql)
    head = tokens[: [*tokens, "("].index("(")]
    if head[:1] != ["alter"] and ("as" in head or not {"table", "index"} & {*head[:3]}):
        return []
    for at in reversed(range(len(tokens) - 1)):
        if tokens[at : at + 2] == ["default", "("]:
            del tokens[at : _arguments(tokens, at + 1)[-1].stop + 1]
    return tokens


def with_plain_now(sql: str, fixed: Sequence[CallSite]) -> str:
    """
    Rewrite literal `'now'` arguments to an equivalent expression, so that they can't match a call in `fixed`.

    `fixed` has the schema's calls in indexes, generated columns and CHECKs, where `'now'` is rejected.
    """
    names, places = {call.name for call in fixed}, spans(sql)
    calls = [call for call in calls_in(words(sql)) if call.name in names]
    found = [call.time_at for call in calls if lower(call.texts[WITHOUT_MODIFIERS[call.name] - 1] or "") == "now"]
    for start, stop in (places[at] for at in sorted(found, reverse=True)):
        sql = sql[:start] + _NOW + sql[stop:]
    return sql


def calls_in(tokens: list[str]) -> Iterator[CallSite]:
    """Yield the date function calls with modifiers in `tokens`, which is a result of `words`."""
    for at, token in enumerate(tokens[:-1]):
        if tokens[at + 1] == "(" and (plain := WITHOUT_MODIFIERS.get(name := token.strip('"`[]'))):
            arguments = _arguments(tokens, at + 1)
            if len(arguments) > plain:
                yield CallSite(name, tuple(_text(tokens[each]) for each in arguments), arguments[plain - 1].start)


def _arguments(tokens: list[str], opening: int) -> list[slice]:
    """Return a slice of `tokens` for each comma-separated item in the parentheses that open at index `opening`."""
    found, start, depth = [], opening + 1, 0
    for at in range(opening, len(tokens)):
        depth += (tokens[at] == "(") - (tokens[at] == ")")
        if not depth or (depth == 1 and tokens[at] == ","):
            found.append(slice(start, at))
            start = at + 1
        if not depth:
            return found
    return [*found, slice(start, len(tokens))]


def _text(tokens: list[str]) -> str | None:
    return tokens[0][1:-1].replace("''", "'") if len(tokens) == 1 and tokens[0][0] == "'" else None

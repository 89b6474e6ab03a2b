"""Finds what SQLite accepts in a schema, but txraft refuses as soon as a statement computes it."""

from __future__ import annotations

from collections.abc import Iterator

from txraft.parts.database import dates, schema
from txraft.parts.database.tokens import canonical, words


def about(text: str) -> Iterator[str]:
    """Yield a sentence for each such call in a default, a CHECK, a generated column, an index, a view or a trigger."""
    for sql in schema.statements(text):
        kind, name, *_ = (each for each in words(sql)[1:] if each not in ("unique", "if", "not", "exists"))
        for what, advice in dict.fromkeys(_calls_in(sql)):
            yield f"the {kind} {canonical(name)} has {what}, so each statement that computes it will fail; {advice}"


def _calls_in(sql: str) -> Iterator[tuple[str, str]]:
    for call in dates.calls_in(words(sql)):
        for zone in filter(dates.may_be_zone, call.texts[dates.WITHOUT_MODIFIERS[call.name] :]):
            yield f"'{zone}' in {call.name}()", "leave it out: servers may be in different time zones, and 'now' is UTC"
    for name in dates.fixed_clocks(sql):
        yield f"{name}() of 'now' in an index, a generated column or a CHECK", "use a trigger, or store the time"

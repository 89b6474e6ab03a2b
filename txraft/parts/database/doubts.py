"""Schema warnings: finds date calls that SQLite accepts in a schema, but that fail when a statement evaluates them."""

from __future__ import annotations

from collections.abc import Iterator

from txraft.parts.database import dates, schema
from txraft.parts.database.tokens import canonical, words


def about(text: str) -> Iterator[str]:
    """
    Yield a warning for each date function call in the schema `text` that will fail when it is evaluated.

    This covers defaults, CHECKs, generated columns, indexes, views and triggers.
    """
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

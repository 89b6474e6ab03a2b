"""
Tries a script before it becomes an entry, since an entry can't be interrupted.

The trial runs the entry's code on a draft of the pages. So it can be given up at any moment, and a forked child can run
it without writing to the server's file.
"""

from __future__ import annotations

import math
import time

import msgspec

from txraft.errors import DatabaseError, DatabaseFailed
from txraft.parts.database import doubts, schema
from txraft.parts.database.pages import Draft, new_file
from txraft.parts.database.store import Store
from txraft.parts.database.tokens import lower
from txraft.typed.versions.scripts import Script


class Tried(msgspec.Struct, frozen=True):
    """
    The result of a trial.

    :ivar script: with its `after`.
    :ivar problem: why it has failed; empty if it hasn't.
    :ivar is_late: it was interrupted, so nothing else is known.
    :ivar removed: what the schema no longer has, such as `column orders.note`.
    """

    script: Script
    changed: int = 0
    seconds: float = 0.0
    problem: str = ""
    is_late: bool = False
    removed: list[str] = []


class Trial(Store):
    """A store for one trial. Its failure doesn't stop the server. The limits are processor time and real time."""

    def __init__(self, store: Store, limit_s: float, wall_s: float = math.inf) -> None:
        super().__init__(store._part)
        self.directory, self._max_bytes, self._view = store.directory, store.max_bytes, store.freeze()
        self._limit_s, self._wall_at = limit_s, time.monotonic() + wall_s
        self._started_s, self._was_late = time.thread_time(), False

    def run(self, script: Script) -> Tried:
        """Try the script, and close this store."""
        try:
            self.install(Draft(self._view, new_file(self.directory)))
            before, had = self._schema() if script.before else ("", {})
            changed = self.run_script(script)
            after, has = self._schema() if script.before else ("", {})
            removed = [name for name, table in had.items() if name not in has and (not table or table in has)]
            problem = min({*doubts.about(after)} - {*doubts.about(before)}, default="")
            seconds = time.thread_time() - self._started_s
            return Tried(msgspec.structs.replace(script, after=after), changed, seconds, problem, removed=removed)
        except DatabaseError as error:
            return Tried(script, problem=str(error), is_late=self._was_late)
        except DatabaseFailed as error:
            # The rest of the text is for a server that stops.
            return Tried(script, problem=f"in the trial, {str(error).partition('. ')[0]}", is_late=self._was_late)
        finally:
            self.close()
            del self._view

    def _schema(self) -> tuple[str, dict[str, str]]:
        """Return the schema, and the names of its objects and stored columns. A column's value is its table."""
        names = dict.fromkeys(schema.objects(self.connection), "")
        for table in schema.tables(self.connection):
            names |= {lower(f"column {table.name}.{each}"): lower(f"table {table.name}") for each in table.stored}
        return schema.text_of(self.connection), names

    def _is_late(self) -> bool:
        self._was_late = time.thread_time() - self._started_s > self._limit_s or time.monotonic() > self._wall_at
        return self._was_late

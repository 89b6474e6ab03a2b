"""Reads a snapshot's attributes without the user's classes that wrote it. See `txraft.typed.snapshots.image`."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from itertools import islice
from typing import Any

import attrs

from txraft.typed.snapshots.image import Image, Reader, Reading
from txraft.typed.values.records import ENUM, ROW


@attrs.frozen(eq=False)
class Stored:
    """
    A placeholder for a stored object of a user's class. `name` is the class's name according to `Classes.name_of`.
    """

    name: str

    @property
    def title(self) -> str:
        """The name of the class in the user's source."""
        return self.name.partition("#")[0]


@attrs.frozen(eq=False)
class StoredMember(Stored):
    """A stored enum member. If its value isn't a string or a small number, `value` is a list with the member's name."""

    value: Any


@attrs.frozen(eq=False)
class StoredRow(Stored):
    """A stored named tuple."""

    items: tuple[Any, ...]


@attrs.frozen(eq=False)
class StoredRecord(Stored):
    """A stored record. `values` also includes any attributes that aren't among its declared `fields`."""

    fields: list[str]
    values: dict[str, Any]


class StoredFactory(Stored):
    """A placeholder for the user's class that is the `default_factory` of a stored `defaultdict`."""

    def __call__(self) -> object:
        raise KeyError(self.name)


def read_classless(chunks: Iterable[bytes]) -> dict[str, Any]:
    """
    Decode a snapshot's attributes, with `Stored` placeholders for users' objects. The keys include each part's path.

    :raises ValueError: the chunks are damaged.
    """
    reader = _ClasslessReader(Image(object, {}, ()))
    for chunk in chunks:
        reader.add(chunk)
    return reader.finish()


class _ClasslessReader(Reader):
    def _attributes(self) -> Generator[None, Any, None]:
        state = {}
        for name in (yield):
            [state[name]] = self._values(iter((yield)))
            while self._unfilled:
                yield from self._fill(*self._unfilled.popleft())
        self._late.finish()
        self._state = state
        yield

    def _column(self, code: str, first: Any, *rest: Any) -> Reading:
        if code == ENUM:
            return [StoredMember(first, value) for value in rest[0]]
        if code == ROW:
            items = iter((yield))
            return [StoredRow(first, (*islice(items, length),)) for length in rest[0]]
        return (yield from super()._column(code, first, *rest))

    def _class(self, family: str, name: str) -> StoredFactory:
        return StoredFactory(name)

    def _records(
        self, kind: Any, size: int, is_mutable: bool, fields: list[str], keys: list[str], has_lost: bool
    ) -> Reading:
        records = [StoredRecord(kind.name, fields, {}) for _ in range(size)]
        if is_mutable:
            self._numbered(records)
        for key in keys:
            for record, value in zip(records, (yield), strict=True):
                record.values[key] = value
        return records

"""Reads a snapshot's attributes without the user's classes that wrote it. See `txraft.typed.snapshots.image`."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from itertools import islice
from typing import Any

import attrs

from txraft.typed.snapshots.image import Image
from txraft.typed.snapshots.reader import Reader, Reading
from txraft.typed.snapshots.storable import TEXT
from txraft.typed.values.class_names import title_in
from txraft.typed.values.objects import SORTED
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
        return title_in(self.name)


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


@attrs.frozen(eq=False)
class StoredModel(StoredRecord):
    """A stored pydantic model. `data` has its `given` fields, its `private` attributes and its `extras`."""

    data: dict[str, Any]


@attrs.frozen(eq=False)
class StoredObject(StoredRecord):
    """A stored object of a plain class. `state` is empty, or else has only the result of its `__getstate__`."""

    state: list[Any]


@attrs.frozen
class StoredText(Stored):
    """A stored address, URL or secret. `name` is that of its `Text`."""

    plain: Any = attrs.field(repr=False)


class StoredSortedDict(dict[Any, Any]):
    """The items of a `SortedDict`, whose keys can't be compared yet. `name` is the name of the real class."""

    name = "SortedDict"


class StoredSortedList(list[Any]):
    name = "SortedList"


class StoredSortedSet(list[Any]):
    name = "SortedSet"


_SORTED = {each.name: each for each in (StoredSortedDict, StoredSortedList, StoredSortedSet)}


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
        if code == TEXT:
            return [StoredText(first, each) for each in (yield)]
        if code in SORTED:
            return self._containers(_SORTED[code], first, *rest)
        return (yield from super()._column(code, first, *rest))

    def _class(self, family: str, name: str) -> StoredFactory:
        return StoredFactory(name)

    def _records(
        self, kind: Any, size: int, is_mutable: bool, fields: list[str], keys: list[str], has_lost: bool
    ) -> Reading:
        records = [StoredRecord(kind.name, fields, {}) for _ in range(size)]
        return (yield from self._filled(records, is_mutable, keys))

    def _filled(self, records: list[Any], is_mutable: bool, keys: list[str]) -> Reading:
        if is_mutable:
            self._numbered(records)
        for key in keys:
            for record, value in zip(records, (yield), strict=True):
                record.values[key] = value
        return records

    def _models(
        self,
        kind: Any,
        size: int,
        is_mutable: bool,
        fields: list[str],
        names: list[str],
        private_names: list[str],
        choices: list[list[str]],
        chosen: list[int],
    ) -> Reading:
        models = [StoredModel(kind.name, fields, {}, {"given": choices[each], "private": {}}) for each in chosen]
        yield from self._filled(models, is_mutable, names)
        for name in private_names:
            for model, value in zip(models, (yield), strict=True):
                model.data["private"][name] = value
        for model, extras in zip(models, (yield), strict=True):
            model.data["extras"] = extras
        return models

    def _objects(self, kind: Any, size: int, optional: list[str], names: list[str]) -> Reading:
        return (yield from self._filled([StoredObject(kind.name, names, {}, []) for _ in range(size)], True, names))

    def _states(self, kind: Any, size: int, optional: list[str]) -> Reading:
        objects = self._numbered([StoredObject(kind.name, [], {}, []) for _ in range(size)])
        for each, state in zip(objects, (yield), strict=True):
            each.state.append(state)
        return objects

"""Lists the alternatives of an annotation, including the types that msgspec only knows by their form."""

from __future__ import annotations

from typing import Any, NamedTuple, Union

from msgspec import inspect as kinds

from txraft.typed.values.forms import COLLECTIONS, mark_of
from txraft.typed.values.objects import is_object, is_sorted
from txraft.typed.values.texts import Text, text_of


class MappingOf(NamedTuple):
    """An annotation with a subclass of `dict`, such as `Counter[str]`. Its types are nodes of `msgspec.inspect`."""

    container: Any
    key_type: Any
    value_type: Any


class CollectionOf(NamedTuple):
    """An annotation with a `deque`, a `SortedList` or a `SortedSet`."""

    container: Any
    item_type: Any


class Plain(NamedTuple):
    """An annotation with a plain class."""

    cls: type


def choices_of(kind: Any) -> list[Any]:
    """Return a type's alternatives, as nodes of `msgspec.inspect`, as the classes above, or as a `Text`."""
    if isinstance(kind, kinds.UnionType):
        return [each for member in kind.types for each in choices_of(member)]
    if not isinstance(kind, kinds.Metadata):
        return [kind]
    mark, form = mark_of(kind), kind.type
    if mark is Union:
        return [each for member in form.item_types for each in choices_of(member)]  # type: ignore[attr-defined]
    return [found] if isinstance(mark, type) and (found := _marked(mark, form)) else choices_of(form)


def _marked(mark: type, form: Any) -> MappingOf | CollectionOf | Plain | Text | None:
    if mark not in COLLECTIONS and not is_sorted(mark):
        return Plain(mark) if is_object(mark) else text_of(mark)
    names = "key_type", "value_type", "item_type"
    inner = [*getattr(form, "item_types", ()), *(getattr(form, it) for it in names if hasattr(form, it)), None, None]
    return MappingOf(mark, *inner[:2]) if issubclass(mark, dict) else CollectionOf(mark, inner[0])

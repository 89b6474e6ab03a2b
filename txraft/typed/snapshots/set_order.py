"""
Orders the items of a set in the same way in every process, so that equal states have equal snapshots.

An object is usually hashed by its address, and may lead to the whole state. So the items are sorted by their
*outlines*: digests of their first few levels. Items that look alike are told apart by the places from which the state
refers to them.
"""

from __future__ import annotations

import contextlib
import functools
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from itertools import chain, count
from typing import Any

from txraft.typed.snapshots import digest_format as form
from txraft.typed.snapshots.contents import Shape
from txraft.typed.snapshots.digest import of_other
from txraft.typed.snapshots.storable import ATOMS
from txraft.typed.values.encoding import sorted_items

_DEPTHS = 1, 3, 12
"""The depths of the outlines to try. Each is computed only for the items that the previous one can't tell apart."""


class SetOrder:
    """
    Orders the sets of one state, which must not change in the meantime.

    :param roots: the values of the state's attributes.
    :param shape_of: see `contents.shape_of`.
    """

    def __init__(self, roots: Iterable[object], shape_of: Callable[[type], Shape | None]) -> None:
        self._roots: list[Any] = [*roots]
        self._shape_of = shape_of
        # With each outline is its value, since `__getstate__` returns new objects, whose `id` must not be reused.
        self._outlines: dict[tuple[int, int], tuple[bytes, object]] = {}

    def sorted(self, items: Collection[Any]) -> Collection[Any]:
        """Return the items of a set in order."""
        kinds = {*map(type, items)}
        if len(items) < 2 or ATOMS.issuperset(map(type, chain.from_iterable(items)) if kinds == {tuple} else kinds):
            return sorted_items(items)
        return self._sorted(items, lambda item: self._places.get(id(item), []))

    def _sorted(self, items: Collection[Any], places_of: Callable[[Any], list[int]]) -> list[Any]:
        items = [*items]
        keys: list[Any] = [b""] * len(items)
        alike: Iterable[int] = range(len(items))
        for depth in _DEPTHS:
            for index in alike:
                keys[index] += self._outline(items[index], depth)
            counts = Counter(keys)
            alike = [index for index in alike if counts[keys[index]] > 1]
        if alike:
            places = {index: places_of(items[index]) for index in alike}
            keys = [(key, places.get(index)) for index, key in enumerate(keys)]
        return [items[index] for index in sorted(range(len(items)), key=keys.__getitem__)]

    def _outline(self, value: Any, depth: int) -> bytes:
        try:
            if (encoder := form.ENCODERS.get(kind := type(value))) is not None:
                return encoder(value)
            if (shape := self._shape_of(kind)) is None:
                return of_other(value)
            if not depth:
                return form.encode(shape.tag)
            if known := self._outlines.get((id(value), depth)):
                return known[0]
            inner = [self._outline(each, depth - 1) for each in shape.items_of(value)[0]]
        except TypeError:
            return b""  # The writer refuses such a value later, with advice.
        outline = form.of_container(shape.tag, inner, lambda count: None)
        # Many items may lead to the same large container.
        if depth > 1 or len(inner) > 32:
            self._outlines[id(value), depth] = outline, value
        return outline

    @functools.cached_property
    def _places(self) -> dict[int, list[int]]:
        """Number all references in the state, and return the numbers of those to each value, by its `id`."""
        places: dict[int, list[int]] = defaultdict(list)
        numbers, waiting, sets, seen = count(), deque(self._roots), deque[Any](), dict[int, object]()
        value: Any
        while waiting or sets:
            if not waiting:
                # Enter a set last, when most of its items have places that tell them apart.
                waiting += self._sorted(sets.popleft(), lambda item: places[id(item)])
            elif (shape := self._shape_of(type(value := waiting.popleft()))) is not None:
                places[id(value)].append(next(numbers))
                if id(value) in seen:
                    continue
                seen[id(value)] = value
                if shape.tag is form.SET:
                    sets.append(value)
                    number = next(numbers)
                    for item in value:
                        places[id(item)].append(number)
                else:
                    with contextlib.suppress(TypeError):  # As in `_outline`.
                        waiting += (each for each in shape.items_of(value)[0] if type(each) not in ATOMS)
        return places

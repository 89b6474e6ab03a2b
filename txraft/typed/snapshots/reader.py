"""Rebuilds the state of a typed machine from the pieces of a snapshot. `image` defines the format."""

from __future__ import annotations

import gc
from collections import defaultdict, deque
from collections.abc import Generator, Iterator
from itertools import islice, repeat
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from txraft.errors import WrongVersion
from txraft.typed.snapshots.completion import Completion
from txraft.typed.snapshots.conversion import OldMember, reencoded, replace_enums
from txraft.typed.snapshots.scalars import OF_PLAIN, UNDO_ADVICE, members_of
from txraft.typed.snapshots.storable import CONTAINERS, FACTORIES, LOCK, MODEL, STATE, TEXT
from txraft.typed.values.encoding import PLAIN, classes_in, is_state_only
from txraft.typed.values.objects import (
    LOCK_FACTORIES,
    SORTED,
    Changes,
    PlainObject,
    filler_of,
    is_sorted,
    object_of,
    sorted_class,
)
from txraft.typed.values.records import ENUM, OBJECT, RECORD, ROW, Incomplete, complete_all
from txraft.typed.values.texts import text_named
from txraft.util.fields import is_model
from txraft.util.records import private_factories, record_of

if TYPE_CHECKING:
    from txraft.typed.snapshots.image import Image

LENGTH_BYTES = 8
"""The size of the length that precedes each piece."""

_FACTORY = "factory"
"""Stands for the family of a `default_factory`, which is a record or a plain class."""

_NO_CHANGES = Changes(set(), set(), {})
_decode = msgspec.msgpack.Decoder().decode

Reading = Generator[None, list[Any], list[Any]]
"""A generator that decodes one column of a snapshot. Each `yield` receives the values of its next child column."""


class Reader:
    """
    Rebuilds a machine's attributes from a snapshot, one chunk at a time.

    :param is_upgrade: whether the snapshot is from an earlier version of the class, in which case `__post_init__` may
        have attributes to add.
    :param is_replayed: whether this read is part of applying a log entry, and so must produce the same state as in
        release 0.5.
    :ivar has_added_fields: whether a record was given a field that the writer's class didn't have.
    """

    def __init__(self, image: Image, is_upgrade: bool = False, is_replayed: bool = False) -> None:
        self._image = image
        self._is_upgrade, self._is_replayed = is_upgrade, is_replayed
        self.has_added_fields = False
        self._data = bytearray()
        self._state: dict[str, Any] | None = None
        self._numbers: list[Any] = []  # The mutable objects, by number.
        self._mutables = 0  # Counts the columns with mutable objects, to detect mutable keys.
        self._unfilled: deque[tuple[list[Any], list[int]]] = deque()
        self._may_lack_classes = self._replaces_enums = False
        # Work that must wait until the whole state is read.
        self._late = Completion()
        self._incomplete: list[Incomplete] = []
        self._steps = self._attributes()
        next(self._steps)

    def add(self, chunk: bytes) -> None:
        """
        Decode the next chunk of the snapshot.

        :raises ValueError: the chunk is damaged.
        :raises WrongVersion: it doesn't fit the machine's classes.
        """
        self._data += chunk
        # Collect garbage only between chunks, or the collector would take half of the time, and more for models.
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            self._read_pieces()
        finally:
            if was_enabled:
                gc.enable()

    def _read_pieces(self) -> None:
        data = self._data
        while (stop := LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES])) <= len(data):
            try:
                self._steps.send(_decode(data[LENGTH_BYTES:stop]))
            except (LookupError, TypeError, AttributeError, StopIteration, RuntimeError, msgspec.DecodeError) as error:
                raise ValueError(f"the snapshot is malformed: {error!r}") from error
            del data[:stop]

    def finish(self) -> dict[str, Any]:
        """
        Return the restored attributes by name, after the last chunk.

        :raises ValueError: chunks are missing.
        """
        if self._state is None or self._data:
            raise ValueError("the snapshot is truncated")
        # Break the reference cycle with the generator, which would keep the whole state alive until a full collection.
        self._steps.close()
        return self._state

    def _attributes(self) -> Generator[None, Any, None]:
        """Rebuild all attributes. Each `yield` receives the next decoded piece of the snapshot."""
        state, converted, new_enums, types = {}, [], {}, self._image.types
        for name, old_labels in (yield).items():
            self._classes = self._image.classes[name]
            written, own = {*old_labels}, {*self._image.labels[name]}
            self._may_lack_classes = not written <= own
            # A writer with a newer class has only widened the type. Don't convert in that case, because the conversion
            # would lose the attributes that aren't fields.
            is_converted = self._may_lack_classes and (self._is_upgrade or not own <= written)
            self._replaces_enums = (
                is_converted
                and all(each.startswith(("EnumType ", "literal ")) for each in written - own)
                and (self._classes.has_attrs or not self._is_replayed)
            )
            if self._replaces_enums:
                new_enums[name] = [it for it in classes_in([types[name]]) if f"EnumType {it.__name__}" in own - written]
            elif is_converted and (is_state_only(types[name]) or any(it.startswith(f"{OBJECT} ") for it in written)):
                self._may_lack_classes = False  # A conversion would need to encode plain objects.
            elif is_converted:
                converted.append(name)
            [state[name]] = self._values(iter((yield)))
            while self._unfilled:
                yield from self._fill(*self._unfilled.popleft())
        self._late.finish()
        # Replace the enums first, because a `__post_init__` may compute a new field from an enum member.
        for name, enums in new_enums.items():
            state[name] = replace_enums(state[name], types[name], enums)
        complete_all(self._incomplete)
        for name in converted:
            state[name] = reencoded(state[name], types[name], f"{self._image.name}.{name}")
        self._state = state
        yield
        raise ValueError("the snapshot goes on after its end")

    def _fill(self, containers: list[Any], lengths: list[int]) -> Generator[None, Any, None]:
        kind = type(containers[0])
        fill = filler_of(kind)
        items: Iterator[Any] = iter(())
        available, is_late = 0, False
        for container, length in zip(containers, lengths, strict=True):
            if 0 < length <= available and not is_late:
                # A shortcut for the many small containers whose items are all in this piece.
                fill(container, islice(items, length))
                available -= length
                continue
            while length:
                if not available:
                    columns, before = iter((yield)), self._mutables
                    keys = self._values(columns)
                    # The hash of a mutable key may depend on a list that is still empty.
                    is_late |= self._mutables > before and _reads_keys(kind, keys)
                    items = zip(keys, self._values(columns), strict=True) if issubclass(kind, dict) else iter(keys)
                    available = len(keys)
                taken = min(length, available)
                if is_late:
                    self._late.add_items(container, islice(items, taken))
                else:
                    fill(container, islice(items, taken))
                length, available = length - taken, available - taken

    def _values(self, columns: Iterator[list[Any]]) -> list[Any]:
        """Decode the snapshot's next column, with the columns of its items or fields, and return its values."""
        stack: list[Reading] = []
        while True:
            stack.append(self._column(*next(columns)))
            values: Any = None
            while True:
                try:
                    stack[-1].send(values)
                    break
                except StopIteration as stop:
                    stack.pop()
                    values = stop.value
                    if not stack:
                        return list(values)

    def _column(self, code: str, first: Any, *rest: Any) -> Reading:
        if code == "plain":
            return list(first)
        if code == "mixed":
            parts = []
            for _ in range(max(first) + 1):
                parts.append(iter((yield)))  # noqa: PERF401 - a comprehension can't yield
            return [*map(next, map(parts.__getitem__, first))]
        if code == "same":
            self._mutables += 1
            return [*map(self._numbers.__getitem__, first)]
        if code in OF_PLAIN:
            values = [*map(OF_PLAIN[code], first)]
            return self._numbered(values) if code == "bytearray" else values
        if code in ("tuple", "frozenset"):
            return [*map(tuple if code == "tuple" else frozenset, map(islice, repeat(iter((yield))), first))]
        if code in CONTAINERS:
            return self._containers(CONTAINERS[code], first, *rest)
        if code in SORTED:
            self._late.is_ordered = True
            return self._containers(sorted_class(code) or _not_imported(code), first, *rest)
        if code == TEXT:
            return [*map((text_named(first) or _not_imported(first)).from_plain, (yield))]
        if code == LOCK:
            return [LOCK_FACTORIES[first]() for _ in range(rest[0])]
        if code == MODEL:
            return (yield from self._models(_checked(self._class(RECORD, first), is_a_model=True), *rest))
        if code in (OBJECT, STATE):
            self._late.is_ordered = True
            return (yield from (self._objects if code == OBJECT else self._states)(self._class(OBJECT, first), *rest))
        kind = self._class(code, first)
        if code == ENUM and kind is None and self._replaces_enums:
            return [*map(OldMember, rest[0])]
        if code == ENUM:
            return list(rest[0]) if kind is None else members_of(kind, rest[0])
        if code == ROW:
            return [*map(tuple.__new__, repeat(kind or tuple), map(islice, repeat(iter((yield))), rest[0]))]
        return (yield from self._records(_checked(kind, is_a_model=False), *rest))

    def _class(self, family: str, name: str) -> Any:
        """
        Look up a class by its name in the snapshot.

        Return None if this server's version doesn't have the class. Its objects are then restored as plain values.
        """
        find = self._classes.find
        kind = (find(RECORD, name) or find(OBJECT, name)) if family == _FACTORY else find(family, name)
        if kind is None and not self._may_lack_classes:
            missing = f"the snapshot has a {name}, and {self._image.name} has no such class"
            if self._classes.is_wide:
                raise WrongVersion(f"{missing}. {UNDO_ADVICE}")
            raise ValueError(f"{missing}; add it again")
        return kind

    def _factory(self, name: str) -> Any:
        if name in FACTORIES:
            return FACTORIES[name]
        if name in SORTED and sorted_class(name):
            return sorted_class(name)
        return self._class(_FACTORY, name)

    def _numbered(self, objects: list[Any]) -> list[Any]:
        self._mutables += 1
        self._numbers += objects
        return objects

    def _containers(self, kind: Any, lengths: list[int], options: list[Any]) -> list[Any]:
        containers: list[Any]
        self._image.restored.add(kind)
        if kind is deque:
            containers = [deque(maxlen=maxlen) for maxlen in options]
        elif kind is defaultdict:
            containers = [kind(name and self._factory(name)) for name in options]
        else:
            containers = [kind() for _ in lengths]
        if any(lengths):
            self._unfilled.append((containers, lengths))
        return self._numbered(containers)

    def _records(
        self, kind: Any, size: int, is_mutable: bool, fields: list[str], keys: list[str], has_lost: bool
    ) -> Reading:
        if kind is None:
            return (yield from self._as_dicts(size, is_mutable, keys))
        about, kept = record_of(kind), []
        records = about.make(size)
        # pydantic uses each model's `__dict__` anyway, and bypassing its `__setattr__` is slower.
        dicts: list[Any] = [*map(vars, records)] if about.is_model else []
        if is_mutable:
            self._numbered(records)
        for key in keys:
            values = yield
            name = about.fields.get(key, key)
            # Skip a field that this class doesn't have, which a server with a newer version has written.
            if key in about.fields or (key not in fields and (about.has_dict or name in about.slots)):
                about.set(records, name, values, dicts)
                kept.append(name)
        added = [name for key, name in about.fields.items() if key not in fields and name not in kept]
        for name in {*about.fields.values()} - {*kept}:
            about.unset(records, name)
        for name in added:
            if name not in about.derived:
                about.set_default(records, name)
            self.has_added_fields = True
        # A set needs all fields now, to hash the records. Their lists are still empty, so `complete_all` repeats this.
        about.derive(records if added else (), kept, may_fail=True)
        if (about.has_post_init and (has_lost or added or self._is_upgrade)) or {*added} & {*about.derived}:
            self._incomplete.append((about, records, kept))
        return records

    def _as_dicts(self, size: int, is_mutable: bool, keys: list[str]) -> Reading:
        """Read objects whose class this server doesn't have."""
        dicts: list[Any] = [{} for _ in range(size)]
        if is_mutable:
            self._numbered(dicts)
        for key in keys:
            deque(map(dict.__setitem__, dicts, repeat(key), (yield)), 0)
        return dicts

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
        models = yield from self._records(kind, size, is_mutable, fields, names, False)
        private = {}
        for name in private_names:
            private[name] = yield
        extras = yield
        if kind is None:
            return models
        unknown = {*fields} - record_of(kind).fields.keys()
        given = [{*each} - unknown for each in choices]
        if kind.model_config.get("extra") == "allow":
            extras = [{} if each is None else each for each in extras]
        dicts = self._private_attributes(kind, size, private) if kind.__private_attributes__ else [None] * size
        record_of(kind).set_model_data(models, map(set.copy, map(given.__getitem__, chosen)), extras, dicts)
        return models

    def _private_attributes(self, kind: Any, size: int, stored: dict[str, list[Any]]) -> list[Any]:
        """Return the private attributes of each model. Drop those that the class doesn't have, and add new ones."""
        columns = {name: values for name, values in stored.items() if name in kind.__private_attributes__}
        for name, make in private_factories(kind).items():
            if name not in columns:
                columns[name], self.has_added_fields = [make() for _ in range(size)], True
        dicts: list[Any] = [{} for _ in range(size)]
        for name, values in columns.items():
            deque(map(dict.__setitem__, dicts, repeat(name), values), 0)
        return dicts

    def _objects(self, kind: Any, size: int, optional: list[str], names: list[str]) -> Reading:
        if kind is None:
            return (yield from self._as_dicts(size, True, names))
        about = object_of(kind)
        unknown, _, defaults = self._changes(about, optional, names)
        for name in () if about.has_dict else sorted({*names} - unknown - about.slots.keys()):
            raise WrongVersion(f"a stored {kind.__name__} has the attribute {name}, but no such slot. {UNDO_ADVICE}")
        objects = self._numbered(about.make(size, names if size > 1 else ()))
        for name in names:
            values = yield
            if name not in unknown:
                about.set(objects, name, values)
        for name, default in defaults.items():
            about.set(() if name in names else objects, name, repeat(default))
        return objects

    def _states(self, kind: Any, size: int, optional: list[str]) -> Reading:
        if kind is None:
            return (yield from self._as_dicts(size, True, [STATE]))
        objects = self._numbered(object_of(kind).make(size))
        self._late.add_states(objects, (yield), self._changes(object_of(kind), optional, []))
        return objects

    def _changes(self, about: PlainObject, optional: list[str], stored: list[str]) -> Changes:
        changes = _NO_CHANGES if optional == about.optional else about.changes_since(optional)
        self.has_added_fields |= not changes.added.issubset(stored)
        return changes


def _checked(kind: Any, is_a_model: bool) -> Any:
    """Return the class of stored records, unless it has become a pydantic model, or has stopped being one."""
    if isinstance(kind, type) and is_model(kind) != is_a_model:
        was, now = ("is a", "no longer is") if is_a_model else ("is no", "is one now")
        raise WrongVersion(f"a stored {kind.__name__} {was} pydantic model, but its class {now}. {UNDO_ADVICE}")
    return kind


def _reads_keys(kind: type, keys: list[Any]) -> bool:
    """Return whether filling a container of this class with these keys or items may depend on their attributes."""
    if kind in (list, deque):
        return False
    return is_sorted(kind) or any(each.__hash__ is not object.__hash__ for each in {*map(type, keys)} - PLAIN)  # type: ignore[comparison-overlap]


def _not_imported(name: str) -> NoReturn:
    raise WrongVersion(f"the snapshot has a {name}, but the code doesn't import that class. {UNDO_ADVICE}")

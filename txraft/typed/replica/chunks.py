"""Writes and reads a replica's snapshot: a head with the active versions, any `Database` pages, then the attributes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from itertools import chain
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import astuple
from zope.interface import implementer

from txraft.core.levels import Feature
from txraft.interfaces import (
    IRestoring,
)
from txraft.typed.model.decimals import context_of, starting_from
from txraft.typed.model.machine import Machine, make
from txraft.typed.model.parts import layout_of, state_of
from txraft.typed.model.stores import (
    Files,
    Receiver,
    new_store,
)
from txraft.typed.replica.running import RunningClass, RunningVersion, struct_of
from txraft.typed.snapshots.image import CHUNK_BYTES
from txraft.typed.snapshots.reader import Reader
from txraft.typed.snapshots.unwritable import shown
from txraft.typed.snapshots.writer import Omitted
from txraft.typed.values.encoding import Codec, StateCodec, change_in
from txraft.typed.versions.migration import Lineage
from txraft.typed.versions.migration_entries import Switches
from txraft.typed.versions.schemas import ActiveVersion
from txraft.typed.versions.stored_values import image_under
from txraft.typed.versions.token_floor import Floor


class Head(msgspec.Struct, frozen=True, array_like=True):
    """
    The first chunk of a snapshot, with the log position and the active versions.

    Release 0.3 rejects `switches` and `floor`, so these fields are omitted while they have their default values.
    """

    index: int
    time_ms: int
    elapsed_ms: int
    in_force: ActiveVersion | None
    switches: Switches = Switches()
    floor: Floor = Floor()


class _HeadCodec(Codec):
    """
    Encodes a `Head` without searching it for sets, which would take longer than writing a small state.

    Its only untyped values are the descriptions of types, which have been decoded from the log, and so contain no sets.
    """

    def __init__(self) -> None:
        super().__init__(Head)
        self._has_sets = False


heads = _HeadCodec()


def is_typed_snapshot(first_chunk: bytes) -> bool:
    """Return whether a snapshot is that of a typed machine."""
    try:
        return heads.decode(first_chunk).in_force is not None
    except ValueError:
        return False


def has_database(first_chunk: bytes) -> bool:
    """Return whether a snapshot contains a `Database`, given the snapshot's first chunk."""
    return is_typed_snapshot(first_chunk) and heads.decode(first_chunk).in_force.has_database


# -- writing


def chunks_of(version: RunningVersion, switches: Switches, floor: Floor, omitted: Omitted | None) -> Iterator[bytes]:
    """Return a snapshot's chunks: the head, the database if any, and the attributes. See `TypedStateMachine.chunks`."""
    running = version.running
    state = running.state(version.schemas or running.schemas)
    later = [switches, floor]
    while later and later[-1] in (Switches(), Floor()):
        later.pop()
    head = heads.encode((*running.machine._position, version.active, *later))
    rows = version.transactions.store.freeze().chunks() if version.transactions is not None else ()
    image = image_under(running.kind, version.active)
    if version.active is None and not version.is_current:
        # No restore reads the initial state, so it doesn't matter if the format of release 0.2 can't hold it.
        with contextlib.suppress(TypeError, ValueError):
            return iter([head, *_chunks_of_0_2(running, state)])
        return iter([head])
    attributes = image.write(state, omitted) if version.is_current else _chunks_of_0_2(running, state)
    return chain([head], rows, attributes)


def _chunks_of_0_2(running: RunningClass, state: dict[str, object]) -> Iterator[bytes]:
    """Yield the state's chunks in the format of release 0.2: a single value, which must match the annotations."""
    try:
        data = _checked(running, state)
    except ValueError:
        # Find the offending attribute, for the error message.
        for name, value in state.items():
            try:
                _checked(running, {name: value})
            except ValueError as error:
                advice = "Or upgrade txraft on all servers"
                raise ValueError(f"{running.name}.{name} has {error}. {advice}") from None
        raise
    yield from (data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES))


def _checked(running: RunningClass, state: dict[str, object]) -> bytes:
    codec = StateCodec(struct_of(running.layout.parts[""], [*state]))
    try:
        data = codec.encode(state)
        change = change_in([*state.values()], [*astuple(codec.decode(data))])
    except (TypeError, ValueError, RecursionError) as error:
        change = f"{', '.join(map(shown, state.values()))}: {error}"
    if change:
        raise ValueError(change)
    return data


# -- reading


class Restored(NamedTuple):
    """
    The decoded content of a snapshot.

    :ivar kind: the class that applies entries after this snapshot: the newest class, or an old one that it migrates
        from.
    :ivar rows: the database content for `Store.install`, or None if there is no `Database`.
    :ivar has_added_fields: whether a record was given a field that the snapshot writer's class didn't have.
    """

    head: Head
    kind: type[Machine]
    state: dict[str, Any]
    rows: object
    has_added_fields: bool


@implementer(IRestoring)
class Restoring:
    """Builds a replica's state from the chunks of a snapshot. `finish` then passes it to `install`."""

    def __init__(
        self, lineage: Lineage, files: Files | None, install: Callable[[Restored], None], with_tables: bool = True
    ) -> None:
        """:param with_tables: if False, accept SQL tables that don't match the class. See `Lineage.running`."""
        self._with_tables = with_tables
        self._lineage, self._files, self._install = lineage, files, install
        self._head: Head | None = None
        self._kind = lineage.newest
        self._reader: Reader | None = None
        self._rows: Receiver | None = None
        self._chunks_of_0_2: list[bytes] = []

    def add(self, chunk: bytes) -> None:
        if self._head is None:
            self._begin(heads.decode(chunk))
        elif self._rows is not None and not self._rows.is_done:
            self._rows.add(chunk)
        elif self._reader is not None:
            with self._decimals():
                self._reader.add(chunk)
        else:
            self._chunks_of_0_2.append(chunk)

    def _decimals(self) -> AbstractContextManager[object]:
        """Return the `decimal` context for the user's code that a restore runs, such as `__post_init__`."""
        active = self._head.in_force if self._head else None
        return starting_from(context_of(self._kind) if active and active.is_atomic else None)

    def _begin(self, head: Head) -> None:
        lineage, active = self._lineage, head.in_force
        if active is not None:
            self._kind = lineage.running(active.schemas, self._with_tables)
            if active.level >= Feature.EXACT_TYPED_STATE:
                own = lineage.schemas(self._kind)
                is_upgrade = any(own[path].has_newer_version(each) for path, each in active.schemas.items())
                self._reader = Reader(image_under(self._kind, active), is_upgrade)
            if self._files is not None and active.has_database:
                self._rows = new_store(self._kind).receiver(self._files.directory)
        self._head = head

    def finish(self) -> None:
        if self._head is None:
            raise ValueError("the snapshot is empty")
        head, kind = self._head, self._kind
        if self._reader is not None:
            with self._decimals():
                state = self._reader.finish()
        elif head.in_force is not None:
            codec = StateCodec(struct_of(layout_of(kind).parts[""], [*head.in_force.schema.attributes]))
            state = msgspec.structs.asdict(codec.decode(b"".join(self._chunks_of_0_2)))
        else:
            # No version was active yet, so the state was the initial one.
            state = state_of(make(kind), kind)
        rows = None if self._rows is None else self._rows.finish()
        self._install(Restored(head, kind, state, rows, self._reader is not None and self._reader.has_added_fields))

"""
Notices during development that a command has stored what no snapshot can hold, such as a lambda.

Writing a snapshot after each command would make a test with a large state quadratic. So that happens only as often as
a fixed budget per command allows. In between, a sample of what the command has changed decides whether to write one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, islice
from types import BuiltinMethodType, MethodType
from typing import TYPE_CHECKING, Any

from twisted.logger import Logger

from txraft.typed.calls.methods import name_of_call
from txraft.typed.snapshots.image import Image
from txraft.typed.snapshots.storable import ATOMS, Storable
from txraft.typed.snapshots.unwritable import NotStorable
from txraft.typed.values.objects import is_sorted
from txraft.typed.values.records import OBJECT, RECORD, family_of
from txraft.typed.versions.stored_values import image_under
from txraft.util.real_time import real_class

if TYPE_CHECKING:
    from txraft.typed.state_machine import TypedStateMachine

BUDGET_BYTES = 50
"""How many bytes of snapshots each command pays for."""
SAMPLE_VALUES = 300
"""How many of the values behind a command's changes are sampled, besides the changed values themselves."""

_ATTRIBUTE_BYTES = 500
"""Starting an attribute takes about as long as writing this many bytes."""
_END_ITEMS = 4
"""How many items are sampled at each end of a changed container, where most new items are."""
_FEW_ITEMS = 32
"""All items of a changed container are sampled if it has at most this many, as the `vars` of an object does."""


class _Steps(list[Any]):
    """The `Undo.steps` of a watched machine. Unlike a hook in `Undo.commit`, it costs a production server nothing."""

    def __init__(self, changed: list[Any]) -> None:
        self._changed = changed

    def clear(self) -> None:
        """Note the object and the place of each committed step, and forget the steps."""
        self._changed += zip(self[1::4], self[2::4], strict=True)
        super().clear()


class Watchdog:
    """Watches the state of one replica. Call `follow` before each entry, and `problem` after it."""

    def __init__(self, replica: TypedStateMachine) -> None:
        self._replica = replica
        self._changed: list[tuple[Any, Any]] = []
        self._before: Mapping[str, object] = {}
        self._checked: tuple[Image, Storable] | None = None
        self._debt_bytes = 0
        self._reported = ""
        self._dismissed: set[str] = set()  # What samples have found since the last snapshot that the budget allowed.

    def around(self, run: Callable[[bytes, bool], bytes]) -> Callable[[bytes, bool], bytes]:
        """Wrap `run`, which executes a command, so that it logs any `problem`. The outcome stays that of production."""

        def run_and_check(call: bytes, as_command: bool) -> bytes:
            self.follow()
            outcome = run(call, as_command)
            if problem := self.problem():
                text = "after {name}, the next snapshot will fail: {problem}"
                Logger().error(text, name=_name_of(call), problem=problem)
            return outcome

        return run_and_check

    def follow(self) -> None:
        """Receive the changes that the replica's undo log records."""
        if (undo := self._replica.undo) is not None and type(undo.steps) is not _Steps and not undo.depth:
            undo.steps = _Steps(self._changed)

    def problem(self) -> str:
        """Return why no snapshot can hold the state, or "" if one can, or if this has already been reported."""
        state, image = self._replica.state(), image_under(self._replica.running_class, self._replica.active)
        assigned = [value for name, value in state.items() if self._before.get(name, self) is not value]
        changed = [*chain(assigned, *(_new_values(*each) for each in self._changed))]
        self._before, self._debt_bytes = state, self._debt_bytes - BUDGET_BYTES
        self._changed.clear()
        if self._debt_bytes <= 0:
            self._debt_bytes = 0
            self._dismissed.clear()
        elif changed and (suspicion := _suspicion(changed, self._storable(image))) and suspicion not in self._dismissed:
            # The changed object may not be part of the state.
            self._dismissed.add(suspicion)
        else:
            return ""
        reported, self._reported = self._reported, self._write(state, image)
        return self._reported if self._reported != reported else ""

    def _storable(self, image: Image) -> Storable:
        if self._checked is None or self._checked[0] is not image:
            # The classes that may be stored are the same for most attributes.
            self._checked = image, Storable(next(iter(image.classes.values())))
        return self._checked[1]

    def _write(self, state: Mapping[str, object], image: Image) -> str:
        self._debt_bytes += _ATTRIBUTE_BYTES * len(state)
        try:
            for chunk in image.write(state):
                self._debt_bytes += len(chunk)
        except ValueError as error:
            return str(error)
        return ""


def _name_of(call: bytes) -> str:
    try:
        return f"the command {name_of_call(call)}"
    except ValueError:
        return "a command"


def _new_values(target: Any, place: Any) -> list[Any]:
    """Return the values that an undo step's change may have stored. `place` is often a key, an index or a name."""
    if isinstance(target, MethodType | BuiltinMethodType):
        # The step of `Undo.call`, whose `place` has the arguments.
        arguments = place if type(place) is tuple else ()
        return [*arguments, *_new_values(target.__self__, next(iter(arguments), None))]
    if isinstance(target, dict):
        newest = islice(dict.__reversed__(target), _END_ITEMS if len(target) > _FEW_ITEMS else None)
        keys = [place] if place is not None and _has_key(target, place) else [*newest]
        return [*keys, *(dict.__getitem__(target, key) for key in keys)]
    if isinstance(target, list | deque | set) or is_sorted(type(target)):
        if len(target) <= _FEW_ITEMS or isinstance(target, set):
            return [*islice(target, _FEW_ITEMS)]
        return [*islice(target, _END_ITEMS), *islice(reversed(target), _END_ITEMS), *_items_near(target, place)]
    return [target] if family_of(type(target)) in (RECORD, OBJECT) else []


def _items_near(items: Any, place: Any) -> Iterator[Any]:
    """Yield the item at the index in `place`, if it has one, and its ancestors, where `heappush` may have moved it."""
    index = place[0] if type(place) is tuple and place else place
    if type(index) is int and -len(items) <= index < len(items):
        index %= len(items)
        while index >= 0:
            yield items[index]
            index = (index - 1) >> 1


def _has_key(mapping: dict[Any, Any], key: object) -> bool:
    try:
        return dict.__contains__(mapping, key)
    except TypeError:
        return False


def _suspicion(values: list[Any], storable: Storable) -> str:
    """Return why a snapshot may be unable to hold these values, or "" if a sample of what they lead to is fine."""
    seen, limit = set(), SAMPLE_VALUES + 10 * len(values)
    for value in islice(values, limit):
        if type(value) in ATOMS or id(value) in seen:
            continue
        seen.add(id(value))
        kind = real_class(type(value))
        try:
            values += () if kind in ATOMS else storable.inside(kind, [value], max(limit - len(values), 0))
        except NotStorable as error:
            return str(error)
    return ""

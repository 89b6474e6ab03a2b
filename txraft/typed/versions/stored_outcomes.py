"""
Keeps the repetition of a command from misreading the outcome that is stored for its idempotency key.

An outcome is encoded for the class that computed it, and no migration converts it. So a migration records which
outcomes the new class would misread (`ActiveVersion.outcomes`), and each later answer is stored with the version of the
last migration, its *stamp*. Neither affects whether a command runs.

A session needs none of this, because its retries come from the client that made the first call.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Iterator
from typing import Any

from txraft.errors import AnswerNotKept
from txraft.typed.calls.methods import AS_JSON, TAG, error_parts, is_command, unwrap
from txraft.typed.calls.untyped import LOSSES
from txraft.typed.model.numbering import are_renumbered
from txraft.typed.model.parts import layout_of
from txraft.typed.values.encoding import classes_in
from txraft.typed.values.meanings import by_name
from txraft.typed.values.types import describe, reads
from txraft.typed.versions.schemas import ActiveVersion, types_of
from txraft.util.fields import is_record, names_of
from txraft.util.signals import result_or
from txraft.util.written import written_code

LAST = ""
"""The key in `ActiveVersion.outcomes` that each migration sets."""

UNDECLARED = "*"
"""The key for the values whose type no annotation names: a result in `Any`, or an exception's structured attribute."""


def changed_outcomes(old: Any, new: Any) -> list[str]:
    """
    Return the keys of the outcomes of the machine class `old` that the class `new` would misread.

    A key is a command's full name, or `!` and the name of an exception class, or `UNDECLARED`.
    """
    before, after = _results_of(old), _results_of(new)
    found = [name for name, kind in after.items() if name not in before or not _reads_alike(before[name], kind)]
    olds, news = _classes_near(old), _classes_near(new)
    renamed = [kind for name, kind in olds.items() if name in news and _has_lost_fields(kind, news[name])]
    found += [f"!{kind.__name__}" for kind in renamed if issubclass(kind, BaseException)]
    if any(map(is_record, renamed)) or are_renumbered([*olds.values()], [*news.values()]):
        found.append(UNDECLARED)
    return sorted(found)


def _results_of(machine: Any) -> dict[str, Any]:
    return {name: _result_of(each) for name, each in layout_of(machine).methods.items() if is_command(each)}


def _result_of(method: Any) -> Any:
    return typing.get_type_hints(method).get("return", Any)


def _reads_alike(old: Any, new: Any) -> bool:
    is_readable = result_or(False, lambda: reads(describe(new), describe(old)))
    return is_readable and not are_renumbered(classes_in([old]), classes_in([new]))


def _classes_near(machine: Any) -> dict[str, type]:
    """Return the classes that an outcome may hold: the annotated ones, and those beside the machine and its parts."""
    kinds = [part.machine for part in layout_of(machine).parts.values()]
    spaces = [*kinds, *filter(None, (sys.modules.get(kind.__module__) for kind in kinds))]
    beside = [each for space in spaces for each in vars(space).values() if isinstance(each, type)]
    return by_name([*beside, *classes_in([*types_of(machine), *_results_of(machine).values()])])


def _has_lost_fields(old: Any, new: Any) -> bool:
    """Return whether a record or an exception has lost one of its fields, or an exception's parameters have moved."""
    if issubclass(old, BaseException) and inspect.isfunction(old.__init__) and inspect.isfunction(new.__init__):
        codes = [written_code(kind.__init__) for kind in (old, new)]
        before, after = (code.co_varnames[: code.co_argcount] for code in codes)
        return after[: len(before)] != before or not {*codes[0].co_names} <= {*codes[1].co_names}
    return is_record(old) and is_record(new) and result_or(True, lambda: not {*names_of(old)} <= {*names_of(new)})


def repeated(machine: Any, active: ActiveVersion, call: bytes, stamp: int, outcome: bytes | None) -> bytes | None:
    """Return the outcome for a call whose key is stored. See `txraft.machine_extras.Switching.repeated`."""
    try:
        tag = TAG.decode_exactly(unwrap(call) or call).tag
    except (ValueError, RecursionError):
        return outcome  # This isn't a call, so no class reads its outcome.
    name = tag.partition("/")[0]
    if outcome is None:
        # The hash of the arguments covers an enum's value, and not its name.
        if stamp < active.marks.get(name, 0) <= active.outcomes.get(LAST, 0):
            raise AnswerNotKept(
                f"a command with this key was executed before a migration renumbered the types of {name}"
            )
        return None
    if any(stamp < active.outcomes.get(key, 0) for key in _keys_of(name, outcome)):
        raise AnswerNotKept("the command was executed, but a migration has changed the types in its answer since")
    method = layout_of(machine).methods.get(name)
    if tag not in active.calls and outcome[:1] != b"!" and method and classes_in([_result_of(method)]):
        # The caller may have a different class. The refusal lets it compare the types, as for a new call.
        return f"?the cluster uses version {active.schema.version}, which doesn't have this {name}".encode()
    return outcome


def _keys_of(name: str, outcome: bytes) -> Iterator[str]:
    """Yield the keys in `ActiveVersion.outcomes` that apply to an outcome of the command `name`."""
    if outcome[:1] == b"!":
        kind, _, attributes = error_parts(outcome)
        yield f"!{kind.rpartition('.')[2]}"
        is_undeclared = AS_JSON in attributes
    else:
        yield name
        is_undeclared = outcome[:1] in LOSSES
    if is_undeclared:
        yield UNDECLARED

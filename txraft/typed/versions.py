"""
What a version of a machine looks like, and whether it can replace another one.

The version in force is part of the replicated state. All servers change it at the same entry of the log, when each of
them has the new class. Until then, a server with the new class does what the old one does: it refuses calls that the
version in force doesn't have, and its new attributes don't count.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any, cast

import msgspec
from msgspec import inspect as kinds

from txraft.core.levels import Level
from txraft.errors import WrongVersion
from txraft.typed.calls import Parameter, is_command, signature_of, tags_of
from txraft.typed.determinism import code_of
from txraft.typed.encoding import Codec, parts_of
from txraft.typed.machine import Machine, attributes_of
from txraft.typed.types import Description, describe, reads, show

UPGRADE = b"\xc0"
"""The first byte of an entry that puts a version in force. No call begins with it."""


class Method(msgspec.Struct, frozen=True, array_like=True):
    """A command or query."""

    is_command: bool
    parameters: tuple[Parameter, ...]


class Schema(msgspec.Struct, frozen=True):
    """
    A version of a machine: its commands and queries, and the types of its attributes.

    :ivar wakes: whether the class has a method `wake`.
    :ivar digest: see `txraft.typed.determinism.code_of`.
    :ivar constants: what data leaves to the classes: the encoded values of enum members, such as `Level.LOW`, and the
        defaults of fields, such as `Point.x`.
    """

    version: int
    methods: dict[str, Method]
    attributes: dict[str, Description]
    wakes: bool
    digest: str = ""
    constants: dict[str, bytes] = {}


class Upgrade(msgspec.Struct, frozen=True, omit_defaults=True):
    """
    An entry that puts a version in force.

    :ivar after: the version that it replaces, or 0. If another one is in force, the entry has no effect.
    :ivar state: initial values of the attributes that the version before lacks. So they are equal on all servers, even
        if a later class has other ones.
    :ivar level: the `Level` that all members have. An entry that only raises it repeats the version in force.
    """

    after: int
    schema: Schema
    state: bytes
    level: int = Level.V0_2.value


class InForce(msgspec.Struct, frozen=True, omit_defaults=True):
    """
    The version in force.

    :ivar calls: the tags of the calls that it carries out, see `txraft.typed.calls`. Those of earlier versions are
        included, because old clients still use them.
    :ivar level: the `Level` of calls, outcomes and snapshots.
    """

    schema: Schema
    calls: list[str]
    level: int = Level.V0_2.value


upgrades = Codec(Upgrade)
_any = Codec(Any)


def methods_of(machine: type[Machine]) -> list[Callable[..., Any]]:
    """Return the commands and queries of a machine, sorted by name."""
    return [method for _, method in inspect.getmembers(machine) if hasattr(method, "txraft_kind")]


def schema_of(machine: type[Machine]) -> Schema:
    """
    Return the schema of a class.

    :raises TypeError: a method or an attribute has a type that can't be encoded, or the version isn't a number.
    """
    if type(machine.version) is not int or machine.version < 1:
        raise TypeError(f"{machine.__name__}.version is {machine.version!r}; use a whole number from 1 on")
    methods = {
        method.__name__: Method(is_command(method), signature_of(method).parameters) for method in methods_of(machine)
    }
    attributes = {name: describe(kind) for name, kind in attributes_of(machine).items()}
    constants = _constants(types_of(machine))
    wakes = machine.wake is not Machine.wake
    return Schema(machine.version, methods, attributes, wakes, code_of(cast(Any, machine)), constants)


def types_of(machine: type[Machine]) -> list[Any]:
    """Return the annotations of a machine's attributes and parameters."""
    parameters = (kind for method in methods_of(machine) for kind in signature_of(method).types)
    return [*attributes_of(machine).values(), *parameters]


def _constants(types: list[Any]) -> dict[str, bytes]:
    """Return the values of all enum members and the defaults of all fields in these types. See `Schema`."""
    constants: dict[str, bytes] = {}
    for part in [part for kind in types for part in parts_of(kind)]:
        match part:
            case kinds.EnumType():
                values = {name: member.value for name, member in part.cls.__members__.items()}
            case kinds.DataclassType() | kinds.StructType() | kinds.NamedTupleType():
                values = {field.name: field.default for field in part.fields if field.default is not msgspec.NODEFAULT}
            case _:
                continue
        constants |= {f"{part.cls.__name__}.{name}": _any.encode(value) for name, value in values.items()}
    return constants


def follow(before: InForce | None, schema: Schema, level: int = Level.V0_2) -> InForce:
    """Return what is in force when `schema` has replaced `before`."""
    calls = {tag for name, method in schema.methods.items() for tag in tags_of(name, method.parameters).values()}
    return InForce(
        schema, sorted(calls | {*(before.calls if before else ())}), int(max(level, before.level if before else 0))
    )


def require_compatible(name: str, own: Schema, in_force: Schema) -> None:
    """
    Check that a server with the class `own` can carry on data of the version `in_force`.

    :param name: the name of the class, for messages.
    :raises WrongVersion: it can't. The message says why, and what to do.
    """
    old, new = in_force.version, own.version
    if new < old:
        raise WrongVersion(
            f"this server has version {new} of {name}, but the cluster uses version {old}. Install version {old} here"
        )
    changes = [*_changes(in_force, own)]
    if new == old and changes:
        raise WrongVersion(
            f"{name} has changed, but its version is still {old}: {'; '.join(text for text, _ in changes)}. "
            f"Write `version = {old + 1}` in the class, or undo the change"
        )
    problems = [text for text, is_compatible in changes if not is_compatible]
    if problems:
        raise WrongVersion(
            f"version {new} of {name} can't replace version {old}: {'; '.join(problems)}. "
            "Undo this, and add something with another name instead"
        )


def _changes(old: Schema, new: Schema) -> Iterator[tuple[str, bool]]:
    """Yield a text for each difference, and whether the new version can read the old one's calls and state."""
    for name in sorted(old.methods | new.methods):
        before, after = old.methods.get(name), new.methods.get(name)
        if before != after:
            can_read = not before or (after is not None and _reads_calls(after, before))
            yield _change(*(each and _show_method(name, each) for each in (before, after))), can_read
    for name in sorted(old.attributes | new.attributes):
        was, now = old.attributes.get(name), new.attributes.get(name)
        if was != now:
            can_read = was is None or (now is not None and reads(now, was))
            yield _change(*(each and f"{name}: {show(each)}" for each in (was, now))), can_read
    for name in sorted(old.constants.keys() & new.constants):
        if old.constants[name] != new.constants[name]:
            yield _change(*(f"{name} = {_any.decode(each.constants[name])!r}" for each in (old, new))), False
    if old.wakes != new.wakes:
        yield _change(*("wake()" if each.wakes else None for each in (old, new))), new.wakes


def _reads_calls(new: Method, old: Method) -> bool:
    """Return whether calls of the old method mean the same to the new one."""
    pairs = list(zip(new.parameters, old.parameters, strict=False))
    return (
        new.is_command == old.is_command
        and len(pairs) == len(old.parameters)
        and all(after.name == before.name and reads(after.type, before.type) for after, before in pairs)
        # Callers leave out defaults, so the servers must fill in the same ones for ever.
        and all(before.default in (None, after.default) for after, before in pairs)
        and all(added.default is not None for added in new.parameters[len(pairs) :])
    )


def _change(old: Any, new: Any) -> str:
    if old and new:
        return f"`{old}` is now `{new}`"
    return f"`{old}` is missing" if old else f"`{new}` is new"


def _show_method(name: str, method: Method) -> str:
    texts = [
        f"{each.name}: {show(each.type)}" + (f" = {_any.decode(each.default)!r}" if each.default is not None else "")
        for each in method.parameters
    ]
    return f"@{'command' if method.is_command else 'query'} {name}({', '.join(texts)})"

"""`Machine`, the base class of typed state machines, and the decorators of its methods."""

from __future__ import annotations

import datetime as dt
import functools
import inspect
import typing
from collections.abc import Callable
from random import Random
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

import msgspec

from txraft.typed.encoding import Codec

M = TypeVar("M", bound="Machine")
P = ParamSpec("P")
R = TypeVar("R")

EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
EMPTY: tuple[object, ...] = (None, {}, [], "", 0, False, b"", dt.timedelta())
"""Default values of attributes. An attribute gets the first one that fits its type."""


class Machine:
    """
    The base class of typed state machines.

    Annotated attributes are the replicated state. They start empty, or with the value that the class gives them. A new
    machine is made without arguments. For a test, make one, and call its methods.

    The state must depend only on the commands. So a command may use `self.now`, `self.elapsed` and `self.random`, but
    no other clock, no other random numbers and no files.
    """

    version: int = 1
    """
    Raise it when you change the class.

    In a method, `self.version` is the version in force. It is lower than that of the class until all servers have the
    class. So what a command does after `if self.version >= 2:` begins at the same moment on all servers. In a test, you
    can set it.
    """

    _position: tuple[int, int, int] = (0, 0, 0)  # index, time_ms and elapsed_ms of the last entry

    def __new__(cls, *args: object, **kwargs: object) -> typing.Self:
        machine = super().__new__(cls)
        vars(machine).update(msgspec.structs.asdict(state_type(cls)()))  # type: ignore[arg-type]
        return machine

    def __enter__(self) -> typing.Self:
        """Return this machine. Type checkers see in it what `txraft.client.connect` returns, for use in `with`."""
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing."""

    def __setattr__(self, name: str, value: object) -> None:
        if (
            name not in vars(self)
            and name not in ("now", "elapsed", "random", "version", "_position")
            and not isinstance(getattr(type(self), name, None), property)
        ):
            raise AttributeError(
                f"{type(self).__name__}.{name} is not part of the state; "
                f"declare it in the class, for example `{name}: {type(value).__name__}`"
            )
        super().__setattr__(name, value)

    @functools.cached_property
    def now(self) -> dt.datetime:
        """
        The time of the command, in UTC. It is the same on every server, and never decreases.

        In a query, it is the time of the last command. In a test, you can set it.
        """
        return EPOCH + dt.timedelta(milliseconds=self._position[1])

    @functools.cached_property
    def elapsed(self) -> dt.timedelta:
        """
        How much time has passed in the cluster. Use it for durations, such as that of a lease.

        It is the same on every server, and never decreases. If somebody sets the clocks, `now` jumps, but this doesn't.
        In a test, you can set it.
        """
        return dt.timedelta(milliseconds=self._position[2])

    @functools.cached_property
    def random(self) -> Random:
        """Random numbers that are the same on every server. Each command gets new ones. In a test, you can set it."""
        return Random("{} {}".format(*self._position))

    def wake_at(self) -> dt.timedelta | None:
        """
        Override this to say when there is something to do: return the value of `self.elapsed`, or None for never.

        `wake` is then called at that time, also if no client sends a command. Don't change the state here.
        """
        return None

    def wake(self) -> None:
        """
        Override this to do everything that is due at `self.elapsed`, such as to end leases.

        Every server does so at the same place between the commands. Afterwards, `wake_at` must return a later time.
        """

    def check(self) -> None:
        """
        Override this to test your machine: raise an exception if the state is impossible.

        Only `raftctl simulate` calls it, after every batch of commands. Don't change the state.
        """


def command(method: Callable[Concatenate[M, P], R]) -> Callable[Concatenate[Machine, P], R]:
    """
    Make a method of a `Machine` a command, which every server carries out in the same order.

    The caller gets its result. If it raises an exception, the caller gets that, the changes made before stay, and the
    server goes on.
    """
    return cast(Callable[Concatenate[Machine, P], R], _mark(method, "command"))


def query(method: Callable[Concatenate[M, P], R]) -> Callable[Concatenate[Machine, P], R]:
    """Make a method of a `Machine` a query, which one server answers. It must not change the state."""
    return cast(Callable[Concatenate[Machine, P], R], _mark(method, "query"))


def _mark(method: Any, kind: str) -> Any:
    method.txraft_kind = kind
    return method


def attributes_of(machine: type[Machine]) -> dict[str, Any]:
    """
    Return the types of the state's attributes, by name.

    :raises TypeError: a type isn't defined.
    """
    try:
        annotations = typing.get_type_hints(machine, include_extras=True)
    except NameError as error:
        raise TypeError(f"{machine.__name__}: {error}") from None
    return {
        name: kind
        for name, kind in annotations.items()
        if name not in Machine.__annotations__ and typing.ClassVar not in (kind, typing.get_origin(kind))
    }


@functools.cache
def state_type(machine: type[Machine]) -> type[msgspec.Struct]:
    """
    Return a type with the state's attributes as fields. Without arguments, it makes the initial state.

    :raises TypeError: an attribute can't be encoded, or has no default. The message names it.
    """
    _require_types(machine)
    fields = []
    for name, kind in attributes_of(machine).items():
        try:
            fields.append((name, kind, msgspec.field(default_factory=_default(machine, name, kind))))
        except (TypeError, ValueError) as error:
            raise TypeError(f"{machine.__name__}.{name}: {error}") from None
    return msgspec.defstruct(machine.__name__, fields)


def _require_types(machine: type[Machine]) -> None:
    """:raises TypeError: a container looks like state, but has no type. Its changes would be lost at a restart."""
    declared = {name for each in machine.__mro__ for name in inspect.get_annotations(each)}
    for name, _ in inspect.getmembers(machine, lambda value: isinstance(value, list | dict | set | bytearray)):
        if not (name in declared or name.isupper() or name.startswith("__")):
            raise TypeError(
                f"{machine.__name__}.{name} has no type, so it isn't part of the state; write its type, such as "
                f"`{name}: dict[str, int]`, or `{name}: ClassVar = ...` if it is a constant"
            )


def _default(machine: type[Machine], name: str, kind: Any) -> Callable[[], object]:
    """Return a function that makes the attribute's initial value."""
    if hasattr(Machine, name):
        raise TypeError("every Machine has an attribute of this name; choose another one")
    if inspect.isroutine(getattr(machine, name, None)):
        raise TypeError("a method has the same name; rename one of them")
    codec = Codec(kind)
    if hasattr(machine, name):
        data = codec.encode_exactly(getattr(machine, name))
        codec.decode_exactly(data)
        return functools.partial(codec.decode_exactly, data)
    for empty in map(msgspec.msgpack.encode, EMPTY):
        try:
            codec.decode(empty)
        except ValueError:
            continue
        return functools.partial(codec.decode, empty)
    raise TypeError(f"this type has no default; write a value, or make it optional, such as `{name}: ... | None`")

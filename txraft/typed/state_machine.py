"""Serves a typed `Machine` as an `IStateMachine`."""

from __future__ import annotations

import datetime as dt
import functools
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from random import Random
from typing import Any, Union, cast

import msgspec
from msgspec.structs import astuple
from twisted.logger import Logger
from zope.interface import implementer

from txraft.core.levels import CURRENT, Level
from txraft.errors import WrongVersion
from txraft.interfaces import (
    IComparedMachine,
    ILeveledMachine,
    IPreparedRestore,
    IRestoring,
    IStateMachine,
    IStreamedSnapshot,
    ITimedStateMachine,
)
from txraft.typed.calls import (
    Signature,
    call_type,
    encode_error,
    encode_result,
    lines_of,
    require_flat,
    signature_of,
    unwrap,
)
from txraft.typed.digest import METHOD, digest_of
from txraft.typed.encoding import MAX_DEPTH, Codec, StateCodec, change_in, exact, is_deep
from txraft.typed.image import CHUNK_BYTES, Image, Reader, shown
from txraft.typed.machine import Machine, attributes_of
from txraft.typed.narrowing import METHODS
from txraft.typed.versions import (
    UPGRADE,
    InForce,
    Upgrade,
    follow,
    methods_of,
    require_compatible,
    schema_of,
    types_of,
    upgrades,
)

BUGS = (AssertionError, AttributeError, NameError, NotImplementedError, TypeError)


class _Tag(msgspec.Struct, array_like=True):
    """The beginning of a call."""

    tag: str


_tags = Codec(_Tag)
_heads = Codec(tuple[int, int, int, InForce | None])


@implementer(IStateMachine, IComparedMachine, ITimedStateMachine, ILeveledMachine, IStreamedSnapshot, IPreparedRestore)
class TypedStateMachine:
    """
    A replica of a typed machine. `apply` and `query` take calls, and return outcomes, see `txraft.typed.calls`.

    The first entry must be the machine's `upgrade`. `RaftNode` sees to that.

    :ivar machine: the user's machine.
    :ivar bug: the last exception that looks like a mistake in the machine's code, and its lines. The simulation reports
        it.
    :ivar upgrade: see `IVersionedMachine`.
    """

    _log = Logger()

    def __init__(self, machine: type[Machine]) -> None:
        """:raises TypeError: a method or an attribute has a type that can't be encoded, or there is no method."""
        self.machine = machine()
        self.bug: tuple[Exception, list[str]] | None = None
        self._failing: set[str] = set()
        if not methods_of(machine):
            raise TypeError(f"{machine.__name__} has neither a @command nor a @query")
        self._class = machine
        self._own = schema_of(machine)
        self._image = _image_of(cast(Any, machine))
        self._follow(None)

    # -- commands and queries

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[bytes]:
        """
        See `IStateMachine`.

        :raises WrongVersion: an entry puts a version in force that this server's class can't replace.
        """
        outcomes = []
        carry_out = self._carry_out
        attributes = vars(self.machine)
        elapsed_ms = self.machine._position[2]
        for index, call in enumerate(commands, first_index):
            attributes["_position"] = index, time_ms, elapsed_ms
            # A slice takes half as long as `startswith`.
            if call[:1] == UPGRADE:
                outcomes.append(self._upgrade(upgrades.decode(call[1:])))
            elif self._in_force is None:
                raise WrongVersion("this log is of an earlier txraft, without versions. Move the data directory away")
            else:
                outcomes.append(carry_out(call, True))
        return outcomes

    def query(self, request: bytes) -> bytes:
        """See `IStateMachine`."""
        return self._carry_out(request, False)

    def _carry_out(self, data: bytes, as_command: bool, is_unwrapped: bool = False) -> bytes:
        machine = self.machine
        attributes = machine.__dict__
        # Most commands use none of them, and this is faster than to remove what isn't there.
        if "now" in attributes or "elapsed" in attributes or "random" in attributes:
            self._forget_entry()
        try:
            if len(data) > MAX_DEPTH:
                require_flat(data)
            call = self._calls.decode_exactly(data) if is_unwrapped else self._calls.decode(data)
        except (MemoryError, RecursionError):
            raise
        except Exception as error:
            # Not only a `ValueError`: `__post_init__` of an argument's class may raise anything.
            if self._is_current and not is_deep(data) and (inner := unwrap(data)):
                return self._carry_out(inner, as_command, True)
            return self._refuse(data, error, is_unwrapped)
        try:
            method, about = self._methods[type(call)]
            if about.is_command is not as_command:
                raise TypeError(f"{method.__qualname__} is a {'query' if as_command else 'command'}")
            values = astuple(call)
            if not about.keywords:
                return encode_result(about, method(machine, *values), self._is_current)
            split = len(about.names) - len(about.keywords)
            named = dict(zip(about.keywords, values[split:], strict=False))
            return encode_result(about, method(self.machine, *values[:split], **named), self._is_current)
        except (MemoryError, RecursionError):
            # These depend on the server. Another one may have carried out the command.
            raise
        except Exception as error:
            if isinstance(error, BUGS):
                self.bug = error, lines_of(error)
            outcome = encode_error(error, self._is_current)
            # Else the lines would add up if the machine raises the same object again.
            error.__traceback__ = None
            return outcome

    def _refuse(self, data: bytes, error: Exception, is_unwrapped: bool) -> bytes:
        """Return the outcome of a call that can't be decoded. Servers with another version return the same."""
        try:
            tag = (_tags.decode_exactly(data) if is_unwrapped else _tags.decode(data)).tag
        except (ValueError, RecursionError):
            tag = ""
        if "/" not in tag or tag in self._tags:
            return encode_error(error.with_traceback(None), self._is_current)
        name, version = self._class.__name__, self.machine.version
        call = f"{name}.{tag.partition('/')[0]}"
        return f"?the cluster uses version {version} of {name}, which doesn't have this {call}".encode()

    def _forget_entry(self) -> None:
        """Let the machine compute its time and its random numbers anew."""
        for name in ("now", "elapsed", "random"):
            vars(self.machine).pop(name, None)

    def metrics(self) -> Mapping[str, float]:
        """Return what the machine's own method `metrics` returns. A query of that name doesn't count."""
        method = getattr(self._class, "metrics", None)
        return dict(method(self.machine)) if inspect.isfunction(method) and not hasattr(method, "txraft_kind") else {}

    # -- timers

    @property
    def next_timer_ms(self) -> int | None:
        """See `ITimedStateMachine`."""
        if self._in_force is None or not self._in_force.schema.wakes:
            return None
        due_ms: int | None = self._attempt(self.machine.wake_at, _in_ms)
        return due_ms

    def advance(self, index: int, time_ms: int, elapsed_ms: int) -> None:
        """See `ITimedStateMachine`."""
        self.machine._position = index, time_ms, elapsed_ms
        self._forget_entry()
        due_ms = self.next_timer_ms
        if due_ms is not None and due_ms <= elapsed_ms:
            # Not those of the command at this index.
            self.machine.random = Random(f"wake {index} {time_ms}")
            self._attempt(self.machine.wake)

    def _attempt(self, method: Callable[[], Any], convert: Callable[[Any], Any] = lambda result: result) -> Any:
        """
        Call a method that no client waits for, and return its converted result.

        If that raises an exception, return None. The log has the exception once until the method works again, since
        the leader calls `wake_at` at each tick.
        """
        name = method.__qualname__
        try:
            result = convert(method())
        except (MemoryError, RecursionError):
            raise
        except Exception as error:
            self.bug = error, lines_of(error)
            if name not in self._failing:
                self._failing.add(name)
                self._log.failure("{method} raised an exception", method=name)
            return None
        self._failing.discard(name)
        return result

    # -- versions

    @property
    def version_in_force(self) -> int:
        """See `IVersionedMachine`."""
        return self._in_force.schema.version if self._in_force else 0

    def methods_in_force(self) -> bytes:
        """Return the methods of the version in force, for `txraft.typed.narrowing`."""
        methods = self._in_force.schema.methods if self._in_force else {}
        return METHODS.encode(methods)

    def next_upgrade(self, level: int, with_version: bool) -> bytes | None:
        """See `ILeveledMachine`."""
        in_force = self._in_force
        is_version_due = with_version and self.upgrade is not None
        if not is_version_due and (in_force is None or level <= in_force.level):
            return None
        if (level, is_version_due) not in self._upgrades:
            self._upgrades[level, is_version_due] = self._make_upgrade(level, is_version_due)
        return self._upgrades[level, is_version_due]

    def _upgrade(self, entry: Upgrade) -> bytes:
        """Put a version in force."""
        # Else another leader has done it already.
        if entry.after == self.version_in_force:
            require_compatible(self._class.__name__, self._own, entry.schema)
            added = Codec(self._attributes(self._added(entry.schema.attributes))).decode_exactly(entry.state)
            vars(self.machine).update(msgspec.structs.asdict(added))
            self._follow(follow(self._in_force, entry.schema, entry.level))
            if entry.after != self.version_in_force:
                name = self._class.__name__
                self._log.info("version {version} of {name} is in force", version=self.version_in_force, name=name)
        return b""

    def _follow(self, in_force: InForce | None) -> None:
        """Do what this version does from now on. None: there is none yet, so queries are those of the class."""
        self._in_force = in_force
        now = in_force or follow(None, self._own)
        self._tags = frozenset(now.calls)
        self._methods: dict[type, tuple[Callable[..., Any], Signature]] = {}
        for tag in now.calls:
            method = getattr(self._class, tag.partition("/")[0])
            about = signature_of(method)
            self._methods[call_type(tag, about.names, about.types)] = method, about
        self._calls = Codec(Union[tuple(self._methods)])  # noqa: UP007
        self._is_current = now.level >= Level.V0_3
        self._upgrades: dict[tuple[int, bool], bytes] = {}
        self.machine.version = now.schema.version
        is_own = in_force is not None and now.schema.version == self._own.version
        self.upgrade = None if is_own else self._make_upgrade(CURRENT, True)
        if is_own and now.schema.digest and self._own.digest not in ("", now.schema.digest):
            self._log.warn(
                "the code of {name} has changed, and its version is still {version}. If a command now does something "
                "else, the data of the servers will differ. Then undo the change, and see docs/typed-machine.md#change-"
                "the-class",
                name=self._class.__name__,
                version=self._own.version,
            )

    def _make_upgrade(self, level: int, with_version: bool) -> bytes:
        schema = self._own if with_version or self._in_force is None else self._in_force.schema
        new, added = self._class(), self._added(schema.attributes)
        codec = Codec(self._attributes(added))
        state = (codec.encode_exactly if level >= Level.V0_3 else codec.encode)(
            {name: getattr(new, name) for name in added}
        )
        return UPGRADE + upgrades.encode(Upgrade(self.version_in_force, schema, state, int(level)))

    def _added(self, names: Any) -> list[str]:
        """Return those of these attributes that the version in force doesn't have."""
        known = self._in_force.schema.attributes if self._in_force else ()
        return [name for name in names if name not in known]

    def _attributes(self, names: Sequence[str]) -> type[msgspec.Struct]:
        """Return a type for values of these attributes."""
        types = attributes_of(self._class)
        return msgspec.defstruct(self._class.__name__, [(name, exact(types[name])) for name in names])

    # -- comparing replicas

    @property
    def digest_method(self) -> str:
        """See `IComparedMachine`. A later class may have more fields, even before its version is in force."""
        return f"{METHOD}, version {self._own.version}"

    def digest(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        """See `IComparedMachine`."""
        attributes = self._in_force.schema.attributes if self._in_force else ()
        return {name: digest_of(getattr(self.machine, name), progress) for name in attributes}

    # -- snapshots

    def snapshot(self) -> Sequence[bytes]:
        """See `IStateMachine` and `chunks`."""
        return [*self.chunks()]

    def chunks(self) -> Iterator[bytes]:
        """
        See `IStreamedSnapshot`. The first chunk says which version is in force, and the others have its attributes.

        :raises ValueError: no server could restore a value. The message names the attribute and the value.
        """
        schema = self._in_force.schema if self._in_force else self._own
        state = {name: getattr(self.machine, name) for name in schema.attributes}
        head = _heads.encode((*self.machine._position, self._in_force))
        return chain([head], self._image.write(state) if self._is_current else self._chunks_of_0_2(state))

    def _chunks_of_0_2(self, state: dict[str, object]) -> Iterator[bytes]:
        """Yield a state as release 0.2 reads it: one value, which must be as its annotations say."""
        try:
            data = self._checked(state)
        except ValueError:
            # Find the attribute.
            for name, value in state.items():
                try:
                    self._checked({name: value})
                except ValueError as error:
                    advice = "Or upgrade txraft on all servers"
                    raise ValueError(f"{self._class.__name__}.{name} has {error}. {advice}") from None
            raise
        yield from (data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES))

    def _checked(self, state: dict[str, object]) -> bytes:
        codec = StateCodec(self._attributes([*state]))
        try:
            data = codec.encode(state)
            change = change_in([*state.values()], [*astuple(codec.decode(data))])
        except (TypeError, ValueError, RecursionError) as error:
            change = f"{', '.join(map(shown, state.values()))}: {error}"
        if change:
            raise ValueError(change)
        return data

    def restore(self, chunks: Sequence[bytes]) -> None:
        """
        See `IStateMachine`.

        :raises WrongVersion: this server's class can't replace the version in force.
        """
        restoring = self.restoring()
        for chunk in chunks:
            restoring.add(chunk)
        restoring.finish()

    def restoring(self) -> _Restoring:
        """See `IPreparedRestore`."""
        return _Restoring(self)


@implementer(IRestoring)
class _Restoring:
    """The next state of a replica."""

    def __init__(self, replica: TypedStateMachine) -> None:
        self._replica = replica
        self._head: tuple[int, int, int, InForce | None] | None = None
        self._reader: Reader | None = None
        self._chunks_of_0_2: list[bytes] = []

    def add(self, chunk: bytes) -> None:
        """See `IRestoring`."""
        if self._head is None:
            self._begin(_heads.decode(chunk))
        elif self._reader is not None:
            self._reader.add(chunk)
        else:
            self._chunks_of_0_2.append(chunk)

    def _begin(self, head: tuple[int, int, int, InForce | None]) -> None:
        replica, in_force = self._replica, head[3]
        if in_force is not None:
            require_compatible(replica._class.__name__, replica._own, in_force.schema)
            if in_force.level >= Level.V0_3:
                self._reader = Reader(replica._image, is_upgrade=in_force.schema.version < replica._own.version)
        self._head = head

    def finish(self) -> None:
        """See `IRestoring`."""
        if self._head is None:
            raise ValueError("the snapshot is empty")
        replica, in_force = self._replica, self._head[3]
        if self._reader is not None:
            vars(replica.machine).update(self._reader.finish())
        elif in_force is not None:
            codec = StateCodec(replica._attributes([*in_force.schema.attributes]))
            vars(replica.machine).update(msgspec.structs.asdict(codec.decode(b"".join(self._chunks_of_0_2))))
        replica._follow(in_force)
        replica.machine._position = self._head[:3]


def is_typed_snapshot(first_chunk: bytes) -> bool:
    """Return whether a snapshot is that of a typed machine."""
    try:
        return _heads.decode(first_chunk)[3] is not None
    except ValueError:
        return False


@functools.cache
def _image_of(machine: Any) -> Image:
    return Image(machine, attributes_of(machine), types_of(machine))


def _in_ms(due: Any) -> int | None:
    """Return what `wake_at` returned in ms, rounded up."""
    if due is None:
        return None
    if not isinstance(due, dt.timedelta):
        raise TypeError(f"wake_at returned {due!r}; return a timedelta, such as a value of self.elapsed, or None")
    return -(-due // dt.timedelta(milliseconds=1))

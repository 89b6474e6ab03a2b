"""
Calls the methods of a part with JSON values, for the requests of `raftctl lock` and `raftctl jobs`.

The same code runs in two places. Behind the admin port, a server runs it on behalf of raftctl (`local`). With
`--connect`, raftctl runs it itself, and sends the calls to the client port (`client_port`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from txraft.admin.problems import BadRequest
from txraft.errors import UpgradePending
from txraft.parts.admin.choice import choose_parts
from txraft.typed.json.description import MethodInfo
from txraft.typed.json.json_calls import (
    MethodRaised,
    WrongArguments,
    call_from_json,
    result_as_json,
)
from txraft.typed.json.json_values import loads
from txraft.typed.model.parts import full_name

_CALLS_TOGETHER = 1000
"""The maximum number of calls per batch. A follower forwards a batch in one message, whose size is limited."""


class Transport(Protocol):
    """Sends encoded calls to the state machine. The coroutines raise a `Refusal` if they can't get an outcome."""

    @property
    def methods(self) -> Mapping[str, MethodInfo]:
        """The active commands and queries, by name."""

    async def send(self, is_command: bool, calls: Sequence[bytes]) -> Sequence[bytes]:
        """
        Run a batch of encoded commands, or of queries if `is_command` is false, and return their encoded outcomes.
        """

    async def wait(self, query: bytes, is_wanted: Callable[[bytes], bool], wait_s: float) -> bool:
        """
        Wait up to `wait_s` for the outcome of `query` to satisfy `is_wanted`, and return True even if it never does.

        Return False immediately if too many callers are already waiting.
        """


class PartRequests:
    """
    Executes the requests for one kind of part over a `Transport`. The coroutines fail like the transport's, or with
    `BadRequest`.

    :cvar kind: the name of the part's class.
    :cvar marks: the methods by which such a part is recognized, since a client doesn't know the parts' classes.
    """

    kind: str
    marks: tuple[str, ...]

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def path_of(self, part: str | None) -> str:
        """Return the path of the part to use: `part` if given, or else the machine's only part of this kind."""
        methods = self._transport.methods
        owners = dict.fromkeys(name.rpartition(".")[0] for name in methods)
        paths = [path for path in owners if all(full_name(path, name) in methods for name in self.marks)]
        paths = choose_parts(self.kind, paths, part)
        paths = [path for path in paths if not self._is_internal(path)] or paths
        if len(paths) > 1:
            raise BadRequest(
                f"the state machine has the {self.kind} parts {' and '.join(paths)}; choose one with --part"
            )
        return paths[0]

    def _is_internal(self, path: str) -> bool:
        """Return whether a part serves another part. It is then chosen only if it is named, or if there is no other."""
        return False

    def _method(self, path: str, name: str) -> MethodInfo:
        if full_name(path, name) not in self._transport.methods:
            raise _too_old(path)
        return self._transport.methods[full_name(path, name)]

    async def call(self, path: str, name: str, /, *args: object, **kwargs: object) -> Any:
        """
        Call a command or query of the part at `path`, and return its result. Arguments and result are JSON values.
        """
        method = self._method(path, name)
        [outcome] = await self._transport.send(method.is_command, [encode_call(method, args, kwargs)])
        return decode_result(method, outcome)

    async def call_each(self, name: str, calls: Sequence[tuple[str, Sequence[object]]]) -> list[Any]:
        """
        Call the command `name` once for each (part path, arguments) in `calls`, in batches, and return the results.
        """
        methods = [self._method(path, name) for path, _ in calls]
        encoded = [encode_call(method, args, {}) for method, (_, args) in zip(methods, calls, strict=True)]
        outcomes: list[bytes] = []
        for start in range(0, len(encoded), _CALLS_TOGETHER):
            outcomes += await self._transport.send(True, encoded[start : start + _CALLS_TOGETHER])
        return [*map(decode_result, methods, outcomes)]


def _too_old(path: str) -> BadRequest:
    part = f"the part {path}" if path else "the state machine"
    return BadRequest(
        f"{part} still has its old version, which can't do this; install this release of txraft on all servers"
    )


def encode_call(method: MethodInfo, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    """Encode a call whose arguments are JSON values. :raises BadRequest: they don't fit the method."""
    if len(args) > len(method.parameters):
        raise _too_old(method.part)
    named = {each.name: value for each, value in zip(method.parameters, args, strict=False)}
    try:
        return call_from_json(method, {**named, **kwargs})
    except WrongArguments as error:
        raise BadRequest(str(error)) from None


def decode_result(method: MethodInfo, outcome: bytes) -> Any:
    """Return the result in a call's outcome as a JSON value. :raises BadRequest: the call has raised an exception."""
    try:
        return loads(result_as_json(method, outcome))
    except MethodRaised as error:
        raise BadRequest(error.message or error.name) from None
    except UpgradePending as error:
        raise BadRequest(str(error)) from None

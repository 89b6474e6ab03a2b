"""
Translates the requests of `raftctl lock` and `raftctl jobs put` into calls to the `Locks` and `Jobs` parts.

The same code runs in two places. Behind the admin port, a server runs it on behalf of raftctl (`coordination.py`). With
`--connect`, raftctl runs it itself, and sends the calls to the client port (`cli/client_port.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import inspect as kinds

from txraft.admin.problems import BadRequest, choose_parts
from txraft.errors import UpgradePending
from txraft.typed.json.description import MethodInfo
from txraft.typed.json.json_calls import (
    MethodRaised,
    WrongArguments,
    arguments_from_texts,
    call_from_json,
    result_as_json,
)
from txraft.typed.json.json_values import loads
from txraft.typed.model.parts import full_name

if TYPE_CHECKING:
    # That module imports the node, which raftctl doesn't need.
    from txraft.admin.answers import Grant, Period, Queued, Renewal

Answer = dict[str, Any]

_METHODS = {"Locks": ("acquire", "renew", "release", "once", "token"), "Jobs": ("put", "claim", "finish_and_claim")}
"""The methods by which each kind of part is recognized, since a client doesn't know the parts' classes."""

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
    Executes job and lock requests over a `Transport`.

    The coroutines fail like the transport's, or with `BadRequest`. All but `put` are idempotent.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    # -- jobs

    async def put(self, payload: str, part: str | None = None, **options: Any) -> Queued:
        """
        Queue a job.

        :param payload: the payload as the user typed it: JSON, or plain text.
        :param options: the options of `Jobs.put`, but with `delay_ms` and `backoff_ms` in milliseconds.
        """
        path = self.path_of("Jobs", part)
        method = self._method(path, "put")
        arguments = {
            name.removesuffix("_ms"): value / 1000 if name.endswith("_ms") else value for name, value in options.items()
        }
        return {"part": path, "id": await self.call(path, "put", **_payload(method, payload), **arguments)}

    # -- locks

    async def lock(self, action: str, part: str | None = None, **fields: Any) -> Answer:
        """Execute a lock request. `action` is "acquire", "renew", "release", "once" or "finish"."""
        answer: Answer = await getattr(self, f"_{action}")(self.path_of("Locks", part), **fields)
        return answer

    async def _acquire(self, path: str, name: str, claim: str, lease_ms: int, owner: str, wait_ms: int) -> Grant:
        """
        Try to acquire a lock. If it is taken, wait up to `wait_ms` for the caller's turn, but return no token.

        The caller must then ask again, so that a caller that has died while waiting doesn't get a full lease.
        """
        token = await self.call(path, "acquire", name, claim, lease_ms / 1000, owner, 1, wait_ms > 0)
        if token is not None:
            return {"token": token, "owner": owner, "pause_ms": 0}
        holder, method = await self.call(path, "owner", name), self._method(path, "token")

        def is_turn(outcome: bytes) -> bool:
            return _result(method, outcome) is not None

        if wait_ms and await self._transport.wait(_encode(method, (name, claim), {}), is_turn, wait_ms / 1000):
            wait_ms = 0
        return {"token": None, "owner": holder, "pause_ms": min(wait_ms, 1000)}

    async def _renew(self, path: str, name: str, token: int, lease_ms: int) -> Renewal:
        return {"is_held": await self.call(path, "renew", name, token, lease_ms / 1000)}

    async def _release(self, path: str, name: str, claim: str) -> Answer:
        await self.call(path, "release", name, claim)
        return {}

    async def _once(
        self, path: str, name: str, claim: str, period_ms: int, owner: str = "", after_failure: bool = False
    ) -> Period:
        """
        Try to claim the current period's run of the task `name`, for `--once-per`.

        :param after_failure: claim the period only if the last run has failed, and report whether that run may still
            fail.
        """
        # Fall back to the old call, also if a subclass overrides `once` with its release 0.3 signature, or has its own
        # `finish_once`.
        if not (self._has(path, "once", 3, "owner") and self._has(path, "finish_once", 3, "give_back")):
            return {"is_turn": await self.call(path, "once", name, period_ms / 1000, claim), "is_recorded": False}
        before = await self.call(path, "last_run", name) if after_failure else None
        # If the last run is the caller's own, this request is a retry.
        may_ask = before is None or before["status"] or before["owner"] == owner
        is_turn = bool(may_ask and await self.call(path, "once", name, period_ms / 1000, claim, owner))
        answer: Period = {"is_turn": is_turn, "is_recorded": True}
        if after_failure and not is_turn:
            run = await self.call(path, "last_run", name)
            answer["is_pending"] = run is not None and (run["status"] is None or run != before)
            answer["is_held"] = await self.call(path, "owner", name) is not None
        return answer

    async def _finish(self, path: str, name: str, claim: str, status: int, give_back: bool = False) -> Answer:
        await self.call(path, "finish_once", name, claim, status, give_back)
        return {}

    # -- find and call the parts

    def path_of(self, kind: str, part: str | None) -> str:
        """
        Return the path of the part of class `kind` to use: `part` if given, or else the machine's only such part.

        A schedule's internal `Jobs` part is chosen only if it is named, or if there is no other.
        """
        methods = self._transport.methods
        owners = dict.fromkeys(name.rpartition(".")[0] for name in methods)
        paths = [path for path in owners if all(full_name(path, name) in methods for name in _METHODS[kind])]
        paths = choose_parts(kind, paths, part)
        paths = [path for path in paths if not (kind == "Jobs" and self._is_of_schedule(path))] or paths
        if len(paths) > 1:
            raise BadRequest(f"the state machine has the {kind} parts {' and '.join(paths)}; choose one with --part")
        return paths[0]

    def _is_of_schedule(self, path: str) -> bool:
        owner, _, name = path.rpartition(".")
        adding = self._transport.methods.get(full_name(owner, "add"))
        return name == "jobs" and adding is not None and {"every", "cron"} <= {each.name for each in adding.parameters}

    def _has(self, path: str, name: str, place: int, parameter: str) -> bool:
        method = self._transport.methods.get(full_name(path, name))
        return method is not None and [each.name for each in method.parameters[place : place + 1]] == [parameter]

    def _method(self, path: str, name: str) -> MethodInfo:
        if full_name(path, name) not in self._transport.methods:
            raise _too_old(path)
        return self._transport.methods[full_name(path, name)]

    async def call(self, path: str, name: str, /, *args: object, **kwargs: object) -> Any:
        """
        Call a command or query of the part at `path`, and return its result. Arguments and result are JSON values.
        """
        method = self._method(path, name)
        [outcome] = await self._transport.send(method.is_command, [_encode(method, args, kwargs)])
        return _result(method, outcome)

    async def call_each(self, name: str, calls: Sequence[tuple[str, Sequence[object]]]) -> list[Any]:
        """
        Call the command `name` once for each (part path, arguments) in `calls`, in batches, and return the results.
        """
        methods = [self._method(path, name) for path, _ in calls]
        encoded = [_encode(method, args, {}) for method, (_, args) in zip(methods, calls, strict=True)]
        outcomes: list[bytes] = []
        for start in range(0, len(encoded), _CALLS_TOGETHER):
            outcomes += await self._transport.send(True, encoded[start : start + _CALLS_TOGETHER])
        return [*map(_result, methods, outcomes)]


def _too_old(path: str) -> BadRequest:
    part = f"the part {path}" if path else "the state machine"
    return BadRequest(
        f"{part} still has its old version, which can't do this; install this release of txraft on all servers"
    )


def _payload(method: MethodInfo, text: str) -> Answer:
    parameter = method.parameters[0]
    # Malformed JSON must not silently become a plain string.
    is_json = text.lstrip()[:1] in ("{", "[", '"')
    try:
        return arguments_from_texts(
            method, [(parameter.name, text)], by_hand=not (is_json or isinstance(parameter.kind, kinds.AnyType))
        )
    except WrongArguments as error:
        if isinstance(parameter.kind, kinds.AnyType) and not is_json:
            return {parameter.name: text}
        raise BadRequest(str(error)) from None


def _encode(method: MethodInfo, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    if len(args) > len(method.parameters):
        raise _too_old(method.part)
    named = {each.name: value for each, value in zip(method.parameters, args, strict=False)}
    try:
        return call_from_json(method, {**named, **kwargs})
    except WrongArguments as error:
        raise BadRequest(str(error)) from None


def _result(method: MethodInfo, outcome: bytes) -> Any:
    try:
        return loads(result_as_json(method, outcome))
    except MethodRaised as error:
        raise BadRequest(error.message or error.name) from None
    except UpgradePending as error:
        raise BadRequest(str(error)) from None

"""
Operations on the data of a typed class: list its methods, call them, and inspect its state.

Any server can handle all of them. Work that grows with the data size is done in a forked child, which sees the state as
it was at the fork. So the result is consistent, and the server keeps sending heartbeats.
"""

from __future__ import annotations

import hashlib
import mmap
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from twisted.internet.defer import Deferred, DeferredLock, succeed

from txraft import features
from txraft.admin.answers import Showing
from txraft.admin.operations.operations import Operations
from txraft.admin.operations.watching import for_caller, watch_at_most
from txraft.admin.problems import BadArgument, BadRequest, CallUnknown, NotFound, NotShown, NotTyped, Raised
from txraft.errors import ChildFailed, OutcomeUnknown, UpgradePending
from txraft.machine_extras import is_typed
from txraft.typed.admin.answers import Called, Method, Methods, Parameter, StatePage, Watched

if TYPE_CHECKING:
    from txraft.typed.json.description import MethodInfo
    from txraft.typed.json.json_state import Spend

    Job = Callable[[Any, Spend], bytes]

INLINE_VALUES = 10_000
"""A read of the state that visits more values than this is moved to a forked child."""

INLINE_BYTES = 96 << 10
"""A method result larger than this is converted to JSON in a forked child. A feed's page of about 64 KiB isn't."""

MAX_RESULT_BYTES = 16 << 20
"""The maximum size of a method result as JSON. Unlike the state, a result is sent in one piece."""

MAX_WATCHES = 50
"""
The maximum number of watch requests waiting on this server. Beyond this limit, callers are told to poll instead, so
that they don't use up the admin port's connections.
"""


class _TooLarge(BaseException):
    """
    Aborts a read of the state that is too large for the reactor thread, so that it can be redone in a forked child.
    """


class _TooManyWatches(Exception):
    """Aborts a watch that would have to wait while `MAX_WATCHES` others are already waiting."""


class Application:
    """
    Gives operators access to the typed class on one server. The coroutines fail like `Host.read`, or with `NotTyped`.

    The rest of `txraft.typed` is imported lazily, because a plugin's server answers these requests, too.
    """

    def __init__(self, operations: Operations) -> None:
        self._host, self._machine, self._forker = operations.host, operations.node.machine, operations.forker
        self._refuse_repeat = operations.refuse_repeat
        operations.showing.append(self._progress)
        self._waiting: set[Callable[[Any], bool]] = set()
        """The `is_news` callback of each watch that is currently waiting."""
        # A child may need as much memory as the server, so only one runs at a time.
        self._child = DeferredLock()
        self._written: memoryview | None = None

    async def _replica(self) -> Any:
        """
        Wait until the machine has applied every acknowledged write, and return the machine. Use the result before the
        next `await`, since the state may change after that.
        """
        if not is_typed(self._machine):
            name = self._host.status().machine.name
            advice = "redis-cli, such as with SCAN and GET" if name == "kv" else "its own client"
            raise NotTyped(
                f"the state machine {name} is not a txraft.Machine, so it has no methods to call, and no state to "
                f"show as JSON; use {advice}"
            )
        await self._host.read_many(())
        return self._machine

    # -- methods

    async def methods(self) -> Methods:
        """Describe the active class, with its commands and queries."""
        replica = await self._replica()
        from txraft.typed.json.description import describe_machine
        from txraft.typed.json.json_schemas import Schemas

        about, schemas = describe_machine(replica), Schemas()
        methods = [_described(method, schemas) for method in about.methods.values()]
        return {
            "name": about.name,
            "doc": about.doc,
            "version": about.version,
            "parts": about.parts,
            "feeds": [*about.feeds],
            "methods": methods,
            "$defs": schemas.components,
        }

    async def call(self, id: str = "", **request: Any) -> Called:
        """
        Run a query, or run a command at most once. See `routes.Call` for the request.

        Also fails with `NotFound`, `BadArgument`, `Raised` or `CallUnknown`, and like `Host.propose`.
        """
        method, call = await self._prepare(**request)
        if id and method.is_command:
            self._refuse_repeat(id)
        try:
            outcome = await (self._host.propose(call) if method.is_command else for_caller(self._host.read(call)))
        except OutcomeUnknown as error:
            raise CallUnknown(error) from None
        return Called(result_json=await self._result(method, outcome))

    async def watch(self, seen: str = "", wait_ms: int = 0, **request: Any) -> Watched:
        """
        Return a query's `result_json` and `digest` as soon as the digest differs from `seen`. Fails like `call`.

        If that doesn't happen within `wait_ms`, `result_json` is None. The caller should then wait for `pause_ms`, and
        ask again.
        """
        method, call = await self._prepare(**request)
        if method.is_command:
            raise BadRequest(f"{method.name} is a command; only a query can be watched")

        def is_news(outcome: Any) -> bool:
            return _digest(outcome) != seen

        def take_a_place() -> None:
            # The limit applies only to requests that have to wait. A changed result is always returned.
            if len(self._waiting) >= MAX_WATCHES:
                raise _TooManyWatches
            self._waiting.add(is_news)

        try:
            outcome = await watch_at_most(self._host, wait_ms / 1000, call, is_news, take_a_place)
        except _TooManyWatches:
            return Watched(result_json=None, digest=seen, pause_ms=min(wait_ms, 1000))
        finally:
            self._waiting.discard(is_news)
        if outcome is None:
            return Watched(result_json=None, digest=seen, pause_ms=0)
        return Watched(result_json=await self._result(method, outcome), digest=_digest(outcome), pause_ms=0)

    async def _prepare(
        self,
        method: str,
        arguments: Mapping[str, Any] = {},
        positional: Sequence[str] = (),
        texts: Mapping[str, str] = {},
        json_texts: Mapping[str, str] = {},
    ) -> tuple[MethodInfo, bytes]:
        replica = await self._replica()
        from txraft.typed.json.description import UnknownMethod, describe_machine, quoted
        from txraft.typed.json.json_calls import WrongArguments, arguments_from_texts, call_from_json

        try:
            found = describe_machine(replica).method(method)
            values = arguments_from_texts(found, texts.items(), positional, by_hand=True)
            for name, value in [*arguments.items(), *(_parsed(found, *each) for each in json_texts.items())]:
                if name in values:
                    raise BadArgument(f"{quoted(name)} is given twice", name)
                values[name] = value
            return found, call_from_json(found, values)
        except UnknownMethod as error:
            raise NotFound(str(error)) from None
        except WrongArguments as error:
            raise BadArgument(str(error), error.argument) from None

    async def _result(self, method: MethodInfo, outcome: bytes) -> str:
        from txraft.typed.calls.methods import has_failed
        from txraft.typed.json.json_calls import MethodRaised, WrongResult, result_as_json
        from txraft.typed.json.json_values import readable

        def convert(alive: object = None) -> bytes:
            data = readable(result_as_json(method, outcome)).encode()
            if len(data) > MAX_RESULT_BYTES:
                raise WrongResult(f"it has more than {MAX_RESULT_BYTES} bytes of JSON; use `raftctl show`")
            return data

        try:
            is_small = len(outcome) <= INLINE_BYTES or has_failed(outcome)
            data = convert() if self._forker is None or is_small else await self._child.run(self._forker.run, convert)
            return (data or b"").decode()
        except MethodRaised as error:
            if not method.is_command:
                advice = "Nothing was changed."
            elif getattr(self._machine, "undo", None) is not None:
                advice = "Nothing was changed, unless the command called keep_changes()."
            else:
                advice = "Changes that the command made before the exception are kept."
            message, attributes = f"{method.name} raised {error}", error.attributes_json()
            raise Raised(message, error.name, error.message, error.notes, advice, attributes) from None
        except (WrongResult, ChildFailed) as error:
            raise NotShown(f"the method {method.name} has run, but its result can't be shown: {error}") from None
        except UpgradePending as error:
            raise BadRequest(f"{error}. Repeat the call when all servers have the new class") from None

    # -- the state

    async def page(self, path: Sequence[str] = (), offset: int = 0, count: int = 50) -> StatePage:
        """
        Return up to `count` items, starting at `offset`, of the state's value at `path`. Also fails with `NotFound`.
        """

        def job(value: Any, spend: Spend) -> bytes:
            from txraft.typed.json.json_state import page_of

            return msgspec.json.encode(page_of(value, offset, count, spend))

        data, index = await self._run_job(path, job, job)
        page = msgspec.json.decode(data)
        return StatePage(
            type=page["type"],
            size=page["size"],
            preview=page["preview"],
            items=page["items"],
            offset=offset,
            index=index,
        )

    async def state(self, path: Sequence[str] = ()) -> JsonFile:
        """Return the state's value at `path` as a JSON file. Also fails with `NotFound`."""

        def if_small(value: Any, spend: Spend) -> bytes:
            from txraft.typed.json.json_state import weigh

            weigh(value, spend)
            return _packed(value, memoryview(bytearray(16)).cast("Q"), lambda count: None)

        def in_child(value: Any, spend: Spend) -> bytes:
            assert self._written is not None
            return _packed(value, self._written, spend)

        packed, _ = await self._run_job(path, if_small, in_child)
        return JsonFile(packed)

    def _progress(self) -> Showing | None:
        """Return the progress of the forked child that is encoding the state, or None if there is no such child."""
        written = self._written
        return Showing(done=written[0], total=written[1]) if written is not None and written[1] else None

    async def _run_job(self, path: Sequence[str], inline: Job, in_child: Job) -> tuple[bytes, int]:
        """
        Run a job on the state's value at `path`. Return the job's result, and the applied index of that state.

        :param inline: the job to try first, on the reactor thread.
        :param in_child: the job to run in a forked child instead, if `inline` turns out to be too much work.
        """
        try:
            tree, index = await self._tree(path), self._host.status().applied_index
            data = _apply(inline, tree, path, _limit(INLINE_VALUES))
        except _TooLarge:
            data, index = await self._child.run(self._in_child, in_child, path)
        if data.endswith(b"!"):
            raise NotFound(data[:-1].decode())
        return data[:-1], index

    async def _in_child(self, job: Job, path: Sequence[str]) -> tuple[bytes, int]:
        # Read the state again, since this job may have waited for another. The fork follows in the same reactor turn.
        tree, index = await self._tree(path), self._host.status().applied_index

        def run(alive: Callable[[], None]) -> bytes:
            return _apply(job, tree, path, lambda count: alive())

        self._written = memoryview(mmap.mmap(-1, 16)).cast("Q")  # The child shares this memory.
        try:
            data = run(lambda: None) if self._forker is None else await self._forker.run(run)
            return data or b"", index
        except ChildFailed as error:
            raise NotShown(f"the child process that reads the state has failed: {error}") from None
        finally:
            self._written = None

    async def _tree(self, path: Sequence[str]) -> Mapping[str, Any]:
        """
        Return the state as a tree, with the database's tables only if `path` needs them. Use the tree before the next
        `await`, since the state may change after that.
        """
        replica = await self._replica()
        from txraft.typed.json.json_state import state_tree

        return state_tree(replica, {} if replica.transactions is None else features.tables_in_state(replica, path))


def _apply(job: Job, tree: Mapping[str, Any], path: Sequence[str], spend: Spend) -> bytes:
    """
    Run `job` on the value at `path`. Return its result followed by `=`, or an error message followed by `!`.

    The error is for a path that doesn't exist. It is encoded like this because a forked child can only return bytes.
    """
    from txraft.typed.json.json_state import NoSuchPath, find

    try:
        return job(find(tree, path, spend), spend) + b"="
    except NoSuchPath as error:
        return f"{error}!".encode()


class JsonFile:
    """A reader for `FileResponse` over JSON that is held compressed in memory. It can only be read sequentially."""

    def __init__(self, packed: bytes) -> None:
        self.size = int.from_bytes(packed[-8:])
        self._packed = memoryview(packed)[:-8]
        self._unpack = zlib.decompressobj()

    def read(self, offset: int, length: int) -> Deferred[bytes]:
        """Fire with the next at most `length` bytes. `offset` is ignored."""
        data = b""
        while not data and not self._unpack.eof:
            # Feed zlib in slices, since it copies any input that it hasn't consumed.
            more = self._unpack.unconsumed_tail
            if not more:
                more, self._packed = bytes(self._packed[:length]), self._packed[length:]
            data = self._unpack.decompress(more, length)
        return succeed(data)

    def close(self) -> Deferred[None]:
        """Free the memory."""
        self._packed = memoryview(b"")
        return succeed(None)


def _packed(value: object, written: memoryview, spend: Spend) -> bytes:
    """
    Encode `value` as compressed JSON for a `JsonFile`.

    `written` is updated with the progress: the number of items done, and their total.
    """
    from txraft.typed.json.json_values import count_items, pieces

    def count_written(count: int) -> None:
        written[0] += count
        spend(count)

    written[1] = count_items(value)
    pack, packed, size = zlib.compressobj(1), bytearray(), 0
    for piece in pieces(value, count_written):
        packed += pack.compress(piece)
        size += len(piece)
    return b"".join([packed, pack.flush(), size.to_bytes(8)])


def _limit(values: int) -> Spend:
    left = values

    def spend(count: int) -> None:
        nonlocal left
        left -= count
        if left < 0:
            raise _TooLarge

    return spend


def _parsed(method: MethodInfo, name: str, text: str) -> tuple[str, Any]:
    from txraft.typed.json.json_values import loads, printable
    from txraft.util.duplicates import DuplicateName

    try:
        return name, loads(text.removeprefix("\ufeff"), lambda: not method.has_secrets)
    except DuplicateName as error:
        raise BadArgument(f"{printable(name[:80])}{error}", name) from None
    except ValueError as error:
        raise BadArgument(f"{printable(name[:80])}: this isn't JSON: {error}", name) from None


def _digest(outcome: bytes) -> str:
    return hashlib.blake2b(outcome, digest_size=16).hexdigest()


def _described(method: MethodInfo, schemas: Any) -> Method:
    from txraft.typed.json.description import type_text
    from txraft.typed.json.json_values import dumps, readable

    parameters = [
        Parameter(
            name=each.name,
            type=each.type_text,
            is_keyword=each.is_keyword,
            default_json=None if each.is_required else readable(dumps(each.default)),
            schema=schemas.parameter(each),
        )
        for each in method.parameters
    ]
    return Method(
        name=method.name,
        part=method.part,
        doc=method.doc,
        signature=method.signature,
        kind="command" if method.is_command else "query",
        parameters=parameters,
        result_type=type_text(method.result),
    )

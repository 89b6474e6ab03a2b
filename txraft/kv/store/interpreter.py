"""
Runs the Lua scripts of one entry or query. Every server must get the same result, whatever a script does.

**Determinism.** Each entry behaves as if it had a fresh Lua state, so earlier entries have no effect on it; see
`txraft.kv.store.reuse`. A script sees no clock and no memory address, and runs in the "C" locale. `lua/order.lua` gives
tables the same iteration order on all servers.

**Limits.** Scripts spend their entry's `Budget`. Lua's hook counts instructions, `txraft.kv.store.metering` makes slow
operators visible to it, and `lua/library.lua` assigns a cost to each C function. Only patterns need more than that; see
`lua/patterns.lua`.

**Isolation.** A script's globals are a separate table. Python's functions are only upvalues of the library, and there
is no `debug`, `getfenv` or `coroutine` with which to reach them.

**Known vulnerabilities.** The Lua 5.1 in lupa doesn't have the fixes that Redis has made to its own copy:

| advisory or Redis fix | concerns | here |
|---|---|---|
| CVE-2025-46817 | an overflow in `unpack` | The range is checked first. |
| CVE-2014-5461 | a stack overflow with many parameters and `...` | Such a function gets nil for missing arguments. |
| CVE-2025-49844, CVE-2024-46981 | the collector | It never runs in the compiler. No `collectgarbage` or `newproxy`. |
| CVE-2025-46819 | a read out of bounds | It needs a script of 1 GB, which exceeds the budget. |
| CVE-2025-46818 | changing the libraries of other scripts | A script that might do so gets a new Lua state. |
| CVE-2022-24735, CVE-2022-24736 | changing their environment | The same. There is no `getfenv` or `setfenv`. |
| CVE-2022-24834 | the C code of `cjson` and `cmsgpack` | `cjson` is written in Lua. There is no `cmsgpack`. |
| CVE-2020-14147, CVE-2024-31449 | the C code of `struct` and `bit` | They don't exist. |
| CVE-2021-32626 | deeply nested results | A result has at most 100 levels. |
| CVE-2025-67733 | line breaks in error replies | They become spaces. |
| loading bytecode | | It is refused. |
| a crash at `error({})` | | The client gets `ERR unknown error`. |
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Protocol
from zlib import crc32

from txraft.kv.store.budget import MAX_MEMORY, MEMORY_LIMIT, Budget, OverBudget
from txraft.kv.store.lua_states import (
    NO_MEMORY,
    CLocale,
    check_machine_memory,
    compiled,
    load,
    lupa,
    new_state,
    sha1_hex,
)
from txraft.kv.store.metering import metered
from txraft.kv.store.values import (
    MAX_INTEGER,
    MIN_INTEGER,
    BigNumber,
    Boolean,
    MapResult,
    MarkedText,
    PairsResult,
    Refused,
    SetResult,
    Status,
    printable,
)

MAX_QUERY_S = 2
"""The CPU time limit for a script that runs as a query, regardless of its budget. Queries needn't be deterministic."""

TIME_LIMIT = b"the limit of %d s for a script that only reads" % MAX_QUERY_S
_SIMILAR = b", mostly for long strings that differ in only a few bytes, which Lua 5.1 can't tell apart quickly"

_MAX_STATE_BYTES = 3 * MAX_MEMORY
"""Lua's hard allocation limit. Scripts normally stop earlier; this bounds garbage and a single large string."""

_PIECE = 2000
"""How many tokens pass between Python and Lua per call. Lua's stack takes at most 8,000 values from a C function."""

_FUNCTIONS = ("execute", "meter", "next_piece", "note", "permits", "sha1hex", "take_piece", "get_source")
"""The names of the `_Host` methods that are passed to `lua/start.lua`, in the order that it expects."""

_SCRIPT_WORK = 4000
_CALL_WORK = 100
_TOKEN_WORK = 25
_NOTE_WORK = 100


class Commands(Protocol):
    """The interface through which a script calls Redis commands."""

    def execute(self, arguments: Sequence[bytes]) -> object:
        """
        Execute a command for `redis.call`, and return its result.

        :raises OverBudget: the remaining budget is insufficient.
        """

    def permits(self, arguments: Sequence[bytes]) -> object:
        """Return 1 if the user may execute a command, 0 if not, or an error."""


class Interpreter:
    """A Lua state that runs scripts and charges them to `budget`. No script may run after a limit has been reached."""

    def __init__(self, budget: Budget) -> None:
        self._host = host = _Host(budget)
        functions = [host.for_lua(getattr(host, name)) for name in _FUNCTIONS]
        with CLocale():
            self._state = new_state(_MAX_STATE_BYTES, unpacks_tuples=True)
            chunk = load(self._state, "start", b"txraft")
            self._run = chunk(_code_of, MAX_MEMORY, _PIECE, *functions)

    def check(self, name: bytes, source: bytes) -> Refused | None:
        """
        Compile a script without running it. Return the error if it isn't valid Lua. `name` is the script's SHA.

        :raises OverBudget: the remaining budget is insufficient.
        """
        return self._start(name, source, must_execute=False)

    def run(self, name: bytes, source: bytes, given: list[list[bytes]], commands: Commands) -> tuple[bool, object]:
        """
        Execute a script. Return whether it is valid Lua, and its result.

        :param given: KEYS and ARGV.
        :raises OverBudget: the script was stopped.
        """
        self._host.commands = commands
        keys, arguments = given
        self._host.offer(
            (True, b"array", 2, True, b"array", len(keys), *keys, True, b"array", len(arguments), *arguments)
        )
        if problem := self._start(name, source, must_execute=True):
            return False, problem
        return True, _result_of(iter(self._host.take_tokens()))

    def _start(self, name: bytes, source: bytes, must_execute: bool) -> Refused | None:
        budget = self._host.budget
        budget.spend(_SCRIPT_WORK)
        self._host.source = source
        try:
            with CLocale():
                max_s = MAX_QUERY_S if budget.is_query else None
                budget.work, problem = self._run(budget.work, max_s, name, must_execute)
        except lupa().LuaError as error:
            # Errors raised by the script itself are returned as results, so this means that it has reached a limit.
            budget.reached = self._limit_of(error)
            raise OverBudget(budget.reached) from None
        return Refused(b"ERR Error compiling script (new function): " + printable(problem)) if problem else None

    def _limit_of(self, error: Exception) -> bytes:
        """Return the description of the limit that made Lua raise `error`. Re-raise any unexpected Python exception."""
        if self._host.failure is not None:
            raise self._host.failure
        reason = str(error).partition("\n")[0]
        if reason in ("allocation", NO_MEMORY) or isinstance(error, MemoryError):
            check_machine_memory(self._state, _MAX_STATE_BYTES)
            return MEMORY_LIMIT
        budget = self._host.budget
        limit = budget.reached or {"memory": MEMORY_LIMIT, "time": TIME_LIMIT}.get(reason, budget.work_limit)
        is_for_strings = limit == budget.work_limit and self._host.strings.work > budget.max_work // 2
        return limit + _SIMILAR if is_for_strings else limit


def _code_of(name: bytes) -> bytes:
    return compiled(name.decode(), b"txraft")


class _Strings:
    """
    Computes the cost of interning long strings in Lua.

    Lua 5.1 stores each distinct string once, in a hash table, but hashes only up to 32 evenly spaced bytes of it. So it
    has to compare a new string with all strings that have the same bytes at those positions.

    :ivar work: the cost of all comparisons so far, in steps.
    """

    def __init__(self) -> None:
        self._checksums: dict[tuple[int, bytes], set[int]] = {}
        self.work = 0

    def charge(self, text: bytes) -> int:
        """Record a string of at least 32 bytes, and return the cost in steps of passing it to Lua."""
        length = len(text)
        step = (length >> 5) + 1
        similar = self._checksums.setdefault((length, text[: step - 2 : -step]), set())
        similar.add(crc32(text))
        comparing = (len(similar) - 1) * (3 + length // 256)
        self.work += comparing
        return _NOTE_WORK + length // 16 + comparing


class _Host:
    """
    The Python functions that Lua calls. Each returns a tuple of values for Lua.

    :ivar failure: an unexpected exception in one of the functions. It stops the script, so that `pcall` can't hide it.
    """

    def __init__(self, budget: Budget) -> None:
        self.begin(budget)

    def begin(self, budget: Budget) -> None:
        """Discard all state from earlier scripts, and start charging to `budget`."""
        self.budget = budget
        self.commands: Any = None
        self.source = b""
        self._offered: Iterator[object] = iter(())
        self._taken: list[Any] = []
        self.strings = _Strings()
        self.failure: Exception | None = None

    def for_lua(self, function: Callable[..., tuple[object, ...]]) -> Callable[..., object]:
        """Wrap `function` for `ask` in `lua/limits.lua`, which passes the remaining steps and expects them back."""

        def call(work: float, *arguments: Any) -> object:
            budget = self.budget
            budget.work = work - _CALL_WORK
            try:
                values = function(*arguments)
                if budget.work < 0 or budget.reached:
                    budget.spend(0)
            except OverBudget:
                return None
            except Exception as error:
                self.failure = error
                return None
            return budget.work, *values

        return call

    def get_source(self) -> tuple[bytes]:
        return (self.source,)

    def meter(self, source: bytes) -> tuple[bytes]:
        rewritten = metered(source, self.budget.max_work)
        self.budget.spend(rewritten.work)
        return (rewritten.source,)

    def note(self, text: bytes) -> tuple[()]:
        self.budget.spend(self.strings.charge(text))
        return ()

    def sha1hex(self, text: bytes) -> tuple[bytes]:
        self.budget.spend(400 + len(text) // 2)
        return (sha1_hex(text),)

    def execute(self, protocol: int, *arguments: bytes) -> tuple[object, ...]:
        return self._reply(self.commands.execute(arguments or self.take_tokens()), protocol)

    def permits(self, protocol: int, *arguments: bytes) -> tuple[object, ...]:
        return self._reply(self.commands.permits(arguments or self.take_tokens()), protocol)

    def _reply(self, result: object, protocol: int) -> tuple[object, ...]:
        """
        Convert a command's result to return values for Lua.

        An integer or string is returned directly, and OK as its text and kind. For anything else, return True, and let
        Lua fetch the result as tokens.
        """
        if type(result) is int:
            return (float(result),)
        if result is True:
            return b"OK", b"ok"
        if type(result) is bytes:
            if len(result) >= 32:
                self._pay_for([result])
            return (result,)
        self.offer(_tokens_of(result, protocol))
        return (True,)

    def offer(self, tokens: Iterable[object]) -> None:
        """Let Lua fetch these tokens with `next_piece`."""
        self._offered = iter(tokens)

    def next_piece(self) -> tuple[object, ...]:
        """Return the next chunk of the offered tokens, preceded by the total length of its long strings."""
        piece = tuple(islice(self._offered, _PIECE))
        return self._pay_for(piece), *piece

    def _pay_for(self, tokens: Sequence[object]) -> int:
        long = [token for token in tokens if type(token) is bytes and len(token) >= 32]
        length = sum(map(len, long))
        if length > MAX_MEMORY:
            self.budget.reached = MEMORY_LIMIT
        self.budget.spend(_TOKEN_WORK * len(tokens))
        for text in long:
            self.budget.spend(self.strings.charge(text))
        return length

    def take_piece(self, *tokens: object) -> tuple[()]:
        self.budget.spend(_TOKEN_WORK * len(tokens))
        self._taken += tokens
        return ()

    def take_tokens(self) -> list[Any]:
        """Return the tokens that Lua has sent since the last call."""
        tokens, self._taken = self._taken, []
        return tokens


def _tokens_of(value: object, protocol: int) -> Iterator[object]:
    """Serialize a result to the tokens that `lua/redis.lua` reads. `protocol` is the version set by `redis.setresp`."""
    if isinstance(value, bytes):
        yield value
    elif value is None:
        yield False if protocol == 2 else None
    elif isinstance(value, Status | Refused):
        yield from (True, b"ok" if isinstance(value, Status) else b"err", value.text)
    elif value is True:
        yield from (True, b"ok", b"OK")
    elif isinstance(value, int):
        yield float(value)
    elif isinstance(value, float):
        # As text, since lupa may turn -0.0 into an integer.
        yield from (b"%.17g" % value,) if protocol == 2 else (True, b"double", b"%.17g" % value)
    else:
        kind, count, elements = _elements_of(value, protocol)
        yield from (True, kind, count)
        for element in elements:
            if type(element) is bytes:
                yield element
            else:
                yield from _tokens_of(element, protocol)


def _elements_of(value: object, protocol: int) -> tuple[bytes, int, Iterator[object]]:
    """Return an aggregate result's kind (array, map or set), its element count for Lua, and its elements."""
    if isinstance(value, dict):
        flat = chain.from_iterable(value.items())
        return (b"array", 2 * len(value), flat) if protocol == 2 else (b"map", len(value), flat)
    assert isinstance(value, list | tuple), type(value)
    if isinstance(value, PairsResult) and protocol != 2:
        return b"array", len(value) // 2, value.pairs()
    return b"set" if isinstance(value, SetResult) and protocol == 3 else b"array", len(value), iter(value)


def _result_of(tokens: Iterator[Any]) -> object:
    """Deserialize the next value of a script's result from the tokens that Lua has sent."""
    token = next(tokens)
    if type(token) is bytes:
        return token
    if token is False:
        return None
    if token is not True:
        # A number out of range becomes `MIN_INTEGER`, as it does on the CPUs that Redis servers run on.
        return int(token) if MIN_INTEGER <= token <= MAX_INTEGER else MIN_INTEGER
    kind, content = next(tokens), next(tokens)
    if kind == b"verbatim":
        return MarkedText(next(tokens), content[:3].partition(b"\0")[0].ljust(3))
    if kind in _SIMPLE:
        return _SIMPLE[kind](content)
    elements = [_result_of(tokens) for _ in range(int(content) * (2 if kind == b"map" else 1))]
    return MapResult(elements) if kind == b"map" else SetResult(elements) if kind == b"set" else elements  # type: ignore[arg-type]


_SIMPLE: dict[bytes, Callable[[Any], object]] = {
    b"big_number": lambda text: BigNumber(printable(text)),
    b"boolean": lambda number: Boolean(bool(number)),
    b"double": float,
    b"err": lambda text: Refused(printable(text.partition(b"\0")[0].strip(b"\r\n"))),
    b"ok": lambda text: Status(printable(text)),
}

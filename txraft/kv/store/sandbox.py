"""
Runs the scripts in entries from version 2 of the machine. `txraft.kv.store.interpreter` runs all other scripts.

Servers replay such entries, and a cluster keeps writing them until its last member is upgraded. So a script must do
exactly what it did in txraft 0.2, and must be stopped at the same instruction. There are only two differences: `unpack`
no longer crashes, and `redis.sha1hex` no longer hashes a memory address.

Each script has its own Lua state. Lua calls a hook every 1,000 instructions, and before every instruction once the
limit has been reached. Garbage is never collected, so `MAX_MEMORY` limits a script's total allocations.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from txraft.kv.store.lua_states import NO_MEMORY, CLocale, check_machine_memory, load, lupa, new_state, sha1_hex
from txraft.kv.store.resp import RESP2, format_results, simple_results
from txraft.kv.store.values import Refused, Status

MAX_INSTRUCTIONS = 10_000_000
MAX_MEMORY = 64 * 1024 * 1024
MAX_DEPTH = 100
"""How deep the arrays of a result may be nested."""

STOPPED = Refused(
    b"ERR script stopped: it has reached the limit of %d instructions or %d MB; its writes up to then were made"
    % (MAX_INSTRUCTIONS, MAX_MEMORY >> 20)
)
NOT_A_SCRIPT = b"ERR Error compiling script"

_MAY_OVERFLOW = re.compile(rb"_G|loadstring|unpack(?!\s*+\(\s*+\w++(?:\.\w++)*+\s*+(?:\)|,\s*+[1-9]\d{0,8}\s*+[,)]))")
"""Matches source that might call `unpack` with a first index below 1, the only kind of call that can crash."""
_GUARD_BYTES = 1024 * 1024
_ADDRESS = re.compile(rb"(?:table|function|userdata): 0x[0-9a-f]{7,16}")


class TooMuch(Exception):
    """The commands called by a version 2 script have exceeded the work limit for one script."""


def run(
    source: bytes, keys: list[bytes], arguments: list[bytes], request: Callable[[Sequence[bytes]], bytes]
) -> object:
    """
    Run a version 2 script, and return its result in the state machine's result types.

    :param request: executes a command, and returns its encoded reply (see `as_reply`) or raises `TooMuch`.
    """
    failures: list[Exception] = []
    is_guarded = _MAY_OVERFLOW.search(source) is not None
    # The replies received by the run with the `unpack` guard. If there is a second run, it consumes them.
    recorded: deque[bytes] = deque()

    def call(free_bytes: int, *parts: bytes | float) -> bytes | None:
        try:
            if recorded and not is_guarded:
                reply = recorded.popleft()
            else:
                reply = request([part if isinstance(part, bytes) else b"%.17g" % part for part in parts])
            if is_guarded:
                recorded.append(reply)
        except Exception as error:
            # Don't let the exception reach Lua, where the script would get it as a Python object.
            failures.append(error)
            return None
        return reply if len(reply) < free_bytes else None

    def sha1hex(text: bytes) -> bytes:
        # The text of a Lua object contains its address, which differs between servers. Hash the empty string instead,
        # as Redis does.
        return sha1_hex(b"" if _ADDRESS.fullmatch(text) and text not in given and text not in source else text)

    given = as_reply([keys, arguments])
    # Lua must not run out of memory before the script starts, since that would end the process.
    if len(source) + len(given) >= MAX_MEMORY // 4:
        return STOPPED
    fields, has_overflowed = _start(source, is_guarded, call, sha1hex, given)
    if fields is None and is_guarded and not has_overflowed and not failures:
        # The guard uses some memory, so that run had a lower limit. Run again without it, to stop at the exact point.
        is_guarded = False
        fields, _ = _start(source, is_guarded, call, sha1hex, given)
    if failures and not isinstance(failures[0], TooMuch):
        raise failures[0]
    return STOPPED if fields is None else _decode(fields)


def check(source: bytes) -> Refused | None:
    """Compile a script without running it. Return the error if it isn't valid Lua, and otherwise None."""
    fields = _start(source, False)[0] if len(source) < MAX_MEMORY // 4 else None
    result = STOPPED if fields is None else _decode(fields)
    return result if isinstance(result, Refused) else None


def as_reply(result: object) -> bytes:
    """Encode a result as a RESP2 reply, which the sandbox's Lua code parses."""
    return b"".join(format_results(RESP2, list(simple_results(RESP2, [result]))))


def _start(source: bytes, is_guarded: bool, *arguments: Any) -> tuple[bytes | None, bool]:
    """
    Run a script in a new Lua state, and return (result, has_overflowed).

    The result is encoded, or None if the script reached a limit. `has_overflowed` says whether the `unpack` guard
    prevented a crash.
    """
    name = sha1_hex(source)
    if source.startswith(b"#!lua"):
        source = source[source.find(b"\n") :] if b"\n" in source else b""
    with CLocale():
        # Scripts normally stop at `MAX_MEMORY`. This hard limit catches a single large string.
        state = new_state(2 * MAX_MEMORY)
        chunk = load(state, "version2", b"sandbox")
        start = chunk(MAX_INSTRUCTIONS, MAX_MEMORY - is_guarded * _GUARD_BYTES, MAX_DEPTH)
        report = {b"has_overflowed": False}
        if is_guarded:
            report = load(state, "version2_unpack", b"sandbox")(start)
        try:
            fields = start(source, name, *arguments)
        except lupa().LuaError as error:
            # Errors raised by the script itself are returned as results, so this means that it has reached a limit.
            if NO_MEMORY in str(error):
                check_machine_memory(state, 2 * MAX_MEMORY)
            fields = None
    return fields, report[b"has_overflowed"]


def _decode(fields: bytes) -> object:
    return _decode_at(fields, 0)[0]


def _decode_at(fields: bytes, at: int) -> tuple[object, int]:
    """
    Decode the value at offset `at` of a script's encoded result. Return it and the offset of the next value.

    A value consists of a type character, a number and, for some types, a text.
    """
    stop = fields.index(b"\n", at)
    kind, number = fields[at : at + 1], fields[at + 1 : stop]
    at = stop + 1
    if kind == b"_":
        return None, at
    if kind == b":":
        return int(number), at
    if kind == b",":
        return float(number), at
    if kind == b"*":
        values = []
        for _ in range(int(number)):
            value, at = _decode_at(fields, at)
            values.append(value)
        return values, at
    stop = at + int(number)
    text = fields[at:stop]
    if kind == b"$":
        return text, stop
    line = text.replace(b"\r", b" ").replace(b"\n", b" ")
    return (Status(line) if kind == b"+" else Refused(line)), stop

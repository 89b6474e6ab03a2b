"""
Runs the scripts in entries of version 2 of the machine. `txraft.kv.store.interpreter` runs all others.

Servers replay such entries, and a cluster writes them until its last member is upgraded. So a script must do exactly
what it did in txraft 0.2, and must be stopped at the same instruction. Only two things differ: `unpack` no longer
crashes, and `redis.sha1hex` no longer hashes an address.

Each script has a Lua state of its own. Lua calls a hook after each 1,000 instructions, and after the limit before each
one. Garbage is never collected: `MAX_MEMORY` limits all that a script has ever allocated.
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
"""Finds what may call `unpack` with a first index below 1. Only such a call can crash."""
_GUARD_BYTES = 1024 * 1024
_ADDRESS = re.compile(rb"(?:table|function|userdata): 0x[0-9a-f]{7,16}")


class TooMuch(Exception):
    """The commands of a script have done more than one script may."""


def run(
    source: bytes, keys: list[bytes], arguments: list[bytes], request: Callable[[Sequence[bytes]], bytes]
) -> object:
    """
    Run a script. Return its result, as the state machine would.

    :param request: carries out a command and returns its reply, see `as_reply`, or raises `TooMuch`.
    """
    failures: list[Exception] = []
    is_guarded = _MAY_OVERFLOW.search(source) is not None
    # The replies that a guarded run has got, and those of them that the second run hasn't asked for yet.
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
            # The script would get it as an object.
            failures.append(error)
            return None
        return reply if len(reply) < free_bytes else None

    def sha1hex(text: bytes) -> bytes:
        # Lua has made this text of an object, and it differs between servers. Redis takes an empty one.
        return sha1_hex(b"" if _ADDRESS.fullmatch(text) and text not in given and text not in source else text)

    given = as_reply([keys, arguments])
    # Lua must not run out of memory before the script starts, since that would end the process.
    if len(source) + len(given) >= MAX_MEMORY // 4:
        return STOPPED
    fields, has_overflowed = _start(source, is_guarded, call, sha1hex, given)
    if fields is None and is_guarded and not has_overflowed and not failures:
        # The guard takes a little memory, so it had a lower limit. Find the exact end without it.
        is_guarded = False
        fields, _ = _start(source, is_guarded, call, sha1hex, given)
    if failures and not isinstance(failures[0], TooMuch):
        raise failures[0]
    return STOPPED if fields is None else _decode(fields)


def check(source: bytes) -> Refused | None:
    """Return the error if `source` isn't a Lua script."""
    fields = _start(source, False)[0] if len(source) < MAX_MEMORY // 4 else None
    result = STOPPED if fields is None else _decode(fields)
    return result if isinstance(result, Refused) else None


def as_reply(result: object) -> bytes:
    """Return a result as a client gets it. The script's side parses this."""
    return b"".join(format_results(RESP2, list(simple_results(RESP2, [result]))))


def _start(source: bytes, is_guarded: bool, *arguments: Any) -> tuple[bytes | None, bool]:
    """Return the encoded result of the script, or None at a limit; and whether the guard has prevented a crash."""
    name = sha1_hex(source)
    if source.startswith(b"#!lua"):
        source = source[source.find(b"\n") :] if b"\n" in source else b""
    with CLocale():
        # The script is stopped before. This is for a single large string.
        state = new_state(2 * MAX_MEMORY)
        chunk = load(state, "version2", b"sandbox")
        start = chunk(MAX_INSTRUCTIONS, MAX_MEMORY - is_guarded * _GUARD_BYTES, MAX_DEPTH)
        report = {b"has_overflowed": False}
        if is_guarded:
            report = load(state, "version2_unpack", b"sandbox")(start)
        try:
            fields = start(source, name, *arguments)
        except lupa().LuaError as error:
            # The script's own errors are results.
            if NO_MEMORY in str(error):
                check_machine_memory(state, 2 * MAX_MEMORY)
            fields = None
    return fields, report[b"has_overflowed"]


def _decode(fields: bytes) -> object:
    return _decode_at(fields, 0)[0]


def _decode_at(fields: bytes, at: int) -> tuple[object, int]:
    """Return the value at `at`, and where the next one starts: a letter, a number, and the text if it has one."""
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

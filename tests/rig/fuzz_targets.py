"""What `tests.rig.fuzz` tries: for each parser, a function that takes any bytes and checks the outcome."""

from __future__ import annotations

import json
import math
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache
from typing import Any, NamedTuple

import msgspec
from google.protobuf.duration_pb2 import Duration
from twisted.python.failure import Failure

from txraft import Machine, command, query
from txraft.deploy.switch.result_codec import CannotTravel, decode_result, encode_result
from txraft.errors import ProtocolError
from txraft.formats.framing import frame
from txraft.kv.server.parser import BrokenStream, Request, RequestSplitter, split_inline
from txraft.kv.store import glob
from txraft.kv.store.budget import WORK_OF_VERSION_3
from txraft.kv.store.calls import CallRefused
from txraft.kv.store.commands import COMMANDS, Kind, Limits, WrongRequest, find_command
from txraft.kv.store.decimals import add_decimals
from txraft.kv.store.entries import pack_max_steps
from txraft.kv.store.machine import CORRUPT, KeyValueMachine
from txraft.kv.store.values import NOT_A_FLOAT, Refused, parse_integer, parse_score
from txraft.kv.store.versions import VERSION
from txraft.typed.calls import wire
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.prefixes import UPGRADE
from txraft.typed.state_machine import TypedStateMachine

_MAX_BYTES = 1 << 20
_LIMITS = Limits(16 << 10, 512 << 10, lambda: bytes(8))


class Target(NamedTuple):
    """`check` raises if a parser is wrong. The fuzzer begins with `seeds`. `us_per_byte` is the CPU time allowed."""

    check: Callable[[bytes], None]
    seeds: Sequence[bytes]
    us_per_byte: float = 5


def _requests(pieces: Sequence[bytes]) -> list[Request]:
    splitter = RequestSplitter(_MAX_BYTES)
    requests: list[Request] = []
    with suppress(BrokenStream):
        for piece in pieces:
            splitter.split(piece, requests)
    return requests


_ARRAY = re.compile(rb"\*(0|-?[1-9]\d{0,3})\r\n")
_BULK = re.compile(rb"\$(0|[1-9]\d{0,3})\r\n")


def _valid_requests(data: bytes) -> tuple[list[Request], bool]:
    """Parse in the plainest way. Return the valid requests, and whether it is certain that no other may be found."""
    requests: list[Request] = []
    at = 0
    while at < len(data):
        if data[at : at + 1] != b"*":
            stop = data.index(b"\n", at)
            requests.append(data[at:stop].removesuffix(b"\r"))
            at = stop + 1
            continue
        if (head := _ARRAY.match(data, at)) is None:
            break
        at, arguments = head.end(), []
        for _ in range(int(head[1])):
            if (bulk := _BULK.match(data, at)) is None:
                return requests, data[at : at + 1] not in b"$"
            at = bulk.end() + int(bulk[1]) + 2
            if data[at - 2 : at] != b"\r\n":
                return requests, False
            arguments.append(data[bulk.end() : at - 2])
        requests += [arguments] if arguments else []
    return requests, at == len(data)


def check_resp(data: bytes) -> None:
    """The splitter finds the valid requests, however the stream is cut, and none after a wrong argument."""
    data += b"\n"
    expected, is_all = _valid_requests(data)
    for step in (len(data) // 40 + 1, len(data)):
        found = _requests([data[at : at + step] for at in range(0, len(data), step)])
        assert (found if is_all else found[: len(expected)]) == expected, (step, found, expected)
    for request in expected:
        if isinstance(request, bytes):
            with suppress(BrokenStream):
                split_inline(request)


def check_numbers(data: bytes) -> None:
    """What is accepted has the value that Python reads."""
    score, number = parse_score(data), parse_integer(data)
    assert score is None or (score == float(data) and not math.isnan(score))
    assert number is None or (number == int(data) and score is not None)
    old, _, amount = data.partition(b" ")
    with suppress(CallRefused):
        total = add_decimals(old, amount or old, NOT_A_FLOAT, VERSION)
        assert add_decimals(total, b"0", NOT_A_FLOAT, VERSION) == total


def check_globs(data: bytes) -> None:
    """The two ways to match agree."""
    pattern, _, key = data.partition(b"\n")
    pattern = pattern[: glob.MAX_PATTERN_BYTES]
    is_match = bool(glob.glob_matcher.__wrapped__(pattern)(key))
    if len(data) < 1000:
        segments = glob._segments(pattern)
        assert is_match == bool(glob._expression(segments)(key)) == glob._automaton(segments)(key)


def _new_machine() -> KeyValueMachine:
    machine = KeyValueMachine()
    assert machine.upgrade is not None
    machine.apply(1, [machine.upgrade], 0)
    # A script at the default budget takes seconds, which the fuzzer would report as too slow.
    machine.apply(1, [pack_max_steps(WORK_OF_VERSION_3)], 0)
    return machine


def _ask(machine: KeyValueMachine, arguments: Sequence[bytes]) -> object:
    found = find_command(arguments[0]) if arguments else None
    if found is None or found.kind is Kind.LOCAL or len(arguments) not in found.counts:
        return None
    try:
        request = found.handler(_LIMITS, arguments)
    except WrongRequest as error:
        return error.reply
    if found.kind is Kind.WRITE:
        return machine.apply(machine.applied_index + 1, [request], 0)[0]
    return machine.query(request)


def check_commands(data: bytes) -> None:
    """No command raises, and a server that restores a snapshot counts the same size."""
    machine, restored = _new_machine(), KeyValueMachine()
    for line in data.splitlines()[:20]:
        if not line.lower().lstrip().startswith((b"eval", b"script")):
            assert _ask(machine, line.split()) is not CORRUPT, line
    restored.restore(machine.snapshot())
    assert restored.used_bytes == machine.used_bytes


def check_cjson(data: bytes) -> None:
    """What cjson has written is JSON."""
    script = b"return cjson.encode(cjson.decode(ARGV[1]))"
    result = _ask(_new_machine(), [b"eval", script, b"0", data])
    assert isinstance(result, bytes | Refused), result
    if isinstance(result, bytes):
        with suppress(RecursionError):
            json.loads(result.decode("latin-1"))


class _Item(msgspec.Struct):
    name: str
    amounts: list[float]


class _Shop(Machine):
    items: dict[str, _Item]

    @command
    def put(self, item: _Item, count: int, tags: set[str], extra: dict[int, bytes] | None = None) -> int:
        self.items = {item.name: item}
        return count

    @query
    def get(self, name: str) -> _Item | None:
        return self.items.get(name)


@cache
def _shop() -> TypedStateMachine:
    machine = TypedStateMachine(_Shop)
    assert machine.upgrade is not None
    machine.apply(1, [machine.upgrade], 0)
    return machine


def check_frames(data: bytes) -> None:
    """Any stream or message is read or refused, and no call stops a typed machine."""
    for kind in (wire.Request, wire.Reply):
        for stream in (data, frame(data) if data else b""):
            with suppress(ProtocolError):
                wire.Reader[Any](kind, _MAX_BYTES).feed(stream)
    # The port refuses commands that begin like an upgrade.
    if not data.startswith(UPGRADE):
        assert len(_shop().apply(2, [data], 0)) == 1
    _shop().query(data)


def _frame_seeds() -> list[bytes]:
    shop: Any = _Shop
    put = encode_call(shop.put, (_Item("a", [1.5]), 1 << 70, {"x"}, {1: b"y"}), {})
    hello = wire.encode(wire.Hello(wire.VERSION))
    queries = msgspec.msgpack.encode(wire.Requests([wire.Query(1, put)]))
    return [put, encode_call(shop.get, ("a",), {}), hello, queries, b"\x91\x91\x91\x01"]


def check_results(data: bytes) -> None:
    """A plugin's result is decoded or refused, and no module is imported for it."""
    count = len(sys.modules)
    with suppress(CannotTravel):
        decode_result(data)
    assert len(sys.modules) == count


def _result_seeds() -> list[bytes]:
    values = [{(1, 1 << 70): {b"a"}}, _Item("a", [1.5]), OSError(2, "x"), re.I | re.S, Kind.READ, Duration(seconds=1)]
    values += [datetime(2020, 1, 2, tzinfo=UTC), Decimal("1.5"), defaultdict(list), Failure(ProtocolError("x"))]
    return [*map(encode_result, values)]


_FILLED = b"sadd s a b\nhset h a 1\nzadd z 1 a 2 b\nset k 1 ex 5\n"
_ARGUMENTS = (b"k 1", b"s s s", b"h a 1", b"z 0 -1")

TARGETS = {
    "resp": Target(
        check_resp,
        [b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n", b"*-1\r\n*0\r\nget a\n", b"SET \"a\\x41\" 'b'\r\n", b"*10\r\n$0\r\n\r\n"],
        us_per_byte=30,
    ),
    "numbers": Target(check_numbers, [b"111x", b"-1.5e+10 .25", b"+inf", b"9223372036854775807", b"1e4932 1e4932"]),
    "globs": Target(check_globs, [b"*a?[^b-d]\\**\naaxe*", b"*aaab*\naaaa", b"[\x00-\xff]\na"]),
    "commands": Target(
        check_commands,
        [b"%b%b %b" % (_FILLED, name, rest) for name in COMMANDS if name.islower() for rest in _ARGUMENTS],
        us_per_byte=10,
    ),
    "cjson": Target(check_cjson, [b'{"a":[1,-2.5e3,true,null],"b":"\\u00e9\\n\x7f"}', b"[[[]]]"], us_per_byte=10),
    "results": Target(check_results, _result_seeds()),
    "frames": Target(check_frames, _frame_seeds()),
}

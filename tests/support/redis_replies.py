"""Sends the same commands to a real Redis and to the kv server, and compares the replies."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Any

from tests.support.kv import Client, resp

UNORDERED = {"SMEMBERS", "SUNION", "SINTER", "SDIFF", "SSCAN", "SPOP", "KEYS"}
"""The elements of these replies have no order in Redis."""

TIMES = {"TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"}
"""These replies depend on the time at which they are made. Use times that differ in the first two digits."""

Reply = tuple[str, Any]


def parse(data: bytes, at: int = 0) -> tuple[Reply, int]:
    """Return the reply at `at`, as its type and its value, and where the next one starts."""
    end = data.index(b"\r\n", at)
    kind, text, at = chr(data[at]), data[at + 1 : end], end + 2
    if kind in "$=" and text != b"-1":
        return (kind, data[at : at + int(text)]), at + int(text) + 2
    if kind not in "*~%" or text == b"-1":
        return (kind, text), at
    parts = []
    for _ in range(int(text) * (2 if kind == "%" else 1)):
        part, at = parse(data, at)
        parts.append(part)
    return (kind, parts), at


def ordered(reply: Reply) -> Reply:
    """Return `reply` with all its elements sorted, at any depth."""
    kind, value = reply
    return (kind, sorted(map(ordered, value), key=repr)) if isinstance(value, list) else reply


def rounded(reply: Reply) -> Reply:
    """Return the reply to one of `TIMES` with only two digits of the time."""
    kind, value = reply
    return (kind, f"{int(value):.1e}") if kind == ":" and int(value) > 10_000 else reply


def each_ordered(reply: Reply) -> Reply:
    """Return the reply to EXEC with the elements of each of its replies sorted, as some are sets, and times rounded."""
    kind, value = reply
    return (kind, [rounded(ordered(part)) for part in value]) if isinstance(value, list) else reply


class Pair:
    """A connection to each of the two servers."""

    def __init__(self, port: int, client: Client, protocol: int) -> None:
        self._redis = socket.create_connection(("127.0.0.1", port), timeout=30)
        self._client = client
        self.ask(["HELLO", str(protocol)])

    def ask(self, arguments: Sequence[str]) -> tuple[Reply, Reply]:
        """Return the reply of Redis, and that of the kv server."""
        request = resp(*arguments)
        self._redis.sendall(request)
        received = b""
        while True:
            received += self._redis.recv(1 << 16)
            try:
                expected, end = parse(received)
            except (ValueError, IndexError):
                continue
            if end <= len(received):
                break
        found, _ = parse(self._client.send(request))
        if arguments[0].upper() in UNORDERED:
            return ordered(expected), ordered(found)
        if arguments[0].upper() in TIMES:
            return rounded(expected), rounded(found)
        if [*arguments[:2]] == ["OBJECT", "IDLETIME"] and expected[0] == ":":
            # The kv server always says 0. Redis says 1 if its clock has ticked since the last command.
            return (":", b"0"), found
        if arguments[0] == "EXEC":
            return each_ordered(expected), each_ordered(found)
        return expected, found

    def check(self, line: str, history: Sequence[str] = ()) -> None:
        """Send a command whose arguments are separated by spaces. `''` is an empty argument."""
        expected, found = self.ask(["" if part == "''" else part for part in line.split()])
        assert found == expected, (line, *reversed(history[-15:]))

    def close(self) -> None:
        self._redis.close()

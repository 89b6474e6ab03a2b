"""A plugin without digests, for `timed_snapshots.py`. A client sends a number, and the row with that number changes."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
from twisted.application.internet import TCPServer
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineReceiver
from zope.interface import implementer

from txraft.frontend import Plugin
from txraft.interfaces import IStateMachine

ROW_BYTES = 250


@implementer(IStateMachine)
class Table:
    def __init__(self, size_bytes: int) -> None:
        self.rows = {number: b"%*d" % (ROW_BYTES, number) for number in range(size_bytes // ROW_BYTES)}

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[None]:
        for index, command in enumerate(commands, first_index):
            self.rows[int(command) % len(self.rows)] = b"%*d" % (ROW_BYTES, index)
        return [None] * len(commands)

    def query(self, request: bytes) -> int:
        return len(self.rows)

    def snapshot(self) -> list[bytes]:
        return [*self._chunks()]

    def _chunks(self) -> Iterator[bytes]:
        rows = iter(self.rows.items())
        while some := dict(itertools.islice(rows, 4000)):
            yield msgspec.msgpack.encode(some)

    def restore(self, chunks: Sequence[bytes]) -> None:
        self.rows = {number: row for chunk in chunks for number, row in msgspec.msgpack.decode(chunk).items()}


class TablePlugin(Plugin):
    name, description = "table", "Rows of text."

    def build(self, options: Mapping[str, str]) -> Table:
        return Table(int(options["table_bytes"]))

    def service(self, node: Any, machine: Table, options: Mapping[str, str]) -> Any:
        class Lines(LineReceiver):
            """Answers like Redis, as far as the benchmarks' clients need that."""

            def lineReceived(self, line: bytes) -> None:
                if line.isdigit():
                    node.propose(line).addCallbacks(lambda _: self.sendLine(b"+OK"), lambda _: self.sendLine(b"-ERR"))
                elif line == b"quit":
                    self.sendLine(b"raft_role:" + node.status().role.encode())
                    self.transport.loseConnection()

        return TCPServer(int(options["table_port"]), Factory.forProtocol(Lines), interface="127.0.0.1")


plugin = TablePlugin()

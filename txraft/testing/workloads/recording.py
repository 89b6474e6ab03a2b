"""A state machine for tests. It only records its commands."""

from __future__ import annotations

from collections.abc import Sequence

from zope.interface import implementer

from txraft.interfaces import IStateMachine


@implementer(IStateMachine)
class RecordingMachine:
    """Keeps all commands in a list. A command returns its position, from 1; a query returns the number of commands."""

    def __init__(self) -> None:
        self.commands: list[bytes] = []
        self.calls = 0
        """Number of calls of `apply`."""

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[int]:
        self.calls += 1
        place = len(self.commands) + 1
        self.commands += commands
        return range(place, place + len(commands))

    def query(self, request: bytes) -> int:
        return len(self.commands)

    def snapshot(self) -> Sequence[bytes]:
        return list(self.commands)

    def restore(self, chunks: Sequence[bytes]) -> None:
        self.commands = list(chunks)

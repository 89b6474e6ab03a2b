"""The machine that `encryption.py` calls."""

from __future__ import annotations

from txraft import Machine, command, query


class Values(Machine):
    values: dict[int, bytes]

    @command
    def put(self, key: int, value: bytes) -> None:
        self.values[key] = value

    @query
    def get(self, key: int) -> bytes:
        return self.values[key]

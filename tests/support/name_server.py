"""A stand-in for `getaddrinfo`, whose answers a test can hold back."""

from __future__ import annotations

import socket
import threading
from typing import Any

import pytest

from txraft.net import lookups

DEADLINE_S = 30


class NameServer:
    """
    Answers for the names that end in `.test`, while `answers` is set.

    :ivar names: the IP addresses of each name, or the number of its error. Other names are unknown.
    :ivar asked: the name of each look-up so far.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.names: dict[str, list[str] | int] = {}
        self.asked: list[str] = []
        self.answers = threading.Event()
        self.answers.set()
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._getaddrinfo)
        monkeypatch.setattr(lookups, "_last_good", {})

    def _getaddrinfo(self, host: str, port: int, *arguments: Any, **options: Any) -> list[Any]:
        if not host.endswith(".test"):
            return self._real(host, port, *arguments, **options)
        self.asked.append(host)
        self.answers.wait(DEADLINE_S)
        found = self.names.get(host, socket.EAI_NONAME)
        if isinstance(found, int):
            raise socket.gaierror(found, "Name or service not known")
        return [each for address in found for each in self._real(address, port, type=socket.SOCK_STREAM)]

    def finish(self) -> None:
        """Answer the look-ups that were held back, and wait for their end."""
        ends = {lookup: threading.Event() for lookup in [*lookups._running.values()]}
        for lookup, end in ends.items():
            lookup.when_done(end.set)
        self.answers.set()
        assert all(end.wait(DEADLINE_S) for end in ends.values())

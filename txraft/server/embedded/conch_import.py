"""Imports Twisted Conch for the manhole without installing a global reactor, which the program must choose."""

from __future__ import annotations

import contextlib
from importlib import import_module
from typing import Any

import twisted.internet
from twisted.internet.interfaces import IReactorTime
from twisted.python.components import proxyForInterface


class _GlobalClock(proxyForInterface(IReactorTime)):  # type: ignore[misc]
    """A lazy `IReactorTime` proxy for the global reactor, which is installed only when a timer method is first used."""

    def __init__(self) -> None:
        pass

    @property
    def original(self) -> Any:
        return import_module("twisted.internet.reactor")


def import_conch() -> None:
    """Import the two Conch modules that would install the reactor, giving them a lazy proxy as their default clock."""
    package, clock = vars(twisted.internet), _GlobalClock()
    package.setdefault("reactor", clock)
    try:
        # Only ssh needs an optional dependency, and the manhole reports it if that is missing.
        with contextlib.suppress(ImportError):
            import_module("twisted.conch.insults.helper")
            import_module("twisted.conch.ssh.userauth")
    finally:
        if package.get("reactor") is clock:
            del package["reactor"]

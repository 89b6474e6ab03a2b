"""Imports conch for the manhole, and leaves the choice of the global reactor to the program."""

from __future__ import annotations

import contextlib
from importlib import import_module
from typing import Any

import twisted.internet
from twisted.internet.interfaces import IReactorTime
from twisted.python.components import proxyForInterface


class _GlobalClock(proxyForInterface(IReactorTime)):  # type: ignore[misc]
    """The timers of the global reactor. Only their first use installs it."""

    def __init__(self) -> None:
        pass

    @property
    def original(self) -> Any:
        return import_module("twisted.internet.reactor")


def import_conch() -> None:
    """Import the two modules that would install the reactor. They only want it as their default clock."""
    package, clock = vars(twisted.internet), _GlobalClock()
    package.setdefault("reactor", clock)
    try:
        # Only ssh needs an extra, and the manhole says so if that is missing.
        with contextlib.suppress(ImportError):
            import_module("twisted.conch.insults.helper")
            import_module("twisted.conch.ssh.userauth")
    finally:
        if package.get("reactor") is clock:
            del package["reactor"]

"""What gevent or eventlet has replaced in the standard library. Nothing here imports, so it works at the exit, too."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any


def original(module: ModuleType, name: str) -> Any:
    """Return something of the standard library as it was before gevent replaced it."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_object_patched(module.__name__, name):
        return monkey.get_original(module.__name__, name)
    return getattr(module, name)


def is_partly_gevent() -> bool:
    """
    Return whether gevent has patched only some of sockets, threads and `sleep`.

    A new thread that uses a socket may then never run, or leave an event loop and its files behind.
    """
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and len({*map(monkey.is_module_patched, ("socket", "threading", "time"))}) > 1


def is_partly_eventlet() -> bool:
    """Like `is_partly_gevent`."""
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and len({*map(patcher.is_monkey_patched, ("socket", "thread", "time"))}) > 1

"""
Helpers for coping with the monkey-patching of gevent and eventlet. They import nothing, so they also work at exit.
"""

from __future__ import annotations

import _thread
import sys
import threading
from time import monotonic
from types import ModuleType
from typing import Any

MIN_POLL_S, MAX_POLL_S = 0.001, 0.02
"""The bounds of the interval at which a greenlet polls a native lock. The interval grows with the time waited."""


def original(module: ModuleType, name: str) -> Any:
    """Return the attribute `name` of a standard library module as it was before gevent patched it."""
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
    """Return whether eventlet has patched only some of sockets, threads and `sleep`. See `is_partly_gevent`."""
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and len({*map(patcher.is_monkey_patched, ("socket", "thread", "time"))}) > 1


def current_task() -> tuple[int, int]:
    """
    Return the ids of the current thread and greenlet; the latter is 0 without gevent.

    Both are needed, because after `patch_all(thread=False)` several greenlets share one thread id.
    """
    if "gevent.monkey" not in sys.modules or (gevent := _gevent()) is None:
        return threading.get_ident(), 0
    return original(_thread, "get_ident")(), id(gevent.getcurrent())


def is_in_hub() -> bool:
    """Return whether the caller runs in gevent's hub, as a signal handler does when all greenlets are waiting."""
    return (gevent := _gevent()) is not None and isinstance(gevent.getcurrent(), gevent.hub.Hub)


def acquire(lock: threading.Lock, timeout_s: float) -> bool:
    """
    Acquire a lock within `timeout_s`, and return whether that succeeded. Other greenlets can run, and so release it.
    """
    gevent = _gevent()
    # A thread without a hub has no other greenlets.
    if gevent is None or type(lock).__module__ != "_thread" or not _has_hub(gevent) or is_in_hub():
        return lock.acquire(timeout=timeout_s)
    began_at = monotonic()
    while not (is_acquired := lock.acquire(False)) and (waited_s := monotonic() - began_at) < timeout_s:
        gevent.sleep(min(max(MIN_POLL_S, waited_s / 4), MAX_POLL_S))
    return is_acquired


def _has_hub(gevent: Any) -> bool:
    # The public `get_hub` is only the fallback, since it creates a hub, which leaks its files when the thread ends.
    return getattr(gevent.hub, "_get_hub", gevent.get_hub)() is not None


def _gevent() -> Any:
    """Return the module `gevent` if it has patched anything, and None otherwise."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_anything_patched() and not sys.is_finalizing() else None
